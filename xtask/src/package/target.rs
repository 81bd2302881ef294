//! Release architectures, with their Rust, Debian, RPM and OCI names.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use clap::ValueEnum;

use crate::build;
use crate::packages;
use crate::progress::Step;
use crate::{child, paths, toolchain};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Target {
    /// x86-64
    Amd64,
    /// 64-bit ARM, like Raspberry Pi 3 and later
    Arm64,
    /// 32-bit ARM with floating point
    Armv7,
}

impl Target {
    pub(super) const ALL: [Self; 3] = [Self::Amd64, Self::Arm64, Self::Armv7];

    fn triple(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64-unknown-linux-gnu",
            Self::Arm64 => "aarch64-unknown-linux-gnu",
            Self::Armv7 => "armv7-unknown-linux-gnueabihf",
        }
    }

    /// The Debian architecture name.
    pub(super) fn debian(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
            Self::Armv7 => "armhf",
        }
    }

    /// The RPM architecture name.
    pub(super) fn red_hat(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
            Self::Armv7 => "armv7hl",
        }
    }

    /// The OCI architecture and variant.
    pub(crate) fn image(self) -> (&'static str, Option<&'static str>) {
        match self {
            Self::Amd64 => ("amd64", None),
            Self::Arm64 => ("arm64", Some("v8")),
            Self::Armv7 => ("arm", Some("v7")),
        }
    }

    /// The cross compiler, also used for linking, and the packages for it and its C library.
    fn compiler(self) -> (&'static str, [&'static str; 2]) {
        match self {
            Self::Amd64 => {
                ("x86_64-linux-gnu-gcc", ["gcc-x86-64-linux-gnu", "libc6-dev-amd64-cross"])
            }
            Self::Arm64 => {
                ("aarch64-linux-gnu-gcc", ["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"])
            }
            Self::Armv7 => {
                ("arm-linux-gnueabihf-gcc", ["gcc-arm-linux-gnueabihf", "libc6-dev-armhf-cross"])
            }
        }
    }

    pub(super) fn is_here(self) -> Result<bool> {
        Ok(toolchain::host()? == self.triple())
    }

    /// The cross linker; `None` for the native target.
    fn linker(self) -> Result<Option<&'static str>> {
        Ok((!self.is_here()?).then(|| self.compiler().0))
    }

    /// Builds the release program and returns its path. Its manifests name the `published` image.
    pub(crate) fn build(self, published: Option<&str>) -> Result<PathBuf> {
        build::agent_for(self.triple(), self.linker()?, published)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
            Self::Armv7 => "armv7",
        })
    }
}

/// Installs the cross compilers and Rust targets.
pub(crate) fn prepare(targets: &[Target]) -> Result<()> {
    let mut missing = Vec::new();
    for target in targets {
        if target.is_here()? {
            continue;
        }
        let (compiler, names) = target.compiler();
        if paths::find_program(compiler).is_none() {
            missing.extend(names.map(str::to_owned));
        }
    }
    if !missing.is_empty() {
        packages::install(&missing, "compilers for other architectures")?;
    }
    for target in targets {
        let triple = target.triple();
        let installed = child::output(
            Command::new("rustc").args(["--print", "sysroot"]).current_dir(paths::root()),
        )?;
        let library = Path::new(installed.trim()).join("lib/rustlib").join(triple).join("lib");
        if !library.is_dir() {
            let step = Step::start(&format!("adding Rust's library for {target}"), "with rustup");
            let mut rustup = Command::new("rustup");
            rustup.args(["target", "add", triple]).current_dir(paths::root());
            child::hidden(&mut rustup, "rustup target add", "rustup")?;
            step.done(triple);
        }
    }
    Ok(())
}

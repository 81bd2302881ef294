//! Finds or installs the cargo subcommand that checks dependencies.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::fingerprint::Fingerprint;
use crate::progress::{Step, note};
use crate::{child, conda, paths, store};

pub(crate) const DENY: Checker = Checker { name: "cargo-deny", version: "0.19.0" };

#[derive(Clone, Copy)]
pub(crate) struct Checker {
    name: &'static str,
    version: &'static str,
}

impl Checker {
    /// The pinned version, from PATH or else the cache.
    pub(crate) fn ensure(self) -> Result<PathBuf> {
        if let Some(path) = paths::find_program(self.name).filter(|it| self.is_pinned(it)) {
            return Ok(path);
        }
        let mut inputs = Fingerprint::default();
        inputs.value("version", self.version);
        Ok(store::once(self.name, &inputs, |root| self.install(root))?.join("bin").join(self.name))
    }

    fn is_pinned(self, program: &Path) -> bool {
        let output = Command::new(program).arg("--version").output();
        let text = output.map(|it| String::from_utf8_lossy(&it.stdout).into_owned());
        text.is_ok_and(|text| text.split_whitespace().any(|word| word == self.version))
    }

    fn install(self, root: &Path) -> Result<()> {
        let Self { name, version } = self;
        fs::create_dir(root.join("bin"))?;
        if let Some(micromamba) = paths::find_program("micromamba") {
            match conda::fetch(
                &micromamba,
                &[&format!("{name}={version}")],
                [name],
                &root.join("bin"),
            ) {
                Ok(()) => return Ok(()),
                Err(error) => note(&format!("building from source instead: {error:#}")),
            }
        }
        let step = Step::start(&format!("compiling {name}"), "once; takes some minutes");
        let mut cargo = child::cargo();
        // Optimising would take longer than all the runs that it speeds up.
        cargo
            .args(["install", "--locked", "--debug", name, "--version", version, "--root"])
            .arg(root);
        child::hidden(cargo.env("CARGO_PROFILE_DEV_DEBUG", "false"), "cargo install", name)?;
        step.done("installed");
        Ok(())
    }
}

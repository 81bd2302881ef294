//! `cargo xtask package`: everything that somebody installs, made of one source.

mod content;
mod deb;
mod manifests;
mod program;
mod rpm;
mod sbom;
pub(crate) mod target;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use sha2::{Digest as _, Sha256};

use self::content::Content;
use self::target::Target;
use crate::build::{self, Profile};
use crate::image::{self, origin};
use crate::progress::{Step, size};
use crate::toolchain::ToolchainArgs;
use crate::{build_ebpf, paths};

/// What people do not want to read of each file's name.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Makes the programs, packages and images of a release
///
/// Builds the agent for x86-64, arm64 and armv7 as programs that run on any distribution, and leaves in
/// target/package: these programs, packages for Debian's and Red Hat's families, one image for all three,
/// the systemd unit, the Helm chart, the kustomize bases, an SBOM (`CycloneDX`) and the checksums of all.
/// Nothing is published. The same commit gives the same files. A program of 15 MiB or more is an error.
///
/// Compilers for the other architectures are installed if they are missing, which needs root; the
/// standard library for them comes from rustup.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask package
  cargo xtask package --only arm64     one architecture: amd64, arm64 or armv7
  apt install ./target/package/kube-vip_*_amd64.deb")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// For this architecture alone
    #[arg(long, value_enum)]
    only: Option<Target>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let targets = Target::ALL.into_iter().filter(|it| args.only.is_none_or(|only| only == *it));
    let targets: Vec<Target> = targets.collect();
    let directory = paths::target().join("package");
    make(&targets, &directory, args.toolchain)?;
    println!("{}", directory.display());
    Ok(())
}

/// Replaces the content of `directory` with the release files for `targets`.
pub(crate) fn make(targets: &[Target], directory: &Path, toolchain: ToolchainArgs) -> Result<()> {
    target::prepare(targets)?;
    build_ebpf::ensure_agents(toolchain)?;
    let origin = origin::find()?;
    // What an earlier version has left is no part of this one.
    let _ = fs::remove_dir_all(directory);
    fs::create_dir_all(directory)
        .with_context(|| format!("cannot make {}", directory.display()))?;

    let texts = content::texts(&native_agent(targets)?)?;
    let mut agents = Vec::new();
    for &target in targets {
        let path = target.build()?;
        let agent = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        program::check(&agent, target).with_context(|| format!("the program for {target}"))?;
        let step = Step::start(&format!("packing for {target}"), "program, deb and rpm");
        let content = Content::new(&agent, &texts);
        let files = [
            (format!("kube-vip-{VERSION}-linux-{target}"), agent.clone()),
            (
                format!("kube-vip_{VERSION}_{}.deb", target.debian()),
                deb::pack(&content, target, origin.created)?,
            ),
            (
                format!("kube-vip-{VERSION}-1.{}.rpm", target.red_hat()),
                rpm::pack(&content, target, origin.created)?,
            ),
        ];
        let mut said = Vec::new();
        for (name, bytes) in files {
            write(&directory.join(&name), &bytes, name.contains("-linux-"))?;
            said.push(format!("{name} {}", size(bytes.len() as u64)));
        }
        step.done(&said.join(", "));
        agents.push((target.image(), agent));
    }
    let step = Step::start("packing the image and the list of contents", "of all architectures");
    let image = image::of_all(&agents, &origin)?;
    write(&directory.join(format!("kube-vip-{VERSION}-image.tar")), &image, false)?;
    let bill = sbom::of_materials(origin.created)?;
    write(&directory.join(format!("kube-vip-{VERSION}.cdx.json")), bill.as_bytes(), false)?;
    for (name, bytes) in manifests::pack(origin.created)? {
        write(&directory.join(name), &bytes, false)?;
    }
    write(&directory.join("SHA256SUMS"), sums(directory)?.as_bytes(), false)?;
    step.done(&size(image.len() as u64));
    Ok(())
}

/// An agent that runs on this machine, without an extra build if the release has one.
fn native_agent(targets: &[Target]) -> Result<PathBuf> {
    for target in targets {
        if target.is_here()? {
            return target.build();
        }
    }
    build::agent(Profile::Debug, &build::AS_TESTS)
}

fn write(path: &Path, content: &[u8], is_program: bool) -> Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    let error = || format!("cannot write {}", path.display());
    fs::write(path, content).with_context(error)?;
    let mode = if is_program { 0o755 } else { 0o644 };
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).with_context(error)
}

/// As `sha256sum` writes and reads them.
fn sums(directory: &Path) -> Result<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.push(entry?.file_name());
    }
    names.sort();
    let mut sums = String::new();
    for name in names {
        let content = fs::read(directory.join(&name))?;
        let _ = writeln!(sums, "{:x}  {}", Sha256::digest(content), name.display());
    }
    Ok(sums)
}

//! `cargo xtask package`: builds all release artefacts.

mod content;
mod deb;
mod manifests;
mod program;
mod rpm;
mod sbom;
mod tag;
pub(crate) mod target;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use sha2::{Digest as _, Sha256};

use self::content::Content;
use self::target::Target;
use crate::build::{self, Profile};
use crate::image::name::{self, Name};
use crate::image::{self, origin};
use crate::progress::{Step, size};
use crate::toolchain::ToolchainArgs;
use crate::{build_ebpf, paths};

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Build the release binaries, packages and images
///
/// Writes to target/package: static binaries for x86-64, arm64 and armv7, deb and rpm packages, a multi-architecture
/// image, the systemd unit, the Helm chart, the kustomize bases, an SBOM (`CycloneDX`) and checksums. Nothing is
/// published. The build is reproducible, and fails if a binary reaches 24 MiB (armv7: 15 MiB).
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
    /// Build only this architecture
    #[arg(long, value_enum)]
    only: Option<Target>,
    /// Where the image will be published; the binaries, the chart and the kustomize bases then name it
    #[arg(long, value_name = "NAME", value_parser = name::repository)]
    repository: Option<String>,
    /// Fail unless this Git tag names the version of the sources
    #[arg(long)]
    tag: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    if let Some(tag) = &args.tag {
        tag::check(tag)?;
    }

    let targets = Target::ALL.into_iter().filter(|it| args.only.is_none_or(|only| only == *it));
    let targets: Vec<Target> = targets.collect();
    let directory = paths::target().join("package");
    make(&targets, &directory, args.repository.as_deref(), args.toolchain)?;
    println!("{}", directory.display());
    Ok(())
}

/// Replaces the content of `directory` with the release files for `targets`.
pub(crate) fn make(
    targets: &[Target],
    directory: &Path,
    repository: Option<&str>,
    toolchain: ToolchainArgs,
) -> Result<()> {
    target::prepare(targets)?;
    build_ebpf::ensure_agent_object(toolchain)?;
    let origin = origin::find()?;
    // Remove the artefacts of earlier builds.
    let _ = fs::remove_dir_all(directory);
    fs::create_dir_all(directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;

    let published = repository.map(|repository| format!("{repository}:{VERSION}"));
    let texts = content::texts(&native_agent(targets, published.as_deref())?)?;
    let mut agents = Vec::new();
    for &target in targets {
        let agent = checked_agent(target, published.as_deref())?;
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
        let mut summary = Vec::new();
        for (name, bytes) in files {
            write(&directory.join(&name), &bytes, name.contains("-linux-"))?;
            summary.push(format!("{name} {}", size(bytes.len() as u64)));
        }
        step.done(&summary.join(", "));
        agents.push((target.image(), agent));
    }
    let step = Step::start("packing the image and the SBOM", "all architectures");
    let image =
        image::multi_arch(&Name::parse(repository.unwrap_or("kube-vip"))?, &agents, &origin)?;
    write(&directory.join(format!("kube-vip-{VERSION}-image.tar")), &image, false)?;
    let bill = sbom::generate(origin.created)?;
    write(&directory.join(format!("kube-vip-{VERSION}.cdx.json")), bill.as_bytes(), false)?;
    for (name, bytes) in manifests::pack(repository, origin.created)? {
        write(&directory.join(name), &bytes, false)?;
    }
    write(&directory.join("SHA256SUMS"), sums(directory)?.as_bytes(), false)?;
    step.done(&size(image.len() as u64));
    Ok(())
}

/// Builds the release agent, and returns its bytes.
pub(crate) fn checked_agent(target: Target, published: Option<&str>) -> Result<Vec<u8>> {
    let path = target.build(published)?;
    let agent = fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
    program::check(&agent, target).with_context(|| format!("the program for {target}"))?;
    Ok(agent)
}

/// An agent that runs on this machine, without an extra build if the release has one.
fn native_agent(targets: &[Target], published: Option<&str>) -> Result<PathBuf> {
    for target in targets {
        if target.is_here()? {
            return target.build(published);
        }
    }
    build::agent(Profile::Debug, &build::AS_TESTS)
}

fn write(path: &Path, content: &[u8], is_program: bool) -> Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    let error = || format!("failed to write {}", path.display());
    fs::write(path, content).with_context(error)?;
    let mode = if is_program { 0o755 } else { 0o644 };
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).with_context(error)
}

/// Checksums of the directory's files in `sha256sum` format.
fn sums(directory: &Path) -> Result<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.push(entry?.file_name());
    }
    names.sort();
    let mut sums = String::new();
    for name in names {
        let content = fs::read(directory.join(&name))?;
        let _ = writeln!(sums, "{}  {}", hex::encode(Sha256::digest(content)), name.display());
    }
    Ok(sums)
}

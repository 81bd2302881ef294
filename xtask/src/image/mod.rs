//! `cargo xtask image`: the agent as a container image, in one file.

pub(crate) mod archive;
mod layer;
mod name;
pub(crate) mod origin;
mod program;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::build::{self, Profile};
use crate::progress::{Step, size};
use crate::toolchain::ToolchainArgs;
use crate::{build_ebpf, paths};
use archive::Platform;
use name::Name;
use origin::Origin;

/// Build a minimal container image of the agent
///
/// Builds the release agent and packs it with a CA bundle into target/kube-vip.tar. The file is both an OCI and a
/// Docker archive, so ctr, docker, podman and skopeo can load it. Building needs none of them, nor root, and is
/// reproducible. The last line on standard output is the file's path.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cargo xtask image
  cargo xtask image --name registry.local/kube-vip:v1

Import on a node (the default name matches `kube-vip manifest`):
  ctr -n k8s.io images import kube-vip.tar
  docker load -i kube-vip.tar
  podman load -i kube-vip.tar
Push to a registry:
  skopeo copy oci-archive:kube-vip.tar docker://registry.local/kube-vip:v1")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Image name (default: kube-vip); the tag defaults to the kube-vip version
    #[arg(long, env = "KUBE_VIP_IMAGE", value_name = "NAME[:TAG]")]
    name: Option<String>,
    /// Output file (default: target/kube-vip.tar)
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Pack this agent instead of building one
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

/// Builds a multi-architecture image from one agent binary per platform.
pub(crate) fn multi_arch(agents: &[(Platform<'_>, Vec<u8>)], origin: &Origin) -> Result<Vec<u8>> {
    let layers =
        agents.iter().map(|(platform, agent)| Ok((*platform, layer::pack(agent, origin.created)?)));
    archive::pack_all(&Name::parse("kube-vip")?, &layers.collect::<Result<Vec<_>>>()?, origin)
}

pub(crate) fn run(args: &Args) -> Result<()> {
    // Validate the arguments before the slow build.
    let name = args.name.as_deref().filter(|name| !name.is_empty()).unwrap_or("kube-vip");
    let name = Name::parse(name)?;
    let origin = origin::find()?;
    let program = match &args.program {
        Some(path) => path.clone(),
        None => {
            build_ebpf::ensure_agent_object(args.toolchain)?;
            build::agent(Profile::Release, &["--package", "kube-vip"])?
        }
    };
    let step = Step::start(&format!("packing {name}"), "the agent, and certificates");
    let agent =
        fs::read(&program).with_context(|| format!("failed to read {}", program.display()))?;
    let architecture = program::architecture(&agent)
        .with_context(|| format!("{} cannot run in an empty image", program.display()))?;
    let layer = layer::pack(&agent, origin.created)?;
    let image = archive::pack(&name, architecture, &origin, &layer)?;
    let path = args.output.clone().unwrap_or_else(|| paths::target().join("kube-vip.tar"));
    fs::write(&path, &image).with_context(|| format!("failed to write {}", path.display()))?;
    step.done(&format!("{} {}", paths::shown(&path), size(image.len() as u64)));
    println!("{}", path.display());
    Ok(())
}

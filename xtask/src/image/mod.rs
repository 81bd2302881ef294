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

/// Writes a container image with the agent and nothing else
///
/// Builds the agent for use, as `cargo xtask build --release` does, and packs it with the
/// certificates of public authorities into one file, target/kube-vip.tar. That is an OCI archive and
/// one of Docker's at the same time, so that ctr, docker, podman and skopeo take it. Making it needs
/// none of them, and no root. The same commit gives the same image. The last line on standard output
/// is the file's path.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  cargo xtask image
  cargo xtask image --name registry.local/kube-vip:v1

On a node, where it has the name that `kube-vip manifest` writes:
  ctr -n k8s.io images import kube-vip.tar
  docker load -i kube-vip.tar
  podman load -i kube-vip.tar
Into a registry:
  skopeo copy oci-archive:kube-vip.tar docker://registry.local/kube-vip:v1")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// The image's name, kube-vip by itself; without a tag it gets this program's version
    #[arg(long, env = "KUBE_VIP_IMAGE", value_name = "NAME[:TAG]")]
    name: Option<String>,
    /// Where to write it
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Pack this agent instead of building one
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

/// One image of agents for several architectures, which are named as images name them, with their variants.
pub(crate) fn of_all(agents: &[(Platform<'_>, Vec<u8>)], origin: &Origin) -> Result<Vec<u8>> {
    let layers =
        agents.iter().map(|(platform, agent)| Ok((*platform, layer::pack(agent, origin.created)?)));
    archive::pack_all(&Name::parse("kube-vip")?, &layers.collect::<Result<Vec<_>>>()?, origin)
}

pub(crate) fn run(args: &Args) -> Result<()> {
    // What is wrong is said before the minutes that a build takes.
    let name = args.name.as_deref().filter(|name| !name.is_empty()).unwrap_or("kube-vip");
    let name = Name::parse(name)?;
    let origin = origin::find()?;
    let program = match &args.program {
        Some(path) => path.clone(),
        None => {
            build_ebpf::ensure_agents(args.toolchain)?;
            build::agent(Profile::Release, &["--package", "kube-vip"])?
        }
    };
    let step = Step::start(&format!("packing {name}"), "the agent, and certificates");
    let agent = fs::read(&program).with_context(|| format!("cannot read {}", program.display()))?;
    let architecture = program::architecture(&agent)
        .with_context(|| format!("{} cannot run in an image by itself", program.display()))?;
    let layer = layer::pack(&agent, origin.created)?;
    let image = archive::pack(&name, architecture, &origin, &layer)?;
    let path = args.output.clone().unwrap_or_else(|| paths::target().join("kube-vip.tar"));
    fs::write(&path, &image).with_context(|| format!("cannot write {}", path.display()))?;
    step.done(&format!("{} {}", paths::shown(&path), size(image.len() as u64)));
    println!("{}", path.display());
    Ok(())
}

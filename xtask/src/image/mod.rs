//! `cargo xtask image`: the agent as a container image, in one file.

pub(crate) mod archive;
mod layer;
pub(crate) mod name;
pub(crate) mod origin;
mod program;

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::build::{self, Profile};
use crate::package::target::{self, Target};
use crate::progress::{Step, size};
use crate::publish::Registry;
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
  cargo xtask image --arch arm64 --name registry.local/kube-vip:v1 --push

Import on a node (the default name matches `kube-vip manifest`):
  ctr -n k8s.io images import kube-vip.tar
  docker load -i kube-vip.tar
  podman load -i kube-vip.tar")]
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
    /// Build for these architectures instead of this machine's
    #[arg(long, value_enum, value_delimiter = ',', conflicts_with = "program")]
    arch: Vec<Target>,
    /// Push the image to the registry in its name, with the login of skopeo, podman or docker
    #[arg(long, requires = "name")]
    push: bool,
    #[command(flatten)]
    registry: Registry,
}

/// An agent binary for each platform.
type Agents = Vec<(Platform<'static>, Vec<u8>)>;

pub(crate) fn multi_arch(name: &Name, agents: &Agents, origin: &Origin) -> Result<Vec<u8>> {
    let mut layers = Vec::new();
    for (platform, agent) in agents {
        layers.push((*platform, layer::pack(agent, origin.created)?));
    }
    archive::pack_all(name, &layers, origin)
}

pub(crate) fn run(args: &Args) -> Result<()> {
    // Validate the arguments before the slow build.
    let name = args.name.as_deref().filter(|name| !name.is_empty()).unwrap_or("kube-vip");
    let name = Name::parse(name).context("--name")?;
    let origin = origin::find()?;
    if args.push {
        Registry::ensure_skopeo()?;
    }

    let agents = if args.arch.is_empty() { native_agent(args)? } else { cross_agents(args)? };
    let step = Step::start(&format!("packing {name}"), "the agent, and certificates");
    let image = match &agents[..] {
        [((architecture, None), agent)] => {
            archive::pack(&name, architecture, &origin, &layer::pack(agent, origin.created)?)?
        }
        _ => multi_arch(&name, &agents, &origin)?,
    };

    let path = args.output.clone().unwrap_or_else(|| paths::target().join("kube-vip.tar"));
    fs::write(&path, &image).with_context(|| format!("failed to write {}", path.display()))?;
    step.done(&format!("{} {}", paths::shown(&path), size(image.len() as u64)));

    if args.push {
        args.registry.push_image(&path, &name)?;
    }
    println!("{}", path.display());
    Ok(())
}

fn native_agent(args: &Args) -> Result<Agents> {
    let program = if let Some(path) = &args.program {
        path.clone()
    } else {
        build_ebpf::ensure_agent_object(args.toolchain)?;
        build::agent(Profile::Release, &["--package", "kube-vip"])?
    };

    let agent =
        fs::read(&program).with_context(|| format!("failed to read {}", program.display()))?;
    let architecture = program::architecture(&agent)
        .with_context(|| format!("{} cannot run in an empty image", program.display()))?;
    Ok(vec![((architecture, None), agent)])
}

fn cross_agents(args: &Args) -> Result<Agents> {
    target::prepare(&args.arch)?;
    build_ebpf::ensure_agent_object(args.toolchain)?;

    let mut agents = Agents::new();
    for target in &args.arch {
        agents.push((target.image(), crate::package::checked_agent(*target, None)?));
    }
    Ok(agents)
}

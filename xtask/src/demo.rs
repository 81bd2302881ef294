//! `cargo xtask demo`: builds and runs the demo.

use anyhow::Result;

use crate::build::Profile;
use crate::progress::note;
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{kubernetes, launch};

/// Run a demo of three hosts that share a VIP and balance connections
///
/// Creates three hosts and a client as network namespaces and starts an agent on each host. Shows which host answers
/// ARP, how connections spread over the backends, and the owner's share of the replies. No traffic leaves the
/// namespaces, and they are removed on exit, including Ctrl-C.
///
/// Builds everything first. Running needs root; without it, the sudo command to run is printed after the build.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask demo
  cargo xtask demo --kubernetes   a Service of three Pods, on a real API server
  cargo xtask demo --keep         leave the lab running; prints how to enter and stop it")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Leave the lab running and print how to enter it
    #[arg(long)]
    keep: bool,
    /// Show a Service of a Kubernetes cluster instead
    ///
    /// Needs the Kubernetes binaries, which take 10 to 25 minutes if they must be compiled.
    #[arg(long, conflicts_with = "keep")]
    kubernetes: bool,
    /// Use optimised programs, which take several times as long to build
    #[arg(long)]
    release: bool,
    /// Arguments passed to the demo
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(args: Args) -> Result<()> {
    let flags = [(args.keep, "--keep"), (args.kubernetes, "--kubernetes")];
    let given = flags.into_iter().filter(|(given, _)| *given).map(|(_, flag)| flag.to_owned());
    let arguments: Vec<String> = given.chain(args.arguments).collect();
    if args.kubernetes {
        setup::ensure(&[Need::Go], args.toolchain)?;
        kubernetes::Programs::ensure(kubernetes::Release::Quickest)?;
    }
    let profile = if args.release { Profile::Release } else { Profile::Demo };
    if !args.release {
        note("agents and client are unoptimised and slow; --release shows their real speed");
    }
    launch::build_and_exec(("demo", profile), &[], args.toolchain, &arguments, &[])
}

//! `cargo xtask demo`: a virtual IP, answered and balanced before your eyes.

use anyhow::Result;

use crate::build::Profile;
use crate::progress::note;
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{kubernetes, launch};

/// Shows three hosts holding a virtual IP and balancing connections
///
/// Makes three hosts and a client as network namespaces on this machine, starts a real agent on each
/// host, and prints what happens as it happens: who answers ARP, how connections spread over the
/// backends, what share of the replies the owner carries. Nothing leaves the namespaces, and all is
/// removed at the end, also after Ctrl-C.
///
/// Builds everything first. Making namespaces and loading kernel programs needs root; who is not
/// root gets everything built and is told the command to run with sudo.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask demo
  cargo xtask demo --kubernetes   a Service of three Pods, on a real API server
  cargo xtask demo --keep         leave the lab running; says how to enter it and how to end it")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Leave the lab running and say how to enter it
    #[arg(long)]
    keep: bool,
    /// Show a Service of a Kubernetes cluster instead
    ///
    /// Compiles Kubernetes' own programs first, which takes about ten minutes the first time.
    #[arg(long, conflicts_with = "keep")]
    kubernetes: bool,
    /// Use optimised programs, which take several times as long to build
    #[arg(long)]
    release: bool,
    /// More arguments for the demo itself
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
    launch::become_program(("demo", profile), &[], args.toolchain, &arguments, &[])
}

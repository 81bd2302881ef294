//! `cargo xtask bench`: builds and runs the benchmarks.

use anyhow::Result;

use crate::build::Profile;
use crate::progress::note;
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{kernels, kubernetes, launch};

/// Benchmark the eBPF programs and the agent
///
/// Prints medians and spread of the time per packet on each path, relative to a no-op program measured in the same
/// run, and the agent's idle resource use. Builds with the release profile first.
///
/// Needs root to load eBPF programs. Use an otherwise idle machine for comparable results.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask bench
  cargo xtask bench --json > bench.json
  cargo xtask bench verifier                 verifier cost on every test kernel
  cargo xtask bench profile --only reply     instructions and calls of a packet, by function
  cargo xtask bench live --kernel 6.12       in a virtual machine whose clock counts instructions
  cargo xtask bench streams --kernel 6.12    one TCP stream over virtio
  cargo xtask bench alternatives --kernel 6.12    beside IPVS and HAProxy
  cargo xtask bench memory --peer PROGRAM    container memory, beside Go kube-vip
  cargo xtask bench failover                 failover and handover, compared with keepalived
  cargo xtask bench failover --only Service  only Services, with and without the API server
  cargo xtask bench failover --kubernetes    the same for a control plane, with a real API server
  cargo xtask bench services                 scaling to 1,000 Services and beyond")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Print JSON to standard output
    #[arg(long)]
    json: bool,
    /// Arguments passed to the benchmark
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// Benchmark arguments that need an API server.
const WITH_KUBERNETES: [&str; 13] = [
    "--kubernetes",
    "changes",
    "egress",
    "idle",
    "kubeProxy",
    "datapaths",
    "limits",
    "memory",
    "metallb",
    "refusals",
    "routers",
    "scaling",
    "services",
];

pub(crate) fn run(args: Args) -> Result<()> {
    let json = args.json.then(|| "--json".to_owned());
    let arguments: Vec<String> = json.into_iter().chain(args.arguments).collect();
    if arguments.iter().any(|argument| WITH_KUBERNETES.contains(&argument.as_str())) {
        setup::ensure(&[Need::Go], args.toolchain)?;
        kubernetes::Programs::ensure(kubernetes::Release::Newest)?;
    } else if arguments.iter().any(|argument| argument == "failover") {
        // These times do not depend on the API server's release.
        setup::ensure(&[Need::Go], args.toolchain)?;
        kubernetes::Programs::ensure(kubernetes::Release::Quickest)?;
    }
    let mut variables = Vec::new();
    if arguments.iter().any(|argument| argument == "routers") {
        variables.push(kernels::routers()?);
    }
    if needs_kernels(&arguments) {
        match kernels::ensure(args.toolchain) {
            Ok(kernels) => variables.push((kernels::VARIABLE, kernels)),
            Err(error) => note(&format!("skipping the benchmarks in virtual machines: {error:#}")),
        }
    }
    launch::build_and_exec(
        ("bench", Profile::Release),
        &[Need::Toolchain, Need::Linker, Need::Lab],
        args.toolchain,
        &arguments,
        &variables,
    )
}

/// Whether the selected sections use virtual machines. No selection means all sections.
fn needs_kernels(arguments: &[String]) -> bool {
    let named = arguments.iter().any(|word| !word.starts_with('-') || word.starts_with("--only"));
    let asks =
        |word: &String| word == "verifier" || word == "profile" || word.starts_with("--kernel");
    !named || arguments.iter().any(asks)
}

#[cfg(test)]
mod tests {
    use super::needs_kernels;

    #[test]
    fn kernels_are_fetched_for_virtual_machines_alone() {
        let measures = |words: &str| {
            let words: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
            needs_kernels(&words)
        };
        assert!(measures("") && measures("--json --quick") && measures("verifier --json"));
        assert!(measures("profile --only IPv6") && measures("live --kernel 6.12"));
        assert!(!measures("tcp") && !measures("--only IPv6") && !measures("--only=IPv6"));
    }
}

//! `cargo xtask chaos`: random faults on real agents.

use anyhow::{Context, Result, ensure};

use crate::build::{self, Profile};
use crate::progress::Step;
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{build_ebpf, kubernetes, mutation, privilege};

/// Directory of the patches for `--sabotage`.
pub(crate) const SABOTAGE: &str = "tests/chaos/sabotage";

/// Inject random faults into a quorum and a Kubernetes cluster, and check for split brain
///
/// Kills, freezes and stops agents, takes links down, partitions hosts (also one-way), and fills and wipes disks.
/// Meanwhile, a host resolves each VIP every 10 ms, the leases in all hosts' maps are recorded, and clients verify
/// every byte that they transfer. The seed determines the sequence of faults.
///
/// A second lab runs a Service on three nodes, whose API server is stopped and started among the other faults.
///
/// With --sabotage, the agents are built with a deliberate bug from tests/chaos/sabotage, and the exit code is 0 only
/// if two owners were detected.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask chaos
  cargo xtask chaos --minutes 30 --seed 42
  cargo xtask chaos --sabotage quorum        must find two owners")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Duration in minutes
    #[arg(long, value_name = "N", default_value_t = 3.0)]
    minutes: f64,
    /// Seed of the fault sequence (default: random, and printed)
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Also step this machine's wall clock by hours, and back
    #[arg(long)]
    step_clock: bool,
    /// Build the agents with this deliberate bug
    #[arg(long, value_name = "NAME")]
    sabotage: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<bool> {
    privilege::require_lab(
        "running the lab",
        &format!("Run it with root:\n{}", privilege::with_sudo("cargo xtask chaos")),
    )?;
    let tools = setup::ensure(&[Need::Toolchain, Need::Linker, Need::Lab], args.toolchain)?;
    let objects = build_ebpf::ensure(args.toolchain)?;
    let agent = match &args.sabotage {
        None => build::agent(Profile::Debug, &build::AS_TESTS)?,
        Some(name) => {
            let all = mutation::all(SABOTAGE)?;
            let names: Vec<_> = all.iter().map(|mutation| mutation.name.as_str()).collect();
            let found = all.iter().find(|mutation| mutation.name == *name);
            let found = found.with_context(|| {
                format!("unknown sabotage {name:?}: expected one of {}", names.join(", "))
            })?;
            let step = Step::start(&format!("building with {name}"), &found.what);
            let agent = found.build_agent(&tools)?;
            step.done("built");
            agent
        }
    };
    let drawn = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    let seed = args.seed.unwrap_or(drawn % 100_000);
    // The sabotages concern the quorum.
    let tests = if args.sabotage.is_some() { "never_two_owners_and" } else { "never_two_owners" };
    if args.sabotage.is_none() {
        setup::ensure(&[Need::Go], args.toolchain)?;
        kubernetes::Programs::ensure(kubernetes::Release::Quickest)?;
    }
    let mut cargo = build::cargo("test");
    cargo
        .args(["--workspace", "--test", "chaos", tests, "--", "--nocapture", "--include-ignored"])
        .env("KUBE_VIP_BIN", agent)
        .env("KUBE_VIP_BPF_DIR", objects.dir)
        .env("KUBE_VIP_CHAOS_MINUTES", args.minutes.to_string())
        .env("KUBE_VIP_CHAOS_SEED", seed.to_string());
    if args.step_clock {
        cargo.env("KUBE_VIP_CHAOS_STEP_CLOCK", "1");
    }
    if args.sabotage.is_none() {
        return Ok(cargo.status().context("failed to start cargo test")?.success());
    }
    let output = cargo.output().context("failed to start cargo test")?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let found = text.lines().find(|line| line.contains("two owners for"));
    ensure!(
        found.is_some() || output.status.success(),
        "the test failed for another reason:\n{text}"
    );
    match found {
        Some(line) => println!("found: {line}"),
        None => println!("NOT FOUND in {} minutes, seed {seed}", args.minutes),
    }
    Ok(found.is_some())
}

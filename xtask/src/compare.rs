//! `cargo xtask compare`: random operations and faults on real agents.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::build;
use crate::programs::Notes;
use crate::progress::Step;
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{build_ebpf, child, kernels, kubernetes, mutation, privilege, seed};

/// Directory of the patches for `--sabotage`.
pub(crate) const SABOTAGE: &str = "tests/compare/sabotage";

/// The patches that the comparison with kube-proxy must find. The quorum's test must find two owners with the others.
const SERVICE_SABOTAGE: [Sabotage; 4] = [
    Sabotage {
        name: "second-chance",
        sequence: "routed/v4 link/v4; 0 start n3/a blue; 0 set protocol=TCP; 2.5 start n2/a blue; \
                   4.6+9 terminate n2/a; 2+8 freeze-agent n3",
        symptom: "tcp-lost",
    },
    Sabotage {
        name: "stray-reports",
        sequence: "link/v4; 0 start n2/a blue; 0 start n3/a blue; 8+5 silence n3",
        symptom: "udp-moved",
    },
    Sabotage {
        name: "fence",
        sequence: "link/v4; 0 start n2/a blue; 2+16 freeze-agent n1",
        symptom: "two-owners",
    },
    Sabotage {
        name: "slow-failover",
        sequence: "link/v4; 0 start n2/a blue; 0 start n3/a blue; 4+5 silence n1",
        symptom: "request-failed",
    },
];

struct Sabotage {
    name: &'static str,
    sequence: &'static str,
    symptom: &'static str,
}

/// The test's one process serves all Pods of both labs, so it needs a larger share than an agent.
const NICE: i8 = -17;

const QUORUM_MINUTES: f64 = 3.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// ARP, one Lease, programs at TC
    Tc,
    /// The same with native XDP
    Xdp,
    /// A Lease for each Service
    Election,
    /// All nodes announce to FRR
    Bgp,
    /// Go kube-vip's capabilities and RBAC
    NoBpf,
    /// The same with a Lease for each Service
    NoBpfElection,
    /// Like tc, with kube-proxy in IPVS mode, in a slow virtual machine; not run by default
    Ipvs,
    /// The control plane's VIP, beside its owner's own address
    ControlPlane,
    /// Plain hosts with imported files, beside keepalived and HAProxy
    Hosts,
    /// Plain hosts in a quorum, without a reference
    Quorum,
}

impl Mode {
    fn test(self) -> &'static str {
        match self {
            Self::Tc => "kube_proxy::tc",
            Self::Xdp => "kube_proxy::xdp",
            Self::Election => "kube_proxy::election",
            Self::Bgp => "kube_proxy::bgp",
            Self::NoBpf => "kube_proxy::no_bpf",
            Self::NoBpfElection => "kube_proxy::no_bpf_election",
            Self::Ipvs => "ipvs::in_a_virtual_machine",
            Self::ControlPlane => "control_plane::hiccups_move_nothing",
            Self::Hosts => "hosts::clients_fare_no_worse_than_with_keepalived_and_haproxy",
            Self::Quorum => "quorum::never_two_owners_and_no_lost_connection_under_random_faults",
        }
    }

    fn allows_surroundings(self) -> bool {
        !matches!(self, Self::Ipvs | Self::ControlPlane | Self::Hosts | Self::Quorum)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Surrounding {
    /// Each node is behind a bridge that drops what its conntrack calls invalid
    ConntrackBridge,
    /// The switch lets a node send only from its own addresses, its Pods' and the VIPs
    SourceFilter,
    /// ufw on each node denies one client
    Ufw,
    /// firewalld on each node denies one client
    Firewalld,
    /// fail2ban on each node has banned one client
    Fail2ban,
    /// Each round has another generated ruleset on all nodes
    Rulesets,
    /// n3 has no route to the clients behind the router
    MissingRoute,
    /// Each node's own traffic fills its queue
    FullQueue,
}

impl Surrounding {
    fn needs_packages(self) -> bool {
        matches!(self, Self::Ufw | Self::Firewalld | Self::Fail2ban)
    }
}

/// Run random operations and faults, and fail where clients fare worse than with kube-proxy
///
/// Two labs get the same changes of Services and Pods, and the same faults. One runs our agents, and the other only
/// kube-proxy. A failure prints its seed and a shortened sequence for --replay.
///
/// The mode hosts compares with keepalived and HAProxy instead, whose files our side imports.
///
/// The mode quorum kills, freezes and partitions plain hosts, and fills and wipes their disks. It fails on two owners
/// or a lost connection. Its options select it, unless --mode is given.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask compare
  cargo xtask compare --mode tc,bgp --services 60 --faults 2 --seed 42
  cargo xtask compare --mode tc --replay 'link/v4; 0 start n1/a blue; 2+2 unready n1/a'
  cargo xtask compare --mode tc --services 12 --faults 1 --surroundings ufw,conntrack-bridge
  KUBE_VIP_GO=PATH cargo xtask compare       Go kube-vip holds the reference's addresses
  cargo xtask compare --mode hosts --rounds 10
  cargo xtask compare --mode hosts --replay 'mode=http check=tcp; 3+5 crash s1; 6 upgrade'
  cargo xtask compare --minutes 30           only the quorum
  cargo xtask compare --sabotage quorum      must find two owners")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Modes to run (default: all but ipvs)
    #[arg(long, value_delimiter = ',')]
    mode: Vec<Mode>,
    /// Seed of the sequences (default: random, and printed)
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Services, spread over the modes
    #[arg(long, value_name = "N", default_value_t = 500)]
    services: usize,
    /// Operations on each Service
    #[arg(long, value_name = "N", default_value_t = 10)]
    operations: usize,
    /// Sequences of node faults, spread over the modes
    #[arg(long, value_name = "N", default_value_t = 20)]
    faults: usize,
    /// Nodes in each lab, from 3 to 6
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=6))]
    nodes: u8,
    /// Run this sequence instead of generated ones
    #[arg(long, value_name = "SEQUENCE", requires = "mode")]
    replay: Option<String>,
    /// Surroundings of both labs; only for the modes with Services
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["minutes", "step_clock", "sabotage"])]
    surroundings: Vec<Surrounding>,
    /// Do not shorten failing sequences
    #[arg(long)]
    no_shrink: bool,
    /// Test this binary instead of building the agent
    #[arg(long, value_name = "PATH")]
    agent: Option<PathBuf>,
    /// Build the agents with this deliberate bug, and succeed only if the test finds it
    #[arg(long, value_name = "NAME", conflicts_with_all = ["agent", "mode"])]
    sabotage: Option<String>,
    /// Rounds of 12 sections and about 45 s
    #[arg(long, value_name = "N", default_value_t = 3, help_heading = "Hosts")]
    rounds: usize,
    /// Duration in minutes (default: 3)
    #[arg(long, value_name = "N", help_heading = "Quorum")]
    minutes: Option<f64>,
    /// Also step this machine's wall clock by hours, and back
    #[arg(long, help_heading = "Quorum")]
    step_clock: bool,
}

impl Args {
    fn modes(&self) -> Vec<Mode> {
        if !self.mode.is_empty() {
            return self.mode.clone();
        }
        if self.service_sabotage().is_some() {
            return vec![Mode::Tc];
        }
        if self.minutes.is_some() || self.step_clock || self.sabotage.is_some() {
            return vec![Mode::Quorum];
        }

        let mut modes = Mode::value_variants().to_vec();
        modes.retain(|mode| *mode != Mode::Ipvs);
        if !self.surroundings.is_empty() {
            modes.retain(|mode| mode.allows_surroundings());
        }
        modes
    }

    fn service_sabotage(&self) -> Option<&'static Sabotage> {
        let name = self.sabotage.as_deref()?;
        SERVICE_SABOTAGE.iter().find(|sabotage| sabotage.name == name)
    }

    fn surrounding_names(&self) -> String {
        let mut names = Vec::new();
        for value in self.surroundings.iter().filter_map(ValueEnum::to_possible_value) {
            names.push(value.get_name().to_owned());
        }
        names.join(",")
    }
}

pub(crate) fn run(args: &Args) -> Result<bool> {
    ensure!(
        args.surroundings.is_empty() || args.modes().iter().all(|mode| mode.allows_surroundings()),
        "--surroundings does not apply to ipvs, control-plane, hosts and quorum; remove them from --mode"
    );

    privilege::require_lab(
        "running the lab",
        &format!("Run it with root:\n{}", privilege::with_sudo("cargo xtask compare")),
    )?;
    setup::ensure(&[Need::Lab], args.toolchain)?;
    let agent = agent(args)?;
    let seed = args.seed.unwrap_or_else(|| seed::draw().into());

    if let Some(sabotage) = args.service_sabotage() {
        return finds_sabotage(args, sabotage, &agent, seed);
    }
    if args.sabotage.is_some() {
        return fails_with(quorum_test(args, &agent, seed), "two owners for", seed);
    }

    let mut tests = kubernetes_tests(args, &agent, seed)?;
    if args.modes().contains(&Mode::Hosts) {
        tests.push((Mode::Hosts, hosts_test(args, &agent, seed)));
    }
    if args.modes().contains(&Mode::Quorum) {
        tests.push((Mode::Quorum, quorum_test(args, &agent, seed)));
    }

    let mut failed = Vec::new();
    for (mode, test) in tests {
        if !compile(test)?.status().context("failed to start the test")?.success() {
            failed.push(mode.test());
        }
    }

    if failed.is_empty() {
        println!("passed with seed {seed}");
    } else {
        println!("FAILED with seed {seed}: {}", failed.join(", "));
    }
    Ok(failed.is_empty())
}

/// The sequence must fail with the sabotaged agent, and pass with a healthy one.
fn finds_sabotage(args: &Args, sabotage: &Sabotage, agent: &Path, seed: u64) -> Result<bool> {
    let symptom = format!("FAILED: {}", sabotage.symptom);
    if !fails_with(replay(args, sabotage.sequence, agent, seed)?, &symptom, seed)? {
        return Ok(false);
    }

    let healthy_agent = crate::static_agent::build()?;
    let control = replay(args, sabotage.sequence, &healthy_agent, seed)?;
    let has_passed = compile(control)?.status().context("failed to start the test")?.success();
    if !has_passed {
        println!("FAILED with seed {seed}: the sequence also fails without the bug");
    }
    Ok(has_passed)
}

fn replay(args: &Args, sequence: &str, agent: &Path, seed: u64) -> Result<Command> {
    let (_, mut test) = kubernetes_tests(args, agent, seed)?.remove(0);
    test.env("KUBE_VIP_COMPARE_REPLAY", sequence).env("KUBE_VIP_COMPARE_SHRINK", "false");
    Ok(test)
}

fn agent(args: &Args) -> Result<PathBuf> {
    if let Some(path) = &args.agent {
        build_ebpf::ensure_agent_object(args.toolchain)?;
        return path.canonicalize().with_context(|| format!("no agent at {}", path.display()));
    }

    let tools = setup::ensure(&[Need::Toolchain, Need::Linker], args.toolchain)?;
    build_ebpf::ensure(args.toolchain)?;
    let Some(name) = &args.sabotage else {
        return crate::static_agent::build();
    };

    let all = mutation::all(SABOTAGE)?;
    let names: Vec<_> = all.iter().map(|mutation| mutation.name.as_str()).collect();
    let found = all.iter().find(|mutation| mutation.name == *name).with_context(|| {
        format!("unknown sabotage {name:?}: expected one of {}", names.join(", "))
    })?;

    let step = Step::start(&format!("building with {name}"), &found.what);
    let agent = found.build_agent(&tools)?;
    step.done("built");
    Ok(agent)
}

fn test_command(mode: Mode, agent: &Path) -> Command {
    let mut cargo = build::cargo("test");
    cargo.args(["--workspace", "--test", "compare", mode.test()]);
    cargo.env("KUBE_VIP_BIN", agent).env("RUST_LIB_BACKTRACE", "0");
    cargo
}

/// Returns the command that cargo would run, with a higher CPU priority.
fn compile(mut cargo: Command) -> Result<Command> {
    let notes = Notes::ask(&mut cargo)?;
    cargo.args(["--", "--exact", "--nocapture", "--include-ignored"]);
    let status = cargo.status().context("failed to start cargo test")?;
    ensure!(status.success(), "cargo test ended with {status}; its messages are above");

    let program = notes.read()?.pop().context("cargo has built no test")?;
    Ok(child::with_priority(&program.command(&program.arguments), NICE))
}

fn kubernetes_tests(args: &Args, agent: &Path, seed: u64) -> Result<Vec<(Mode, Command)>> {
    let mut modes = args.modes();
    modes.retain(|mode| !matches!(mode, Mode::Hosts | Mode::Quorum));
    if modes.is_empty() {
        return Ok(Vec::new());
    }

    setup::ensure(&[Need::Go], args.toolchain)?;
    let kubernetes = kubernetes::Programs::ensure(kubernetes::Release::Quickest)?;

    // The control plane gets no share of the Services.
    modes.sort_by_key(|mode| *mode == Mode::ControlPlane);
    let parts = modes.iter().filter(|mode| **mode != Mode::ControlPlane).count().max(1);

    let mut tests = Vec::new();
    for (index, &mode) in modes.iter().enumerate() {
        let mut test = test_command(mode, agent);
        test.env("KUBE_VIP_KUBERNETES", kubernetes.directory()).env("KUBE_VIP_BRIEF", "1");
        test.envs([
            ("KUBE_VIP_COMPARE_SEED", seed.to_string()),
            ("KUBE_VIP_COMPARE_SERVICES", share(args.services, parts, index).to_string()),
            ("KUBE_VIP_COMPARE_FAULTS", share(args.faults, parts, index).to_string()),
            ("KUBE_VIP_COMPARE_NODES", args.nodes.to_string()),
            ("KUBE_VIP_COMPARE_OPERATIONS", args.operations.to_string()),
            ("KUBE_VIP_COMPARE_REPLAY", args.replay.clone().unwrap_or_default()),
            ("KUBE_VIP_COMPARE_SHRINK", (!args.no_shrink).to_string()),
            ("KUBE_VIP_COMPARE_STRICT", true.to_string()),
            ("KUBE_VIP_COMPARE_SURROUNDINGS", args.surrounding_names()),
        ]);

        // With etcd 3.4, Go kube-vip's watches hang without this.
        test.env("ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL", "1s");
        if mode == Mode::Bgp {
            test.envs([kernels::routers()?]);
        }
        if mode == Mode::Ipvs {
            test.env(kernels::VARIABLE, kernels::ensure(args.toolchain)?);
        }
        if args.surroundings.iter().any(|surrounding| surrounding.needs_packages()) {
            test.envs([kernels::firewalls()?]);
        }
        tests.push((mode, test));
    }
    Ok(tests)
}

/// Divides `total` into parts that differ by at most one.
fn share(total: usize, parts: usize, index: usize) -> usize {
    total / parts + usize::from(index < total % parts)
}

fn hosts_test(args: &Args, agent: &Path, seed: u64) -> Command {
    let mut test = test_command(Mode::Hosts, agent);
    test.env("KUBE_VIP_BRIEF", "1");
    test.env("KUBE_VIP_COMPARE_SEED", seed.to_string());
    test.env("KUBE_VIP_COMPARE_ROUNDS", args.rounds.to_string());
    test.env("KUBE_VIP_COMPARE_REPLAY", args.replay.clone().unwrap_or_default());
    test
}

fn quorum_test(args: &Args, agent: &Path, seed: u64) -> Command {
    let mut test = test_command(Mode::Quorum, agent);
    test.env("KUBE_VIP_CHAOS_MINUTES", args.minutes.unwrap_or(QUORUM_MINUTES).to_string());
    test.env("KUBE_VIP_CHAOS_SEED", seed.to_string());
    if args.step_clock {
        test.env("KUBE_VIP_CHAOS_STEP_CLOCK", "1");
    }
    test
}

fn fails_with(test: Command, expected: &str, seed: u64) -> Result<bool> {
    let output = compile(test)?.output().context("failed to start the test")?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);

    if let Some(line) = text.lines().find(|line| line.contains(expected)) {
        println!("found: {line}");
        return Ok(true);
    }

    ensure!(output.status.success(), "the test failed for another reason:\n{text}");
    println!("NOT FOUND with seed {seed}");
    Ok(false)
}

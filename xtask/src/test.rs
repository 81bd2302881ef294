//! `cargo xtask test`: everything that can be tested on one machine.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use crate::background::{Background, LOWEST};
use crate::build::{self, Profile};
use crate::crew::Outcome;
use crate::programs::{Notes, Program};
use crate::progress::{Step, note};
use crate::relay::{Shown, Summary, run_relayed};
use crate::setup::{self, Need};
use crate::toolchain::ToolchainArgs;
use crate::{
    again, build_ebpf, chance, clusters, crew, kernels, kubernetes, lint, mutation, privilege,
};

/// The packages whose tests make namespaces or load programs.
const ROOT_PACKAGES: [&str; 2] = ["kube-vip-tests", "kube-vip-model"];

/// What tells an agent with another map layout from the usual one.
pub(crate) const OTHER_LAYOUT: &str = "tests/layout/other.patch";

/// The program with the lab's tests.
const LAB: &str = "suites";

/// Programs whose tests mostly wait: several of them run at once.
const WAITING: [&str; 3] = [LAB, "chaos", "kernels"];

/// Those of them that measure time or load the machine, by the beginning of their names, and how many may run
/// at once.
const FEW: [(&str, usize); 3] = [("kernels::", 2), ("attack::", 1), ("upgrade::", 1)];

/// None of them takes as long. What hangs is ended.
const LONGEST: Duration = Duration::from_secs(600);

/// Programs that run beside the others, with a nice value: those that only compute and look at no clock make way.
const BESIDE: [(&str, i8); 4] =
    [("differential", LOWEST), ("simulation", LOWEST), ("kube_vip_quorum", 0), ("loopback", 0)];

/// What comes last, by itself: its tests share a cluster that needs the whole machine.
const LAST: &str = "cluster";

/// The one of them that needs such an agent.
const UPGRADES: &str =
    "upgrade::upgrades_to_another_layout_and_back_lose_no_connection_and_no_packet";

/// Runs all tests: unit, property, packet and lab tests
///
/// Sets up what is missing, compiles the kernel programs and the agent, then runs `cargo test` for
/// the workspace. Packet tests send packets through the real programs in the kernel; lab tests make
/// hosts as network namespaces and run real agents in them. Both need root, so this does. Without
/// root, `--unit` runs the rest. A run of everything includes `cargo xtask lint`, as one more test.
///
/// The test runner's output is shown as it comes; the last line is `N passed, M failed`. The exit
/// code is 0 only if all passed. A few lab tests that have failed are run once more by themselves, since
/// they depend on time; which ones is said before the last line.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask test                           everything (root)
  cargo xtask test --full                    the same with all repetitions (root)
  cargo xtask test arp                       tests with `arp` in their name (root)
  cargo xtask test services::                one suite of the lab (root)
  cargo xtask test kernels::arm -- --ignored
                                             on ARM, in virtual machines; only if asked for (root)
  cargo xtask test install:: -- --ignored    program, deb, rpm and image; only if asked for (root)
  cargo xtask test cluster::install -- --ignored
                                             image, chart and kustomize bases in a cluster (root)
  cargo xtask test cluster::                 real clusters, made with kubeadm; only if asked for (root)
  cargo xtask test -p kube-vip-tests         one package (root)
  cargo xtask test arp -- --nocapture        arguments after -- are the test runner's
  cargo xtask test --packets 20000000 -p kube-vip-model
                                             programs against model, for long (root)
  cargo xtask test --soak 30 churn::         Services come and go for half an hour (root)
  cargo xtask test --unit                    what needs neither root nor kernel programs
  cargo xtask test --unit --random           the same, with other random cases")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Only what needs neither root nor the kernel programs nor the lab's tools
    #[arg(long)]
    unit: bool,
    /// Tests that draw their cases (properties, simulations, random faults) draw others than usual, by a
    /// new seed or by this one; the seed is printed, so that a failure can be repeated
    #[arg(long, value_name = "SEED", num_args = 0..=1, require_equals = true)]
    random: Option<Option<u32>>,
    /// All repetitions of the lab's tests, with default table sizes and complete API servers
    #[arg(long)]
    full: bool,
    /// As --full, and random faults and random changes go on for so many minutes
    #[arg(long, value_name = "MINUTES")]
    soak: Option<u32>,
    /// How many packets the programs are compared with their reference model over; 300,000 unless
    /// said
    #[arg(long, value_name = "N")]
    packets: Option<u64>,
    /// Arguments for `cargo test`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CARGO TEST ARGS")]
    arguments: Vec<String>,
}

/// Runs the tests; says whether all passed.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let mut variables: Vec<(&str, OsString)> = Vec::new();
    if !args.unit {
        privilege::require_lab(
            "running packet and lab tests",
            &format!(
                "Run everything with root:\n{}\nor what needs no root:\n  cargo xtask test --unit",
                privilege::with_sudo("cargo xtask test")
            ),
        )?;
        let needs = [Need::Toolchain, Need::Linker, Need::Lab, Need::Go];
        let tools = setup::ensure(&needs, args.toolchain)?;
        let objects = build_ebpf::ensure(args.toolchain)?;
        build_ebpf::check_saved(args.toolchain)?;
        let mut agent = build::agent(Profile::Debug, &build::AS_TESTS)?;
        if needs_other_layout(&args.arguments) {
            let step = Step::start("building an agent with another map layout", OTHER_LAYOUT);
            let other = mutation::build_variant(&tools, OTHER_LAYOUT)?;
            variables.push(("KUBE_VIP_OTHER_BIN", other.into()));
            step.done("built");
            agent = build::agent(Profile::Debug, &build::AS_TESTS)?;
        }
        variables.push(("KUBE_VIP_BIN", agent.into()));
        variables.push(("KUBE_VIP_BPF_DIR", objects.dir.into()));
        variables.push(("KUBE_VIP_KUBERNETES", kubernetes::ensure()?.into()));
        kubernetes::ensure_helm()?;
        // Last, as all of a cluster is of one release.
        clusters::ensure(&args.arguments)?;
        let kernels = kernels::ensure_for(&args.arguments, args.toolchain)?;
        variables.extend(kernels.map(|kernels| (kernels::VARIABLE, kernels.into())));
        if kernels::need_routers(&args.arguments) {
            let (name, directory) = kernels::routers()?;
            variables.push((name, directory.into()));
        }
        variables.extend(kernels::release::ensure_for(&args.arguments, args.toolchain)?);
    }
    if let Some(packets) = args.packets {
        variables.push(("KUBE_VIP_MODEL_PACKETS", packets.to_string().into()));
    }
    if !args.full && args.soak.is_none() {
        variables.push(("KUBE_VIP_BRIEF", "1".into()));
    }
    if let Some(minutes) = args.soak {
        let seconds = OsString::from((60 * minutes).to_string());
        variables.push(("KUBE_VIP_CHAOS_MINUTES", minutes.to_string().into()));
        variables.push(("KUBE_VIP_CHURN", seconds.clone()));
        variables.push(("KUBE_VIP_LOOPBACK_SECONDS", seconds));
    }
    let seed = args.random.map(|seed| seed.unwrap_or_else(chance::draw));
    variables.extend(seed.into_iter().flat_map(chance::variables));
    let mut cargo = build::cargo("test");
    let notes = Notes::ask(&mut cargo)?;
    cargo.arg("--no-fail-fast").args(selection(args)).envs(variables).args(&args.arguments);

    let mut summary = Summary::default();
    let step = Step::start("compiling the tests", "with the examples in the documentation run");
    let status = run_relayed(cargo, &mut summary, Shown::ButHeadings)?;
    ensure!(
        status.success() || summary.failed > 0,
        "cargo test ended with {status}; its messages are above"
    );
    step.done("done");
    let programs = notes.read()?;
    let (waiting, others): (Vec<_>, Vec<_>) =
        programs.iter().partition(|it| WAITING.contains(&it.name().as_str()) && crew::takes(it));
    let (last, first): (Vec<_>, Vec<_>) = others.into_iter().partition(|it| it.name() == LAST);
    let is_everything = !args.unit && args.arguments.is_empty();
    let (mut beside, mut in_turn) = (Vec::new(), Vec::new());
    for program in first {
        match BESIDE.iter().find(|(name, _)| is_everything && program.name() == *name) {
            Some(&(_, nice)) => {
                let run = Background::start(&program.file(), &program.command(&[]), nice)?;
                beside.push((program, run));
            }
            None => in_turn.push(program),
        }
    }
    let linter = is_everything.then(|| lint::start(args.toolchain)).transpose()?;
    in_turn.into_iter().try_for_each(|program| run_program(program, &mut summary))?;
    if !waiting.is_empty() {
        let step = Step::start("testing the lab", "several at once; output in target/xtask/tests");
        let longest = LONGEST + Duration::from_secs(60 * u64::from(args.soak.unwrap_or(0)));
        summary.add(&by_themselves(&waiting, longest)?);
        step.done("tested");
    }
    if clusters::are_asked_for(&args.arguments) {
        last.into_iter().try_for_each(|program| run_program(program, &mut summary))?;
    } else if !last.is_empty() {
        note(
            "not run, as nobody asked for them: tests with real clusters, cargo xtask test cluster::",
        );
    }
    for (program, run) in beside {
        finish_program(program, run, &mut summary)?;
    }
    match linter.map(lint::finish).transpose()? {
        Some(true) => summary.passed += 1,
        Some(false) => summary.failed += 1,
        None => {}
    }
    if summary.passed + summary.failed == 0 {
        bail!("no test ran; does `{}` match the name of any?", args.arguments.join(" "));
    }
    if let Some(seed) = seed {
        println!("drawn by the seed {seed}; --random={seed} repeats it");
    }
    println!("{} passed, {} failed", summary.passed, summary.failed);
    Ok(summary.failed == 0)
}

/// Runs a test program as cargo would.
fn run_program(program: &Program, summary: &mut Summary) -> Result<()> {
    let step = Step::start(&format!("testing {}", program.name()), "its output follows");
    let failed = summary.failed;
    let status = run_relayed(program.command(&program.arguments), summary, Shown::All)?;
    if !status.success() && summary.failed == failed {
        eprintln!("    it ended with {status} and no result; counted as one failure");
        summary.failed += 1;
    }
    step.done("tested");
    Ok(())
}

/// Waits for one that has run beside the others.
fn finish_program(program: &Program, run: Background, summary: &mut Summary) -> Result<()> {
    let what = format!("testing {}", program.name());
    let step = Step::start(&what, "it has run beside the others; its output follows");
    let (failed, (succeeded, output)) = (summary.failed, run.finish()?);
    print!("{output}");
    output.lines().for_each(|line| summary.line(line));
    if !succeeded && summary.failed == failed {
        eprintln!("    it ended with no result; counted as one failure");
        summary.failed += 1;
    }
    step.done("tested");
    Ok(())
}

/// Runs the tests of the lab, and a few that have failed once more.
fn by_themselves(programs: &[&Program], longest: Duration) -> Result<Vec<Outcome>> {
    let mut outcomes = crew::run(programs, &FEW, longest)?;
    let again = again::worth_another(&outcomes);
    let again: Vec<String> = again.iter().map(|outcome| outcome.test.clone()).collect();
    let mut late = Vec::new();
    for test in again {
        let step = Step::start(&format!("{test} once more"), "it has failed");
        let passed = crew::run_alone(programs, &test, longest)?.passed;
        step.done(if passed { "passed by itself" } else { "failed again" });
        if passed {
            outcomes.iter_mut().filter(|it| it.test == test).for_each(|it| it.passed = true);
            late.push(test);
        }
    }
    if !late.is_empty() {
        println!("failed among the others, passed alone: {}", late.join(", "));
    }
    Ok(outcomes)
}

/// Which packages: all, unless the arguments name some.
fn selection(args: &Args) -> Vec<&'static str> {
    let ours = args.arguments.iter().take_while(|arg| *arg != "--");
    let names_packages = ours.into_iter().any(|arg| {
        arg == "-p" || arg == "--package" || arg.starts_with("--package=") || arg.starts_with("-p=")
    });
    match (names_packages, args.unit) {
        (true, _) => vec![],
        (false, false) => vec!["--workspace"],
        (false, true) => {
            let [lab, model] = ROOT_PACKAGES;
            vec!["--workspace", "--exclude", lab, "--exclude", model]
        }
    }
}

/// Whether the test of upgrades may be among those that run: no name of a test, a suite or a package
/// leaves it out.
fn needs_other_layout(arguments: &[String]) -> bool {
    let mut ours = arguments.iter().take_while(|arg| *arg != "--").map(String::as_str);
    while let Some(word) = ours.next() {
        let runs = match word {
            "-p" | "--package" => ours.next() == Some(ROOT_PACKAGES[0]),
            "--test" => ours.next() == Some(LAB),
            flag if flag.starts_with('-') => true,
            name => UPGRADES.contains(name),
        };
        if !runs {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::{Args, needs_other_layout, selection};
    use crate::toolchain::ToolchainArgs;

    #[test]
    fn another_layout_is_built_where_its_test_may_run() {
        let needs = |words: &str| {
            let words: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
            needs_other_layout(&words)
        };
        for words in
            ["", "upgrade", "-p kube-vip-tests", "--test suites", "upgrade:: -- --nocapture"]
        {
            assert!(needs(words), "{words}");
        }
        for words in ["arp", "-p kube-vip", "--test packets", "restarts::", "arp -- upgrade"] {
            assert!(!needs(words), "{words}");
        }
    }

    #[test]
    fn packages_named_by_the_developer_replace_the_workspace() {
        let args = |unit, words: &str| Args {
            toolchain: ToolchainArgs::default(),
            unit,
            random: None,
            full: false,
            soak: None,
            packets: None,
            arguments: words.split_whitespace().map(str::to_owned).collect(),
        };
        assert_eq!(selection(&args(false, "arp")), ["--workspace"]);
        assert_eq!(selection(&args(false, "arp -- -p")), ["--workspace"]);
        assert_eq!(
            selection(&args(true, "")),
            ["--workspace", "--exclude", "kube-vip-tests", "--exclude", "kube-vip-model"]
        );
        assert!(selection(&args(true, "-p xtask")).is_empty());
    }
}

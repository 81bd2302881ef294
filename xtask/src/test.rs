//! `cargo xtask test`: prepares and runs the tests.

use std::ffi::OsString;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::build;
use crate::kubernetes::{self, Release};
use crate::programs::{Notes, Program};
use crate::progress::Step;
use crate::relay::{Shown, Summary, run_relayed};
use crate::schedule::{LAB, Schedule, Scope};
use crate::setup::{self, Need, Tools};
use crate::toolchain::ToolchainArgs;
use crate::{
    build_ebpf, checkers, clusters, kernels, lint, mutation, paths, privilege, saved, seed,
    static_agent, test_targets,
};

/// The packages whose tests make namespaces or load programs.
const ROOT_PACKAGES: [&str; 3] = ["kube-vip-tests", "kube-vip-model", "kube-vip-packets"];

/// The patch that builds an agent with a different map layout.
pub(crate) const OTHER_LAYOUT: &str = "tests/layout/other.patch";

/// The long test that needs [`OTHER_LAYOUT`].
const UPGRADES: &str =
    "lifecycle::upgrade::upgrades_to_another_layout_and_back_lose_no_connection_and_no_packet";

/// Run the unit, property, packet and lab tests
///
/// Installs prerequisites, builds the eBPF programs and the agent, then runs the workspace's tests. Packet tests run
/// the eBPF programs in the kernel; lab tests run agents in network namespaces. Both need root; `--unit` runs the
/// rest without it. By default, the lab runs the tests in tests/features.txt.
///
/// The last line of output is `N passed, M failed`, and the exit code is 0 only if all passed. Up to three tests
/// whose lab did not come up are retried once, and listed as flaky above that line. No other failure is retried.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask test                           unit and packet tests, and each feature end to end (root)
  cargo xtask test --extended                the rest, apart from the long tests (root)
  cargo xtask test --long                    both, and the long tests (root)
  cargo xtask test --full                    as --long, with all repetitions (root)
  cargo xtask test arp                       tests with `arp` in their name (root)
  cargo xtask test services::                one suite of the lab (root)
  cargo xtask test kernels::arm -- --ignored
                                             on ARM, in virtual machines; opt-in (root)
  cargo xtask test install:: -- --ignored    program, deb, rpm and image; opt-in (root)
  cargo xtask test cluster::install -- --ignored
                                             image, chart and kustomize bases in a cluster (root)
  cargo xtask test cluster::                 all kubeadm cluster tests (root)
  cargo xtask test --agent FILE guides::     a suite against another binary (root)
  cargo xtask test -p kube-vip-tests         one package (root)
  cargo xtask test arp -- --nocapture        arguments after -- go to the test runner
  cargo xtask test --packets 20000000 -p kube-vip-model
                                             a long differential test (root)
  cargo xtask test --soak 30 churn::         Service churn for 30 minutes (root)
  cargo xtask test --unit                    tests that need neither root nor eBPF
  cargo xtask test --unit --random           the same, with other random cases")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Run only tests that need no root, eBPF programs or lab tools
    #[arg(long)]
    unit: bool,
    /// Run randomised tests (properties, simulations, faults) with a new or the given seed, which is printed
    #[arg(long, value_name = "SEED", num_args = 0..=1, require_equals = true)]
    random: Option<Option<u32>>,
    /// Run what the default run leaves out, apart from the long tests: the lab's other tests, comparisons,
    /// simulations, kubeadm, virtual machines and `cargo xtask lint`
    #[arg(long, conflicts_with_all = ["unit", "long", "full", "soak", "arguments"])]
    extended: bool,
    /// Run the default and the extended tests, and those in tests/long.txt
    #[arg(long)]
    long: bool,
    /// As --long, with all repetitions, default table sizes and complete API servers of the newest
    /// Kubernetes
    #[arg(long)]
    full: bool,
    /// As --full, and run the chaos and churn tests for this many minutes
    #[arg(long, value_name = "MINUTES")]
    soak: Option<u32>,
    /// Number of packets for the differential test against the reference model (default: 300,000)
    #[arg(long, value_name = "N")]
    packets: Option<u64>,
    /// Run the lab's tests and the guides against this binary, such as a release
    #[arg(long, value_name = "FILE", value_parser = existing_path)]
    agent: Option<PathBuf>,
    /// Test the release files in this directory, instead of building them
    #[arg(long, value_name = "DIRECTORY", value_parser = existing_path)]
    files: Option<PathBuf>,
    /// Arguments for `cargo test`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CARGO TEST ARGS")]
    arguments: Vec<String>,
}

impl Args {
    /// clap drops a `--` that precedes all arguments for cargo, although cargo needs it.
    pub(crate) fn restore_separator(
        mut self,
        words: impl DoubleEndedIterator<Item = OsString>,
    ) -> Self {
        if !self.arguments.is_empty()
            && words.rev().nth(self.arguments.len()).is_some_and(|word| word == "--")
        {
            self.arguments.insert(0, "--".to_owned());
        }
        self
    }

    fn is_brief(&self) -> bool {
        !self.full && self.soak.is_none()
    }

    fn scope(&self) -> Scope {
        if self.unit || !self.arguments.is_empty() {
            Scope::Chosen
        } else if self.long || !self.is_brief() {
            Scope::All
        } else if self.extended {
            Scope::Extended
        } else {
            Scope::Default
        }
    }

    fn lints(&self) -> bool {
        matches!(self.scope(), Scope::Extended | Scope::All)
    }
}

fn existing_path(text: &str) -> Result<PathBuf> {
    std::fs::canonicalize(text).context("no such file or directory")
}

/// Variables of the test programs' environment.
type Variables = Vec<(&'static str, OsString)>;

/// Runs the tests and returns whether all passed.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let mut variables = sizes(args);
    let seed = args.random.map(|seed| seed.unwrap_or_else(seed::draw));
    variables.extend(seed.into_iter().flat_map(seed::variables));
    if !args.unit {
        check_prerequisites(args)?;
    }
    let mut summary = Summary::default();
    // Installing mostly waits or uses one core, so it overlaps the compilation.
    let (programs, installed) = thread::scope(|scope| {
        let installer = (!args.unit).then(|| scope.spawn(|| install(args)));
        let programs = compile(args, variables, &mut summary);
        (programs, installer.map(|it| it.join().unwrap_or_else(|panic| resume_unwind(panic))))
    });
    let mut programs = programs?;
    if let Some((tools, mut variables)) = installed.transpose()? {
        // These run cargo in the same target directory, so they cannot overlap it.
        variables.extend(kernels::release::ensure_for(
            &args.arguments,
            args.files.as_deref(),
            args.toolchain,
        )?);
        variables.extend(agents(args, &tools)?);
        programs.iter_mut().for_each(|program| program.add_variables(&variables));
    }
    if privilege::require_lab("testing", "").is_ok() {
        programs.iter_mut().for_each(include_root_tests);
    }
    let linter = args.lints().then(|| lint::start(args.toolchain)).transpose()?;
    let schedule = Schedule::of(programs, args.scope(), clusters::are_requested(&args.arguments));
    schedule.run(Duration::from_mins(args.soak.unwrap_or(0).into()), &mut summary)?;
    match linter.map(lint::finish).transpose()? {
        Some(true) => summary.passed += 1,
        Some(false) => summary.failed += 1,
        None => {}
    }
    if summary.passed + summary.failed + summary.skipped == 0 {
        bail!("no test matches `{}`", args.arguments.join(" "));
    }
    args.scope().report_skipped();
    if let Some(seed) = seed {
        println!("random seed {seed}; reproduce with --random={seed}");
    }
    if summary.skipped > 0 {
        println!("{} skipped: they need root", summary.skipped);
    }
    for error in &summary.errors {
        println!("error in {error}");
    }
    if !summary.flaky.is_empty() {
        let (count, names) = (summary.flaky.len(), summary.flaky.join(", "));
        println!("{count} FLAKY, see target/xtask/tests/*.first.log: {names}");
    }
    println!("{} passed, {} failed", summary.passed, summary.failed);
    Ok(summary.failed == 0)
}

/// libtest cannot skip at run time, so the agent's unit tests that need root are marked `#[ignore]`.
fn include_root_tests(program: &mut Program) {
    let is_set = program.arguments.iter().any(|it| it == "--ignored" || it == "--include-ignored");
    if program.name() == "kube_vip" && !is_set {
        *program = program.with(&["--include-ignored"]);
    }
}

/// Fails before the long compilation if root is missing or the checked-in eBPF object is out of date.
fn check_prerequisites(args: &Args) -> Result<()> {
    privilege::require_lab(
        "running packet and lab tests",
        &format!(
            "Run everything with root:\n{}\nor only the unprivileged tests:\n  cargo xtask test --unit",
            privilege::with_sudo("cargo xtask test")
        ),
    )?;
    if saved::fresh()?.is_none() {
        build_ebpf::check_saved(args.toolchain)?;
    }
    // Until this machine has compiled the programs, the checked-in object lets the tests compile without a toolchain.
    if paths::bpf_objects().join("stamp").is_file() {
        build_ebpf::ensure(args.toolchain).map(drop)
    } else {
        build_ebpf::ensure_agent_object(args.toolchain)
    }
}

/// Installs the tools and peers of the lab, and compiles the eBPF programs.
fn install(args: &Args) -> Result<(Tools, Variables)> {
    let mut needs = vec![Need::Toolchain, Need::Linker, Need::Lab, Need::Go, Need::Observers];
    if args.lints() {
        needs.extend(lint::NEEDS);
        checkers::DENY.ensure()?;
    }
    let tools = setup::ensure(&needs, args.toolchain)?;
    build_ebpf::check_saved(args.toolchain)?;
    let mut variables = peers(args)?;
    variables.push(("KUBE_VIP_BPF_DIR", paths::bpf_objects().into()));
    Ok((tools, variables))
}

/// Fetches or builds third-party test dependencies: Kubernetes, kernels and routers.
fn peers(args: &Args) -> Result<Variables> {
    let is_thorough = !args.is_brief() || clusters::are_requested(&args.arguments);
    let release = if is_thorough { Release::Newest } else { Release::Quickest };
    let kubernetes = kubernetes::Programs::ensure(release)?;
    kubernetes.add_helm()?;
    kubernetes.add_kubeadm()?;
    let mut variables = vec![("KUBE_VIP_KUBERNETES", kubernetes.directory().into())];
    let mut tools = vec![kernels::gateways(&args.arguments)?, kernels::wireguard(&args.arguments)?];
    if args.scope() != Scope::Default {
        kubernetes.add_earlier_api_server()?;
        clusters::ensure(&args.arguments, &kubernetes)?;
        let kernels = kernels::ensure_for(&args.arguments, args.toolchain)?;
        tools.push(kernels.map(|directory| (kernels::VARIABLE, directory)));
        tools.push(kernels::servers(&args.arguments)?);
    }
    variables.extend(tools.into_iter().flatten().map(|(name, directory)| (name, directory.into())));
    if kernels::need_firewalls(&args.arguments) {
        let (name, directory) = kernels::firewalls()?;
        variables.push((name, directory.into()));
    }
    if kernels::need_routers(&args.arguments) {
        let (name, directory) = kernels::routers()?;
        variables.push((name, directory.into()));
    }
    Ok(variables)
}

/// Builds the agents that the lab runs.
fn agents(args: &Args, tools: &Tools) -> Result<Variables> {
    let mut variables = Variables::new();
    if matches!(args.scope(), Scope::Chosen | Scope::All) && needs_other_layout(&args.arguments) {
        let step = Step::start("building an agent with another map layout", OTHER_LAYOUT);
        let other = mutation::build_variant(tools, OTHER_LAYOUT)?;
        variables.push(("KUBE_VIP_OTHER_BIN", other.into()));
        step.done("built");
    }

    let agent = match &args.agent {
        Some(path) => path.clone(),
        None => static_agent::build()?,
    };
    variables.push(("KUBE_VIP_BIN", agent.into()));
    Ok(variables)
}

/// Environment variables that set test sizes, durations and output.
fn sizes(args: &Args) -> Variables {
    // With `RUST_BACKTRACE`, every polling attempt would capture a backtrace, and those would bury a test's error.
    let mut variables: Variables = vec![("RUST_LIB_BACKTRACE", "0".into())];
    if let Some(packets) = args.packets {
        variables.push(("KUBE_VIP_MODEL_PACKETS", packets.to_string().into()));
    }
    if args.is_brief() {
        variables.push(("KUBE_VIP_BRIEF", "1".into()));
    }
    if let Some(minutes) = args.soak {
        let seconds = OsString::from((60 * minutes).to_string());
        variables.push(("KUBE_VIP_CHAOS_MINUTES", minutes.to_string().into()));
        variables.push(("KUBE_VIP_CHURN", seconds.clone()));
        variables.push(("KUBE_VIP_LOOPBACK_SECONDS", seconds));
    }
    variables
}

/// Compiles the test binaries and runs only the doctests.
fn compile(args: &Args, variables: Variables, summary: &mut Summary) -> Result<Vec<Program>> {
    let mut cargo = build::cargo("test");
    let notes = Notes::ask(&mut cargo)?;
    let excluded: &[&str] = if args.unit { &ROOT_PACKAGES } else { &[] };
    let targets = match args.scope() {
        // The default run has the doctests.
        Scope::Extended => vec!["--tests".to_owned()],
        _ => test_targets::select(&args.arguments, excluded)?,
    };
    cargo.arg("--no-fail-fast").args(selection(args)).args(&targets);
    cargo.envs(variables).args(&args.arguments);

    let scope = if targets.is_empty() {
        "also runs the doctests".to_owned()
    } else {
        format!("only {}", targets.join(" "))
    };
    let step = Step::start("compiling the tests", &scope);
    let status = run_relayed(cargo, summary, Shown::ButHeadings)?;
    ensure!(
        status.success() || summary.failed > 0,
        "cargo test ended with {status}; its messages are above"
    );
    step.done("done");
    notes.read()
}

/// Package arguments for cargo: the whole workspace, unless the user named packages.
fn selection(args: &Args) -> Vec<&'static str> {
    let ours = args.arguments.iter().take_while(|arg| *arg != "--");
    let names_packages = ours.into_iter().any(|arg| {
        arg == "-p" || arg == "--package" || arg.starts_with("--package=") || arg.starts_with("-p=")
    });
    match (names_packages, args.unit) {
        (true, _) => vec![],
        (false, false) => vec!["--workspace"],
        (false, true) => {
            let [lab, model, packets] = ROOT_PACKAGES;
            vec!["--workspace", "--exclude", lab, "--exclude", model, "--exclude", packets]
        }
    }
}

/// Whether these arguments may select the layout upgrade test.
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
    let for_runner = arguments.iter().skip_while(|arg| *arg != "--").skip(1);
    let mut names = for_runner.take_while(|arg| !arg.starts_with('-')).peekable();
    names.peek().is_none() || names.any(|name| UPGRADES.contains(name))
}

#[cfg(test)]
mod tests {
    use super::{Args, needs_other_layout, selection};
    use crate::toolchain::ToolchainArgs;

    #[test]
    fn the_second_layout_is_built_only_for_the_upgrade_test() {
        assert!(crate::lists::long().any(|test| test == super::UPGRADES));
        let needs = |words: &str| {
            let words: Vec<_> = words.split_whitespace().map(str::to_owned).collect();
            needs_other_layout(&words)
        };
        for words in [
            "",
            "upgrade",
            "-p kube-vip-tests",
            "--test suites",
            "lifecycle::upgrade:: -- --nocapture",
        ] {
            assert!(needs(words), "{words}");
        }
        for words in
            ["arp", "-p kube-vip", "--test packets", "lifecycle::restarts::", "arp -- upgrade"]
        {
            assert!(!needs(words), "{words}");
        }
    }

    #[test]
    fn packages_named_by_the_developer_replace_the_workspace() {
        let args = |unit, words: &str| Args {
            agent: None,
            files: None,
            toolchain: ToolchainArgs::default(),
            unit,
            random: None,
            extended: false,
            long: false,
            full: false,
            soak: None,
            packets: None,
            arguments: words.split_whitespace().map(str::to_owned).collect(),
        };
        assert_eq!(selection(&args(false, "arp")), ["--workspace"]);
        assert_eq!(selection(&args(false, "arp -- -p")), ["--workspace"]);
        assert_eq!(
            selection(&args(true, "")).join(" "),
            "--workspace --exclude kube-vip-tests --exclude kube-vip-model --exclude kube-vip-packets"
        );
        assert!(selection(&args(true, "-p xtask")).is_empty());
    }

    #[test]
    fn a_leading_separator_reaches_cargo() {
        use clap::Parser as _;
        for (options, expected) in
            [("", "-- --skip arp"), ("--long", "-- --exact"), ("", "arp -- --exact")]
        {
            let line = format!("xtask test {options} {expected}");
            let words = line.split_whitespace().map(std::ffi::OsString::from);
            let crate::Command::Test(args) = crate::Cli::parse_from(words.clone()).command else {
                panic!("{line}")
            };
            assert_eq!(args.restore_separator(words).arguments.join(" "), expected);
        }
    }
}

//! Orders the test binaries and decides which run concurrently.

use std::process::ExitStatus;
use std::time::Duration;

use anyhow::Result;

use crate::background::{Background, LOWEST};
use crate::programs::Program;
use crate::progress::{Step, note};
use crate::relay::{Shown, Summary, run_relayed};
use crate::{clusters, lists, retry, runner};

/// The binary with the lab tests.
pub(crate) const LAB: &str = "suites";

/// The binary with the VM tests.
const KERNELS: &str = "kernels";

/// The binary whose tests share a cluster and need the whole machine.
const CLUSTER: &str = "cluster";

/// Programs whose tests mostly wait: several of them run at once.
const CONCURRENT: [&str; 3] = [LAB, "compare", KERNELS];

/// Concurrency limits for timing-sensitive or heavy tests, by name prefix.
const CONCURRENCY_LIMITS: [(&str, usize); 8] = [
    ("kube_proxy::", 1),
    ("hosts::clients_", 1),
    ("regressions::", 2),
    ("surroundings::", 1),
    ("kernels::", 2),
    ("balancing::floods::", 1),
    ("lifecycle::upgrade::", 1),
    (clusters::TESTS, 1),
];

/// Timeout of each lab test.
const TEST_TIMEOUT: Duration = Duration::from_mins(10);

/// The same in a run that may include long tests, some of which wait for minutes.
const LONG_TEST_TIMEOUT: Duration = Duration::from_mins(20);

/// Binaries that run in the background, with their nice values. Those without timing requirements get the lowest
/// priority.
const BACKGROUND: [(&str, i8); 7] = [
    ("kube_vip", runner::NICE),
    ("differential", LOWEST),
    ("simulation", LOWEST),
    ("ownership", LOWEST),
    ("kube_vip_config", LOWEST),
    ("kube_vip_quorum", 0),
    ("loopback", runner::NICE),
];

/// CPU-bound VM tests, with a nice value between the lab's and the lowest.
const VERIFIERS: (&str, i8) = ("kernels::verifier::", 10);

/// The binaries that the default run leaves to the extended one: comparisons, simulations and whole machines.
const EXTENDED: [&str; 6] =
    ["compare", "differential", "simulation", "ownership", KERNELS, CLUSTER];

/// Which tests a run has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Those that the user's arguments choose.
    Chosen,
    /// Unit and packet tests, and the lab's tests of each feature.
    Default,
    /// The rest, apart from the long ones.
    Extended,
    All,
}

/// The test binaries of a run, by phase.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    /// Run in the background from the start, with these nice values.
    beside: Vec<(Program, i8)>,
    /// Run sequentially before the lab tests.
    first: Vec<Program>,
    /// Run with one process per test.
    lab: Vec<Program>,
    /// Run in the background during the lab tests.
    beside_lab: Vec<(Program, i8)>,
    last: Vec<Program>,
    timeout: Duration,
}

impl Schedule {
    /// Assigns the binaries in `scope` to phases. Chosen tests never run in the background.
    pub(crate) fn of(programs: Vec<Program>, scope: Scope, all_clusters: bool) -> Self {
        let has_long_tests = matches!(scope, Scope::Chosen | Scope::All);
        let timeout = if has_long_tests { LONG_TEST_TIMEOUT } else { TEST_TIMEOUT };
        let mut schedule = Self { timeout, ..Self::default() };

        let is_everything = scope != Scope::Chosen;
        for program in programs.into_iter().filter_map(|program| scope.narrow(program)) {
            let name = program.name();
            let beside = BACKGROUND.iter().find(|(known, _)| is_everything && name == *known);
            if let Some(&(_, nice)) = beside {
                schedule.beside.push((program, nice));
            } else if name == CLUSTER && all_clusters {
                schedule.last.push(program);
            } else if name == CLUSTER {
                let one = is_everything.then(|| program.with(&["--exact", clusters::ALWAYS]));
                schedule.lab.extend(one);
            } else if name == KERNELS && is_everything {
                let (tests, nice) = VERIFIERS;
                schedule.beside_lab.push((program.with(&[tests, "--test-threads=1"]), nice));
                schedule.lab.push(program.with(&["--skip", tests]));
            } else if CONCURRENT.contains(&name.as_str()) && runner::takes(&program) {
                schedule.lab.push(program);
            } else {
                schedule.first.push(program);
            }
        }
        schedule
    }

    /// Runs all phases. `soak` extends the timeout of lab tests.
    pub(crate) fn run(&self, soak: Duration, summary: &mut Summary) -> Result<()> {
        let mut beside = start(&self.beside)?;
        self.first.iter().try_for_each(|program| run_program(program, summary))?;
        beside.extend(start(&self.beside_lab)?);
        if !self.lab.is_empty() {
            let step =
                Step::start("testing the lab", "several at once; output in target/xtask/tests");
            run_with_retries(&self.lab.iter().collect::<Vec<_>>(), self.timeout + soak, summary)?;
            step.done("tested");
        }
        self.last.iter().try_for_each(|program| run_program(program, summary))?;
        beside.into_iter().try_for_each(|(program, run)| finish_program(program, run, summary))
    }
}

impl Scope {
    /// The binary with the arguments that select its tests in this scope; `None` if it has none.
    fn narrow(self, program: Program) -> Option<Program> {
        let name = program.name();
        let is_extended = EXTENDED.contains(&name.as_str());
        let skip = |test| ["--skip", test];
        match self {
            Self::Chosen | Self::All => Some(program),
            Self::Default if name == LAB => {
                Some(program.with(&["--exact"]).with(&Vec::from_iter(lists::features())))
            }
            Self::Default => (!is_extended).then_some(program),
            Self::Extended if name == LAB => {
                let skips = lists::long().chain(lists::features()).flat_map(skip);
                Some(program.with(&["--exact"]).with(&Vec::from_iter(skips)))
            }
            Self::Extended => {
                is_extended.then(|| program.with(&Vec::from_iter(lists::long().flat_map(skip))))
            }
        }
    }

    /// Says how to run what this scope leaves out.
    pub(crate) fn report_skipped(self) {
        match self {
            Self::Chosen => {}
            Self::Default => {
                note("cargo xtask test --extended runs further tests, and the linters");
            }
            Self::Extended => {
                note(&format!("cargo xtask test --long adds those in {}", lists::LONG));
            }
            Self::All => {
                note("more tests with real clusters run on request: cargo xtask test cluster::");
            }
        }
    }
}

fn start(programs: &[(Program, i8)]) -> Result<Vec<(&Program, Background)>> {
    let runs = programs.iter().map(|(program, nice)| {
        let command = program.command(&program.arguments);
        Ok((program, Background::start(&program.file(), &command, *nice)?))
    });
    runs.collect()
}

/// Runs a test program as cargo would.
fn run_program(program: &Program, summary: &mut Summary) -> Result<()> {
    counted(program, "its output follows", summary, |summary| {
        run_relayed(program.command(&program.arguments), summary, Shown::All)
    })
}

/// Waits for a background binary and prints its output.
fn finish_program(program: &Program, run: Background, summary: &mut Summary) -> Result<()> {
    counted(program, "ran in the background; output follows", summary, |summary| {
        let (status, output) = run.finish()?;
        print!("{output}");
        output.lines().for_each(|line| summary.line(line));
        Ok(status)
    })
}

/// Runs a binary as a step. An unsuccessful exit without a failed test counts as one failure.
fn counted(
    program: &Program,
    how: &str,
    summary: &mut Summary,
    run: impl FnOnce(&mut Summary) -> Result<ExitStatus>,
) -> Result<()> {
    let step = Step::start(&format!("testing {}", program.name()), how);
    let failed = summary.failed;
    let status = run(summary)?;
    if !status.success() && summary.failed == failed {
        eprintln!("    no test result ({status}); counted as one failure");
        summary.failed += 1;
    }
    step.done("tested");
    Ok(())
}

/// Runs the lab tests and retries eligible failures once.
fn run_with_retries(programs: &[&Program], timeout: Duration, summary: &mut Summary) -> Result<()> {
    let mut outcomes = runner::run(programs, &CONCURRENCY_LIMITS, timeout)?;
    let again = retry::candidates(&outcomes);
    let again: Vec<String> = again.iter().map(|outcome| outcome.test.clone()).collect();
    for test in again {
        let step = Step::start(&format!("retrying {test}"), "in isolation");
        let passed = runner::retry(programs, &test, timeout)?.passed;
        step.done(if passed { "passed on retry" } else { "failed again" });
        if passed {
            outcomes.iter_mut().filter(|it| it.test == test).for_each(|it| it.passed = true);
            summary.flaky.push(test);
        }
    }
    summary.add(&outcomes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Schedule, Scope};
    use crate::clusters::ALWAYS;
    use crate::programs::Program;

    fn schedule(scope: Scope, all_clusters: bool) -> Schedule {
        let names = ["docs", "differential", "suites", "kernels", "cluster"];
        Schedule::of(names.map(Program::named).into(), scope, all_clusters)
    }

    fn lines<'a>(programs: impl IntoIterator<Item = &'a Program>) -> Vec<String> {
        let line = |program: &Program| {
            let words = program.arguments.iter().map(|word| format!(" {}", word.display()));
            program.name() + &words.collect::<String>()
        };
        programs.into_iter().map(line).collect()
    }

    #[test]
    fn a_full_run_has_each_kernel_test_once_and_one_cluster_test() {
        let all = schedule(Scope::All, false);
        let cluster = format!("cluster --exact {ALWAYS}");
        assert_eq!(lines(&all.lab), ["suites", "kernels --skip kernels::verifier::", &cluster]);
        assert_eq!(
            lines(all.beside.iter().chain(&all.beside_lab).map(|(program, _)| program)),
            ["differential", "kernels kernels::verifier:: --test-threads=1"]
        );
        assert_eq!(lines(&all.first), ["docs"]);
        assert!(all.last.is_empty());
    }

    #[test]
    fn the_default_and_the_extended_run_divide_the_tests() {
        let names = |run: &Schedule| {
            let beside = run.beside.iter().map(|(program, _)| program);
            Vec::from_iter(run.first.iter().chain(beside).chain(&run.lab).map(Program::name))
        };
        let (default, extended) =
            (schedule(Scope::Default, false), schedule(Scope::Extended, false));
        assert_eq!(names(&default), ["docs", "suites"]);
        assert_eq!(names(&extended), ["differential", "suites", "kernels", "cluster"]);

        let test = crate::lists::features().next().unwrap();
        assert!(lines(&default.lab)[0].starts_with(&format!("suites --exact {test} ")));
        assert!(lines(&extended.lab)[0].contains(&format!(" --skip {test} ")));
    }

    #[test]
    fn chosen_tests_run_in_the_foreground_and_clusters_on_request() {
        let some = schedule(Scope::Chosen, false);
        assert_eq!(lines(&some.first), ["docs", "differential"]);
        assert_eq!(lines(&some.lab), ["suites", "kernels"]);
        assert!(some.beside.is_empty() && some.beside_lab.is_empty() && some.last.is_empty());
        assert_eq!(lines(&schedule(Scope::Chosen, true).last), ["cluster"]);
    }
}

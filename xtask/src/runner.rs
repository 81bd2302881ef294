//! Tests that mostly wait: each in a process of its own, as many at once as the machine has time for.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::idle::{Idle, free_memory};
use crate::programs::Program;
use crate::{child, paths};

/// So many run whatever else the machine does.
const AT_LEAST: usize = 2;

/// And no more than that for each processor: most of them begin at once with what needs it most.
const EACH_PROCESSOR: usize = 4;

/// Each failure takes one place away, down to this: a machine that has made one test late makes others late too.
const EACH_SLOW_PROCESSOR: usize = 2;

/// Another one begins while this share of the processors' time is free. What waits for a deadline of some
/// milliseconds has to be served at once.
const FREE: f64 = 0.25;

/// And while there is so much memory: three API servers take less.
const MEMORY: u64 = 3 << 30;

/// A test that has just begun does not show yet.
const APART: Duration = Duration::from_millis(400);

/// A test's clients and servers keep the time, and count as much as its agents.
pub(crate) const NICE: i8 = -10;

/// Between two looks at those that run.
const MOMENT: Duration = Duration::from_millis(10);

/// How the tests of a program are to be run, by the arguments of libtest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Wanted {
    /// What chooses among them.
    choice: Vec<OsString>,
    /// For each of them.
    each: Vec<OsString>,
    at_once: Option<usize>,
    /// Passed ones show their output too.
    shows_all: bool,
}

/// What holds for all tests of a run.
#[derive(Clone, Copy, Debug)]
struct Manner {
    /// Passed ones show their output too.
    shows_all: bool,
    /// What takes longer is ended.
    longest: Duration,
}

/// A test of a program.
#[derive(Clone, Debug)]
struct Test<'a> {
    name: String,
    program: &'a Program,
    each: Vec<OsString>,
}

/// What came of one test.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) test: String,
    pub(crate) passed: bool,
    pub(crate) said: String,
    took: Duration,
    /// What it and all that it started needed of the processors.
    busy: Duration,
}

struct Running {
    test: String,
    child: Child,
    since: Instant,
    log: PathBuf,
}

/// Whether a program's tests can be run one by one with these arguments; if not, it is run as it is.
pub(crate) fn takes(program: &Program) -> bool {
    Wanted::parse(&program.arguments).is_some()
}

/// Runs all tests of these programs, the longest first, and ends those that take longer than `longest`. Of those
/// whose names begin as one in `few` does, only so many run at once, after the others and beside nothing else.
pub(crate) fn run(
    programs: &[&Program],
    few: &[(&str, usize)],
    longest: Duration,
) -> Result<Vec<Outcome>> {
    let (mut tests, mut shows_all, mut at_once) = (Vec::new(), false, None);
    for program in programs {
        let wanted = Wanted::parse(&program.arguments).context("arguments not understood")?;
        let test = |name| Test { name, program, each: wanted.each.clone() };
        tests.extend(list(program, &wanted)?.into_iter().map(test));
        (shows_all, at_once) = (wanted.shows_all, wanted.at_once);
    }
    // New ones may take long.
    let times = times();
    tests.sort_by_key(|test| Reverse(times.get(&test.name).copied().unwrap_or(u64::MAX)));
    let most = |test: &Test<'_>| {
        few.iter().find(|(name, _)| test.name.starts_with(name)).map_or(usize::MAX, |few| few.1)
    };
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    tests.into_iter().for_each(|test| groups.entry(Reverse(most(&test))).or_default().push(test));
    let mut outcomes = Vec::new();
    let manner = Manner { shows_all, longest };
    for (Reverse(most), group) in groups {
        let at_once = match most {
            usize::MAX => at_once,
            most => Some(at_once.map_or(most, |count: usize| count.min(most))),
        };
        run_group(&group, at_once, manner, &mut outcomes)?;
    }
    note(&outcomes)?;
    Ok(outcomes)
}

/// Runs one of them by itself.
pub(crate) fn run_alone(programs: &[&Program], test: &str, longest: Duration) -> Result<Outcome> {
    for program in programs {
        let choice = vec![test.into(), "--exact".into()];
        // Some are left out unless they are asked for, as this one is.
        let each = vec!["--include-ignored".into()];
        let wanted = Wanted { choice, each: each.clone(), ..Wanted::default() };
        if !list(program, &wanted)?.is_empty() {
            let test = Test { name: test.to_owned(), program, each };
            let mut outcomes = Vec::new();
            run_group(&[test], Some(1), Manner { shows_all: false, longest }, &mut outcomes)?;
            return outcomes.pop().context("it came to nothing");
        }
    }
    bail!("there is no test {test}")
}

/// Runs tests in this order: so many at once, or as many as there is time for.
fn run_group(
    tests: &[Test<'_>],
    at_once: Option<usize>,
    manner: Manner,
    outcomes: &mut Vec<Outcome>,
) -> Result<()> {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let mut most = EACH_PROCESSOR * processors;
    let (mut waiting, mut running) = (tests.iter(), Vec::<Running>::new());
    let (mut idle, mut begun) = (Idle::watch(), Instant::now());
    loop {
        let has_room = match at_once {
            Some(count) => running.len() < count,
            None if running.len() < AT_LEAST => true,
            None => {
                let is_free = idle.share() >= FREE && free_memory() >= MEMORY;
                running.len() < most && begun.elapsed() >= APART && is_free
            }
        };
        if has_room && let Some(test) = waiting.next() {
            running.push(Running::start(test)?);
            begun = Instant::now();
        }
        for mut test in std::mem::take(&mut running) {
            let Some(outcome) = test.outcome(manner.longest)? else {
                running.push(test);
                continue;
            };
            if !outcome.passed || manner.shows_all {
                println!("---- {} ----\n{}----", outcome.test, outcome.said);
            }
            if !outcome.passed {
                most = (most - 1).max(EACH_SLOW_PROCESSOR * processors);
            }
            println!("{outcome}");
            outcomes.push(outcome);
        }
        if running.is_empty() && waiting.len() == 0 {
            return Ok(());
        }
        thread::sleep(MOMENT);
    }
}

/// What libtest would run, and nothing that is ignored.
fn list(program: &Program, wanted: &Wanted) -> Result<Vec<String>> {
    let ask = |more: &[&str]| -> Result<Vec<String>> {
        let mut arguments = wanted.choice.clone();
        arguments.extend(["--list", "--format", "terse"].iter().chain(more).map(OsString::from));
        let output = program.command(&arguments).output().context("listing the tests")?;
        if !output.status.success() {
            bail!("listing the tests failed: {}", String::from_utf8_lossy(&output.stderr));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.lines().filter_map(|it| Some(it.strip_suffix(": test")?.to_owned())).collect())
    };
    let mut tests = ask(&[])?;
    if !wanted.each.iter().any(|it| it == "--ignored" || it == "--include-ignored") {
        let ignored = ask(&["--ignored"])?;
        tests.retain(|test| !ignored.contains(test));
    }
    Ok(tests)
}

/// Leaves a table of what each test took, with what is known of others.
fn note(outcomes: &[Outcome]) -> Result<()> {
    if outcomes.is_empty() {
        return Ok(());
    }
    let line = |took: f64, busy: &str, test: &str| format!("{took:.1}\t{busy}\t{test}\n");
    let new = outcomes.iter().map(|it| {
        let busy = format!("{:.1}", it.busy.as_secs_f64());
        (it.test.clone(), line(it.took.as_secs_f64(), &busy, &it.test))
    });
    let old = fs::read_to_string(table()).unwrap_or_default();
    let old =
        old.lines().filter_map(|it| Some((it.split('\t').nth(2)?.to_owned(), format!("{it}\n"))));
    let all: BTreeMap<String, String> = old.chain(new).collect();
    fs::write(table(), all.into_values().collect::<String>())
        .with_context(|| format!("writing {}", table().display()))
}

/// How many tenths of a second each test took the last time.
fn times() -> BTreeMap<String, u64> {
    let text = fs::read_to_string(table()).unwrap_or_default();
    let line = |line: &str| {
        let mut fields = line.split('\t');
        let took = fields.next()?.replace('.', "").parse().ok()?;
        Some((fields.nth(1)?.to_owned(), took))
    };
    text.lines().filter_map(line).collect()
}

/// Seconds, seconds of the processors, test.
fn table() -> PathBuf {
    logs().join("times.tsv")
}

/// Where each test's output is kept.
fn logs() -> PathBuf {
    paths::target().join("xtask/tests")
}

impl Wanted {
    fn parse(arguments: &[OsString]) -> Option<Self> {
        let mut wanted = Self::default();
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let text = argument.to_str()?;
            match text.split_once('=').unwrap_or((text, "")) {
                ("--exact", _) => wanted.choice.push(argument.clone()),
                ("--skip", "") => {
                    wanted.choice.extend([argument.clone(), arguments.next()?.clone()]);
                }
                ("--skip", _) => wanted.choice.push(argument.clone()),
                ("--ignored" | "--include-ignored", _) => {
                    wanted.choice.push(argument.clone());
                    wanted.each.push(argument.clone());
                }
                ("--nocapture" | "--no-capture" | "--show-output", _) => wanted.shows_all = true,
                ("--test-threads", "") => {
                    wanted.at_once = Some(arguments.next()?.to_str()?.parse().ok()?);
                }
                ("--test-threads", count) => wanted.at_once = Some(count.parse().ok()?),
                (flag, _) if flag.starts_with('-') => return None,
                _ => wanted.choice.push(argument.clone()),
            }
        }
        (wanted.at_once != Some(0)).then_some(wanted)
    }
}

impl Running {
    fn start(test: &Test<'_>) -> Result<Self> {
        let Test { name, program, each } = test;
        let log = logs().join(format!("{}.log", name.replace("::", ".")));
        fs::create_dir_all(logs()).with_context(|| format!("making {}", logs().display()))?;
        let file = File::create(&log).with_context(|| format!("writing {}", log.display()))?;
        let words = ["--exact", name, "--nocapture"].map(OsString::from);
        let command = program.command(&[&words, &each[..]].concat());
        let mut command = child::with_priority(&command, NICE);
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let child = command.spawn().with_context(|| format!("starting {name}"))?;
        Ok(Self { test: name.clone(), child, since: Instant::now(), log })
    }

    /// What came of it, once it has ended.
    fn outcome(&mut self, longest: Duration) -> Result<Option<Outcome>> {
        let took = self.since.elapsed();
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id()));
        let (state, busy) = state(&stat.unwrap_or_default()).unwrap_or(('Z', Duration::ZERO));
        // Once it has been waited for, nobody knows any more what it needed.
        let hangs = took > longest;
        if state != 'Z' && !hangs {
            return Ok(None);
        }
        if hangs {
            self.child.kill().with_context(|| format!("ending {}", self.test))?;
        }
        let status = self.child.wait().with_context(|| format!("waiting for {}", self.test))?;
        let mut said = String::from_utf8_lossy(&fs::read(&self.log)?).into_owned();
        if hangs {
            said.push_str(&format!("it had not ended after {longest:?}, and was ended\n"));
        }
        let passed = status.success() && has_passed(&said);
        Ok(Some(Outcome { test: self.test.clone(), passed, said, took, busy }))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
impl Outcome {
    /// One that has failed, with these words.
    pub(crate) fn failed(said: &str) -> Self {
        let (test, said) = ("a::b".to_owned(), said.to_owned());
        Self { test, passed: false, said, took: Duration::ZERO, busy: Duration::ZERO }
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let result = if self.passed { "ok" } else { "FAILED" };
        write!(f, "test {} ... {result} ({:.1} s)", self.test, self.took.as_secs_f64())
    }
}

/// The lab's panic over two owners counts even if it ended only a detached thread.
fn has_passed(output: &str) -> bool {
    output.contains("test result: ok. 1 passed") && !output.contains("FATAL: two owners")
}

/// Whether a process runs, and what it and those that it has waited for needed of the processors.
fn state(stat: &str) -> Option<(char, Duration)> {
    /// Of the clock that the kernel counts with for /proc, on every machine.
    const TICKS: u64 = 100;
    // The name may hold anything.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?.chars().next()?;
    let ticks: u64 = fields.skip(10).take(4).filter_map(|it| it.parse::<u64>().ok()).sum();
    Some((state, Duration::from_millis(ticks * 1000 / TICKS)))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::time::Duration;

    use super::{Wanted, has_passed, state};

    #[test]
    fn two_owners_fail_a_test_that_reports_success() {
        assert!(has_passed("test result: ok. 1 passed"));
        assert!(!has_passed("FATAL: two owners for 10.0.0.1\ntest result: ok. 1 passed"));
    }

    #[test]
    fn what_needed_the_processors_is_read_behind_any_name() {
        let stat = "12 (a) b) Z 1 2 3 4 5 6 7 8 9 10 100 20 3 7 20 0";
        assert_eq!(state(stat), Some(('Z', Duration::from_millis(1300))));
        assert_eq!(state(""), None);
    }

    #[test]
    fn arguments_of_libtest_are_known_or_left_to_it() {
        let parse = |words: &str| {
            Wanted::parse(&words.split_whitespace().map(OsString::from).collect::<Vec<_>>())
        };
        let wanted = parse("arp --skip nd --test-threads=4 --nocapture").unwrap();
        assert_eq!((wanted.at_once, wanted.shows_all), (Some(4), true));
        assert_eq!(wanted.choice, ["arp", "--skip", "nd"]);
        let wanted = parse("--ignored --test-threads 1").unwrap();
        assert_eq!((wanted.each.len(), wanted.choice.len(), wanted.at_once), (1, 1, Some(1)));
        for words in ["--list", "--format json", "--test-threads", "--test-threads 0", "-q"] {
            assert_eq!(parse(words), None, "{words}");
        }
    }
}

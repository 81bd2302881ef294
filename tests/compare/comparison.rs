//! Compares one mode: runs its rounds, replays what looks worse, and shortens what is.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::names::name;
use crate::options::{NODES, Options};
use crate::plan::sequence::{Round, Sequence};
use crate::plan::shrink::shrink;
use crate::plan::surroundings::Surrounding;
use crate::plan::{Mode, generate};
use crate::record::Record;
use crate::report::{Timeline, Totals, examples};
use crate::run::Labs;
use crate::time::{Millis, now, seconds};
use crate::verdict::{Class, Finding, MARGIN, Symptom, judge};

/// A replay runs this many scenarios, which leaves the machine idle time. It repeats them if there are fewer, since
/// connections get their Pods by chance.
const COPIES: usize = 4;

/// A longer pause is a fault that the sequence does not have, so every difference needs a replay.
const MAX_PAUSE: Millis = 500;

/// The percentage of requests that may be allowed to fail for another reason than the reference's failure.
const MAX_EXCUSED: usize = 50;
const MAX_EXCUSED_WITHOUT_FAULTS: usize = 30;

/// With fewer requests, one long fault can exceed a cap.
const MIN_SAMPLE: usize = 5000;

/// One symptom of one scenario.
struct Suspect {
    sequence: Sequence,
    ruleset_seed: u64,
    symptom: Symptom,
    class: Class,
    /// Its first appearance, since the start of the round.
    at: Millis,
    /// All its appearances, as times in the sequence.
    times: Vec<Millis>,
    evidence: String,
}

struct Judged {
    record: Record,
    findings: Vec<Finding>,
    timeline: PathBuf,
}

impl Judged {
    fn sequence_time(&self, finding: &Finding) -> Millis {
        finding.at - self.record.span.from - self.record.delay(finding.at)
    }

    /// A busy machine can cause the same symptom twice, but rarely at the same step.
    fn confirms(&self, suspect: &Suspect) -> bool {
        self.findings.iter().any(|finding| {
            let time = self.sequence_time(finding);
            let is_at_end = finding.at >= self.record.span.to;
            finding.symptom == suspect.symptom
                && finding.class.is_suspect()
                && (is_at_end || suspect.times.iter().any(|first| (first - time).abs() <= MARGIN))
        })
    }

    fn shows(&self, symptom: Symptom) -> bool {
        self.findings.iter().any(|it| it.symptom == symptom && it.class.is_suspect())
    }
}

struct Comparison {
    mode: Mode,
    options: Options,
    labs: Labs,
    /// Changes with each round, but not for its replays.
    ruleset_seed: u64,
    directory: PathBuf,
    totals: Totals,
    failures: Vec<Suspect>,
}

pub(crate) fn compare(mode: Mode) -> Result<()> {
    let options = Options::from_environment()?;
    if let Some(sequence) = options.replay.clone() {
        return replay(mode, options, sequence).map(drop);
    }

    let mut rounds = generate::rounds(options.seed, mode, options.size);
    // Its bounds need an idle machine and the plain lab.
    let is_plain = options.is_strict && options.surroundings.is_empty();
    if is_plain && options.size.fault_sequences > 0 && mode.has_bpf() {
        rounds.insert(0, generate::lone_silences());
    }
    if rounds.is_empty() {
        return Ok(());
    }

    let mut comparison = Comparison::start(mode, options, "compare")?;
    comparison.compare_rounds(&rounds)?;
    comparison.finish()?;
    comparison.check_excuses()
}

/// Replays sequences that once failed, in one pair of labs. Those with the same faults share a round.
pub(crate) fn replay_all(mode: Mode, sequences: &[&str]) -> Result<()> {
    let mut rounds: Vec<Round> = Vec::new();
    for sequence in sequences {
        let Sequence { scenario, faults } = sequence.parse()?;
        let scenarios = vec![scenario; COPIES];

        let fits = |round: &&mut Round| {
            round.faults == faults && round.scenarios.len() + COPIES <= Round::MAX_LONG_SCENARIOS
        };
        match rounds.iter_mut().find(fits) {
            Some(round) => round.scenarios.extend(scenarios),
            None => rounds.push(Round { scenarios, faults }),
        }
    }

    let mut comparison = Comparison::start(mode, Options::from_environment()?, "regressions")?;
    comparison.compare_rounds(&rounds)?;
    comparison.finish()
}

/// Replays a sequence in these surroundings, and returns its records if it passes.
pub(crate) fn replay_in(mode: Mode, surroundings: &str, sequence: &str) -> Result<Vec<Record>> {
    let mut options = Options::from_environment()?;
    options.surroundings = surroundings.parse()?;
    replay(mode, options, sequence.parse()?)
}

fn replay(mode: Mode, mut options: Options, sequence: Sequence) -> Result<Vec<Record>> {
    options.replay = Some(sequence.clone());
    let round = Round { scenarios: vec![sequence.scenario; COPIES], faults: sequence.faults };

    let mut comparison = Comparison::start(mode, options, "compare")?;
    let records = comparison.compare_rounds(&[round])?;
    comparison.finish()?;
    Ok(records)
}

pub(crate) fn log_directory() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("xtask/tests")
}

impl Comparison {
    /// `purpose` begins the name of the directory with the logs.
    fn start(mode: Mode, options: Options, purpose: &str) -> Result<Self> {
        let mut label = format!("{purpose}-{}-{}", name(&mode), options.seed);
        if !options.surroundings.is_empty() {
            label = format!("{label}-{}", options.surroundings);
        }

        let directory = log_directory().join(label);
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        fs::create_dir_all(&directory)?;

        let labs = Labs::start(mode, &options)?;
        Ok(Self {
            mode,
            ruleset_seed: options.seed,
            options,
            labs,
            directory,
            totals: Totals::default(),
            failures: Vec::new(),
        })
    }

    fn title(&self) -> String {
        format!("{}, seed {}", name(&self.mode), self.options.seed)
    }

    /// Returns the records of the last round.
    fn compare_rounds(&mut self, rounds: &[Round]) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for (index, round) in rounds.iter().enumerate() {
            let start = now();
            self.ruleset_seed = self.options.seed.wrapping_add(index as u64);
            records = self.compare_round(round)?;

            let took = seconds(now() - start);
            println!("{}: round {} of {} took {took:.0} s", self.title(), index + 1, rounds.len());
        }
        Ok(records)
    }

    /// Prints the totals, and fails if there was a difference.
    fn finish(&mut self) -> Result<()> {
        println!("{}: {}", self.title(), self.totals);

        let failures = std::mem::take(&mut self.failures);
        if self.options.shrinks {
            self.shorten(&failures)?;
        }

        let count = failures.len();
        ensure!(count == 0, "{}: {count} differences outside the list", self.title());
        Ok(())
    }

    /// A verdict that excuses too much would let a broken agent pass.
    fn check_excuses(&self) -> Result<()> {
        let caps = [
            (&self.totals.excuses, MAX_EXCUSED),
            (&self.totals.excuses_without_faults, MAX_EXCUSED_WITHOUT_FAULTS),
        ];
        for (excuses, cap) in caps {
            let is_meaningful = self.options.is_strict && excuses.requests >= MIN_SAMPLE;
            ensure!(
                !is_meaningful || excuses.own_percent() <= cap,
                "{}: the verdict excuses over {cap}%: {excuses}",
                self.title()
            );
        }
        Ok(())
    }

    fn run(&mut self, round: &Round) -> Result<Vec<Judged>> {
        self.labs.load_ruleset(self.ruleset_seed, &self.directory)?;
        let records = self.labs.run(round);
        self.labs.save_logs(&self.directory)?;

        let mut all = Vec::new();
        for (index, record) in records?.into_iter().enumerate() {
            let findings = judge(&record);
            let timeline = self.directory.join(format!("r{}-s{index}.txt", self.labs.round));

            let text = Timeline { record: &record, findings: &findings };
            fs::write(&timeline, format!("{}\n{text}", round.sequence(index)))?;
            all.push(Judged { record, findings, timeline });
        }
        Ok(all)
    }

    fn compare_round(&mut self, round: &Round) -> Result<Vec<Record>> {
        let mut unconfirmed = Vec::new();

        let all = self.run(round)?;
        let pause = all.iter().map(|judged| judged.record.longest_pause).max().unwrap_or(0);
        if pause > MAX_PAUSE {
            println!("the machine is overloaded, and paused the test for {} s", seconds(pause));
        }

        for (index, judged) in all.iter().enumerate() {
            self.totals.add(&judged.record, &judged.findings);

            for suspect in suspects(&round.sequence(index), self.ruleset_seed, judged) {
                let is_strict = self.options.is_strict || suspect.symptom == Symptom::TwoOwners;
                let is_certain = suspect.class == Class::Failure && is_strict && pause <= MAX_PAUSE;
                if is_certain || self.options.replay.is_some() {
                    self.fail(suspect);
                } else {
                    unconfirmed.push(suspect);
                }
            }
        }
        self.confirm(unconfirmed)?;
        Ok(all.into_iter().map(|judged| judged.record).collect())
    }

    /// Replays the suspects of one round, and fails those that show their symptom again.
    fn confirm(&mut self, suspects: Vec<Suspect>) -> Result<()> {
        let Some(first) = suspects.first() else { return Ok(()) };
        let faults = first.sequence.faults.clone();

        let mut distinct: Vec<_> = suspects.iter().map(|it| it.sequence.scenario.clone()).collect();
        distinct.dedup();

        let mut replayed = Vec::new();
        for batch in distinct.chunks(COPIES) {
            let scenarios = batch.iter().cycle().take(COPIES).cloned().collect();
            let round = Round { scenarios, faults: faults.clone() };
            let all = self.run(&round)?;
            replayed.extend(round.scenarios.into_iter().zip(all));
        }

        for suspect in suspects {
            let is_confirmed = replayed.iter().any(|(scenario, judged)| {
                *scenario == suspect.sequence.scenario && judged.confirms(&suspect)
            });
            if is_confirmed {
                self.fail(suspect);
            } else {
                self.print("not seen again", &suspect);
            }
        }
        Ok(())
    }

    fn fail(&mut self, suspect: Suspect) {
        self.print("FAILED", &suspect);
        self.failures.push(suspect);
    }

    /// Shortens one failure of each symptom: the one that has the fewest faults and shows first.
    fn shorten(&mut self, failures: &[Suspect]) -> Result<()> {
        let mut examples: Vec<&Suspect> = failures.iter().collect();
        examples.sort_by_key(|it| (it.symptom, it.sequence.faults.len(), it.at));
        examples.dedup_by_key(|it| it.symptom);

        for failure in examples {
            self.ruleset_seed = failure.ruleset_seed;

            // The step that made a request fail may have begun just after it.
            let shortest = shrink(&failure.sequence, failure.at + 250, |round| {
                let all = self.run(round)?;
                Ok((0..all.len()).filter(|&index| all[index].shows(failure.symptom)).collect())
            })?;
            println!("SHORTENED: {}\n  {}", name(&failure.symptom), self.replay_command(&shortest));
        }
        Ok(())
    }

    fn print(&self, heading: &str, suspect: &Suspect) {
        println!(
            "{heading}: {} in mode {}, seed {}\n{}\n  {}",
            name(&suspect.symptom),
            name(&self.mode),
            self.options.seed,
            suspect.evidence,
            self.replay_command(&suspect.sequence),
        );
    }

    fn replay_command(&self, sequence: &Sequence) -> String {
        let surroundings = &self.options.surroundings;
        if surroundings.has(Surrounding::Ipvs) {
            return format!("cargo xtask compare --mode ipvs --replay '{sequence}'");
        }

        let mut command = format!("cargo xtask compare --mode {}", name(&self.mode));
        if *NODES != 3 {
            command = format!("{command} --nodes {}", *NODES);
        }
        if !surroundings.is_empty() {
            command =
                format!("{command} --surroundings {surroundings} --seed {}", self.ruleset_seed);
        }
        format!("{command} --replay '{sequence}'")
    }
}

/// Groups the findings that are worth printing.
fn suspects(sequence: &Sequence, ruleset_seed: u64, judged: &Judged) -> Vec<Suspect> {
    let mut groups = BTreeMap::<_, Vec<&Finding>>::new();
    for finding in &judged.findings {
        if finding.class.is_suspect() {
            groups.entry((finding.symptom, finding.class)).or_default().push(finding);
        }
    }

    let mut suspects = Vec::new();
    for ((symptom, class), findings) in groups {
        let examples = examples(&judged.record, &findings);
        suspects.push(Suspect {
            sequence: sequence.clone(),
            ruleset_seed,
            symptom,
            class,
            at: findings[0].at - judged.record.span.from,
            times: findings.iter().map(|finding| judged.sequence_time(finding)).collect(),
            evidence: format!("{examples}\n  timeline: {}", judged.timeline.display()),
        });
    }
    suspects
}

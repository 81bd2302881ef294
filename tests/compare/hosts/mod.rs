//! Plain hosts: keepalived and HAProxy in one lab, and agents with the import of their files in another.
//!
//! [`generate`] draws the scenarios of a round, [`round`] turns each into a [`record`], and [`judge`] fails wherever
//! our clients fared worse.

mod addresses;
mod balancer;
mod clients;
mod files;
mod generate;
mod judge;
mod plan;
mod record;
mod round;
mod servers;
mod side;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use lab::SeededRng;

use self::balancer::Programs;
use self::generate::SECTIONS;
use self::judge::{Finding, MARGIN, Symptom, judge};
use self::plan::Scenario;
use self::record::{Observed, Record};
use crate::comparison::log_directory;
use crate::names::name;
use crate::options::variable;
use crate::time::Millis;

/// The seed of `cargo xtask test`.
const SEED: u64 = 1;

/// A replay runs a copy of its scenario for each, since clients get their servers by chance. Our checks all run at the
/// same moment of a second, so without delayed faults the copies would share their luck.
const FAULT_DELAYS: [Millis; 3] = [0, 333, -333];

#[test]
fn clients_fare_no_worse_than_with_keepalived_and_haproxy() -> Result<()> {
    compare(Programs::Imported)
}

#[test]
#[ignore = "tests the comparison itself"]
fn the_reference_does_not_differ_from_itself() -> Result<()> {
    compare(Programs::Reference)
}

fn compare(ours: Programs) -> Result<()> {
    let seed = variable("KUBE_VIP_COMPARE_SEED")?.unwrap_or(SEED);
    let rounds = variable("KUBE_VIP_COMPARE_ROUNDS")?.unwrap_or(1);
    let mode = if ours == Programs::Imported { "hosts" } else { "hosts-reference" };
    let directory = log_directory().join(format!("compare-{mode}-{seed}"));
    let _ = fs::remove_dir_all(&directory);

    let mut failures = 0;
    if let Some(scenario) = variable::<Scenario>("KUBE_VIP_COMPARE_REPLAY")? {
        for suspect in run(ours, &copies(&[scenario]), &directory.join("replay"))? {
            suspect.print("FAILED", seed);
            failures += 1;
        }
    } else {
        let mut random = SeededRng::new(seed);
        for number in 1..=rounds {
            println!("hosts, seed {seed}: round {number} of {rounds}");
            let scenarios = generate::round(&mut random)?;
            let directory = directory.join(format!("round-{number}"));
            failures += run_and_confirm(ours, seed, &scenarios, &directory)?;
        }
    }

    ensure!(failures == 0, "{failures} differences from keepalived and HAProxy with seed {seed}");
    Ok(())
}

/// One symptom of one scenario.
struct Suspect {
    scenario: Scenario,
    symptom: Symptom,
    findings: Vec<Finding>,
    timeline: PathBuf,
}

impl Suspect {
    /// Chance or a busy machine can cause the same symptom twice, but rarely at the same step.
    fn confirms(&self, other: &Self) -> bool {
        let is_repeated = |finding: &Finding| {
            other.findings.iter().any(|first| (first.time - finding.time).abs() <= MARGIN)
        };
        self.scenario.text == other.scenario.text
            && self.symptom == other.symptom
            && self.findings.iter().any(is_repeated)
    }

    fn print(&self, verdict: &str, seed: u64) {
        println!("{verdict}: {} ({} times, seed {seed})", name(&self.symptom), self.findings.len());
        for finding in self.findings.iter().take(3) {
            println!("  {}", finding.evidence);
        }
        println!("  timeline: {}", self.timeline.display());
        println!("  {}", replay_command(&self.scenario));
    }
}

fn replay_command(scenario: &Scenario) -> String {
    format!("cargo xtask compare --mode hosts --replay '{}'", scenario.text)
}

/// Returns the number of differences that at least half of the copies in a replay show again.
fn run_and_confirm(
    ours: Programs,
    seed: u64,
    scenarios: &[Scenario],
    directory: &Path,
) -> Result<usize> {
    let suspects = run(ours, scenarios, directory).with_context(|| {
        format!("a round failed; `cargo xtask compare --mode hosts --seed {seed}` repeats it")
    })?;
    if suspects.is_empty() {
        return Ok(0);
    }

    let mut again: Vec<Scenario> =
        suspects.iter().map(|suspect| suspect.scenario.clone()).collect();
    again.dedup_by(|a, b| a.text == b.text);
    let again = copies(&again);
    let replayed = run(ours, &again, &directory.join("replay"))?;

    let mut failures = 0;
    for suspect in &suspects {
        let copies = again.iter().filter(|copy| copy.text == suspect.scenario.text).count();
        let repeats = replayed.iter().filter(|replay| replay.confirms(suspect)).count();
        if 2 * repeats >= copies {
            suspect.print("FAILED", seed);
            failures += 1;
        } else {
            suspect.print("not repeated", seed);
        }
    }
    Ok(failures)
}

/// As many copies as fit into a round.
fn copies(scenarios: &[Scenario]) -> Vec<Scenario> {
    let mut copies = Vec::new();
    for delay in FAULT_DELAYS {
        copies.extend(scenarios.iter().map(|scenario| scenario.with_delayed_faults(delay)));
    }
    copies.truncate(SECTIONS);
    copies
}

fn run(ours: Programs, scenarios: &[Scenario], directory: &Path) -> Result<Vec<Suspect>> {
    let records = round::run(ours, scenarios, directory)?;
    summarize(&records)?;

    let mut suspects = Vec::new();
    for (index, record) in records.iter().enumerate() {
        let mut by_symptom: BTreeMap<Symptom, Vec<Finding>> = BTreeMap::new();
        for finding in judge(record) {
            by_symptom.entry(finding.symptom).or_default().push(finding);
        }

        for (symptom, findings) in by_symptom {
            let scenario = scenarios[index].clone();
            let timeline = directory.join(format!("web{index}.txt"));
            suspects.push(Suspect { scenario, symptom, findings, timeline });
        }
    }
    Ok(suspects)
}

fn summarize(records: &[Record]) -> Result<()> {
    for (index, record) in records.iter().enumerate() {
        let has_served = record.reference.requests.iter().any(|request| request.server().is_some());
        ensure!(has_served, "the reference served nothing in web{index}, so it would excuse all");
    }

    print_totals("reference", records.iter().map(|record| &record.reference));
    print_totals("ours", records.iter().map(|record| &record.ours));
    Ok(())
}

fn print_totals<'a>(side: &str, sections: impl Iterator<Item = &'a Observed>) {
    let mut requests = 0;
    let mut failed = 0;
    let mut lost = 0;
    for observed in sections {
        requests += observed.requests.len();
        failed += observed.requests.iter().filter(|request| request.server().is_none()).count();
        lost += observed.connections.iter().filter(|connection| connection.lost.is_some()).count();
    }
    println!("  {side}: {failed} of {requests} requests failed, {lost} connections were lost");
}

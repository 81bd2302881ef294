//! Runs scenarios in two new labs, with each operation at the same time in both.

use std::fs;
use std::path::Path;
use std::thread;

use anyhow::{Context as _, Result};
use lab::NetRuntime;
use tokio::task::JoinHandle;

use super::balancer::Programs;
use super::clients;
use super::plan::{Action, HostAction, Scenario};
use super::record::{Applied, Observed, Record};
use super::side::{Phase, Side};
use crate::time::{Millis, Span, now, seconds, sleep};

/// The time for the backup's first checks.
const LEAD_TIME: Millis = 1500;

/// How long the clients go on after the last operation.
const TAIL: Millis = 6000;

struct Operation {
    time: Millis,
    section: usize,
    action: Action,
    phase: Phase,
    /// The index of its step in the scenario.
    step: usize,
}

/// `ours` is what runs beside the reference. The logs go to `directory`.
pub(super) fn run(ours: Programs, scenarios: &[Scenario], directory: &Path) -> Result<Vec<Record>> {
    let sections: Vec<_> = scenarios.iter().map(|scenario| scenario.section.clone()).collect();
    let mut sides = on_both([Programs::Reference, ours], |side| Side::start(side, &sections))?;

    let records = play(&mut sides, scenarios);

    fs::create_dir_all(directory)?;
    sides[0].save(directory, "reference")?;
    sides[1].save(directory, "ours")?;
    let records = records.with_context(|| format!("the logs are in {}", directory.display()))?;

    for (index, record) in records.iter().enumerate() {
        let text = timeline(&scenarios[index], record);
        fs::write(directory.join(format!("web{index}.txt")), text)?;
    }
    Ok(records)
}

fn play(sides: &mut [Side; 2], scenarios: &[Scenario]) -> Result<Vec<Record>> {
    let operations = operations(scenarios);
    let start = now() + LEAD_TIME;
    let last = operations.last().map_or(0, |operation| operation.time);
    let round = Span::new(start, start + last + TAIL);

    let reference = Clients::start(&sides[0], scenarios, round)?;
    let ours = Clients::start(&sides[1], scenarios, round)?;

    let mut spans = Vec::new();
    for Operation { time, section, action, phase, .. } in &operations {
        sleep(start + time - now());
        let from = now() - start;
        apply(sides, *section, action, *phase)
            .with_context(|| format!("{action:?} failed at {} s", seconds(*time)))?;
        spans.push(Span::new(from, now() - start));
    }

    let mut records = Vec::new();
    for (index, (reference, ours)) in
        reference.finish()?.into_iter().zip(ours.finish()?).enumerate()
    {
        let steps = applied_steps(index, &operations, &spans);
        records.push(Record { section: scenarios[index].section.clone(), steps, reference, ours });
    }
    Ok(records)
}

fn apply(sides: &mut [Side; 2], section: usize, action: &Action, phase: Phase) -> Result<()> {
    let starts_master = matches!(action, Action::Host(_)) && phase == Phase::End;
    if !starts_master {
        return on_both(sides.each_mut(), |side| side.apply(section, action, phase)).map(drop);
    }

    // A debug build takes seconds to start on a busy machine, and both masters should return together.
    let [reference, ours] = sides;
    ours.apply(section, action, phase).context("in our lab")?;
    reference.apply(section, action, phase).context("in the reference's lab")
}

/// The steps of all scenarios in their order. Those for the hosts are the same in all, and happen once.
fn operations(scenarios: &[Scenario]) -> Vec<Operation> {
    let mut operations = Vec::new();
    for (section, scenario) in scenarios.iter().enumerate() {
        for (index, step) in scenario.steps.iter().enumerate() {
            if section > 0 && matches!(step.action, Action::Host(_)) {
                continue;
            }
            for (time, phase) in [(Some(step.start), Phase::Start), (step.end, Phase::End)] {
                if let Some(time) = time {
                    let action = step.action.clone();
                    operations.push(Operation { time, section, action, phase, step: index });
                }
            }
        }
    }

    // Edits precede their reload.
    operations.sort_by_key(|operation| {
        (operation.time, matches!(operation.action, Action::Host(HostAction::Reload)))
    });
    operations
}

fn applied_steps(section: usize, operations: &[Operation], spans: &[Span]) -> Vec<Applied> {
    let mut steps = Vec::new();
    for (start, span) in operations.iter().zip(spans) {
        let is_relevant = start.section == section || matches!(start.action, Action::Host(_));
        if !is_relevant || start.phase == Phase::End {
            continue;
        }

        let end = operations.iter().position(|end| {
            end.phase == Phase::End && end.section == start.section && end.step == start.step
        });
        let end = end.map(|index| spans[index]);
        steps.push(Applied { action: start.action.clone(), start: *span, end });
    }
    steps
}

fn on_both<S: Send, T: Send>(
    [reference, ours]: [S; 2],
    work: impl Fn(S) -> Result<T> + Sync,
) -> Result<[T; 2]> {
    thread::scope(|scope| {
        let reference = scope.spawn(|| work(reference));
        let ours = work(ours);
        let reference = reference.join().expect("the reference's thread does not panic");
        Ok([reference.context("in the reference's lab")?, ours.context("in our lab")?])
    })
}

/// The running clients of all sections of one side.
struct Clients {
    runtime: NetRuntime,
    tasks: Vec<JoinHandle<Observed>>,
}

impl Clients {
    fn start(side: &Side, scenarios: &[Scenario], round: Span) -> Result<Self> {
        let runtime = NetRuntime::start(Some(side.client_host()))?;
        let mut tasks = Vec::new();
        for (index, scenario) in scenarios.iter().enumerate() {
            tasks.push(runtime.spawn(clients::run(index, scenario.clone(), round)));
        }
        Ok(Self { runtime, tasks })
    }

    fn finish(self) -> Result<Vec<Observed>> {
        let mut all = Vec::new();
        for task in self.tasks {
            all.push(self.runtime.run(async { Ok(task.await?) })?);
        }
        Ok(all)
    }
}

fn timeline(scenario: &Scenario, record: &Record) -> String {
    let mut lines = Vec::new();
    for Applied { action, start, end } in &record.steps {
        for (verb, span) in [("start", Some(*start)), ("end", *end)] {
            if let Some(span) = span {
                let (time, length) = (seconds(span.from), span.length());
                let line = format!("step      {time:.2} s: {verb} of {action:?} took {length} ms");
                lines.push((span.from, line));
            }
        }
    }

    for (side, observed) in [("reference", &record.reference), ("ours     ", &record.ours)] {
        for request in &observed.requests {
            lines.push((request.span.from, format!("{side} {request}")));
        }
        for connection in &observed.connections {
            let end = connection.lost.unwrap_or(connection.replies.to);
            lines.push((end, format!("{side} {connection}")));
        }
    }
    lines.sort_by_key(|(time, _)| *time);

    let lines: Vec<String> = lines.into_iter().map(|(_, line)| line).collect();
    format!("{}\n\n{}\n", scenario.text, lines.join("\n"))
}

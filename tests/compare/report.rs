//! The text of findings, timelines and totals.

use std::collections::BTreeMap;
use std::fmt;

use crate::names::name;
use crate::plan::sequence::FaultKind;
use crate::record::{Exchange, Flow, Record};
use crate::time::{Millis, seconds};
use crate::verdict::{Class, Excuses, Finding, Symptom, is_kept_out};

/// The number of flows that are shown for one symptom.
const EXAMPLES: usize = 3;

impl fmt::Display for Class {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failure => write!(out, "worse than the reference"),
            Self::Timing => write!(out, "worse in timing"),
            Self::FalseFailover => write!(out, "a needless move"),
            Self::Listed(difference) => write!(out, "listed difference {}", name(difference)),
            Self::Uncompared => write!(out, "no comparable flow in the reference"),
        }
    }
}

#[derive(Default)]
pub(crate) struct Totals {
    services: usize,
    /// Ours, and the reference's.
    replies: [usize; 2],
    /// The attempts that a firewall stopped in the reference.
    kept_out: usize,
    findings: BTreeMap<(Class, Symptom), usize>,
    pub excuses: Excuses,
    pub excuses_without_faults: Excuses,
    excuses_beside_faults: Excuses,
}

impl Totals {
    pub(crate) fn add(&mut self, record: &Record, findings: &[Finding]) {
        self.services += 1;
        for (count, flows) in self.replies.iter_mut().zip([&record.ours, &record.reference]) {
            let exchanges = flows.iter().flat_map(|flow| &flow.exchanges);
            *count += exchanges.filter(|exchange| exchange.outcome.is_ok()).count();
        }
        for flow in &record.reference {
            if is_kept_out(record, flow) {
                self.kept_out += flow.exchanges.len();
            }
        }
        for finding in findings {
            *self.findings.entry((finding.class, finding.symptom)).or_default() += 1;
        }

        self.excuses.add(record);
        if record.outages.is_empty() {
            self.excuses_without_faults.add(record);
        } else {
            self.excuses_beside_faults.add(record);
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [ours, reference] = self.replies;
        write!(out, "{} Services, {ours} replies, {reference} in the reference", self.services)?;
        if self.kept_out > 0 {
            write!(out, ", whose firewall stopped {} attempts", self.kept_out)?;
        }
        write!(out, "\n  allowed to fail: {}", self.excuses)?;
        if self.excuses_beside_faults.requests > 0 {
            write!(out, "\n  in rounds without faults: {}", self.excuses_without_faults)?;
            write!(out, "\n  in rounds with faults: {}", self.excuses_beside_faults)?;
        }
        for ((class, symptom), count) in &self.findings {
            write!(out, "\n{count:>8} {:<15} {class}", name(symptom))?;
        }
        Ok(())
    }
}

/// The first findings, with their times in the sequence.
pub(crate) fn examples(record: &Record, findings: &[&Finding]) -> String {
    let mut lines = Vec::new();
    for finding in findings.iter().take(EXAMPLES) {
        let at = finding.at - record.span.from;
        let delay = seconds(record.delay(finding.at));
        lines.push(format!("  {:.1} s (steps {delay:.1} s late): {}", seconds(at), finding.detail));
    }

    if findings.len() > EXAMPLES {
        let last = seconds(findings[findings.len() - 1].at - record.span.from);
        lines.push(format!("  and {} more, until {last:.1} s", findings.len() - EXAMPLES));
    }
    lines.join("\n")
}

/// All that happened to a scenario, in seconds since its clients started.
pub(crate) struct Timeline<'a> {
    pub record: &'a Record,
    pub findings: &'a [Finding],
}

impl Timeline<'_> {
    fn time(&self, at: Millis) -> f64 {
        seconds(at - self.record.span.from)
    }

    fn write_flow(&self, out: &mut fmt::Formatter<'_>, flow: &Flow) -> fmt::Result {
        let frontend = flow.target.frontend;
        write!(out, "{} {}:{} ", name(&frontend.role), frontend.address, frontend.port)?;
        write!(out, "{} {}:", flow.target.client, name(&flow.traffic))?;

        for run in flow.exchanges.chunk_by(|earlier, later| continues(flow, earlier, later)) {
            let from = self.time(run[0].span.from);
            let to = self.time(run[run.len() - 1].span.from);
            write!(out, " [{from:.1}-{to:.1} ")?;

            match &run[0].outcome {
                Ok(_) if !flow.traffic.is_session() => write!(out, "ok]")?,
                Ok(reply) if reply.is_masqueraded => write!(out, "Pod {} NAT]", reply.pod.serial)?,
                Ok(reply) => write!(out, "Pod {}]", reply.pod.serial)?,
                Err(error) => write!(out, "{error}]")?,
            }
        }
        writeln!(out)
    }
}

fn continues(flow: &Flow, earlier: &Exchange, later: &Exchange) -> bool {
    if !flow.traffic.is_session() {
        return earlier.outcome.as_ref().err() == later.outcome.as_ref().err();
    }
    earlier.outcome == later.outcome && later.span.to - earlier.span.to < flow.traffic.period() * 2
}

impl fmt::Display for Timeline<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let record = self.record;
        for change in &record.changes {
            let at = self.time(change.applied.from);
            writeln!(out, "step {} applied at {at:.1}", seconds(change.planned))?;
        }
        for outage in &record.outages {
            let from = self.time(outage.span.from);
            writeln!(out, "fault {from:.1}-{:.1} {}", self.time(outage.span.to), outage.fault)?;
            if outage.fault.kind == FaultKind::KillApi {
                let at = self.time(outage.span.to + outage.proxy_backoff);
                writeln!(out, "kube-proxy watches again at {at:.1}")?;
            }
        }
        for event in &record.address_events {
            let at = self.time(event.at);
            writeln!(out, "address {} at {at:.1}: {:?}", event.address, event.ownership)?;
        }

        for Finding { symptom, class, at, detail } in self.findings {
            writeln!(out, "finding {:.1} {}, {class}: {detail}", self.time(*at), name(symptom))?;
        }

        for (side, flows) in [("ours", &record.ours), ("reference", &record.reference)] {
            for flow in flows {
                write!(out, "{side} ")?;
                self.write_flow(out, flow)?;
            }
        }
        Ok(())
    }
}

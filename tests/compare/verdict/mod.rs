//! Finds where our clients fared worse than the reference's. No I/O.
//!
//! The sides choose different Pods, so each module compares one property instead of single flows.

mod admission;
mod bounds;
mod differences;
mod excuses;
mod membership;
mod requests;
mod sessions;
#[cfg(test)]
mod tests;

pub(crate) use self::admission::is_kept_out;
pub(crate) use self::bounds::MAX_HICCUP;
pub(crate) use self::differences::Difference;
pub(crate) use self::excuses::Excuses;
pub(crate) use self::requests::{can_serve, lasting_failures};
use crate::names::name;
use crate::record::{Flow, Ownership, Record};
use crate::time::{Millis, Span};

/// How much later than the reference we may follow a change, and how long a client may stall.
pub(crate) const MARGIN: Millis = 2500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Symptom {
    /// Traffic reached a Pod that the Service has never selected.
    ForeignPod,
    TcpLost,
    UdpMoved,
    /// A session was still unanswered at the end of the round.
    Hung,
    Stalled,
    /// Traffic reached a Pod that should no longer get it.
    StalePod,
    /// A client outside the source ranges was served.
    Admitted,
    /// A client was served whom the same firewall keeps out in the reference.
    FirewallBypassed,
    RequestFailed,
    /// A connection to a dead node was left waiting.
    NotReset,
    TwoOwners,
    Undiagnosed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    Failure,
    /// A busy machine can cause it, so it is a failure only if a replay shows it again.
    Timing,
    /// The address left a node that was silent for less than the bound. It needs a replay too.
    FalseFailover,
    Listed(Difference),
    /// The reference had no flow to compare with.
    Uncompared,
}

impl Class {
    pub(crate) fn is_suspect(self) -> bool {
        matches!(self, Self::Failure | Self::Timing | Self::FalseFailover)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub symptom: Symptom,
    pub class: Class,
    pub at: Millis,
    pub detail: String,
}

/// Returns the findings in the order of their time.
pub(crate) fn judge(record: &Record) -> Vec<Finding> {
    let mut findings = sessions::judge(record);
    findings.extend(requests::judge(record));
    findings.extend(membership::judge(record));
    findings.extend(admission::judge(record));
    findings.extend(two_owners(record));

    for role in &record.undiagnosed {
        findings.push(Finding {
            symptom: Symptom::Undiagnosed,
            class: Class::Timing,
            at: record.span.to,
            detail: format!("the {} Service keeps failing, and doctor finds nothing", name(role)),
        });
    }

    findings.sort_by_key(|finding| finding.at);
    findings
}

fn two_owners(record: &Record) -> Vec<Finding> {
    let mut findings = Vec::new();
    for event in record.address_events.iter().filter(|it| it.ownership == Ownership::TwoOwners) {
        // A partition that heals shows both owners for a moment.
        let is_healing = record.outages.iter().any(|outage| {
            outage.fault.kind.silences_node()
                && Span::at(outage.span.to).widen(0, MARGIN).contains(event.at)
        });

        findings.push(Finding {
            symptom: Symptom::TwoOwners,
            class: if is_healing { Class::Listed(Difference::Failover) } else { Class::Failure },
            at: event.at,
            detail: format!("two nodes answered one request for address {}", event.address),
        });
    }
    findings
}

fn describe(flow: &Flow) -> String {
    let frontend = flow.target.frontend;
    format!(
        "{} from {} to {} (address {}, port {})",
        name(&flow.traffic),
        flow.target.client,
        name(&frontend.role),
        frontend.address,
        frontend.port,
    )
}

//! Measures the verdict's blind spots: the requests whose failure would not have counted.

use std::collections::BTreeMap;
use std::fmt;

use super::admission::is_denied;
use super::requests::{classify, is_servable};
use crate::plan::sequence::Node;
use crate::plan::state::Service;
use crate::record::{Flow, Record};
use crate::time::{Millis, Span};

/// Why a request may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Excuse {
    /// The address is new, or has just got an owner or a route again.
    Announcement,
    /// The nodes may not know of another change yet.
    Change,
    /// It is within the bound of a fault.
    Fault,
    /// The reference fails such requests too.
    Reference,
    /// A deliberate difference applies.
    Listed,
}

/// Counts the requests that a load balancer could have served, whatever became of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Excuses {
    pub requests: usize,
    excused: BTreeMap<Excuse, usize>,
}

impl Excuses {
    pub(crate) fn add(&mut self, record: &Record) {
        for flow in record.ours.iter().filter(|flow| !flow.traffic.is_session()) {
            if is_denied(record, flow) {
                continue;
            }

            for exchange in &flow.exchanges {
                if !is_possible(record, flow, exchange.span.from) {
                    continue;
                }
                self.requests += 1;

                let excuse = match classify(record, flow, exchange) {
                    Ok(class) if class.is_suspect() => continue,
                    Ok(_) => Excuse::Listed,
                    Err(excuse) => excuse,
                };
                *self.excused.entry(excuse).or_default() += 1;
            }
        }
    }

    /// Without the requests that are excused because the reference fails too.
    pub(crate) fn own_percent(&self) -> usize {
        let own = self.excused.iter().filter(|(excuse, _)| **excuse != Excuse::Reference);
        self.share(own.map(|(_, count)| count).sum())
    }

    fn share(&self, count: usize) -> usize {
        100 * count / self.requests.max(1)
    }
}

impl fmt::Display for Excuses {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total = self.share(self.excused.values().sum());
        write!(out, "{total}% of {} requests", self.requests)?;

        for (excuse, count) in &self.excused {
            let cause = match excuse {
                Excuse::Announcement => "for a new announcement",
                Excuse::Change => "after another change",
                Excuse::Fault => "in a fault's bound",
                Excuse::Reference => "like the reference",
                Excuse::Listed => "listed",
            };
            write!(out, ", {}% {cause}", self.share(*count))?;
        }
        Ok(())
    }
}

/// Whether the client is connected, and so is a Pod that can serve it.
fn is_possible(record: &Record, flow: &Flow, at: Millis) -> bool {
    let is_connected = |node: Node| {
        !record.outages.iter().any(|outage| {
            outage.fault.node == node
                && outage.fault.kind.silences_node()
                && outage.span.contains(at)
        })
    };

    let states = record.states(Span::at(at));
    let services = states.iter().filter_map(|state| state.service(flow.target.frontend.role));
    let mut pods = services.flat_map(Service::active_endpoints);

    is_servable(record, flow, Span::at(at))
        && flow.target.client.place.node().is_none_or(is_connected)
        && pods.any(|pod| is_connected(pod.slot.node))
}

//! The steps in which every driver applies a plan: build new, switch, retire old.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use kube_vip_kubernetes::events::Event;

use super::dataplane::{Fence, MapSnapshot};
use crate::config::Config;
use crate::plan::{Desired, HeldAddress};
use crate::status::condition::{Code, Condition, HOST};
use crate::view::View;

pub(crate) type Step<'a> = BoxFuture<'a, ()>;

/// Applies a part of the plan. Every step is idempotent.
pub(crate) trait Driver: Send + Sync {
    /// Creates what the new plan needs, before traffic is switched.
    fn build<'a>(&'a mut self, _: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        done()
    }

    fn switch(&mut self, _: &Transition<'_>, _: &mut Outcome) {}

    /// The last step of applying a plan, after traffic has been switched. It removes what only the old plan needed, and
    /// does any work that had to wait for the switch.
    fn retire<'a>(&'a mut self, _: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        done()
    }

    /// Runs once a second.
    fn tick<'a>(&'a mut self, _: &'a Desired) -> Step<'a> {
        done()
    }

    /// Reverts all changes to the host.
    fn close<'a>(&'a mut self, _: &'a Fence, _: &'a mut Outcome) -> Step<'a> {
        done()
    }
}

/// The end of a step that has nothing to wait for.
pub(crate) fn done() -> Step<'static> {
    Box::pin(async {})
}

/// A change from one plan to the next.
pub(crate) struct Transition<'a> {
    pub(crate) config: &'a Arc<Config>,
    /// The input of `to`.
    pub(crate) view: &'a View,
    pub(crate) from: &'a Desired,
    pub(crate) to: &'a Desired,
    pub(crate) fence: &'a Fence,
    /// Flows are replicated, which needs a snapshot of the maps.
    pub(crate) has_peers: bool,
    /// The last transition partly failed, so `from` may not be fully applied.
    pub(crate) is_retry: bool,
    /// Compare with the kernel's state instead of applying only the difference from `from`.
    pub(crate) is_audit: bool,
    /// The eBPF programs are loaded.
    pub(crate) has_programs: bool,
    /// The IPv6 programs are still loading, so the plan omits IPv6.
    pub(crate) awaits_ipv6: bool,
}

/// The results of a transition. Drivers never call each other, but may read what earlier ones have left here.
#[derive(Default)]
pub(crate) struct Outcome {
    /// Errors that make the agent unready and are retried. A failure does not stop the other drivers.
    pub(crate) failures: Vec<Condition>,
    /// For the Kubernetes API.
    pub(crate) events: Vec<Event>,
    /// VIPs that were on this host before the agent.
    pub(crate) foreign: Vec<HeldAddress>,
    /// The interfaces that have the balancer at TC ingress.
    pub(crate) tc_interfaces: BTreeSet<u32>,
    /// The interfaces whose clsact qdisc is to be deleted once all drivers have closed.
    pub(crate) qdiscs: Vec<u32>,
    /// The maps, if they have changed.
    pub(super) snapshot: Option<MapSnapshot>,
    /// The addresses that were assigned or renewed, until conntrack has been flushed for them.
    pub(super) added: Vec<HeldAddress>,
    /// Some addresses are to be added after the switch.
    pub(super) has_postponed_addresses: bool,
}

impl Outcome {
    /// Records errors, each with its causes on one line.
    pub(crate) fn fail(&mut self, errors: impl IntoIterator<Item = impl Into<anyhow::Error>>) {
        self.fail_with(errors.into_iter().map(|error| format!("{:#}", error.into())));
    }

    /// Records each message as a failure to apply the plan on this host.
    pub(crate) fn fail_with(&mut self, messages: impl IntoIterator<Item = String>) {
        for message in messages {
            self.failures.push(Code::ReconcileFailed.about(HOST, message));
        }
    }
}

//! Puts a lab into its surroundings, before kube-proxy and the agents start.

mod firewalls;
mod network;
mod queue;
pub(super) mod rulesets;

use anyhow::Result;
use lab::{FirewallTools, Lab};

use self::queue::FullQueue;
use super::round::concurrently;
use crate::names::parse;
use crate::plan::surroundings::{Surrounding, Surroundings};

/// The daemons and the traffic of the surroundings, which end when this is dropped.
pub(super) struct Running {
    _firewalls: Vec<FirewallTools>,
    _queues: Vec<FullQueue>,
}

pub(super) fn start(lab: &Lab, surroundings: &Surroundings) -> Result<Running> {
    // First, because it replaces the switch's ports.
    if surroundings.has(Surrounding::ConntrackBridge) {
        lab.hypervisors()?;
    }

    let mut firewalls = Vec::new();
    if surroundings.has_ban() {
        firewalls = concurrently(lab.nodes(), |node| firewalls::start(lab, node, surroundings))?;
    }

    let mut queues = Vec::new();
    for node in lab.nodes() {
        if surroundings.has(Surrounding::SourceFilter) {
            network::filter_sources(lab, node)?;
        }
        if surroundings.lacks_route(parse(node.name())?) {
            network::remove_default_routes(node)?;
        }
        if surroundings.has(Surrounding::FullQueue) {
            queues.push(FullQueue::start(node, lab.host("core"))?);
        }
    }
    Ok(Running { _firewalls: firewalls, _queues: queues })
}

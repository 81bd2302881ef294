//! Chooses the single host that writes the status and events of a Service without an owner.
//!
//! The last owner comes first because the host that wrote a status has to correct it.

use super::nodes::primary_address;
use super::vips::is_anycast;
use crate::config::{Peer, Service};
use crate::view::{Probe, View};

/// Whether this host reports for the Service. The order is: the last owner if its agent runs, the main Lease's
/// holder, or without that Lease the first host by name.
pub(super) fn is_reporter(view: &View, service: &Service) -> bool {
    let config = &view.config;
    let own = &config.local_peer.id;

    if let Some(last_owner) = &service.last_owner {
        if last_owner == own {
            return true;
        }
        if config.remote_peer(last_owner).is_some_and(|peer| has_live_agent(view, peer)) {
            return false;
        }
    }

    if let Some(leads) = view.leads {
        return leads;
    }

    let mut others = config.probed_peers().filter(|peer| has_live_agent(view, peer));
    others.all(|peer| *own < peer.id)
}

/// Whether all hosts announce the Service and this host reports for it.
pub(super) fn is_anycast_reporter(view: &View, service: &Service) -> bool {
    service.vips.iter().any(|vip| is_anycast(view, vip)) && is_reporter(view, service)
}

/// Whether a peer's agent is running, or its probe is still pending.
pub(super) fn has_live_agent(view: &View, peer: &Peer) -> bool {
    let mut addresses = [true, false].into_iter().filter_map(|v4| primary_address(peer, v4));
    addresses.any(|address| match view.probes.get(&address) {
        Some(Probe::Answered(answer)) => answer.has_agent(),
        Some(Probe::Pending) => true,
        Some(Probe::Silent | Probe::Left) | None => false,
    })
}

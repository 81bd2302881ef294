//! Chooses the single host that writes the status and events of a Service without an owner.
//!
//! The last owner comes first because the host that wrote a status has to correct it.

use super::nodes::{IPV4, IPV6, primary_address};
use super::vips::is_anycast;
use crate::config::{Peer, Service};
use crate::view::{Probe, View};

/// Whether this host is the one that writes the status and events of a Service that currently has no single owner.
///
/// If the Service has had an owner, and that host's agent still runs, it is that host. Otherwise it is the holder of
/// the main Lease or, where that Lease is not used, the running host with the lowest name.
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

    // This is `None` if there is no main Lease.
    if let Some(holds_main_lease) = view.leads {
        return holds_main_lease;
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
    let mut addresses = [IPV4, IPV6].into_iter().filter_map(|v4| primary_address(peer, v4));
    addresses.any(|address| match view.probes.get(&address) {
        Some(Probe::Answered(answer)) => answer.has_agent(),
        Some(Probe::Pending) => true,
        Some(Probe::Silent | Probe::Left) | None => false,
    })
}

//! Which host speaks for a Kubernetes Service that nobody owns: one, not all of them.
//!
//! The last owner comes first because the host that wrote a status has to clear it.

use super::nodes::first;
use super::vips::is_everyones;
use crate::config::{Peer, Service};
use crate::view::{Probe, View};

/// Its last owner does while that one's agent is there, else the owner by the Lease for all VIPs. Where there
/// is no such Lease it is the first host by name.
pub(super) fn speaks_for(view: &View, service: &Service) -> bool {
    let config = &view.config;
    let own = &config.local_peer.id;
    let mut others = config.remote_peers.iter().filter(|peer| is_there(view, peer));
    match &service.last_owner {
        Some(last) if last == own => true,
        Some(last) if others.clone().any(|peer| peer.id == *last) => false,
        _ => view.leads.unwrap_or_else(|| others.all(|peer| *own < peer.id)),
    }
}

/// Whether all hosts answer for a Service, and this one speaks for them.
pub(super) fn speaks_for_all(view: &View, service: &Service) -> bool {
    service.vips.iter().any(|vip| is_everyones(view, vip)) && speaks_for(view, service)
}

/// Whether an agent minds another host's data plane, as far as is known.
pub(super) fn is_there(view: &View, peer: &Peer) -> bool {
    let mut addresses = [true, false].into_iter().filter_map(|v4| first(peer, v4));
    addresses.any(|address| match view.probes.get(&address) {
        Some(Probe::Answered(answer)) => answer.has_agent(),
        Some(Probe::Pending) => true,
        Some(Probe::Silent | Probe::Left) | None => false,
    })
}

//! Chooses the hosts that get heartbeats.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::agent::sources::Sources;
use crate::plan::{self, Pace};
use crate::view::View;

/// Marks a dead node's address among the backends that an owner reports as excluded.
const HINT_PREFIX: &str = "down://";

/// The list must fit into one message.
const MAX_HINTS: usize = 256;

/// Tells the failure detector which nodes to send heartbeats to, and how often.
pub(in crate::agent) fn update_heartbeat_targets(view: &View, sources: &Sources) {
    // A large cluster gets a slower pace, which means less frequent checks.
    sources.set_pace(Pace::of(view));

    // The VIPs' owner sends a list of unhealthy backends. That list also names the nodes that it has found dead.
    let reported_dead = parse_dead_nodes(sources.owner_readiness.borrow().reported());
    let receives_client_traffic = plan::is_entry(view);
    sources.set_heartbeat_targets(targets(view), receives_client_traffic, &reported_dead);
}

/// One address of each node that this host may forward connections to.
fn targets(view: &View) -> BTreeSet<IpAddr> {
    // With eBPF, any host may forward. With nftables, only a host that clients send to does.
    let nftables_forwarding = &view.forwards;
    let uses_nftables = nftables_forwarding.is_some();
    let may_forward = !uses_nftables || plan::is_entry(view);
    if !may_forward {
        return BTreeSet::new();
    }

    // One address is enough, preferably IPv4.
    plan::watched_peers(view)
        .filter_map(|peer| peer.addresses.iter().copied().min_by_key(IpAddr::is_ipv6))
        .collect()
}

/// Formats the nodes that are `down` as entries for the owner's list of unhealthy backends. Peers that receive the list
/// then probe those nodes often, which in a large cluster only owners do.
pub(super) fn dead_node_entries(down: &BTreeSet<IpAddr>) -> impl Iterator<Item = String> {
    down.iter().take(MAX_HINTS).map(|address| format!("{HINT_PREFIX}{address}"))
}

/// Extracts the addresses of dead nodes from an owner's list of unhealthy backends. They are the entries that begin
/// with [`HINT_PREFIX`].
fn parse_dead_nodes(unhealthy_backends: &BTreeSet<String>) -> BTreeSet<IpAddr> {
    unhealthy_backends
        .iter()
        .filter_map(|entry| entry.strip_prefix(HINT_PREFIX)?.parse().ok())
        .collect()
}

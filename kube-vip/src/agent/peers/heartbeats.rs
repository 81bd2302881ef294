//! Chooses the hosts that get heartbeats.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::agent::sources::Sources;
use crate::plan::{self, Pace};
use crate::view::View;

/// Marks a dead node's address among the backends that an owner reports as excluded. Older agents ignore it.
const HINT_PREFIX: &str = "down://";

/// The list must fit into one message.
const MAX_HINTS: usize = 256;

/// Tells the failure detector which nodes to send heartbeats to, and how often.
pub(in crate::agent) fn update_heartbeat_targets(view: &View, sources: &Sources) {
    // A large cluster gets a slower pace, which means less frequent checks.
    sources.set_pace(Pace::of(view));

    // An owner names the nodes that it has found dead in its report of the unhealthy backends.
    let reported_dead = parse_hints(sources.owner_readiness.borrow().reported());
    let receives_client_traffic = plan::is_entry(view);
    sources.set_heartbeat_targets(targets(view), receives_client_traffic, &reported_dead);
}

/// One address of each node that this host may forward connections to.
fn targets(view: &View) -> BTreeSet<IpAddr> {
    // With eBPF, every host has load balancing tables, which must agree with the owner's. With nftables, only an
    // "entry" host forwards anything, which is one that clients send to. `view.forwards` is set only with the nftables
    // data plane.
    let uses_nftables = view.forwards.is_some();
    let may_forward = !uses_nftables || plan::is_entry(view);
    if !may_forward {
        return BTreeSet::new();
    }

    // One address is enough, preferably IPv4.
    plan::watched_peers(view)
        .filter_map(|peer| peer.addresses.iter().copied().min_by_key(IpAddr::is_ipv6))
        .collect()
}

/// Asks the peers to probe the nodes that are `down` now. In a large cluster, only owners probe all nodes often.
pub(super) fn hints(down: &BTreeSet<IpAddr>) -> impl Iterator<Item = String> {
    down.iter().take(MAX_HINTS).map(|address| format!("{HINT_PREFIX}{address}"))
}

/// The addresses in an owner's [`hints`].
fn parse_hints(excluded: &BTreeSet<String>) -> BTreeSet<IpAddr> {
    excluded.iter().filter_map(|entry| entry.strip_prefix(HINT_PREFIX)?.parse().ok()).collect()
}

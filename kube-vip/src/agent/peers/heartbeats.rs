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

/// Requests heartbeats for the nodes in this host's tables.
pub(in crate::agent) fn monitor(view: &View, sources: &Sources) {
    sources.set_pace(Pace::of(view));
    let suspects = parse_hints(sources.owner_readiness.borrow().reported());
    sources.monitor(targets(view), plan::is_entry(view), &suspects);
}

/// The nodes in this host's tables. With eBPF, a non-owner's tables must agree with the owner's.
fn targets(view: &View) -> BTreeSet<IpAddr> {
    let has_tables = view.forwards.is_none() || plan::is_entry(view);
    if !has_tables {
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

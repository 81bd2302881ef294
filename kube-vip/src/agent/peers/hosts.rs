//! Takes a dead node's backends out of the tables before the peer probes and the neighbour table notice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_base::cadence::RESET_AFTER;
use tokio::time::Instant;
use tracing::warn;

use crate::config::Peer;
use crate::plan::{self, Pace};
use crate::sources::neighbours::Hops;
use crate::view::{Hop, Probe, Probes, View};

/// Marks a dead node's address among the backends that an owner reports as excluded. Older agents ignore it.
const HINT_PREFIX: &str = "down://";

/// The nodes whose kernel has stopped answering.
#[derive(Default)]
pub(super) struct DeadHosts {
    addresses: BTreeSet<IpAddr>,
    /// The previous agent's, and until when they count. A new agent needs a moment to notice an API outage.
    inherited: Option<(BTreeSet<IpAddr>, Instant)>,
}

impl DeadHosts {
    pub(super) fn inherit(addresses: BTreeSet<IpAddr>, now: Instant) -> Self {
        Self { addresses: BTreeSet::new(), inherited: Some((addresses, now + RESET_AFTER)) }
    }

    /// What the next agent must [inherit](Self::inherit).
    pub(super) fn to_hand_over(&self) -> BTreeSet<IpAddr> {
        let inherited = self.inherited.iter().flat_map(|(addresses, _)| addresses);
        self.addresses.iter().chain(inherited).copied().collect()
    }

    /// The nodes in this host's tables. With eBPF, a non-owner's tables must agree with the owner's.
    pub(super) fn targets(view: &View) -> BTreeSet<IpAddr> {
        let has_tables = view.forwards.is_none() || plan::is_entry(view);
        if !has_tables {
            return BTreeSet::new();
        }

        // One address is enough, preferably IPv4.
        plan::watched_peers(view)
            .filter_map(|peer| peer.addresses.iter().copied().min_by_key(IpAddr::is_ipv6))
            .collect()
    }

    /// Returns whether the set has changed.
    ///
    /// A node that reboots has lost its Pods, which only the API server could tell. So a dead node stays dead, although
    /// its kernel answers again, while `is_unconfirmed`.
    pub(super) fn update(
        &mut self,
        peers: &[Peer],
        down: &BTreeMap<IpAddr, Instant>,
        probes: &Probes,
        is_unconfirmed: impl Fn(&str) -> bool,
        pace: &Pace,
        now: Instant,
    ) -> bool {
        self.inherited.take_if(|(_, deadline)| *deadline <= now);

        let mut dead = BTreeSet::new();
        for peer in peers {
            let was_dead = self.contains(peer);
            let stays_dead =
                (was_dead || self.is_inherited(peer, probes)) && is_unconfirmed(&peer.id);
            if !stays_dead && !has_just_failed(peer, down, probes, pace, now) {
                continue;
            }

            if !was_dead {
                warn!(node = %peer.id, "the node has stopped answering; new connections avoid its backends");
            }
            dead.extend(&peer.addresses);
        }

        let has_changed = self.addresses != dead;
        self.addresses = dead;
        has_changed
    }

    /// A data plane that answers shows that its host has not rebooted.
    fn is_inherited(&self, peer: &Peer, probes: &Probes) -> bool {
        let Some((addresses, _)) = &self.inherited else { return false };
        let has_answered = |address| matches!(probes.get(address), Some(Probe::Answered(_)));

        peer.addresses.iter().any(|address| addresses.contains(address))
            && !peer.addresses.iter().any(has_answered)
    }

    /// Asks the peers to probe the dead nodes now. In a large cluster, only owners probe all nodes often.
    pub(super) fn hints(&self) -> impl Iterator<Item = String> {
        /// The list must fit into one message.
        const MAX_HINTS: usize = 256;
        self.addresses.iter().take(MAX_HINTS).map(|address| format!("{HINT_PREFIX}{address}"))
    }

    /// The addresses in an owner's [hints](Self::hints).
    pub(super) fn parse_hints(excluded: &BTreeSet<String>) -> BTreeSet<IpAddr> {
        excluded.iter().filter_map(|entry| entry.strip_prefix(HINT_PREFIX)?.parse().ok()).collect()
    }

    pub(super) fn contains(&self, peer: &Peer) -> bool {
        peer.addresses.iter().any(|address| self.addresses.contains(address))
    }

    /// Changes the observations to what they will become.
    pub(super) fn mark(&self, probes: &mut Probes, hops: &mut Hops) {
        mark(self.addresses.iter(), probes, hops);
    }
}

fn has_just_failed(
    peer: &Peer,
    down: &BTreeMap<IpAddr, Instant>,
    probes: &Probes,
    pace: &Pace,
    now: Instant,
) -> bool {
    let Some(&since) = peer.addresses.iter().find_map(|address| down.get(address)) else {
        return false;
    };

    // By then the slower sources agree, unless the host has merely begun to filter the probes.
    if now >= since + RESET_AFTER * pace.usual_factor() {
        return false;
    }

    let mut results = peer.addresses.iter().filter_map(|address| probes.get(address));
    !results.any(|probe| matches!(probe, Probe::Answered(reply) if reply.at > since))
}

/// Marks addresses as silent and unresolved.
pub(super) fn mark<'a>(
    addresses: impl Iterator<Item = &'a IpAddr>,
    probes: &mut Probes,
    hops: &mut Hops,
) {
    for address in addresses {
        if let Some(probe @ Probe::Answered(_)) = probes.get_mut(address) {
            *probe = Probe::Silent;
        }
        if let Some(hop) = hops.get_mut(address)
            && let Hop::Neighbour { interface, .. } | Hop::Routed { interface, .. } = *hop
        {
            *hop = Hop::Unresolved { interface };
        }
    }
}

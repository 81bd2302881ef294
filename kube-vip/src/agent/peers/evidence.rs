//! What heartbeats, probes, the neighbour table and the election show of a peer.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_base::cadence::RESET_AFTER;
use kube_vip_kubernetes::lease::Liveness as Ping;
use tokio::time::Instant;

use crate::config::{Config, Peer};
use crate::sources::neighbours::Hops;
use crate::view::{Hop, Probe, Probes, SilentHost, View};

pub(super) type Pings = BTreeMap<IpAddr, Ping>;

/// The sources' results for all peers.
pub(super) struct Observations<'a> {
    pub(super) config: &'a Config,
    /// The view of the last plan.
    pub(super) previous: &'a View,
    pub(super) hops: &'a Hops,
    pub(super) probes: &'a Probes,
    pub(super) pings: &'a Pings,
    /// The hosts that have stopped answering ping, and since when.
    pub(super) down: &'a BTreeMap<IpAddr, Instant>,
    /// Whether a node's agent has stopped sending messages.
    pub(super) lacks_agent: &'a dyn Fn(&str) -> bool,
    /// Whether a node's agent is absent while the API server is, too.
    pub(super) is_unconfirmed: &'a dyn Fn(&str) -> bool,
    /// The configured backends are API servers.
    pub(super) is_kubernetes: bool,
    /// How many times longer than usual the probe interval is.
    pub(super) probe_factor: u32,
}

pub(super) struct Evidence<'a> {
    pub(super) peer: &'a Peer,
    /// Its kernel has stopped answering. Heartbeats show that before the probes and the neighbour table.
    pub(super) is_down: bool,
    seen: &'a Observations<'a>,
}

impl<'a> Evidence<'a> {
    /// A node that reboots has lost its Pods, which only the API server could tell. So one that `was_down` stays
    /// down, although its kernel answers again, until that is confirmed.
    pub(super) fn new(
        peer: &'a Peer,
        seen: &'a Observations<'a>,
        was_down: bool,
        now: Instant,
    ) -> Self {
        let mut evidence = Self { peer, is_down: false, seen };
        let stays_down = was_down && (seen.is_unconfirmed)(&peer.id);
        evidence.is_down = stays_down || evidence.has_just_failed(now);
        evidence
    }

    fn has_just_failed(&self, now: Instant) -> bool {
        let Some(since) = self.ignores_ping_since() else { return false };

        // By then the slower sources agree, unless the host has merely begun to filter the probes.
        let is_recent = now < since + RESET_AFTER * self.seen.probe_factor;
        is_recent && !self.has_answered_since(since)
    }

    pub(super) fn is_unreachable(&self) -> bool {
        self.is_down || !has_next_hop(self.seen.hops, self.peer)
    }

    pub(super) fn has_become_unreachable(&self) -> bool {
        self.is_unreachable() && has_next_hop(&self.seen.previous.hops, self.peer)
    }

    pub(super) fn is_kernel_up(&self) -> bool {
        has_next_hop(self.seen.hops, self.peer) && self.ignores_ping_since().is_none()
    }

    /// A firewall stops probes too, but not an agent's broadcasts.
    pub(super) fn has_lost_programs(&self) -> bool {
        ignores_probes(self.seen.probes, self.peer)
            && answers_ping(self.seen.pings, self.peer)
            && (self.seen.lacks_agent)(&self.peer.id)
    }

    /// Whether its data plane has answered at any address.
    pub(super) fn has_answered_since(&self, time: Instant) -> bool {
        self.probes().any(|probe| matches!(probe, Probe::Answered(reply) if reply.at > time))
    }

    /// Whether its data plane has yet to answer at some address.
    pub(super) fn lacks_answer_since(&self, time: Instant) -> bool {
        self.probes().any(|probe| match probe {
            Probe::Silent => true,
            Probe::Answered(reply) => reply.at <= time,
            Probe::Pending | Probe::Left => false,
        })
    }

    /// How the last plan has reached it.
    pub(super) fn last_known_host(&self) -> SilentHost {
        let further = self.seen.config.link_addresses.get(&self.peer.id).into_iter().flatten();
        SilentHost::new(self.seen.previous, self.peer.addresses.iter().chain(further))
    }

    pub(super) fn has_api_server(&self) -> bool {
        let balancers = self.seen.config.load_balancers.iter();
        let mut backends = balancers.flat_map(|balancer| &*balancer.backends);
        self.seen.is_kubernetes
            && backends.any(|backend| self.peer.addresses.contains(&backend.address))
    }

    pub(super) fn has_services(&self) -> bool {
        !self.seen.previous.ports.is_empty()
    }

    pub(super) fn probe_factor(&self) -> u32 {
        self.seen.probe_factor.max(1)
    }

    fn ignores_ping_since(&self) -> Option<Instant> {
        self.peer.addresses.iter().find_map(|address| self.seen.down.get(address).copied())
    }

    fn probes(&self) -> impl Iterator<Item = &Probe> {
        self.peer.addresses.iter().filter_map(|address| self.seen.probes.get(address))
    }
}

fn has_next_hop(hops: &Hops, peer: &Peer) -> bool {
    let mut hops = peer.addresses.iter().filter_map(|address| hops.get(address));
    hops.any(|hop| matches!(hop, Hop::Neighbour { .. } | Hop::Routed { mac: Some(_), .. }))
}

pub(super) fn ignores_probes(probes: &Probes, peer: &Peer) -> bool {
    let mut results = peer.addresses.iter().filter_map(|address| probes.get(address)).peekable();
    results.peek().is_some() && results.all(|probe| *probe == Probe::Silent)
}

pub(super) fn answers_ping(pings: &Pings, peer: &Peer) -> bool {
    peer.addresses.iter().any(|address| pings.get(address) == Some(&Ping::Up))
}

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
    pub(super) previous_view: &'a View,
    pub(super) hops: &'a Hops,
    pub(super) probes: &'a Probes,
    pub(super) pings: &'a Pings,
    /// The hosts that have stopped answering ping, and since when.
    pub(super) down: &'a BTreeMap<IpAddr, Instant>,
    /// Whether a node's agent has stopped sending messages.
    pub(super) lacks_agent: &'a dyn Fn(&str) -> bool,
    /// Whether a node's agent is absent while the API server is, too.
    pub(super) is_absent_in_api_outage: &'a dyn Fn(&str) -> bool,
    /// The configured backends are API servers.
    pub(super) is_kubernetes: bool,
    /// How many times longer than usual the probe interval is.
    pub(super) probe_interval_factor: u32,
}

pub(super) struct Evidence<'a> {
    pub(super) peer: &'a Peer,
    /// Its kernel has stopped answering. Heartbeats show that before the probes and the neighbour table.
    pub(super) is_down: bool,
    observations: &'a Observations<'a>,
}

impl<'a> Evidence<'a> {
    /// Collects the observations of `peer`, and decides whether it is down. A peer is normally down only for a short
    /// time after it has stopped answering ping. The slower probes and the neighbour table then take over.
    ///
    /// A peer that `was_down` stays down while both its agent and the API server are unreachable, even if its kernel
    /// answers again. It may have rebooted and lost its Pods, and nothing could report that.
    pub(super) fn new(
        peer: &'a Peer,
        observations: &'a Observations<'a>,
        was_down: bool,
        now: Instant,
    ) -> Self {
        let mut evidence = Self { peer, is_down: false, observations };
        let stays_down = was_down && (observations.is_absent_in_api_outage)(&peer.id);
        evidence.is_down = stays_down || evidence.has_just_failed(now);
        evidence
    }

    /// Whether the peer has recently stopped answering ping, and has answered no probe of its data plane since.
    fn has_just_failed(&self, now: Instant) -> bool {
        let Some(since) = self.stopped_answering_ping_at() else { return false };

        // A ping failure counts only until the slower probes and the neighbour table have had time to notice a real
        // failure. If they have not, the peer may merely have begun to filter ping.
        let failure_counts_for = RESET_AFTER * self.observations.probe_interval_factor;
        let is_recent = now < since + failure_counts_for;
        is_recent && !self.has_answered_since(since)
    }

    pub(super) fn is_unreachable(&self) -> bool {
        self.is_down || !has_next_hop(self.observations.hops, self.peer)
    }

    /// Whether the peer is unreachable, although the last plan still had a next hop to it.
    pub(super) fn has_become_unreachable(&self) -> bool {
        self.is_unreachable() && has_next_hop(&self.observations.previous_view.hops, self.peer)
    }

    /// Whether the peer's kernel seems to run: the MAC address of its next hop is resolved, which on the same link
    /// takes an answer to ARP or ND, and it has not stopped answering ping.
    pub(super) fn is_kernel_up(&self) -> bool {
        let has_stopped_answering_ping = self.stopped_answering_ping_at().is_some();
        has_next_hop(self.observations.hops, self.peer) && !has_stopped_answering_ping
    }

    /// Whether the peer's kernel answers ping, while both its eBPF programs and its agent are gone.
    ///
    /// The programs answer the probes, but a firewall could drop those too. So the agent's own messages, which are
    /// broadcast past any firewall, must have stopped as well.
    pub(super) fn is_up_without_kube_vip(&self) -> bool {
        have_all_probes_timed_out(self.observations.probes, self.peer)
            && answers_ping(self.observations.pings, self.peer)
            && (self.observations.lacks_agent)(&self.peer.id)
    }

    /// Whether its data plane has answered at any address.
    pub(super) fn has_answered_since(&self, time: Instant) -> bool {
        self.probes().any(|probe| matches!(probe, Probe::Answered(reply) if reply.at > time))
    }

    /// Whether the probes to some address of the peer have timed out, or were last answered no later than `time`. An
    /// address without any result yet does not count, nor does one whose agent has announced its shutdown.
    pub(super) fn has_address_unanswered_since(&self, time: Instant) -> bool {
        self.probes().any(|probe| match probe {
            Probe::Silent => true,
            Probe::Answered(reply) => reply.at <= time,
            Probe::Pending | Probe::Left => false,
        })
    }

    /// Describes the peer for the plan as a silent host. The result keeps the previous plan's next hops and probe
    /// results for all of the peer's addresses, so that the plan can go on using them.
    pub(super) fn to_silent_host(&self) -> SilentHost {
        let additional_addresses =
            self.observations.config.link_addresses.get(&self.peer.id).into_iter().flatten();
        SilentHost::new(
            self.observations.previous_view,
            self.peer.addresses.iter().chain(additional_addresses),
        )
    }

    /// Whether the peer runs a Kubernetes API server that this host balances to. In Kubernetes, the configured load
    /// balancers are those of the control plane.
    pub(super) fn has_api_server(&self) -> bool {
        let balancers = self.observations.config.load_balancers.iter();
        let mut backends = balancers.flat_map(|balancer| &*balancer.backends);
        self.observations.is_kubernetes
            && backends.any(|backend| self.peer.addresses.contains(&backend.address))
    }

    pub(super) fn has_services(&self) -> bool {
        !self.observations.previous_view.ports.is_empty()
    }

    pub(super) fn probe_interval_factor(&self) -> u32 {
        self.observations.probe_interval_factor.max(1)
    }

    fn stopped_answering_ping_at(&self) -> Option<Instant> {
        self.peer.addresses.iter().find_map(|address| self.observations.down.get(address).copied())
    }

    fn probes(&self) -> impl Iterator<Item = &Probe> {
        self.peer.addresses.iter().filter_map(|address| self.observations.probes.get(address))
    }
}

fn has_next_hop(hops: &Hops, peer: &Peer) -> bool {
    let mut hops = peer.addresses.iter().filter_map(|address| hops.get(address));
    hops.any(|hop| matches!(hop, Hop::Neighbour { .. } | Hop::Routed { mac: Some(_), .. }))
}

/// Whether `peer` is probed at some address, and answers at none.
pub(super) fn have_all_probes_timed_out(probes: &Probes, peer: &Peer) -> bool {
    let mut results = peer.addresses.iter().filter_map(|address| probes.get(address)).peekable();
    results.peek().is_some() && results.all(|probe| *probe == Probe::Silent)
}

pub(super) fn answers_ping(pings: &Pings, peer: &Peer) -> bool {
    peer.addresses.iter().any(|address| pings.get(address) == Some(&Ping::Up))
}

//! Finds the peers whose backends cannot reply directly, because a firewall must see both directions of a connection.
//!
//! | Path | The owner's firewall misses | The backend's firewall misses |
//! |---|---|---|
//! | direct | the replies | nothing |
//! | tunnel | the replies | the client's packets, which are encapsulated |

use std::collections::BTreeSet;
use std::sync::Arc;

use kube_vip_config::settings::Datapath;

use super::nodes::{link, primary_address};
use super::{delivery, is_entry, paths};
use crate::config::{Config, Forwarding, LoadBalancer, Peer, Protocol};
use crate::view::{PathState, Probe, StatefulSides, View};

/// The ids of the peers that are out of reach, each with whether that concerns IPv4.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct BlockedPeers<'a> {
    peers: BTreeSet<(&'a str, bool)>,
    /// This host gets Services' packets only from an owner, which may have no such firewall. Leaving them to the
    /// service proxy would hide their clients needlessly.
    spares_services: bool,
}

impl<'a> BlockedPeers<'a> {
    /// Finds the peers to which a stateful firewall rules out forwarding.
    pub(super) fn of(view: &'a View) -> Self {
        if view.stateful_paths().is_empty() || view.forwards.is_some() {
            return Self::default();
        }

        let mut peers = BTreeSet::new();
        let mut has_peer_without_firewall = false;
        for peer in view.config.probed_peers() {
            for v4 in [true, false] {
                if firewall_host(view, peer, v4).is_some() {
                    peers.insert((peer.id.as_str(), v4));
                }
            }
            has_peer_without_firewall |= runs_without_firewall(view, peer);
        }

        let spares_services = has_peer_without_firewall && !is_entry(view);
        Self { peers, spares_services }
    }

    pub(super) fn contains(&self, peer: &str, v4: bool) -> bool {
        self.peers.contains(&(peer, v4))
    }

    /// Whether a port must avoid these peers.
    pub(super) fn affect(&self, view: &View, balancer: &LoadBalancer) -> bool {
        if self.peers.is_empty() || !is_affected(view, balancer) {
            return false;
        }
        !self.spares_services || view.config.load_balancers.contains(balancer)
    }

    /// Why a port cannot be forwarded to a peer.
    pub(super) fn reason(
        &self,
        view: &View,
        balancer: &LoadBalancer,
        peer: &Peer,
        v4: bool,
    ) -> Option<String> {
        if !self.affect(view, balancer) {
            return None;
        }
        firewall_host(view, peer, v4).map(describe)
    }
}

/// Whether a configured load balancer depends on the TCP test.
pub fn may_forward_tcp(config: &Config) -> bool {
    config.load_balancers.iter().any(follows_test)
}

/// Conntrack accepts UDP in either direction alone. An explicit method overrules the test.
fn follows_test(balancer: &LoadBalancer) -> bool {
    balancer.protocol != Protocol::Udp && balancer.forwarding == Forwarding::Auto
}

pub(super) fn is_affected(view: &View, balancer: &LoadBalancer) -> bool {
    follows_test(balancer) && delivery::requested(view, &balancer.name) != Datapath::Fast
}

/// Whether a peer's programs answer probes, and no stateful firewall was found in front of it.
fn runs_without_firewall(view: &View, peer: &Peer) -> bool {
    let has_answered = |address| matches!(view.probes.get(address), Some(Probe::Answered(_)));
    let prefers_v4 = true;
    peer.addresses.iter().any(has_answered) && !sides(view, peer, prefers_v4).at_peer
}

/// The results for an IP family, or for the other family while this one has none.
fn sides(view: &View, peer: &Peer, v4: bool) -> StatefulSides {
    let mut addresses = [v4, !v4].into_iter().filter_map(|v4| primary_address(peer, v4));
    let probed = addresses
        .find(|address| view.probes.get(address).is_some_and(|probe| *probe != Probe::Pending));

    // The results of an earlier agent count before the first probe.
    let probed = probed.or_else(|| primary_address(peer, v4));
    probed.and_then(|address| view.stateful_paths().get(&address)).copied().unwrap_or_default()
}

/// The id of the host whose firewall drops the connections that are forwarded to a peer.
pub(super) fn firewall_host<'a>(view: &'a View, peer: &'a Peer, v4: bool) -> Option<&'a str> {
    let sides = sides(view, peer, v4);
    if sides.here {
        return Some(&view.config.local_peer.id);
    }

    // The peer's firewall matters only with a tunnel, which hides the client's packets from it.
    let is_direct = peer.addresses.iter().any(|address| link(view, *address).is_some())
        && paths::of(&view.probes, peer, v4).direct != PathState::Blocked;
    (sides.at_peer && !is_direct).then_some(&peer.id)
}

fn describe(host: &str) -> String {
    format!(
        "a stateful firewall in front of {host} drops TCP connections whose replies take another \
         way; allow invalid connection states there, or use stateless security groups"
    )
}

/// Like [`degradation`](super::degradation), but includes stateful firewalls that affect a port.
pub fn path_degradation(view: &View, peer: &Peer, v4: bool) -> Option<String> {
    let is_probed = primary_address(peer, v4).is_some_and(|ip| view.probes.contains_key(&ip));
    let mut balancers =
        view.config.load_balancers.iter().chain(view.ports.values().map(Arc::as_ref));

    let could_forward =
        is_probed && view.forwards.is_none() && paths::blockage(&view.probes, peer, v4).is_none();
    if could_forward
        && let Some(host) = firewall_host(view, peer, v4)
        && balancers.any(|balancer| is_affected(view, balancer))
    {
        let cause = describe(host);
        return Some(format!(
            "not forwarding TCP to {}, using NAT or the service proxy: {cause}",
            peer.id
        ));
    }
    paths::degradation(&view.probes, peer, v4)
}

//! Finds the peers whose backends cannot reply directly, because a firewall must see both directions of a connection.
//!
//! | Path | The owner's firewall misses | The backend's firewall misses |
//! |---|---|---|
//! | direct | the replies | nothing |
//! | tunnel | the replies | the client's packets, which are encapsulated |

use std::collections::BTreeSet;
use std::sync::Arc;

use super::nodes::{IPV4, IPV6, direct_hop, primary_address};
use super::{delivery, is_entry, paths};
use crate::config::{Config, Forwarding, LoadBalancer, Peer, Protocol};
use crate::view::{PathState, Probe, StatefulSides, View};

/// The ids of the peers that are out of reach, each with whether that concerns IPv4.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct BlockedPeers<'a> {
    peers: BTreeSet<(&'a str, bool)>,
    /// This host gets Services' packets only from an owner, which may have no such firewall. Leaving them to the
    /// service proxy would hide their clients needlessly.
    exempts_services: bool,
}

impl<'a> BlockedPeers<'a> {
    /// Finds the peers that this host cannot forward to, because a stateful firewall would drop the connections. Also
    /// decides whether Service ports may ignore that.
    ///
    /// If this host's data plane is nftables, no peer is blocked: replies return through this host, so a firewall sees
    /// both directions.
    pub(super) fn of(view: &'a View) -> Self {
        if view.stateful_paths().is_empty() || view.uses_nftables() {
            return Self::default();
        }

        let mut peers = BTreeSet::new();
        let mut has_peer_without_firewall = false;
        for peer in view.config.probed_peers() {
            for is_ipv4 in [IPV4, IPV6] {
                if host_with_blocking_firewall(view, peer, is_ipv4).is_some() {
                    peers.insert((peer.id.as_str(), is_ipv4));
                }
            }
            has_peer_without_firewall |= answers_without_stateful_firewall(view, peer);
        }

        // If clients do not send to this host, its Service traffic comes from a VIP's owner. An owner without a
        // firewall can forward to all peers, so this host need not avoid any. Doing so would hand the port to the
        // service proxy, which hides the clients' addresses.
        let receives_clients = is_entry(view);
        let exempts_services = has_peer_without_firewall && !receives_clients;
        Self { peers, exempts_services }
    }

    /// Whether a stateful firewall prevents forwarding to `peer` over IPv4 (if `v4`) or IPv6.
    pub(super) fn contains(&self, peer: &str, v4: bool) -> bool {
        self.peers.contains(&(peer, v4))
    }

    /// Whether a load balancer must avoid the peers that are behind a stateful firewall.
    pub(super) fn applies_to(&self, view: &View, balancer: &LoadBalancer) -> bool {
        if self.peers.is_empty() || !avoids_stateful_firewalls(view, balancer) {
            return false;
        }
        let is_exempt = self.exempts_services && view.is_service_port(balancer);
        !is_exempt
    }

    /// Explains which stateful firewall keeps `balancer` from forwarding to `peer` over IPv4 (if `v4`) or IPv6. Returns
    /// `None` if none does.
    pub(super) fn describe_blocking_firewall(
        &self,
        view: &View,
        balancer: &LoadBalancer,
        peer: &Peer,
        v4: bool,
    ) -> Option<String> {
        // The list of blocked peers does not apply to every load balancer. One for UDP ignores it, for example.
        if !self.applies_to(view, balancer) {
            return None;
        }
        host_with_blocking_firewall(view, peer, v4).map(describe_firewall)
    }
}

/// Whether any configured load balancer serves TCP or SCTP, and has the forwarding method `auto`. The agent must then
/// test the paths to its peers for stateful firewalls.
pub fn may_forward_tcp(config: &Config) -> bool {
    config.load_balancers.iter().any(is_auto_forwarded_tcp_or_sctp)
}

/// Whether a load balancer's path depends on the test for stateful firewalls. It does not for UDP, which conntrack
/// accepts even if it sees only one direction, nor if the user has chosen the forwarding method.
fn is_auto_forwarded_tcp_or_sctp(balancer: &LoadBalancer) -> bool {
    balancer.protocol != Protocol::Udp && balancer.forwarding == Forwarding::Auto
}

/// Whether a load balancer uses NAT or the service proxy, instead of forwarding, where a stateful firewall is found.
/// Requesting the fast datapath overrules that.
pub(super) fn avoids_stateful_firewalls(view: &View, balancer: &LoadBalancer) -> bool {
    is_auto_forwarded_tcp_or_sctp(balancer) && !delivery::skips_firewall(view, &balancer.name)
}

/// Whether a peer's programs answer probes, and no stateful firewall was found in front of it.
fn answers_without_stateful_firewall(view: &View, peer: &Peer) -> bool {
    let has_answered = |address| matches!(view.probes.get(address), Some(Probe::Answered(_)));
    // This falls back to the IPv6 test if IPv4 has no result.
    peer.addresses.iter().any(has_answered) && !find_firewalls(view, peer, IPV4).at_peer
}

/// Finds which ends of the path to a peer have a stateful firewall, according to the test over IPv4 (if `v4`) or IPv6.
/// While that family has no probe result, the other family's test is used.
fn find_firewalls(view: &View, peer: &Peer, v4: bool) -> StatefulSides {
    let this_family_first = [v4, !v4];
    let mut addresses =
        this_family_first.into_iter().filter_map(|is_ipv4| primary_address(peer, is_ipv4));
    let tested_address = addresses
        .find(|address| view.probes.get(address).is_some_and(|probe| *probe != Probe::Pending));

    // If no probe has completed yet, use the primary address. This host's previous agent may have saved a result for
    // it.
    let Some(address) = tested_address.or_else(|| primary_address(peer, v4)) else {
        return StatefulSides::default();
    };
    let firewalls_by_address = view.stateful_paths();
    firewalls_by_address.get(&address).copied().unwrap_or_default()
}

/// The id of the host, this one or the peer, whose stateful firewall would drop the connections that are forwarded to
/// the peer. `None` if neither has one that would.
pub(super) fn host_with_blocking_firewall<'a>(
    view: &'a View,
    peer: &'a Peer,
    v4: bool,
) -> Option<&'a str> {
    let firewalls = find_firewalls(view, peer, v4);
    // This host's firewall never sees the replies, which the peer sends straight to the client.
    if firewalls.here {
        return Some(&view.config.local_peer.id);
    }

    // On the direct path, the peer's firewall sees both directions. With a tunnel it sees the replies, but the client's
    // packets only encapsulated, so it drops the replies.
    let is_direct = peer.addresses.iter().any(|address| direct_hop(view, *address).is_some())
        && paths::probe_results(&view.probes, peer, v4).direct != PathState::Blocked;
    (firewalls.at_peer && !is_direct).then_some(&peer.id)
}

fn describe_firewall(host: &str) -> String {
    format!(
        "a stateful firewall in front of {host} drops TCP connections whose replies take another \
         way; allow invalid connection states there, or use stateless security groups"
    )
}

/// Describes why forwarding to a peer over IPv4 (if `v4`) or IPv6 uses a fallback, with cause and remedy; `None` if it
/// does not. Unlike [`degradation`](super::degradation), this also reports a stateful firewall, if a load balancer
/// avoids the peer because of it.
pub fn path_degradation(view: &View, peer: &Peer, v4: bool) -> Option<String> {
    let is_probed = primary_address(peer, v4).is_some_and(|ip| view.probes.contains_key(&ip));
    let mut all_balancers =
        view.config.load_balancers.iter().chain(view.ports.values().map(Arc::as_ref));

    // A stateful firewall can be in front of either host. It is reported only if it makes a difference: nothing else
    // prevents forwarding to the peer, and some load balancer avoids such firewalls.
    let could_forward =
        is_probed && view.uses_ebpf() && paths::blockage(&view.probes, peer, v4).is_none();
    if could_forward
        && let Some(firewalled_host) = host_with_blocking_firewall(view, peer, v4)
        && all_balancers.any(|balancer| avoids_stateful_firewalls(view, balancer))
    {
        let cause = describe_firewall(firewalled_host);
        return Some(format!(
            "not forwarding TCP to {}, using NAT or the service proxy: {cause}",
            peer.id
        ));
    }
    // Otherwise report any path that the network blocks.
    paths::degradation(&view.probes, peer, v4)
}

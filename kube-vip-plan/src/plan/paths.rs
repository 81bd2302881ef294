//! Selects the peer paths to probe, and chooses direct, tunnelled or no forwarding from the results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use super::nodes::{IPV4, IPV6, direct_hop, link_addresses, primary_address};
use super::{DataPlane, ForwardingPath, NextHop, nat, vips};
use crate::config::{Forwarding, LoadBalancer, Peer, Protocol};
use crate::view::{PathState, PathTarget, Paths, Probe, ProbeHop, ProbeReply, Probes, View};

/// Maximum VIPs probed per IP family, separately for configured and Service VIPs.
const MAX_VIPS: usize = 4;
/// Maximum Service ports searched for VIPs to probe, which bounds the cost of a plan.
const MAX_PORTS: usize = 256;

/// What the probes have found about the network paths to a peer over IPv4 (if `v4`) or IPv6. If that family is not
/// probed, the other's results are used. A peer that has not answered gets the default.
pub(super) fn probe_results(probes: &Probes, peer: &Peer, v4: bool) -> Paths {
    match probe_in_family(probes, peer, v4).or_else(|| probe_in_family(probes, peer, !v4)) {
        Some(Probe::Answered(answer)) => answer.paths,
        _ => Paths::default(),
    }
}

fn probe_in_family<'a>(probes: &'a Probes, peer: &Peer, v4: bool) -> Option<&'a Probe> {
    probes.get(&primary_address(peer, v4)?)
}

/// Whether the peer has asked this host to accept its tunnel.
pub(super) fn needs_tunnel(probes: &Probes, peer: &Peer) -> bool {
    let mut reports =
        [IPV4, IPV6].into_iter().filter_map(|v4| probe_results(probes, peer, v4).report);
    reports.any(|report| report.needs_tunnel)
}

/// Why the network rules out both direct forwarding and a tunnel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Blockage {
    Replies,
    Tunnel,
    NoTunnelAddress,
}

impl Blockage {
    /// Explains to the user why packets cannot be forwarded to the peer `id`, and how to fix the network.
    pub(super) fn describe(self, id: &str, v4: bool) -> String {
        const IPV4_IN_IP: u8 = 4;
        const IPV6_IN_IP: u8 = 41;

        let protocol = if v4 { IPV4_IN_IP } else { IPV6_IN_IP };
        match self {
            Self::Replies => format!(
                "the network drops packets that {id} sends from a VIP; allow the VIPs as source \
                 addresses on its port, and in security groups for the agents' UDP port"
            ),
            Self::Tunnel => format!(
                "neither direct nor tunnelled packets reach {id}; allow IP protocol {protocol} \
                 between the hosts"
            ),
            Self::NoTunnelAddress => format!(
                "the network drops packets forwarded to {id}; give both hosts an address of the \
                 VIP's family for a tunnel"
            ),
        }
    }
}

/// Why the probes rule out forwarding to a peer over IPv4 (if `v4`) or IPv6, even through a tunnel. Returns `None` if
/// they do not.
pub(super) fn blockage(probes: &Probes, peer: &Peer, v4: bool) -> Option<Blockage> {
    let paths = probe_results(probes, peer, v4);
    // The peer itself reports whether the packets that it sends from a VIP get through.
    if paths.report.is_some_and(|report| report.replies_blocked) {
        Some(Blockage::Replies)
    } else if paths.tunnel == PathState::Blocked {
        Some(Blockage::Tunnel)
    } else if paths.direct == PathState::Blocked && probe_in_family(probes, peer, v4).is_none() {
        // This IP family is not probed, so `paths` has the other family's results. That happens if one of the hosts has
        // no address in this family. Without one, no tunnel can replace the blocked direct path.
        Some(Blockage::NoTunnelAddress)
    } else {
        None
    }
}

/// Whether the probes show that forwarding to some peer cannot work: the network drops tunnelled packets to it, or the
/// replies that it sends from a VIP.
pub(super) fn is_any_blocked(probes: &Probes) -> bool {
    probes.values().any(|probe| {
        let Probe::Answered(ProbeReply { paths, .. }) = probe else { return false };
        paths.tunnel == PathState::Blocked
            || paths.report.is_some_and(|report| report.replies_blocked)
    })
}

/// If the network blocks the preferred path to a peer, returns a warning that names the fallback in use, the cause and
/// the remedy. In these warnings, a "port" is a host's port on the switch.
pub fn degradation(probes: &Probes, peer: &Peer, v4: bool) -> Option<String> {
    // Return early if the peer is not probed in this family, which then has no path of its own to report.
    probe_in_family(probes, peer, v4)?;

    let paths = probe_results(probes, peer, v4);
    let id = &peer.id;
    if let Some(blockage) = blockage(probes, peer, v4) {
        let cause = blockage.describe(id, v4);
        return Some(format!("not forwarding to {id}, using NAT or the service proxy: {cause}"));
    }

    match (paths.direct, paths.other_links) {
        (PathState::Blocked, _) => Some(format!(
            "forwarding to {id} through a tunnel: the network drops packets with a client's source \
             address; allow any source address on this host's port"
        )),
        // Probes are lost on a link other than the default one, so the packets for that link's VIPs take the default
        // link instead.
        (_, PathState::Blocked) => Some(format!(
            "forwarding to {id} over the default link instead of the VIP's, which has lost probes; \
             check that both ports work, and that this host's allows any source address"
        )),
        _ => None,
    }
}

/// Plans the probes that test whether the network delivers forwarded packets to each peer, by the peer's address.
///
/// A host probes whether or not it owns a VIP, so that it knows its paths before it takes one over.
pub(super) fn targets(view: &View, desired: &DataPlane) -> BTreeMap<IpAddr, PathTarget> {
    let config = &view.config;
    let service_ports = view.ports.values().map(Arc::as_ref);
    let forwards_to_peers =
        config.load_balancers.iter().chain(service_ports).any(may_forward_to_peers);
    // With nftables or WireGuard, the kernel reaches the backends by NAT, so there are no such paths to test.
    if !forwards_to_peers || view.uses_nftables() || config.wireguard.is_some() {
        return BTreeMap::new();
    }

    let mut targets = BTreeMap::new();
    for is_ipv4 in [IPV4, IPV6] {
        let Some(source) = primary_address(&config.local_peer, is_ipv4) else { continue };
        // Backends reply from the VIP, so some probes use a VIP as their source address.
        let vips = SampledVips {
            configured: sample_configured_vips(view, desired, is_ipv4),
            of_services: sample_service_vips(view, is_ipv4),
        };

        for peer in config.probed_peers() {
            if let Some(address) = primary_address(peer, is_ipv4)
                && let Some(target) = plan_target(view, desired, peer, source, &vips)
            {
                targets.insert(address, target);
            }
        }
    }

    targets
}

/// The VIPs of one IP family that probes are sent from.
struct SampledVips {
    configured: BTreeSet<IpAddr>,
    of_services: BTreeSet<IpAddr>,
}

/// Plans the probes of the network paths to one peer: from this host's address `source` over each link, and from the
/// sampled `vips`. Returns `None` if the peer has no next hop on an uplink.
fn plan_target(
    view: &View,
    desired: &DataPlane,
    peer: &Peer,
    source: IpAddr,
    vips: &SampledVips,
) -> Option<PathTarget> {
    let node = desired.nodes.get(&peer.id)?;
    let default_hop = probe_hop(desired, node.hop(source.is_ipv4())?)?;

    let mut target = PathTarget {
        source,
        hop: default_hop,
        on_link: peer.addresses.iter().any(|address| direct_hop(view, *address).is_some()),
        other_links: hops_on_other_links(view, desired, peer, default_hop.interface),
        vips: Vec::new(),
        service_vips: Vec::new(),
    };

    for vip in &vips.configured {
        if let Some(probe) = vip_probe(view, desired, &target, vip) {
            target.vips.push(probe);
        }
    }
    for vip in &vips.of_services {
        if let Some(probe) = vip_probe(view, desired, &target, vip) {
            target.service_vips.push(probe);
        }
    }
    Some(target)
}

/// The next hops for probing a peer on the uplinks that it shares with this host, other than `default_interface`.
fn hops_on_other_links(
    view: &View,
    desired: &DataPlane,
    peer: &Peer,
    default_interface: u32,
) -> Vec<ProbeHop> {
    let mut hops = Vec::new();
    for address in link_addresses(&view.config, peer) {
        if let Some(next_hop) = direct_hop(view, *address)
            && next_hop.interface != default_interface
            && let Some(hop) = probe_hop(desired, &next_hop)
        {
            hops.push(hop);
        }
    }
    hops.dedup();
    hops
}

fn probe_hop(desired: &DataPlane, hop: &NextHop) -> Option<ProbeHop> {
    let uplink = desired.uplinks.values().find(|uplink| uplink.index == hop.interface)?;
    Some(ProbeHop { interface: hop.interface, source: uplink.mac, destination: hop.mac })
}

/// The source address and next hop for a probe that tests whether packets from `vip` reach the `target`. It is sent
/// over the VIP's link, so the result is `None` if the peer is not reached there.
fn vip_probe(
    view: &View,
    desired: &DataPlane,
    target: &PathTarget,
    vip: &IpAddr,
) -> Option<(IpAddr, ProbeHop)> {
    // From a routed VIP, only on-link peers are probed. A router's reverse path check (RFC 3704) would drop the probe
    // whenever the VIP's route is withdrawn.
    if desired.vips.get(vip)?.routed {
        return target.on_link.then_some((*vip, target.hop));
    }

    let vip_interface = vips::main_link(view, vip)?.index;
    let mut hops_to_peer = target.other_links.iter().chain([&target.hop]);
    let hop = hops_to_peer.find(|hop| hop.interface == vip_interface)?;
    Some((*vip, *hop))
}

fn may_forward_to_peers(balancer: &LoadBalancer) -> bool {
    matches!(balancer.forwarding, Forwarding::Auto | Forwarding::DirectRoute | Forwarding::Tunnel)
}

/// Chooses a few VIPs of the configured load balancers as source addresses for path probes, in IPv4 if `v4` and else in
/// IPv6.
///
/// Only VIPs with a backend on this host qualify, since this host sends replies from those anyway. Some networks learn
/// an address's location from any packet, so a probe from another VIP could divert its traffic.
fn sample_configured_vips(view: &View, desired: &DataPlane, v4: bool) -> BTreeSet<IpAddr> {
    let config = &view.config;
    // Only load balancers that listen on VIPs and may forward to peers depend on these paths.
    let balancers = config
        .load_balancers
        .iter()
        .filter(|balancer| balancer.bind_to_vip && may_forward_to_peers(balancer));

    let vips = balancers.flat_map(|balancer| {
        let balancer_vips = balancer.on(&config.vips);
        balancer_vips.filter(|vip| has_local_backend(desired, balancer, **vip))
    });
    sample_of_family(vips.copied(), v4)
}

/// Whether the load balancer's frontend on `vip` has a backend that runs on this host.
fn has_local_backend(desired: &DataPlane, balancer: &LoadBalancer, vip: IpAddr) -> bool {
    let port = (vip, balancer.port, balancer.protocol);
    let Some(frontend) = desired.frontends.get(&port) else { return false };

    frontend.backends.values().any(|backend| backend.way == ForwardingPath::Here)
}

/// Chooses a few VIPs of Services as source addresses for path probes, in IPv4 if `v4` and else in IPv6. A VIP
/// qualifies if one of its ports may forward to peers, and Pods on this node may send from it anyway. A probe from any
/// other VIP could make the network divert that VIP's traffic to this node.
fn sample_service_vips(view: &View, v4: bool) -> BTreeSet<IpAddr> {
    // The ports are sorted by address, so the search starts at the lowest address of the IP family. `MAX_PORTS` bounds
    // its cost. A search for IPv4 may also reach IPv6 addresses, which `sample_of_family` drops.
    let lowest = if v4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let first_key = (lowest, 0, Protocol::Tcp);
    let ports = view.ports.starting_at(&first_key).take(MAX_PORTS);

    let vips = ports
        .filter(|((vip, ..), balancer)| {
            may_forward_to_peers(balancer) && local_pods_may_send_from(view, balancer, vip)
        })
        .map(|((vip, ..), _)| *vip);
    sample_of_family(vips, v4)
}

/// Whether Pods on this node may send packets from a Service's VIP. With `externalTrafficPolicy: Cluster` that needs no
/// local Pod yet, since one may start at any time.
fn local_pods_may_send_from(view: &View, balancer: &LoadBalancer, vip: &IpAddr) -> bool {
    !nat::preserves_client_ip(balancer)
        || balancer.backends.iter().any(|pod| view.is_local_pod(pod))
        || view.config.vips.get(vip).is_some_and(|record| record.egress)
}

/// The first [`MAX_VIPS`] distinct addresses of an IP family.
fn sample_of_family(vips: impl Iterator<Item = IpAddr>, v4: bool) -> BTreeSet<IpAddr> {
    let mut sample = BTreeSet::new();
    for vip in vips.filter(|vip| vip.is_ipv4() == v4) {
        sample.insert(vip);
        if sample.len() == MAX_VIPS {
            break;
        }
    }
    sample
}

//! Plans which UDP source ports Pods keep. SIP, IKE and NTP expect theirs to be preserved (RFC 4787 §4.2.1).
//!
//! A node keeps a port if replies to it arrive there. Those to an unclaimed block go to the node with the lowest
//! block, and those to a Service's own port go to its backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use kube_vip_common::egress::block;

use super::relay;
use crate::config::{Announce, Backend, Forwarding, LoadBalancer, Protocol};
use crate::plan::{Desired, HopKind};
use crate::view::{Blocks, PortClaim, View};

/// Node ports and ephemeral ports lie above.
pub const MAX_FIXED_PORT: u16 = 29951;

const PORTS_PER_BLOCK: u16 = 256;

/// The fixed ports of one VIP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FixedPorts {
    /// The first and last port of each range that this node's Pods keep.
    pub kept: Vec<(u16, u16)>,
    /// The other node that gets the replies to unclaimed blocks.
    pub holder: Option<IpAddr>,
    /// The Service ports with a single backend, which listens on the same number.
    pub listed: BTreeMap<u16, ListedPort>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListedPort {
    /// The eBPF programs address replies to this Pod, before conntrack sees them.
    Balanced(IpAddr),
    /// Replies reach conntrack unchanged, on the node of this Pod.
    Tracked(IpAddr),
    /// Replies must go to this node, since the service proxy would hide their source.
    Relayed(IpAddr),
}

impl FixedPorts {
    /// Whether source NAT preserves this UDP source `port` of a local `pod`. It does if the port is a Service port
    /// whose only backend is that Pod, or if it lies in a range whose replies arrive at this node.
    pub fn keeps(&self, pod: IpAddr, port: u16) -> bool {
        let Self { listed: service_ports, kept: preserved_ranges, .. } = self;
        let is_own_service_port = match service_ports.get(&port) {
            // The Pod is on this node. The two cases differ only in whether eBPF or conntrack delivers its replies.
            Some(ListedPort::Balanced(backend) | ListedPort::Tracked(backend)) => *backend == pod,
            // A relayed port's backend is on another node.
            Some(ListedPort::Relayed(_)) | None => false,
        };

        is_own_service_port
            || preserved_ranges.iter().any(|&(first, last)| (first..=last).contains(&port))
    }
}

/// Plans, for each egress VIP, the UDP source ports that source NAT leaves unchanged. These "fixed" ports are of two
/// kinds. `kept` has the port ranges whose replies arrive at this node. `listed` has the VIP's own Service ports, each
/// with the path of its replies.
pub(super) fn plan(view: &View, desired: &Desired) -> BTreeMap<IpAddr, FixedPorts> {
    let egress_vips = desired.egress.relays.keys();
    let mut by_vip: BTreeMap<IpAddr, FixedPorts> =
        egress_vips.map(|vip| (*vip, plan_kept_ranges(view, desired, vip))).collect();

    for (name, egress) in &view.config.egress.services {
        let Some(service) = view.config.services.get(name) else { continue };
        let udp_ports = service.ports.iter().filter(|port| &*port.protocol == "UDP");

        for port in udp_ports.map(|service_port| service_port.port) {
            for vip in &egress.vips {
                let fixed_ports = by_vip.entry(*vip).or_default();
                // This is `None` unless the port has a single backend.
                if let Some(reply_path) = reply_path_of_service_port(view, desired, *vip, port) {
                    fixed_ports.listed.insert(port, reply_path);
                }
            }
        }
    }
    by_vip
}

/// Finds the ranges of UDP source ports that source NAT can leave unchanged for this node's Pods, because replies to
/// those ports of the VIP arrive here. The ranges are returned in `kept`.
///
/// The nodes claim the VIP's ports in blocks of 256. A node gets the replies to its own blocks. The node with the
/// lowest block is the default node (`holder`), and also gets those to the blocks that nobody has claimed.
fn plan_kept_ranges(view: &View, desired: &Desired, vip: &IpAddr) -> FixedPorts {
    let Some(claims) = &view.egress_ports.claims else { return FixedPorts::default() };
    let own_id = &view.config.local_peer.id;
    let default_node_id = node_with_lowest_block(claims, vip);
    let mut blocks = claims.get(own_id).map(|claim| claim.blocks(vip)).unwrap_or_default();

    // The default node uses the unclaimed blocks only if no node is reached through a tunnel. The eBPF programs tunnel
    // whole blocks, so they would also divert the TCP ports in them on which Services and hosts listen.
    if default_node_id == Some(own_id) && !has_tunnelled_node(desired, vip) {
        let claimed: Blocks = claims.values().flat_map(|claim| claim.blocks(vip)).collect();
        let unclaimed = (0..=block(MAX_FIXED_PORT)).filter(|number| !claimed.contains(number));
        blocks.extend(unclaimed);
    }

    // The ports on which the VIP serves clients are cut out of the ranges.
    let served_ports = &desired.egress.relays[vip].open_ports;
    let remote_default_node =
        view.config.remote_peers.iter().find(|peer| Some(&peer.id) == default_node_id);
    FixedPorts {
        kept: port_ranges(&blocks, served_ports),
        holder: remote_default_node.and_then(|peer| relay::on_link_address(view, peer, vip)),
        // The caller adds the Services' own ports here.
        listed: BTreeMap::new(),
    }
}

/// Whether any node is reached through a tunnel in the VIP's IP family.
fn has_tunnelled_node(desired: &Desired, vip: &IpAddr) -> bool {
    let mut hops = desired.dataplane.nodes.values().filter_map(|node| node.hop(vip.is_ipv4()));
    hops.any(|hop| hop.through == HopKind::Tunnel)
}

/// The name of the node that uses the lowest block of the VIP's source ports for new connections.
fn node_with_lowest_block<'a>(
    claims: &'a BTreeMap<String, PortClaim>,
    vip: &IpAddr,
) -> Option<&'a String> {
    let first_blocks = claims.iter().filter_map(|(node, claim)| {
        let first = claim.active.get(vip)?.first()?;
        Some((first, node))
    });

    first_blocks.min().map(|(_, node)| node)
}

/// Converts blocks of 256 ports to inclusive port ranges, up to [`MAX_FIXED_PORT`]. Adjacent blocks are merged, and the
/// `excluded` ports are cut out.
fn port_ranges(blocks: &Blocks, excluded: &BTreeSet<u16>) -> Vec<(u16, u16)> {
    let block_starts: Vec<u16> = blocks
        .range(..=block(MAX_FIXED_PORT))
        .map(|number| u16::from(*number) * PORTS_PER_BLOCK)
        .collect();

    let mut ranges = Vec::new();
    for adjacent_starts in block_starts.chunk_by(|start, next| next - start == PORTS_PER_BLOCK) {
        let first_block_start = adjacent_starts[0];
        let last_block_start = adjacent_starts[adjacent_starts.len() - 1];

        // Port 0 is not a valid source port.
        let ports = first_block_start.max(1)..last_block_start + PORTS_PER_BLOCK;
        push_ranges_around(ports, excluded, &mut ranges);
    }
    ranges
}

/// Appends to `ranges` the inclusive ranges that remain of `ports` when the `excluded` ports are cut out.
fn push_ranges_around(ports: Range<u16>, excluded: &BTreeSet<u16>, ranges: &mut Vec<(u16, u16)>) {
    let Range { mut start, end } = ports;
    for &gap in excluded.range(start..end) {
        if start < gap {
            ranges.push((start, gap - 1));
        }
        start = gap + 1;
    }

    if start < end {
        ranges.push((start, end - 1));
    }
}

/// Decides how replies reach a Pod that sends from its Service's own UDP port: through the eBPF load balancer
/// (`Balanced`), through this node's conntrack (`Tracked`), or relayed to the Pod's node (`Relayed`).
///
/// Returns `None` if the Pod cannot keep that source port, or if this node needs no entry for it. To keep the port, the
/// Pod must be its only backend, and listen on the same number.
fn reply_path_of_service_port(
    view: &View,
    desired: &Desired,
    vip: IpAddr,
    port: u16,
) -> Option<ListedPort> {
    let balancer = view.ports.get(&(vip, port, Protocol::Udp))?;
    let pod = only_backend(balancer, vip)?;
    if pod.port != port {
        return None;
    }

    let is_local = view.is_local_pod(pod);
    let is_balanced_by_ebpf = view.uses_ebpf() && balancer.forwarding != Forwarding::Bypass;
    if is_balanced_by_ebpf {
        // The load balancer forwards the replies to the Pod's node, as it does any client's packets. So the other nodes
        // need no entry for the port.
        let can_keep_port = is_local && can_balance_replies(view, desired, balancer, vip, port);
        return can_keep_port.then_some(ListedPort::Balanced(pod.address));
    }

    if is_local {
        return Some(ListedPort::Tracked(pod.address));
    }

    // Replies can be relayed only to a peer that has claimed blocks of the VIP's source ports.
    let mut egress_peers = relay::peers_with_blocks(view, &vip).map(|(peer, _)| peer);
    let pod_host = egress_peers.find(|peer| pod.node.as_deref() == Some(&peer.id))?;
    relay::on_link_address(view, pod_host, &vip).map(ListedPort::Relayed)
}

/// The port's serving backend in the VIP's IP family, if there is exactly one.
fn only_backend(balancer: &LoadBalancer, vip: IpAddr) -> Option<&Backend> {
    let mut backends =
        balancer.serving_endpoints().filter(|backend| backend.address.is_ipv4() == vip.is_ipv4());
    let first = backends.next()?;
    backends.next().is_none().then_some(first)
}

/// Whether the eBPF load balancer can deliver the replies to a Pod that sends from its Service's own UDP `port`. It
/// treats those replies like the packets of clients.
fn can_balance_replies(
    view: &View,
    desired: &Desired,
    balancer: &LoadBalancer,
    vip: IpAddr,
    port: u16,
) -> bool {
    // `loadBalancerSourceRanges` would filter the replies.
    if balancer.source_ranges.is_some() {
        return false;
    }

    // Preserving a Service's own port in source NAT takes the conntrack mark. A WireGuard tunnel needs that mark for
    // routing, so the two cannot be combined.
    let Some(vip_config) = view.config.vips.get(&vip) else { return false };
    if vip_config.announce == Announce::WireGuard {
        return false;
    }

    let frontend = desired.dataplane.frontends.get(&(vip, port, Protocol::Udp));
    frontend.is_some_and(|frontend| {
        let is_left_to_service_proxy = frontend.delegated.is_some();
        !is_left_to_service_proxy
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn ranges_omit_service_ports_and_high_blocks() {
        let ranges = super::port_ranges(&[0, 1, 4, 200].into(), &[9, 10, 511, 1024, 65535].into());
        assert_eq!(ranges, [(1, 8), (11, 510), (1025, 1279)]);
    }
}

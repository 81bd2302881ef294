//! Plans which UDP source ports Pods keep. SIP, IKE and NTP expect theirs to be preserved (RFC 4787 §4.2.1).
//!
//! A node keeps a port if replies to it arrive there. Those to an unclaimed block go to the node with the lowest
//! block, and those to a Service's own port go to its backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_common::egress::block;

use super::relay;
use crate::config::{Announce, Forwarding, Protocol};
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
    pub fn keeps(&self, pod: IpAddr, port: u16) -> bool {
        let is_listed = match self.listed.get(&port) {
            Some(ListedPort::Balanced(backend) | ListedPort::Tracked(backend)) => *backend == pod,
            Some(ListedPort::Relayed(_)) | None => false,
        };

        is_listed || self.kept.iter().any(|&(first, last)| (first..=last).contains(&port))
    }
}

/// Plans each egress VIP's fixed ports: those in this node's blocks, and the UDP ports of its Services.
pub(super) fn plan(view: &View, desired: &Desired) -> BTreeMap<IpAddr, FixedPorts> {
    let mut by_vip: BTreeMap<_, _> =
        desired.egress.relays.keys().map(|vip| (*vip, by_block(view, desired, vip))).collect();

    for (name, egress) in &view.config.egress.services {
        let Some(service) = view.config.services.get(name) else { continue };

        for port in service.ports.iter().filter(|port| &*port.protocol == "UDP") {
            for vip in &egress.vips {
                let fixed = by_vip.entry(*vip).or_default();
                if let Some(kind) = listed_port(view, desired, *vip, port.port) {
                    fixed.listed.insert(port.port, kind);
                }
            }
        }
    }
    by_vip
}

/// The fixed ports that follow from the claims: those in this node's blocks, and for the node with the lowest block
/// also those in unclaimed ones.
fn by_block(view: &View, desired: &Desired, vip: &IpAddr) -> FixedPorts {
    let Some(claims) = &view.egress_ports.claims else { return FixedPorts::default() };
    let own_id = &view.config.local_peer.id;
    let holder_id = node_with_lowest_block(claims, vip);
    let mut blocks = claims.get(own_id).map(|claim| claim.blocks(vip)).unwrap_or_default();

    // The eBPF programs tunnel whole blocks, with the TCP ports of Services and hosts in them.
    if holder_id == Some(own_id) && !has_tunnelled_node(desired, vip) {
        let claimed: Blocks = claims.values().flat_map(|claim| claim.blocks(vip)).collect();
        let unclaimed = (0..=block(MAX_FIXED_PORT)).filter(|number| !claimed.contains(number));
        blocks.extend(unclaimed);
    }

    let remote_holder = view.config.remote_peers.iter().find(|peer| Some(&peer.id) == holder_id);
    FixedPorts {
        kept: ranges(&blocks, &desired.egress.relays[vip].open_ports),
        holder: remote_holder.and_then(|peer| relay::neighbour(view, peer, vip)),
        listed: BTreeMap::new(),
    }
}

/// Whether any node is reached through a tunnel in the VIP's IP family.
fn has_tunnelled_node(desired: &Desired, vip: &IpAddr) -> bool {
    let mut hops = desired.dataplane.nodes.values().filter_map(|node| node.hop(vip.is_ipv4()));
    hops.any(|hop| hop.through == HopKind::Tunnel)
}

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

/// The fixed ports in `blocks`, without the ports `open`.
fn ranges(blocks: &Blocks, open: &BTreeSet<u16>) -> Vec<(u16, u16)> {
    let block_starts: Vec<u16> = blocks
        .range(..=block(MAX_FIXED_PORT))
        .map(|number| u16::from(*number) * PORTS_PER_BLOCK)
        .collect();

    let mut ranges = Vec::new();
    for adjacent in block_starts.chunk_by(|start, next| next - start == PORTS_PER_BLOCK) {
        // Port 0 is not a valid source port.
        let mut first = adjacent[0].max(1);
        let limit = adjacent[adjacent.len() - 1] + PORTS_PER_BLOCK;

        // Each open port ends a range.
        for end in open.range(first..limit).copied().chain([limit]) {
            if first < end {
                ranges.push((first, end - 1));
            }
            first = end + 1;
        }
    }
    ranges
}

/// How replies to a Service's UDP port reach its Pod. `None` unless the port has a single backend, which listens on the
/// same number.
fn listed_port(view: &View, desired: &Desired, vip: IpAddr, port: u16) -> Option<ListedPort> {
    let address = (vip, port, Protocol::Udp);
    let balancer = view.ports.get(&address)?;

    let mut backends =
        balancer.serving_endpoints().filter(|backend| backend.address.is_ipv4() == vip.is_ipv4());
    let backend = backends.next()?;
    if backend.port != port || backends.next().is_some() {
        return None;
    }

    let is_local = backend.node.as_deref() == Some(&view.config.local_peer.id);
    let is_balanced_by_ebpf = view.forwards.is_none() && balancer.forwarding != Forwarding::Bypass;
    if is_balanced_by_ebpf {
        // Source ranges would apply to replies, and tunnels have their own use for the connection mark.
        let is_plain = balancer.source_ranges.is_none()
            && view.config.vips.get(&vip)?.announce != Announce::WireGuard
            && desired.dataplane.frontends.get(&address)?.delegated.is_none();
        return (is_local && is_plain).then_some(ListedPort::Balanced(backend.address));
    }

    if is_local {
        return Some(ListedPort::Tracked(backend.address));
    }

    let mut claimants = relay::claimed(view, &vip).map(|(peer, _)| peer);
    let backend_host = claimants.find(|peer| backend.node.as_deref() == Some(&peer.id))?;
    relay::neighbour(view, backend_host, &vip).map(ListedPort::Relayed)
}

#[cfg(test)]
mod tests {
    #[test]
    fn ranges_omit_service_ports_and_high_blocks() {
        let ranges = super::ranges(&[0, 1, 4, 200].into(), &[9, 10, 511, 1024, 65535].into());
        assert_eq!(ranges, [(1, 8), (11, 510), (1025, 1279)]);
    }
}

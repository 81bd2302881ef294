//! Computes the TCP MSS clamp.

use std::collections::BTreeMap;

use super::nodes::{IPV4, IPV6, direct_hop};
use super::{AlternatePath, HopKind, Mss, Node, paths};
use crate::config::MssClamp;
use crate::view::View;

/// Bytes of an IP header without options and extension headers.
const IPV4_HEADER_LEN: u32 = 20;
const IPV6_HEADER_LEN: u32 = 40;
const TCP_HEADER_LEN: u32 = 20;

/// Computes the TCP MSS limit for each IP family, where 0 means no limit.
///
/// The setting `mssClamp` gives the limits. They are lowered further, even if that setting is off, for the tunnels that
/// the agent falls back to when the direct path to an on-link peer is blocked. Clients then need not rely on ICMP.
pub(super) fn plan(
    view: &View,
    nodes: &BTreeMap<String, Node>,
    alternate_paths: &BTreeMap<String, AlternatePath>,
) -> Mss {
    let mut mss = configured_limits(view.config.mss_clamp, nodes, alternate_paths);

    for peer in view.config.probed_peers() {
        // Tunnels to routed peers are expected, and left to `mssClamp`.
        let has_fallback_tunnel = paths::needs_tunnel(&view.probes, peer)
            && peer.addresses.iter().any(|address| direct_hop(view, *address).is_some());
        if !has_fallback_tunnel {
            continue;
        }

        let Some(node) = nodes.get(&peer.id) else { continue };
        if let Some(hop) = &node.hop4 {
            mss.v4 = lower_limit(mss.v4, tunnel_mss(hop.mtu, IPV4_HEADER_LEN));
        }
        if let Some(hop) = &node.hop6 {
            mss.v6 = lower_limit(mss.v6, tunnel_mss(hop.mtu, IPV6_HEADER_LEN));
        }
    }
    mss
}

/// The lower of two limits, where 0 is unlimited.
fn lower_limit(left: u16, right: u16) -> u16 {
    match (left, right) {
        (0, limit) | (limit, 0) => limit,
        _ => left.min(right),
    }
}

/// The TCP MSS limits that the setting `mssClamp` asks for, where 0 means no limit. A fixed value applies to IPv4, and
/// is lowered for IPv6's longer header. `Auto` fits segments into the tunnel with the smallest MTU.
fn configured_limits(
    clamp: MssClamp,
    nodes: &BTreeMap<String, Node>,
    alternate_paths: &BTreeMap<String, AlternatePath>,
) -> Mss {
    match clamp {
        MssClamp::Off => Mss::default(),
        MssClamp::To(limit) => {
            Mss { v4: limit, v6: limit.saturating_sub((IPV6_HEADER_LEN - IPV4_HEADER_LEN) as u16) }
        }
        MssClamp::Auto => {
            let mtu4 = smallest_tunnel_mtu(nodes, alternate_paths, IPV4);
            let mtu6 = smallest_tunnel_mtu(nodes, alternate_paths, IPV6);
            Mss {
                v4: mtu4.map_or(0, |mtu| tunnel_mss(mtu, IPV4_HEADER_LEN)),
                v6: mtu6.map_or(0, |mtu| tunnel_mss(mtu, IPV6_HEADER_LEN)),
            }
        }
    }
}

/// A tunnel's MTU, less the outer IP, inner IP and TCP headers.
fn tunnel_mss(mtu: u32, ip_header: u32) -> u16 {
    let headers = 2 * ip_header + TCP_HEADER_LEN;
    u16::try_from(mtu.saturating_sub(headers)).unwrap_or(u16::MAX)
}

/// The smallest MTU of all tunnels to peers, over IPv4 if `v4` and else over IPv6. Returns `None` if there is no
/// tunnel.
fn smallest_tunnel_mtu(
    nodes: &BTreeMap<String, Node>,
    alternate_paths: &BTreeMap<String, AlternatePath>,
    v4: bool,
) -> Option<u32> {
    let default_hops = nodes.values().filter(|node| !node.local).filter_map(|node| node.hop(v4));
    let alternate_hops = alternate_paths.values().filter_map(|path| path.hop(v4));

    let tunnels = default_hops.chain(alternate_hops).filter(|hop| hop.through == HopKind::Tunnel);
    tunnels.map(|hop| hop.mtu).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::NextHop;
    use crate::view::Mac;

    fn peers(paths: &[(HopKind, u32)]) -> BTreeMap<String, Node> {
        let node = |(through, mtu): &(HopKind, u32)| {
            let mac = Mac([2, 0, 0, 0, 0, 1]);
            let hop = NextHop { mac, interface: 1, through: *through, mtu: *mtu, full: *mtu };
            Node {
                local: false,
                hop4: Some(hop.clone()),
                hop6: Some(hop),
                addresses: vec![],
                pods: vec![],
                linked: false,
            }
        };
        paths.iter().enumerate().map(|(n, way)| (format!("n{n}"), node(way))).collect()
    }

    #[test]
    fn the_smallest_tunnel_mtu_sets_the_mss() {
        let none = BTreeMap::new();
        let nodes =
            peers(&[(HopKind::Tunnel, 1500), (HopKind::Tunnel, 1400), (HopKind::Link, 1300)]);
        assert_eq!(configured_limits(MssClamp::Auto, &nodes, &none), Mss { v4: 1340, v6: 1300 });
        assert_eq!(configured_limits(MssClamp::Off, &nodes, &none), Mss::default());
        assert_eq!(
            configured_limits(MssClamp::To(1200), &nodes, &none),
            Mss { v4: 1200, v6: 1180 }
        );
    }

    #[test]
    fn without_a_tunnel_nothing_is_limited() {
        assert_eq!(
            configured_limits(MssClamp::Auto, &peers(&[(HopKind::Link, 1500)]), &BTreeMap::new()),
            Mss::default()
        );
    }
}

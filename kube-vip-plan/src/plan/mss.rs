//! Computes the TCP MSS clamp.

use std::collections::BTreeMap;

use super::nodes::link;
use super::{AlternatePath, HopKind, Mss, Node, paths};
use crate::config::MssClamp;
use crate::view::View;

/// Bytes of an IP header without options and extension headers.
const HEADER4: u32 = 20;
const HEADER6: u32 = 40;
const TCP: u32 = 20;

/// Applies `mssClamp`, and always clamps for automatic fallback tunnels, so that clients need not rely on ICMP.
pub(super) fn of(
    view: &View,
    nodes: &BTreeMap<String, Node>,
    alternate_paths: &BTreeMap<String, AlternatePath>,
) -> Mss {
    let configured = plan(view.config.mss_clamp, nodes, alternate_paths);
    // Tunnels to routed peers are expected, and left to `mssClamp`.
    let tunnelling = view.config.probed_peers().filter(|peer| {
        paths::needs_tunnel(&view.probes, peer)
            && peer.addresses.iter().any(|address| link(view, *address).is_some())
    });
    let limit = |v4, header, configured| {
        let hops = tunnelling.clone().filter_map(|peer| nodes.get(&peer.id)?.hop(v4));
        hops.map(|hop| fits(hop.mtu, 2 * header + TCP))
            .chain([configured])
            .filter(|mss| *mss != 0)
            .min()
            .unwrap_or(0)
    };
    Mss { v4: limit(true, HEADER4, configured.v4), v6: limit(false, HEADER6, configured.v6) }
}

fn plan(
    clamp: MssClamp,
    nodes: &BTreeMap<String, Node>,
    alternate_paths: &BTreeMap<String, AlternatePath>,
) -> Mss {
    let narrowest = |v4| narrowest(nodes, alternate_paths, v4);
    match clamp {
        MssClamp::Off => Mss::default(),
        MssClamp::To(most) => Mss { v4: most, v6: most.saturating_sub((HEADER6 - HEADER4) as u16) },
        // The smallest tunnel MTU, less the outer IP, inner IP and TCP headers.
        MssClamp::Auto => Mss {
            v4: narrowest(true).map_or(0, |mtu| fits(mtu, 2 * HEADER4 + TCP)),
            v6: narrowest(false).map_or(0, |mtu| fits(mtu, 2 * HEADER6 + TCP)),
        },
    }
}

fn fits(mtu: u32, headers: u32) -> u16 {
    u16::try_from(mtu.saturating_sub(headers)).unwrap_or(u16::MAX)
}

fn narrowest(
    nodes: &BTreeMap<String, Node>,
    alternate_paths: &BTreeMap<String, AlternatePath>,
    v4: bool,
) -> Option<u32> {
    let hops = nodes.values().filter(|node| !node.local).filter_map(|node| node.hop(v4));
    let hops = hops.chain(alternate_paths.values().filter_map(|alternate| alternate.hop(v4)));
    hops.filter(|hop| hop.through == HopKind::Tunnel).map(|hop| hop.mtu).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::NextHop;
    use crate::view::Mac;

    fn peers(paths: &[(HopKind, u32)]) -> BTreeMap<String, Node> {
        let node = |(through, mtu): &(HopKind, u32)| {
            let (mac, through) = (Mac([2, 0, 0, 0, 0, 1]), *through);
            let hop = NextHop { mac, interface: 1, through, mtu: *mtu, full: *mtu };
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
        assert_eq!(plan(MssClamp::Auto, &nodes, &none), Mss { v4: 1340, v6: 1300 });
        assert_eq!(plan(MssClamp::Off, &nodes, &none), Mss::default());
        assert_eq!(plan(MssClamp::To(1200), &nodes, &none), Mss { v4: 1200, v6: 1180 });
    }

    #[test]
    fn without_a_tunnel_nothing_is_limited() {
        assert_eq!(
            plan(MssClamp::Auto, &peers(&[(HopKind::Link, 1500)]), &BTreeMap::new()),
            Mss::default()
        );
    }
}

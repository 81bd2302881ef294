//! Tests encapsulation to a peer behind a router, and ICMP errors for oversized packets.

use kube_vip::plan::{DataPlane, HopKind, NextHop};
use kube_vip_common::frontend::Protocol;
use kube_vip_common::node;
use kube_vip_common::stats::{BackendTraffic, Reason, Traffic};

use super::cluster::*;
use super::frames::*;
use super::kernel::*;
use super::unreachable;

const FAMILIES: [bool; 2] = [false, true];
const SOURCE: u16 = 40000;
const MTU: u32 = 1500;

/// The mark of position 0.
const MARK: u8 = 240;
/// TTL mark of the last hop.
const LAST: u8 = 244;
/// TTL mark for packets with a low original TTL.
const LOW_TTL_MARK: u8 = 247;

/// Bytes of the outer header.
fn outer_header_length(v6: bool) -> usize {
    if v6 { 40 } else { 20 }
}

/// Bytes of the headers that a TCP segment of the client has.
fn headers(v6: bool) -> usize {
    outer_header_length(v6) + 20
}

fn behind_router(interface: u32, mtu: u32) -> Option<NextHop> {
    Some(NextHop { mac: ROUTER, interface, through: HopKind::Tunnel, mtu, full: mtu })
}

/// The peer, which has all backends, is behind a router.
pub(crate) fn routed(mut desired: DataPlane, interface: u32, mtu: u32) -> DataPlane {
    let peer = desired.nodes.get_mut("peer").expect("peer");
    (peer.hop4, peer.hop6) = (behind_router(interface, mtu), behind_router(interface, mtu));
    desired
}

/// The packet as it leaves for the peer.
pub(crate) fn tunnelled(packet: &Packet) -> Packet {
    let v6 = packet.source.is_ipv6();
    // A TTL that already looks like a mark is treated as the last hop.
    let mark = match packet.ttl {
        240..248 => LAST,
        ..=16 => LOW_TTL_MARK,
        _ => MARK,
    };
    let inner = packet.clone().ttl(mark).network();
    Packet::other(v6, if v6 { 41 } else { 4 }, &inner)
        .between(host(v6), peer(v6))
        .link(HOST, ROUTER)
        .fresh()
}

fn packets(v6: bool) -> Vec<Packet> {
    let tcp = |flags, data: &[u8]| Packet::tcp(v6, (SOURCE, PORT), flags, data);
    let whole = vec![0xff; MTU as usize - outer_header_length(v6) - headers(v6)];
    let mut packets = vec![
        tcp(SYN, b""),
        tcp(ACK, b"odd"),
        tcp(ACK, &whole),
        Packet::udp(v6, (SOURCE, PORT), b""),
        Packet::udp(v6, (SOURCE, PORT), b"hello"),
    ];
    if !v6 {
        packets.push(tcp(ACK, b"with options").options(&[1; 40]));
    }
    packets
}

#[test]
fn the_inner_packet_is_unchanged_except_for_the_ttl_mark() {
    for desired in [held, elsewhere, nowhere, own_addresses] {
        let desired = routed(desired(everywhere(&[At::Peer])), IFINDEX, MTU);
        let mut kernel = Kernel::new(&desired);
        for packet in FAMILIES.into_iter().flat_map(packets) {
            for ttl in [2, 64, 240, 255] {
                let packet = packet.clone().ttl(ttl);
                let expected = tunnelled(&packet).frame();
                kernel.xdp(&packet.frame()).transmitted(&expected, &[Reason::Tunnelled]);
            }
            // Ethernet padding is preserved after the packet.
            let padding = packet.padded().len() - packet.frame().len();
            let expected = [tunnelled(&packet).frame(), vec![0; padding]].concat();
            kernel.xdp(&packet.padded()).transmitted(&expected, &[Reason::Tunnelled]);
        }
    }
}

#[test]
fn router_on_another_interface() {
    let desired = routed(elsewhere(everywhere(&[At::Peer])), IFINDEX + 1, MTU);
    let mut kernel = Kernel::new(&desired);
    for packet in FAMILIES.into_iter().flat_map(packets) {
        let expected = tunnelled(&packet).frame();
        let outcome = kernel.xdp(&packet.frame());
        outcome.is(Verdict::Redirect, &expected, &[Reason::Tunnelled]);
    }
}

#[test]
fn clients_behind_the_same_router_are_served() {
    let mut kernel = Kernel::new(&routed(elsewhere(everywhere(&[At::Peer])), IFINDEX, MTU));
    for packet in FAMILIES.into_iter().flat_map(packets) {
        let expected = tunnelled(&packet).frame();
        let packet = packet.link(ROUTER, HOST);
        kernel.xdp(&packet.frame()).transmitted(&expected, &[Reason::Tunnelled]);
    }
}

#[test]
fn each_family_has_its_own_path() {
    let mut desired = elsewhere(everywhere(&[At::Peer]));
    let peer = desired.nodes.get_mut("peer").expect("peer");
    peer.hop6 = behind_router(IFINDEX, MTU);
    let mut kernel = Kernel::new(&desired);
    let v4 = Packet::tcp(false, (SOURCE, PORT), SYN, b"");
    let forwarded = v4.clone().ttl(MARK).link(HOST, PEER).frame();
    kernel.xdp(&v4.frame()).transmitted(&forwarded, &[]);
    let v6 = Packet::tcp(true, (SOURCE, PORT), SYN, b"");
    kernel.xdp(&v6.frame()).transmitted(&tunnelled(&v6).frame(), &[Reason::Tunnelled]);
    desired.nodes.get_mut("peer").expect("peer").hop6 = None;
    kernel.apply(&desired);
    kernel.xdp(&v6.frame()).dropped(&[Reason::NoNextHop]);
}

#[test]
fn a_decapsulated_packet_is_tunnelled_back_at_most_once() {
    let mut kernel = Kernel::new(&routed(elsewhere(everywhere(&[At::Peer])), IFINDEX, MTU));
    for packet in FAMILIES.into_iter().flat_map(packets) {
        let last = MARK + kube_vip_common::mark::LAST;
        let packet = packet.ttl(last).link(kube_vip::view::Mac(node::tunnelled(2).octets), HOST);
        let outcome = kernel.xdp(&packet.frame());
        assert!(!outcome.counted.contains_key(&Reason::Tunnelled), "{:?}", outcome.counted);
        assert!(!outcome.counted.is_empty(), "nobody looked at it");
    }
}

#[test]
fn too_big_reports_the_usable_mtu() {
    for mtu in [1280, 1400, 1500, 3000] {
        let mut kernel = Kernel::new(&routed(held(everywhere(&[At::Peer])), IFINDEX, mtu));
        for v6 in FAMILIES {
            let fits = mtu as usize - outer_header_length(v6);
            let sized = |bytes: usize| vec![0x5a; bytes - headers(v6)];
            let packet = |bytes| Packet::tcp(v6, (SOURCE, PORT), ACK, &sized(bytes)).ttl(7);
            let just = packet(fits);
            let out = tunnelled(&just).frame();
            kernel.xdp(&just.frame()).transmitted(&out, &[Reason::Tunnelled]);
            for bytes in [fits + 1, fits + outer_header_length(v6), 3400] {
                for fragment in [0, DF] {
                    let packet = packet(bytes).fragment(fragment);
                    let [high, low] = (fits as u16).to_be_bytes();
                    let kind = if v6 { (2, 0) } else { (3, 4) };
                    let answer = unreachable::error_saying(&packet, kind, [0, 0, high, low]);
                    kernel.xdp(&packet.frame()).transmitted(&answer, &[Reason::TooBig]);
                }
            }
        }
    }
}

#[test]
fn too_big_is_not_sent_to_every_source() {
    let mut kernel = Kernel::new(&routed(held(everywhere(&[At::Peer])), IFINDEX, MTU));
    for v6 in FAMILIES {
        let packet = Packet::udp(v6, (SOURCE, PORT), &[0; 1472]);
        for source in super::reset::invalid_sources(v6) {
            let packet = packet.clone().between(source, vip(v6));
            kernel.xdp(&packet.frame()).dropped(&[Reason::Unanswerable]);
        }
    }
}

#[test]
fn received_bytes_are_counted() {
    let mut kernel = Kernel::new(&routed(elsewhere(everywhere(&[At::Peer])), IFINDEX, MTU));
    for v6 in FAMILIES {
        let frame = Packet::udp(v6, (SOURCE, PORT), b"hello").frame();
        kernel.run_xdp(&frame);
        let big = Packet::udp(v6, (SOURCE, PORT), &[0; 1472]).frame();
        kernel.run_xdp(&big);
        let sent = Traffic { packets: 1, bytes: frame.len() as u64 };
        let expected = BackendTraffic { sent, ..Default::default() };
        assert_eq!(kernel.backend(Protocol::Udp, At::Peer.address(v6)), expected);
    }
}

//! Tests half-open flows, handshake validation and connection teardown.

use std::collections::BTreeSet;
use std::time::Duration;

use kube_vip::plan::DataPlane;
use kube_vip_common::frontend::Protocol;
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

const FAMILIES: [bool; 2] = [false, true];
const SOURCE: u16 = 40000;
/// The backend's initial sequence number.
const BACKEND_ISN: u32 = 0xffff_ffff;

pub(crate) fn delivered(packet: &Packet, at: At) -> Packet {
    let target = at.address(packet.source.is_ipv6());
    let (source, _) = packet.ports;
    packet.clone().between(packet.source, target.ip()).ports(source, target.port())
}

/// The backend's answer to a packet as it got it.
fn answer(got: &Packet, flags: u8) -> Packet {
    let (client, target) = got.ports;
    let segment = match &got.segment {
        Segment::Tcp { window, .. } => Segment::Tcp {
            flags,
            sequence: BACKEND_ISN,
            acknowledgement: 1,
            window: *window,
            options: vec![],
        },
        other => other.clone(),
    };
    let (backend, whom) = (got.destination, got.source);
    Packet { segment, data: vec![], ..got.clone() }
        .between(backend, whom)
        .ports(target, client)
        .link(HOST, CLIENT)
}

fn ack(v6: bool, acknowledgement: u32) -> Packet {
    let mut packet = Packet::tcp(v6, (SOURCE, PORT), ACK, b"");
    if let Segment::Tcp { acknowledgement: number, .. } = &mut packet.segment {
        *number = acknowledgement;
    }
    packet
}

fn syn(v6: bool) -> Packet {
    Packet::tcp(v6, (SOURCE, PORT), SYN, b"")
}

#[test]
fn the_acknowledgement_number_confirms_a_tcp_client() {
    let at = At::Pod(1);
    let mut kernel = Kernel::owning(&held(everywhere(&[at])));
    for v6 in FAMILIES {
        kernel.xdp(&syn(v6).frame()).passed(&delivered(&syn(v6), at).frame(), &[]);
        assert_eq!(kernel.flows(v6), (0, 2));
        // The backend has not replied yet, so no ACK is valid.
        let early = ack(v6, BACKEND_ISN.wrapping_add(1));
        kernel.xdp(&early.frame()).passed(&delivered(&early, at).frame(), &[]);
        assert_eq!(kernel.flows(v6), (0, 2));
        kernel.run_egress(&answer(&delivered(&syn(v6), at), SYN | ACK).frame());
        // A retransmitted SYN changes nothing.
        kernel.xdp(&syn(v6).frame()).passed(&delivered(&syn(v6), at).frame(), &[]);
        for wrong in [BACKEND_ISN, BACKEND_ISN.wrapping_add(2), 77] {
            let wrong = ack(v6, wrong);
            kernel.xdp(&wrong.frame()).passed(&delivered(&wrong, at).frame(), &[]);
            assert_eq!(kernel.flows(v6), (0, 2));
        }
        let right = ack(v6, BACKEND_ISN.wrapping_add(1));
        kernel.xdp(&right.frame()).passed(&delivered(&right, at).frame(), &[]);
        assert_eq!(kernel.flows(v6), (1, 0));
        kernel.xdp(&right.frame()).passed(&delivered(&right, at).frame(), &[]);
        let reply = answer(&delivered(&right, at), ACK);
        let expected = reply.clone().between(vip(v6), client(v6)).ports(PORT, SOURCE);
        kernel.egress(&reply.frame()).passed(&expected.frame(), &[]);
    }
}

#[test]
fn a_spurious_syn_does_not_disturb_an_established_connection() {
    let at = At::Pod(1);
    let mut kernel = Kernel::owning(&held(everywhere(&[at])));
    for v6 in FAMILIES {
        establish(&mut kernel, v6, at);
        kernel.xdp(&syn(v6).frame()).passed(&delivered(&syn(v6), at).frame(), &[]);
        assert_eq!(kernel.flows(v6), (1, 0));
    }
    // The slot has a new backend, which a client that reuses its port now reaches.
    kernel.apply(&held(everywhere(&[At::Pod(2)])));
    for v6 in FAMILIES {
        let more = ack(v6, 5);
        kernel.xdp(&more.frame()).passed(&delivered(&more, at).frame(), &[]);
        kernel.xdp(&syn(v6).frame()).passed(&delivered(&syn(v6), At::Pod(2)).frame(), &[]);
        kernel.xdp(&more.frame()).passed(&delivered(&more, At::Pod(2)).frame(), &[]);
        assert_eq!(kernel.flows(v6), (0, 2));
    }
}

/// Sends the backend's SYN-ACK and returns the client's final ACK.
pub(crate) fn answered(kernel: &mut Kernel, syn: &Packet, at: At) -> Packet {
    kernel.run_egress(&answer(&delivered(syn, at), SYN | ACK).frame());
    let segment = ack(syn.source.is_ipv6(), BACKEND_ISN.wrapping_add(1)).segment;
    Packet { segment, ..syn.clone() }
}

/// A connection of the client to that backend.
pub(crate) fn establish(kernel: &mut Kernel, v6: bool, at: At) {
    kernel.run_xdp(&syn(v6).frame());
    kernel.run_egress(&answer(&delivered(&syn(v6), at), SYN | ACK).frame());
    kernel.run_xdp(&ack(v6, BACKEND_ISN.wrapping_add(1)).frame());
    assert_eq!(kernel.flows(v6), (1, 0));
}

#[test]
fn a_client_reuses_the_port_of_a_translated_connection() {
    for v6 in FAMILIES {
        let mut kernel = super::nat::kernel();
        assert_eq!(kernel.run_xdp(&syn(v6).frame()).0, Verdict::Transmit);

        kernel.apply(&super::nat::owner(&[At::Pod(1)]));
        establish(&mut kernel, v6, At::Pod(1));
    }
}

#[test]
fn a_connection_continues_when_its_port_returns_with_other_backends() {
    let here = At::Pod(1);
    for v6 in FAMILIES {
        let mut desired = held(everywhere(&[here]));
        let mut kernel = Kernel::owning(&desired);
        establish(&mut kernel, v6, here);

        desired.frontends = Default::default();
        kernel.apply(&desired);
        kernel.apply(&held(everywhere(&[At::Peer])));

        let segment = ack(v6, 1);
        kernel.xdp(&segment.frame()).passed(&delivered(&segment, here).frame(), &[]);
    }
}

#[test]
fn a_handshake_keeps_its_backend_when_the_table_changes() {
    let (here, there) = (At::Pod(1), At::Peer);
    let mut kernel = Kernel::owning(&held(everywhere(&[here])));
    kernel.wind_clock();
    for v6 in FAMILIES {
        kernel.apply(&held(everywhere(&[here])));
        kernel.run_xdp(&syn(v6).frame());
        kernel.run_egress(&answer(&delivered(&syn(v6), here), SYN | ACK).frame());
        kernel.apply(&held(everywhere(&[there])));
        let last = ack(v6, BACKEND_ISN.wrapping_add(1));
        kernel.xdp(&last.frame()).passed(&delivered(&last, here).frame(), &[]);
        // Others go where the slot leads now.
        assert_eq!(kernel.run_xdp(&last.ports(SOURCE + 1, PORT).frame()).0, Verdict::Transmit);
    }
}

#[test]
fn a_client_rejects_its_backends_stale_connection() {
    let (here, there) = (At::Pod(1), At::Peer);
    let mut kernel = Kernel::owning(&held(everywhere(&[there])));
    // The slot has a history, so most segments without a record might be elsewhere.
    kernel.apply(&held(everywhere(&[here])));
    for v6 in FAMILIES {
        kernel.xdp(&syn(v6).frame()).passed(&delivered(&syn(v6), here).frame(), &[]);
        kernel.run_egress(&answer(&delivered(&syn(v6), here), ACK).frame());
        let reset = Packet::tcp(v6, (SOURCE, PORT), RST, b"");
        kernel.xdp(&reset.frame()).passed(&delivered(&reset, here).frame(), &[]);
        kernel.xdp(&syn(v6).frame()).passed(&delivered(&syn(v6), here).frame(), &[]);
    }
}

#[test]
fn flood_of_first_packets_evicts_no_flow() {
    let at = At::Pod(1);
    let mut kernel = Kernel::owning(&held(everywhere(&[at])));
    for v6 in FAMILIES {
        establish(&mut kernel, v6, at);
        for source in 1..20_000 {
            if source != SOURCE {
                kernel.run_xdp(&Packet::tcp(v6, (source, PORT), SYN, b"").frame());
                kernel.run_xdp(&Packet::udp(v6, (source, PORT), b"").frame());
            }
        }
        let more = ack(v6, 5);
        kernel.xdp(&more.frame()).passed(&delivered(&more, at).frame(), &[]);
        let reply = answer(&delivered(&more, at), ACK);
        let expected = reply.clone().between(vip(v6), client(v6)).ports(PORT, SOURCE);
        kernel.egress(&reply.frame()).passed(&expected.frame(), &[]);
        assert_eq!(kernel.flows(v6).0, 1);
    }
}

fn udp(v6: bool) -> Packet {
    Packet::udp(v6, (SOURCE, PORT), b"question")
}

#[test]
fn a_udp_flow_is_confirmed_by_a_reply_and_expires_when_idle() {
    let (first, second) = (At::Pod(1), At::Pod(2));
    let mut kernel = Kernel::owning(&held(everywhere(&[first])));
    for v6 in FAMILIES {
        kernel.apply(&held(everywhere(&[first])));
        kernel.set_clock(1000);
        let got = delivered(&udp(v6), first);
        for _ in 0..2 {
            kernel.xdp(&udp(v6).frame()).passed(&got.frame(), &[]);
            assert_eq!(kernel.flows(v6), (0, 2));
        }
        kernel.run_egress(&answer(&got, 0).frame());
        kernel.xdp(&udp(v6).frame()).passed(&got.frame(), &[]);
        assert_eq!(kernel.flows(v6), (1, 0));
        // New flows go to another backend; traffic in either direction keeps this one alive.
        let mut both = everywhere(&[first, second]);
        for (port, frontend) in &mut both {
            let old = first.address(port.0.is_ipv6());
            frontend.backends.get_mut(&old).expect("backend").weight = 0;
        }
        kernel.apply(&held(both));
        kernel.set_clock(1120);
        kernel.xdp(&udp(v6).frame()).passed(&got.frame(), &[]);
        kernel.set_clock(1240);
        kernel.run_egress(&answer(&got, 0).frame());
        kernel.set_clock(1360);
        kernel.xdp(&udp(v6).frame()).passed(&got.frame(), &[]);
        kernel.set_clock(1481);
        let moved = delivered(&udp(v6), second);
        kernel.xdp(&udp(v6).frame()).passed(&moved.frame(), &[]);
        assert_eq!(kernel.flows(v6), (0, 2));
    }
}

#[test]
fn one_client_port_reaches_one_backend_through_two_frontends() {
    let at = At::Pod(1);
    let ports = everywhere(&[at]).into_iter().flat_map(|((ip, port, protocol), frontend)| {
        [port, 81].map(|port| ((ip, port, protocol), frontend.clone()))
    });
    let mut kernel = Kernel::owning(&held(ports.collect()));
    for v6 in FAMILIES {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let request = |port| match protocol {
                Protocol::Tcp => Packet::tcp(v6, (SOURCE, port), SYN, b""),
                _ => Packet::udp(v6, (SOURCE, port), b"question"),
            };
            kernel.xdp(&request(PORT).frame()).passed(&delivered(&request(PORT), at).frame(), &[]);
            let other = request(81);
            let (verdict, out) = kernel.run_xdp(&other.frame());
            assert_eq!(verdict, Verdict::Pass);
            let header = if v6 { 54 } else { 34 };
            let changed = u16::from_be_bytes([out[header], out[header + 1]]);
            assert!(changed != SOURCE && changed >= 1024, "{changed}");
            let got = delivered(&other, at).ports(changed, TARGET);
            assert_eq!(out, got.frame());
            // A flow keeps its remapped port.
            kernel.xdp(&other.frame()).passed(&got.frame(), &[]);
            for (request, got) in [(request(PORT), delivered(&request(PORT), at)), (other, got)] {
                let reply = answer(&got, SYN | ACK);
                let expected =
                    reply.clone().between(vip(v6), client(v6)).ports(request.ports.1, SOURCE);
                kernel.egress(&reply.frame()).passed(&expected.frame(), &[]);
            }
        }
    }
    assert_eq!(kernel.counts().get(&Reason::PortChanged), Some(&4));
}

/// Connects to a single-backend `port` of the VIP. Returns the client port that the backend sees, or `None` on
/// failure.
fn connect(kernel: &mut Kernel, v6: bool, port: u16) -> Option<u16> {
    let at = At::Pod(1);
    let client = |flags| Packet::tcp(v6, (SOURCE, port), flags, b"");
    let (verdict, out) = kernel.run_xdp(&client(SYN).frame());
    if verdict == Verdict::Drop {
        return None;
    }
    let header = if v6 { 54 } else { 34 };
    let known = u16::from_be_bytes([out[header], out[header + 1]]);
    let got = |flags| delivered(&client(flags), at).ports(known, TARGET);
    assert_eq!((verdict, out), (Verdict::Pass, got(SYN).frame()));
    kernel.run_egress(&answer(&got(SYN), SYN | ACK).frame());
    let segment = ack(v6, BACKEND_ISN.wrapping_add(1)).segment;
    kernel.run_xdp(&Packet { segment, ..client(ACK) }.frame());
    Some(known)
}

/// Closes the connection from both sides.
fn close(kernel: &mut Kernel, v6: bool, port: u16, known: u16) {
    let client = Packet::tcp(v6, (SOURCE, port), FIN | ACK, b"");
    let got = delivered(&client, At::Pod(1)).ports(known, TARGET);
    kernel.xdp(&client.frame()).passed(&got.frame(), &[]);
    kernel.run_egress(&answer(&got, FIN | ACK).frame());
}

#[test]
fn a_client_port_is_free_again_once_its_connection_has_ended() {
    const FRONTENDS: std::ops::Range<u16> = 80..LAST;
    const LAST: u16 = 95;
    for v6 in FAMILIES {
        let everywhere = everywhere(&[At::Pod(1)]);
        let frontend = &everywhere[&(vip(v6), PORT, Protocol::Tcp)];
        let of = |port| ((vip(v6), port, Protocol::Tcp), frontend.clone());
        let mut kernel = Kernel::owning(&held((80..=LAST).map(of).collect()));
        let mut now = 1000;
        kernel.set_clock(now);
        let ports: Vec<_> = FRONTENDS
            .map(|port| (port, connect(&mut kernel, v6, port).expect("another port")))
            .collect();
        let different: BTreeSet<_> = ports.iter().map(|(_, known)| known).collect();
        assert_eq!(different.len(), ports.len());
        for (port, known) in ports {
            close(&mut kernel, v6, port, known);
        }
        for port in FRONTENDS {
            now += 3;
            kernel.set_clock(now);
            let known =
                connect(&mut kernel, v6, port).expect("a port of a connection that is over");
            close(&mut kernel, v6, port, known);
        }
        // The tuple is free again after the minute of `TIME_WAIT`.
        kernel.set_clock(now + 61);
        assert_eq!(connect(&mut kernel, v6, LAST), Some(SOURCE));
    }
}

fn with_timeout(plane: DataPlane, timeout: Duration) -> DataPlane {
    DataPlane { drain_timeout: Some(timeout), ..plane }
}

#[test]
fn flows_of_a_backend_that_is_gone_for_too_long_are_reset() {
    let at = At::Pod(1);
    let hour = Duration::from_secs(3600);
    for rest in [vec![], vec![At::Pod(2)]] {
        let mut kernel = Kernel::owning(&with_timeout(held(everywhere(&[at])), Duration::ZERO));
        for v6 in FAMILIES {
            establish(&mut kernel, v6, at);
        }
        kernel.apply(&with_timeout(held(everywhere(&rest)), hour));
        for v6 in FAMILIES {
            let more = ack(v6, 5);
            kernel.xdp(&more.frame()).passed(&delivered(&more, at).frame(), &[]);
        }
        kernel.apply(&with_timeout(held(everywhere(&rest)), Duration::ZERO));
        for v6 in FAMILIES {
            assert_eq!(kernel.flows(v6), (0, 0));
            let outcome = kernel.xdp(&ack(v6, 5).frame());
            assert_eq!(outcome.verdict, Verdict::Transmit);
            assert_eq!(outcome.counted, [(Reason::NoFlowReset, 1)].into());
        }
    }
}

#[test]
fn a_removed_pod_stays_in_the_maps_only_while_it_has_connections() {
    let connected = At::Pod(1);
    let mut kernel = Kernel::owning(&held(everywhere(&[connected])));
    for v6 in FAMILIES {
        establish(&mut kernel, v6, connected);
    }

    for generation in 1..=40 {
        let pods: Vec<_> = (0..10).map(|pod| At::Pod(10 * generation + pod)).collect();
        kernel.apply(&held(everywhere(&pods)));
    }

    let addresses = kernel.object.maps.vips.keys().count();
    assert!(addresses < 200, "{addresses} of 800 addresses remain");
    for v6 in FAMILIES {
        let more = ack(v6, 5);
        let received = delivered(&more, connected);
        kernel.xdp(&more.frame()).passed(&received.frame(), &[]);

        let (_, reply) = kernel.run_egress(&answer(&received, ACK).frame());
        assert_eq!(reply, answer(&more, ACK).frame());
    }
}

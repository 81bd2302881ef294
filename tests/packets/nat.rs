//! Tests NAT to agentless hosts and to backends on their client's host.

use kube_vip::dataplane::Link;
use kube_vip::plan::DataPlane;
use kube_vip::view::Mac;
use kube_vip_common::event::CLIENT_ELSEWHERE;
use kube_vip_common::frontend::Protocol;
use kube_vip_common::nat::idle;
use kube_vip_common::stats::{Reason, Traffic};
use std::sync::Arc;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

pub(super) const FAMILIES: [bool; 2] = [false, true];
pub(super) const SOURCE: u16 = 40000;
pub(super) const SERVER: At = At::Plain(9);
pub(super) const MARK: u8 = 240;

/// A configuration in which this host owns the VIPs.
pub(super) fn owner(backends: &[At]) -> DataPlane {
    held(everywhere(backends))
}

pub(super) fn kernel() -> Kernel {
    let mut kernel = Kernel::owning(&owner(&[SERVER]));
    kernel.set_clock(1000);
    kernel
}

pub(super) fn tcp_from(v6: bool, source: u16, flags: u8, data: &[u8]) -> Packet {
    Packet::tcp(v6, (source, PORT), flags, data)
}

/// The client's packet after NAT, with `port` as its source port.
pub(super) fn after_nat(packet: &Packet, port: u16) -> Packet {
    let v6 = packet.source.is_ipv6();
    let server = SERVER.address(v6);
    let packet = packet.clone().link(HOST, PLAIN).between(vip(v6), server.ip());
    packet.ports(port, server.port()).ttl(63)
}

/// The backend's reply to NAT port `port`.
pub(super) fn answer(packet: Packet, port: u16) -> Packet {
    let v6 = packet.source.is_ipv6();
    let server = SERVER.address(v6);
    packet.link(PLAIN, HOST).between(server.ip(), vip(v6)).ports(server.port(), port)
}

/// The backend's reply after reverse NAT.
pub(super) fn after_reverse_nat(answer: &Packet, source: u16) -> Packet {
    let v6 = answer.source.is_ipv6();
    let packet = answer.clone().link(HOST, CLIENT).between(vip(v6), client(v6));
    packet.ports(PORT, source).ttl(63)
}

/// Opens a TCP connection from port `source` and returns its NAT port.
#[track_caller]
pub(super) fn open(kernel: &mut Kernel, v6: bool, source: u16) -> u16 {
    let syn = tcp_from(v6, source, SYN, b"");
    let (verdict, out) = kernel.run_xdp(&syn.frame());
    assert_eq!(verdict, Verdict::Transmit);
    let at = if v6 { 54 } else { 34 };
    let port = u16::from_be_bytes([out[at], out[at + 1]]);
    assert_eq!(out, after_nat(&syn, port).frame());
    port
}

/// The rest of the handshake.
#[track_caller]
fn establish(kernel: &mut Kernel, v6: bool, source: u16, port: u16) {
    let syn_ack = answer(tcp_from(v6, source, SYN | ACK, b""), port);
    kernel.xdp(&syn_ack.frame()).transmitted(&after_reverse_nat(&syn_ack, source).frame(), &[]);
    let ack = tcp_from(v6, source, ACK, b"");
    kernel.xdp(&ack.frame()).transmitted(&after_nat(&ack, port).frame(), &[]);
}

/// Whether a connection from that port is translated as before.
fn is_still_translated(kernel: &mut Kernel, v6: bool, source: u16, port: u16) -> bool {
    let data = tcp_from(v6, source, ACK, b"more");
    kernel.run_xdp(&data.frame()) == (Verdict::Transmit, after_nat(&data, port).frame())
}

#[test]
fn tcp_is_translated_in_both_directions() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        let there_and_back = [
            (false, SYN, &b""[..]),
            (true, SYN | ACK, b""),
            (false, ACK, b""),
            (false, ACK, b"odd"),
            (true, ACK, &[0xff; 1400]),
            (true, FIN | ACK, b""),
            (false, ACK, &[0xab; 1399]),
            (false, FIN | ACK, b"x"),
            (true, ACK, b""),
            (true, RST, b""),
        ];
        for (reply, flags, data) in there_and_back {
            let packet = tcp_from(v6, SOURCE, flags, data);
            let (packet, expected) = if reply {
                let packet = answer(packet, SOURCE);
                (packet.clone(), after_reverse_nat(&packet, SOURCE))
            } else {
                (packet.clone(), after_nat(&packet, SOURCE))
            };
            kernel.xdp(&packet.frame()).transmitted(&expected.frame(), &[]);
        }
        let traffic = kernel.backend(Protocol::Tcp, SERVER.address(v6));
        assert_eq!((traffic.sent.packets, traffic.replies.packets), (5, 5));
    }
}

#[test]
fn udp_is_translated_in_both_directions() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        let mut bytes = 0;
        for (n, data) in [&b""[..], b"x", &[0xff; 1400]].into_iter().enumerate() {
            let query = Packet::udp(v6, (SOURCE, PORT), data);
            bytes += query.frame().len() as u64;
            kernel.xdp(&query.frame()).transmitted(&after_nat(&query, SOURCE).frame(), &[]);
            let reply = answer(Packet::udp(v6, (0, 0), data), SOURCE);
            kernel.xdp(&reply.frame()).transmitted(&after_reverse_nat(&reply, SOURCE).frame(), &[]);
            let sent = Traffic { packets: n as u64 + 1, bytes };
            assert_eq!(kernel.backend(Protocol::Udp, SERVER.address(v6)).sent, sent);
        }
    }
}

#[test]
fn zero_and_absent_checksums() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        // Sweep the checksum range by varying the last two bytes.
        for word in (0..=u16::MAX).step_by(if v6 { 257 } else { 85 }) {
            let query = Packet::udp(v6, (SOURCE, PORT), &word.to_be_bytes());
            let out = kernel.run_xdp(&query.frame());
            assert_eq!(out, (Verdict::Transmit, after_nat(&query, SOURCE).frame()), "{word}");
        }
    }
    let query = Packet::new(false, Segment::Udp { checked: false }, (SOURCE, PORT), b"x");
    kernel.xdp(&query.frame()).transmitted(&after_nat(&query, SOURCE).frame(), &[]);
}

#[test]
fn ip_options_are_kept() {
    let mut kernel = kernel();
    for words in 1..=10 {
        let syn = tcp_from(false, SOURCE, SYN, b"").options(&vec![1; words * 4]);
        kernel.xdp(&syn.frame()).transmitted(&after_nat(&syn, SOURCE).frame(), &[]);
        let reply = answer(tcp_from(false, SOURCE, SYN | ACK, b""), SOURCE);
        let reply = reply.options(&vec![1; words * 4]);
        kernel.xdp(&reply.frame()).transmitted(&after_reverse_nat(&reply, SOURCE).frame(), &[]);
    }
}

#[test]
fn ttl_is_decremented_and_ends_at_one() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        // New flows and known ones.
        for _ in 0..2 {
            for ttl in [0, 1] {
                let syn = tcp_from(v6, SOURCE, SYN, b"").ttl(ttl);
                kernel.xdp(&syn.frame()).dropped(&[Reason::NatTtlExceeded]);
            }
            for (ttl, expected) in
                [(2, 1), (64, 63), (239, 238), (240, 64), (247, 64), (248, 64), (255, 254)]
            {
                let syn = tcp_from(v6, SOURCE, SYN, b"").ttl(ttl);
                let expected = after_nat(&syn, SOURCE).ttl(expected);
                kernel.xdp(&syn.frame()).transmitted(&expected.frame(), &[]);
            }
            let reply = answer(tcp_from(v6, SOURCE, SYN | ACK, b""), SOURCE);
            kernel.xdp(&reply.clone().ttl(1).frame()).dropped(&[Reason::NatTtlExceeded]);
            let expected = after_reverse_nat(&reply, SOURCE).ttl(1);
            kernel.xdp(&reply.ttl(2).frame()).transmitted(&expected.frame(), &[]);
        }
    }
}

#[test]
fn active_flows_do_not_expire() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        kernel.set_clock(1000);
        let port = open(&mut kernel, v6, SOURCE);
        let query = Packet::udp(v6, (SOURCE, PORT), b"").frame();
        assert_eq!(kernel.run_xdp(&query).0, Verdict::Transmit);
        for turn in 1..10 {
            kernel.set_clock(1000 + turn * idle::UDP_UNANSWERED);
            if turn % 2 == 0 {
                let reply = answer(Packet::udp(v6, (0, 0), b""), SOURCE);
                kernel
                    .xdp(&reply.frame())
                    .transmitted(&after_reverse_nat(&reply, SOURCE).frame(), &[]);
            } else {
                assert_eq!(kernel.run_xdp(&query).0, Verdict::Transmit);
            }
            let syn = tcp_from(v6, SOURCE, SYN, b"");
            kernel.xdp(&syn.frame()).transmitted(&after_nat(&syn, port).frame(), &[]);
        }
    }
}

#[test]
fn a_syn_replaces_only_a_closed_connection() {
    let mut kernel = kernel();
    let fins = |kernel: &mut Kernel, v6, port| {
        let fin = tcp_from(v6, SOURCE, FIN | ACK, b"");
        kernel.run_xdp(&fin.frame());
        kernel.run_xdp(&answer(fin, port).frame());
    };
    for v6 in FAMILIES {
        kernel.apply(&owner(&[SERVER]));
        let port = open(&mut kernel, v6, SOURCE);
        establish(&mut kernel, v6, SOURCE, port);
        // An open connection keeps its backend after the table changes.
        kernel.apply(&owner(&[At::Plain(10)]));
        let syn = tcp_from(v6, SOURCE, SYN, b"");
        assert!(is_still_translated(&mut kernel, v6, SOURCE, port));
        fins(&mut kernel, v6, port);
        let new = after_nat(&syn, SOURCE).between(vip(v6), At::Plain(10).address(v6).ip());
        kernel.xdp(&syn.frame()).transmitted(&new.frame(), &[]);
        // Late segments from the old backend pass to the kernel.
        let late = answer(tcp_from(v6, SOURCE, ACK, b""), port).frame();
        kernel.xdp(&late).passed(&late, &[Reason::PassedUp]);
    }
}

#[test]
fn connections_stay_with_a_server_that_was_removed() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        kernel.apply(&owner(&[SERVER]));
        let port = open(&mut kernel, v6, SOURCE);
        establish(&mut kernel, v6, SOURCE, port);
        let query = Packet::udp(v6, (SOURCE, PORT), b"");
        kernel.xdp(&query.frame()).transmitted(&after_nat(&query, SOURCE).frame(), &[]);

        kernel.apply(&owner(&[At::Plain(10)]));
        assert!(is_still_translated(&mut kernel, v6, SOURCE, port));
        // UDP has no teardown, so the flow moves.
        let moved = after_nat(&query, SOURCE).between(vip(v6), At::Plain(10).address(v6).ip());
        kernel.xdp(&query.frame()).transmitted(&moved.frame(), &[]);
    }
}

#[test]
fn an_idle_udp_flow_is_balanced_again() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        kernel.set_clock(1000);
        kernel.apply(&owner(&[SERVER]));
        let query = Packet::udp(v6, (SOURCE, PORT), b"");
        kernel.xdp(&query.frame()).transmitted(&after_nat(&query, SOURCE).frame(), &[]);
        // The backend remains, but gets no new flows.
        let mut desired = owner(&[SERVER, At::Plain(10)]);
        for frontend in desired.frontends.values_mut().map(Arc::make_mut) {
            let v6 = frontend.backends.keys().any(std::net::SocketAddr::is_ipv6);
            frontend.backends.get_mut(&SERVER.address(v6)).expect("backend").weight = 0;
        }
        kernel.apply(&desired);
        kernel.xdp(&query.frame()).transmitted(&after_nat(&query, SOURCE).frame(), &[]);
        kernel.set_clock(1001 + idle::UDP_UNANSWERED);
        let moved = after_nat(&query, SOURCE).between(vip(v6), At::Plain(10).address(v6).ip());
        kernel.xdp(&query.frame()).transmitted(&moved.frame(), &[]);
    }
}

#[test]
fn non_owners_forward_nat_packets_to_the_owner() {
    let mut kernel = Kernel::new(&elsewhere(everywhere(&[SERVER])));
    for v6 in FAMILIES {
        for packet in [tcp_from(v6, SOURCE, SYN, b""), Packet::udp(v6, (SOURCE, PORT), b"x")] {
            let expected = packet.clone().ttl(MARK).link(HOST, PEER);
            kernel.xdp(&packet.frame()).transmitted(&expected.frame(), &[]);
            // Drop it if it comes from an agent; otherwise two hosts that each consider the other the owner would
            // loop it.
            let handed = packet.clone().link(PEER, HOST).ttl(MARK);
            kernel.xdp(&handed.frame()).dropped(&[Reason::NatNotOwner]);
            let flooded = packet.link(CLIENT, STRANGER).frame();
            kernel.xdp(&flooded).dropped(&[Reason::Flooded]);
        }
        let ack = tcp_from(v6, SOURCE, ACK, b"").frame();
        assert!(kernel.xdp(&ack).counted.contains_key(&Reason::NoFlowReset));
    }
    let mut kernel = Kernel::new(&nowhere(everywhere(&[SERVER])));
    for v6 in FAMILIES {
        kernel.xdp(&tcp_from(v6, SOURCE, SYN, b"").frame()).dropped(&[Reason::NatNoOwner]);
    }
}

#[test]
fn the_owner_translates_forwarded_packets() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        let handed = |packet: Packet| packet.link(PEER, HOST).ttl(MARK);
        let syn = tcp_from(v6, SOURCE, SYN, b"");
        let translated = after_nat(&syn, SOURCE).ttl(64);
        kernel.xdp(&handed(syn.clone()).frame()).transmitted(&translated.frame(), &[]);
        // The client's MAC address is known only after a packet arrives directly from it.
        let syn_ack = answer(tcp_from(v6, SOURCE, SYN | ACK, b""), SOURCE);
        kernel.xdp(&syn_ack.frame()).dropped(&[Reason::NatClientUnknown]);
        kernel.set_clock(1001);
        kernel.xdp(&syn.frame()).transmitted(&after_nat(&syn, SOURCE).frame(), &[]);
        kernel.xdp(&syn_ack.frame()).transmitted(&after_reverse_nat(&syn_ack, SOURCE).frame(), &[]);
        kernel.set_clock(1002);
        let ack = tcp_from(v6, SOURCE, ACK, b"");
        let translated = after_nat(&ack, SOURCE).ttl(64);
        kernel.xdp(&handed(ack.clone()).frame()).transmitted(&translated.frame(), &[]);
        kernel.xdp(&syn_ack.frame()).transmitted(&after_reverse_nat(&syn_ack, SOURCE).frame(), &[]);
    }
}

#[test]
fn a_servers_new_mac_is_learnt_but_a_clients_needs_the_agent() {
    const NEW: Mac = Mac([2, 0, 0, 0, 0, 0x77]);
    let mut kernel = kernel();
    let records = kernel.records();
    for v6 in FAMILIES {
        kernel.set_clock(1000);
        kernel.apply(&owner(&[SERVER]));
        let port = open(&mut kernel, v6, SOURCE);
        let mut desired = owner(&[SERVER]);
        desired.hops.insert(PLAIN_HOP.to_owned(), plain_hop(NEW, IFINDEX));
        kernel.apply(&desired);
        kernel.set_clock(1001);
        let syn = tcp_from(v6, SOURCE, SYN, b"").link(STRANGER, HOST);
        kernel.run_xdp(&syn.frame());
        kernel.xdp(&syn.frame()).transmitted(&after_nat(&syn, port).link(HOST, NEW).frame(), &[]);
        let syn_ack = answer(tcp_from(v6, SOURCE, SYN | ACK, b""), port);
        // That packet could be spoofed, so the next hop is unchanged.
        let expected = after_reverse_nat(&syn_ack, SOURCE);
        kernel.xdp(&syn_ack.frame()).transmitted(&expected.frame(), &[]);
        // The agent updates the next hop from the neighbour table; repeating the update changes nothing.
        let link = Link { interface: IFINDEX, there: STRANGER, own: HOST };
        for moved in [1, 0] {
            let ways = [(client(v6), (link, false))].into();
            assert_eq!(records.lead_back(&ways).expect("written"), moved);
        }
        kernel.xdp(&syn_ack.frame()).transmitted(&expected.link(HOST, STRANGER).frame(), &[]);
        // A router's next hop applies to all clients behind it.
        let router = Link { there: ROUTER, ..link };
        let ways = [(client(v6), (router, true))].into();
        assert_eq!(records.lead_back(&ways).expect("written"), 1);
    }
}

#[test]
fn a_moved_client_is_reported_although_a_reply_came_first_in_that_second() {
    for v6 in FAMILIES {
        // Events are rate-limited, so each IP version gets its own maps.
        let mut kernel = kernel();
        let port = open(&mut kernel, v6, SOURCE);
        establish(&mut kernel, v6, SOURCE, port);
        kernel.set_clock(1001);
        let reply = answer(tcp_from(v6, SOURCE, ACK, b"again"), port);
        kernel.xdp(&reply.frame()).transmitted(&after_reverse_nat(&reply, SOURCE).frame(), &[]);
        kernel.run_xdp(&tcp_from(v6, SOURCE, ACK, b"again").link(STRANGER, HOST).frame());
        let events = kernel.events();
        let events: Vec<_> = events.iter().map(|it| (it.kind, it.address.to_ip())).collect();
        assert_eq!(events, [(CLIENT_ELSEWHERE, client(v6))]);
    }
}

#[test]
fn flooded_frames_are_not_translated() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        for _ in 0..2 {
            let flooded = tcp_from(v6, SOURCE, SYN, b"").link(CLIENT, STRANGER).frame();
            kernel.xdp(&flooded).dropped(&[Reason::Flooded]);
            open(&mut kernel, v6, SOURCE);
            let reply = answer(tcp_from(v6, SOURCE, SYN | ACK, b""), SOURCE);
            let flooded = reply.link(PLAIN, STRANGER).frame();
            kernel.xdp(&flooded).dropped(&[Reason::Flooded]);
        }
    }
}

#[test]
fn server_on_another_interface() {
    let mut desired = owner(&[SERVER]);
    desired.hops.insert(PLAIN_HOP.to_owned(), plain_hop(PLAIN, IFINDEX + 1));
    let mut kernel = Kernel::owning(&desired);
    for v6 in FAMILIES {
        for flags in [SYN, ACK] {
            let packet = tcp_from(v6, SOURCE, flags, b"");
            let expected = after_nat(&packet, SOURCE).frame();
            kernel.xdp(&packet.frame()).is(Verdict::Redirect, &expected, &[]);
        }
    }
}

#[test]
fn mid_stream_packet_of_an_unknown_connection() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        for flags in [ACK, FIN | ACK, SYN | ACK] {
            let packet = tcp_from(v6, SOURCE, flags, b"").frame();
            assert_eq!(kernel.xdp(&packet).counted, [(Reason::NoFlowReset, 1)].into());
        }
        let reply = answer(tcp_from(v6, SOURCE, ACK, b""), SOURCE).frame();
        kernel.xdp(&reply).passed(&reply, &[Reason::PassedUp]);
    }
}

#[test]
fn replies_are_matched_by_the_whole_tuple() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        let port = open(&mut kernel, v6, SOURCE);
        let reply = answer(tcp_from(v6, SOURCE, SYN | ACK, b""), port);
        let server = SERVER.address(v6);
        for other in [
            reply.clone().ports(server.port() + 1, port),
            reply.clone().ports(server.port(), port + 1),
            reply.clone().between(At::Plain(10).address(v6).ip(), vip(v6)),
            answer(Packet::udp(v6, (0, 0), b""), port),
        ] {
            let frame = other.frame();
            kernel.xdp(&frame).passed(&frame, &[Reason::PassedUp]);
        }
        kernel.xdp(&reply.frame()).transmitted(&after_reverse_nat(&reply, SOURCE).frame(), &[]);
    }
}

#[test]
fn a_nat_flow_stays_nat_when_tables_change() {
    let mut kernel = kernel();
    for v6 in FAMILIES {
        kernel.apply(&owner(&[SERVER]));
        let port = open(&mut kernel, v6, SOURCE);
        establish(&mut kernel, v6, SOURCE, port);
        // The NAT flow survives when its slot moves to a peer, to a local Pod, or to no backend.
        for backends in [&[At::Peer][..], &[At::Pod(1)], &[]] {
            kernel.apply(&owner(backends));
            let data = tcp_from(v6, SOURCE, ACK, b"more");
            let returned = data.clone().link(PEER, HOST).ttl(MARK + 1);
            let expected = after_nat(&data, port).ttl(64);
            kernel.xdp(&returned.frame()).transmitted(&expected.frame(), &[]);
            if backends != [At::Peer] {
                assert!(is_still_translated(&mut kernel, v6, SOURCE, port));
            }
            let reply = answer(tcp_from(v6, SOURCE, ACK, b"data"), port);
            kernel.xdp(&reply.frame()).transmitted(&after_reverse_nat(&reply, SOURCE).frame(), &[]);
        }
    }
}

#[test]
fn a_flow_keeps_its_next_hop_when_another_server_gets_its_backends_id() {
    for v6 in FAMILIES {
        let mut kernel = kernel();
        let port = open(&mut kernel, v6, SOURCE);
        establish(&mut kernel, v6, SOURCE, port);

        kernel.apply(&owner(&[]));
        let mut desired = owner(&[At::Plain(10)]);
        desired.hops.insert(PLAIN_HOP.to_owned(), plain_hop(STRANGER, IFINDEX));
        kernel.apply(&desired);

        for second in [1001, 1002] {
            kernel.set_clock(second);
            assert!(is_still_translated(&mut kernel, v6, SOURCE, port));
        }
    }
}

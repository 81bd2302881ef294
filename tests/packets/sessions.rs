//! Tests that UDP sessions keep their backend when their slot moves, and end when it leaves their frontend.

use std::time::{Duration, Instant};

use kube_vip::dataplane::{Flow, Recorded, Records};
use kube_vip::plan::DataPlane;
use kube_vip::view::Mac;
use kube_vip_common::frontend::Protocol;
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

const FAMILIES: [bool; 2] = [false, true];
const SOURCE: u16 = 40000;
const THIRD: Mac = Mac([2, 0, 0, 0, 0, 3]);
const HERE: At = At::Pod(1);
const THERE: At = At::On("third", 9);
const VISIT: &[Reason] = &[Reason::SecondChance];

/// Three hosts. All slots lead to the last of `backends`, and the others drain.
fn moved(backends: &[At]) -> DataPlane {
    let mut frontends = everywhere(backends);
    for (port, frontend) in &mut frontends {
        let serving = backends[backends.len() - 1].address(port.0.is_ipv6());
        for (address, backend) in &mut frontend.backends {
            backend.weight = (*address == serving).into();
        }
    }

    let mut desired = held(frontends);
    let addresses = [[10, 0, 0, 33].into(), [0xfd00, 0, 0, 0, 0, 0, 0, 33].into()];
    desired.nodes.insert("third".to_owned(), node(false, THIRD, addresses));
    desired.replicates = true;
    desired
}

/// A host whose slots have led to each of `backends` in turn.
fn after_moves(backends: &[At]) -> Kernel {
    let mut kernel = Kernel::owning(&moved(&backends[..1]));
    for count in 2..=backends.len() {
        kernel.apply(&moved(&backends[..count]));
    }
    kernel.set_clock(Records::now());
    kernel
}

fn datagram(v6: bool) -> Packet {
    Packet::udp(v6, (SOURCE, PORT), b"hello")
}

fn from(v6: bool, peer: Mac, position: u8) -> Vec<u8> {
    datagram(v6).link(peer, HOST).ttl(240 + position).frame()
}

fn to(v6: bool, peer: Mac, position: u8) -> Vec<u8> {
    datagram(v6).link(HOST, peer).ttl(240 + position).frame()
}

fn delivered(v6: bool, at: At) -> Packet {
    datagram(v6).between(client(v6), at.address(v6).ip()).ports(SOURCE, TARGET)
}

#[test]
fn an_unknown_datagram_visits_two_previous_hosts_and_then_starts_a_flow() {
    let mut kernel = after_moves(&[THERE, At::Peer, HERE]);
    for v6 in FAMILIES {
        kernel.xdp(&datagram(v6).frame()).transmitted(&to(v6, PEER, 3), VISIT);
        kernel.xdp(&from(v6, PEER, 2)).transmitted(&to(v6, THIRD, 6), VISIT);

        let first = delivered(v6, HERE).link(THIRD, HOST).ttl(16).frame();
        kernel.xdp(&from(v6, THIRD, 5)).passed(&first, &[Reason::DeliveredForPeer]);
        kernel.xdp(&datagram(v6).frame()).passed(&delivered(v6, HERE).frame(), &[]);
    }
}

#[test]
fn a_visited_host_returns_an_unknown_datagram_with_all_its_fragments() {
    let mut kernel = after_moves(&[HERE, At::Peer]);
    for v6 in FAMILIES {
        kernel.xdp(&from(v6, PEER, 3)).transmitted(&to(v6, PEER, 2), VISIT);
        kernel.xdp(&from(v6, THIRD, 6)).transmitted(&to(v6, THIRD, 5), VISIT);
        assert_eq!(kernel.flows(v6), (0, 0));
    }

    let visitor = datagram(false).link(PEER, HOST).ttl(243);
    kernel.run_xdp(&visitor.clone().fragment(MF).frame());
    let last = visitor.fragment(100);
    let returned = last.clone().link(HOST, PEER).ttl(242).frame();
    kernel.xdp(&last.frame()).transmitted(&returned, &[Reason::FragmentFollowed]);
    kernel.xdp(&last.ttl(242).frame()).dropped(&[Reason::BackToSender]);
}

#[test]
fn hosts_that_route_packets_back_to_the_owner_cause_no_loop() {
    const HOP_LIMIT_OFFSET: usize = 14 + 7;

    for backends in [&[THERE, At::Peer, HERE][..], &[THERE, At::Peer]] {
        let mut kernel = after_moves(backends);
        for ttl in [64, 240, 241, 242, 243, 244, 245, 246, 247] {
            let ports = (SOURCE + u16::from(ttl), PORT);
            for packet in [Packet::udp(true, ports, b""), Packet::tcp(true, ports, ACK, b"")] {
                let mut frame = packet.link(THIRD, HOST).ttl(ttl).frame();
                for round in 0.. {
                    assert!(round < 10, "a packet that came with TTL {ttl} circles");

                    let outcome = kernel.xdp(&frame);
                    if outcome.verdict != Verdict::Transmit {
                        break;
                    }
                    frame = outcome.frame;
                    frame[..12].rotate_left(6);
                    frame[HOP_LIMIT_OFFSET] -= 1;
                }
            }
        }
    }
}

#[test]
fn a_packet_that_keeps_returning_from_the_router_is_dropped() {
    let mut kernel = after_moves(&[At::Peer]);
    for v6 in FAMILIES {
        for ttl in [230, 238, 242] {
            let circling = datagram(v6).ttl(ttl).frame();
            let start = Instant::now();
            while kernel.run_xdp(&circling).0 != Verdict::Drop {
                assert!(start.elapsed() < Duration::from_secs(10), "TTL {ttl} circles");
            }

            // A distant client has the same TTL, but its packets differ.
            for number in 0..100 {
                let frame = Packet::udp(v6, (SOURCE, PORT), &[ttl, number]).ttl(ttl).frame();
                assert_eq!(kernel.xdp(&frame).verdict, Verdict::Transmit);
            }
        }
    }
}

#[test]
fn a_host_without_a_backend_is_not_visited() {
    let mut kernel = after_moves(&[At::Peer, HERE]);
    kernel.apply(&moved(&[HERE]));
    for v6 in FAMILIES {
        kernel.xdp(&datagram(v6).frame()).passed(&delivered(v6, HERE).frame(), &[]);
    }
}

#[test]
fn a_datagram_for_nat_visits_only_the_last_host_of_its_slot() {
    const TRANSLATED: At = At::Plain(50);

    let mut kernel = after_moves(&[At::Peer, TRANSLATED]);
    for v6 in FAMILIES {
        kernel.xdp(&datagram(v6).frame()).transmitted(&to(v6, PEER, 4), VISIT);
    }

    // The peer's backend has drained since the change before the last, and must get no new flow.
    let mut kernel = after_moves(&[At::Peer, HERE, TRANSLATED]);
    for v6 in FAMILIES {
        let (_, frame) = kernel.run_xdp(&datagram(v6).frame());
        assert_eq!(frame[..6], PLAIN.0);
    }
}

#[test]
fn long_after_a_move_only_reported_sessions_leave() {
    let mut kernel = after_moves(&[At::Peer, HERE]);
    kernel.set_clock(Records::now() + 40);
    let flow = Flow {
        client: (client(true), SOURCE).into(),
        vip: (vip(true), PORT).into(),
        protocol: UDP,
    };
    let peer = kernel.node(&moved(&[HERE]), "peer");
    kernel.records().put_strays(&[Recorded { flow, since: 0 }], peer).unwrap();

    kernel.xdp(&datagram(true).frame()).transmitted(&to(true, PEER, 3), &[Reason::StrayLed]);
    kernel.xdp(&datagram(false).frame()).passed(&delivered(false, HERE).frame(), &[]);

    // The report ends with its host's last backend.
    kernel.apply(&moved(&[HERE]));
    kernel.xdp(&datagram(true).frame()).passed(&delivered(true, HERE).frame(), &[]);
}

#[test]
fn after_a_move_the_owner_forwards_a_session_to_its_reporter() {
    let mut kernel = after_moves(&[At::Peer, THERE]);
    let peer = kernel.node(&moved(&[HERE]), "peer");
    let records = kernel.records();
    for v6 in FAMILIES {
        kernel.xdp(&datagram(v6).frame()).transmitted(&to(v6, THIRD, 0), &[]);

        let client = (client(v6), SOURCE).into();
        let flow = Flow { client, vip: (vip(v6), PORT).into(), protocol: UDP };
        records.put_strays(&[Recorded { flow, since: 0 }], peer).unwrap();
        kernel.xdp(&datagram(v6).frame()).transmitted(&to(v6, PEER, 0), &[Reason::StrayLed]);

        // The reporter has rebooted, and its kernel routes the datagram back.
        let returned = datagram(v6).link(PEER, HOST).ttl(239).frame();
        kernel.xdp(&returned).transmitted(&to(v6, THIRD, 0), &[]);
    }
}

#[test]
fn unanswered_and_translated_sessions_stay_when_their_slot_moves() {
    for (old, new) in [(HERE, At::Peer), (At::Plain(50), At::Peer), (At::Plain(50), HERE)] {
        let mut kernel = after_moves(&[old]);
        let before = FAMILIES.map(|v6| kernel.run_xdp(&datagram(v6).frame()));
        kernel.apply(&moved(&[old, new]));
        assert_eq!(FAMILIES.map(|v6| kernel.run_xdp(&datagram(v6).frame())), before);
    }
}

#[test]
fn a_one_way_stream_becomes_established() {
    let mut kernel = after_moves(&[HERE]);
    for (now, flows) in [(100, (0, 2)), (101, (0, 2)), (102, (1, 0))] {
        kernel.set_clock(now);
        for v6 in FAMILIES {
            kernel.run_xdp(&datagram(v6).frame());
            assert_eq!(kernel.flows(v6), flows);
        }
    }
}

#[test]
fn a_session_ends_when_only_another_frontend_has_its_backend() {
    let green = At::Pod(2);
    for blue in [HERE, At::Plain(50)] {
        for restarts in [false, true] {
            let mut kernel = after_moves(&[blue]);
            let mut frontends = everywhere(&[green]);
            for v6 in FAMILIES {
                kernel.run_xdp(&datagram(v6).frame());
                frontends.insert((vip(v6), PORT + 1, Protocol::Udp), frontend(v6, &[blue]));
            }

            if restarts {
                kernel.begin_anew();
            }
            kernel.apply(&held(frontends));
            for v6 in FAMILIES {
                kernel.xdp(&datagram(v6).frame()).passed(&delivered(v6, green).frame(), &[]);
            }
        }
    }
}

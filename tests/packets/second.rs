//! Tests second-chance forwarding of unknown connections to their slot's previous hosts.

use std::time::Duration;

use kube_vip::boot_time;
use kube_vip::plan::DataPlane;
use kube_vip::view::Mac;
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::halfopen::establish;
use super::kernel::*;

const FAMILIES: [bool; 2] = [false, true];
const SOURCE: u16 = 40000;
const THIRD: Mac = Mac([2, 0, 0, 0, 0, 3]);
const FIRST: u8 = 240;
/// Position of the last hop.
const LAST: u8 = 4;

/// Three hosts, with all slots mapped to `at`.
fn all_at(at: At) -> DataPlane {
    let mut desired = elsewhere(everywhere(&[at]));
    let addresses = [[10, 0, 0, 33].into(), std::net::Ipv6Addr::from(0xfd_u128 << 120 | 33).into()];
    desired.nodes.insert("third".to_owned(), node(false, THIRD, addresses));
    desired
}

const HERE: At = At::Pod(1);
const THERE: At = At::On("third", 9);

fn segment(v6: bool) -> Packet {
    Packet::tcp(v6, (SOURCE, PORT), ACK, b"hello")
}

fn from(packet: Packet, mac: Mac, position: u8) -> Packet {
    packet.link(mac, HOST).ttl(FIRST + position)
}

fn sent(packet: Packet, to: Mac, position: u8) -> Vec<u8> {
    packet.link(HOST, to).ttl(FIRST + position).frame()
}

const SECOND_CHANCE: &[Reason] = &[Reason::SecondChance];

#[test]
fn previous_hosts_are_tried_in_order_before_a_reset() {
    let mut kernel = Kernel::new(&all_at(At::Peer));
    kernel.apply(&all_at(THERE));
    kernel.apply(&all_at(HERE));
    for v6 in FAMILIES {
        let packet = segment(v6);
        // Try the next host in name order; a client's packet starts at the same position as a forwarded one.
        kernel.xdp(&packet.frame()).transmitted(&sent(packet.clone(), PEER, 1), SECOND_CHANCE);
        // Never forward back to the sender.
        for position in 0..LAST {
            for (from_whom, to) in [(PEER, THIRD), (THIRD, PEER)] {
                let forwarded = from(packet.clone(), from_whom, position);
                let expected = sent(packet.clone(), to, position + 1);
                kernel.xdp(&forwarded.frame()).transmitted(&expected, SECOND_CHANCE);
            }
        }
        for position in LAST..8 {
            let outcome = kernel.xdp(&from(packet.clone(), PEER, position).frame());
            assert_eq!(outcome.verdict, Verdict::Pass, "to the port that refuses");
            assert_eq!(outcome.counted, [(Reason::NoFlowReset, 1)].into());
        }
    }
}

#[test]
fn a_restarted_agent_keeps_the_next_hop_to_a_silent_host() {
    let mut kernel = Kernel::new(&all_at(THERE));
    let mut desired = all_at(HERE);
    kernel.apply(&desired);

    let silent = desired.nodes.get_mut("third").unwrap();
    silent.hop4 = None;
    silent.hop6 = None;
    kernel.begin_anew();
    kernel.apply(&desired);
    for v6 in FAMILIES {
        kernel.xdp(&segment(v6).frame()).transmitted(&sent(segment(v6), THIRD, 1), SECOND_CHANCE);
    }
}

#[test]
fn a_segment_without_another_candidate_returns_to_its_sender() {
    let mut kernel = Kernel::new(&all_at(HERE));
    for at in [HERE, At::Peer, HERE] {
        kernel.apply(&all_at(at));
        for v6 in FAMILIES {
            let returned = sent(segment(v6), PEER, LAST - 1);
            for position in [0, 1] {
                let forwarded = from(segment(v6), PEER, position);
                kernel.xdp(&forwarded.frame()).transmitted(&returned, SECOND_CHANCE);
            }
        }
    }
}

#[test]
fn a_host_without_its_agent_resets_no_segment_that_is_passing_through() {
    let mut kernel = Kernel::new(&all_at(HERE));
    let frames = FAMILIES.map(|v6| from(segment(v6), PEER, 2).frame());

    // The agent's last heartbeat comes after the table has settled.
    kernel.set_clock(Duration::from_nanos(boot_time()).as_secs() as u32 + 4);
    for frame in &frames {
        assert_eq!(kernel.xdp(frame).counted, [(Reason::NoFlowReset, 1)].into());
    }

    std::thread::sleep(Duration::from_secs(7));
    for frame in &frames {
        kernel.xdp(frame).dropped(&[Reason::Unsettled]);
    }
}

#[test]
fn known_flows_are_delivered_locally() {
    let mut kernel = Kernel::new(&all_at(At::Peer));
    kernel.apply(&all_at(HERE));
    for v6 in FAMILIES {
        establish(&mut kernel, v6, HERE);
        let packet = segment(v6);
        let target = HERE.address(v6);
        let got = packet.clone().between(client(v6), target.ip()).ports(SOURCE, TARGET);
        kernel.xdp(&packet.frame()).passed(&got.frame(), &[]);
    }
}

#[test]
fn a_host_that_lost_the_slot_keeps_its_flows_and_forwards_unknown_ones() {
    let mut kernel = Kernel::new(&all_at(HERE));
    for v6 in FAMILIES {
        establish(&mut kernel, v6, HERE);
    }
    kernel.apply(&all_at(THERE));
    for v6 in FAMILIES {
        let (known, packet) = (segment(v6), segment(v6).ports(SOURCE + 1, PORT));
        let target = HERE.address(v6);
        let got = known.clone().between(client(v6), target.ip()).ports(SOURCE, TARGET);
        // Straight from the client, and from a host that has an older table.
        kernel.xdp(&known.frame()).passed(&got.frame(), &[]);
        let forwarded = from(known, PEER, 0);
        let delivered = got.link(PEER, HOST).ttl(16).frame();
        kernel.xdp(&forwarded.frame()).passed(&delivered, &[Reason::DeliveredForPeer]);
        // Others go to the table's host: plainly, or on a detour.
        kernel.xdp(&packet.frame()).transmitted(&sent(packet.clone(), THIRD, 0), &[]);
        let forwarded = from(packet.clone(), PEER, 0);
        kernel.xdp(&forwarded.frame()).transmitted(&sent(packet, THIRD, 1), SECOND_CHANCE);
    }
}

#[test]
fn no_reset_is_sent_while_tables_settle() {
    let mut kernel = Kernel::new(&all_at(At::Peer));
    kernel.apply(&all_at(HERE));
    for v6 in FAMILIES {
        let packet = from(segment(v6), PEER, LAST).frame();
        let outcome = kernel.xdp(&packet);
        assert_eq!(outcome.counted, [(Reason::NoFlowReset, 1)].into(), "by a clock that is slow");
    }
    kernel.wind_clock();
    for v6 in FAMILIES {
        for packet in [from(segment(v6), PEER, LAST), from(segment(v6), PEER, 2)] {
            kernel.xdp(&packet.frame()).dropped(&[Reason::Unsettled]);
        }
        // New connections get no second chance.
        let syn = Packet::tcp(v6, (SOURCE, PORT), SYN, b"");
        assert_eq!(kernel.run_xdp(&syn.frame()).0, Verdict::Pass);
    }
}

#[test]
fn an_isolated_host_sends_no_reset() {
    let mut kernel = Kernel::new(&DataPlane { cut_off: true, ..all_at(HERE) });
    let packets = FAMILIES.map(|v6| from(segment(v6), PEER, LAST).frame());
    for packet in &packets {
        kernel.xdp(packet).dropped(&[Reason::Unsettled]);
    }
    kernel.apply(&all_at(HERE));
    for packet in &packets {
        assert_eq!(kernel.xdp(packet).counted, [(Reason::NoFlowReset, 1)].into());
    }
}

#[test]
fn removed_hosts_are_dropped_from_slot_history() {
    let mut kernel = Kernel::new(&all_at(THERE));
    kernel.apply(&all_at(At::Peer));
    kernel.apply(&all_at(HERE));
    let mut without = all_at(HERE);
    without.nodes.remove("third");
    kernel.apply(&without);
    for v6 in FAMILIES {
        let packet = segment(v6);
        kernel.xdp(&packet.frame()).transmitted(&sent(packet.clone(), PEER, 1), SECOND_CHANCE);
        let outcome = kernel.xdp(&from(packet, PEER, 2).frame());
        assert_eq!(outcome.counted, [(Reason::NoFlowReset, 1)].into());
    }
}

#[test]
fn without_history_the_previous_table_is_that_of_the_other_hosts() {
    let mut kernel = Kernel::new(&elsewhere(everywhere(&[At::Peer, HERE])));
    for v6 in FAMILIES {
        let mut counts = [0; 2];
        for source in 1..=200 {
            let packet = segment(v6).ports(source, PORT);
            let outcome = kernel.xdp(&packet.frame());
            assert_eq!(outcome.verdict, Verdict::Transmit);
            // The peer's slots always were the peer's.
            let ours = outcome.counted == [(Reason::SecondChance, 1)].into();
            let position = if ours { 1 } else { 0 };
            assert_eq!(outcome.frame, sent(packet, PEER, position));
            counts[usize::from(ours)] += 1;
        }
        assert!(counts.iter().all(|count| *count > 50), "{counts:?}");
    }
}

#[test]
fn frames_flooded_by_a_switch_are_left_to_their_receiver() {
    let mut kernel = Kernel::new(&all_at(THERE));
    kernel.apply(&all_at(HERE));
    for v6 in FAMILIES {
        let flooded = segment(v6).link(CLIENT, PEER).frame();
        kernel.xdp(&flooded).dropped(&[Reason::Flooded]);
    }
}

#[test]
fn a_new_flow_is_forwarded_to_a_host_with_a_backend() {
    let mut kernel = Kernel::new(&all_at(THERE));
    for v6 in FAMILIES {
        // The peer's table has a backend here, this host's has not.
        let syn = Packet::tcp(v6, (SOURCE, PORT), SYN, b"");
        let datagram = Packet::udp(v6, (SOURCE, PORT), b"");
        for (packet, sender, arrives, leaves) in [
            (&syn, PEER, 0, 1),
            // Return it once to the host in the local table, which may have served the flow until now.
            (&syn, THIRD, 0, LAST),
            // These are the positions of a datagram that returns from a visit.
            (&datagram, PEER, 0, 2),
            (&datagram, THIRD, 2, 5),
        ] {
            let onward = sent(packet.clone(), THIRD, leaves);
            kernel
                .xdp(&from(packet.clone(), sender, arrives).frame())
                .transmitted(&onward, SECOND_CHANCE);
        }

        kernel.xdp(&from(syn.clone(), THIRD, 1).frame()).dropped(&[Reason::Unsettled]);
        for packet in [syn, datagram] {
            for sender in [THIRD, PEER] {
                kernel
                    .xdp(&from(packet.clone(), sender, LAST).frame())
                    .dropped(&[Reason::Unsettled]);
            }
        }
    }
}

#[test]
fn a_draining_backend_accepts_flows_from_a_peer_with_stale_tables() {
    let mut frontends = everywhere(&[THERE, HERE]);
    for ((vip, ..), frontend) in &mut frontends {
        let here = frontend.backends.get_mut(&HERE.address(vip.is_ipv6()));
        here.expect("a backend here").weight = 0;
    }
    let mut desired = all_at(THERE);
    desired.frontends = frontends.into_iter().map(|(port, it)| (port, it.into())).collect();
    let mut kernel = Kernel::new(&desired);
    for v6 in FAMILIES {
        let syn = Packet::tcp(v6, (SOURCE, PORT), SYN, b"");
        let target = HERE.address(v6);
        let got = syn.clone().between(client(v6), target.ip()).ports(SOURCE, target.port());
        let outcome = kernel.xdp(&from(syn.clone(), PEER, 0).frame());
        outcome.passed(&got.link(PEER, HOST).ttl(16).frame(), &[Reason::DeliveredForPeer]);
        // A client's SYN goes to the slot's new host.
        kernel.xdp(&syn.frame()).transmitted(&sent(syn.clone(), THIRD, 0), &[]);
    }
}

#[test]
fn a_closed_flows_record_does_not_capture_a_new_connection() {
    let mut kernel = Kernel::new(&all_at(HERE));
    for v6 in FAMILIES {
        let tcp = |flags| Packet::tcp(v6, (SOURCE, PORT), flags, b"");
        let target = HERE.address(v6);
        let got = |packet: &Packet| {
            let packet = packet.clone().between(client(v6), target.ip());
            packet.ports(SOURCE, TARGET).frame()
        };
        kernel.set_clock(1000);
        establish(&mut kernel, v6, HERE);
        kernel.apply(&all_at(THERE));
        kernel.xdp(&tcp(RST).frame()).passed(&got(&tcp(RST)), &[]);
        // A reset may be forged: the client goes on.
        kernel.set_clock(1002);
        kernel.xdp(&tcp(ACK).frame()).passed(&got(&tcp(ACK)), &[]);
        kernel.set_clock(1009);
        kernel.xdp(&tcp(ACK).frame()).passed(&got(&tcp(ACK)), &[]);
        kernel.xdp(&tcp(RST).frame()).passed(&got(&tcp(RST)), &[]);
        kernel.set_clock(1012);
        kernel.xdp(&tcp(ACK).frame()).transmitted(&sent(tcp(ACK), THIRD, 0), &[]);
        // A new connection goes to the new host.
        kernel.xdp(&tcp(SYN).frame()).transmitted(&sent(tcp(SYN), THIRD, 0), &[]);
        assert_eq!(kernel.flows(v6), (0, 0));
        kernel.apply(&all_at(HERE));
    }
}

#[test]
fn a_stale_local_record_does_not_capture_a_connection_to_another_host() {
    let mut kernel = Kernel::new(&all_at(HERE));
    for v6 in FAMILIES {
        let tcp = |flags| Packet::tcp(v6, (SOURCE, PORT), flags, b"");
        for lost in [None, Some(FIN | ACK)] {
            // The connection's Pod is deleted without closing it.
            establish(&mut kernel, v6, HERE);
            if let Some(flags) = lost {
                kernel.xdp(&tcp(flags).frame());
            }
            kernel.apply(&all_at(THERE));
            // Ports are used again.
            for flags in [SYN, ACK] {
                kernel.xdp(&tcp(flags).frame()).transmitted(&sent(tcp(flags), THIRD, 0), &[]);
            }
            assert_eq!(kernel.flows(v6).0, 0);
            kernel.apply(&all_at(HERE));
        }
    }
}

#[test]
fn an_abandoned_handshake_does_not_divert_a_connection_to_a_previous_host() {
    let mut kernel = Kernel::new(&all_at(HERE));
    kernel.wind_clock();
    for v6 in FAMILIES {
        let tcp = |flags| Packet::tcp(v6, (SOURCE, PORT), flags, b"");
        kernel.apply(&all_at(HERE));
        kernel.run_xdp(&tcp(SYN).frame());

        kernel.apply(&all_at(At::Peer));
        kernel.apply(&all_at(THERE));
        for flags in [SYN, ACK] {
            kernel.xdp(&tcp(flags).frame()).transmitted(&sent(tcp(flags), THIRD, 0), &[]);
        }
    }
}

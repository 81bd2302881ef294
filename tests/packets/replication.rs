//! Tests replicated state: strays (connections on another host whose slot is local) and a previous owner's NAT flows.

use std::net::SocketAddr;

use kube_vip::dataplane::{Flow, Key, Link, Put, Recorded, Translation};
use kube_vip::plan::DataPlane;
use kube_vip::view::Mac;
use kube_vip_common::nat::{ESTABLISHED, REPLIED};
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::halfopen::establish;
use super::kernel::*;
use super::nat::{
    FAMILIES, MARK, SERVER, SOURCE, after_nat, after_reverse_nat, answer, open, owner, tcp_from,
};

const THIRD: Mac = Mac([2, 0, 0, 0, 0, 3]);
/// Position of the last hop.
const LAST: u8 = 4;
const LED: &[Reason] = &[Reason::StrayLed];

/// Three hosts; all slots are local and have no history.
fn here() -> DataPlane {
    let mut desired = elsewhere(everywhere(&[At::Pod(1)]));
    let addresses = [[10, 0, 0, 33].into(), std::net::Ipv6Addr::from(0xfd_u128 << 120 | 33).into()];
    desired.nodes.insert("third".to_owned(), node(false, THIRD, addresses));
    desired
}

fn flow(v6: bool, source: u16) -> Flow {
    let client = SocketAddr::new(client(v6), source);
    Flow { client, vip: SocketAddr::new(vip(v6), PORT), protocol: TCP }
}

pub(crate) fn recorded(v6: bool, since: u32) -> Recorded {
    Recorded { flow: flow(v6, SOURCE), since }
}

fn from(packet: &Packet, mac: Mac, position: u8) -> Vec<u8> {
    packet.clone().link(mac, HOST).ttl(MARK + position).frame()
}

fn sent(packet: &Packet, to: Mac, position: u8) -> Vec<u8> {
    packet.clone().link(HOST, to).ttl(MARK + position).frame()
}

fn refused(kernel: &mut Kernel, frame: &[u8]) {
    let outcome = kernel.xdp(frame);
    assert_eq!(outcome.counted, [(Reason::NoFlowReset, 1)].into());
}

#[test]
fn a_stray_is_forwarded_to_its_host() {
    let desired = here();
    let mut kernel = Kernel::new(&desired);
    let (records, third) = (kernel.records(), kernel.node(&desired, "third"));
    for v6 in FAMILIES {
        let packet = tcp_from(v6, SOURCE, ACK, b"hello");
        refused(&mut kernel, &packet.frame());
        records.put_strays(&[recorded(v6, 0)], third).unwrap();
        kernel.xdp(&packet.frame()).transmitted(&sent(&packet, THIRD, 1), LED);
        for position in 0..LAST {
            let expected = sent(&packet, THIRD, position + 1);
            kernel.xdp(&from(&packet, PEER, position)).transmitted(&expected, LED);
        }
        // Never forward past the last hop or back to the sender.
        refused(&mut kernel, &from(&packet, PEER, LAST));
        refused(&mut kernel, &from(&packet, THIRD, 2));
        // The entry matches only that connection.
        refused(&mut kernel, &tcp_from(v6, SOURCE + 1, ACK, b"hello").frame());
        // A new SYN ignores the stray entry.
        let syn = tcp_from(v6, SOURCE, SYN, b"");
        assert_eq!(kernel.xdp(&syn.frame()).verdict, Verdict::Pass);
    }
}

#[test]
fn a_stray_record_for_an_unknown_host_is_ignored() {
    let mut kernel = Kernel::new(&here());
    let records = kernel.records();
    for v6 in FAMILIES {
        let packet = tcp_from(v6, SOURCE, ACK, b"hello").frame();
        // An unknown node, no node, this host, and out-of-range ids.
        for node in [200, 0, 1, 256, u32::MAX] {
            records.put_strays(&[recorded(v6, 0)], node).unwrap();
            refused(&mut kernel, &packet);
        }
    }
}

#[test]
fn replicated_records_precede_slot_history() {
    let before = elsewhere(everywhere(&[At::Peer]));
    let desired = here();
    let mut kernel = Kernel::new(&before);
    kernel.apply(&desired);
    let (records, third) = (kernel.records(), kernel.node(&desired, "third"));
    for v6 in FAMILIES {
        let packet = tcp_from(v6, SOURCE, ACK, b"hello");
        let by_memory = sent(&packet, PEER, 1);
        kernel.xdp(&packet.frame()).transmitted(&by_memory, &[Reason::SecondChance]);
        records.put_strays(&[recorded(v6, 0)], third).unwrap();
        kernel.xdp(&packet.frame()).transmitted(&sent(&packet, THIRD, 1), LED);
        // That host no longer has the connection.
        let back = from(&packet, THIRD, 1);
        let on = sent(&packet, PEER, 2);
        kernel.xdp(&back).transmitted(&on, &[Reason::SecondChance]);
    }
}

#[test]
fn the_newer_of_two_records_with_the_same_tuple_wins() {
    let desired = here();
    let mut kernel = Kernel::new(&desired);
    let (records, third) = (kernel.records(), kernel.node(&desired, "third"));
    for v6 in FAMILIES {
        let packet = tcp_from(v6, SOURCE, ACK, b"hello");
        kernel.set_clock(1000);
        establish(&mut kernel, v6, At::Pod(1));
        // A half-close does not change the start time.
        kernel.set_clock(1500);
        kernel.run_xdp(&tcp_from(v6, SOURCE, FIN | ACK, b"").frame());
        // Reports of the same age, of unknown age, and of a much older connection.
        for (since, newer) in [(1001, None), (0, None), (900, Some(1000))] {
            let known = records.put_strays(&[recorded(v6, since)], third).unwrap();
            assert_eq!(known.first().map(|it| it.since), newer, "{since}");
            assert_eq!(kernel.flows(v6).0, 1);
        }
        assert_eq!(records.put_strays(&[recorded(v6, 1400)], third).unwrap(), []);
        assert_eq!(kernel.flows(v6).0, 0);
        kernel.xdp(&packet.frame()).transmitted(&sent(&packet, THIRD, 1), LED);
        // Between two peers, the newer connection wins.
        let peer = kernel.node(&desired, "peer");
        let known = records.put_strays(&[recorded(v6, 1300)], peer).unwrap();
        assert_eq!(known, [recorded(v6, 1400)]);
        kernel.xdp(&packet.frame()).transmitted(&sent(&packet, THIRD, 1), LED);
        assert_eq!(records.put_strays(&[recorded(v6, 1450)], peer).unwrap(), []);
        kernel.xdp(&packet.frame()).transmitted(&sent(&packet, PEER, 1), LED);
    }
}

/// A connection that the last owner translated.
fn translation(v6: bool, source: u16, port: u16) -> Translation {
    let link = |there| Some(Link { interface: IFINDEX, there, own: HOST });
    Translation {
        flow: flow(v6, source),
        port,
        server: SERVER.address(v6),
        backend: 1,
        state: REPLIED | ESTABLISHED,
        seen: 900,
        to_client: link(CLIENT),
        to_server: link(PLAIN),
    }
}

fn owning(desired: &DataPlane) -> Kernel {
    let mut kernel = Kernel::owning(desired);
    kernel.set_clock(1000);
    kernel
}

#[test]
fn a_replicated_nat_flow_continues() {
    for first_is_reply in [false, true] {
        let mut kernel = owning(&owner(&[SERVER]));
        let records = kernel.records();
        for v6 in FAMILIES {
            let port = 50000;
            let reported = translation(v6, SOURCE, port);
            assert_eq!(records.put_translation(&reported, true).unwrap(), Put::Written);
            let data = tcp_from(v6, SOURCE, ACK, b"more");
            let reply = answer(tcp_from(v6, SOURCE, ACK, b"and more"), port);
            let ways = [
                (data.frame(), after_nat(&data, port).frame()),
                (reply.frame(), after_reverse_nat(&reply, SOURCE).frame()),
            ];
            let order = if first_is_reply { [1, 0, 1] } else { [0, 1, 0] };
            for way in order {
                kernel.xdp(&ways[way].0).transmitted(&ways[way].1, &[]);
            }
            let key = key_of(v6, SOURCE);
            let known = records.translation(&key).unwrap().expect("both directions");
            assert_eq!((known.seen, known.state), (1000, reported.state));
        }
    }
}

#[test]
fn a_silent_client_is_located_again_when_it_sends() {
    let mut kernel = owning(&owner(&[SERVER]));
    let records = kernel.records();
    for v6 in FAMILIES {
        let unknown = Translation { to_client: None, ..translation(v6, SOURCE, 50000) };
        records.put_translation(&unknown, true).unwrap();
        let reply = answer(tcp_from(v6, SOURCE, ACK, b"and more"), 50000);
        kernel.xdp(&reply.frame()).dropped(&[Reason::NatClientUnknown]);
        let data = tcp_from(v6, SOURCE, ACK, b"");
        kernel.xdp(&data.frame()).transmitted(&after_nat(&data, 50000).frame(), &[]);
        kernel.xdp(&reply.frame()).transmitted(&after_reverse_nat(&reply, SOURCE).frame(), &[]);
    }
}

#[test]
fn a_replicated_nat_port_is_not_allocated_again() {
    let mut kernel = owning(&owner(&[SERVER]));
    let records = kernel.records();
    for v6 in FAMILIES {
        records.put_translation(&translation(v6, SOURCE, SOURCE + 1), true).unwrap();
        assert_ne!(open(&mut kernel, v6, SOURCE + 1), SOURCE + 1, "it would have been the first");
        let data = tcp_from(v6, SOURCE, ACK, b"more");
        kernel.xdp(&data.frame()).transmitted(&after_nat(&data, SOURCE + 1).frame(), &[]);
    }
}

#[test]
fn replication_does_not_overwrite_the_owners_flows() {
    let mut kernel = owning(&owner(&[SERVER]));
    let records = kernel.records();
    for v6 in FAMILIES {
        let port = open(&mut kernel, v6, SOURCE);
        let own = records.translation(&key_of(v6, SOURCE)).unwrap();
        // Conflicts: the same NAT port for another client, and the same client with another port.
        for other in [translation(v6, SOURCE + 7, port), translation(v6, SOURCE, port + 1)] {
            assert_eq!(records.put_translation(&other, true).unwrap(), Put::Kept);
        }
        assert_eq!(records.translation(&key_of(v6, SOURCE)).unwrap(), own);
        assert_eq!(records.translation(&key_of(v6, SOURCE + 7)).unwrap(), None);
        // Replication may advance a connection's state, but not revert it.
        for (reported, expected) in [(REPLIED | ESTABLISHED, Put::Written), (REPLIED, Put::Kept)] {
            let further = Translation { state: reported, ..translation(v6, SOURCE, port) };
            assert_eq!(records.put_translation(&further, true).unwrap(), expected);
        }
        let known = records.translation(&key_of(v6, SOURCE)).unwrap().expect("still there");
        let own = own.expect("a connection");
        assert_eq!(known, Translation { state: REPLIED | ESTABLISHED, ..own });
        // The port that was not used after all is free again.
        assert_eq!(open(&mut kernel, v6, port + 1), port + 1);
        // A non-owner accepts the owner's entry.
        let other = translation(v6, SOURCE + 7, port);
        assert_eq!(records.put_translation(&other, false).unwrap(), Put::Written);
        assert_eq!(records.translation(&key_of(v6, SOURCE + 7)).unwrap(), Some(other));
    }
}

fn key_of(v6: bool, source: u16) -> Key {
    let (client, vip) = (SocketAddr::new(client(v6), source), SocketAddr::new(vip(v6), PORT));
    Key::of(client, vip, TCP)
}

#[test]
fn nat_state_changes_are_replicated() {
    let mut desired = owner(&[SERVER]);
    let mut silent = owning(&desired);
    desired.replicates = true;
    let mut kernel = owning(&desired);
    let records = kernel.records();
    for v6 in FAMILIES {
        let port = open(&mut silent, v6, SOURCE);
        assert_eq!(silent.changes(), [], "there is nobody to tell");
        assert_eq!(open(&mut kernel, v6, SOURCE), port);
        let started = kernel.changes();
        assert_eq!(started, [key_of(v6, SOURCE)]);
        let known = records.translation(&started[0]).unwrap().expect("a connection");
        assert_eq!((known.flow, known.port, known.state), (flow(v6, SOURCE), port, 0));
        let reply = |flags| answer(tcp_from(v6, SOURCE, flags, b""), port);
        kernel.run_xdp(&reply(SYN | ACK).frame());
        kernel.run_xdp(&tcp_from(v6, SOURCE, ACK, b"").frame());
        let steps = kernel.changes();
        assert_eq!(steps.len(), 2, "either direction tells");
        for key in &steps {
            let known = records.translation(key).unwrap().expect("the same, by either direction");
            assert_eq!((known.flow, known.state), (flow(v6, SOURCE), REPLIED | ESTABLISHED));
            let link = |there| Some(Link { interface: IFINDEX, there, own: HOST });
            assert_eq!((known.to_client, known.to_server), (link(CLIENT), link(PLAIN)));
        }
        // Data segments cause no replication.
        kernel.set_clock(1001);
        kernel.run_xdp(&tcp_from(v6, SOURCE, ACK, b"data").frame());
        kernel.run_xdp(&reply(ACK).frame());
        assert_eq!(kernel.changes(), []);
        kernel.run_xdp(&tcp_from(v6, SOURCE, FIN | ACK, b"").frame());
        assert_eq!(kernel.changes(), [key_of(v6, SOURCE)]);
        kernel.set_clock(1000);
    }
}

#[test]
fn a_full_ring_buffer_is_counted_and_drops_no_packet() {
    let mut desired = owner(&[SERVER]);
    desired.replicates = true;
    let mut kernel = owning(&desired);
    let records = kernel.records();
    // Packets can trigger the same state change repeatedly, such as a SYN that another segment undoes.
    let syn = tcp_from(false, SOURCE, SYN, b"");
    kernel.run_xdp(&syn.frame());
    let (reset, ack) = (tcp_from(false, SOURCE, RST, b""), tcp_from(false, SOURCE, ACK, b""));
    while records.untold() == 0 {
        for packet in [&reset, &ack] {
            let expected = after_nat(packet, SOURCE).frame();
            assert_eq!(kernel.run_xdp(&packet.frame()), (Verdict::Transmit, expected));
        }
    }
    assert!(kernel.changes().len() > 10_000);
    assert!(records.untold() > 0);
}

#[test]
fn a_new_owner_waits_for_replication() {
    let mut desired = owner(&[SERVER]);
    desired.replicates = true;
    let mut kernel = Kernel::new(&desired);
    kernel.set_clock(1000);
    for v6 in FAMILIES {
        let packet = tcp_from(v6, SOURCE, ACK, b"hello").frame();
        // A non-owner does not wait for replicated flows.
        refused(&mut kernel, &packet);
    }
    // The kernel would reset a backend's reply to an unknown NAT port, killing the connection.
    let reply = |v6| answer(tcp_from(v6, SOURCE, SYN | ACK, b""), SOURCE).frame();
    kernel.own_for(std::time::Duration::from_secs(3600));
    for v6 in FAMILIES {
        let packet = tcp_from(v6, SOURCE, ACK, b"hello").frame();
        kernel.xdp(&packet).dropped(&[Reason::Unsettled]);
        kernel.xdp(&reply(v6)).dropped(&[Reason::Unsettled]);
    }
    std::thread::sleep(std::time::Duration::from_millis(1100));
    for v6 in FAMILIES {
        refused(&mut kernel, &tcp_from(v6, SOURCE, ACK, b"hello").frame());
        assert_eq!(kernel.run_xdp(&reply(v6)).0, Verdict::Pass);
    }
}

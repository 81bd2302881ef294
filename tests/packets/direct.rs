//! Tests that direct connections to a local backend are not rewritten, unless a balanced one has their ports.

use std::time::Duration;

use kube_vip::plan::{Backend, ForwardingPath};
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::halfopen::establish;
use super::kernel::*;

const FAMILIES: [bool; 2] = [false, true];
const SOURCE: u16 = 40000;
const BACKENDS: [At; 2] = [At::Host, At::Pod(1)];

fn direct(packet: Packet, at: At) -> Packet {
    let target = at.address(packet.source.is_ipv6());
    let (client, (port, _)) = (packet.source, packet.ports);
    packet.between(client, target.ip()).ports(port, target.port())
}

fn reply(request: &Packet) -> Packet {
    let (source, destination) = request.ports;
    request.clone().between(request.destination, request.source).ports(destination, source)
}

#[test]
fn both_directions_stay_untouched() {
    for at in BACKENDS {
        let mut kernel = Kernel::owning(&held(everywhere(&[at])));
        for v6 in FAMILIES {
            for packet in [
                Packet::tcp(v6, (SOURCE, 0), SYN, b""),
                Packet::tcp(v6, (SOURCE, 0), ACK, b"hello"),
                Packet::udp(v6, (SOURCE, 0), b"hello"),
            ] {
                let packet = direct(packet, at);
                kernel.xdp(&packet.frame()).untouched(&packet.frame());
                kernel.egress(&reply(&packet).frame()).untouched(&reply(&packet).frame());
            }
        }
    }
}

#[test]
fn connection_beside_a_balanced_one_stays_untouched() {
    let mut kernel = Kernel::owning(&held(everywhere(&[At::Pod(1)])));
    for v6 in FAMILIES {
        let balanced = Packet::tcp(v6, (SOURCE, PORT), SYN, b"");
        kernel.run_xdp(&balanced.frame());
        let beside = direct(Packet::tcp(v6, (SOURCE + 1, 0), SYN, b""), At::Pod(1));
        kernel.xdp(&beside.frame()).untouched(&beside.frame());
        kernel.egress(&reply(&beside).frame()).untouched(&reply(&beside).frame());
        // And the balanced one goes on.
        let answer = reply(&direct(balanced.clone(), At::Pod(1)));
        let expected = reply(&balanced);
        kernel.egress(&answer.frame()).passed(&expected.frame(), &[]);
    }
}

#[test]
fn a_direct_datagram_from_the_same_port_replaces_an_idle_flow() {
    for at in BACKENDS {
        let mut kernel = Kernel::owning(&held(everywhere(&[at])));
        for v6 in FAMILIES {
            let balanced = Packet::udp(v6, (SOURCE, PORT), b"hello");
            kernel.set_clock(1000);
            kernel.run_xdp(&balanced.frame());
            kernel.set_clock(2000);
            let again = direct(balanced, at);
            kernel.xdp(&again.frame()).passed(&again.frame(), &[Reason::FlowReplaced]);
            kernel.egress(&reply(&again).frame()).untouched(&reply(&again).frame());
            // Once is enough.
            kernel.xdp(&again.frame()).untouched(&again.frame());
        }
    }
}

/// The service proxy counts as a backend at the VIP itself. With another client port, conntrack would lose the session.
#[test]
fn a_session_of_the_service_proxy_keeps_its_port_while_its_service_is_deleted() {
    let mut frontends = everywhere(&[]);
    for (&(vip, port, _), frontend) in &mut frontends {
        let proxy = Backend::new(Some("host".into()), 1, ForwardingPath::Here);
        frontend.backends.insert((vip, port).into(), proxy);
        frontend.delegated = Some("announce-only".into());
    }
    let with_service = held(frontends);
    let mut without_service = with_service.clone();
    without_service.frontends = Default::default();
    without_service.vips = Default::default();

    let mut kernel = Kernel::owning(&with_service);
    for (seconds, plan) in [
        (1000, &with_service),
        (1001, &without_service),
        (2000, &without_service),
        (2001, &with_service),
    ] {
        kernel.apply(plan);
        kernel.own_for(Duration::from_secs(60));
        kernel.set_clock(seconds);

        for v6 in FAMILIES {
            let datagram = Packet::udp(v6, (SOURCE, PORT), b"hello");
            let outcome = kernel.run_xdp(&datagram.frame());
            assert_eq!(outcome, (Verdict::Pass, datagram.frame()), "at {seconds} s");

            let answer = reply(&datagram).frame();
            assert_eq!(kernel.run_egress(&answer).1, answer, "at {seconds} s");
        }
    }
}

#[test]
fn a_direct_handshake_from_the_same_port_removes_the_flow() {
    for at in BACKENDS {
        let mut kernel = Kernel::owning(&held(everywhere(&[at])));
        for v6 in FAMILIES {
            let of = |flags| Packet::tcp(v6, (SOURCE, PORT), flags, b"");
            let balanced = of(SYN);
            kernel.run_xdp(&balanced.frame());
            let again = direct(balanced.clone(), at);
            kernel.xdp(&again.frame()).untouched(&again.frame());
            // The balanced connection may still be closing, so the backend's segments belong to it.
            for flags in [ACK, FIN | ACK, RST] {
                let last = reply(&direct(of(flags), at));
                kernel.egress(&last.frame()).passed(&reply(&of(flags)).frame(), &[]);
            }
            // The backend accepts the new connection, so the old one is gone.
            let accepted = reply(&direct(of(SYN | ACK), at));
            let replaced = &[Reason::FlowReplaced];
            kernel.egress(&accepted.frame()).passed(&accepted.frame(), replaced);
            kernel.egress(&accepted.frame()).untouched(&accepted.frame());
            let answer = reply(&direct(of(ACK), at));
            kernel.egress(&answer.frame()).untouched(&answer.frame());
            // The other direction is forgotten too.
            assert!(kernel.xdp(&of(ACK).frame()).counted.contains_key(&Reason::NoFlowReset));
        }
    }
}

#[test]
fn a_direct_client_gets_the_answer_of_a_backend_in_time_wait() {
    let at = At::Pod(1);
    let mut kernel = Kernel::owning(&held(everywhere(&[at])));
    for v6 in FAMILIES {
        let of = |flags| Packet::tcp(v6, (SOURCE, PORT), flags, b"");
        establish(&mut kernel, v6, at);
        kernel.run_egress(&reply(&direct(of(FIN | ACK), at)).frame());
        kernel.run_xdp(&of(FIN | ACK).frame());

        kernel.run_xdp(&direct(of(SYN), at).frame());
        let answer = reply(&direct(of(ACK), at));
        kernel.egress(&answer.frame()).untouched(&answer.frame());
    }
}

#[test]
fn a_balanced_handshake_supersedes_a_direct_one() {
    let at = At::Pod(1);
    let mut kernel = Kernel::owning(&held(everywhere(&[at])));
    for v6 in FAMILIES {
        let of = |flags| Packet::tcp(v6, (SOURCE, PORT), flags, b"");
        kernel.run_xdp(&of(SYN).frame());
        kernel.run_xdp(&direct(of(SYN), at).frame());
        // The client gave the direct one up before it was answered.
        kernel.run_xdp(&of(SYN).frame());
        let accepted = reply(&direct(of(SYN | ACK), at));
        kernel.egress(&accepted.frame()).passed(&reply(&of(SYN | ACK)).frame(), &[]);
    }
}

#[test]
fn a_direct_mid_stream_segment_removes_no_flow() {
    // The segment may be a late one of an earlier connection; only a SYN opens a new one.
    let mut kernel = Kernel::owning(&held(everywhere(&[At::Pod(1)])));
    for v6 in FAMILIES {
        let balanced = Packet::tcp(v6, (SOURCE, PORT), SYN, b"");
        kernel.run_xdp(&balanced.frame());
        for flags in [ACK, FIN | ACK, RST, SYN | ACK, SYN | RST] {
            let late = direct(Packet::tcp(v6, (SOURCE, 0), flags, b""), At::Pod(1));
            kernel.xdp(&late.frame()).untouched(&late.frame());
        }
        // Not even the answer to a handshake.
        let accepted = Packet::tcp(v6, (SOURCE, PORT), SYN | ACK, b"");
        for packet in [balanced, accepted] {
            let answer = reply(&direct(packet.clone(), At::Pod(1)));
            kernel.egress(&answer.frame()).passed(&reply(&packet).frame(), &[]);
        }
    }
}

#[test]
fn the_ttl_mark_is_ignored_on_direct_traffic() {
    // A TTL can look like a mark (8 to 15 hops from 255, or from a peer's Pod); it matters only for VIPs.
    let mut kernel = Kernel::owning(&held(everywhere(&[At::Pod(1)])));
    for v6 in FAMILIES {
        let packet = direct(Packet::tcp(v6, (SOURCE, 0), SYN, b""), At::Pod(1));
        let packet = packet.ttl(240).link(PEER, HOST);
        kernel.xdp(&packet.frame()).untouched(&packet.frame());
    }
}

#[test]
fn of_two_flows_from_one_port_the_newer_gets_a_substitute() {
    for at in BACKENDS {
        let mut kernel = Kernel::owning(&held(everywhere(&[at])));
        for v6 in FAMILIES {
            let [one, other] =
                [SOURCE, SOURCE + 1].map(|port| Packet::udp(v6, (port, PORT), b"hello"));
            for (older, newer) in
                [(one.clone(), direct(one, at)), (direct(other.clone(), at), other)]
            {
                kernel.run_xdp(&older.frame());
                let outcome = kernel.xdp(&newer.frame());
                let ports = &outcome.frame[if v6 { 54 } else { 34 }..];
                let substitute = u16::from_be_bytes([ports[0], ports[1]]);
                let renumbered = direct(newer.clone(), at).ports(substitute, TARGET);
                outcome.passed(&renumbered.frame(), &[Reason::PortChanged]);

                for (sent, received) in [(&older, direct(older.clone(), at)), (&newer, renumbered)]
                {
                    kernel.egress(&reply(&received).frame()).passed(&reply(sent).frame(), &[]);
                    kernel.xdp(&sent.frame()).passed(&received.frame(), &[]);
                }
            }
        }
    }
}

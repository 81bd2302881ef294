//! Another agent's probes, answered by the data plane.

use std::net::IpAddr;

use kube_vip_common::hash::HASH_VERSION;
use kube_vip_common::probe::{Kind, Message, VERSION};
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::decapsulate::from_peer;
use super::frames::*;
use super::kernel::*;

const FAMILIES: [bool; 2] = [false, true];
const ASKER: u16 = 40000;

fn question() -> Message {
    Message {
        kind: Kind::Question,
        hash: 7,
        nonce: 0x1122_3344_5566_7788,
        digest: 9,
        age: 0,
        version: [1, 2, 3],
    }
}

fn request_packet(v6: bool, message: &Message, padding: usize) -> Packet {
    let data = [message.words().concat(), vec![0; padding]].concat();
    Packet::udp(v6, (ASKER, PROBE), &data).between(peer(v6), host(v6)).link(PEER, HOST)
}

fn answer(age: u32) -> Message {
    let Message { nonce, .. } = question();
    Message { kind: Kind::Answer, hash: HASH_VERSION, nonce, digest: DIGEST, age, version: VERSION }
}

fn reply_frame(v6: bool, age: u32) -> Vec<u8> {
    Packet::udp(v6, (PROBE, ASKER), &answer(age).words().concat())
        .between(host(v6), peer(v6))
        .link(HOST, PEER)
        .fresh()
        .frame()
}

#[test]
fn peers_are_answered() {
    for desired in [held, elsewhere, nowhere] {
        let mut kernel = Kernel::new(&desired(everywhere(&[])));
        kernel.wind_clock();
        for v6 in FAMILIES {
            // Requests of any length are answered.
            for padding in [0, 1, 3, 1000, 1432] {
                let frame = request_packet(v6, &question(), padding).frame();
                let outcome = kernel.xdp(&frame);
                // The clock may have moved on meanwhile.
                let expected = [0, 1, 2]
                    .map(|age| reply_frame(v6, age))
                    .into_iter()
                    .find(|f| *f == outcome.frame);
                let expected = expected.unwrap_or_else(|| reply_frame(v6, 0));
                outcome.transmitted(&expected, &[Reason::ProbeAnswered]);
            }
        }
    }
}

fn path_probe(source: IpAddr, sender: IpAddr, digest: u64) -> Packet {
    let mut data = Message { kind: Kind::PathProbe, digest, ..question() }.words().concat();
    match sender {
        IpAddr::V4(sender) => data.extend(sender.octets()),
        IpAddr::V6(sender) => data.extend(sender.octets()),
    }
    let v6 = source.is_ipv6();
    Packet::udp(v6, (ASKER, PROBE), &data).between(source, host(v6)).link(PEER, HOST).ttl(240)
}

#[test]
fn path_probes_are_answered_to_the_peer_that_they_name() {
    let mut kernel = Kernel::new(&held(everywhere(&[])));
    kernel.wind_clock();
    for v6 in FAMILIES {
        let direct = path_probe(client(v6), peer(v6), DIGEST);
        for (probe, counted) in [
            (direct.clone(), &[Reason::ProbeAnswered][..]),
            (path_probe(vip(v6), peer(v6), DIGEST), &[Reason::ProbeAnswered]),
            (from_peer(&direct), &[Reason::Decapsulated, Reason::ProbeAnswered]),
        ] {
            let outcome = kernel.xdp(&probe.frame());
            let age = (0..10).find(|age| reply_frame(v6, *age) == outcome.frame);
            outcome.transmitted(&reply_frame(v6, age.unwrap_or(0)), counted);
        }
        for ignored in [
            path_probe(peer(v6), client(v6), DIGEST),
            path_probe(peer(v6), peer(v6), DIGEST ^ 1),
            Packet { data: direct.data[..35].to_vec(), ..direct },
        ] {
            kernel.xdp(&ignored.frame()).untouched(&ignored.frame());
        }
    }
}

#[test]
fn the_reply_has_the_time_without_an_agent() {
    let mut kernel = Kernel::new(&held(everywhere(&[])));
    // The clock was never set, so the age equals the uptime.
    let up = std::fs::read_to_string("/proc/uptime").expect("uptime");
    let up: f64 = up.split(' ').next().expect("a word").parse().expect("seconds");
    for v6 in FAMILIES {
        let (_, frame) = kernel.run_xdp(&request_packet(v6, &question(), 0).frame());
        let age = u32::from_be_bytes(frame[frame.len() - 8..][..4].try_into().expect("a word"));
        assert!((f64::from(age) - up).abs() < 60.0, "{age} s, up for {up} s");
        assert_eq!(frame, reply_frame(v6, age));
    }
}

#[test]
fn other_traffic_to_the_probe_port_is_left_to_the_kernel() {
    let mut kernel = Kernel::new(&held(everywhere(&[])));
    for v6 in FAMILIES {
        let asked = request_packet(v6, &question(), 0);
        let said = |kind| request_packet(v6, &Message { kind, ..question() }, 0);
        let mut others = vec![
            said(Kind::Answer),
            said(Kind::Hello),
            said(Kind::Goodbye),
            asked.clone().between(client(v6), host(v6)),
            asked.clone().ports(ASKER, PROBE + 1),
            asked.clone().link(PEER, STRANGER),
            Packet { data: asked.data[..31].to_vec(), ..asked.clone() },
            Packet { data: vec![0; 32], ..asked.clone() },
            Packet::tcp(v6, (ASKER, PROBE), SYN, b"").between(peer(v6), host(v6)).link(PEER, HOST),
        ];
        if !v6 {
            others.push(asked.clone().options(&[1; 4]));
            others.push(asked.clone().fragment(MF));
        }
        for other in others {
            kernel.xdp(&other.frame()).untouched(&other.frame());
        }
    }
    // Without peers, probes are not handled.
    let mut alone = held(everywhere(&[]));
    alone.nodes.remove("peer");
    kernel.apply(&alone);
    let frame = request_packet(false, &question(), 0).frame();
    kernel.xdp(&frame).untouched(&frame);
}

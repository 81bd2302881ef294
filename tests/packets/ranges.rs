//! Tests source ranges, which are checked when a flow starts.

use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;
use super::nat;

const FAMILIES: [bool; 2] = [false, true];
const SOURCE: u16 = 40000;

/// Ranges that include the client.
const INSIDE: [&[&str]; 4] = [
    &["10.0.0.201/32", "fd00::201/128"],
    &["10.0.0.200/31", "fd00::200/127"],
    &["192.0.2.0/24", "10.0.0.0/8", "2001:db8::/32", "fd00::/8"],
    &["0.0.0.0/0", "::/0"],
];

/// Ranges that exclude the client.
const OUTSIDE: [&[&str]; 4] = [
    &["10.0.0.200/32", "fd00::202/128"],
    &["10.0.0.202/31", "fd00::202/127"],
    &["192.0.2.0/24", "11.0.0.0/8", "2001:db8::/32", "fe00::/8"],
    &[],
];

/// Restricts the frontends to these source ranges.
fn only(ranges: &[&str], mut frontends: Frontends) -> Frontends {
    for ((address, ..), frontend) in &mut frontends {
        let same = ranges.iter().filter(|range| range.contains(':') == address.is_ipv6());
        frontend.sources = Some(same.map(|range| range.parse().expect("a range")).collect());
    }
    frontends
}

fn first(v6: bool, source: u16) -> [Packet; 2] {
    let ports = (source, PORT);
    [Packet::tcp(v6, ports, SYN, b""), Packet::udp(v6, ports, b"hello")]
}

#[test]
fn only_allowed_clients_open_flows() {
    let mut kernel = Kernel::new(&held(everywhere(&[At::Pod(1)])));
    let lists = INSIDE.map(|it| (it, true)).into_iter().chain(OUTSIDE.map(|it| (it, false)));
    // Use a new source port each time, so that no flow exists yet.
    let mut sources = SOURCE..;
    for (ranges, inside) in lists {
        for desired in [held, elsewhere] {
            kernel.apply(&desired(only(ranges, everywhere(&[At::Pod(1)]))));
            for packet in FAMILIES.into_iter().flat_map(|v6| first(v6, SOURCE)) {
                let packet = packet.ports(sources.next().expect("a port"), PORT);
                let by_agent = packet.clone().link(PEER, HOST).ttl(240);
                for packet in [by_agent, packet] {
                    let outcome = kernel.xdp(&packet.frame());
                    match inside {
                        true => assert_eq!(outcome.verdict, Verdict::Pass, "{ranges:?}"),
                        false => outcome.dropped(&[Reason::SourceExcluded]),
                    }
                }
            }
        }
    }
    kernel.apply(&held(everywhere(&[At::Pod(1)])));
    for packet in FAMILIES.into_iter().flat_map(|v6| first(v6, SOURCE)) {
        assert_eq!(kernel.xdp(&packet.frame()).verdict, Verdict::Pass);
    }
}

#[test]
fn ranges_apply_per_port() {
    let mut frontends = only(OUTSIDE[0], everywhere(&[At::Pod(1)]));
    for v6 in FAMILIES {
        let (address, _, protocol) = tcp(v6);
        let other = Frontends::from([((address, PORT + 1, protocol), frontend(v6, &[At::Pod(1)]))]);
        frontends.extend(only(INSIDE[0], other));
    }
    let mut kernel = Kernel::new(&held(frontends));
    for v6 in FAMILIES {
        let [syn, _] = first(v6, SOURCE);
        kernel.xdp(&syn.frame()).dropped(&[Reason::SourceExcluded]);
        let syn = syn.ports(SOURCE, PORT + 1);
        assert_eq!(kernel.xdp(&syn.frame()).verdict, Verdict::Pass);
    }
}

#[test]
fn open_flows_survive_a_change_of_ranges() {
    let with = |ranges| held(only(ranges, everywhere(&[At::Pod(1)])));
    let mut kernel = Kernel::new(&with(INSIDE[0]));
    for v6 in FAMILIES {
        kernel.apply(&with(INSIDE[0]));
        let [syn, datagram] = first(v6, SOURCE);
        assert_eq!(kernel.xdp(&syn.frame()).verdict, Verdict::Pass);
        assert_eq!(kernel.xdp(&datagram.frame()).verdict, Verdict::Pass);
        // The backend's answer makes a flow of the datagram.
        let target = At::Pod(1).address(v6);
        let answer = Packet::udp(v6, (target.port(), SOURCE), b"hello");
        let answer = answer.link(HOST, CLIENT).between(target.ip(), client(v6));
        assert_eq!(kernel.run_egress(&answer.frame()).0, Verdict::Pass);
        assert_eq!(kernel.xdp(&datagram.frame()).verdict, Verdict::Pass);

        kernel.apply(&with(OUTSIDE[0]));
        let more = Packet::tcp(v6, (SOURCE, PORT), ACK, b"more");
        for packet in [more, datagram] {
            assert_eq!(kernel.xdp(&packet.frame()).verdict, Verdict::Pass);
        }
        for packet in first(v6, SOURCE + 1) {
            kernel.xdp(&packet.frame()).dropped(&[Reason::SourceExcluded]);
        }
    }
}

#[test]
fn ranges_apply_to_nat_flows() {
    let with = |ranges| held(only(ranges, everywhere(&[nat::SERVER])));
    let mut kernel = Kernel::owning(&with(INSIDE[1]));
    for v6 in FAMILIES {
        kernel.apply(&with(INSIDE[1]));
        let port = nat::open(&mut kernel, v6, SOURCE);
        kernel.apply(&with(OUTSIDE[1]));
        let more = Packet::tcp(v6, (SOURCE, PORT), ACK, b"more");
        let there = nat::after_nat(&more, port);
        kernel.xdp(&more.frame()).transmitted(&there.frame(), &[]);
        for packet in first(v6, SOURCE + 1) {
            kernel.xdp(&packet.frame()).dropped(&[Reason::SourceExcluded]);
        }
    }
}

#[test]
fn flooded_frames_are_dropped_before_the_range_check() {
    let mut kernel = Kernel::new(&held(only(OUTSIDE[0], everywhere(&[At::Pod(1)]))));
    for packet in FAMILIES.into_iter().flat_map(|v6| first(v6, SOURCE)) {
        let flooded = packet.link(CLIENT, STRANGER).frame();
        kernel.xdp(&flooded).dropped(&[Reason::Flooded]);
    }
}

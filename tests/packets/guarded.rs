//! Tests that Service-only VIPs do not expose the host's other ports.

use std::net::{IpAddr, UdpSocket};

use kube_vip::plan::{DataPlane, Vip};
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

const FAMILIES: [bool; 2] = [false, true];

fn guarded() -> DataPlane {
    let mut desired = held(everywhere(&[At::Pod(1)]));
    desired.vips.values_mut().for_each(|vip| vip.guarded = true);
    desired
}

#[test]
fn new_flows_to_other_ports_are_dropped() {
    let mut kernel = Kernel::owning(&guarded());
    for v6 in FAMILIES {
        let ssh = |flags| Packet::tcp(v6, (40000, SSH), flags, b"");
        for packet in
            [ssh(SYN), Packet::udp(v6, (40000, SSH), b"x"), Packet::other(v6, GRE, &[0; 20])]
        {
            kernel.xdp(&packet.frame()).dropped(&[Reason::NotServed]);
        }
        let cut = ssh(SYN).frame();
        kernel.xdp(&cut[..cut.len() - 10]).dropped(&[Reason::NotServed]);
        // Replies to the host's outgoing connections pass.
        for flags in [SYN | ACK, ACK, FIN | ACK, RST] {
            let frame = ssh(flags).frame();
            kernel.xdp(&frame).passed(&frame, &[Reason::PassedUp]);
        }
        // SCTP, which may be kube-proxy's, and control messages.
        let unreachable = if v6 { (1, 4) } else { (3, 3) };
        let sctp = [&[0x9c, 0x40, 0, 80][..], &[0; 12]].concat();
        for packet in [
            Packet::other(v6, 132, &sctp),
            Packet::icmp(v6, unreachable.0, unreachable.1, &[0; 40]),
        ] {
            let frame = packet.frame();
            kernel.xdp(&frame).passed(&frame, &[Reason::PassedUp]);
        }
        assert_eq!(kernel.xdp(&Packet::echo(v6, b"x").frame()).verdict, Verdict::Transmit);
        let syn = Packet::tcp(v6, (40000, PORT), SYN, b"");
        assert_eq!(kernel.xdp(&syn.frame()).verdict, Verdict::Pass);
    }
}

#[test]
fn datagrams_that_a_socket_waits_for_arrive() {
    for loopback in ["127.0.0.1", "::1"] {
        let address: IpAddr = loopback.parse().expect("an address");
        let mut desired = guarded();
        desired.vips.insert(address, Vip { guarded: true, held: true, ..Vip::default() });
        let mut kernel = Kernel::new(&desired);
        let [waiting, other, open] =
            [(); 3].map(|()| UdpSocket::bind((address, 0)).expect("a port"));
        let port = |socket: &UdpSocket| socket.local_addr().expect("bound").port();
        waiting.connect((address, port(&other))).expect("there is a way");
        let datagram = |from: &UdpSocket, to: &UdpSocket| {
            let packet = Packet::udp(address.is_ipv6(), (port(from), port(to)), b"answer");
            packet.between(address, address).frame()
        };
        let answer = datagram(&other, &waiting);
        kernel.xdp(&answer).passed(&answer, &[Reason::PassedUp]);
        for (from, to) in [(&open, &waiting), (&other, &open)] {
            kernel.xdp(&datagram(from, to)).dropped(&[Reason::NotServed]);
        }
    }
}

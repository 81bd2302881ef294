//! Decodes, filters and formats captured packets.

pub(crate) mod pcapng;

use std::net::{IpAddr, SocketAddr};

use etherparse::{ArpOperation, IpNumber, LaxNetSlice, LaxSlicedPacket, TransportSlice};
use kube_vip_common::capture::{CapturedFrame, CapturedPacket};
use kube_vip_common::stats::Reason;

use crate::view::Mac;

/// `enum xdp_action` in include/uapi/linux/bpf.h.
const DROP: u32 = 1;
const PASS: u32 = 2;
/// Neighbour solicitation and advertisement (RFC 4861 §4.3, §4.4).
const DISCOVERY: [u8; 2] = [135, 136];

/// A frame's headers.
#[derive(Default)]
struct Summary {
    text: String,
    addresses: Vec<IpAddr>,
    ports: Vec<u16>,
}

pub(crate) struct Decoded<'a> {
    packet: &'a CapturedPacket,
    frames: [Summary; 2],
}

impl<'a> Decoded<'a> {
    pub(crate) fn new(packet: &'a CapturedPacket) -> Self {
        let decode = |frame| {
            let summary =
                LaxSlicedPacket::from_ethernet(bytes(frame)).ok().and_then(|it| summarize(&it));
            summary.unwrap_or_else(|| Summary {
                text: "undecodable frame".to_owned(),
                ..Summary::default()
            })
        };
        Self { packet, frames: packet.frames.each_ref().map(decode) }
    }

    /// Whether the packet has all these addresses and the port, before or after rewriting.
    pub(crate) fn matches(&self, addresses: &[IpAddr], port: Option<u16>) -> bool {
        addresses.iter().all(|address| self.frames.iter().any(|it| it.addresses.contains(address)))
            && port.is_none_or(|port| self.frames.iter().any(|it| it.ports.contains(&port)))
    }

    pub(crate) fn headers(&self) -> &str {
        &self.frames[0].text
    }

    /// What the data plane did, and the counters that say why.
    pub(crate) fn verdict(&self) -> String {
        let [before, after] = &self.frames;
        let next_hop = Mac(self.packet.frames[1].bytes.first_chunk().copied().unwrap_or_default());
        let mut words = vec![match self.packet.action {
            DROP => "dropped".to_owned(),
            PASS => "delivered".to_owned(),
            _ => format!("sent to {next_hop}"),
        }];
        if self.packet.action != DROP && before.text != after.text {
            words.push(format!("as {}", after.text));
        }
        let counted = Reason::ALL.iter().filter(|it| self.packet.reasons >> (**it as u32) & 1 != 0);
        words.extend(counted.map(|it| format!("({})", it.name())));
        words.join(" ")
    }
}

fn bytes(frame: &CapturedFrame) -> &[u8] {
    frame.bytes.get(..frame.captured as usize).unwrap_or(&frame.bytes)
}

fn summarize(packet: &LaxSlicedPacket<'_>) -> Option<Summary> {
    let (from, to, payload): (IpAddr, IpAddr, _) = match packet.net.as_ref()? {
        LaxNetSlice::Ipv4(ip) => {
            (ip.header().source().into(), ip.header().destination().into(), ip.payload())
        }
        LaxNetSlice::Ipv6(ip) => {
            (ip.header().source().into(), ip.header().destination().into(), ip.payload())
        }
        LaxNetSlice::Arp(arp) => {
            let address = |bytes: &[u8]| <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from);
            let (from, to) =
                (address(arp.sender_protocol_addr())?, address(arp.target_protocol_addr())?);
            let kind = if arp.operation() == ArpOperation::REQUEST { "request" } else { "reply" };
            return Some(Summary {
                text: format!("arp {kind} {from} > {to}"),
                addresses: vec![from, to],
                ports: Vec::new(),
            });
        }
    };
    let (mut addresses, mut ports) = (vec![from, to], Vec::new());
    let mut ends = |source, destination| {
        ports = vec![source, destination];
        format!("{} > {}", SocketAddr::new(from, source), SocketAddr::new(to, destination))
    };
    let text = match &packet.transport {
        Some(TransportSlice::Tcp(tcp)) => {
            let flags = [
                (tcp.syn(), 'S'),
                (tcp.fin(), 'F'),
                (tcp.rst(), 'R'),
                (tcp.psh(), 'P'),
                (tcp.ack(), '.'),
            ];
            let flags: String =
                flags.into_iter().filter_map(|(is_set, letter)| is_set.then_some(letter)).collect();
            format!("tcp {} [{flags}]", ends(tcp.source_port(), tcp.destination_port()))
        }
        Some(TransportSlice::Udp(udp)) => {
            format!("udp {}", ends(udp.source_port(), udp.destination_port()))
        }
        Some(TransportSlice::Icmpv4(icmp)) => format!("icmp {from} > {to} type {}", icmp.type_u8()),
        Some(TransportSlice::Icmpv6(icmp)) => {
            let target =
                icmp.payload().first_chunk::<16>().filter(|_| DISCOVERY.contains(&icmp.type_u8()));
            addresses.extend(target.copied().map(IpAddr::from));
            format!("icmpv6 {from} > {to} type {}", icmp.type_u8())
        }
        None if [IpNumber::IPV4, IpNumber::IPV6].contains(&payload.ip_number) => {
            let inner = summarize(&LaxSlicedPacket::from_ip(payload.payload).ok()?)?;
            addresses.extend(inner.addresses);
            ports = inner.ports;
            format!("tunnel {from} > {to}, {}", inner.text)
        }
        None => format!("protocol {} {from} > {to}", payload.ip_number.0),
    };
    Some(Summary { text, addresses, ports })
}

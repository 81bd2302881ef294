//! Decodes, filters and formats captured packets.

pub(crate) mod pcapng;

use std::net::{IpAddr, SocketAddr};

use etherparse::{
    ArpOperation, ArpPacketSlice, IpNumber, LaxNetSlice, LaxSlicedPacket, TcpSlice, TransportSlice,
};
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
        Self { packet, frames: packet.frames.each_ref().map(decode) }
    }

    /// Whether the packet has all these addresses and the port, before or after rewriting.
    pub(crate) fn matches(&self, addresses: &[IpAddr], port: Option<u16>) -> bool {
        let has_address =
            |address| self.frames.iter().any(|frame| frame.addresses.contains(address));
        let has_port = |port| self.frames.iter().any(|frame| frame.ports.contains(&port));
        addresses.iter().all(has_address) && port.is_none_or(has_port)
    }

    pub(crate) fn headers(&self) -> &str {
        &self.frames[0].text
    }

    /// Describes what the data plane did with a captured packet: dropped, delivered or forwarded it, how it rewrote it,
    /// and which counters it raised.
    pub(crate) fn verdict(&self) -> String {
        let [before, after] = &self.frames;
        // An Ethernet frame starts with its destination, and the second frame is the one after rewriting.
        let next_hop = Mac(self.packet.frames[1].bytes.first_chunk().copied().unwrap_or_default());

        let mut words = vec![match self.packet.action {
            DROP => "dropped".to_owned(),
            PASS => "delivered".to_owned(),
            _ => format!("sent to {next_hop}"),
        }];
        if self.packet.action != DROP && before.text != after.text {
            words.push(format!("as {}", after.text));
        }

        for reason in Reason::ALL.iter().filter(|reason| self.has_counted(**reason)) {
            words.push(format!("({})", reason.name()));
        }
        words.join(" ")
    }

    fn has_counted(&self, reason: Reason) -> bool {
        (self.packet.reasons >> (reason as u32)) & 1 != 0
    }
}

fn bytes(frame: &CapturedFrame) -> &[u8] {
    frame.bytes.get(..frame.captured as usize).unwrap_or(&frame.bytes)
}

fn decode(frame: &CapturedFrame) -> Summary {
    if let Ok(packet) = LaxSlicedPacket::from_ethernet(bytes(frame))
        && let Some(summary) = summarize(&packet)
    {
        return summary;
    }
    Summary { text: "undecodable frame".to_owned(), ..Summary::default() }
}

/// Describes a packet's headers in one line, and collects the addresses and ports that a filter can match.
fn summarize(packet: &LaxSlicedPacket<'_>) -> Option<Summary> {
    let (from, to, payload): (IpAddr, IpAddr, _) = match packet.net.as_ref()? {
        LaxNetSlice::Ipv4(ip) => {
            (ip.header().source().into(), ip.header().destination().into(), ip.payload())
        }
        LaxNetSlice::Ipv6(ip) => {
            (ip.header().source().into(), ip.header().destination().into(), ip.payload())
        }
        LaxNetSlice::Arp(arp) => return summarize_arp(arp),
    };

    let mut addresses = vec![from, to];
    let mut ports = Vec::new();
    let text = match &packet.transport {
        Some(TransportSlice::Tcp(tcp)) => {
            let source = SocketAddr::new(from, tcp.source_port());
            let destination = SocketAddr::new(to, tcp.destination_port());
            ports = vec![source.port(), destination.port()];
            format!("tcp {source} > {destination} [{}]", tcp_flags(tcp))
        }
        Some(TransportSlice::Udp(udp)) => {
            let source = SocketAddr::new(from, udp.source_port());
            let destination = SocketAddr::new(to, udp.destination_port());
            ports = vec![source.port(), destination.port()];
            format!("udp {source} > {destination}")
        }
        Some(TransportSlice::Icmpv4(icmp)) => format!("icmp {from} > {to} type {}", icmp.type_u8()),
        Some(TransportSlice::Icmpv6(icmp)) => {
            // The target lets a filter for a VIP match the neighbour discovery for it.
            if DISCOVERY.contains(&icmp.type_u8())
                && let Some(target) = icmp.payload().first_chunk::<16>()
            {
                addresses.push(IpAddr::from(*target));
            }
            format!("icmpv6 {from} > {to} type {}", icmp.type_u8())
        }
        None if [IpNumber::IPV4, IpNumber::IPV6].contains(&payload.ip_number) => {
            let inner = summarize(&LaxSlicedPacket::from_ip(payload.payload).ok()?)?;
            addresses.extend(inner.addresses);
            ports = inner.ports;
            format!("tunnel {from} > {to}, {}", inner.text)
        }
        Some(TransportSlice::Igmp(_)) | None => {
            format!("protocol {} {from} > {to}", payload.ip_number.0)
        }
    };
    Some(Summary { text, addresses, ports })
}

fn summarize_arp(arp: &ArpPacketSlice<'_>) -> Option<Summary> {
    let from = IpAddr::from(<[u8; 4]>::try_from(arp.sender_protocol_addr()).ok()?);
    let to = IpAddr::from(<[u8; 4]>::try_from(arp.target_protocol_addr()).ok()?);
    let kind = if arp.operation() == ArpOperation::REQUEST { "request" } else { "reply" };

    Some(Summary {
        text: format!("arp {kind} {from} > {to}"),
        addresses: vec![from, to],
        ports: Vec::new(),
    })
}

/// The flags in tcpdump's notation.
fn tcp_flags(tcp: &TcpSlice<'_>) -> String {
    let flags =
        [(tcp.syn(), 'S'), (tcp.fin(), 'F'), (tcp.rst(), 'R'), (tcp.psh(), 'P'), (tcp.ack(), '.')];
    flags.into_iter().filter_map(|(is_set, letter)| is_set.then_some(letter)).collect()
}

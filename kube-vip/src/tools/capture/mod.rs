//! Decodes, filters and formats captured packets.

pub(crate) mod pcapng;

use std::net::{IpAddr, SocketAddr};

use etherparse::{
    ArpOperation, ArpPacketSlice, Icmpv6Slice, IpNumber, LaxNetSlice, LaxSlicedPacket, TcpSlice,
    TransportSlice,
};
use kube_vip_common::capture::{CapturedFrame, CapturedPacket};
use kube_vip_common::stats::Reason;

use crate::view::Mac;

/// `enum xdp_action` in include/uapi/linux/bpf.h.
const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;
/// Neighbour solicitation and advertisement (RFC 4861 §4.3, §4.4).
const NEIGHBOUR_DISCOVERY_TYPES: [u8; 2] = [135, 136];

/// A frame's headers.
#[derive(Default)]
struct Summary {
    text: String,
    addresses: Vec<IpAddr>,
    ports: Vec<u16>,
}

impl Summary {
    fn new(text: String, source: IpAddr, destination: IpAddr) -> Self {
        Self { text, addresses: vec![source, destination], ports: Vec::new() }
    }

    fn with_ports(text: String, source: SocketAddr, destination: SocketAddr) -> Self {
        Self {
            text,
            addresses: vec![source.ip(), destination.ip()],
            ports: vec![source.port(), destination.port()],
        }
    }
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
        let [before_rewriting, _] = &self.frames;
        &before_rewriting.text
    }

    /// Describes what the data plane did with a captured packet: dropped, delivered or forwarded it, how it rewrote it,
    /// and which counters it raised.
    pub(crate) fn verdict(&self) -> String {
        // The frame before and after rewriting is available both decoded and raw.
        let [decoded_before, decoded_after] = &self.frames;
        let [_, raw_after] = &self.packet.frames;
        // An Ethernet frame starts with its destination MAC address.
        let next_hop = Mac(raw_after.bytes.first_chunk().copied().unwrap_or_default());

        let mut words = vec![match self.packet.action {
            XDP_DROP => "dropped".to_owned(),
            XDP_PASS => "delivered".to_owned(),
            _ => format!("sent to {next_hop}"),
        }];
        if self.packet.action != XDP_DROP && decoded_before.text != decoded_after.text {
            words.push(format!("as {}", decoded_after.text));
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

/// Describes a packet's headers in one line, and collects the addresses and ports that a filter can match. Returns
/// `None` if the packet is neither IP nor ARP, or cannot be decoded.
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

    let is_tunnel = [IpNumber::IPV4, IpNumber::IPV6].contains(&payload.ip_number);
    let summary = match &packet.transport {
        Some(TransportSlice::Tcp(tcp)) => {
            let source = SocketAddr::new(from, tcp.source_port());
            let destination = SocketAddr::new(to, tcp.destination_port());
            let text = format!("tcp {source} > {destination} [{}]", tcp_flags(tcp));
            Summary::with_ports(text, source, destination)
        }
        Some(TransportSlice::Udp(udp)) => {
            let source = SocketAddr::new(from, udp.source_port());
            let destination = SocketAddr::new(to, udp.destination_port());
            Summary::with_ports(format!("udp {source} > {destination}"), source, destination)
        }
        Some(TransportSlice::Icmpv4(icmp)) => {
            Summary::new(format!("icmp {from} > {to} type {}", icmp.type_u8()), from, to)
        }
        Some(TransportSlice::Icmpv6(icmp)) => summarize_icmpv6(icmp, from, to),
        None if is_tunnel => summarize_tunnel(payload.payload, from, to)?,
        Some(TransportSlice::Igmp(_)) | None => {
            let IpNumber(protocol) = payload.ip_number;
            Summary::new(format!("protocol {protocol} {from} > {to}"), from, to)
        }
    };
    Some(summary)
}

/// Describes an ICMPv6 message. For neighbour discovery, the addresses include its target, so that a filter for a VIP
/// matches the messages about that VIP.
fn summarize_icmpv6(icmp: &Icmpv6Slice<'_>, from: IpAddr, to: IpAddr) -> Summary {
    let mut summary =
        Summary::new(format!("icmpv6 {from} > {to} type {}", icmp.type_u8()), from, to);
    if NEIGHBOUR_DISCOVERY_TYPES.contains(&icmp.type_u8())
        && let Some(target) = icmp.payload().first_chunk::<16>()
    {
        summary.addresses.push(IpAddr::from(*target));
    }
    summary
}

/// Describes an IP-in-IP packet with the outer addresses `from` and `to`. A filter can match both packets' addresses.
fn summarize_tunnel(inner_packet: &[u8], from: IpAddr, to: IpAddr) -> Option<Summary> {
    let inner = summarize(&LaxSlicedPacket::from_ip(inner_packet).ok()?)?;

    let mut summary = Summary::new(format!("tunnel {from} > {to}, {}", inner.text), from, to);
    summary.addresses.extend(inner.addresses);
    summary.ports = inner.ports;
    Some(summary)
}

fn summarize_arp(arp: &ArpPacketSlice<'_>) -> Option<Summary> {
    let from = IpAddr::from(<[u8; 4]>::try_from(arp.sender_protocol_addr()).ok()?);
    let to = IpAddr::from(<[u8; 4]>::try_from(arp.target_protocol_addr()).ok()?);
    let kind = if arp.operation() == ArpOperation::REQUEST { "request" } else { "reply" };
    Some(Summary::new(format!("arp {kind} {from} > {to}"), from, to))
}

/// The flags in tcpdump's notation.
fn tcp_flags(tcp: &TcpSlice<'_>) -> String {
    let flags =
        [(tcp.syn(), 'S'), (tcp.fin(), 'F'), (tcp.rst(), 'R'), (tcp.psh(), 'P'), (tcp.ack(), '.')];
    flags.into_iter().filter_map(|(is_set, letter)| is_set.then_some(letter)).collect()
}

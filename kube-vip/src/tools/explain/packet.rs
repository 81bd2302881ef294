//! Builds the simulated frame and parses the eBPF program's output.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::BufMut as _;
use serde::Serialize;

use crate::drivers::dataplane::Flow;
use crate::view::Mac;

/// Protocol of the simulated packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Protocol {
    /// TCP segment (RFC 9293)
    Tcp,
    /// UDP datagram (RFC 768)
    Udp,
    /// SCTP packet (RFC 9260)
    Sctp,
    /// ICMP echo request (RFC 792, RFC 4443)
    Icmp,
}

impl Protocol {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
            Self::Icmp => "icmp",
        }
    }
}

/// A simulated client packet. Ports are 0 for ICMP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Packet {
    pub protocol: Protocol,
    pub client: SocketAddr,
    /// Must have the same IP version as `client`.
    pub destination: SocketAddr,
    /// The packet belongs to an established connection.
    pub goes_on: bool,
}

const ETHERNET_HEADER_LENGTH: usize = 14;
const SOURCE_MAC_OFFSET: usize = 6;
const ETHER_TYPE_OFFSET: usize = 12;
const ETHER_TYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHER_TYPE_IPV6: [u8; 2] = [0x86, 0xdd];

const IPV4_HEADER_LENGTH: usize = 20;
const IPV4_SOURCE_OFFSET: usize = 12;
const IPV4_DESTINATION_OFFSET: usize = 16;

const IPV6_HEADER_LENGTH: usize = 40;
const IPV6_SOURCE_OFFSET: usize = 8;
const IPV6_DESTINATION_OFFSET: usize = 24;

const TTL: u8 = 64;

/// Placeholder source MAC address that no real host uses.
pub(super) const CLIENT_MAC: Mac = Mac([0x02, 0, 0, 0, 0, 0]);

impl Packet {
    /// The packet's addresses, ports and IP protocol number, as the data plane identifies its connection.
    pub(crate) fn flow(&self) -> Flow {
        const IPPROTO_ICMP: u8 = 1;
        const IPPROTO_TCP: u8 = 6;
        const IPPROTO_UDP: u8 = 17;
        const IPPROTO_ICMPV6: u8 = 58;
        const IPPROTO_SCTP: u8 = 132;

        let protocol = match self.protocol {
            Protocol::Tcp => IPPROTO_TCP,
            Protocol::Udp => IPPROTO_UDP,
            Protocol::Sctp => IPPROTO_SCTP,
            Protocol::Icmp if self.client.is_ipv4() => IPPROTO_ICMP,
            Protocol::Icmp => IPPROTO_ICMPV6,
        };
        Flow { client: self.client, vip: self.destination, protocol }
    }

    /// The packet type, for display.
    pub(crate) fn name(&self) -> &'static str {
        let is_established = self.goes_on;
        match (self.protocol, is_established) {
            (Protocol::Tcp, false) => "a SYN",
            (Protocol::Tcp, true) => "an ACK",
            (Protocol::Udp, _) => "a datagram",
            (Protocol::Sctp, false) => "an INIT",
            (Protocol::Sctp, true) => "a DATA chunk",
            (Protocol::Icmp, _) => "an echo request",
        }
    }

    /// Builds the packet as an Ethernet frame that is addressed to `own_mac`. Checksums are zero, because the eBPF
    /// programs only update them incrementally.
    pub(crate) fn frame(&self, own_mac: Mac) -> Vec<u8> {
        let transport = self.transport_header();
        let payload_length = transport.len() as u16;
        let protocol = self.flow().protocol;

        let (ether_type, ip_header) = match (self.client.ip(), self.destination.ip()) {
            (IpAddr::V4(client), IpAddr::V4(destination)) => {
                (ETHER_TYPE_IPV4, ipv4_header(client, destination, protocol, payload_length))
            }
            (client, destination) => {
                (ETHER_TYPE_IPV6, ipv6_header(client, destination, protocol, payload_length))
            }
        };

        let Mac(destination_mac) = own_mac;
        let Mac(source_mac) = CLIENT_MAC;
        let mut frame = [destination_mac, source_mac].concat();
        frame.extend(ether_type);
        frame.extend(ip_header);
        frame.extend(transport);
        frame
    }

    /// Builds the shortest header of the packet's protocol. The packet has no payload.
    fn transport_header(&self) -> Vec<u8> {
        match self.protocol {
            Protocol::Tcp => self.tcp_header(),
            Protocol::Udp => self.udp_header(),
            Protocol::Sctp => self.sctp_header(),
            Protocol::Icmp => self.echo_request(),
        }
    }

    /// The source and destination port, with which TCP, UDP and SCTP headers start.
    fn port_fields(&self) -> Vec<u8> {
        [self.client.port(), self.destination.port()].map(u16::to_be_bytes).concat()
    }

    /// Builds a TCP header: an ACK if the packet continues a connection, and otherwise a SYN.
    fn tcp_header(&self) -> Vec<u8> {
        const SYN: u8 = 2;
        const ACK: u8 = 16;

        let is_established = self.goes_on;
        let mut header = self.port_fields();
        header.put_u32(0); // Sequence number
        header.put_u32(0); // Acknowledgement number
        header.put_u8(0x50); // Data offset: five words
        header.put_u8(if is_established { ACK } else { SYN });
        header.put_u16(u16::MAX); // Window
        header.put_u16(0); // Checksum
        header.put_u16(0); // Urgent pointer
        header
    }

    fn udp_header(&self) -> Vec<u8> {
        let mut header = self.port_fields();
        header.put_u16(8); // Length, of the header alone
        header.put_u16(0); // Checksum
        header
    }

    /// Builds an SCTP header with an empty chunk: DATA if the packet continues a connection, and otherwise INIT.
    fn sctp_header(&self) -> Vec<u8> {
        const DATA: u8 = 0;
        const INIT: u8 = 1;

        let is_established = self.goes_on;
        let mut header = self.port_fields();
        header.put_u32(0); // Verification tag
        header.put_u32(0); // Checksum
        header.put_u8(if is_established { DATA } else { INIT });
        header.put_u8(0); // Chunk flags
        header.put_u16(4); // Chunk length
        header
    }

    /// Builds an ICMP or ICMPv6 echo request, in which all fields but the type are zero.
    fn echo_request(&self) -> Vec<u8> {
        const ICMP_ECHO_REQUEST: u8 = 8;
        const ICMPV6_ECHO_REQUEST: u8 = 128;

        let icmp_type = if self.client.is_ipv4() { ICMP_ECHO_REQUEST } else { ICMPV6_ECHO_REQUEST };
        vec![icmp_type, 0, 0, 0, 0, 0, 0, 0]
    }
}

/// Builds an IPv4 header without options or checksum.
fn ipv4_header(
    source: Ipv4Addr,
    destination: Ipv4Addr,
    protocol: u8,
    payload_length: u16,
) -> Vec<u8> {
    let mut header = Vec::new();
    header.put_u8(0x45); // Version 4, and a header of five words
    header.put_u8(0); // Type of service
    header.put_u16(IPV4_HEADER_LENGTH as u16 + payload_length);
    header.put_u32(0); // Identification, flags and fragment offset
    header.put_u8(TTL);
    header.put_u8(protocol);
    header.put_u16(0); // Checksum
    header.put_slice(&source.octets());
    header.put_slice(&destination.octets());
    header
}

/// Builds an IPv6 header. An IPv4 address is written in its IPv4-mapped form.
fn ipv6_header(source: IpAddr, destination: IpAddr, protocol: u8, payload_length: u16) -> Vec<u8> {
    let mut header = Vec::new();
    header.put_u32(0x6000_0000); // Version 6, without traffic class or flow label
    header.put_u16(payload_length);
    header.put_u8(protocol);
    header.put_u8(TTL);
    header.put_slice(&ipv6_octets(source));
    header.put_slice(&ipv6_octets(destination));
    header
}

fn ipv6_octets(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// The addresses in a frame's headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Headers {
    pub(super) destination_mac: Mac,
    pub(super) source_mac: Mac,
    /// The port is meaningless for a tunnelled packet.
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
}

impl Headers {
    /// Reads the MAC addresses, IP addresses and ports of an Ethernet frame, assuming that it has no IP options or
    /// extension headers. Returns `None` if the Ethernet or IP header is truncated.
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        let packet = frame.get(ETHERNET_HEADER_LENGTH..)?;
        let is_ipv4 = frame[ETHER_TYPE_OFFSET..ETHERNET_HEADER_LENGTH] == ETHER_TYPE_IPV4;
        let (source_ip, destination_ip) = if is_ipv4 {
            (ipv4_at(packet, IPV4_SOURCE_OFFSET)?, ipv4_at(packet, IPV4_DESTINATION_OFFSET)?)
        } else {
            (ipv6_at(packet, IPV6_SOURCE_OFFSET)?, ipv6_at(packet, IPV6_DESTINATION_OFFSET)?)
        };

        // The two ports are the first fields after the IP header.
        let source_port_offset = if is_ipv4 { IPV4_HEADER_LENGTH } else { IPV6_HEADER_LENGTH };
        let destination_port_offset = source_port_offset + size_of::<u16>();

        Some(Self {
            destination_mac: Mac(*frame.first_chunk()?),
            source_mac: Mac(*frame[SOURCE_MAC_OFFSET..].first_chunk()?),
            source: SocketAddr::new(source_ip, port_at(packet, source_port_offset)),
            destination: SocketAddr::new(destination_ip, port_at(packet, destination_port_offset)),
        })
    }
}

fn ipv4_at(packet: &[u8], offset: usize) -> Option<IpAddr> {
    packet.get(offset..)?.first_chunk::<4>().map(|octets| IpAddr::from(*octets))
}

fn ipv6_at(packet: &[u8], offset: usize) -> Option<IpAddr> {
    packet.get(offset..)?.first_chunk::<16>().map(|octets| IpAddr::from(*octets))
}

/// Returns 0 if the packet is too short.
fn port_at(packet: &[u8], offset: usize) -> u16 {
    let bytes = packet.get(offset..).and_then(|rest| rest.first_chunk());
    bytes.map_or(0, |bytes| u16::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packet_headers_round_trip() {
        for (client, destination) in
            [("10.0.0.7:40000", "10.0.0.100:80"), ("[fd00::7]:40000", "[fd00::100]:80")]
        {
            let client = client.parse().unwrap();
            let destination = destination.parse().unwrap();
            for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
                for goes_on in [false, true] {
                    let packet = Packet { protocol, client, destination, goes_on };
                    let own = Mac([2, 0, 0, 0, 0, 9]);
                    let seen = Headers {
                        destination_mac: own,
                        source_mac: CLIENT_MAC,
                        source: client,
                        destination,
                    };
                    assert_eq!(Headers::parse(&packet.frame(own)), Some(seen), "{packet:?}");
                }
            }
        }
    }

    #[test]
    fn truncated_packets_are_rejected() {
        for length in 0..34 {
            assert_eq!(Headers::parse(&vec![8; length]), None, "{length}");
        }
    }
}

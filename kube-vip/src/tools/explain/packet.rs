//! Builds the simulated frame and parses the eBPF program's output.

use std::net::{IpAddr, SocketAddr};

use serde::Serialize;

use crate::drivers::dataplane::Flow;
use crate::view::Mac;

/// Protocol of the simulated packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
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
    pub const fn name(self) -> &'static str {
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
pub struct Packet {
    pub protocol: Protocol,
    pub client: SocketAddr,
    /// Must have the same IP version as `client`.
    pub destination: SocketAddr,
    /// The packet belongs to an established connection.
    pub goes_on: bool,
}

const ETHERNET_HEADER: usize = 14;
const ETHER_TYPE_OFFSET: usize = 12;
const IPV4: [u8; 2] = [0x08, 0x00];
const IPV6: [u8; 2] = [0x86, 0xdd];

/// Placeholder source MAC address that no real host uses.
pub(super) const SENDER: Mac = Mac([0x02, 0, 0, 0, 0, 0]);

impl Packet {
    /// The packet's addresses, ports and IP protocol number, as the data plane identifies its connection.
    pub fn flow(&self) -> Flow {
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

    /// The packet type, for display. `goes_on` is set if the packet continues a connection instead of opening one.
    pub fn name(&self) -> &'static str {
        match (self.protocol, self.goes_on) {
            (Protocol::Tcp, false) => "a SYN",
            (Protocol::Tcp, true) => "an ACK",
            (Protocol::Udp, _) => "a datagram",
            (Protocol::Sctp, false) => "an INIT",
            (Protocol::Sctp, true) => "a DATA chunk",
            (Protocol::Icmp, _) => "an echo request",
        }
    }

    /// Builds an Ethernet frame addressed to `own`. Checksums are zero, because the eBPF programs only update them
    /// incrementally.
    pub fn frame(&self, own: Mac) -> Vec<u8> {
        const TTL: u8 = 64;

        let transport = self.transport();
        let length = transport.len() as u16;
        let protocol = self.flow().protocol;

        let mut frame = [own.0, SENDER.0].concat();
        match (self.client.ip(), self.destination.ip()) {
            (IpAddr::V4(client), IpAddr::V4(destination)) => {
                frame.extend(IPV4);
                // Version 4, and a header of five words.
                frame.extend([0x45, 0]);
                frame.extend((20 + length).to_be_bytes());
                // Identification and fragment offset, TTL, protocol and checksum.
                frame.extend([0, 0, 0, 0, TTL, protocol, 0, 0]);
                frame.extend(client.octets());
                frame.extend(destination.octets());
            }
            (client, destination) => {
                frame.extend(IPV6);
                // Version 6, without traffic class or flow label.
                frame.extend([0x60, 0, 0, 0]);
                frame.extend(length.to_be_bytes());
                frame.extend([protocol, TTL]);
                frame.extend(v6(client));
                frame.extend(v6(destination));
            }
        }

        frame.extend(transport);
        frame
    }

    /// Builds the shortest transport header: the ports and the fields that follow them, or an ICMP echo request.
    /// With `goes_on`, it continues a connection instead of opening one.
    fn transport(&self) -> Vec<u8> {
        const SYN: u8 = 2;
        const ACK: u8 = 16;
        const INIT: u8 = 1;
        const DATA: u8 = 0;
        const ECHO4: u8 = 8;
        const ECHO6: u8 = 128;

        let ports = [self.client.port(), self.destination.port()].map(u16::to_be_bytes).concat();
        let rest: &[u8] = match (self.protocol, self.goes_on) {
            // Sequence and acknowledgement numbers, data offset, flags, window, checksum and urgent pointer.
            (Protocol::Tcp, false) => &[0, 0, 0, 0, 0, 0, 0, 0, 0x50, SYN, 0xff, 0xff, 0, 0, 0, 0],
            (Protocol::Tcp, true) => &[0, 0, 0, 0, 0, 0, 0, 0, 0x50, ACK, 0xff, 0xff, 0, 0, 0, 0],
            // Length and checksum.
            (Protocol::Udp, _) => &[0, 8, 0, 0],
            // Verification tag and checksum, then a chunk's type, flags and length.
            (Protocol::Sctp, false) => &[0, 0, 0, 0, 0, 0, 0, 0, INIT, 0, 0, 4],
            (Protocol::Sctp, true) => &[0, 0, 0, 0, 0, 0, 0, 0, DATA, 0, 0, 4],
            (Protocol::Icmp, _) if self.client.is_ipv4() => {
                return vec![ECHO4, 0, 0, 0, 0, 0, 0, 0];
            }
            (Protocol::Icmp, _) => return vec![ECHO6, 0, 0, 0, 0, 0, 0, 0],
        };
        [&ports[..], rest].concat()
    }
}

fn v6(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// The addresses in a frame's headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Headers {
    pub(super) to: Mac,
    pub(super) from: Mac,
    /// The port is meaningless for a tunnelled packet.
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
}

impl Headers {
    /// Reads the MAC addresses, IP addresses and ports of an Ethernet frame, assuming that it has no IP options or
    /// extension headers. Returns `None` if the Ethernet or IP header is truncated.
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        let packet = frame.get(ETHERNET_HEADER..)?;
        let is_ipv4 = frame[ETHER_TYPE_OFFSET..ETHERNET_HEADER] == IPV4;
        // The numbers are the offsets of the two addresses in the IP header, and its length.
        let (source, destination, ip_header_length) = if is_ipv4 {
            (ipv4_at(packet, 12)?, ipv4_at(packet, 16)?, 20)
        } else {
            (ipv6_at(packet, 8)?, ipv6_at(packet, 24)?, 40)
        };

        Some(Self {
            to: Mac(*frame.first_chunk()?),
            from: Mac(*frame[6..].first_chunk()?),
            source: SocketAddr::new(source, port_at(packet, ip_header_length)),
            destination: SocketAddr::new(destination, port_at(packet, ip_header_length + 2)),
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
                    let seen = Headers { to: own, from: SENDER, source: client, destination };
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

//! Encodes and sends path probes, and encodes path reports.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use kube_vip_common::mark::{self, DEFAULT_TTL};
use kube_vip_common::probe::{Message, NEEDS_TUNNEL, REPLIES_BLOCKED, REPORTED};
use tracing::{debug, warn};

use super::verifier::{PathProbe, Traffic};
use crate::linux::frames::{self, UDP};
use crate::linux::{PacketSocket, Wire as _};
use crate::view::PathReport;

/// Stand-ins for a client that belong to no host: the dummy address (RFC 7600) and the discard prefix (RFC 6666).
const CLIENT4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8));
const CLIENT6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1));
/// The IP protocol numbers of an encapsulated IPv4 and IPv6 packet.
const IPV4_IN_IP: u8 = 4;
const IPV6_IN_IP: u8 = 41;

/// Sends path probes. Like forwarded packets they bypass routing and the IP firewall, and like replies they pass TC
/// egress. The socket receives nothing, so it adds no cost to other traffic.
#[derive(Default)]
pub(super) struct PathSocket {
    socket: Option<PacketSocket>,
    warned: bool,
}

impl PathSocket {
    /// Sends a raw Ethernet `frame` on `interface`, opening the packet socket on first use. Errors are only logged.
    pub(super) fn send(&mut self, interface: u32, frame: &[u8]) {
        if self.socket.is_none() {
            match PacketSocket::open() {
                Ok(socket) => self.socket = Some(socket),
                Err(error) if !self.warned => {
                    self.warned = true;
                    warn!(%error, "failed to open a packet socket for path probes; it needs NET_RAW");
                }
                Err(_) => {}
            }
        }

        if let Some(socket) = &mut self.socket
            && let Err(error) = socket.send(interface, frame)
        {
            debug!(interface, %error, "failed to send a path probe");
        }
    }
}

/// Builds the Ethernet frame of a path probe, which tests whether the network delivers one kind of balanced traffic to
/// a peer. It is a UDP datagram with the source address, TTL and encapsulation of that traffic.
pub(super) fn frame(
    probe: &PathProbe,
    from: SocketAddr,
    to: SocketAddr,
    message: &Message,
) -> Vec<u8> {
    // A forwarded packet has a client's source address, so the probe uses a reserved address as the client. Its TTL is
    // the one with which a host marks a packet that it forwards for the first time.
    let client = if to.is_ipv4() { CLIENT4 } else { CLIENT6 };
    let earlier_attempts = 0;
    let forwarded_ttl = mark::ttl(earlier_attempts);
    let (source, ttl) = match probe.traffic {
        // An ordinary packet, which shows whether the peer answers at all.
        Traffic::Baseline => (from.ip(), DEFAULT_TTL),
        // A client's packet, forwarded on the default link, on another link, or through a tunnel.
        Traffic::Direct | Traffic::OtherLink | Traffic::Tunnel => (client, forwarded_ttl),
        // A backend's reply.
        Traffic::FromVip(vip) | Traffic::FromServiceVip(vip) => (vip, DEFAULT_TTL),
    };

    // The sender's real address follows the message, because the source address may be another.
    let payload = [message.words().concat(), frames::octets(from.ip())].concat();
    let datagram = frames::udp((source, from.port()).into(), to, &payload);
    let mut packet = frames::ip(source, to.ip(), UDP, ttl, &datagram);

    if probe.traffic == Traffic::Tunnel {
        let encapsulation = if to.is_ipv4() { IPV4_IN_IP } else { IPV6_IN_IP };
        packet = frames::ip(from.ip(), to.ip(), encapsulation, DEFAULT_TTL, &packet);
    }
    frames::ethernet(probe.hop.source, probe.hop.destination, to.is_ipv4(), &packet)
}

/// Encodes what this host has found out about the network path to a peer as the flags of a probe message. Zero means no
/// report.
pub(super) fn encode_report(report: Option<PathReport>) -> u32 {
    let Some(report) = report else { return 0 };

    let mut flags = REPORTED;
    if report.needs_tunnel {
        flags |= NEEDS_TUNNEL;
    }
    if report.replies_blocked {
        flags |= REPLIES_BLOCKED;
    }
    flags
}

/// Decodes from a message's `flags` what a peer has found out about the network path to this host; `None` if it reports
/// nothing.
pub(super) fn decode_report(flags: u32) -> Option<PathReport> {
    (flags & REPORTED != 0).then_some(PathReport {
        needs_tunnel: flags & NEEDS_TUNNEL != 0,
        replies_blocked: flags & REPLIES_BLOCKED != 0,
    })
}

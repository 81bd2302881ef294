//! Detects paths that silently drop large packets (RFC 2923 §2.1), with echo requests of several sizes.
//!
//! Where the kernel has learned a smaller path MTU, it fragments the requests, so a working path is not reported.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type};
use futures_util::future::join_all;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use super::Subject;
use super::network::{MAX_TARGETS, truncation_notice};
use crate::config::Config;
use crate::status::{Code, Condition, Topic};

/// Common MTUs of links and tunnels.
const COMMON_MTUS: [u16; 8] = [576, 1280, 1400, 1420, 1450, 1480, 1492, 1500];
const ROUNDS: usize = 3;
const ROUND_TIMEOUT: Duration = Duration::from_millis(500);
const ECHO_ID: u16 = u16::from_be_bytes(*b"kv");

/// Pings up to [`MAX_TARGETS`] peers with packets as large as the interface's MTU, and reports the paths that silently
/// drop them.
pub(super) async fn check(subject: &Subject) -> Vec<Condition> {
    let config = &subject.config;
    let interface = &config.interface;
    let Some(mtu) = subject.links.get(interface).and_then(|link| u16::try_from(link.mtu).ok())
    else {
        return Vec::new();
    };

    let probes: Vec<_> =
        targets(config).into_iter().map(|address| probe(address, interface, mtu)).collect();
    let mut found = Vec::from_iter(join_all(probes).await.into_iter().flatten());
    found.extend(truncation_notice(Topic::Mtu, config.remote_peers.len()));
    found
}

/// Pings `address` with several packet sizes. Returns a finding if it answers small packets but not those of size
/// `mtu`, or if the test could not run.
async fn probe(address: IpAddr, interface: &str, mtu: u16) -> Option<Condition> {
    match largest_echo(address, mtu).await {
        Ok(Some(largest)) if largest < mtu => Some(Code::MtuBlackHole.condition(
            address,
            format!("{address} answers packets of {largest} bytes, but those of {mtu} vanish without an ICMP error"),
            format!("raise the network's MTU to {mtu}, or on all hosts: ip link set {interface} mtu {largest}"),
        )),
        // A peer that answers no echo request is left to the other checks.
        Ok(_) => None,
        Err(error) => {
            let evidence = format!("the path MTU to {address} was not checked: {error}");
            let remedy = "run as root, once the peer is reachable";
            Some(Code::NotChecked.condition(address, evidence, remedy).under(Topic::Mtu))
        }
    }
}

/// The peer addresses whose path MTU is tested. Hosts with an agent come first, since most traffic is forwarded to
/// them.
fn targets(config: &Config) -> Vec<IpAddr> {
    let agentless = config.remote_peers.iter().filter(|peer| !config.may_have_agent(&peer.id));
    let peers = config.probed_peers().chain(agentless);
    peers.filter_map(|peer| peer.addresses.first().copied()).take(MAX_TARGETS).collect()
}

/// The largest size up to `mtu` at which `address` answers an echo request; `None` if it answers none.
async fn largest_echo(address: IpAddr, mtu: u16) -> io::Result<Option<u16>> {
    let socket = connect_icmp_socket(address)?;

    let mut largest = None;
    let mut buffer = [0; 128];
    for _ in 0..ROUNDS {
        // The largest request goes first, because a rate limit admits only the start of a burst.
        socket.send(&echo_request(address, mtu)).await?;
        for size in COMMON_MTUS.into_iter().rev().filter(|size| *size < mtu) {
            socket.send(&echo_request(address, size)).await?;
        }

        let deadline = Instant::now() + ROUND_TIMEOUT;
        while let Ok(received) = timeout_at(deadline, socket.recv(&mut buffer)).await {
            let length = received?;
            largest = largest.max(answered_size(address, &buffer[..length]));
            if largest == Some(mtu) {
                return Ok(largest);
            }
        }
    }
    Ok(largest)
}

/// Opens a raw ICMP socket that is connected to `address`. Tokio has no type for raw sockets, but [`UdpSocket`] can
/// send and receive on one.
fn connect_icmp_socket(address: IpAddr) -> io::Result<UdpSocket> {
    let target = SocketAddr::new(address, 0);
    let protocol = if address.is_ipv4() { Protocol::ICMPV4 } else { Protocol::ICMPV6 };

    let socket = Socket::new(Domain::for_address(target), Type::RAW.nonblocking(), Some(protocol))?;
    socket.connect(&target.into())?;
    UdpSocket::from_std(socket.into())
}

/// An echo request to `target`, for an IP packet of `size` bytes. Its sequence number is the size.
fn echo_request(target: IpAddr, size: u16) -> Vec<u8> {
    const IPV4_HEADER_LENGTH: usize = 20;
    const IPV6_HEADER_LENGTH: usize = 40;

    let echo = IcmpEchoHeader { id: ECHO_ID, seq: size };
    // Zero padding does not change the checksum, and the kernel computes that of ICMPv6 (RFC 3542 §3.1).
    let (mut message, ip_header_length) = if target.is_ipv4() {
        let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &[]);
        (header.to_bytes().to_vec(), IPV4_HEADER_LENGTH)
    } else {
        let header = Icmpv6Header::new(Icmpv6Type::EchoRequest(echo));
        (header.to_bytes().to_vec(), IPV6_HEADER_LENGTH)
    };

    message.resize(usize::from(size).saturating_sub(ip_header_length), 0);
    message
}

/// The size of the request that a packet from `sender` answers; `None` unless it is a reply to this check.
fn answered_size(sender: IpAddr, packet: &[u8]) -> Option<u16> {
    let echo = if sender.is_ipv4() {
        // Only IPv4 raw sockets deliver the IP header. The low four bits of its first byte count its 32-bit words.
        let ip_header_length = usize::from(packet.first()? & 0xf) * 4;
        let message = packet.get(ip_header_length..)?;
        let (header, _) = Icmpv4Header::from_slice(message).ok()?;
        let Icmpv4Type::EchoReply(echo) = header.icmp_type else { return None };
        echo
    } else {
        let (header, _) = Icmpv6Header::from_slice(packet).ok()?;
        let Icmpv6Type::EchoReply(echo) = header.icmp_type else { return None };
        echo
    };

    // Each request has its size as the sequence number, which the reply repeats.
    (echo.id == ECHO_ID).then_some(echo.seq)
}

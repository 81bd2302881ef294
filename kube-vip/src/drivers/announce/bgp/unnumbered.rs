//! Router discovery for unnumbered BGP on a point-to-point link.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use anyhow::bail;
use nix::net::if_::if_nametoindex;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::timeout;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);

/// ICMPv6 types (RFC 4443 §4, RFC 4861 §4).
const ECHO_REQUEST: u8 = 128;
const ECHO_REPLY: u8 = 129;
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;

const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Discovers the router on `interface` and returns its link-local address with `port`.
///
/// # Errors
/// The interface is missing or has no IPv6, or no router replies.
pub(super) async fn find(interface: &str, port: u16) -> anyhow::Result<SocketAddr> {
    match timeout(DISCOVERY_TIMEOUT, solicit(interface)).await {
        Ok(Ok((address, index))) => Ok(SocketAddrV6::new(address, port, 0, index).into()),
        Ok(Err(error)) => bail!(
            "router discovery failed on {interface}: {error}; check that it is up and has \
             IPv6 enabled"
        ),
        Err(_) => {
            bail!("no router on {interface} advertises itself or answers a ping to {ALL_ROUTERS}")
        }
    }
}

/// Prompts the routers on `interface` to reply. Returns the first one's link-local address, and the interface's index.
async fn solicit(interface: &str) -> io::Result<(Ipv6Addr, u32)> {
    let index = if_nametoindex(interface)?;
    let socket = open_icmpv6_socket(interface)?;

    send_probes(&socket, index).await?;
    let router = receive_reply(&socket).await?;
    Ok((router, index))
}

/// Opens a raw ICMPv6 socket on `interface`. The kernel fills in the checksums of its messages (RFC 3542 §3.1).
fn open_icmpv6_socket(interface: &str) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.bind_device(Some(interface.as_bytes()))?;
    // Neighbour discovery messages with any other hop limit are discarded (RFC 4861 §6.1).
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket.into())
}

/// Sends the ICMPv6 messages that make the routers on the interface `index` reply and accept a BGP session.
async fn send_probes(socket: &UdpSocket, index: u32) -> io::Result<()> {
    // Each message has the minimum length for its type, and all its fields but the type are zero.
    let probes = [
        // FRR accepts a session only after a router advertisement. Its lifetime of 0 keeps this host from becoming a
        // default router.
        (ROUTER_ADVERTISEMENT, 16, ALL_NODES),
        (ROUTER_SOLICITATION, 8, ALL_ROUTERS),
        // Routers that send no advertisements still answer a ping.
        (ECHO_REQUEST, 8, ALL_ROUTERS),
    ];

    for (icmp_type, length, multicast_group) in probes {
        let mut message = vec![0; length];
        message[0] = icmp_type;
        socket.send_to(&message, SocketAddrV6::new(multicast_group, 0, 0, index)).await?;
    }
    Ok(())
}

/// Waits for a router advertisement or an echo reply from a link-local address, and returns that address.
async fn receive_reply(socket: &UdpSocket) -> io::Result<Ipv6Addr> {
    loop {
        // Only the first byte of a message is read: its ICMPv6 type.
        let mut icmp_type = [0];
        let (length, source) = socket.recv_from(&mut icmp_type).await?;

        let is_reply = length == 1 && matches!(icmp_type, [ROUTER_ADVERTISEMENT | ECHO_REPLY]);
        if is_reply
            && let SocketAddr::V6(source) = source
            && source.ip().is_unicast_link_local()
        {
            return Ok(*source.ip());
        }
    }
}

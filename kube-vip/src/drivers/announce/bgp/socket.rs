//! Creates and configures the TCP sockets of BGP sessions.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::bail;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::config::{Peering, RouterAddress};
use crate::linux::tcp::sign_with_md5;

/// Long enough for three SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// DSCP CS6, for network control (RFC 4594 §3.2).
const NETWORK_CONTROL: u32 = 0xc0;

/// Connects to a router. The error message includes likely causes.
pub(super) async fn dial(peering: &Peering, remote: SocketAddr) -> anyhow::Result<TcpStream> {
    let socket = prepare(peering, remote)?;
    let connecting = TcpSocket::from_std_stream(socket.into()).connect(remote);
    match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => bail!("cannot connect to {remote}: {error}"),
        Err(_elapsed) => {
            // A password mismatch shows as a timeout too, because a segment with a wrong, missing or unexpected TCP MD5
            // signature is dropped silently (RFC 2385 §2).
            let password_hint = match peering.router.password {
                Some(_) => "the password is wrong",
                None => "it requires a password",
            };
            bail!(
                "timeout connecting to {remote}: it is down or filtered, more than a hop \
                 away, or {password_hint}"
            )
        }
    }
}

/// Creates the socket for an outgoing BGP connection to `remote`, with its options, TCP MD5 password and source
/// address.
fn prepare(peering: &Peering, remote: SocketAddr) -> io::Result<Socket> {
    let router = &peering.router;
    let socket = open(remote.ip())?;
    set_options(&SockRef::from(&socket), peering, remote.ip())?;
    if let Some(password) = &router.password {
        sign_with_md5(&socket, remote, password.bytes())?;
    }

    // The source settings do not apply to an unnumbered router, which is configured by its interface alone.
    if let RouterAddress::Numbered(_) = router.address {
        let any_port = 0;
        bind(&socket, peering, remote.ip(), any_port)?;
    }
    Ok(socket)
}

/// Opens a listener for BGP connections from several routers, each given by its address and settings. They must share
/// an address family, port and source address, so those are taken from the first.
pub(super) fn listen(peerings: &[(IpAddr, &Peering)]) -> io::Result<TcpListener> {
    const BACKLOG: i32 = 16;
    const ANY_PORT: u16 = 0;

    let &(first_address, first_peering) = peerings.first().ok_or(io::ErrorKind::InvalidInput)?;
    let socket = open(first_address)?;
    socket.set_reuse_address(true)?;

    // The SYN-ACK must reach every router and pass a TTL check (RFC 5082). The per-router TTL is set after accept.
    set_ttl(&SockRef::from(&socket), first_address, u8::MAX)?;

    for (address, peering) in peerings {
        if let Some(password) = &peering.router.password {
            sign_with_md5(&socket, SocketAddr::new(*address, ANY_PORT), password.bytes())?;
        }
    }

    bind(&socket, first_peering, first_address, first_peering.router.port)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Sets TTL, `TCP_NODELAY` and DSCP on an outgoing or accepted BGP connection.
pub(super) fn set_options(
    socket: &SockRef<'_>,
    Peering { speaker, router }: &Peering,
    remote: IpAddr,
) -> io::Result<()> {
    // By default, a router in another AS must be directly connected, whereas one in our own may be any distance away.
    let is_same_as = router.remote_as == Some(speaker.local_as);
    let default_ttl = if is_same_as { u8::MAX } else { 1 };
    set_ttl(socket, remote, router.ttl.unwrap_or(default_ttl))?;

    socket.set_tcp_nodelay(true)?;
    set_network_control_dscp(socket, remote)
}

/// Marks the socket's packets as network control traffic. `address` only selects the IP version.
pub(super) fn set_network_control_dscp(socket: &SockRef<'_>, address: IpAddr) -> io::Result<()> {
    if address.is_ipv4() {
        socket.set_tos_v4(NETWORK_CONTROL)
    } else {
        socket.set_tclass_v6(NETWORK_CONTROL)
    }
}

pub(super) fn set_ttl(socket: &SockRef<'_>, remote: IpAddr, ttl: u8) -> io::Result<()> {
    if remote.is_ipv4() {
        socket.set_ttl_v4(ttl.into())
    } else {
        socket.set_unicast_hops_v6(ttl.into())
    }
}

/// Creates a non-blocking TCP socket for the IP version of `remote` only.
fn open(remote: IpAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address((remote, 0).into()), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    if remote.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

/// Binds to `port`, and to the configured source interface and source address. An address of another family than
/// `remote` is ignored.
fn bind(
    socket: &Socket,
    Peering { speaker, .. }: &Peering,
    remote: IpAddr,
    port: u16,
) -> io::Result<()> {
    if let Some(name) = &speaker.source_interface {
        socket
            .bind_device(Some(name.as_bytes()))
            .map_err(|error| with_context(&error, &format!("bgp_sourceif {name}")))?;
    }

    let any_address =
        if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let source = speaker.source_address.filter(|address| address.is_ipv4() == remote.is_ipv4());
    let local = SocketAddr::new(source.unwrap_or(any_address), port);
    socket
        .bind(&local.into())
        .map_err(|error| with_context(&error, &format!("cannot bind to {local}")))
}

fn with_context(error: &io::Error, context: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{context}: {error}"))
}

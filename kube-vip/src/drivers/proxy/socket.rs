//! Opens connections to backends, and sets the options of both sides' sockets.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use kube_vip_common::mark::{PROBE_PRIORITY, PROBE_TTL};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};

use super::selector::Server;
use super::settings::Settings;
use crate::linux::proxy_protocol;

/// The two ends of a client's connection.
#[derive(Clone, Copy)]
pub(super) struct Client {
    pub(super) address: SocketAddr,
    /// May be a wildcard, unless the load balancer sends PROXY headers.
    pub(super) destination: SocketAddr,
}

/// Connects to a server on behalf of a client, and marks the server as responsive. If the PROXY protocol is configured,
/// it sends that header first.
pub(super) async fn connect(
    server: &Server,
    client: Client,
    settings: &Settings,
) -> io::Result<TcpStream> {
    let address = server.address_for(client, settings);
    let mut stream = open(address)?.connect(address).await?;
    server.mark_responsive();

    // If nothing listens on a local port, the kernel may pick it as the source port, and the socket connects to itself.
    if server.is_local && stream.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }

    if let Some(version) = settings.options.proxy_protocol {
        let header = proxy_protocol::header(version, client.address, client.destination);
        stream.write_all(&header).await?;
    }
    Ok(stream)
}

/// Creates a TCP socket for a connection to the backend at `address`.
///
/// It gets the same TTL and priority as health checks. These exempt its packets from kube-vip's load balancing, both on
/// this host and on the backend's.
fn open(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    let options = SockRef::from(&socket);
    if address.is_ipv4() {
        options.set_ttl_v4(PROBE_TTL.into())?;
    } else {
        options.set_unicast_hops_v6(PROBE_TTL.into())?;
    }

    // Fails without `CAP_NET_ADMIN`, but then there are no cgroup programs to bypass.
    let _ = options.set_priority(PROBE_PRIORITY);
    options.set_tcp_nodelay(true)?;
    Ok(socket)
}

/// Detects a dead peer within two minutes.
pub(super) fn enable_keepalive(socket: &SockRef<'_>) {
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(15))
        .with_retries(4);
    let _ = socket.set_tcp_keepalive(&keepalive);
}

/// Makes closing the socket send a reset.
pub(super) fn reset_on_close(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

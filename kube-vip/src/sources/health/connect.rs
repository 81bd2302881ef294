//! Opens the TCP connections of probes. They bypass the balancers, and end with a reset, so that thousands of them
//! leave no TIME-WAIT sockets.

use std::io;
use std::net::{IpAddr, SocketAddr};

use kube_vip_common::mark::{PROBE_PRIORITY, PROBE_TTL};
use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};

pub(super) async fn open(address: SocketAddr) -> io::Result<TcpStream> {
    connect(socket(address)?, address).await
}

/// Tests for a listener without the server's noticing. MySQL blocks a host that connects 100 times without a login,
/// and others log each such connection.
pub(crate) async fn half_open(address: SocketAddr, source: Option<IpAddr>) -> io::Result<()> {
    let socket = socket(address)?;
    if let Some(source) = source {
        socket.bind((source, 0).into())?;
    }

    // The handshake's last ACK is then delayed by 200 ms (`tcp_rcv_synsent_state_process`), and the reset comes first.
    SockRef::from(&socket).set_tcp_quickack(false)?;
    connect(socket, address).await.map(drop)
}

fn socket(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_zero_linger()?;

    let options = SockRef::from(&socket);
    match address {
        SocketAddr::V4(_) => options.set_ttl_v4(PROBE_TTL.into())?,
        SocketAddr::V6(_) => options.set_unicast_hops_v6(PROBE_TTL.into())?,
    }
    // Fails without `CAP_NET_ADMIN`, but then there are no cgroup programs to bypass.
    let _ = options.set_priority(PROBE_PRIORITY);
    Ok(socket)
}

async fn connect(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpStream> {
    let stream = socket.connect(address).await?;

    // A socket can connect to itself if the target is a closed local port in the ephemeral range (RFC 9293 §3.5,
    // simultaneous open).
    if stream.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    stream.set_nodelay(true)?;
    Ok(stream)
}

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

/// Tests whether a TCP port is open, but resets the connection before the handshake completes, so that the server never
/// sees it. MySQL blocks a host that connects 100 times without a login, and other servers log each such connection.
pub(crate) async fn half_open(address: SocketAddr, source: Option<IpAddr>) -> io::Result<()> {
    let socket = socket(address)?;
    if let Some(source) = source {
        socket.bind((source, 0).into())?;
    }

    // Without quick ACKs, Linux delays the handshake's last ACK by 200 ms (`tcp_rcv_synsent_state_process`). Dropping
    // the stream sends a reset before then.
    SockRef::from(&socket).set_tcp_quickack(false)?;
    connect(socket, address).await.map(drop)
}

/// Creates the TCP socket for a health probe to `address`.
///
/// Its special TTL and priority tell kube-vip's eBPF programs not to load-balance the connection. It closes with a
/// reset, so that it leaves no TIME-WAIT state.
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

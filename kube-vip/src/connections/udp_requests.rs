//! Asks a UDP backend a harmless question, if its port names a protocol that has one.
//!
//! Only an answer tells a server that ignores its clients from one that never replies, such as syslog.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::{Port, forwarding};

pub(super) const TIMEOUT: Duration = Duration::from_secs(1);

/// A recursive query for the name servers of the root (RFC 1035 §4.1).
const DNS: &[u8] = b"kv\x01\0\0\x01\0\0\0\0\0\0\0\0\x02\0\x01";

/// A long header with a reserved version, which calls for version negotiation (RFC 9000 §6.3).
const QUIC: &[u8] = b"\xc0\x0a\x0a\x0a\x0a\x08kube-vip\x08kube-vip";

/// Servers ignore shorter datagrams (RFC 9000 §14.1).
const QUIC_LENGTH: usize = 1200;

/// Whether a UDP backend replies to a harmless request in time. The protocol is guessed from the frontend's port
/// number, or else from the backend's. The result is false if neither is known.
pub(super) async fn answers(port: Port, backend: SocketAddr) -> bool {
    let Some(request) = request(port.address().port()).or_else(|| request(backend.port())) else {
        return false;
    };
    matches!(timeout(TIMEOUT, exchange(backend, &request)).await, Ok(Ok(())))
}

/// Returns a request that a server on this well-known UDP port answers: DNS on 53, and QUIC on 443 and 853.
fn request(port: u16) -> Option<Vec<u8>> {
    match port {
        53 => Some(DNS.to_vec()),
        443 | 853 => {
            let mut packet = QUIC.to_vec();
            packet.resize(QUIC_LENGTH, 0);
            Some(packet)
        }
        _ => None,
    }
}

/// Sends `request` to `backend` over UDP, and waits for any reply.
async fn exchange(backend: SocketAddr, request: &[u8]) -> io::Result<()> {
    let socket = UdpSocket::bind(forwarding::unspecified(backend.ip())).await?;
    socket.connect(backend).await?;
    socket.send(request).await?;
    socket.recv(&mut [0]).await.map(drop)
}

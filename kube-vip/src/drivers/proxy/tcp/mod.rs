//! The TCP mode, for what the kernel cannot do: counting connections, the PROXY protocol, and loopback.

mod affinity;
mod relay;
mod selector;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

pub(super) use self::affinity::Groups;
use self::selector::Assignment;
pub(super) use self::selector::Selector;
use super::listener::{Open, Traffic};
use super::upstream;
use crate::linux::proxy_protocol;

/// Allows for two lost SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

const MAX_ATTEMPTS: usize = 3;

pub(super) async fn serve(
    client: TcpStream,
    peer: SocketAddr,
    selector: Arc<Selector>,
    traffic: Arc<Traffic>,
) {
    let _open = Open::new(&traffic);
    traffic.requests.fetch_add(1, Ordering::Relaxed);
    let Some((server, mut assignment)) = connect(&client, peer, &selector).await else {
        traffic.failed.fetch_add(1, Ordering::Relaxed);
        return reset(&client);
    };
    let mut ends = Ends { client, server, is_finished: false };
    ends.is_finished = tokio::select! {
        biased;
        result = relay::copy_bidirectional(&mut ends.client, &mut ends.server) => result.is_ok(),
        () = assignment.revoked() => false,
    };
}

/// Resets an unfinished connection, since a FIN would pass a truncated stream off as whole.
struct Ends {
    client: TcpStream,
    server: TcpStream,
    is_finished: bool,
}

impl Drop for Ends {
    fn drop(&mut self) {
        if !self.is_finished {
            reset(&self.client);
            reset(&self.server);
        }
    }
}

/// Tries another backend if one does not accept the connection.
async fn connect(
    client: &TcpStream,
    peer: SocketAddr,
    selector: &Selector,
) -> Option<(TcpStream, Assignment)> {
    let mut tried = Vec::new();
    while tried.len() < MAX_ATTEMPTS {
        let assignment = selector.assign(peer.ip().to_canonical(), &tried)?;
        let attempt = async {
            let mut server = upstream::connect(assignment.address, CONNECT_TIMEOUT).await?;
            // A server may stop reading for longer.
            SockRef::from(&server).set_tcp_user_timeout(None)?;
            if let Some(version) = assignment.proxy_protocol {
                server
                    .write_all(&proxy_protocol::header(version, peer, client.local_addr()?))
                    .await?;
            }
            io::Result::Ok(server)
        };
        match attempt.await {
            Ok(server) => return Some((server, assignment)),
            Err(error) => {
                tracing::debug!(%error, backend = %assignment.address, "failed to connect");
                tried.push(assignment.address);
            }
        }
    }
    None
}

fn reset(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

//! Keep-alive connections to backends.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::body::RequestBody;
use super::server_stream::ServerStream;
use crate::config::Trust;
use crate::drivers::proxy::selector::Server;
use crate::drivers::proxy::settings::{Mode, Settings};
use crate::drivers::proxy::socket::{self, Client};
use crate::linux::tls;

/// Shorter than servers' keep-alive timeouts, which are usually at least 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// `TCP_USER_TIMEOUT` with `type: http`: how long sent data may remain unacknowledged.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

const MAX_IDLE: usize = 256;

/// Whether a request may reuse an idle connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionPolicy {
    IdleOrNew,
    New,
    NewForTunnel,
}

/// A connection to a backend.
pub(super) struct Connection {
    pub(super) sender: SendRequest<RequestBody>,
    pub(super) server: Arc<Server>,
    /// It has been idle, so the backend may already have closed it.
    pub(super) is_reused: bool,
    /// Open while a request of `sender` is pending.
    pub(super) socket: RawFd,
    pool: Weak<Pool>,
}

/// The idle connections of one listening socket, or of one client.
#[derive(Default)]
pub(in crate::drivers::proxy) struct Pool {
    idle: Mutex<Idle>,
    tls: Mutex<BTreeMap<Trust, tls::Settings>>,
}

#[derive(Default)]
struct Idle {
    /// The oldest first.
    connections: Vec<(Instant, Connection)>,
    has_sweeper: bool,
}

impl Pool {
    /// Takes the most recently used idle connection to `server` out of the pool, or to any server if that is `None`.
    /// Connections that turn out to be expired or closed are discarded on the way.
    pub(super) async fn take(&self, server: Option<&Arc<Server>>) -> Option<Connection> {
        loop {
            let (idle_since, mut connection) = self.remove_newest(server)?;
            if idle_since.elapsed() < IDLE_TIMEOUT && connection.sender.ready().await.is_ok() {
                return Some(connection);
            }
        }
    }

    /// Removes the most recently used idle connection to `server`, or to any server if that is `None`. Returns it with
    /// the time at which it became idle.
    fn remove_newest(&self, server: Option<&Arc<Server>>) -> Option<(Instant, Connection)> {
        let mut idle = self.idle.lock();
        let index = idle.connections.iter().rposition(|(_, connection)| {
            server.is_none_or(|server| Arc::ptr_eq(server, &connection.server))
        })?;
        Some(idle.connections.remove(index))
    }

    /// Returns an idle connection to `server` if `policy` allows that and there is one, and otherwise opens a new one.
    pub(super) async fn take_or_open(
        self: &Arc<Self>,
        server: Arc<Server>,
        client: Client,
        policy: ConnectionPolicy,
        settings: &Settings,
    ) -> io::Result<Connection> {
        if policy == ConnectionPolicy::IdleOrNew
            && let Some(connection) = self.take(Some(&server)).await
        {
            return Ok(connection);
        }
        Box::pin(self.open(server, client, policy, settings)).await
    }

    /// Opens a new HTTP connection to `server` on behalf of `client`, with TLS if the server's URL asks for that.
    async fn open(
        self: &Arc<Self>,
        server: Arc<Server>,
        client: Client,
        policy: ConnectionPolicy,
        settings: &Settings,
    ) -> io::Result<Connection> {
        let is_for_tunnel = policy == ConnectionPolicy::NewForTunnel;
        let stream = socket::connect(&server, client, settings).await?;
        set_socket_options(&stream, settings.mode, is_for_tunnel)?;
        let socket = stream.as_raw_fd();

        // The trust settings say how to verify the certificate of a server with TLS.
        let tls_trust = if server.target.tls { server.trust.as_ref() } else { None };
        let sender = match tls_trust {
            Some(trust) => {
                let tls_stream = self.connector(trust)?.connect(tls_name(&server), stream).await?;
                handshake(tls_stream, &server).await?
            }
            // A tunnel (CONNECT or an upgrade) gets the bare stream, which reports write errors.
            None if is_for_tunnel => handshake(stream, &server).await?,
            // For plain HTTP, the wrapper hides write errors, so that hyper still reads a response that the server has
            // sent early.
            None => handshake(ServerStream(stream), &server).await?,
        };

        Ok(Connection { sender, server, is_reused: false, socket, pool: Arc::downgrade(self) })
    }

    /// Returns a TLS connector that verifies servers with `trust`. Its settings are cached for each `Trust`.
    fn connector(&self, trust: &Trust) -> io::Result<TlsConnector> {
        let mut tls = self.tls.lock();
        let settings =
            tls.entry(trust.clone()).or_insert_with(|| tls::Settings::new(trust.clone()));
        settings.get().map(TlsConnector::from).map_err(io::Error::other)
    }
}

impl Connection {
    /// Returns the connection to its pool, and starts the task that closes expired ones if that is not running. Its
    /// last response must be complete.
    ///
    /// The connection is dropped instead if it is closed, or the pool is full or gone.
    pub(super) fn release(mut self) {
        let Some(pool) = self.pool.upgrade() else { return };
        let mut idle = pool.idle.lock();
        if self.sender.is_closed() || idle.connections.len() >= MAX_IDLE {
            return;
        }

        self.is_reused = true;
        idle.connections.push((Instant::now(), self));
        if !idle.has_sweeper {
            idle.has_sweeper = true;
            tokio::spawn(sweep(Arc::downgrade(&pool)));
        }
    }
}

/// Sets the TCP options of a new connection to a backend: keepalives, and either a timeout for unacknowledged data (in
/// gateway mode) or a reset on close.
fn set_socket_options(stream: &TcpStream, mode: Mode, is_for_tunnel: bool) -> io::Result<()> {
    let options = SockRef::from(stream);
    socket::enable_keepalive(&options);

    if mode == Mode::Gateway {
        options.set_tcp_user_timeout(Some(ACK_TIMEOUT))?;
    } else if !is_for_tunnel {
        // Close with a reset, because each client opens a connection, and TIME-WAIT would use up the ports. A tunnel
        // (CONNECT or an upgrade) is exempt, since a reset would discard data that it has yet to send.
        socket::reset_on_close(stream);
    }
    Ok(())
}

/// The name that the server's TLS certificate must have: the host of its URL if that is valid, or else its IP address.
fn tls_name(server: &Server) -> ServerName<'static> {
    ServerName::try_from(server.target.host().to_owned())
        .unwrap_or_else(|_| ServerName::from(server.target.address.ip()))
}

/// Periodically closes the pool's connections that have been idle for too long. It ends once the pool is empty or
/// dropped.
async fn sweep(pool: Weak<Pool>) {
    loop {
        sleep(IDLE_TIMEOUT / 4).await;
        let Some(pool) = pool.upgrade() else { return };

        let mut idle = pool.idle.lock();
        idle.connections.retain(|(idle_since, _)| idle_since.elapsed() < IDLE_TIMEOUT);
        if idle.connections.is_empty() {
            idle.has_sweeper = false;
            return;
        }
    }
}

/// Starts an HTTP/1 client on `stream`, and returns the handle for sending requests.
///
/// A spawned task drives the connection until it ends, or until the server's connections are ordered to end (revoked).
async fn handshake<S>(stream: S, server: &Server) -> io::Result<SendRequest<RequestBody>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) = http1::Builder::new()
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    let revoked = server.revoked();

    tokio::spawn(async move {
        tokio::select! {
            biased;
            result = connection.with_upgrades() => {
                if let Err(error) = result {
                    tracing::debug!(%error, "backend connection failed");
                }
            }
            () = revoked => {}
        }
    });
    Ok(sender)
}

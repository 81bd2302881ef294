//! The pool of keep-alive connections to backends.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Empty};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use kube_vip_common::mark::{PROBE_PRIORITY, PROBE_TTL};

use super::idle_timeout::TrackedBody;
use super::listener::set_options;
use crate::config::{HttpBackend, Trust};
use crate::linux::tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Shorter than servers' keep-alive timeouts, which are usually at least 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// `TCP_USER_TIMEOUT`: how long sent data may remain unacknowledged.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of idle connections per backend.
const MAX_IDLE: usize = 64;

/// The request body sent to a backend; empty on a retry.
pub(super) type Body = Either<TrackedBody, Empty<Bytes>>;

/// A connection to a backend.
pub(super) struct Connection {
    pub(super) sender: SendRequest<Body>,
    /// The connection came from the pool, so the backend may already have closed it.
    pub(super) used: bool,
}

/// A pooled connection and the time at which it became idle.
type IdleConnection = (Instant, SendRequest<Body>);

/// A listener's idle backend connections and TLS settings.
#[derive(Default)]
pub(super) struct Pool {
    /// The round-robin counter.
    pub(super) turn: AtomicUsize,
    idle: Mutex<BTreeMap<HttpBackend, Vec<IdleConnection>>>,
    tls: Mutex<BTreeMap<Trust, tls::Settings>>,
}

impl Pool {
    /// Reuses an idle connection, or opens a new one.
    pub(super) async fn connection(
        &self,
        backend: &HttpBackend,
        trust: Option<&Trust>,
    ) -> io::Result<Connection> {
        while let Some(mut sender) = self.take(backend) {
            if sender.ready().await.is_ok() {
                return Ok(Connection { sender, used: true });
            }
        }
        self.new_connection(backend, trust).await
    }

    /// Opens a new connection, bypassing the pool.
    pub(super) async fn new_connection(
        &self,
        backend: &HttpBackend,
        trust: Option<&Trust>,
    ) -> io::Result<Connection> {
        let opened = timeout(CONNECT_TIMEOUT, self.open(backend, trust)).await;
        let sender = opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
        Ok(Connection { sender, used: false })
    }

    /// Returns a connection to the pool once its response is complete.
    pub(super) fn return_to_pool(
        self: &Arc<Self>,
        backend: &HttpBackend,
        mut sender: SendRequest<Body>,
    ) {
        let (pool, backend) = (Arc::clone(self), backend.clone());
        tokio::spawn(async move {
            if sender.ready().await.is_err() {
                return;
            }
            let mut idle = pool.idle.lock().unwrap_or_else(PoisonError::into_inner);
            let now = Instant::now();
            // Expire connections to all backends, including those no longer configured.
            idle.retain(|_, list| {
                list.retain(|(since, it)| now - *since < IDLE_TIMEOUT && !it.is_closed());
                !list.is_empty()
            });
            let list = idle.entry(backend).or_default();
            if list.len() < MAX_IDLE {
                list.push((now, sender));
            }
        });
    }

    /// Takes the most recently used idle connection.
    fn take(&self, backend: &HttpBackend) -> Option<SendRequest<Body>> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let (since, sender) = idle.get_mut(backend)?.pop()?;
        if since.elapsed() < IDLE_TIMEOUT {
            return Some(sender);
        }
        // The remaining connections are older, so they have expired too.
        idle.remove(backend);
        None
    }

    async fn open(
        &self,
        backend: &HttpBackend,
        trust: Option<&Trust>,
    ) -> io::Result<SendRequest<Body>> {
        let stream = connect(backend.address, ACK_TIMEOUT).await?;
        let Some(trust) = trust.filter(|_| backend.tls) else {
            return http_handshake(stream).await;
        };
        let settings = {
            let mut tls = self.tls.lock().unwrap_or_else(PoisonError::into_inner);
            let settings =
                tls.entry(trust.clone()).or_insert_with(|| tls::Settings::new(trust.clone()));
            settings.get().map_err(io::Error::other)?
        };
        let name = ServerName::try_from(backend.host().to_owned());
        let name = name.unwrap_or_else(|_| ServerName::from(backend.address.ip()));
        http_handshake(TlsConnector::from(settings).connect(name, stream).await?).await
    }
}

async fn http_handshake<S>(stream: S) -> io::Result<SendRequest<Body>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "backend connection failed");
        }
    });
    Ok(sender)
}

/// Connects with the health checks' TTL and priority, which bypass the load balancers on both hosts.
pub(super) async fn connect(address: SocketAddr, ack_timeout: Duration) -> io::Result<TcpStream> {
    let v4 = address.is_ipv4();
    let socket = if v4 { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    let options = SockRef::from(&socket);
    if v4 {
        options.set_ttl_v4(PROBE_TTL.into())?;
    } else {
        options.set_unicast_hops_v6(PROBE_TTL.into())?;
    }
    // Fails without `CAP_NET_ADMIN`, but then there are no cgroup programs to bypass.
    let _ = options.set_priority(PROBE_PRIORITY);
    set_options(&options);
    // A dead host sends no RST. This limits the handshake too.
    options.set_tcp_user_timeout(Some(ack_timeout))?;
    let stream = socket.connect(address).await?;
    if stream.local_addr()? == address {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(stream)
}

//! Accepts and serves connections on one address.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::{SockRef, Socket};
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::budget::{self, Permit};
use super::exchange::Exchange;
use super::interim::{Connection, Interim};
use super::tcp::Selector;
use super::upstream::Pool;
use crate::linux::poll::poll;

use crate::linux::tcp;
use crate::plan::Proxy;

/// A connection is closed if the next request's headers do not arrive within this time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough for every browser's cookies.
const MAX_HEADER_BYTES: usize = 64 << 10;

/// A listener's traffic counters.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Open client connections.
    pub connections: AtomicU64,
    /// Total requests received; in TCP mode, connections.
    pub requests: AtomicU64,
    /// Requests that no backend answered.
    pub failed: AtomicU64,
}

/// A running listener. Dropping it closes the socket and all its connections.
pub(super) struct Listener {
    proxy: watch::Sender<Arc<Proxy>>,
    /// Set in TCP mode.
    selector: Option<Arc<Selector>>,
    traffic: Arc<Traffic>,
    is_ipv6_only: bool,
    acceptors: Vec<Acceptor>,
}

/// One socket of a listener, and its task.
struct Acceptor {
    task: AbortHandle,
    socket: Arc<AsyncFd<Socket>>,
    _permit: Option<Permit>,
}

impl Listener {
    /// Binds `address` before returning, with a socket for each runtime.
    pub(super) fn start<'a>(
        address: SocketAddr,
        proxy: &Proxy,
        selector: Option<Arc<Selector>>,
        runtimes: impl ExactSizeIterator<Item = &'a Handle>,
    ) -> io::Result<Self> {
        let proxy = watch::Sender::new(Arc::new(proxy.clone()));
        let is_ipv6_only = selector.as_ref().is_some_and(|selector| selector.is_ipv6_only());
        let mut listener =
            Self { proxy, selector, traffic: Arc::default(), is_ipv6_only, acceptors: Vec::new() };

        let count = if budget::is_scarce() { 1 } else { runtimes.len() };
        for (socket, runtime) in
            tcp::bind_group(address, count, is_ipv6_only)?.into_iter().zip(runtimes)
        {
            // Accepted sockets inherit them.
            set_options(&SockRef::from(&socket));

            let _in_runtime = runtime.enter();
            let socket = Arc::new(poll(socket)?);
            let task = serve(
                Arc::clone(&socket),
                listener.proxy.subscribe(),
                listener.selector.clone(),
                listener.traffic(),
            );
            let task = runtime.spawn(task).abort_handle();
            listener.acceptors.push(Acceptor { task, socket, _permit: budget::for_listener() });
        }
        Ok(listener)
    }

    /// Whether it was started for this selector, with its present socket options.
    pub(super) fn uses(&self, selector: Option<&Arc<Selector>>) -> bool {
        self.selector.as_ref().map(Arc::as_ptr) == selector.map(Arc::as_ptr)
            && selector.is_none_or(|selector| selector.is_ipv6_only() == self.is_ipv6_only)
    }

    pub(super) fn name(&self) -> String {
        self.proxy.borrow().name.clone()
    }

    pub(super) fn mode(&self) -> &'static str {
        if self.selector.is_some() { "TCP" } else { "HTTP" }
    }

    /// Applies a new configuration to subsequent requests.
    pub(super) fn update(&self, proxy: &Proxy) {
        self.proxy.send_if_modified(|current| {
            let changed = **current != *proxy;
            if changed {
                *current = Arc::new(proxy.clone());
            }
            changed
        });
    }

    pub(super) fn traffic(&self) -> Arc<Traffic> {
        Arc::clone(&self.traffic)
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.task.abort();
        // The task ends later, and the port must be free at once for a successor.
        let _ = self.socket.get_ref().shutdown(std::net::Shutdown::Both);
    }
}

/// Takes a permit only once a client waits. At the limit, clients stay in the kernel's backlog.
async fn accept(listener: &AsyncFd<Socket>) -> io::Result<(TcpStream, SocketAddr, Permit)> {
    const FLAGS: i32 = libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;

    loop {
        let mut ready = listener.readable().await?;
        let permit = budget::for_connection().await.map_err(io::Error::other)?;
        let Ok(accepted) = ready.try_io(|listener| listener.get_ref().accept4(FLAGS)) else {
            continue;
        };

        let (socket, client) = accepted?;
        let client = client.as_socket().ok_or(io::ErrorKind::InvalidData)?;
        return Ok((TcpStream::from_std(socket.into())?, client, permit));
    }
}

/// The accept loop. Aborting it also closes its connections.
async fn serve(
    socket: Arc<AsyncFd<Socket>>,
    proxy: watch::Receiver<Arc<Proxy>>,
    selector: Option<Arc<Selector>>,
    traffic: Arc<Traffic>,
) {
    let pool = Arc::new(Pool::default());
    let mut connections = JoinSet::new();
    loop {
        let accepted = accept(&socket).await;
        while connections.try_join_next().is_some() {}
        let Ok((stream, client, permit)) =
            accepted.inspect_err(|error| tracing::debug!(%error, "failed to accept a connection"))
        else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        if let Some(selector) = selector.clone() {
            let traffic = Arc::clone(&traffic);
            connections.spawn(async move {
                let _permit = permit;
                super::tcp::serve(stream, client, selector, traffic).await;
            });
            continue;
        }
        let exchange = Exchange {
            client: client.ip(),
            proxy: proxy.clone(),
            pool: Arc::clone(&pool),
            traffic: Arc::clone(&traffic),
            interim: Interim::default(),
        };
        connections.spawn(async move {
            let _permit = permit;
            connection(stream, exchange).await;
        });
    }
}

async fn connection(stream: TcpStream, exchange: Exchange) {
    let traffic = Arc::clone(&exchange.traffic);
    let _open = Open::new(&traffic);
    let exchange = Arc::new(exchange);
    let tunnels = Arc::new(tokio::sync::Mutex::new(JoinSet::new()));
    let stream = Connection::new(TokioIo::new(stream), exchange.interim.clone());
    let handle = service_fn(|request| {
        let (exchange, tunnels) = (Arc::clone(&exchange), Arc::clone(&tunnels));
        async move { exchange.proxy_request(request, &tunnels).await }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .half_close(true)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(stream, handle)
        .with_upgrades()
        .await;
    if let Err(error) = served {
        tracing::debug!(client = %exchange.client, %error, "client connection failed");
    }
    // Wait for upgraded connections to finish.
    while tunnels.lock().await.join_next().await.is_some() {}
}

/// Sends without delay, and detects dead peers.
pub(super) fn set_options(socket: &SockRef<'_>) {
    let _ = socket.set_tcp_nodelay(true);
    let often = socket2::TcpKeepalive::new().with_time(Duration::from_secs(60));
    let often = often.with_interval(Duration::from_secs(15)).with_retries(4);
    let _ = socket.set_tcp_keepalive(&often);
}

/// Decrements the count of open connections when dropped.
pub(super) struct Open<'a>(&'a Traffic);

impl<'a> Open<'a> {
    pub(super) fn new(traffic: &'a Traffic) -> Self {
        traffic.connections.fetch_add(1, Ordering::Relaxed);
        Self(traffic)
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

//! Accepts connections on one address, and starts a task for each.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{SockRef, Socket};
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::budget::{self, Permit};
use super::http::Pool;
use super::selector::Selector;
use super::settings::{Mode, Settings};
use super::socket::{Client, enable_keepalive};
use super::{http, tcp};
use crate::linux::poll::poll as register_with_runtime;
use crate::linux::runtime_thread::RuntimeThread;
use crate::linux::tcp::bind_group;

const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Listening sockets, by the address that they were opened for.
pub(super) type Sockets = BTreeMap<SocketAddr, Vec<Socket>>;

/// A listener's traffic counters.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// Open client connections.
    pub connections: AtomicU64,
    /// Total requests received; in TCP mode, connections.
    pub requests: AtomicU64,
    /// Requests that no backend answered.
    pub failed: AtomicU64,
}

/// A running listener. Dropping it stops accepting, but not its connections.
pub(super) struct Listener {
    shared: Arc<Shared>,
    socket_settings: SocketSettings,
    acceptors: Vec<Acceptor>,
}

/// The settings that a listener's sockets depend on.
#[derive(PartialEq, Eq)]
struct SocketSettings {
    is_ipv6_only: bool,
    last_port: Option<u16>,
}

/// What a listener shares with its tasks.
struct Shared {
    selector: Mutex<Arc<Selector>>,
    traffic: Arc<Traffic>,
    is_stopped: AtomicBool,
}

/// One socket of a listener, and its task.
struct Acceptor {
    address: SocketAddr,
    task: AbortHandle,
    socket: Arc<AsyncFd<Socket>>,
    _permit: Option<Permit>,
}

/// An accepted connection. It counts as open until this is dropped.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) selector: Arc<Selector>,
    listener: Arc<Shared>,
    _permit: Permit,
}

impl Listener {
    /// Opens the sockets for `address` and its port range, and starts to accept on `threads`.
    ///
    /// Sockets in `inherited`, which the previous agent has handed over, are used instead of binding.
    /// `old_listener_addresses` are still bound by listeners that are about to be closed, and whose ports the new
    /// sockets may share meanwhile (see [`Self::share_ports`]).
    pub(super) fn start(
        address: SocketAddr,
        selector: &Arc<Selector>,
        threads: &[RuntimeThread],
        inherited: &mut Sockets,
        old_listener_addresses: &[SocketAddr],
    ) -> io::Result<Self> {
        let socket_settings = SocketSettings::of(&selector.settings());
        let sockets = socket_settings.open_sockets(
            address,
            threads.len(),
            inherited,
            old_listener_addresses,
        )?;

        let shared = Arc::new(Shared {
            selector: Mutex::new(Arc::clone(selector)),
            traffic: Arc::default(),
            is_stopped: AtomicBool::new(false),
        });
        let mut listener = Self { shared, socket_settings, acceptors: Vec::new() };

        // The sockets are dealt out to the threads in turn.
        for ((address, socket), thread) in sockets.into_iter().zip(threads.iter().cycle()) {
            listener.accept_on(address, socket, thread.handle())?;
        }
        Ok(listener)
    }

    /// Spawns the accept loop for a listening `socket`, which is bound to `address`, on the runtime of one proxy
    /// `thread`.
    fn accept_on(
        &mut self,
        address: SocketAddr,
        socket: Socket,
        thread: &Handle,
    ) -> io::Result<()> {
        // Accepted sockets inherit these options.
        socket.set_tcp_nodelay(true)?;
        enable_keepalive(&SockRef::from(&socket));

        // The socket must be registered with the runtime of `thread`.
        let _in_runtime = thread.enter();
        let socket: Arc<AsyncFd<Socket>> = Arc::new(register_with_runtime(socket)?);
        let task = thread.spawn(serve(Arc::clone(&socket), address, Arc::clone(&self.shared)));

        // The permit counts the socket against the proxy's budget of file descriptors.
        let permit = budget::for_listener();
        self.acceptors.push(Acceptor {
            address,
            task: task.abort_handle(),
            socket,
            _permit: permit,
        });
        Ok(())
    }

    /// Makes `selector` choose the backends for new connections. Returns `false`, and changes nothing, if its settings
    /// need different listening sockets.
    pub(super) fn try_switch_to(&self, selector: &Arc<Selector>) -> bool {
        if SocketSettings::of(&selector.settings()) != self.socket_settings {
            return false;
        }

        *self.shared.selector.lock() = Arc::clone(selector);
        true
    }

    /// Sets `SO_REUSEPORT` on the listening sockets, so that a new listener can bind their ports while this one is
    /// still open. Returns the addresses for which that worked.
    pub(super) fn share_ports(&self) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        for acceptor in &self.acceptors {
            if acceptor.socket.get_ref().set_reuse_port(true).is_ok() {
                addresses.push(acceptor.address);
            }
        }
        addresses
    }

    /// Stops accepting and frees the ports at once, without waiting for the accept tasks to end.
    ///
    /// This must not be called for sockets that were handed to another process, because `shutdown` would stop them
    /// there too.
    pub(super) fn close(&self) {
        for acceptor in &self.acceptors {
            acceptor.task.abort();
            let _ = acceptor.socket.get_ref().shutdown(Shutdown::Both);
        }
    }

    pub(super) fn sockets(&self) -> impl Iterator<Item = (SocketAddr, BorrowedFd<'_>)> {
        self.acceptors.iter().map(|acceptor| (acceptor.address, acceptor.socket.as_fd()))
    }

    pub(super) fn name(&self) -> String {
        self.settings().name.clone()
    }

    pub(super) fn mode(&self) -> &'static str {
        if self.settings().mode == Mode::Tcp { "TCP" } else { "HTTP" }
    }

    pub(super) fn traffic(&self) -> Arc<Traffic> {
        Arc::clone(&self.shared.traffic)
    }

    fn settings(&self) -> Arc<Settings> {
        self.shared.selector.lock().settings()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for acceptor in &self.acceptors {
            acceptor.task.abort();
        }
    }
}

impl SocketSettings {
    fn of(settings: &Settings) -> Self {
        let options = &settings.options;
        Self { is_ipv6_only: options.is_ipv6_only, last_port: options.proxy.last_port }
    }

    /// Returns the listening sockets, with their addresses, for each port from that of `first` to `self.last_port`.
    ///
    /// Sockets that the previous agent has handed over are taken from `inherited`. Otherwise one socket is bound for
    /// each thread, or only one for each port of a range or if file descriptors are scarce. `old_listener_addresses`
    /// are still bound by our own outdated listeners, whose ports may be shared.
    fn open_sockets(
        &self,
        first: SocketAddr,
        thread_count: usize,
        inherited: &mut Sockets,
        old_listener_addresses: &[SocketAddr],
    ) -> io::Result<Vec<(SocketAddr, Socket)>> {
        let has_range = self.last_port.is_some();
        let sockets_per_port = if has_range || budget::is_scarce() { 1 } else { thread_count };

        let mut sockets = Vec::new();
        for port in first.port()..=self.last_port.unwrap_or(first.port()) {
            let address = SocketAddr::new(first.ip(), port);
            let group = match inherited.remove(&address) {
                Some(group) => group,
                None => self.bind(address, sockets_per_port, old_listener_addresses)?,
            };
            sockets.extend(group.into_iter().map(|socket| (address, socket)));
        }
        Ok(sockets)
    }

    /// Binds `count` listening sockets to `address`. If the listener has a port range, an error names the port in use.
    ///
    /// The port is shared only with our own outdated listeners, which are still bound to `old_listener_addresses`.
    fn bind(
        &self,
        address: SocketAddr,
        count: usize,
        old_listener_addresses: &[SocketAddr],
    ) -> io::Result<Vec<Socket>> {
        let is_shared = old_listener_addresses.iter().any(|old| overlaps(*old, address));
        match bind_group(address, count, self.is_ipv6_only, is_shared) {
            Err(error) if self.last_port.is_some() && error.kind() == io::ErrorKind::AddrInUse => {
                let port = address.port();
                Err(io::Error::new(error.kind(), format!("port {port} of its range is in use")))
            }
            result => result,
        }
    }
}

impl Session {
    /// Creates the session of an accepted connection, which counts as open on `listener` until the session is dropped.
    fn open(
        client: Client,
        selector: Arc<Selector>,
        listener: &Arc<Shared>,
        permit: Permit,
    ) -> Self {
        listener.traffic.connections.fetch_add(1, Ordering::Relaxed);
        Self { client, selector, listener: Arc::clone(listener), _permit: permit }
    }

    pub(super) fn traffic(&self) -> &Traffic {
        &self.listener.traffic
    }

    /// Whether the client should open a new connection for its next request. That is so once its listener has stopped,
    /// or has switched to the backend selector of another load balancer.
    pub(super) fn is_outdated(&self) -> bool {
        self.listener.is_stopped.load(Ordering::Relaxed)
            || !Arc::ptr_eq(&self.listener.selector.lock(), &self.selector)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.traffic().connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether a socket at `new` would conflict with our own old socket at `old`.
///
/// Only then may it bind with `SO_REUSEPORT`. Doing so otherwise could make it share a port with another program.
fn overlaps(old: SocketAddr, new: SocketAddr) -> bool {
    let has_wildcard = old.ip().is_unspecified() || new.ip().is_unspecified();
    old.port() == new.port() && (has_wildcard || old.ip() == new.ip())
}

/// Accepts connections for ever on one listening `socket`, which is bound to `address`, and spawns a task that proxies
/// each.
async fn serve(socket: Arc<AsyncFd<Socket>>, address: SocketAddr, listener: Arc<Shared>) {
    // This socket's HTTP clients share their idle connections to the backends.
    let pool = Arc::new(Pool::default());

    loop {
        let (stream, client_address, permit) = match accept(&socket).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "failed to accept a connection");
                sleep(ACCEPT_RETRY).await;
                continue;
            }
        };

        let selector = Arc::clone(&listener.selector.lock());
        let settings = selector.settings();

        // `address` may be a wildcard. Only a PROXY protocol header needs the exact address that the client has used.
        let mut client = Client { address: client_address, destination: address };
        if settings.options.proxy_protocol.is_some() {
            client.destination = stream.local_addr().unwrap_or(address);
        }

        let session = Session::open(client, selector, &listener, permit);
        if settings.mode == Mode::Tcp {
            tokio::spawn(tcp::serve(stream, session, settings));
        } else {
            tokio::spawn(http::serve(stream, session, settings, Arc::clone(&pool)));
        }
    }
}

/// Accepts a connection, along with a permit for the file descriptors that it needs.
///
/// The permit is taken only once a client waits. While none is available, clients stay in the kernel's backlog.
async fn accept(listener: &AsyncFd<Socket>) -> io::Result<(TcpStream, SocketAddr, Permit)> {
    const FLAGS: i32 = libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;

    loop {
        let mut ready = listener.readable().await?;
        let permit = budget::for_connection().await.map_err(io::Error::other)?;
        let Ok(accepted) = ready.try_io(|listener| listener.get_ref().accept4(FLAGS)) else {
            // The socket would block: no client is waiting after all.
            continue;
        };

        let (socket, client) = accepted?;
        let client = client.as_socket().ok_or(io::ErrorKind::InvalidData)?;
        return Ok((TcpStream::from_std(socket.into())?, client, permit));
    }
}

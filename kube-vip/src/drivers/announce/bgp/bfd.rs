//! Single-hop BFD (RFC 5881), on a thread of its own: a busy agent must not look like a dead link.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_bgp::bfd::{PORT, Packet, SOURCE_PORTS, Session, State, TTL, Timers};
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{broadcast, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::socket::{NETWORK_CONTROL, set_ttl};

/// Capacity of the received-packet queue, which the sessions of one local address share.
const QUEUE_CAPACITY: usize = 64;

/// Delay after a receive error.
const RETRY: Duration = Duration::from_millis(100);

/// FRR starts BFD once BGP is established. It would ignore an earlier packet, and the next follows a second later.
const FIRST_PACKET_DELAY: Duration = Duration::from_millis(100);

/// The BFD thread, started with the first session.
#[derive(Default)]
pub(super) struct Bfd(Mutex<Option<Thread>>);

struct Thread {
    runtime: Handle,
    /// By local address: routers that are reached from one address share its port.
    receivers: HashMap<SocketAddr, Weak<Receiver>>,
    /// The thread ends when this is dropped.
    _alive: oneshot::Sender<()>,
}

/// The path state that a BFD session reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Health {
    pub(super) state: State,
    /// See [`Session::failures`].
    pub(super) failures: u64,
}

/// Handle of a running BFD session. Dropping it sends `AdminDown`.
pub(super) struct Monitor {
    ends: [IpAddr; 2],
    health: watch::Receiver<Health>,
    task: JoinHandle<()>,
}

impl Bfd {
    /// Starts a BFD session between the endpoints of a TCP connection, ignoring their ports.
    ///
    /// # Errors
    /// The BFD port is in use, or a socket or thread cannot be created.
    pub(super) fn monitor(
        &self,
        mut local: SocketAddr,
        mut remote: SocketAddr,
        timers: Timers,
    ) -> io::Result<Monitor> {
        local.set_port(PORT);
        remote.set_port(PORT);

        // All sessions run on one dedicated thread, which the first session starts.
        let mut thread = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let thread = match &mut *thread {
            Some(thread) => thread,
            none => none.insert(Thread::start()?),
        };
        let _context = thread.runtime.enter();

        // Sessions from one local address share a receiver, because only one socket can bind its port.
        let receiver = match thread.receivers.get(&local).and_then(Weak::upgrade) {
            Some(receiver) => receiver,
            None => Arc::new(Receiver::open(local)?),
        };
        thread.receivers.retain(|_, receiver| receiver.strong_count() > 0);
        thread.receivers.insert(local, Arc::downgrade(&receiver));

        let random = RandomState::new().hash_one(remote) as u32;
        let discriminator = NonZeroU32::new(random).unwrap_or(NonZeroU32::MIN);
        let session = Session::new(timers, discriminator);
        let sender = open_sender(local)?;
        let (health_sender, health) = watch::channel(Health::default());
        let task = thread.runtime.spawn(run(session, sender, receiver, remote, health_sender));
        Ok(Monitor { ends: [local.ip(), remote.ip()], health, task })
    }
}

impl Thread {
    /// Starts the BFD thread with a Tokio runtime of its own. The thread ends when the returned value is dropped.
    fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, ended) = oneshot::channel();
        std::thread::Builder::new()
            .name("bfd".to_owned())
            .spawn(move || runtime.block_on(ended))?;
        Ok(Self { runtime: handle, receivers: HashMap::new(), _alive: alive })
    }
}

impl Monitor {
    pub(super) fn is_between(&self, local: SocketAddr, remote: SocketAddr) -> bool {
        self.ends == [local.ip(), remote.ip()]
    }

    pub(super) fn health(&self) -> Health {
        *self.health.borrow()
    }

    /// Waits for the session's health to change. Never returns once the session has ended. Cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.health.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Ends the session without `AdminDown`, so that the router takes the path for dead.
    pub(super) async fn fall_silent(self) {
        self.task.abort();
        let _ = self.task.await;
    }

    /// Waits until `AdminDown` has been sent.
    pub(super) async fn stop(self) {
        drop(self.health);
        let _ = self.task.await;
    }
}

/// Drives one BFD session and publishes its health. Once nobody watches that, it sends `AdminDown` and returns.
async fn run(
    mut session: Session,
    sender: std::net::UdpSocket,
    receiver: Arc<Receiver>,
    remote: SocketAddr,
    health: watch::Sender<Health>,
) {
    let mut packets = receiver.packets.subscribe();
    sleep(FIRST_PACKET_DELAY).await;

    loop {
        let now = Instant::now().into_std();
        while let Some(packet) = session.tick(now) {
            // A send error is packet loss, which the router is supposed to detect.
            let _ = sender.send_to(&packet.encode(), remote);
        }
        if session.state() == State::AdminDown {
            return;
        }

        let new = Health { state: session.state(), failures: session.failures() };
        health.send_if_modified(|old| std::mem::replace(old, new) != new);

        let deadline = session.deadline(now).map(|time| sleep_until(time.into()));
        tokio::select! {
            biased;
            () = health.closed() => session.shut_down(),
            received = packets.recv() => if let Ok((from, packet)) = received && from == remote.ip() {
                session.receive(packet, Instant::now().into_std());
            },
            Some(()) = OptionFuture::from(deadline) => {}
        }
    }
}

/// Reads the control port of one local address.
struct Receiver {
    packets: broadcast::Sender<(IpAddr, Packet)>,
    task: JoinHandle<()>,
}

impl Receiver {
    /// Binds the BFD control port at `local`, and spawns a task that passes the received packets on to the sessions.
    fn open(local: SocketAddr) -> io::Result<Self> {
        let socket = udp_socket(local)?;
        socket.attach_filter(&single_hop_filter(local.ip()))?;
        socket
            .bind(&local.into())
            .map_err(|error| io::Error::new(error.kind(), format!("UDP {local}: {error}")))?;
        let socket = UdpSocket::from_std(socket.into())?;

        let packets = broadcast::Sender::new(QUEUE_CAPACITY);
        let task = tokio::spawn(receive(socket, packets.clone()));
        Ok(Self { packets, task })
    }
}

/// Receives BFD control packets for ever, and broadcasts each valid one to the sessions, along with its source address.
async fn receive(socket: UdpSocket, packets: broadcast::Sender<(IpAddr, Packet)>) {
    let mut buffer = [0; 256];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            sleep(RETRY).await;
            continue;
        };
        if let Some(packet) = Packet::decode(&buffer[..length]) {
            let _ = packets.send((from.ip(), packet));
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A socket filter for packets that no router has forwarded (RFC 5881 §5).
fn single_hop_filter(local: IpAddr) -> [SockFilter; 4] {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, SKF_NET_OFF};
    // The offset of the TTL in an IPv4 header, or of the hop limit in an IPv6 header.
    let ttl_offset = SKF_NET_OFF + if local.is_ipv4() { 8 } else { 7 };

    // Load that byte; accept the whole packet if it equals `TTL`, and drop it otherwise.
    [
        SockFilter::new((BPF_LD | BPF_B | BPF_ABS) as u16, 0, 0, ttl_offset.cast_unsigned()),
        SockFilter::new((BPF_JMP | BPF_JEQ | BPF_K) as u16, 0, 1, TTL.into()),
        SockFilter::new((BPF_RET | BPF_K) as u16, 0, 0, u32::MAX),
        SockFilter::new((BPF_RET | BPF_K) as u16, 0, 0, 0),
    ]
}

/// Opens a session's sending socket on the first free port in `SOURCE_PORTS`.
fn open_sender(mut local: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = udp_socket(local)?;
    set_ttl(&SockRef::from(&socket), local.ip(), TTL)?;

    if local.is_ipv4() {
        socket.set_tos_v4(NETWORK_CONTROL)?;
    } else {
        socket.set_tclass_v6(NETWORK_CONTROL)?;
    }

    for port in SOURCE_PORTS {
        local.set_port(port);
        match socket.bind(&local.into()) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound.map(|()| socket.into()),
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

fn udp_socket(local: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

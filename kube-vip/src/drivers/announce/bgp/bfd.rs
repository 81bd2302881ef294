//! Single-hop BFD (RFC 5881), on a thread of its own: a busy agent must not look like a dead link.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_bgp::bfd::{PORT, Packet, SOURCE_PORTS, Session, State, TTL, Timers};
use parking_lot::Mutex;
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{broadcast, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::socket::{set_network_control_dscp, set_ttl};

/// Capacity of the received-packet queue, which the sessions of one local address share.
const QUEUE_CAPACITY: usize = 64;

/// Delay after a receive error.
const RETRY: Duration = Duration::from_millis(100);

/// FRR starts BFD once BGP is established. It would ignore an earlier packet, and the next follows a second later.
const FIRST_PACKET_DELAY: Duration = Duration::from_millis(100);

/// The BFD thread, started with the first session.
#[derive(Default)]
pub(super) struct Bfd {
    thread: Mutex<Option<Thread>>,
}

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
    /// The local and the remote address.
    endpoints: [IpAddr; 2],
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
        let mut thread = self.thread.lock();
        let thread = match &mut *thread {
            Some(thread) => thread,
            empty_slot => empty_slot.insert(Thread::start()?),
        };
        let _in_runtime = thread.runtime.enter();

        let receiver = get_or_open_receiver(&mut thread.receivers, local)?;
        let session = Session::new(timers, NonZeroU32::MIN.saturating_add(fastrand::u32(..)));
        let send_socket = open_send_socket(local)?;

        let (health_sender, health) = watch::channel(Health::default());
        let task = thread.runtime.spawn(run_session(
            session,
            send_socket,
            receiver,
            remote,
            health_sender,
        ));
        Ok(Monitor { endpoints: [local.ip(), remote.ip()], health, task })
    }
}

/// Returns the receiver of BFD packets for the address `local`, and opens it if no session is using one. Sessions from
/// one local address share a receiver, because only one socket can bind the port.
fn get_or_open_receiver(
    receivers: &mut HashMap<SocketAddr, Weak<Receiver>>,
    local: SocketAddr,
) -> io::Result<Arc<Receiver>> {
    let receiver = match receivers.get(&local).and_then(Weak::upgrade) {
        Some(receiver) => receiver,
        None => Arc::new(Receiver::open(local)?),
    };

    // Forget the receivers whose last session has ended.
    receivers.retain(|_, receiver| receiver.strong_count() > 0);
    receivers.insert(local, Arc::downgrade(&receiver));
    Ok(receiver)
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
        self.endpoints == [local.ip(), remote.ip()]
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

/// Drives one BFD session, and publishes its state on `health`. Once nobody watches that channel, it tells the router
/// that the session is shut down (`AdminDown`), and returns.
async fn run_session(
    mut session: Session,
    send_socket: std::net::UdpSocket,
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
            let _ = send_socket.send_to(&packet.encode(), remote);
        }
        if session.state() == State::AdminDown {
            return;
        }

        let current = Health { state: session.state(), failures: session.failures() };
        health.send_if_modified(|published| std::mem::replace(published, current) != current);

        // Wait for the order to shut down, a packet from the router, or the session's next deadline, if it has one.
        let timer = session.deadline(now).map(|deadline| sleep_until(deadline.into()));
        tokio::select! {
            biased;
            () = health.closed() => session.shut_down(),
            received = packets.recv() => {
                if let Ok((source, packet)) = received && source == remote.ip() {
                    session.receive(packet, Instant::now().into_std());
                }
            }
            Some(()) = OptionFuture::from(timer) => {}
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

/// Returns a classic BPF socket filter that accepts only packets whose TTL is still the initial [`TTL`], which shows
/// that no router has forwarded them (RFC 5881 §5).
fn single_hop_filter(local: IpAddr) -> [SockFilter; 4] {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, SKF_NET_OFF};
    const LOAD_BYTE: u16 = (BPF_LD | BPF_B | BPF_ABS) as u16;
    const JUMP_IF_EQUAL: u16 = (BPF_JMP | BPF_JEQ | BPF_K) as u16;
    const RETURN: u16 = (BPF_RET | BPF_K) as u16;
    const ACCEPT: u32 = u32::MAX;
    const DROP: u32 = 0;

    // The offset of the TTL in an IPv4 header, or of the hop limit in an IPv6 header.
    let ttl_offset = SKF_NET_OFF + if local.is_ipv4() { 8 } else { 7 };

    // The arguments are the opcode, how many instructions to skip if true and if false, and the operand.
    [
        SockFilter::new(LOAD_BYTE, 0, 0, ttl_offset.cast_unsigned()),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, TTL.into()),
        SockFilter::new(RETURN, 0, 0, ACCEPT),
        SockFilter::new(RETURN, 0, 0, DROP),
    ]
}

/// Opens the socket from which a BFD session sends, on the first free port in [`SOURCE_PORTS`].
fn open_send_socket(mut local: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = udp_socket(local)?;
    set_ttl(&SockRef::from(&socket), local.ip(), TTL)?;
    set_network_control_dscp(&SockRef::from(&socket), local.ip())?;

    for port in SOURCE_PORTS {
        local.set_port(port);
        match socket.bind(&local.into()) {
            Ok(()) => return Ok(socket.into()),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

fn udp_socket(local: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

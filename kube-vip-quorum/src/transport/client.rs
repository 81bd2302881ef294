//! RPC client: a few connections to one peer, opened on demand.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::connection::{self, ConnectionError, Reader, Writer};
use super::frame::{Kind, MAX_APP_MESSAGE, Message};
use super::{HandshakeError, Hello, Protection};
use crate::cluster::NodeId;

/// Timeout for connecting and the handshake. Reconnecting is faster than the kernel's SYN retransmission after 1 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Requests that can wait for one connection.
const QUEUE_CAPACITY: usize = 64;
/// Delay between connection attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A connection for application messages closes after this time without any, since a cluster may have thousands.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Selects one of the connections to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// For large requests and those that wait for disk I/O.
    Bulk,
    /// For small, latency-sensitive requests. The number's parity selects one of two connections, because a lost
    /// packet stalls a connection for 200 ms.
    Urgent(u64),
    /// For application messages, so that they never delay quorum traffic.
    Aside,
}

impl Lane {
    const COUNT: usize = 4;

    /// Which of a client's four connections this kind of traffic uses: 0 for bulk requests, 1 and 2 in turn for urgent
    /// ones, and 3 for application messages (`Aside`).
    fn index(self) -> usize {
        match self {
            Self::Bulk => 0,
            Self::Urgent(request_count) => 1 + usize::from(request_count % 2 == 1),
            Self::Aside => 3,
        }
    }

    /// The frame type for this connection's messages. `Aside` carries application messages, and the others quorum
    /// requests.
    fn kind(self) -> Kind {
        if self == Self::Aside { Kind::AppMessage } else { Kind::Request }
    }

    /// How long a connection may go without a response before it is closed.
    fn response_timeout(self) -> Duration {
        Duration::from_millis(if matches!(self, Self::Urgent(_)) { 250 } else { 2000 })
    }
}

/// Failure of an RPC.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("request timed out after {0:?}")]
    Timeout(Duration),
    /// The connection or handshake failed, or the peer has an unexpected node ID.
    #[error("{address}: {why}")]
    Unreachable { address: SocketAddr, why: String },
    #[error("connection lost before a response arrived")]
    Broken,
    #[error("message too large: {0} bytes")]
    TooLong(usize),
}

/// RPC client for one peer.
pub struct Client {
    /// Each lane's queue and task, from its first use.
    lanes: [OnceLock<(mpsc::Sender<Job>, JoinSet<()>)>; Lane::COUNT],
    target: Arc<Target>,
    runtime: Handle,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("addresses", &self.target.addresses).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Job {
    kind: Kind,
    body: Vec<u8>,
    response_sender: oneshot::Sender<Result<Vec<u8>, CallError>>,
}

struct Target {
    addresses: Vec<SocketAddr>,
    node: Option<NodeId>,
    protection: Protection,
    hello: Box<dyn Fn() -> Hello + Send + Sync>,
    /// The peer's `Hello` from the last successful handshake.
    peer_hello: Mutex<Option<Hello>>,
}

/// Why an attempt to connect to one address has failed.
#[derive(Debug, thiserror::Error)]
enum ConnectFailure {
    #[error(transparent)]
    Connect(io::Error),
    #[error("connection timed out after {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Handshake(ConnectionError),
    #[error("{name} has a different node ID: its state directory was replaced")]
    WrongNode { name: String },
}

/// The callers that wait for a response, by request number.
type Pending = Arc<Mutex<BTreeMap<u64, oneshot::Sender<Result<Vec<u8>, CallError>>>>>;

impl Client {
    /// Creates a client that tries `addresses` in order. If `node` is set, the peer must have that node ID.
    pub fn new(
        addresses: &[SocketAddr],
        node: Option<NodeId>,
        protection: &Protection,
        hello: impl Fn() -> Hello + Clone + Send + Sync + 'static,
    ) -> Self {
        let target = Target {
            addresses: addresses.to_vec(),
            node,
            protection: protection.clone(),
            hello: Box::new(hello),
            peer_hello: Mutex::default(),
        };
        Self { lanes: Default::default(), target: Arc::new(target), runtime: Handle::current() }
    }

    /// Sends a request over the connection that `lane` selects, and waits up to `within` for the response. Application
    /// messages, which use [`Lane::Aside`], are limited to [`MAX_APP_MESSAGE`] bytes.
    ///
    /// # Errors
    ///
    /// No response arrived. The peer may still have processed the request.
    pub async fn call(
        &self,
        lane: Lane,
        body: Vec<u8>,
        within: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let is_app_message = lane == Lane::Aside;
        if is_app_message && body.len() > MAX_APP_MESSAGE {
            return Err(CallError::TooLong(body.len()));
        }

        let (response_sender, response) = oneshot::channel();
        let job = Job { kind: lane.kind(), body, response_sender };
        let call = async {
            self.queue(lane).send(job).await.map_err(|_| CallError::Broken)?;
            response.await.map_err(|_| CallError::Broken)?
        };
        timeout(within, call).await.unwrap_or(Err(CallError::Timeout(within)))
    }

    /// Returns the `Hello` with which the peer identified itself when this client last met it in a successful
    /// handshake.
    pub fn met(&self) -> Option<Hello> {
        self.target.peer_hello.lock().clone()
    }

    /// The request queue of a lane, which is one of this client's connections to the peer. The lane's task is started
    /// on first use.
    fn queue(&self, lane: Lane) -> &mpsc::Sender<Job> {
        let (jobs, _) = self.lanes[lane.index()].get_or_init(|| {
            let (jobs, queue) = mpsc::channel(QUEUE_CAPACITY);
            let mut task = JoinSet::new();
            task.spawn_on(run_lane(Arc::clone(&self.target), lane, queue), &self.runtime);
            (jobs, task)
        });
        jobs
    }
}

/// The task of one lane, which is one connection to the peer. It connects when a request arrives whose caller is still
/// waiting, and reconnects after a failure.
async fn run_lane(target: Arc<Target>, lane: Lane, mut jobs: mpsc::Receiver<Job>) {
    while let Some(first) = jobs.recv().await {
        if first.response_sender.is_closed() {
            continue;
        }

        // Boxed, so that an idle lane does not keep the space for a handshake.
        match Box::pin(target.connect()).await {
            Ok((reader, writer)) => {
                Box::pin(run_connection(lane, first, &mut jobs, reader, writer)).await;
            }
            Err(error) => {
                // All queued requests fail with this attempt, instead of each waiting for one of its own.
                let _ = first.response_sender.send(Err(error.clone()));
                while let Ok(job) = jobs.try_recv() {
                    let _ = job.response_sender.send(Err(error.clone()));
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

impl Target {
    /// Tries the peer's addresses in order, and returns the first connection to the expected node. If all fail, returns
    /// the last error from the handshake, or else the last failure to connect, which is less informative.
    async fn connect(&self) -> Result<(Reader, Writer), CallError> {
        let mut error = CallError::Broken;
        let mut has_handshake_error = false;

        for &address in &self.addresses {
            let failure = match self.connect_to_expected_node(address).await {
                Ok(connection) => return Ok(connection),
                Err(failure) => failure,
            };

            let is_handshake_error =
                matches!(failure, ConnectFailure::Handshake(_) | ConnectFailure::WrongNode { .. });
            if is_handshake_error || !has_handshake_error {
                error = CallError::Unreachable { address, why: failure.to_string() };
            }
            has_handshake_error |= is_handshake_error;
        }
        Err(error)
    }

    /// Connects to `address` within `CONNECT_TIMEOUT`, and records the `Hello` with which the peer identifies itself.
    /// Fails if another node ID is expected.
    async fn connect_to_expected_node(
        &self,
        address: SocketAddr,
    ) -> Result<(Reader, Writer), ConnectFailure> {
        let Ok(result) = timeout(CONNECT_TIMEOUT, self.connect_to(address)).await else {
            return Err(ConnectFailure::Timeout(CONNECT_TIMEOUT));
        };
        let (reader, writer, peer) = result?;

        let is_expected = self.node.is_none_or(|node| node == peer.node);
        let name = peer.name.clone();
        *self.peer_hello.lock() = Some(peer);
        if is_expected { Ok((reader, writer)) } else { Err(ConnectFailure::WrongNode { name }) }
    }

    /// Connects and runs the handshake, once for each secret until the peer accepts one.
    async fn connect_to(
        &self,
        address: SocketAddr,
    ) -> Result<(Reader, Writer, Hello), ConnectFailure> {
        let mut secret_index = 0;
        loop {
            let stream = connection::connect(address).await.map_err(ConnectFailure::Connect)?;
            let own_hello = (self.hello)();
            let result =
                connection::initiate(stream, &self.protection, self.node, secret_index, own_hello)
                    .await;

            secret_index += 1;
            match result {
                // While the shared secret is being rotated, the peer may know only the old one. Try that next.
                Err(ConnectionError::Handshake(HandshakeError::Secret))
                    if secret_index < self.protection.handshake_attempts() => {}
                result => return result.map_err(ConnectFailure::Handshake),
            }
        }
    }
}

/// Sends `first` and the later requests from `jobs` over one connection, and passes each response to its caller.
/// Returns when the connection fails or times out.
async fn run_connection(
    lane: Lane,
    first: Job,
    jobs: &mut mpsc::Receiver<Job>,
    mut reader: Reader,
    mut writer: Writer,
) {
    let pending = Pending::default();
    let last_message_at = Mutex::new(Instant::now());
    tokio::select! {
        () = read_responses(&mut reader, &pending, &last_message_at) => {}
        () = write_requests(lane, first, jobs, &mut writer, &pending, &last_message_at) => {}
    }

    // The requests that are still open will get no response.
    for caller in std::mem::take(&mut *pending.lock()).into_values() {
        let _ = caller.send(Err(CallError::Broken));
    }
}

/// Passes each response to the `pending` request with the same number, and records when the peer was last heard.
/// Returns when reading fails.
async fn read_responses(reader: &mut Reader, pending: &Pending, last_message_at: &Mutex<Instant>) {
    while let Ok(message) = reader.next().await {
        *last_message_at.lock() = Instant::now();
        let mut pending = pending.lock();
        // The peer should send only responses here. Any other kind of message drops the request's channel, so that the
        // call fails as `Broken`.
        if let Some(caller) = pending.remove(&message.number)
            && message.kind == Kind::Response
        {
            let _ = caller.send(Ok(message.body));
        }
    }
}

/// Sends `first` and all later requests. Returns when a write fails, a response is overdue, the connection is idle, or
/// the client is dropped.
async fn write_requests(
    lane: Lane,
    first: Job,
    jobs: &mut mpsc::Receiver<Job>,
    writer: &mut Writer,
    pending: &Pending,
    last_message_at: &Mutex<Instant>,
) {
    let mut next_job = Some(first);
    let mut request_number = 0;
    // When the response timeout started; `None` while no request is open.
    let mut waiting_since: Option<Instant> = None;

    loop {
        if let Some(job) = next_job.take() {
            request_number += 1;
            let message = Message { kind: job.kind, number: request_number, body: job.body };
            pending.lock().insert(request_number, job.response_sender);
            if writer.send(&message).await.is_err() {
                return;
            }
        }

        let last_message_at = *last_message_at.lock();
        let has_open_requests = !pending.lock().is_empty();
        waiting_since = if has_open_requests {
            Some(response_timeout_start(waiting_since, last_message_at))
        } else {
            None
        };
        let Some(deadline) = next_deadline(lane, waiting_since, last_message_at) else { return };

        // Wait for the next request. At the deadline, loop to check the timeouts again.
        tokio::select! {
            job = jobs.recv() => match job {
                Some(job) => next_job = Some(job),
                None => return,
            },
            () = sleep_until(deadline) => {}
        }
    }
}

/// The time from which the response timeout of the open requests is counted. `previous_start` is `None` if no request
/// was open before. Any message from the peer restarts the timeout.
fn response_timeout_start(previous_start: Option<Instant>, last_message_at: Instant) -> Instant {
    match previous_start {
        // The peer has been silent since the timeout started.
        Some(start) if last_message_at < start => start,
        _ => Instant::now(),
    }
}

/// When a connection should be checked next; `None` if it has timed out.
///
/// With an open request, the response timeout counts from `waiting_since`. Otherwise the idle timeout counts from
/// the peer's last message.
fn next_deadline(
    lane: Lane,
    waiting_since: Option<Instant>,
    last_message_at: Instant,
) -> Option<Instant> {
    let now = Instant::now();
    let deadline = match waiting_since {
        Some(since) => since + lane.response_timeout(),
        // The connection for application messages closes when it is idle.
        None if lane == Lane::Aside => last_message_at + IDLE_TIMEOUT,
        // The others never do, so this is only the time of the next check.
        None => now + IDLE_TIMEOUT,
    };
    (now < deadline).then_some(deadline)
}

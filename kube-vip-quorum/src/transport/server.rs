//! RPC server: accepts and authenticates peer connections, and dispatches their requests.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::connection::{self, ConnectionError, Reader, Writer};
use super::frame::{Kind, MAX_APP_MESSAGE, Message};
use super::handshake_limit::{HandshakeLimiter, Permit};
use super::{Hello, Limits, Protection};

/// A few handshakes fail while peers start, so rejections are warnings only from this count on.
const MIN_REJECTIONS_TO_WARN: u64 = 8;

/// Handles requests from peers.
pub trait Handler: Send + Sync + 'static {
    /// This host's current handshake message.
    fn hello(&self) -> Hello;

    /// Whether `address` belongs to a known peer. Unknown addresses share one connection limit.
    fn knows(&self, address: IpAddr) -> bool;

    /// Handles a quorum request. `None` sends no response, so the peer times out.
    fn handle(self: Arc<Self>, peer: Arc<Hello>, request: Vec<u8>) -> ResponseFuture;

    /// Handles an application message, like [`handle`](Self::handle).
    fn aside(self: Arc<Self>, peer: Arc<Hello>, body: Vec<u8>) -> ResponseFuture;
}

/// A future that resolves to a response body, or `None` for no response.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Option<Vec<u8>>> + Send>>;

/// Listener for peer connections. Dropping it closes them all.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    refused: Arc<AtomicU64>,
    tasks: JoinSet<()>,
}

/// Why an incoming connection was closed before its peer was authenticated.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error(transparent)]
    Failed(#[from] ConnectionError),
    #[error("handshake timed out after {0:?}")]
    Timeout(Duration),
    #[error("too many unauthenticated connections; evicted the oldest")]
    Evicted,
}

struct Acceptor {
    protection: Protection,
    limits: Limits,
    limiter: Arc<HandshakeLimiter>,
    refused: Arc<AtomicU64>,
}

impl Server {
    /// Binds `address` and starts accepting connections.
    pub async fn listen(
        address: SocketAddr,
        protection: Protection,
        limits: Limits,
        handler: Arc<impl Handler>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;

        let refused = Arc::new(AtomicU64::new(0));
        let limiter = Arc::new(HandshakeLimiter::new(limits));
        let acceptor = Acceptor { protection, limits, limiter, refused: Arc::clone(&refused) };
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Arc::new(acceptor), handler));
        Ok(Self { address, refused, tasks })
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes all connections; the port is free when this returns.
    pub async fn close(&mut self) {
        self.tasks.shutdown().await;
    }

    /// Number of connections rejected because of a limit, a timeout or a failed handshake.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

/// Accepts connections forever. Each gets a task that authenticates the peer and then serves it.
async fn accept(listener: TcpListener, acceptor: Arc<Acceptor>, handler: Arc<impl Handler>) {
    let mut connections = JoinSet::new();
    loop {
        // Remove finished tasks, so that the set does not grow without bound.
        while connections.try_join_next().is_some() {}

        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of file descriptors, most likely: without a pause this would spin.
                tracing::warn!(%error, "failed to accept a peer connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };

        // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        let is_known_peer = handler.knows(from.ip());
        let handshake_permit = acceptor.limiter.enter(from.ip(), is_known_peer);

        let acceptor = Arc::clone(&acceptor);
        let handler = Arc::clone(&handler);
        connections.spawn(async move {
            match acceptor.authenticate(stream, handshake_permit, handler.hello()).await {
                Ok((reader, writer, peer)) => {
                    serve(reader, writer, peer, handler, acceptor.limits.requests).await;
                }
                Err(rejection) => acceptor.record_rejection(from, &rejection.to_string()),
            }
        });
    }
}

/// Serves one connection until it fails. Up to `max_requests` requests are handled at once, and each response is sent
/// as soon as it is ready.
async fn serve(
    mut reader: Reader,
    writer: Writer,
    peer: Hello,
    handler: Arc<impl Handler>,
    max_requests: usize,
) {
    let peer = Arc::new(peer);
    let (responses, response_queue) = mpsc::channel(max_requests);
    let mut tasks = JoinSet::new();

    let sending = send_responses(writer, response_queue);
    let reading =
        dispatch_requests(&mut reader, &peer, &handler, &responses, &mut tasks, max_requests);
    let result = tokio::select! {
        result = sending => result,
        result = reading => result,
    };

    if let Err(error) = result {
        tracing::debug!(peer = peer.name, %error, "peer connection closed");
    }
}

/// Sends the queued responses to the peer, until that fails.
async fn send_responses(
    mut writer: Writer,
    mut queue: mpsc::Receiver<Message>,
) -> Result<(), ConnectionError> {
    while let Some(message) = queue.recv().await {
        writer.send(&message).await?;
    }
    Ok(())
}

/// Reads a peer's requests until that fails. Each is handled in one of up to `max_requests` tasks, which queues the
/// response in `responses`.
async fn dispatch_requests(
    reader: &mut Reader,
    peer: &Arc<Hello>,
    handler: &Arc<impl Handler>,
    responses: &mpsc::Sender<Message>,
    tasks: &mut JoinSet<()>,
    max_requests: usize,
) -> Result<(), ConnectionError> {
    let permits = Arc::new(Semaphore::new(max_requests));
    loop {
        let Message { kind, number, body } = reader.next().await?;
        // Oversized application messages and unsolicited responses are ignored.
        let is_oversized = kind == Kind::AppMessage && body.len() > MAX_APP_MESSAGE;
        if is_oversized || kind == Kind::Response {
            continue;
        }

        // Remove finished tasks, and wait until fewer than `max_requests` are running.
        while tasks.try_join_next().is_some() {}
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return Ok(()) };

        // Application messages travel `aside` from the quorum's own requests, and have their own handler.
        let response = if kind == Kind::AppMessage {
            Arc::clone(handler).aside(Arc::clone(peer), body)
        } else {
            Arc::clone(handler).handle(Arc::clone(peer), body)
        };
        let responses = responses.clone();
        tasks.spawn(async move {
            if let Some(body) = response.await {
                let _ = responses.send(Message { kind: Kind::Response, number, body }).await;
            }
            drop(permit);
        });
    }
}

impl Acceptor {
    /// Runs the handshake with a new connection. Gives up if it takes too long, or if the limit on unfinished
    /// handshakes revokes the `permit` in favour of a newer connection.
    async fn authenticate(
        &self,
        stream: TcpStream,
        mut permit: Permit,
        own: Hello,
    ) -> Result<(Reader, Writer, Hello), Rejection> {
        connection::prepare(&stream).map_err(ConnectionError::Io)?;

        let handshake = timeout(self.limits.handshake, self.handshake(stream, own));
        tokio::select! {
            result = handshake => match result {
                Ok(result) => result.map_err(Rejection::Failed),
                Err(_) => Err(Rejection::Timeout(self.limits.handshake)),
            },
            () = permit.lost() => Err(Rejection::Evicted),
        }
    }

    /// Runs the handshake as the accepting side, and waits for the peer's first encrypted chunk, which proves that the
    /// handshake was no replay.
    async fn handshake(
        &self,
        stream: TcpStream,
        own: Hello,
    ) -> Result<(Reader, Writer, Hello), ConnectionError> {
        let (mut reader, writer, peer) = connection::respond(stream, &self.protection, own).await?;
        reader.authenticate().await?;
        Ok((reader, writer, peer))
    }

    /// Counts a rejected connection, and logs some of them: as information at first, and as warnings once there are
    /// many.
    fn record_rejection(&self, from: SocketAddr, why: &str) {
        // Log only at powers of two, so that a connection flood cannot flood the log.
        let count = self.refused.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_power_of_two() {
            if count < MIN_REJECTIONS_TO_WARN {
                tracing::info!(%from, count, reason = why, "rejected a peer connection");
            } else {
                tracing::warn!(%from, count, reason = why, "rejected a peer connection");
            }
        }
    }
}

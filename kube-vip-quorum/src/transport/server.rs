//! The side that is connected to.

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
use super::frame::{Kind, MAX_ASIDE, Message};
use super::handshake_limit::{Gate, Permit};
use super::{Hello, Limits, Protection};

/// Answers requests of peers.
pub trait Handler: Send + Sync + 'static {
    /// What this host says of itself to whom it meets now.
    fn hello(&self) -> Hello;

    /// Whether a configured peer has that address; strangers share fewer permits.
    fn knows(&self, address: IpAddr) -> bool;

    /// The answer to a request; nothing where the peer is better left to run into its timeout.
    fn handle(self: Arc<Self>, peer: Arc<Hello>, request: Vec<u8>) -> Answering;

    /// The answer to what is somebody else's, as [`handle`](Self::handle).
    fn aside(self: Arc<Self>, peer: Arc<Hello>, body: Vec<u8>) -> Answering;
}

/// An answer under way.
pub type Answering = Pin<Box<dyn Future<Output = Option<Vec<u8>>> + Send>>;

/// A port that peers connect to. Dropping it ends all of its connections.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    refused: Arc<AtomicU64>,
    tasks: JoinSet<()>,
}

struct Entrance {
    protection: Protection,
    limits: Limits,
    gate: Arc<Gate>,
    refused: Arc<AtomicU64>,
}

impl Server {
    /// Listens at that address.
    ///
    /// # Errors
    ///
    /// The address is not this host's, or the port is taken.
    pub async fn listen(
        address: SocketAddr,
        protection: Protection,
        limits: Limits,
        handler: Arc<impl Handler>,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let refused = Arc::new(AtomicU64::new(0));
        let gate = Arc::new(Gate::new(limits));
        let entrance = Entrance { protection, limits, gate, refused: Arc::clone(&refused) };
        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Arc::new(entrance), handler));
        Ok(Self { address, refused, tasks })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Ends all connections; the port is free when this returns.
    pub async fn close(&mut self) {
        self.tasks.shutdown().await;
    }

    /// How many connections were turned away: too many, too slow, or without the secret or a key.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

async fn accept(listener: TcpListener, entrance: Arc<Entrance>, handler: Arc<impl Handler>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of file descriptors, most likely: without a pause this would spin.
                tracing::warn!(%error, "cannot accept a peer's connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        // At a port for both families one of IPv4 is written as one of IPv6.
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        let permit = entrance.gate.enter(from.ip(), handler.knows(from.ip()));
        let (entrance, handler) = (Arc::clone(&entrance), Arc::clone(&handler));
        connections.spawn(async move {
            match entrance.admit(stream, permit, handler.hello()).await {
                Ok((reader, writer, peer)) => {
                    serve(reader, writer, peer, handler, entrance.limits.requests).await;
                }
                Err(why) => entrance.refuse(from, &why),
            }
        });
    }
}

async fn serve(
    mut reader: Reader,
    mut writer: Writer,
    peer: Hello,
    handler: Arc<impl Handler>,
    requests: usize,
) {
    let peer = Arc::new(peer);
    let (answers, mut to_send) = mpsc::channel::<Message>(requests);
    let mut running = JoinSet::new();
    let sending = async move {
        while let Some(message) = to_send.recv().await {
            writer.send(&message).await?;
        }
        Ok::<(), ConnectionError>(())
    };
    let reading = async {
        let permits = Arc::new(Semaphore::new(requests));
        loop {
            let message = reader.next().await?;
            let is_aside = match message.kind {
                Kind::Request => false,
                Kind::Aside if message.body.len() <= MAX_ASIDE => true,
                Kind::Aside | Kind::Answer => continue,
            };
            while running.try_join_next().is_some() {}
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return Ok(()) };
            let (handler, peer) = (Arc::clone(&handler), Arc::clone(&peer));
            let answer = match is_aside {
                true => handler.aside(peer, message.body),
                false => handler.handle(peer, message.body),
            };
            let answers = answers.clone();
            running.spawn(async move {
                if let Some(body) = answer.await {
                    let answer = Message { kind: Kind::Answer, number: message.number, body };
                    let _ = answers.send(answer).await;
                }
                drop(permit);
            });
        }
    };
    let ended: Result<(), ConnectionError> = tokio::select! {
        ended = sending => ended,
        ended = reading => ended,
    };
    if let Err(error) = ended {
        tracing::debug!(peer = peer.name, %error, "connection of a peer ended");
    }
}

impl Entrance {
    /// Shakes hands. The permit is kept until the other side has proved itself.
    async fn admit(
        &self,
        stream: TcpStream,
        mut permit: Permit,
        own: Hello,
    ) -> Result<(Reader, Writer, Hello), String> {
        connection::prepare(&stream).map_err(|error| error.to_string())?;
        let shaken = async {
            let (mut reader, writer, peer) =
                connection::respond(stream, &self.protection, own).await?;
            reader.prove().await?;
            Ok((reader, writer, peer))
        };
        let shaken = timeout(self.limits.handshake, shaken);
        tokio::select! {
            shaken = shaken => match shaken {
                Ok(shaken) => shaken.map_err(|error: ConnectionError| error.to_string()),
                Err(_) => Err(format!("no proof within {:?}", self.limits.handshake)),
            },
            () = permit.lost() => {
                Err("too many connections that have proved nothing: it was the oldest".to_owned())
            }
        }
    }

    fn refuse(&self, from: SocketAddr, why: &str) {
        // A flood must not become one of log lines.
        let count = self.refused.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_power_of_two() {
            tracing::warn!(%from, count, "connection to the peers' port refused: {why}");
        }
    }
}

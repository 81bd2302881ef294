//! Reading and writing chunks, and the handshake, on a TCP stream.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::frame::{Assembler, MAX_CHUNK, Message};
use super::keyring::Credential;
use super::session::{Handshake, HandshakeError, Session, Side};
use super::{FrameError, Hello, Protection};
use crate::cluster::NodeId;

/// `TCP_USER_TIMEOUT` of peer connections. Without it, exponential backoff would delay retransmission until long
/// after a peer is back.
const USER_TIMEOUT: Duration = Duration::from_millis(400);

/// A larger message can fill the peer's receive window. The user timeout also limits how long that may stay closed
/// (Linux `tcp_timer.c`, `tcp_probe_timer`), so a connection with such messages needs a longer one.
const LARGE_MESSAGE: usize = 64 << 10;
const LARGE_MESSAGE_TIMEOUT: Duration = Duration::from_secs(4);

/// Size limit of a handshake message, which normally has a few hundred bytes.
const MAX_HELLO: usize = 1024;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// Read half of a connection.
pub(super) struct Reader {
    stream: OwnedReadHalf,
    session: Arc<Mutex<Session>>,
    assembler: Assembler,
    credential: Credential,
    /// A message received during authentication, to be returned first.
    buffered_message: Option<Message>,
}

/// Write half of a connection.
pub(super) struct Writer {
    stream: OwnedWriteHalf,
    session: Arc<Mutex<Session>>,
}

impl Reader {
    /// Waits for the next complete message. One that was already read to authenticate the peer comes first.
    pub(super) async fn next(&mut self) -> Result<Message, ConnectionError> {
        if let Some(message) = self.buffered_message.take() {
            return Ok(message);
        }
        loop {
            if let Some(message) = self.read_chunk().await? {
                return Ok(message);
            }
        }
    }

    /// Authenticates the peer by waiting for its first encrypted chunk. The handshake message alone could be a
    /// replay.
    pub(super) async fn authenticate(&mut self) -> Result<(), ConnectionError> {
        self.buffered_message = self.read_chunk().await?;
        Ok(())
    }

    /// Reads and decrypts one chunk, and returns the message if it is now complete. Fails as soon as the secret that
    /// authenticated this connection is removed.
    async fn read_chunk(&mut self) -> Result<Option<Message>, ConnectionError> {
        let sealed = tokio::select! {
            sealed = read_block(&mut self.stream, MAX_CHUNK) => sealed?,
            () = self.credential.revoked() => return Err(HandshakeError::Secret.into()),
        };
        let chunk = self.session.lock().open(&sealed)?;
        Ok(self.assembler.push(&chunk)?)
    }
}

impl Writer {
    /// Encrypts a message in chunks and sends it. A large message first raises the socket's `TCP_USER_TIMEOUT`, because
    /// it can fill the peer's receive window for a while.
    pub(super) async fn send(&mut self, message: &Message) -> Result<(), ConnectionError> {
        let mut bytes = Vec::new();
        for chunk in message.chunks()? {
            let sealed = self.session.lock().seal(&chunk)?;
            bytes.extend_from_slice(&with_length_prefix(&sealed));
        }

        if bytes.len() > LARGE_MESSAGE {
            let socket = SockRef::from(self.stream.as_ref());
            socket.set_tcp_user_timeout(Some(LARGE_MESSAGE_TIMEOUT))?;
        }
        Ok(self.stream.write_all(&bytes).await?)
    }
}

/// Runs the handshake as the connecting side, and returns the halves of the connection with the peer's `Hello`. `node`
/// is the expected peer, and `secret_index` selects which of the shared secrets to try.
pub(super) async fn initiate(
    mut stream: TcpStream,
    protection: &Protection,
    node: Option<NodeId>,
    secret_index: usize,
    own_hello: Hello,
) -> Result<(Reader, Writer, Hello), ConnectionError> {
    let mut handshake =
        Handshake::new(protection, Side::Initiator { node, secret_index }, own_hello)?;
    stream.write_all(&with_length_prefix(&handshake.write()?)).await?;

    let response = match read_block(&mut stream, MAX_HELLO).await {
        // A peer that rejects the secret or key closes the connection without a response.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(handshake.authentication_error().into());
        }
        result => result?,
    };
    let peer = handshake.read(&response)?;
    Ok(split(stream, protection, handshake.finish(peer)?))
}

/// Runs the handshake as the accepting side, and returns the halves of the connection with the peer's `Hello`.
pub(super) async fn respond(
    mut stream: TcpStream,
    protection: &Protection,
    own_hello: Hello,
) -> Result<(Reader, Writer, Hello), ConnectionError> {
    let mut handshake = Handshake::new(protection, Side::Responder, own_hello)?;
    let request = read_block(&mut stream, MAX_HELLO).await?;
    let peer = handshake.read(&request)?;

    // Respond even to an incompatible peer, so that it can report the mismatch too.
    stream.write_all(&with_length_prefix(&handshake.write()?)).await?;
    Ok(split(stream, protection, handshake.finish(peer)?))
}

/// Turns a stream with an established session into its two halves, and returns the peer's `Hello` with them.
fn split(stream: TcpStream, protection: &Protection, session: Session) -> (Reader, Writer, Hello) {
    let peer = session.peer.clone();
    // The reader watches this, and ends the connection once the secret that authenticated it is removed.
    let credential = protection.credential(session.secret.clone());
    let session = Arc::new(Mutex::new(session));

    let (read, write) = stream.into_split();
    let reader = Reader {
        stream: read,
        session: Arc::clone(&session),
        assembler: Assembler::default(),
        credential,
        buffered_message: None,
    };
    (reader, Writer { stream: write, session }, peer)
}

/// Connects and sets the socket options.
pub(super) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    prepare(&stream)?;
    Ok(stream)
}

/// Sets `TCP_NODELAY`, keepalive and the user timeout. These detect a dead host but tolerate a slow disk.
pub(super) fn prepare(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(5))
        .with_interval(Duration::from_secs(1))
        .with_retries(3);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))
}

/// Prepends the length of `bytes` as a big-endian `u16`.
fn with_length_prefix(bytes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    [&length.to_be_bytes(), bytes].concat()
}

/// Reads a block of 1 to `max_length` bytes, which is preceded by its length as a big-endian `u16`.
async fn read_block(
    stream: &mut (impl AsyncRead + Unpin),
    max_length: usize,
) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length == 0 || length > max_length {
        let message = format!("invalid block length {length}: expected 1 to {max_length} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut block = vec![0; length];
    stream.read_exact(&mut block).await?;
    Ok(block)
}

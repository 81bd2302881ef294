//! Forwards interim responses (1xx, RFC 9110 §15.2) from a backend to the client.
//!
//! hyper's server can only send 100, so the others are written directly to the client's stream, between hyper's own
//! writes and before the final response.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use hyper::header::HeaderMap;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper::{Request, StatusCode, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::headers;

/// Ample for Early Hints. Further interim responses are dropped if the client does not read.
const MAX_QUEUED_BYTES: usize = 64 << 10;

/// The queue of interim responses for one client connection.
#[derive(Clone, Default)]
pub(super) struct Interim {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// Wakes the connection's task when a response is queued.
    response_queued: Notify,
}

#[derive(Default)]
struct Queue {
    bytes: BytesMut,
    /// Counts up with each request, and is used to discard late responses from an abandoned backend.
    current_request_id: u64,
}

/// Guard for a request in flight. Dropping it stops queueing that request's interim responses.
pub(super) struct PendingRequest(Interim);

impl Drop for PendingRequest {
    /// Stops queueing interim (1xx) responses for this request.
    fn drop(&mut self) {
        // A response is queued only while its request's id is the current one.
        self.0.shared.queue.lock().current_request_id += 1;
    }
}

impl Interim {
    /// Arranges that the interim responses which the backend sends for `request` reach the client, until the returned
    /// guard is dropped.
    ///
    /// `100 Continue` and `101 Switching Protocols` are not forwarded. Either one notifies `continue_received`.
    pub(super) fn forward_interim_responses<B>(
        &self,
        request: &mut Request<B>,
        continue_received: Option<Arc<Notify>>,
    ) -> PendingRequest {
        let guard = PendingRequest(self.clone());
        // HTTP/1.0 clients must not receive 1xx responses (RFC 9110 §15.2).
        if request.version() < Version::HTTP_11 {
            return guard;
        }

        let interim = self.clone();
        let request_id = self.shared.queue.lock().current_request_id;
        hyper::ext::on_informational(request, move |response| {
            // hyper sends 100 itself, and 101 is handled as the final response.
            let status = response.status();
            let is_forwarded =
                !matches!(status, StatusCode::CONTINUE | StatusCode::SWITCHING_PROTOCOLS);
            if is_forwarded {
                interim.enqueue(request_id, status, response.headers());
            } else if let Some(continue_received) = &continue_received {
                continue_received.notify_one();
            }
        });
        guard
    }

    /// Never returns. Poll it alongside the response, so that the connection's task wakes up to flush the queue.
    pub(super) async fn wake_on_queued(&self) -> Infallible {
        loop {
            self.shared.response_queued.notified().await;
        }
    }

    /// Queues a backend's interim (1xx) response for the client, and wakes the connection's task to send it. The
    /// response is dropped if its request, `request_id`, is over, or if the queue is full.
    fn enqueue(&self, request_id: u64, status: StatusCode, headers: &HeaderMap) {
        let mut headers = headers.clone();
        headers::strip_hop_by_hop(&mut headers);
        let head = serialize_head(status, &headers);

        let mut queue = self.shared.queue.lock();
        let has_room = queue.bytes.len() + head.len() <= MAX_QUEUED_BYTES;
        if queue.current_request_id == request_id && has_room {
            queue.bytes.extend_from_slice(&head);
            self.shared.response_queued.notify_one();
        }
    }
}

/// Serializes the status line and the headers of an HTTP/1.1 response.
fn serialize_head(status: StatusCode, headers: &HeaderMap) -> BytesMut {
    let mut head = BytesMut::new();
    let reason = status.canonical_reason().unwrap_or_default();
    head.extend_from_slice(format!("HTTP/1.1 {} {reason}\r\n", status.as_str()).as_bytes());

    for (name, value) in headers {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            head.extend_from_slice(part);
        }
    }
    head.extend_from_slice(b"\r\n");
    head
}

/// Wraps a client's stream to inject interim responses.
pub(super) struct Connection<S> {
    stream: S,
    interim: Interim,
    /// Whether hyper has written since its last flush, and so may be in the middle of a message.
    is_mid_message: bool,
}

impl<S: Write + Unpin> Connection<S> {
    pub(super) fn new(stream: S, interim: Interim) -> Self {
        Self { stream, interim, is_mid_message: false }
    }

    /// Writes the queued interim (1xx) responses to the client. They are discarded instead if hyper is in the middle of
    /// writing a message.
    fn poll_write_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut queue = self.interim.shared.queue.lock();
        if self.is_mid_message {
            // The final response has already started.
            queue.bytes.clear();
        }
        while !queue.bytes.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &queue.bytes))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            queue.bytes.advance(written);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Read + Unpin> Read for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: Write + Unpin> Write for Connection<S> {
    /// Writes any queued interim (1xx) responses first, and then `bytes`. No interim response may follow until the next
    /// flush.
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_interim(cx))?;
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        self.is_mid_message = true;
        Poll::Ready(Ok(written))
    }

    /// Writes any queued interim (1xx) responses first, and then `parts`. No interim response may follow until the next
    /// flush.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_interim(cx))?;
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))?;
        self.is_mid_message = true;
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// Writes the queued interim (1xx) responses, and flushes the stream.
    ///
    /// hyper flushes only once its write buffer is empty, so they cannot end up inside something that it has half
    /// written.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_mid_message = false;
        ready!(self.poll_write_interim(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use crate::config::HttpBackend;
    use crate::drivers::proxy::Proxies;
    use crate::plan::{Proxy, Upstream};

    const HINTS: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 102 Processing\r\n\r\n\
        HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\nconnection: x-own\r\nx-own: 1\r\n\r\n";
    const HINTED: &str = "HTTP/1.1 102 Processing\r\n\r\n\
        HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\n\r\n";

    async fn read_until(stream: &mut TcpStream, end: &str) -> String {
        let mut read = Vec::new();
        while !read.ends_with(end.as_bytes()) {
            match stream.read_u8().await {
                Ok(byte) => read.push(byte),
                Err(_) => break,
            }
        }
        String::from_utf8(read).unwrap()
    }

    /// Starts a proxy in front of a listener on which the test acts as the backend.
    async fn start() -> (Proxies, SocketAddr, TcpListener) {
        let backend = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let at = backend.local_addr().unwrap();
        let server = HttpBackend {
            address: at,
            authority: at.to_string(),
            tls: false,
            prefix: String::new(),
            weight: 1,
        };
        let upstream = Upstream { backend: server, excluded: false, health: None };
        let proxy = Proxy {
            name: "web".to_owned(),
            here: true,
            trust: None,
            all_down: false,
            upstreams: vec![upstream],
        };
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap().local_addr().unwrap();
        let mut proxies = Proxies::default();
        assert_eq!(proxies.start_listeners(&[(free, proxy)].into()), [""; 0]);
        (proxies, free, backend)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn interim_responses_are_relayed_at_once() {
        let (_proxies, at, backend) = start().await;
        let mut client = TcpStream::connect(at).await.unwrap();
        let mut server = None;
        for _ in 0..3 {
            client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
            if server.is_none() {
                server = Some(backend.accept().await.unwrap().0);
            }
            let server = server.as_mut().unwrap();
            read_until(server, "\r\n\r\n").await;
            server.write_all(HINTS).await.unwrap();
            // The interim responses arrive before the backend sends the final one.
            assert_eq!(read_until(&mut client, "rel=preload\r\n\r\n").await, HINTED);
            server.write_all(HINTS).await.unwrap();
            server.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nyes").await.unwrap();
            let rest = read_until(&mut client, "yes").await;
            assert!(rest.starts_with(&format!("{HINTED}HTTP/1.1 200 OK\r\n")), "{rest}");
            assert_eq!(rest.matches("HTTP/1.1").count(), 3, "{rest}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn http_1_0_clients_get_no_interim_responses() {
        let (_proxies, at, backend) = start().await;
        let mut client = TcpStream::connect(at).await.unwrap();
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        let (mut server, _) = backend.accept().await.unwrap();
        read_until(&mut server, "\r\n\r\n").await;
        server.write_all(HINTS).await.unwrap();
        server.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nyes").await.unwrap();
        let all = read_until(&mut client, "yes").await;
        assert!(all.contains(" 200 OK\r\n") && all.matches("HTTP/1.").count() == 1, "{all}");
    }
}

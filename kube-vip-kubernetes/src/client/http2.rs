//! An HTTP/2 connection that fails when the server stops answering pings.
//!
//! Unlike TCP keepalive, a ping passes through TCP load balancers to the API server. Unlike a short watch, it is
//! not an API request, and a slow but live server still answers it. kube's own client speaks only HTTP/1.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, vec};

use bytes::Bytes;
use futures_util::stream::poll_fn;
use h2::client::{Builder, SendRequest};
use h2::{Ping, PingPong, RecvStream};
use http::{Request, Uri};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use kube::Config;
use kube::client::{Body, ConfigExt as _, DynBody};
use kube_vip_base::cadence::{ROUND, round_down};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tower::{BoxError, ServiceExt as _, service_fn};

use super::Response;
use super::connect::host_addresses;
use super::shared::MAX_CLIENTS;
use super::timeouts::{self, Timeout, with_timeout};

/// A response's flow-control window: the most of its data that a ping's reply can queue behind.
const WINDOW: u32 = 512 << 10;

/// The limit on concurrent requests until the server has announced its own.
const INITIAL_MAX_STREAMS: usize = 100;

/// Opens connections to one server.
pub(super) struct Connector {
    url: Uri,
    tls_server_name: Option<String>,
    tls: TlsConnector,
}

impl Connector {
    pub(super) fn new(config: &Config) -> kube::Result<Self> {
        let mut tls = config.rustls_client_config()?;
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let url = config.cluster_url.clone();
        let tls_server_name = config.tls_server_name.clone();
        Ok(Self { url, tls_server_name, tls: Arc::new(tls).into() })
    }

    /// Opens a connection, and spawns the task that drives it until it closes or a ping goes
    /// unanswered. Returns `None` if the server does not offer HTTP/2.
    pub(super) async fn connect(&self) -> Result<Option<Connection>, BoxError> {
        let tls = self.connect_tls().await?;
        let (_, session) = tls.get_ref();
        if session.alpn_protocol() != Some(b"h2") {
            return Ok(None);
        }

        let (sender, mut connection) = Builder::new()
            .enable_push(false)
            .initial_max_send_streams(INITIAL_MAX_STREAMS)
            .initial_window_size(WINDOW)
            // A response that is not being read must not hold up the others.
            .initial_connection_window_size(WINDOW * MAX_CLIENTS)
            .handshake(tls)
            .await?;

        let pings = connection.ping_pong().ok_or("failed to enable HTTP/2 pings")?;
        let timed_out = Arc::new(AtomicBool::new(false));
        tokio::spawn(drive_connection(connection, pings, Arc::clone(&timed_out)));
        Ok(Some(Connection { sender, timed_out }))
    }

    /// Opens a TLS connection to the server. Its certificate must have the configured name, or else the URL's host.
    async fn connect_tls(&self) -> Result<TlsStream<TcpStream>, BoxError> {
        let name = self.tls_server_name.as_deref().or(self.url.host()).unwrap_or_default();
        let name = ServerName::try_from(name.trim_matches(['[', ']']).to_owned())?;

        let tcp = connect_tcp(self.url.clone()).await?;
        let handshake = self.tls.connect(name, tcp);
        let tls = with_timeout(timeouts::REPLY, "TLS handshake", handshake).await??;
        Ok(tls)
    }
}

/// Performs the connection's I/O until it closes. If a ping goes unanswered, sets `timed_out` and drops the connection.
async fn drive_connection(
    mut connection: h2::client::Connection<TlsStream<TcpStream>, Bytes>,
    pings: PingPong,
    timed_out: Arc<AtomicBool>,
) {
    tokio::select! {
        // After a stall of this process, read a ping's reply before checking its deadline.
        biased;
        _ = &mut connection => {}
        () = ping_until_silent(pings) => timed_out.store(true, Ordering::Release),
    }
}

async fn connect_tcp(url: Uri) -> Result<TcpStream, BoxError> {
    let mut connector = HttpConnector::new_with_resolver(service_fn(resolve));
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(timeouts::CONNECT));
    Ok(connector.oneshot(url).await?.into_inner())
}

/// Resolves a host name for the HTTP connector. The port is 0, because the connector sets it.
async fn resolve(name: Name) -> io::Result<vec::IntoIter<SocketAddr>> {
    let addresses = host_addresses(name.as_str()).await?;
    let sockets: Vec<_> =
        addresses.into_iter().map(|address| SocketAddr::new(address, 0)).collect();
    Ok(sockets.into_iter())
}

/// Sends HTTP/2 pings periodically, and returns when one is not answered in time.
async fn ping_until_silent(mut pings: PingPong) {
    loop {
        let due = Instant::now() + timeouts::PING_INTERVAL;
        // Rounding lets this timer share a wake-up with the process's other periodic tasks.
        sleep_until(round_down(due.into_std(), ROUND).into()).await;
        if timeout(timeouts::REPLY, pings.ping(Ping::opaque())).await.is_err() {
            return;
        }
    }
}

/// Closes when its last clone and response are dropped.
#[derive(Clone)]
pub(super) struct Connection {
    sender: SendRequest<Bytes>,
    timed_out: Arc<AtomicBool>,
}

impl Connection {
    /// False after an error or a GOAWAY.
    pub(super) async fn is_open(&self) -> bool {
        self.sender.clone().ready().await.is_ok()
    }

    /// Sends a request on a new HTTP/2 stream. The response's body is streamed.
    pub(super) async fn send(self, request: Request<Body>) -> Result<Response, BoxError> {
        let (head, body) = request.into_parts();
        let body = body.collect_bytes().await?;

        let exchange = async {
            let mut sender = self.sender.clone().ready().await?;
            let ends_after_headers = body.is_empty();
            let (response, mut stream) =
                sender.send_request(Request::from_parts(head, ()), ends_after_headers)?;
            if !ends_after_headers {
                // A server that rejects the request early resets the stream; the response has the reason.
                let _ = stream.send_data(body, /* end_of_stream */ true);
            }
            response.await
        };

        let response = exchange.await.map_err(|error| self.explain_error(error))?;
        Ok(response.map(|stream| self.into_body(stream)))
    }

    /// Turns an HTTP/2 stream into a response body, which reopens the flow-control window as it is
    /// read.
    fn into_body(self, mut stream: RecvStream) -> Box<DynBody> {
        Box::new(StreamBody::new(poll_fn(move |context| {
            let data = stream.poll_data(context).map_err(|error| self.explain_error(error));
            data.map_ok(|data| {
                let _ = stream.flow_control().release_capacity(data.len());
                Frame::data(data)
            })
        })))
    }

    /// Reports `error` as a ping timeout if an unanswered ping is what closed the connection.
    fn explain_error(&self, error: h2::Error) -> BoxError {
        if self.timed_out.load(Ordering::Acquire) {
            Timeout("HTTP/2 ping", timeouts::REPLY).into()
        } else {
            error.into()
        }
    }
}

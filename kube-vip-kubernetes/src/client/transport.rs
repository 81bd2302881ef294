//! Sends a client's requests, and replaces connections that have gone silent.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::uri::Scheme;
use http::{Request, StatusCode};
use http_body_util::BodyExt as _;
use kube::client::middleware::{AuthLayer, ExtraHeadersLayer};
use kube::client::{Body, ClientBuilder, ConfigExt as _, DynBody};
use kube::{Client, Config};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tower::util::BoxService;
use tower::{BoxError, ServiceBuilder, ServiceExt as _, service_fn};

use super::timeouts::{self, end_when_idle, limit_idle, shorten_watch, with_timeout};
use super::{Response, http2, is_watch};

/// A request that is cancelled sooner says nothing about its connection.
const MIN_WAIT: Duration = Duration::from_millis(100);

type Service = BoxService<Request<Body>, Response, BoxError>;

/// A client that sends each request once. It connects on first use, unless `slot` has a connection.
pub(super) fn builder(mut config: Config, slot: Arc<Slot>) -> kube::Result<ClientBuilder<Service>> {
    config.default_retry = false;
    let namespace = config.default_namespace.clone();
    let transport = Arc::new(Transport {
        connector: http2::Connector::new(&config)?,
        auth: config.auth_layer()?,
        headers: config.extra_headers_layer()?,
        config,
        slot,
        http1: Mutex::default(),
    });

    let service = service_fn(move |request| Arc::clone(&transport).send(request));
    Ok(ClientBuilder::new(BoxService::new(service), namespace))
}

struct Transport {
    config: Config,
    connector: http2::Connector,
    auth: Option<AuthLayer>,
    headers: ExtraHeadersLayer,
    slot: Arc<Slot>,
    /// Not shared, so that its idle connections close with this client.
    http1: Mutex<Option<Arc<Channel>>>,
}

/// The HTTP/2 connection of one or more clients.
#[derive(Default)]
pub(super) struct Slot(Mutex<Option<Attempt>>);

/// The result of connecting.
struct Attempt {
    ended: Instant,
    /// `None` if the server does not offer HTTP/2.
    result: Result<Option<Arc<Channel>>, ConnectFailed>,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct ConnectFailed(pub(super) Arc<dyn Error + Send + Sync>);

struct Channel {
    protocol: Protocol,
    /// A request has failed. Those in flight continue, but new ones use a new channel.
    retired: AtomicBool,
}

enum Protocol {
    Http2(http2::Connection),
    /// kube's connection pool, for forward proxies and servers without HTTP/2.
    Http1(Client),
}

impl Transport {
    /// Sends a request on the current channel (an HTTP/2 connection or HTTP/1 pool). After a
    /// failure, a 5xx or a 401, the channel is marked as retired, so that later requests open a new
    /// one.
    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response, BoxError> {
        let channel = with_timeout(timeouts::REQUEST, "connecting", self.channel()).await??;

        // Unless `since` is cleared below, dropping this guard retires the channel.
        let mut pending = Pending { channel: &channel, since: Some(Instant::now()) };
        let response = match &channel.protocol {
            Protocol::Http2(connection) => self.send_http2(connection, request).await?,
            Protocol::Http1(client) => send_http1(client, request).await?,
        };
        pending.since = None;

        // A new connection may reach another server, or present a renewed certificate.
        if response.status().is_server_error() || response.status() == StatusCode::UNAUTHORIZED {
            channel.retired.store(true, Ordering::Relaxed);
        }
        Ok(response)
    }

    /// Returns a usable connection, and connects if there is none.
    ///
    /// This runs in a task of its own, which ends with the request, because it takes locks. A
    /// caller may stop polling a request without dropping it, as `select!` does with a stream, and
    /// would otherwise block all clients that share the connection.
    async fn channel(self: &Arc<Self>) -> Result<Arc<Channel>, BoxError> {
        let transport = Arc::clone(self);
        let mut task = JoinSet::new();
        task.spawn(async move { transport.reuse_or_connect().await });
        task.join_next().await.ok_or("the task that connects has vanished")??
    }

    /// A usable channel: this client's HTTP/1 pool if it has one, else the HTTP/2 connection, else
    /// a new pool.
    async fn reuse_or_connect(&self) -> Result<Arc<Channel>, BoxError> {
        let began = Instant::now();
        let mut http1 = self.http1.lock().await;
        if let Some(channel) = http1.take()
            && channel.is_usable().await
        {
            *http1 = Some(Arc::clone(&channel));
            return Ok(channel);
        }

        let is_direct = self.config.proxy_url.is_none()
            && self.config.cluster_url.scheme() == Some(&Scheme::HTTPS);
        if is_direct && let Some(channel) = self.http2_channel(began).await? {
            return Ok(channel);
        }

        let client = Client::try_from(self.config.clone())?;
        let channel = Channel::new(Protocol::Http1(client));
        *http1 = Some(Arc::clone(&channel));
        Ok(channel)
    }

    /// Returns the shared HTTP/2 connection, and connects if necessary; `None` if the server lacks
    /// HTTP/2.
    ///
    /// `began` is when the request started to wait. If an attempt to connect has failed since then,
    /// the request shares that result instead of trying again.
    async fn http2_channel(&self, began: Instant) -> Result<Option<Arc<Channel>>, ConnectFailed> {
        let mut last = self.slot.0.lock().await;
        if let Some(Attempt { result, ended }) = &*last {
            let is_current = match result {
                Ok(Some(channel)) => channel.is_usable().await,
                _ => *ended > began,
            };
            if is_current {
                return result.clone();
            }
        }

        *last = None;
        let result = match self.connector.connect().await {
            Ok(connection) => Ok(connection.map(Protocol::Http2).map(Channel::new)),
            Err(error) => Err(ConnectFailed(error.into())),
        };
        let attempt = last.insert(Attempt { ended: Instant::now(), result });
        attempt.result.clone()
    }

    /// Sends a request over HTTP/2 with a timeout. Only the response body of a watch may stay idle
    /// indefinitely.
    async fn send_http2(
        &self,
        connection: &http2::Connection,
        request: Request<Body>,
    ) -> Result<Response, BoxError> {
        let is_watch = is_watch(request.uri());
        let response = self.authenticated(connection.clone()).oneshot(request);
        let response = with_timeout(timeouts::REQUEST, "request", response).await??;
        Ok(response.map(|body| if is_watch { body } else { limit_idle(body, timeouts::REQUEST) }))
    }

    /// Wraps `connection` in the layers that add the server's URL, the credentials and extra
    /// headers to each request.
    fn authenticated(&self, connection: http2::Connection) -> Service {
        let service = ServiceBuilder::new()
            .layer(self.config.base_uri_layer())
            .option_layer(self.auth.as_ref())
            .layer(&self.headers)
            .service_fn(move |request| connection.clone().send(request));
        BoxService::new(service)
    }
}

/// Sends a request over HTTP/1, with timeouts that detect a silent server in place of pings.
async fn send_http1(client: &Client, mut request: Request<Body>) -> Result<Response, BoxError> {
    // Renewals are a Lease watch's heartbeat. Restarting it on a slow server would hide them from the election.
    if is_watch(request.uri()) && request.uri().path().ends_with("/leases") {
        let response =
            with_timeout(timeouts::HTTP1_WATCH_IDLE, "request", client.send(request)).await??;
        return Ok(response.map(|body| end_when_idle(boxed(body))));
    }

    let limit = if is_watch(request.uri()) {
        shorten_watch(&mut request)?;
        timeouts::HTTP1_WATCH_IDLE
    } else {
        timeouts::HTTP1_REQUEST
    };
    let response = with_timeout(limit, "request", client.send(request)).await??;
    Ok(response.map(|body| limit_idle(boxed(body), limit)))
}

fn boxed(body: Body) -> Box<DynBody> {
    Box::new(body.map_err(BoxError::from))
}

impl Channel {
    fn new(protocol: Protocol) -> Arc<Self> {
        Arc::new(Self { protocol, retired: AtomicBool::new(false) })
    }

    /// Whether new requests may use this channel: no request has failed on it, and it is still
    /// open.
    async fn is_usable(&self) -> bool {
        if self.retired.load(Ordering::Relaxed) {
            return false;
        }
        match &self.protocol {
            Protocol::Http2(connection) => connection.is_open().await,
            Protocol::Http1(_) => true,
        }
    }
}

/// Retires the channel if a request ends without a response. Elections time out sooner than pings do, and
/// their retry must not use the same connection.
struct Pending<'a> {
    channel: &'a Channel,
    since: Option<Instant>,
}

impl Drop for Pending<'_> {
    /// Stops new requests from using the connection if this one has waited for at least `MIN_WAIT`
    /// without getting a response.
    fn drop(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() >= MIN_WAIT) {
            self.channel.retired.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_request_that_is_not_polled_blocks_no_other() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let mut config = Config::new(url.parse().unwrap());
        config.root_cert = Some(Vec::new());
        let client = builder(config, Arc::default()).unwrap().build();

        let mut parked = pin!(client.apiserver_version());
        tokio::select! {
            result = &mut parked => panic!("the request ended early: {result:?}"),
            _ = listener.accept() => {}
        }
        drop(listener);

        let other = timeout(Duration::from_secs(20), client.apiserver_version()).await;
        assert!(matches!(other, Ok(Err(_))), "expected a refusal, got {other:?}");
    }
}

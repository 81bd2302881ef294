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

use super::timeouts::{self, end_watch_when_idle, fail_when_idle, shorten_watch, with_timeout};
use super::{Response, http2, is_watch};

/// A request that is cancelled sooner says nothing about its connection.
const MIN_WAIT: Duration = Duration::from_millis(100);

type Service = BoxService<Request<Body>, Response, BoxError>;

/// Starts building a client that never retries a request. It uses the HTTP/2 connection in `slot`, which other clients
/// may share, and connects on first use if there is none.
pub(super) fn builder(mut config: Config, slot: Arc<Slot>) -> kube::Result<ClientBuilder<Service>> {
    config.default_retry = false;
    let namespace = config.default_namespace.clone();
    let transport = Arc::new(Transport {
        connector: http2::Connector::new(&config)?,
        auth: config.auth_layer()?,
        headers: config.extra_headers_layer()?,
        config,
        slot,
        http1_pool: Mutex::default(),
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
    http1_pool: Mutex<Option<Arc<Channel>>>,
}

/// The HTTP/2 connection of one or more clients.
#[derive(Default)]
pub(super) struct Slot(Mutex<Option<Attempt>>);

/// The result of connecting.
struct Attempt {
    finished_at: Instant,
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

        // If the request fails or is cancelled after waiting for some time, this guard retires the channel.
        let mut guard = RetireOnDrop { channel: &channel, waiting_since: Some(Instant::now()) };
        let response = match &channel.protocol {
            Protocol::Http2(connection) => self.send_http2(connection, request).await?,
            Protocol::Http1(client) => send_http1(client, request).await?,
        };
        guard.waiting_since = None;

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

    /// Returns a channel for sending requests: this client's HTTP/1 connection pool if it has a usable one, or else the
    /// HTTP/2 connection. Behind a proxy, without TLS, or if the server lacks HTTP/2, it creates a new HTTP/1 pool.
    async fn reuse_or_connect(&self) -> Result<Arc<Channel>, BoxError> {
        let waiting_since = Instant::now();
        let mut http1_pool = self.http1_pool.lock().await;
        if let Some(channel) = http1_pool.take()
            && channel.is_usable().await
        {
            *http1_pool = Some(Arc::clone(&channel));
            return Ok(channel);
        }

        let is_direct_https = self.config.proxy_url.is_none()
            && self.config.cluster_url.scheme() == Some(&Scheme::HTTPS);
        if is_direct_https && let Some(channel) = self.http2_channel(waiting_since).await? {
            return Ok(channel);
        }

        let client = Client::try_from(self.config.clone())?;
        let channel = Channel::new(Protocol::Http1(client));
        *http1_pool = Some(Arc::clone(&channel));
        Ok(channel)
    }

    /// Returns the shared HTTP/2 connection, and connects if necessary; `None` if the server lacks
    /// HTTP/2.
    ///
    /// `waiting_since` is when the request started to wait. If another request has tried to connect since then and got
    /// no HTTP/2 connection, this one shares that result instead of trying again.
    async fn http2_channel(
        &self,
        waiting_since: Instant,
    ) -> Result<Option<Arc<Channel>>, ConnectFailed> {
        let mut last_attempt = self.slot.0.lock().await;
        if let Some(Attempt { result, finished_at }) = &*last_attempt {
            let can_reuse_result = match result {
                Ok(Some(channel)) => channel.is_usable().await,
                Ok(None) | Err(_) => *finished_at > waiting_since,
            };
            if can_reuse_result {
                return result.clone();
            }
        }

        *last_attempt = None;
        let result = match self.connector.connect().await {
            Ok(Some(connection)) => Ok(Some(Channel::new(Protocol::Http2(connection)))),
            Ok(None) => Ok(None),
            Err(error) => Err(ConnectFailed(error.into())),
        };
        let attempt = last_attempt.insert(Attempt { finished_at: Instant::now(), result });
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
        Ok(response
            .map(|body| if is_watch { body } else { fail_when_idle(body, timeouts::REQUEST) }))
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

/// Sends a request over HTTP/1. That protocol has no pings, so timeouts on the response and its body detect a silent
/// server. A watch of Leases ends once it is idle; the server is asked to end any other watch after a few seconds.
async fn send_http1(client: &Client, mut request: Request<Body>) -> Result<Response, BoxError> {
    // A watch of Leases is not shortened, because on a slow server each restart would delay the renewals that the
    // election must see. Those renewals also show that the server is alive.
    if is_watch(request.uri()) && request.uri().path().ends_with("/leases") {
        let response =
            with_timeout(timeouts::HTTP1_WATCH_IDLE, "request", client.send(request)).await??;
        return Ok(response.map(|body| end_watch_when_idle(boxed(body))));
    }

    let limit = if is_watch(request.uri()) {
        shorten_watch(&mut request)?;
        timeouts::HTTP1_WATCH_IDLE
    } else {
        timeouts::HTTP1_REQUEST
    };
    let response = with_timeout(limit, "request", client.send(request)).await??;
    Ok(response.map(|body| fail_when_idle(boxed(body), limit)))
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
struct RetireOnDrop<'a> {
    channel: &'a Channel,
    waiting_since: Option<Instant>,
}

impl Drop for RetireOnDrop<'_> {
    /// Stops new requests from using the connection if this one has waited for at least `MIN_WAIT`
    /// without getting a response.
    fn drop(&mut self) {
        if self.waiting_since.is_some_and(|waiting_since| waiting_since.elapsed() >= MIN_WAIT) {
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

//! HTTP endpoints: `/metrics`, `/healthz`, `/readyz` and `/ui/`.
//!
//! Responses are not cached. Each request queries the agent's state; only a stalled main loop is detected without a
//! query.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

use super::connections::{Connections, IdleSince};
use super::{Overview, Status, metrics, ui};
use crate::config::Config;
use crate::linux::tcp;

/// Connection limit per listener. Monitoring needs only a few.
const MAX_CONNECTIONS: usize = 16;
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than Prometheus' usual scrape interval of 15 to 60 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Prometheus' default scrape timeout.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// Below the kubelet's default probe timeout of 1 s.
const VERDICT_TIMEOUT: Duration = Duration::from_millis(800);

/// The metrics of this many Services are built within milliseconds.
pub(crate) const MAX_QUICK_SERVICES: usize = 128;

/// Runs `work` on a blocking thread if it `is_large`, so that other requests and the elections need not wait, and
/// otherwise inline. Returns `None` if that thread panics or is cancelled.
pub(crate) async fn offload<T: Send + 'static>(
    is_large: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    if is_large { spawn_blocking(work).await.ok() } else { Some(work()) }
}

/// A query from an HTTP handler to the agent.
pub(crate) enum HttpQuery {
    /// The full status, for metrics.
    Status(oneshot::Sender<Status>),
    /// Liveness and readiness.
    Verdict(oneshot::Sender<AgentHealth>),
    /// The status page's data for a search.
    Overview(String, oneshot::Sender<Overview>),
}

/// The result of the liveness and readiness checks. `None` means passed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AgentHealth {
    /// Why the data plane is unhealthy.
    pub broken: Option<String>,
    /// Why this host is not ready.
    pub unready: Option<String>,
}

/// The endpoints that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoints {
    All,
    /// All endpoints, but remote clients get only the public metrics.
    Public,
    /// `/healthz` and `/readyz`.
    Health,
}

/// What a health endpoint checks.
#[derive(Clone, Copy)]
enum HealthCheck {
    Liveness,
    Readiness,
}

/// Answers HTTP requests by querying the agent.
#[derive(Clone)]
struct Handler {
    queries: mpsc::Sender<HttpQuery>,
    heartbeat: watch::Receiver<Instant>,
    stall_timeout: Duration,
}

/// Dropping this closes the socket and its connections, once their task has stopped.
struct Listener {
    socket: Arc<TcpListener>,
    endpoints: Endpoints,
    task: AbortHandle,
}

impl Listener {
    fn start(socket: Arc<TcpListener>, endpoints: Endpoints, handler: &Handler) -> Self {
        let task = tokio::spawn(serve(Arc::clone(&socket), endpoints, handler.clone()));
        Self { socket, endpoints, task: task.abort_handle() }
    }

    /// Restarts the listener's task with `endpoints`, unless it serves those already.
    fn set_endpoints(&mut self, endpoints: Endpoints, handler: &Handler) {
        if self.endpoints != endpoints {
            // The socket is reused, because a new one could not be bound until the old task has stopped.
            *self = Self::start(Arc::clone(&self.socket), endpoints, handler);
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The HTTP listeners. Dropping this closes them.
pub(crate) struct HttpServer {
    handler: Handler,
    listeners: BTreeMap<SocketAddr, Listener>,
    /// Bind errors by address.
    failed: BTreeMap<SocketAddr, String>,
}

impl HttpServer {
    /// Creates a server without listeners. The main loop counts as stalled once its `heartbeat` is older than
    /// `stall_timeout`.
    pub(crate) fn new(
        queries: mpsc::Sender<HttpQuery>,
        heartbeat: watch::Receiver<Instant>,
        stall_timeout: Duration,
    ) -> Self {
        let handler = Handler { queries, heartbeat, stall_timeout };
        Self { handler, listeners: BTreeMap::new(), failed: BTreeMap::new() }
    }

    /// Opens and closes listeners to match the configuration. Returns the bind errors; the next call retries those
    /// addresses.
    pub(crate) fn apply(&mut self, config: &Config) -> Vec<String> {
        self.listen(config.health_check_port, config.prometheus_server, config.prometheus_details)
    }

    /// Opens and closes listeners so that the health endpoints are served on `health_port`, and the metrics at
    /// `metrics_address`. With `shares_details`, remote clients get all metrics and the status page.
    ///
    /// Returns an error message for each address on which listening has failed.
    pub(crate) fn listen(
        &mut self,
        health_port: Option<u16>,
        metrics_address: Option<SocketAddr>,
        shares_details: bool,
    ) -> Vec<String> {
        // Each address comes with the name of the setting that configures it, for messages.
        let mut wanted = BTreeMap::new();
        if let Some(port) = health_port {
            let address = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port);
            wanted.insert(address, (Endpoints::Health, "healthCheckPort"));
        }
        if let Some(address) = metrics_address {
            let endpoints = if shares_details { Endpoints::All } else { Endpoints::Public };
            wanted.insert(address, (endpoints, "prometheusServer"));
        }

        // Dropping a listener closes it.
        self.listeners.retain(|address, _| wanted.contains_key(address));
        self.failed.retain(|address, _| wanted.contains_key(address));

        for (address, (endpoints, setting)) in wanted {
            match self.listeners.get_mut(&address) {
                Some(listener) => listener.set_endpoints(endpoints, &self.handler),
                None => self.open_listener(address, endpoints, setting),
            }
        }
        self.failed.values().cloned().collect()
    }

    /// Starts to serve `endpoints` at `address`. A failure is remembered, and logged unless it is the same as the last.
    /// `setting` is the name of the setting that configures the address, for the messages.
    fn open_listener(&mut self, address: SocketAddr, endpoints: Endpoints, setting: &str) {
        match tcp::bind(address) {
            Ok(socket) => {
                tracing::info!(%address, "{setting}: listening");
                let listener = Listener::start(Arc::new(socket), endpoints, &self.handler);
                self.listeners.insert(address, listener);
                self.failed.remove(&address);
            }
            Err(error) => {
                let message = format!(
                    "{setting}: failed to listen on {address}: {error}; continuing without it"
                );
                if self.failed.get(&address) != Some(&message) {
                    tracing::warn!("{message}");
                }
                self.failed.insert(address, message);
            }
        }
    }
}

/// Accepts HTTP connections for ever, and serves each in its own task.
async fn serve(socket: Arc<TcpListener>, endpoints: Endpoints, handler: Handler) {
    let mut connections = Connections::new(MAX_CONNECTIONS);
    loop {
        match socket.accept().await {
            Ok((stream, _)) => {
                let handler = handler.clone();
                connections.add(|idle| serve_connection(stream, endpoints, handler, idle));
            }
            Err(error) => {
                tracing::debug!(%error, "failed to accept an HTTP connection");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Serves one HTTP connection, and closes it if its first request does not come in time. A client on this host gets all
/// endpoints, even if the listener offers only the public ones.
///
/// `idle` records when the connection has no request in progress, so that the listener can evict idle connections.
async fn serve_connection(
    stream: TcpStream,
    mut endpoints: Endpoints,
    handler: Handler,
    idle: IdleSince,
) {
    if endpoints == Endpoints::Public && local_and_peer_ip(&stream).is_some_and(is_local_client) {
        endpoints = Endpoints::All;
    }

    let request_arrived = Arc::new(Notify::new());
    let notifier = Arc::clone(&request_arrived);
    let service = service_fn(move |request: Request<Incoming>| {
        notifier.notify_one();
        let handler = handler.clone();
        let idle = idle.clone();
        async move {
            let answer = handler.answer(endpoints, &request);
            Ok::<_, Infallible>(idle.busy_during(answer).await)
        }
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);

    tokio::select! {
        result = connection => if let Err(error) = result {
            tracing::debug!(%error, "HTTP connection failed");
        },
        () = first_request_timeout(&request_arrived) => tracing::debug!("timed out waiting for an HTTP request"),
    }
}

/// Completes after [`FIRST_REQUEST_TIMEOUT`] if no request has arrived by then, and otherwise never.
async fn first_request_timeout(request_arrived: &Notify) {
    let is_in_time = timeout(FIRST_REQUEST_TIMEOUT, request_arrived.notified()).await.is_ok();
    if is_in_time {
        std::future::pending::<()>().await;
    }
}

fn local_and_peer_ip(stream: &TcpStream) -> Option<[IpAddr; 2]> {
    Some([stream.local_addr().ok()?.ip(), stream.peer_addr().ok()?.ip()])
}

/// Whether the client is local: it uses loopback or the server's own address.
fn is_local_client(ends: [IpAddr; 2]) -> bool {
    let [own, other] = ends.map(|end| end.to_canonical());
    own == other || other.is_loopback()
}

type HttpResponse = Response<Full<Bytes>>;

const INDEX: &str = "<!doctype html><title>kube-vip</title><h1>kube-vip</h1><ul>\
    <li><a href=\"/ui/\">/ui/</a> status page\
    <li><a href=\"/metrics\">/metrics</a> for Prometheus\
    <li><a href=\"/healthz\">/healthz</a> liveness\
    <li><a href=\"/readyz\">/readyz</a> readiness</ul>\n";

impl Handler {
    /// Routes a GET or HEAD request by its path. `endpoints` says which paths this client may use.
    async fn answer<B>(&self, endpoints: Endpoints, request: &Request<B>) -> HttpResponse {
        if !matches!(*request.method(), Method::GET | Method::HEAD) {
            let mut refusal = text_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "method not allowed: use GET or HEAD\n",
            );
            refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refusal;
        }

        match (request.uri().path(), endpoints) {
            // kube-keepalived-vip's manifests probe `/health`.
            ("/healthz" | "/health", _) => self.health_page(HealthCheck::Liveness).await,
            ("/readyz", _) => self.health_page(HealthCheck::Readiness).await,
            ("/metrics", Endpoints::All | Endpoints::Public) => {
                let with_details = endpoints == Endpoints::All;
                self.metrics_page(with_details).await
            }
            ("/", Endpoints::All | Endpoints::Public) => {
                response(StatusCode::OK, "text/html; charset=utf-8", INDEX)
            }
            (path, Endpoints::Public) if path.starts_with("/ui") => text_response(
                StatusCode::FORBIDDEN,
                "only local clients may see this page: use `kubectl port-forward` or `ssh -L`, or set prometheusDetails\n",
            ),
            (path, Endpoints::All) if path.starts_with("/ui") => {
                let mut page = self.status_page(request).await;
                ui::protect(page.headers_mut());
                page
            }
            _ => text_response(StatusCode::NOT_FOUND, "not found\n"),
        }
    }

    /// Serves the static files of the status page, and at `/ui/state` the JSON that the page polls. A request is
    /// refused unless its `Host` header is an IP address or `localhost`, which prevents DNS rebinding.
    async fn status_page<B>(&self, request: &Request<B>) -> HttpResponse {
        if !ui::has_safe_host(request.headers()) {
            return text_response(
                StatusCode::FORBIDDEN,
                "open this page by IP address or as localhost\n",
            );
        }

        let path = request.uri().path();
        if let Some((content_type, content)) = ui::file(path) {
            return response(StatusCode::OK, content_type, content);
        }
        if path != "/ui/state" {
            return text_response(StatusCode::NOT_FOUND, "not found\n");
        }

        let search = ui::search(request.uri().query());
        let overview = self.query(|reply| HttpQuery::Overview(search, reply), STATUS_TIMEOUT).await;
        let Some(overview) = overview else {
            return unavailable_response();
        };

        match serde_json::to_string(&overview) {
            Ok(json) => response(StatusCode::OK, "application/json", json),
            Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }

    /// Serves `/metrics` from the agent's current state; only the public metrics unless `with_details` is set. Answers
    /// 503 if the agent does not respond in time.
    async fn metrics_page(&self, with_details: bool) -> HttpResponse {
        let Some(status) = self.query(HttpQuery::Status, STATUS_TIMEOUT).await else {
            return unavailable_response();
        };

        // The status lacks the conditions and the backend servers, which the status page's overview has.
        let no_search = String::new();
        let overview = self.query(|reply| HttpQuery::Overview(no_search, reply), STATUS_TIMEOUT);
        let Some(Overview { conditions, servers, .. }) = overview.await else {
            return unavailable_response();
        };

        let is_large = status.services.len() > MAX_QUICK_SERVICES;
        let render = move || metrics::render(&status, &conditions, &servers, with_details);
        match offload(is_large, render).await {
            Some(Ok(metrics)) => response(StatusCode::OK, metrics::CONTENT_TYPE, metrics),
            Some(Err(error)) => {
                text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))
            }
            None => unavailable_response(),
        }
    }

    /// Answers a health check with 200, or with 503 and the reason on one line.
    async fn health_page(&self, check: HealthCheck) -> HttpResponse {
        match self.health_failure(check).await {
            None => text_response(StatusCode::OK, "OK"),
            Some(failure) => {
                let line = failure.replace(['\r', '\n'], " ") + "\n";
                text_response(StatusCode::SERVICE_UNAVAILABLE, line)
            }
        }
    }

    /// Returns why a health check fails, or `None` if it passes. Both checks fail if the agent's main loop has stalled
    /// or its data plane is broken. An agent that is too busy to answer in time is alive, but not ready.
    async fn health_failure(&self, check: HealthCheck) -> Option<String> {
        let heartbeat_age = self.heartbeat.borrow().elapsed();
        if heartbeat_age > self.stall_timeout {
            return Some(format!(
                "the agent's main loop has stalled for {} s",
                heartbeat_age.as_secs()
            ));
        }

        let health = self.query(HttpQuery::Verdict, VERDICT_TIMEOUT).await;
        match (check, health) {
            (HealthCheck::Liveness, Some(health)) => health.broken,
            (HealthCheck::Liveness, None) => None,
            (HealthCheck::Readiness, Some(health)) => health.broken.or(health.unready),
            (HealthCheck::Readiness, None) => Some("the agent is busy with a change".to_owned()),
        }
    }

    /// Sends a query to the agent, and waits for the reply. `build_query` gets the channel on which the agent is to
    /// reply. Returns `None` if no reply arrives within `time_limit`.
    async fn query<T>(
        &self,
        build_query: impl FnOnce(oneshot::Sender<T>) -> HttpQuery,
        time_limit: Duration,
    ) -> Option<T> {
        let (reply_sender, reply_receiver) = oneshot::channel();
        let exchange = async {
            self.queries.send(build_query(reply_sender)).await.ok()?;
            reply_receiver.await.ok()
        };
        timeout(time_limit, exchange).await.ok().flatten()
    }
}

fn unavailable_response() -> HttpResponse {
    text_response(StatusCode::SERVICE_UNAVAILABLE, "the agent is starting or busy; see /readyz\n")
}

fn text_response(status: StatusCode, body: impl Into<Bytes>) -> HttpResponse {
    response(status, "text/plain; charset=utf-8", body)
}

fn response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut page = Response::new(Full::new(body.into()));
    *page.status_mut() = status;
    page.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    page
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::status::model::tests::example;

    /// Requests `path` from a mock agent whose last heartbeat was `silent` ago.
    async fn ask(
        verdict: Option<AgentHealth>,
        silent: Duration,
        endpoints: Endpoints,
        path: &str,
    ) -> (u16, String) {
        let (queries, mut asked) = mpsc::channel(1);
        let (_beat, heartbeat) = watch::channel(Instant::now() - silent);
        let handler = Handler { queries, heartbeat, stall_timeout: Duration::from_secs(10) };
        let agent = tokio::spawn(async move {
            while let Some(query) = asked.recv().await {
                match (query, &verdict) {
                    (HttpQuery::Status(answer), _) => drop(answer.send(example())),
                    (HttpQuery::Overview(_, answer), _) => drop(answer.send(Default::default())),
                    (HttpQuery::Verdict(answer), Some(verdict)) => {
                        drop(answer.send(verdict.clone()));
                    }
                    // Keep the channel open without replying.
                    (query, _) => std::mem::forget(query),
                }
            }
        });
        let request = Request::get(path).body(()).unwrap();
        let response = handler.answer(endpoints, &request).await;
        agent.abort();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.into()).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn health_pages_name_the_problem_in_one_line() {
        let line = |text: &str| Some(text.to_owned());
        let well = AgentHealth::default();
        let unready = AgentHealth { unready: line("no leader"), ..AgentHealth::default() };
        let broken = AgentHealth { broken: line("eth0: no\nprogram"), unready: line("too") };
        let ok = (200, "OK");
        let busy = (503, "the agent is busy with a change\n");
        for (verdict, silent, healthz, readyz) in [
            (Some(well), 0, ok, ok),
            (Some(unready), 0, ok, (503, "no leader\n")),
            (Some(broken), 0, (503, "eth0: no program\n"), (503, "eth0: no program\n")),
            (None, 9, ok, busy),
        ] {
            let silent = Duration::from_secs(silent);
            for (path, (status, reported)) in [("/healthz", healthz), ("/readyz", readyz)] {
                for endpoints in [Endpoints::All, Endpoints::Health] {
                    let found = ask(verdict.clone(), silent, endpoints, path).await;
                    assert_eq!(found, (status, reported.to_owned()), "{path} {verdict:?}");
                }
            }
        }
        let hangs = ask(
            Some(AgentHealth::default()),
            Duration::from_secs(12),
            Endpoints::Health,
            "/healthz",
        );
        let reported = "the agent's main loop has stalled for 12 s\n";
        assert_eq!(hangs.await, (503, reported.to_owned()));
    }

    #[tokio::test]
    async fn the_health_port_serves_no_metrics() {
        let asked =
            |endpoints, path| ask(Some(AgentHealth::default()), Duration::ZERO, endpoints, path);
        let (status, page) = asked(Endpoints::All, "/metrics").await;
        assert!(status == 200 && page.contains("kube_vip_build_info{"), "{status} {page}");
        let (status, page) = asked(Endpoints::All, "/").await;
        assert!(status == 200 && page.contains("href=\"/metrics\""), "{status} {page}");
        for path in ["/metrics", "/"] {
            assert_eq!(asked(Endpoints::Health, path).await.0, 404);
        }
    }

    #[tokio::test]
    async fn details_can_be_limited_to_local_clients() {
        let (queries, mut asked) = mpsc::channel(1);
        let (_beat, heartbeat) = watch::channel(Instant::now());
        tokio::spawn(async move {
            while let Some(query) = asked.recv().await {
                match query {
                    HttpQuery::Status(answer) => drop(answer.send(example())),
                    HttpQuery::Overview(_, answer) => drop(answer.send(Default::default())),
                    HttpQuery::Verdict(_) => {}
                }
            }
        });
        let handler = Handler { queries, heartbeat, stall_timeout: Duration::from_secs(10) };
        let listener = TcpListener::bind(("::", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let served = tokio::spawn(serve(Arc::new(listener), Endpoints::Public, handler));
        for address in ["127.0.0.1", "::1"] {
            let mut stream = TcpStream::connect((address, port)).await.unwrap();
            let query = b"GET /metrics HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
            stream.write_all(query).await.unwrap();
            let mut page = String::new();
            stream.read_to_string(&mut page).await.unwrap();
            assert!(page.contains("kube_vip_backends{"), "{page}");
        }
        served.abort();
        let ends = |own: &str, other: &str| [own, other].map(|end| end.parse().unwrap());
        assert!(is_local_client(ends("::ffff:10.0.0.1", "10.0.0.1")));
        assert!(is_local_client(ends("fd00::1", "fd00::1")));
        assert!(!is_local_client(ends("10.0.0.1", "::ffff:10.0.0.2")));
        assert!(!is_local_client(ends("fd00::1", "fd00::2")));
    }

    #[tokio::test]
    async fn idle_connections_block_no_client() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let (queries, _asked) = mpsc::channel(1);
        let (_beat, heartbeat) = watch::channel(Instant::now());
        let handler = Handler { queries, heartbeat, stall_timeout: Duration::from_secs(10) };
        let serving = tokio::spawn(serve(Arc::new(socket), Endpoints::Health, handler));
        let mut silent = Vec::new();
        for _ in 0..2 * MAX_CONNECTIONS {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET /hea").await.unwrap();
            silent.push(stream);
        }
        let ask = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET /nothing HTTP/1.0\r\n\r\n").await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            answer
        };
        let answer = timeout(FIRST_REQUEST_TIMEOUT / 2, ask).await.expect("an answer");
        assert!(answer.contains("not found"), "{answer}");
        let last = silent.last_mut().unwrap();
        let end = timeout(2 * FIRST_REQUEST_TIMEOUT, last.read(&mut [0])).await.expect("an end");
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
        serving.abort();
    }

    #[tokio::test]
    async fn the_metrics_port_stays_open_when_its_details_change() {
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let (queries, _asked) = mpsc::channel(1);
        let (_beat, heartbeat) = watch::channel(Instant::now());
        let mut server = HttpServer::new(queries, heartbeat, Duration::from_secs(10));

        for details in [true, false, true] {
            assert_eq!(server.listen(None, Some(address), details), [""; 0]);
            TcpStream::connect(address).await.unwrap();
        }
    }
}

//! Forwards one HTTP request to a backend and returns its response.

use std::future::{pending, poll_fn};
use std::os::fd::RawFd;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Version};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::activity::Activity;
use super::body::{Content, RequestBody, ResponseBody, Tunnel};
use super::interim::Interim;
use super::pool::{Connection, ConnectionPolicy, Pool};
use super::{gateway, headers, request};
use crate::drivers::proxy::access_log::{End, Record};
use crate::drivers::proxy::attempts::Attempts;
use crate::drivers::proxy::listener::Session;
use crate::drivers::proxy::selector::{Server, ServerReservation};
use crate::drivers::proxy::settings::{Mode, Settings};
use crate::drivers::proxy::timer::poll_deadline;
use crate::linux::tcp;

/// The state for forwarding the requests of one client connection.
pub(super) struct Exchange {
    pub(super) activity: Activity,
    pub(super) interim: Interim,
    session: Session,
    shared_pool: Arc<Pool>,
    /// For connections that speak for this client alone.
    own_pool: OnceLock<Arc<Pool>>,
    /// The client uses authentication that is bound to one backend connection, such as NTLM.
    has_connection_auth: AtomicBool,
    has_answered_client: AtomicBool,
    tunnel: Mutex<Option<Box<Tunnel>>>,
}

/// Why a request could not be proxied.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProxyError {
    #[error("no backend is available")]
    NoBackend,
    #[error("no backend had room in time")]
    QueueTimeout,
    #[error("failed to connect to any backend")]
    Unreachable(End),
    #[error("the backend sent no valid response")]
    InvalidResponse,
    /// The client gets no answer either, and so knows that it may retry (RFC 9112 §9.3.1).
    #[error("the backend closed an idle connection")]
    IdleConnectionClosed,
    #[error("backend timeout: no response")]
    Timeout,
    #[error("client timeout: the request's body is incomplete")]
    UploadTimeout,
    #[error("{0}")]
    BadRequest(&'static str),
    #[error("unsupported transfer coding: expected chunked")]
    UnsupportedTransferCoding,
}

/// A backend's response, and what stays in use until its end.
type Forwarded = (Response<Incoming>, Connection, ServerReservation);

/// A failure to send a request to a backend, or to get the head of its response.
struct SendFailure {
    error: ProxyError,
    /// The request, if none of it was sent.
    unsent: Option<Request<RequestBody>>,
}

impl SendFailure {
    /// A failure after which the backend may have received some of the request.
    fn after_sending(error: ProxyError) -> Self {
        Self { error, unsent: None }
    }

    /// The server's TCP stack has not acknowledged the request, so the server counts as unreachable.
    fn ack_timeout() -> Self {
        Self::after_sending(ProxyError::Unreachable(End::ConnectTimeout))
    }

    /// Whether the server's TCP stack has not acknowledged the request in time. The connection was established, so
    /// nothing else is reported as `Unreachable`.
    fn is_ack_timeout(&self) -> bool {
        matches!(self.error, ProxyError::Unreachable(_))
    }
}

impl ProxyError {
    /// Returns the status of the error page that the client gets.
    ///
    /// For an unreachable backend, the status depends on how the proxy works. As a gateway, which addresses each
    /// request to a backend's URL, it sends 502. If it passes requests on as they are, it sends 503.
    fn status(&self, mode: Mode) -> StatusCode {
        match self {
            Self::Unreachable(_) if mode == Mode::Gateway => StatusCode::BAD_GATEWAY,
            Self::NoBackend | Self::QueueTimeout | Self::Unreachable(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::InvalidResponse | Self::IdleConnectionClosed => StatusCode::BAD_GATEWAY,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Self::UploadTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
            Self::UnsupportedTransferCoding => StatusCode::NOT_IMPLEMENTED,
        }
    }

    /// Returns how the request has ended, for the access log.
    fn termination_reason(&self) -> End {
        match self {
            Self::NoBackend => End::NoServer,
            Self::QueueTimeout => End::QueueTimeout,
            Self::Unreachable(end) => *end,
            Self::InvalidResponse => End::BadResponse,
            Self::IdleConnectionClosed => End::ServerClosed,
            Self::Timeout => End::ServerTimeout,
            Self::UploadTimeout => End::ClientTimeout,
            Self::BadRequest(_) | Self::UnsupportedTransferCoding => End::BadRequest,
        }
    }
}

impl From<End> for ProxyError {
    fn from(end: End) -> Self {
        match end {
            End::NoServer => Self::NoBackend,
            End::QueueTimeout => Self::QueueTimeout,
            end => Self::Unreachable(end),
        }
    }
}

impl Exchange {
    pub(super) fn new(session: Session, shared_pool: Arc<Pool>, activity: Activity) -> Self {
        Self {
            activity,
            interim: Interim::default(),
            session,
            shared_pool,
            own_pool: OnceLock::new(),
            has_connection_auth: AtomicBool::new(false),
            has_answered_client: AtomicBool::new(false),
            tunnel: Mutex::new(None),
        }
    }

    /// Takes the tunnel that the last response has opened, for a CONNECT or a protocol upgrade. Returns `None` if it
    /// has opened none.
    pub(super) fn take_tunnel(&self) -> Option<Box<Tunnel>> {
        self.tunnel.lock().take()
    }

    /// Answers one request, with a backend's response or the proxy's own error page. An error closes the client's
    /// connection without an answer.
    pub(super) async fn proxy_request(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<ResponseBody>, ProxyError> {
        self.session.traffic().requests.fetch_add(1, Ordering::Relaxed);

        let settings = self.session.selector.settings();
        let mut record = Record::new(Arc::clone(&settings), self.session.client.address);
        record.set_request(request.method(), request.uri());

        // A successful answer takes the access log record out of the slot. A failure leaves it for the error page.
        let mut record_slot = Some(record);
        let mut response = match self.answer(request, &settings, &mut record_slot).await {
            Ok(response) => response,
            Err(error) => self.error_response(error, &settings, record_slot)?,
        };
        self.has_answered_client.store(true, Ordering::Relaxed);

        if self.should_close_after_response() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    /// Whether the client's connection must close after the current response. One that becomes a tunnel never does.
    fn should_close_after_response(&self) -> bool {
        // If the response comes during the upload, the rest of the request may never be read.
        let is_uploading = self.activity.state().upload.is_running;
        // A session is outdated once its listener has stopped, or serves another load balancer.
        let should_close = is_uploading || self.session.is_outdated();
        should_close && self.tunnel.lock().is_none()
    }

    /// Builds the proxy's error page for a failed request, and counts and logs the failure.
    ///
    /// For [`ProxyError::IdleConnectionClosed`], where the backend had closed a reused connection, the error is
    /// returned instead. That closes the client's connection without an answer, which tells it that it may retry.
    fn error_response(
        &self,
        error: ProxyError,
        settings: &Settings,
        mut record: Option<Record>,
    ) -> Result<Response<ResponseBody>, ProxyError> {
        tracing::debug!(client = %self.session.client.address, proxy = %settings.name, %error, "request failed");

        // A malformed request is the client's fault, and does not count as a failure of the load balancer.
        if error.termination_reason() != End::BadRequest {
            self.session.traffic().failed.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(record) = &mut record {
            record.end = error.termination_reason();
        }
        if matches!(error, ProxyError::IdleConnectionClosed) {
            return Err(error);
        }

        let mut response = Response::new(Full::from(format!("{}: {error}\n", settings.name)));
        *response.status_mut() = error.status(settings.mode);
        let plain = HeaderValue::from_static("text/plain; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, plain);
        Ok(self.own_response(response, record))
    }

    /// Wraps a response that the proxy has made itself, without a backend, and notes its status in the access log
    /// `record`.
    fn own_response(
        &self,
        response: Response<Full<Bytes>>,
        mut record: Option<Record>,
    ) -> Response<ResponseBody> {
        if let Some(record) = &mut record {
            record.answered(response.status());
        }
        response.map(|body| ResponseBody::new(Either::Right(body), &self.activity, record, None))
    }

    /// Validates, rewrites and forwards a request, and returns the backend's response. In gateway mode, which addresses
    /// each request to a backend's URL, the proxy itself answers a request whose `Max-Forwards` has run out.
    ///
    /// `record_slot` must hold the request's access log record. On success, the record moves into the response or its
    /// tunnel. On failure it stays in the slot, for the caller's error page.
    async fn answer(
        &self,
        mut request: Request<Incoming>,
        settings: &Settings,
        record_slot: &mut Option<Record>,
    ) -> Result<Response<ResponseBody>, ProxyError> {
        // The caller always fills the slot. This error only avoids a panic.
        let Some(record) = record_slot else { return Err(ProxyError::NoBackend) };
        request::check(&request, settings.mode)?;
        if settings.mode == Mode::Gateway
            && let Some(response) = request::handle_max_forwards(&mut request)
        {
            record.end = End::Done;
            return Ok(self.own_response(response, record_slot.take()));
        }

        // If the client expects `100 Continue`, this signal holds back the body until the backend has sent that.
        let continue_notify = continue_signal(&request, settings.mode);
        // The backend's interim (1xx) responses reach the client for as long as this guard lives.
        let _interim_guard =
            self.interim.forward_interim_responses(&mut request, continue_notify.clone());

        // With an upgrade or CONNECT, the client asks to turn its connection into a tunnel.
        let upgrade_protocol = headers::upgrade_protocol(request.headers());
        let is_connect = request.method() == Method::CONNECT;
        let asks_for_tunnel = upgrade_protocol.is_some() || is_connect;
        let client_upgrade = asks_for_tunnel.then(|| hyper::upgrade::on(&mut request));

        let (mut parts, body) = request.into_parts();
        self.rewrite_request_headers(&mut parts, upgrade_protocol, settings);
        let body = RequestBody::new(body, &self.activity, continue_notify);
        let (mut response, connection, reservation) =
            self.forward(parts, body, settings, record).await?;

        let is_tunnel = opens_tunnel(response.status(), is_connect);
        let is_unrequested_tunnel = is_tunnel && !asks_for_tunnel;
        if is_unrequested_tunnel || !request::has_supported_transfer_coding(response.headers()) {
            return Err(ProxyError::InvalidResponse);
        }
        record.answered(response.status());
        rewrite_response(&mut response, settings.mode);

        if is_tunnel && let Some(client_upgrade) = client_upgrade {
            // A tunnel's connection never returns to the pool.
            drop(connection);
            return Ok(self.open_tunnel(response, client_upgrade, reservation, record_slot.take()));
        }

        // The body keeps the record and the connection until it ends. It also keeps the reservation, which counts
        // against the server's connection limit.
        let record = record_slot.take();
        let upstream = Some((connection, reservation));
        let (head, body) = response.into_parts();
        let backend_content = Content::Left(body);
        let body = ResponseBody::new(backend_content, &self.activity, record, upstream);
        Ok(Response::from_parts(head, body))
    }

    /// Prepares the tunnel that a backend's `response` opens, and returns that response for the client.
    ///
    /// The tunnel waits in `self.tunnel` until hyper has sent the response. It keeps the access log `record` and the
    /// `reservation`, which counts against the server's connection limit, until it ends.
    fn open_tunnel(
        &self,
        mut response: Response<Incoming>,
        client: OnUpgrade,
        reservation: ServerReservation,
        record: Option<Record>,
    ) -> Response<ResponseBody> {
        // A response that opens a tunnel must not have this header (RFC 9110 §8.6), and hyper enforces that.
        response.headers_mut().remove(header::CONTENT_LENGTH);

        // `record` is an `Option` only because the caller takes it out of a slot. It is always `Some`, even if access
        // logging is off.
        if let Some(record) = record {
            let server = hyper::upgrade::on(&mut response);
            let activity = self.activity.clone();
            let tunnel = Tunnel { client, server, activity, reservation, record };
            *self.tunnel.lock() = Some(Box::new(tunnel));
        }

        // The tunnel has the record and the connection, so the response's own body gets neither.
        let no_record = None;
        let no_connection = None;
        response.map(|body| {
            let backend_content = Content::Left(body);
            ResponseBody::new(backend_content, &self.activity, no_record, no_connection)
        })
    }

    /// Adapts a request's headers for the backend. `protocol` is the upgrade that it asks for, if any.
    ///
    /// Also notes whether it uses authentication that is bound to the connection, such as NTLM.
    fn rewrite_request_headers(
        &self,
        parts: &mut Parts,
        protocol: Option<HeaderValue>,
        settings: &Settings,
    ) {
        if headers::authenticates_connection(&parts.headers) {
            self.has_connection_auth.store(true, Ordering::Relaxed);
        }

        let client = self.session.client.address.ip().to_canonical();
        if settings.mode == Mode::Gateway {
            gateway::rewrite_headers(parts, client, protocol);
            return;
        }

        // Hop-by-hop headers are not forwarded, unless they ask for an upgrade, which the server must agree to.
        if protocol.is_none() {
            headers::strip_connection(&mut parts.headers);
        }

        let options = &settings.options.proxy;
        let is_excepted = options.forwarded_for_except.iter().any(|range| range.contains(&client));
        if options.adds_forwarded_for && !is_excepted {
            headers::add_forwarded_for(&mut parts.headers, client);
        }
    }

    /// Sends the request to a backend, and returns the response with the connection and the reserved place on the
    /// server.
    ///
    /// After a failure it tries again if nothing was sent, or if the request is safe to repeat and the idle connection
    /// that it reused was dead.
    async fn forward(
        &self,
        parts: Parts,
        body: RequestBody,
        settings: &Settings,
        record: &mut Record,
    ) -> Result<Forwarded, ProxyError> {
        // Only a request with a safe method and no body can be sent twice, so keep a copy of its head.
        let is_repeatable = parts.method.is_safe() && body.is_end_stream();
        let repeatable_head = is_repeatable.then(|| parts.clone());
        let mut policy = self.first_connection_policy(&parts, settings.mode);
        let mut request = Request::from_parts(parts, body);
        let mut attempts = Attempts::new(&self.session, settings);

        loop {
            let (mut connection, reservation) =
                self.connect(&mut attempts, policy, settings, record).await?;
            let server = Arc::clone(&connection.server);
            if settings.mode == Mode::Gateway {
                gateway::address_to(&mut request, &server.target)?;
            }

            // The server of a reused connection may have died while that was idle. So a repeatable request is given up
            // early if the server's TCP stack does not acknowledge it.
            let uses_ack_timeout = self.needs_ack_timeout(&connection, is_repeatable);
            let ack_timeout = tcp_ack_timeout(connection.socket, &server, &attempts, settings);
            let result = tokio::select! {
                biased;
                result = self.send(&mut connection, request, settings) => result,
                () = ack_timeout, if uses_ack_timeout => Err(SendFailure::ack_timeout()),
            };
            let failure = match result {
                Ok(response) => return Ok((response, connection, reservation)),
                Err(failure) => failure,
            };
            drop(reservation);

            // The server is not blamed (`None`) for merely closing an idle connection.
            let server_failure = failure_of_server(&failure, &connection);
            // This returns the error, and so ends the loop, if the request cannot be sent again.
            request =
                request_to_retry(failure, repeatable_head.as_ref(), &connection, settings.mode)?;

            // Other idle connections may be just as dead.
            if policy == ConnectionPolicy::IdleOrNew {
                policy = ConnectionPolicy::New;
            }
            if let Some(server_failure) = server_failure {
                Box::pin(attempts.prepare_retry(server, server_failure, Instant::now())).await?;
            }
        }
    }

    /// Whether to give up on a request early if the server's TCP stack does not acknowledge it.
    ///
    /// That applies to a reused connection, whose server may have died unnoticed while it was idle. The request must be
    /// repeatable on another connection, which rules out authentication that is bound to this one.
    fn needs_ack_timeout(&self, connection: &Connection, is_repeatable: bool) -> bool {
        connection.is_reused && is_repeatable && !self.has_connection_auth.load(Ordering::Relaxed)
    }

    /// Decides whether a request's first attempt may use an idle connection to a backend, or needs a new one. A request
    /// for a tunnel always gets a new one.
    fn first_connection_policy(&self, parts: &Parts, mode: Mode) -> ConnectionPolicy {
        if parts.method == Method::CONNECT || parts.headers.contains_key(header::UPGRADE) {
            return ConnectionPolicy::NewForTunnel;
        }

        // A backend may have closed an idle connection. The proxy then drops the client without an answer, and expects
        // it to retry. Clients do not retry the first request of a connection, so that one gets a new backend
        // connection. Gateway mode need not care, because it sends an error page instead.
        if mode == Mode::Gateway || self.has_answered_client.load(Ordering::Relaxed) {
            ConnectionPolicy::IdleOrNew
        } else {
            ConnectionPolicy::New
        }
    }

    /// Gets a connection to a backend: an idle or a new one, as `policy` allows.
    ///
    /// A client whose authentication is bound to a connection, as with NTLM, gets that same connection while it is
    /// open.
    async fn connect(
        &self,
        attempts: &mut Attempts<'_>,
        policy: ConnectionPolicy,
        settings: &Settings,
        record: &mut Record,
    ) -> Result<(Connection, ServerReservation), End> {
        let has_connection_auth = self.has_connection_auth.load(Ordering::Relaxed);
        // A connection that is authenticated, or has a PROXY protocol header, must not serve other clients.
        let is_private = has_connection_auth || settings.options.proxy_protocol.is_some();
        let pool =
            if is_private { self.own_pool.get_or_init(Arc::default) } else { &self.shared_pool };

        // The client's own pool has only its authenticated connection, whichever server that leads to.
        let any_server = None;
        if has_connection_auth && let Some(connection) = pool.take(any_server).await {
            record.begin_attempt(connection.server.target.address, Instant::now());
            record.connected();
            let reservation = self.session.selector.assign_to(&connection.server);
            return Ok((connection, reservation));
        }

        attempts
            .connect(record, |server| {
                pool.take_or_open(server, self.session.client, policy, settings)
            })
            .await
    }

    /// Sends the request and waits for the head of the response, up to the response timeout. The failure comes with the
    /// request if none of it was sent.
    #[expect(clippy::result_large_err, reason = "it returns the request, for a retry")]
    async fn send(
        &self,
        connection: &mut Connection,
        request: Request<RequestBody>,
        settings: &Settings,
    ) -> Result<Response<Incoming>, SendFailure> {
        let result = tokio::select! {
            biased;
            result = connection.sender.try_send_request(request) => result,
            error = self.response_timeout(settings) => return Err(SendFailure::after_sending(error)),
            // This never completes. It wakes the task, so that interim (1xx) responses reach the client meanwhile.
            never = self.interim.wake_on_queued() => match never {},
        };

        match result {
            Ok(response) => Ok(response),
            // The client is to blame if its body was malformed, or it has left.
            Err(_) if self.activity.state().upload.is_broken => {
                let error = ProxyError::BadRequest("failed to read the request body");
                Err(SendFailure::after_sending(error))
            }
            Err(mut error) => Err(SendFailure {
                error: ProxyError::InvalidResponse,
                unsent: error.take_message(),
            }),
        }
    }

    /// Completes when the backend's response is overdue, with an error that blames the client if its upload has
    /// stalled. Never completes if no response timeout is configured.
    async fn response_timeout(&self, settings: &Settings) -> ProxyError {
        let sent = Instant::now();
        let Some(limit) = settings.response_timeout() else { return pending().await };
        let mut timer = pin!(sleep_until(sent + limit));

        // The deadline moves whenever the upload makes progress, so it is read anew at each poll.
        poll_fn(|context| match self.activity.response_deadline(settings, sent) {
            Some(deadline) => poll_deadline(timer.as_mut(), context, deadline),
            None => Poll::Pending,
        })
        .await;

        if self.activity.state().upload.awaits_client {
            ProxyError::UploadTimeout
        } else {
            ProxyError::Timeout
        }
    }
}

/// Returns the signal that holds back a request's body until the backend has sent `100 Continue`. There is one only if
/// the request has an `Expect` header, and the mode passes that on.
fn continue_signal(request: &Request<Incoming>, mode: Mode) -> Option<Arc<Notify>> {
    let expects_continue = mode == Mode::Http && request.headers().contains_key(header::EXPECT);
    expects_continue.then(Arc::default)
}

/// Whether a response with `status` turns the connection into a tunnel. `is_connect` means that it answers a CONNECT.
fn opens_tunnel(status: StatusCode, is_connect: bool) -> bool {
    status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && status.is_success())
}

/// Returns how a `failure` on `connection` counts against its server when the request is retried.
///
/// Returns `None` if a reused connection was merely closed, which servers do to idle connections.
fn failure_of_server(failure: &SendFailure, connection: &Connection) -> Option<End> {
    if failure.is_ack_timeout() {
        Some(End::ConnectTimeout)
    } else if connection.is_reused {
        None
    } else {
        Some(End::ConnectFailed)
    }
}

/// Returns the request to send again after a `failure` on `connection`, or else the error to report.
///
/// `repeatable_head` is the head of the request if that is safe to send twice. It is sent again if the server has
/// closed the connection while it was idle, or has not acknowledged the request in time.
fn request_to_retry(
    failure: SendFailure,
    repeatable_head: Option<&Parts>,
    connection: &Connection,
    mode: Mode,
) -> Result<Request<RequestBody>, ProxyError> {
    // A request of which nothing was sent can always be tried again.
    if let Some(request) = failure.unsent {
        return Ok(request);
    }

    let was_closed_while_idle =
        connection.is_reused && matches!(failure.error, ProxyError::InvalidResponse);
    if let Some(head) = repeatable_head
        && (was_closed_while_idle || failure.is_ack_timeout())
    {
        return Ok(Request::from_parts(head.clone(), RequestBody::EMPTY));
    }

    // `IdleConnectionClosed` closes the client's connection without an answer, which leaves the retry to the client.
    // Gateway mode always answers with an error page.
    if was_closed_while_idle && mode != Mode::Gateway {
        return Err(ProxyError::IdleConnectionClosed);
    }
    Err(failure.error)
}

/// Completes if the server's TCP stack has not acknowledged the request within the connect timeout, and either another
/// server can be tried or this one is known not to answer. Otherwise it never completes.
async fn tcp_ack_timeout(
    socket: RawFd,
    server: &Arc<Server>,
    attempts: &Attempts<'_>,
    settings: &Settings,
) {
    sleep(settings.connect_timeout()).await;

    // Without another server to try, a lost packet is no reason to give up.
    let gives_up = tcp::awaits_acknowledgement(socket)
        && (attempts.would_retry_elsewhere(server) || server.is_unresponsive());
    if !gives_up {
        pending::<()>().await;
    }
}

/// Adapts a backend's response for the client: removes the headers that concern only the backend's connection, except
/// those of a protocol upgrade, and sets the version to HTTP/1.1.
///
/// Gateway mode (`type: http`) removes all other hop-by-hop headers too. `mode: http` passes messages on as they are,
/// and so keeps those.
fn rewrite_response(response: &mut Response<Incoming>, mode: Mode) {
    let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let protocol = if is_upgrade { headers::upgrade_protocol(response.headers()) } else { None };

    if mode == Mode::Gateway {
        headers::strip_hop_by_hop(response.headers_mut());
    } else {
        headers::strip_connection(response.headers_mut());
        // hyper chooses the framing that this client understands.
        response.headers_mut().remove(header::TRANSFER_ENCODING);
    }

    if let Some(protocol) = protocol {
        headers::set_upgrade(response.headers_mut(), protocol);
    }
    *response.version_mut() = Version::HTTP_11;
}

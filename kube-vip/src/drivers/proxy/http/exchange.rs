//! Forwards one HTTP request to a backend and returns its response.

use std::future::{pending, poll_fn};
use std::os::fd::RawFd;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Version};
use tokio::time::{Instant, sleep, sleep_until};

use super::activity::Activity;
use super::body::{Content, RequestBody, ResponseBody, Tunnel};
use super::interim::Interim;
use super::pool::{Connection, Origin, Pool};
use super::{gateway, headers, request};
use crate::drivers::proxy::access_log::{End, Record};
use crate::drivers::proxy::attempts::Attempts;
use crate::drivers::proxy::listener::Session;
use crate::drivers::proxy::lock;
use crate::drivers::proxy::selector::{Assignment, Server};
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
    /// The client has logged in to one connection, as with NTLM.
    has_logged_in: AtomicBool,
    has_answered: AtomicBool,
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
    Broken,
    /// The client gets no answer either, and so knows that it may retry (RFC 9112 §9.3.1).
    #[error("the backend closed an idle connection")]
    Stale,
    #[error("backend timeout: no response")]
    Timeout,
    #[error("client timeout: the request's body is incomplete")]
    UploadTimeout,
    #[error("{0}")]
    Refused(&'static str),
    #[error("unsupported transfer coding: expected chunked")]
    Coding,
}

/// A backend's response, and what stays in use until its end.
type Forwarded = (Response<Incoming>, Connection, Assignment);

/// Why sending has failed, and the request if none of it was sent.
type SendFailure = (ProxyError, Option<Request<RequestBody>>);

impl ProxyError {
    fn status(&self, mode: Mode) -> StatusCode {
        match self {
            Self::Unreachable(_) if mode == Mode::Gateway => StatusCode::BAD_GATEWAY,
            Self::NoBackend | Self::QueueTimeout | Self::Unreachable(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Broken | Self::Stale => StatusCode::BAD_GATEWAY,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Self::UploadTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::Refused(_) => StatusCode::BAD_REQUEST,
            Self::Coding => StatusCode::NOT_IMPLEMENTED,
        }
    }

    fn end(&self) -> End {
        match self {
            Self::NoBackend => End::NoServer,
            Self::QueueTimeout => End::QueueTimeout,
            Self::Unreachable(end) => *end,
            Self::Broken => End::BadResponse,
            Self::Stale => End::ServerClosed,
            Self::Timeout => End::ServerTimeout,
            Self::UploadTimeout => End::ClientTimeout,
            Self::Refused(_) | Self::Coding => End::BadRequest,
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
            has_logged_in: AtomicBool::new(false),
            has_answered: AtomicBool::new(false),
            tunnel: Mutex::new(None),
        }
    }

    /// What the last response has turned the connection into.
    pub(super) fn take_tunnel(&self) -> Option<Box<Tunnel>> {
        lock(&self.tunnel).take()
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

        let mut record = Some(record);
        let mut response = match self.answer(request, &settings, &mut record).await {
            Ok(response) => response,
            Err(error) => self.error_response(error, &settings, record)?,
        };

        self.has_answered.store(true, Ordering::Relaxed);

        // After an early response, the rest of the request may never be read.
        let is_early = self.activity.state().upload.is_running;
        if (is_early || self.session.is_outdated()) && lock(&self.tunnel).is_none() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    /// The proxy's own answer to a failed request. A stale connection gets none: its error is returned.
    fn error_response(
        &self,
        error: ProxyError,
        settings: &Settings,
        mut record: Option<Record>,
    ) -> Result<Response<ResponseBody>, ProxyError> {
        tracing::debug!(client = %self.session.client.address, proxy = %settings.name, %error, "request failed");
        if error.end() != End::BadRequest {
            self.session.traffic().failed.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(record) = &mut record {
            record.end = error.end();
        }
        if matches!(error, ProxyError::Stale) {
            return Err(error);
        }

        let mut response = Response::new(Full::from(format!("{}: {error}\n", settings.name)));
        *response.status_mut() = error.status(settings.mode);
        let plain = HeaderValue::from_static("text/plain; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, plain);
        Ok(self.own_response(response, record))
    }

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

    /// Validates, rewrites and forwards a request, and returns the backend's response. On success, the response or its
    /// tunnel takes the record out of `record_slot`.
    async fn answer(
        &self,
        mut request: Request<Incoming>,
        settings: &Settings,
        record_slot: &mut Option<Record>,
    ) -> Result<Response<ResponseBody>, ProxyError> {
        let Some(record) = record_slot else { return Err(ProxyError::NoBackend) };
        request::check(&request, settings.mode)?;
        if settings.mode == Mode::Gateway
            && let Some(response) = request::handle_max_forwards(&mut request)
        {
            record.end = End::Done;
            return Ok(self.own_response(response, record_slot.take()));
        }

        let expects_continue =
            settings.mode == Mode::Http && request.headers().contains_key(header::EXPECT);
        let consent = expects_continue.then(Arc::default);
        // Interim responses reach the client for as long as this guard lives.
        let _pending = self.interim.forward_for(&mut request, consent.clone());

        let protocol = headers::upgrade(request.headers());
        let is_connect = request.method() == Method::CONNECT;
        let client_upgrade =
            (protocol.is_some() || is_connect).then(|| hyper::upgrade::on(&mut request));

        let (mut parts, body) = request.into_parts();
        self.rewrite(&mut parts, protocol, settings);
        let body = RequestBody::new(body, &self.activity, consent);
        let (mut response, connection, assignment) =
            self.forward(parts, body, settings, record).await?;

        let has_switched = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let is_tunnel = has_switched || (is_connect && response.status().is_success());
        let is_unrequested_tunnel = is_tunnel && client_upgrade.is_none();
        if is_unrequested_tunnel || !request::has_supported_transfer_coding(response.headers()) {
            return Err(ProxyError::Broken);
        }
        record.answered(response.status());
        rewrite_response(&mut response, settings.mode);

        if is_tunnel {
            // hyper refuses to send it (RFC 9110 §8.6).
            response.headers_mut().remove(header::CONTENT_LENGTH);
        }

        let tunnel_client = if is_tunnel { client_upgrade } else { None };
        Ok(self.client_response((response, connection, assignment), tunnel_client, record_slot))
    }

    /// Wraps a backend's response for the client. With `tunnel_client`, a new tunnel takes over the record and the
    /// assignment; otherwise the response's body keeps them.
    fn client_response(
        &self,
        (mut response, connection, assignment): Forwarded,
        tunnel_client: Option<OnUpgrade>,
        record_slot: &mut Option<Record>,
    ) -> Response<ResponseBody> {
        let mut upstream = Some((connection, assignment));
        if let Some(client) = tunnel_client
            && let (Some(record), Some((_, assignment))) = (record_slot.take(), upstream.take())
        {
            let server = hyper::upgrade::on(&mut response);
            let activity = self.activity.clone();
            *lock(&self.tunnel) =
                Some(Box::new(Tunnel { client, server, activity, assignment, record }));
        }

        let record = record_slot.take();
        response
            .map(|body| ResponseBody::new(Content::Left(body), &self.activity, record, upstream))
    }

    /// Adapts a request's headers for the backend, and notes whether it logs in the connection. `protocol` is the
    /// requested upgrade.
    fn rewrite(&self, parts: &mut Parts, protocol: Option<HeaderValue>, settings: &Settings) {
        if headers::authenticates_connection(&parts.headers) {
            self.has_logged_in.store(true, Ordering::Relaxed);
        }

        let client = self.session.client.address.ip().to_canonical();
        if settings.mode == Mode::Gateway {
            return gateway::rewrite_headers(parts, client, protocol);
        }

        // An upgrade describes the connection to the server too.
        if protocol.is_none() {
            headers::strip_connection(&mut parts.headers);
        }

        let options = &settings.options.proxy;
        let is_excepted = options.forwarded_for_except.iter().any(|range| range.contains(&client));
        if options.adds_forwarded_for && !is_excepted {
            headers::add_forwarded_for(&mut parts.headers, client);
        }
    }

    /// Sends the request and returns the response. After a failure it tries again, if nothing was sent, or if the
    /// request is safe to repeat and its idle connection was dead.
    async fn forward(
        &self,
        parts: Parts,
        body: RequestBody,
        settings: &Settings,
        record: &mut Record,
    ) -> Result<Forwarded, ProxyError> {
        let repeatable = (parts.method.is_safe() && body.is_end_stream()).then(|| parts.clone());
        let mut origin = self.first_origin(&parts, settings.mode);
        let mut request = Request::from_parts(parts, body);
        let mut attempts = Attempts::new(&self.session, settings);

        loop {
            let (mut connection, assignment) =
                self.connect(&mut attempts, origin, settings, record).await?;
            if settings.mode == Mode::Gateway {
                gateway::address_to(&mut request, &connection.server.target)?;
            }

            // No handshake has shown that the server of an idle connection still lives.
            let may_time_out = connection.is_reused
                && repeatable.is_some()
                && !self.has_logged_in.load(Ordering::Relaxed);
            let server = Arc::clone(&connection.server);
            let unacknowledged =
                acknowledgement_timeout(connection.socket, &server, &attempts, settings);
            let sent = tokio::select! {
                biased;
                sent = self.send(&mut connection, request, settings) => sent,
                () = unacknowledged, if may_time_out => Err((ProxyError::Unreachable(End::ConnectTimeout), None)),
            };
            let (error, unsent) = match sent {
                Ok(response) => return Ok((response, connection, assignment)),
                Err(failure) => failure,
            };
            drop(assignment);

            let is_silent = matches!(error, ProxyError::Unreachable(_));
            request =
                request_to_retry((error, unsent), repeatable.as_ref(), &connection, settings.mode)?;

            // Other idle connections may be just as dead.
            if origin == Origin::IdleOrNew {
                origin = Origin::New;
            }
            // An idle connection that was merely closed does not count against its server.
            if is_silent || !connection.is_reused {
                let end = if is_silent { End::ConnectTimeout } else { End::ConnectFailed };
                Box::pin(attempts.prepare_retry(server, end, Instant::now())).await?;
            }
        }
    }

    /// Whether a request's first attempt may use an idle connection, or needs a new one.
    fn first_origin(&self, parts: &Parts, mode: Mode) -> Origin {
        if parts.method == Method::CONNECT || parts.headers.contains_key(header::UPGRADE) {
            return Origin::NewForTunnel;
        }

        // An idle connection's server may be gone. A client expects that only of a connection that it has used.
        if mode == Mode::Gateway || self.has_answered.load(Ordering::Relaxed) {
            Origin::IdleOrNew
        } else {
            Origin::New
        }
    }

    /// Gets a connection to a backend: the one that the client has logged in to, or else an idle or new one as `origin`
    /// allows.
    async fn connect(
        &self,
        attempts: &mut Attempts<'_>,
        origin: Origin,
        settings: &Settings,
        record: &mut Record,
    ) -> Result<(Connection, Assignment), End> {
        let has_logged_in = self.has_logged_in.load(Ordering::Relaxed);
        let is_private = has_logged_in || settings.options.proxy_protocol.is_some();
        let pool =
            if is_private { self.own_pool.get_or_init(Arc::default) } else { &self.shared_pool };

        if has_logged_in && let Some(connection) = pool.take(None).await {
            record.begin_attempt(connection.server.target.address, Instant::now());
            record.connected();
            let assignment = self.session.selector.assign_to(&connection.server);
            return Ok((connection, assignment));
        }

        let open = |server| async move {
            if origin == Origin::IdleOrNew
                && let Some(connection) = pool.take(Some(&server)).await
            {
                return Ok(connection);
            }
            Box::pin(pool.open(server, self.session.client, origin, settings)).await
        };
        attempts.connect(record, open).await
    }

    /// Sends the request and waits for the head of the response. The error comes with the request if none of it was
    /// sent.
    async fn send(
        &self,
        connection: &mut Connection,
        request: Request<RequestBody>,
        settings: &Settings,
    ) -> Result<Response<Incoming>, SendFailure> {
        let answer = tokio::select! {
            biased;
            answer = connection.sender.try_send_request(request) => answer,
            error = self.response_timeout(settings) => return Err((error, None)),
            never = self.interim.wake_on_queued() => match never {},
        };

        match answer {
            Ok(response) => Ok(response),
            Err(_) if self.activity.state().upload.is_broken => {
                Err((ProxyError::Refused("failed to read the request body"), None))
            }
            Err(mut error) => Err((ProxyError::Broken, error.take_message())),
        }
    }

    /// Completes when the response is overdue, with an error that blames the client if its upload has stalled.
    async fn response_timeout(&self, settings: &Settings) -> ProxyError {
        let sent = Instant::now();
        let Some(limit) = settings.response_timeout() else { return pending().await };
        let mut timer = pin!(sleep_until(sent + limit));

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

/// The request to send again after a failure on `connection`, or else the error to report. `repeatable` is the head of
/// a request that is safe to send twice.
fn request_to_retry(
    (error, unsent): SendFailure,
    repeatable: Option<&Parts>,
    connection: &Connection,
    mode: Mode,
) -> Result<Request<RequestBody>, ProxyError> {
    let is_silent = matches!(error, ProxyError::Unreachable(_));
    let is_stale = connection.is_reused && matches!(error, ProxyError::Broken);
    match (unsent, repeatable) {
        (Some(unsent), _) => Ok(unsent),
        (None, Some(parts)) if is_stale || is_silent => {
            Ok(Request::from_parts(parts.clone(), RequestBody::EMPTY))
        }
        (None, _) if is_stale && mode != Mode::Gateway => Err(ProxyError::Stale),
        (None, _) => Err(error),
    }
}

/// Completes if the server has not acknowledged the request within the connect timeout, and should be given up.
async fn acknowledgement_timeout(
    socket: RawFd,
    server: &Arc<Server>,
    attempts: &Attempts<'_>,
    settings: &Settings,
) {
    sleep(settings.connect_timeout()).await;

    // With no other server to try, a lost packet is no reason to give up.
    let gives_up =
        tcp::awaits_acknowledgement(socket) && (attempts.would_leave(server) || server.is_silent());
    if !gives_up {
        pending::<()>().await;
    }
}

/// Removes the headers of the backend's connection from a response, except those of an upgrade.
fn rewrite_response(response: &mut Response<Incoming>, mode: Mode) {
    let switches = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let protocol = if switches { headers::upgrade(response.headers()) } else { None };

    if mode == Mode::Gateway {
        headers::strip(response.headers_mut());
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

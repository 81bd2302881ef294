//! Forwards one HTTP request to a backend and returns its response.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Empty, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{Request, Response, StatusCode, Uri, Version};
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use super::idle_timeout::{Progress, TrackedBody};
use super::interim::Interim;
use super::listener::Traffic;
use super::upstream::{Body, Connection, Pool};
use super::{headers, request};
use crate::config::HttpBackend;
use crate::plan::{Proxy, Upstream};

/// How long a backend may take to start its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A backend's response, or one that the proxy generated.
pub(super) type ProxyResponse = Response<Either<Incoming, Full<Bytes>>>;

/// The state for forwarding the requests of one client connection.
pub(super) struct Exchange {
    pub(super) client: IpAddr,
    pub(super) proxy: watch::Receiver<Arc<Proxy>>,
    pub(super) pool: Arc<Pool>,
    pub(super) traffic: Arc<Traffic>,
    pub(super) interim: Interim,
}

/// Why a request could not be proxied.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProxyError {
    #[error("no backend is available")]
    NoBackend,
    #[error("failed to connect to any backend")]
    Unreachable,
    #[error("the backend closed the connection without a response")]
    Broken,
    #[error("backend timeout: no response within {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error("{0}")]
    Refused(&'static str),
    #[error("unsupported transfer coding: expected chunked")]
    Coding,
}

impl ProxyError {
    /// Whether the request itself is at fault.
    fn is_client_error(&self) -> bool {
        matches!(self, Self::Refused(_) | Self::Coding)
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::NoBackend => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unreachable | Self::Broken => StatusCode::BAD_GATEWAY,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Self::Refused(_) => StatusCode::BAD_REQUEST,
            Self::Coding => StatusCode::NOT_IMPLEMENTED,
        }
    }
}

impl Exchange {
    /// Proxies a request. An upgraded connection continues as a task in `tunnels`.
    pub(super) async fn proxy_request(
        &self,
        request: Request<Incoming>,
        tunnels: &Mutex<JoinSet<()>>,
    ) -> Result<ProxyResponse, Infallible> {
        self.traffic.requests.fetch_add(1, Ordering::Relaxed);
        let proxy = Arc::clone(&self.proxy.borrow());
        let answer = self.try_forward(request, &proxy, tunnels).await;
        Ok(answer.unwrap_or_else(|failure| {
            if !failure.is_client_error() {
                self.traffic.failed.fetch_add(1, Ordering::Relaxed);
            }
            tracing::debug!(client = %self.client, proxy = %proxy.name, error = %failure, "request failed");
            let text = format!("{}: {failure}\n", proxy.name);
            let mut response = Response::new(Either::Right(Full::from(text)));
            *response.status_mut() = failure.status();
            let plain = HeaderValue::from_static("text/plain; charset=utf-8");
            response.headers_mut().insert(header::CONTENT_TYPE, plain);
            response
        }))
    }

    async fn try_forward(
        &self,
        mut request: Request<Incoming>,
        proxy: &Proxy,
        tunnels: &Mutex<JoinSet<()>>,
    ) -> Result<ProxyResponse, ProxyError> {
        request::check(&request)?;
        if let Some(answer) = request::handle_max_forwards(&mut request) {
            return Ok(answer);
        }
        let _unanswered = self.interim.forward_for(&mut request);
        let protocol = headers::upgrade(request.headers());
        let client_side = protocol.is_some().then(|| hyper::upgrade::on(&mut request));
        let (mut parts, body) = request.into_parts();
        rewrite_headers(&mut parts, self.client, protocol);

        let mut response = self.send(parts, body, proxy).await?;
        if !request::has_supported_transfer_coding(response.headers()) {
            // The request had no `TE` header, so only chunked coding is allowed.
            return Err(ProxyError::Broken);
        }
        let changed = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let protocol = headers::upgrade(response.headers()).filter(|_| changed);
        let backend_side = changed.then(|| hyper::upgrade::on(&mut response));
        headers::strip(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        if let (Some(backend), Some(client)) = (backend_side, client_side) {
            if let Some(protocol) = protocol {
                headers::set_upgrade(response.headers_mut(), protocol);
            }
            tunnels.lock().await.spawn(async move {
                if let (Ok(client), Ok(backend)) = (client.await, backend.await) {
                    let (mut client, mut backend) = (TokioIo::new(client), TokioIo::new(backend));
                    let _ = copy_bidirectional(&mut client, &mut backend).await;
                }
            });
        } else if changed {
            // The client did not request an upgrade.
            return Err(ProxyError::Broken);
        }
        Ok(response.map(Either::Left))
    }

    /// Tries the backends in round-robin order until one accepts the request.
    async fn send(
        &self,
        parts: Parts,
        body: Incoming,
        proxy: &Proxy,
    ) -> Result<Response<Incoming>, ProxyError> {
        // Only requests with a safe method and no body may be retried.
        let again = (parts.method.is_safe() && body.is_end_stream()).then(|| parts.clone());
        let progress = Progress::now();
        let body = TrackedBody::new(body, progress.clone());
        let mut request = Request::from_parts(parts, Either::Left(body));
        let mut failure = ProxyError::NoBackend;
        for backend in self.round_robin(proxy) {
            let trust = proxy.trust.as_ref();
            let mut opened = self.pool.connection(backend, trust).await;
            loop {
                let connection = match opened {
                    Ok(connection) => connection,
                    Err(error) => {
                        let url = backend.url();
                        tracing::debug!(proxy = %proxy.name, %url, %error, "skipping unreachable backend");
                        failure = ProxyError::Unreachable;
                        break;
                    }
                };
                let used = connection.used;
                address_to(&mut request, backend)?;
                let (why, back) = match self.send_on(connection, backend, request, &progress).await
                {
                    Ok(response) => return Ok(response),
                    Err(failed) => failed,
                };
                let repeated = || {
                    let parts = again.clone().filter(|_| used && matches!(why, ProxyError::Broken));
                    parts.map(|parts| Request::from_parts(parts, Either::Right(Empty::new())))
                };
                match back.or_else(repeated) {
                    Some(back) => request = back,
                    None => return Err(why),
                }
                failure = why;
                if !used {
                    break;
                }
                // The backend closed the idle pooled connection; retry on a new one.
                opened = self.pool.new_connection(backend, trust).await;
            }
        }
        Err(failure)
    }

    /// Sends the request over `connection`. The error returns the request if none of it was sent.
    async fn send_on(
        &self,
        connection: Connection,
        backend: &HttpBackend,
        request: Request<Body>,
        progress: &Progress,
    ) -> Result<Response<Incoming>, (ProxyError, Option<Request<Body>>)> {
        let mut sender = connection.sender;
        let answer = tokio::select! {
            answer = sender.try_send_request(request) => answer,
            () = progress.idle_for(RESPONSE_TIMEOUT) => return Err((ProxyError::Timeout, None)),
            never = self.interim.wake_on_queued() => match never {},
        };
        match answer {
            Ok(response) => {
                if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                    self.pool.return_to_pool(backend, sender);
                }
                Ok(response)
            }
            Err(_) if progress.is_broken() => {
                Err((ProxyError::Refused("failed to read the request body"), None))
            }
            Err(mut error) => Err((ProxyError::Broken, error.take_message())),
        }
    }

    /// The eligible backends, starting with the next one in weighted round-robin order.
    fn round_robin<'a>(&self, proxy: &'a Proxy) -> impl Iterator<Item = &'a HttpBackend> + use<'a> {
        let turn = self.pool.turn.fetch_add(1, Ordering::Relaxed);
        let shares: Vec<_> = proxy.upstreams.iter().map(Upstream::share).collect();
        let all = proxy.upstreams.iter().cycle().skip(weighted_index(&shares, turn));
        let able = all.take(shares.len()).filter(|upstream| upstream.share() > 0);
        able.map(|upstream| &upstream.backend)
    }
}

/// Rewrites a client's request headers for forwarding, preserving an upgrade to `protocol`.
pub(super) fn rewrite_headers(parts: &mut Parts, client: IpAddr, protocol: Option<HeaderValue>) {
    let host = host(parts);
    headers::strip(&mut parts.headers);
    // The proxy sends `100 Continue` itself.
    parts.headers.remove(header::EXPECT);
    headers::set_forwarded(&mut parts.headers, client, host.as_ref());
    if let Some(protocol) = protocol {
        headers::set_upgrade(&mut parts.headers, protocol);
    }
    parts.version = Version::HTTP_11;
}

/// The requested host. The request target takes precedence over the `Host` header (RFC 9112 §3.2.2).
fn host(parts: &Parts) -> Option<HeaderValue> {
    let target = parts.uri.authority().map(Authority::as_str);
    let target = target.and_then(|authority| HeaderValue::from_str(authority).ok());
    target.or_else(|| parts.headers.get(header::HOST).cloned())
}

/// Gives a request the backend's host and path.
fn address_to(request: &mut Request<Body>, backend: &HttpBackend) -> Result<(), ProxyError> {
    let refused = || ProxyError::Refused("invalid request target");
    let host = HeaderValue::from_str(&backend.authority).map_err(|_| refused())?;
    request.headers_mut().insert(header::HOST, host);
    let path = request.uri().path_and_query().map_or("/", PathAndQuery::as_str);
    // On a retry the URI already has a backend's prefix, so start from the original path.
    let path = match request.extensions().get::<Target>() {
        Some(Target(path)) => path.clone(),
        None => path.to_owned(),
    };
    let whole = if path == "*" { path.clone() } else { format!("{}{path}", backend.prefix) };
    *request.uri_mut() = whole.parse::<Uri>().map_err(|_| refused())?;
    request.extensions_mut().insert(Target(path));
    Ok(())
}

/// The path and query that the client asked for.
#[derive(Clone)]
struct Target(String);

/// The index of the backend that weighted round-robin selects for request number `turn`.
fn weighted_index(shares: &[u16], turn: usize) -> usize {
    let sum: usize = shares.iter().map(|share| usize::from(*share)).sum();
    let mut left = turn % sum.max(1);
    for (index, share) in shares.iter().enumerate() {
        match left.checked_sub((*share).into()) {
            Some(less) => left = less,
            None => return index,
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_robin_follows_weights() {
        let firsts: Vec<_> = (0..8).map(|turn| weighted_index(&[1, 0, 2, 1], turn)).collect();
        assert_eq!(firsts, [0, 2, 2, 3, 0, 2, 2, 3]);
        assert_eq!((weighted_index(&[], 7), weighted_index(&[0, 0], 3)), (0, 0));
    }
}

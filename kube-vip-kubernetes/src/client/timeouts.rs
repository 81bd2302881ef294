//! Deadlines on API connections. A silent server is detected within 9 s, which leaves time to relist within 15 s.

use std::time::Duration;

use futures_util::stream::{try_unfold, unfold};
use http::{Request, Uri};
use http_body_util::{BodyExt as _, StreamBody};
use kube::client::{Body, DynBody};
use tokio::time::timeout;
use tower::BoxError;

/// Allows for a lost SYN. The next attempt may be balanced to another server.
pub(super) const CONNECT: Duration = Duration::from_secs(3);
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(3);
/// For a ping or a TLS handshake.
pub(super) const REPLY: Duration = Duration::from_secs(5);
/// The API server itself fails a request after 60 s.
pub(super) const REQUEST: Duration = Duration::from_secs(65);
/// Outlasts an admission webhook's default timeout of 10 s.
pub(super) const HTTP1_REQUEST: Duration = Duration::from_secs(15);
/// HTTP/1 has no ping, so the server proves that it is alive by ending each watch after this time.
const HTTP1_WATCH: Duration = Duration::from_secs(6);
pub(super) const HTTP1_WATCH_IDLE: Duration = Duration::from_secs(9);

/// Not an `io::Error`, which kube would treat as the regular end of a watch.
#[derive(Debug, thiserror::Error)]
#[error("{0} timed out after {1:?}")]
pub(super) struct Timeout(pub(super) &'static str, pub(super) Duration);

pub(super) async fn with_timeout<F: Future>(
    limit: Duration,
    operation: &'static str,
    future: F,
) -> Result<F::Output, Timeout> {
    timeout(limit, future).await.map_err(|_| Timeout(operation, limit))
}

/// Fails a body that delivers nothing for `limit`.
pub(super) fn fail_when_idle(body: Box<DynBody>, limit: Duration) -> Box<DynBody> {
    let frames = try_unfold(body, move |mut body| async move {
        let frame = with_timeout(limit, "reading the response", body.frame()).await?.transpose()?;
        Ok::<_, BoxError>(frame.map(|frame| (frame, body)))
    });
    Box::new(StreamBody::new(Box::pin(frames)))
}

/// Ends a watch that delivers nothing for [`HTTP1_WATCH`]. The watcher resumes it on another connection.
pub(super) fn end_watch_when_idle(body: Box<DynBody>) -> Box<DynBody> {
    let frames = unfold(body, |mut body| async move {
        let frame = timeout(HTTP1_WATCH, body.frame()).await.ok()??;
        Some((frame, body))
    });
    Box::new(StreamBody::new(Box::pin(frames)))
}

/// Sets a watch request's `timeoutSeconds` to [`HTTP1_WATCH`], so that the server ends the watch after that time. The
/// watcher then resumes it without listing the objects again.
pub(super) fn shorten_watch(request: &mut Request<Body>) -> Result<(), BoxError> {
    let uri = request.uri();
    let parameters = uri.query().unwrap_or_default().split('&');
    let others: Vec<_> =
        parameters.filter(|parameter| !parameter.starts_with("timeoutSeconds=")).collect();

    let path = uri.path();
    let query = others.join("&");
    let seconds = HTTP1_WATCH.as_secs();
    *request.uri_mut() = Uri::try_from(format!("{path}?{query}&timeoutSeconds={seconds}"))?;
    Ok(())
}

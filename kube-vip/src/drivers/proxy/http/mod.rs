//! The HTTP modes, which choose a backend for each request.

mod activity;
mod body;
mod exchange;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod gateway;
mod headers;
mod interim;
mod pool;
mod request;
mod server_stream;
mod target;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use hyper::StatusCode;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until};

use self::activity::{Activity, Phase, WatchedStream};
use self::exchange::Exchange;
use self::interim::Connection;
pub(super) use self::pool::Pool;
use super::access_log::{End, Record};
use super::listener::Session;
use super::settings::{Mode, Settings};
use super::socket;
use super::timer::poll_deadline;

/// Enough for every browser's cookies.
const MAX_HEADER_BYTES: usize = 64 << 10;

/// How a request has failed before its head was complete.
struct HeadFailure {
    end: End,
    /// The status that the client gets.
    status: StatusCode,
}

/// Serves a client's HTTP connection until it ends or times out. A client outside the allowed source ranges is reset at
/// once.
pub(super) async fn serve(
    stream: TcpStream,
    session: Session,
    settings: Arc<Settings>,
    pool: Arc<Pool>,
) {
    let client = session.client.address;
    if !settings.admits(client.ip().to_canonical()) {
        let mut record = Record::new(settings, client);
        record.end = End::Denied;
        // Dropping a record writes its line to the access log.
        drop(record);
        socket::reset_on_close(&stream);
        return;
    }

    let activity = Activity::new();
    let exchange = Exchange::new(session, pool, activity.clone());
    let mut serving = pin!(serve_requests(stream, &exchange, &settings));
    let mut timer = pin!(sleep_until(Instant::now() + settings.request_timeout()));

    // This is polled by hand because the deadline depends on the connection's progress, and must be read anew after
    // each poll.
    let head_failure = poll_fn(|context| match serving.as_mut().poll(context) {
        Poll::Ready(head_failure) => Poll::Ready(head_failure),
        Poll::Pending => poll_timeout(timer.as_mut(), context, &activity, &settings),
    })
    .await;

    // A request that failed before its head was complete has no access log record yet.
    if let Some(HeadFailure { end, status }) = head_failure {
        let mut record = Record::new(Arc::clone(&settings), client);
        record.answered(status);
        record.end = end;
        drop(record);
    }
}

/// Polls for the timeout that applies to a client's connection in its current phase, and records it in `activity` once
/// it has passed.
///
/// The result is `Some` if the timeout has struck in the middle of a request's head, which the caller must log.
fn poll_timeout(
    timer: Pin<&mut Sleep>,
    context: &mut Context<'_>,
    activity: &Activity,
    settings: &Settings,
) -> Poll<Option<HeadFailure>> {
    let Some((deadline, timeout_kind)) = activity.deadline(settings) else { return Poll::Pending };
    ready!(poll_deadline(timer, context, deadline));

    // `time_out` records the timeout. It returns the termination reason (`end`) only if a request's head is incomplete.
    let timeout_in_request_head = activity.time_out(timeout_kind);
    let status = StatusCode::REQUEST_TIMEOUT;
    Poll::Ready(timeout_in_request_head.map(|end| HeadFailure { end, status }))
}

/// Serves the connection's requests, and then its tunnel, if any.
///
/// Each request logs its own outcome. The exception is one that cannot be parsed: its failure and status are returned,
/// for the caller to log.
async fn serve_requests(
    stream: TcpStream,
    exchange: &Exchange,
    settings: &Settings,
) -> Option<HeadFailure> {
    // The inner wrapper tracks progress for the timeouts. The outer one injects the backends' interim (1xx) responses.
    let stream = TokioIo::new(WatchedStream::new(stream, exchange.activity.clone()));
    let stream = Connection::new(stream, exchange.interim.clone());

    let service = service_fn(|request| {
        exchange.activity.state().enter(Phase::Forwarding);
        exchange.proxy_request(request)
    });

    let result = http1::Builder::new()
        .half_close(true)
        .auto_date_header(settings.mode == Mode::Gateway)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(stream, service)
        .with_upgrades()
        .await;
    if let Err(error) = result {
        tracing::debug!(%error, "client connection failed");
        return parse_failure(&error);
    }

    if let Some(tunnel) = exchange.take_tunnel() {
        Box::pin(tunnel.run()).await;
    }
    None
}

/// Describes a request that hyper could not parse, for the access log. Returns `None` for any other `error`.
fn parse_failure(error: &hyper::Error) -> Option<HeadFailure> {
    if !error.is_parse() {
        return None;
    }

    let status = if error.is_parse_too_large() {
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE
    } else {
        StatusCode::BAD_REQUEST
    };
    Some(HeadFailure { end: End::BadRequest, status })
}

//! HTTP health checks: one request, whose final status and body are judged.

mod transport;

use std::error::Error as _;
use std::future::pending;
use std::io;
use std::net::SocketAddr;

use http_body_util::{BodyExt as _, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::{Request, Response, Version};
use hyper_util::rt::TokioIo;

use self::transport::Transport;
use super::dialogue::{MAX_BYTES, compile};
use super::stream::Stream;
use crate::config::{HttpProbe, HttpTest, Pattern};
use crate::text::quote;

const MAX_HEADERS: usize = 256;

/// Builds the HTTP request of a health check. `keep_alive` asks the server to leave the connection open. Configured
/// headers replace the default ones of the same name.
pub(super) fn request(
    probe: &HttpProbe,
    test: &HttpTest,
    address: SocketAddr,
    keep_alive: bool,
    is_http_1_0: bool,
) -> io::Result<Request<Empty<Bytes>>> {
    let host = probe.host.clone().unwrap_or_else(|| address.to_string());
    let configured: Vec<_> = test.headers.iter().filter_map(|line| line.split_once(':')).collect();

    let mut headers = vec![
        ("Host", &*host),
        ("User-Agent", concat!("kube-vip/", env!("CARGO_PKG_VERSION"))),
        ("Accept", "*/*"),
        ("Connection", if keep_alive { "keep-alive" } else { "close" }),
    ];
    // In HTTP/1.0 the `Host` header is optional, so it is sent only if configured.
    if is_http_1_0 && probe.host.is_none() {
        headers.retain(|(name, _)| *name != "Host");
    }
    for (configured_name, _) in &configured {
        headers.retain(|(name, _)| !name.eq_ignore_ascii_case(configured_name));
    }
    headers.extend(configured);

    let method = test.method.as_deref().unwrap_or("GET");
    let version = if is_http_1_0 { Version::HTTP_10 } else { Version::HTTP_11 };
    let mut request = Request::builder().version(version).method(method).uri(escape(&probe.path));
    for (name, value) in headers {
        request = request.header(name, value.trim());
    }
    request.body(Empty::new()).map_err(io::Error::other)
}

/// Encodes the visible characters that a request's target cannot have (RFC 3986 §2).
fn escape(path: &str) -> String {
    path.replace('"', "%22").replace('<', "%3C").replace('>', "%3E").replace('`', "%60")
}

/// Sends a health check's HTTP `request` on `stream`, and checks the response against `probe` and `test`. Returns its
/// status if it is healthy.
pub(super) async fn perform(
    stream: &mut Stream,
    request: Request<Empty<Bytes>>,
    probe: &HttpProbe,
    test: &HttpTest,
) -> io::Result<u16> {
    let (mut sender, connection) = lenient_client()
        .handshake(TokioIo::new(Transport::new(stream)))
        .await
        .map_err(io::Error::other)?;

    let exchange = async {
        let response = sender.send_request(request).await.map_err(|error| describe(&error))?;
        check_response(response, probe, test).await
    };
    let driver = async {
        // hyper does its I/O only while `connection` is polled. Its errors also make `exchange` fail, so this future
        // never needs to finish.
        let _ = connection.await;
        pending().await
    };

    tokio::select! {
        result = exchange => result,
        never = driver => never,
    }
}

/// The settings of an HTTP/1 client that tolerates malformed response headers.
fn lenient_client() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_BYTES);
    builder
}

/// Returns the response's status if that is in one of the healthy ranges, and the body satisfies the test's pattern, if
/// it has one. Otherwise returns an error that says what is wrong.
async fn check_response(
    response: Response<Incoming>,
    probe: &HttpProbe,
    test: &HttpTest,
) -> io::Result<u16> {
    let status = response.status().as_u16();
    let mut healthy_ranges = test.statuses.iter().chain([&probe.status]);
    let is_healthy = healthy_ranges.any(|(first, last)| (*first..=*last).contains(&status));
    if !is_healthy {
        return Err(io::Error::other(format!("status {status}")));
    }

    if let Some(pattern) = &test.body {
        check_body(response.into_body(), pattern).await?;
    }
    Ok(status)
}

/// Succeeds if the response body matches `pattern`, or for a forbidden pattern, if it does not.
///
/// Reads only until the result is certain, and at most [`MAX_BYTES`]. As in HAProxy, a body that is cut short is judged
/// by what has arrived.
async fn check_body(mut body: Incoming, pattern: &Pattern) -> io::Result<()> {
    let regex = compile(pattern)?;
    // A pattern with an anchor such as `$` may stop matching when more bytes arrive.
    let is_first_match_final = !has_end_anchor(pattern);

    let mut bytes = Vec::new();
    while bytes.len() < MAX_BYTES
        && let Some(frame) = body.frame().await
    {
        match frame {
            Ok(frame) => bytes.extend(frame.into_data().unwrap_or_default()),
            Err(_) if bytes.is_empty() => return Err(io::Error::other("the body is missing")),
            Err(_) => break,
        }

        bytes.truncate(MAX_BYTES);
        if is_first_match_final && regex.is_match(&bytes) {
            break;
        }
    }

    let must_match = !pattern.is_forbidden;
    if regex.is_match(&bytes) != must_match {
        let verb = if pattern.is_forbidden { "matches" } else { "does not match" };
        return Err(io::Error::other(format!("the body {verb} {}", quote(&pattern.regex))));
    }
    Ok(())
}

/// Whether the regex may contain an end anchor or a word boundary. A match of such a regex can be undone by the bytes
/// that follow it.
fn has_end_anchor(pattern: &Pattern) -> bool {
    ["$", r"\z", r"\b", r"\B", r"\>"].iter().any(|anchor| pattern.regex.contains(anchor))
}

/// Converts an error of hyper into one whose message is fit to report as a health check's failure.
fn describe(error: &hyper::Error) -> io::Error {
    if error.is_parse() {
        return io::Error::other("invalid HTTP response");
    }
    match error.source().and_then(|cause| cause.downcast_ref::<io::Error>()) {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other("connection closed without a response"),
    }
}

/// Runs an HTTP health check against a stream that replays `response`, for fuzzing. Returns the HTTP status if the
/// check passes.
#[cfg(feature = "testing")]
pub(crate) fn status(response: &[u8]) -> Option<u16> {
    let probe = super::api_server::readyz();
    let test = HttpTest {
        body: Some(Pattern { regex: "ok".into(), is_forbidden: false }),
        ..HttpTest::default()
    };

    let address = SocketAddr::from(([192, 0, 2, 1], 80));
    let keep_alive = false;
    let is_http_1_0 = false;
    let request = request(&probe, &test, address, keep_alive, is_http_1_0).ok()?;

    let response = io::Cursor::new(response.to_vec());
    let mut stream: Stream = Box::new(tokio::io::join(response, tokio::io::sink()));
    let runtime = tokio::runtime::Builder::new_current_thread().build().ok()?;
    runtime.block_on(perform(&mut stream, request, &probe, &test)).ok()
}

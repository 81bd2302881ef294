//! Validates HTTP requests and handles `Max-Forwards`.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, Version};

use super::exchange::ProxyError;
use crate::drivers::proxy::settings::Mode;

/// Rejects a request with several `Host` headers (RFC 9112 §3.2), or with a transfer coding other than chunked (§6.1).
/// hyper has already resolved conflicting lengths (§6.3).
///
/// In gateway mode, where the proxy addresses each request to a backend's URL, it also rejects an invalid or missing
/// `Host` header, and CONNECT.
pub(super) fn check<B>(request: &Request<B>, mode: Mode) -> Result<(), ProxyError> {
    const NOT_ONE_HOST: ProxyError = ProxyError::BadRequest("expected exactly one Host header");

    let headers = request.headers();
    let mut hosts = headers.get_all(header::HOST).iter();
    let host = hosts.next();
    let has_second_host = hosts.next().is_some();
    if has_second_host {
        return Err(NOT_ONE_HOST);
    }

    if mode == Mode::Gateway {
        if host.is_some_and(|host| !is_valid_host(host)) {
            return Err(ProxyError::BadRequest("invalid Host header"));
        }
        // HTTP/1.0 has no mandatory `Host` header.
        if host.is_none() && request.version() == Version::HTTP_11 {
            return Err(NOT_ONE_HOST);
        }
        if request.method() == Method::CONNECT {
            return Err(ProxyError::BadRequest("CONNECT is not supported"));
        }
    }

    if has_supported_transfer_coding(headers) {
        Ok(())
    } else {
        Err(ProxyError::UnsupportedTransferCoding)
    }
}

/// Whether a message uses no transfer coding other than chunked.
pub(super) fn has_supported_transfer_coding(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::TRANSFER_ENCODING).iter();
    let codings = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let mut codings = codings.map(<[u8]>::trim_ascii).filter(|coding| !coding.is_empty());
    codings.all(|coding| coding.eq_ignore_ascii_case(b"chunked"))
}

/// Whether a `Host` header is valid. It may be empty if the target has no authority (RFC 9112 §3.2).
fn is_valid_host(host: &HeaderValue) -> bool {
    let authority = Authority::try_from(host.as_bytes());
    host.is_empty() || authority.is_ok_and(|authority| !authority.as_str().contains('@'))
}

/// Applies the `Max-Forwards` header of a TRACE or OPTIONS request (RFC 9110 §7.6.2).
///
/// At zero, it returns the proxy's own response. Otherwise it decrements any valid header and returns `None`, which
/// means that the request is to be forwarded.
pub(super) fn handle_max_forwards<B>(request: &mut Request<B>) -> Option<Response<Full<Bytes>>> {
    if !matches!(*request.method(), Method::TRACE | Method::OPTIONS) {
        return None;
    }

    let value = request.headers().get(header::MAX_FORWARDS)?;
    let max_forwards: u32 = value.to_str().ok()?.parse().ok()?;
    if max_forwards > 0 {
        request.headers_mut().insert(header::MAX_FORWARDS, (max_forwards - 1).into());
        return None;
    }

    if request.method() == Method::TRACE {
        Some(trace_response(request))
    } else {
        Some(Response::new(Full::default()))
    }
}

/// Echoes a TRACE request without its credentials (RFC 9110 §9.3.8).
fn trace_response<B>(request: &Request<B>) -> Response<Full<Bytes>> {
    const CREDENTIAL_HEADERS: [header::HeaderName; 3] =
        [header::AUTHORIZATION, header::COOKIE, header::PROXY_AUTHORIZATION];

    let mut text = format!("TRACE {} {:?}\r\n", request.uri(), request.version()).into_bytes();
    for (name, value) in
        request.headers().iter().filter(|(name, _)| !CREDENTIAL_HEADERS.contains(name))
    {
        text.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    text.extend(b"\r\n");

    let mut response = Response::new(Full::new(Bytes::from(text)));
    let content_type = HeaderValue::from_static("message/http");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    fn request(method: &str, headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::builder().method(method).uri("/x");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap()
    }

    #[test]
    fn a_request_names_one_host() {
        for (hosts, right) in [
            (&["web.example"][..], true),
            (&["web.example:80"], true),
            (&["[fd00::1]:80"], true),
            (&[""], true),
            (&[], false),
            (&["a", "b"], false),
            (&["a b/@c"], false),
            (&["user@a"], false),
        ] {
            let headers: Vec<_> = hosts.iter().map(|host| ("host", *host)).collect();
            assert_eq!(check(&request("GET", &headers), Mode::Gateway).is_ok(), right, "{hosts:?}");
        }
    }

    #[test]
    fn an_unsupported_transfer_coding_is_refused() {
        for (coding, right) in [("chunked", true), ("Chunked", true), ("gzip, chunked", false)] {
            let request = request("POST", &[("host", "a"), ("transfer-encoding", coding)]);
            assert_eq!(check(&request, Mode::Gateway).is_ok(), right, "{coding}");
        }
    }

    #[tokio::test]
    async fn max_forwards_zero_is_answered_by_the_proxy() {
        let with = |method, left| {
            request(method, &[("host", "a"), ("cookie", "secret"), ("max-forwards", left)])
        };
        let mut far = with("TRACE", "3");
        assert!(handle_max_forwards(&mut far).is_none());
        assert_eq!(far.headers()[header::MAX_FORWARDS], "2");
        assert!(handle_max_forwards(&mut with("GET", "0")).is_none());
        assert!(handle_max_forwards(&mut with("OPTIONS", "0")).is_some());
        let answer = handle_max_forwards(&mut with("TRACE", "0")).unwrap();
        assert_eq!(answer.headers()[header::CONTENT_TYPE], "message/http");
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(body, "TRACE /x HTTP/1.1\r\nhost: a\r\nmax-forwards: 0\r\n\r\n");
    }
}

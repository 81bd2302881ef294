//! Rewrites requests for `type: http`, whose backends are URLs.

use std::net::IpAddr;

use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Request, Uri, Version};

use super::exchange::ProxyError;
use super::headers;
use crate::config::HttpBackend;

/// The path and query that the client asked for.
#[derive(Clone)]
struct OriginalPath(String);

/// Rewrites a client's request for a backend: removes the hop-by-hop headers, adds the `X-Forwarded-*` headers, and
/// sets the version to HTTP/1.1. An upgrade to `protocol` is preserved.
pub(super) fn rewrite_headers(parts: &mut Parts, client: IpAddr, protocol: Option<HeaderValue>) {
    let host = requested_host(parts);
    headers::strip_hop_by_hop(&mut parts.headers);
    // The proxy sends `100 Continue` itself.
    parts.headers.remove(header::EXPECT);

    headers::set_forwarded(&mut parts.headers, client, host.as_ref());
    if let Some(protocol) = protocol {
        headers::set_upgrade(&mut parts.headers, protocol);
    }
    parts.version = Version::HTTP_11;
}

/// The requested host. The request target takes precedence over the `Host` header (RFC 9112 §3.2.2).
fn requested_host(parts: &Parts) -> Option<HeaderValue> {
    if let Some(authority) = parts.uri.authority()
        && let Ok(host) = HeaderValue::from_str(authority.as_str())
    {
        return Some(host);
    }
    parts.headers.get(header::HOST).cloned()
}

/// Addresses a request to `backend`: sets its `Host` header, and puts the path prefix of the backend's URL before the
/// requested path.
pub(super) fn address_to<B>(
    request: &mut Request<B>,
    backend: &HttpBackend,
) -> Result<(), ProxyError> {
    const INVALID: ProxyError = ProxyError::BadRequest("invalid request target");

    let host = HeaderValue::from_str(&backend.authority).map_err(|_| INVALID)?;
    request.headers_mut().insert(header::HOST, host);

    // On a retry the URI already has a backend's prefix, so start from the original path.
    let path = match request.extensions().get::<OriginalPath>() {
        Some(OriginalPath(path)) => path.clone(),
        None => request.uri().path_and_query().map_or("/", PathAndQuery::as_str).to_owned(),
    };
    // The target `*` of `OPTIONS *` means the whole server, and takes no prefix.
    let prefixed_path =
        if path == "*" { path.clone() } else { format!("{}{path}", backend.prefix) };

    *request.uri_mut() = prefixed_path.parse::<Uri>().map_err(|_| INVALID)?;
    request.extensions_mut().insert(OriginalPath(path));
    Ok(())
}

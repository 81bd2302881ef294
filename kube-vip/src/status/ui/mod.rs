//! The status page's files, data and security headers.

use std::net::IpAddr;

use hyper::HeaderMap;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HOST, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::uri::Authority;
use serde::Serialize;

use super::host::ServerReport;
use super::{Condition, Status};

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// What the page polls. It is not a stable interface.
#[derive(Serialize)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct Overview {
    /// Has only the first entries that match the search.
    pub(crate) status: Status,
    pub(crate) findings: Vec<Condition>,
    /// Unranked, for the metrics.
    #[serde(skip)]
    pub(crate) conditions: Vec<Condition>,
    #[serde(flatten)]
    pub(crate) servers: ServerReport,
    pub(crate) total_vips: usize,
    pub(crate) total_frontends: usize,
}

/// The content type and content of the status page's static file at this URL path, if there is one.
pub(super) fn file(path: &str) -> Option<(&'static str, &'static str)> {
    match path {
        "/ui" | "/ui/" => Some(("text/html; charset=utf-8", include_str!("index.html"))),
        "/ui/page.css" => Some(("text/css; charset=utf-8", include_str!("page.css"))),
        "/ui/page.js" => Some(("text/javascript; charset=utf-8", include_str!("page.js"))),
        _ => None,
    }
}

/// Whether the request's `Host` header is an IP address or `localhost`. Any other name is refused, because a web site
/// could have rebound it to this host (DNS rebinding).
pub(super) fn has_safe_host(headers: &HeaderMap) -> bool {
    let Some(header) = headers.get(HOST) else { return false };
    let Ok(authority) = Authority::try_from(header.as_bytes()) else { return false };

    let host = authority.host();
    host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// Adds the security headers of the status page to a response: a content security policy, no content sniffing and no
/// caching.
pub(super) fn protect(headers: &mut HeaderMap) {
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// The parameter `q` of a query string.
pub(super) fn search(query: Option<&str>) -> String {
    let mut pairs = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    pairs.find(|(name, _)| name == "q").map(|(_, value)| value.into_owned()).unwrap_or_default()
}

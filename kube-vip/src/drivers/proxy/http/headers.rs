//! Removes hop-by-hop headers and adds `X-Forwarded-*` headers.

use std::net::IpAddr;

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};

/// Headers that concern only one connection, even if `Connection` does not list them (RFC 9110 §7.6.1).
const CONNECTION_HEADERS: [HeaderName; 4] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    header::UPGRADE,
];

/// Further hop-by-hop headers, which a backend that is itself a proxy needs.
const OTHER_HOP_BY_HOP_HEADERS: [HeaderName; 4] = [
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRANSFER_ENCODING,
];

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The `Upgrade` header, if `Connection` lists it.
pub(super) fn upgrade_protocol(headers: &HeaderMap) -> Option<HeaderValue> {
    let is_listed = connection_tokens(headers).any(|name| name.eq_ignore_ascii_case(b"upgrade"));
    if is_listed { headers.get(header::UPGRADE).cloned() } else { None }
}

/// Removes all hop-by-hop headers.
pub(super) fn strip_hop_by_hop(headers: &mut HeaderMap) {
    strip_connection(headers);
    for name in OTHER_HOP_BY_HOP_HEADERS {
        headers.remove(name);
    }
}

/// Removes the headers that concern only one connection: the standard ones, and any that `Connection` lists.
pub(super) fn strip_connection(headers: &mut HeaderMap) {
    let mut listed_names = Vec::new();
    for token in connection_tokens(headers) {
        // `keep-alive` is the usual token and is removed anyway, so skipping it saves an allocation.
        if !token.eq_ignore_ascii_case(b"keep-alive")
            && let Ok(name) = HeaderName::from_bytes(token)
        {
            listed_names.push(name);
        }
    }

    for name in listed_names.iter().chain(&CONNECTION_HEADERS) {
        headers.remove(name);
    }
}

/// Whether a request uses NTLM or Negotiate authentication. These authenticate the whole connection (RFC 4559 §6),
/// which must then never be reused for another client.
pub(super) fn authenticates_connection(headers: &HeaderMap) -> bool {
    for name in [header::AUTHORIZATION, header::PROXY_AUTHORIZATION] {
        for value in headers.get_all(name) {
            let scheme = value.as_bytes().split(|byte| *byte == b' ').next().unwrap_or_default();
            if scheme.eq_ignore_ascii_case(b"NTLM") || scheme.eq_ignore_ascii_case(b"Negotiate") {
                return true;
            }
        }
    }
    false
}

/// Adds an `X-Forwarded-For` line after those that the client has sent.
pub(super) fn add_forwarded_for(headers: &mut HeaderMap, client: IpAddr) {
    if let Ok(value) = HeaderValue::from_str(&client.to_string()) {
        headers.append(FORWARDED_FOR, value);
    }
}

/// Restores the upgrade headers after [`strip_hop_by_hop`].
pub(super) fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

/// Appends `client` to `X-Forwarded-For`, and sets `X-Forwarded-Host` and `X-Forwarded-Proto`.
pub(super) fn set_forwarded(headers: &mut HeaderMap, client: IpAddr, host: Option<&HeaderValue>) {
    let mut chain: Vec<u8> = Vec::new();
    for earlier_hops in headers.get_all(FORWARDED_FOR) {
        chain.extend_from_slice(earlier_hops.as_bytes());
        chain.extend_from_slice(b", ");
    }
    chain.extend_from_slice(client.to_canonical().to_string().as_bytes());
    if let Ok(chain) = HeaderValue::from_bytes(&chain) {
        headers.insert(FORWARDED_FOR, chain);
    }

    match host {
        Some(host) => headers.insert(FORWARDED_HOST, host.clone()),
        None => headers.remove(FORWARDED_HOST),
    };
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static("http"));
}

/// The tokens of the `Connection` header, as bytes so that a non-ASCII token does not hide the others.
fn connection_tokens(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(header::CONNECTION).into_iter();
    values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let of = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        lines.iter().map(of).collect()
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let mut all = headers(&[
            ("connection", "close, X-Mine"),
            ("x-mine", "1"),
            ("keep-alive", "5"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "h2c"),
            ("proxy-connection", "x"),
            ("content-length", "3"),
            ("trailer", "x-sum"),
        ]);
        assert_eq!(upgrade_protocol(&all), None, "Connection does not list it");
        strip_hop_by_hop(&mut all);
        assert_eq!(all, headers(&[("content-length", "3"), ("trailer", "x-sum")]));
    }

    #[test]
    fn an_invalid_token_does_not_hide_others() {
        let mut all = headers(&[("x-mine", "1"), ("upgrade", "websocket")]);
        let listed = HeaderValue::from_bytes(b"\x80, X-Mine, Upgrade").unwrap();
        all.insert(header::CONNECTION, listed);
        assert_eq!(upgrade_protocol(&all).unwrap(), "websocket");
        strip_hop_by_hop(&mut all);
        assert!(all.is_empty(), "{all:?}");
    }

    #[test]
    fn the_upgrade_header_is_forwarded() {
        let mut all = headers(&[("connection", "keep-alive, Upgrade"), ("upgrade", "websocket")]);
        let protocol = upgrade_protocol(&all).unwrap();
        strip_hop_by_hop(&mut all);
        assert!(all.is_empty());
        set_upgrade(&mut all, protocol);
        assert_eq!(all, headers(&[("connection", "upgrade"), ("upgrade", "websocket")]));
    }

    #[test]
    fn the_backend_gets_the_client_address() {
        let mut all = headers(&[("x-forwarded-for", "10.0.0.9"), ("x-forwarded-host", "forged")]);
        let host = HeaderValue::from_static("web.example:80");
        set_forwarded(&mut all, "::ffff:10.0.0.5".parse().unwrap(), Some(&host));
        assert_eq!(all[FORWARDED_FOR], "10.0.0.9, 10.0.0.5");
        assert_eq!(all[FORWARDED_HOST], "web.example:80");
        assert_eq!(all[FORWARDED_PROTO], "http");
        set_forwarded(&mut all, "fd00::5".parse().unwrap(), None);
        assert_eq!(all[FORWARDED_FOR], "10.0.0.9, 10.0.0.5, fd00::5");
        assert!(!all.contains_key(FORWARDED_HOST));
    }
}

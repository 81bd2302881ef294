//! Fuzz target for the proxy's request validation and header rewriting.

use std::net::{IpAddr, Ipv4Addr};

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, Version};

use super::{gateway, headers, request};
use crate::drivers::proxy::settings::Mode;

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Fuzz target: parses `bytes` as a request head, rewrites its headers for a backend, and checks the result.
///
/// The input has the method and target on its first line, and then one header per line.
pub fn http(bytes: &[u8]) {
    let Some(mut request) = parse_request(bytes) else { return };
    if request::check(&request, Mode::Gateway).is_err()
        || request::handle_max_forwards(&mut request).is_some()
    {
        return;
    }

    let protocol = headers::upgrade_protocol(request.headers());
    let (mut parts, ()) = request.into_parts();
    let original = parts.headers.clone();
    gateway::rewrite_headers(&mut parts, CLIENT, protocol.clone());

    assert_no_hop_by_hop_headers(&original, &parts.headers, protocol.as_ref());
    assert_forwarded_for_ends_with_client(&parts.headers);
}

/// Asserts that no hop-by-hop header of the `original` request is `forwarded` to the backend, except those of an
/// upgrade to `protocol`.
fn assert_no_hop_by_hop_headers(
    original: &HeaderMap,
    forwarded: &HeaderMap,
    protocol: Option<&HeaderValue>,
) {
    for name in [header::TE, header::TRANSFER_ENCODING, header::PROXY_AUTHORIZATION] {
        assert!(!forwarded.contains_key(name));
    }

    for name in connection_header_names(original) {
        let is_upgrade_header = [header::CONNECTION, header::UPGRADE].contains(&name);
        if !is_upgrade_header && !is_forwarded_header(&name) {
            assert!(!forwarded.contains_key(&name), "{name}");
        }
    }

    assert_eq!(forwarded.get(header::UPGRADE), protocol);
    assert_eq!(forwarded.get(header::CONNECTION).is_some(), protocol.is_some());
}

/// Asserts that there is exactly one `X-Forwarded-For` line, which ends with the client's address.
fn assert_forwarded_for_ends_with_client(forwarded: &HeaderMap) {
    let mut forwarded_for = forwarded.get_all("x-forwarded-for").iter();
    let chain = forwarded_for.next_back();
    assert!(chain.is_some_and(|chain| chain.as_bytes().ends_with(b"192.0.2.1")));
    assert!(forwarded_for.next().is_none());
}

/// Whether the proxy sets this header itself.
fn is_forwarded_header(name: &HeaderName) -> bool {
    name.as_str().starts_with("x-forwarded-")
}

/// Returns the header names that the `Connection` header lists.
fn connection_header_names(headers: &HeaderMap) -> impl Iterator<Item = HeaderName> {
    let lines = headers.get_all(header::CONNECTION).iter();
    let words = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    words.filter_map(|word| HeaderName::from_bytes(word.trim_ascii()).ok())
}

/// Parses fuzzer input as a request: a line with the method and the target, and then one `name: value` header per line.
fn parse_request(bytes: &[u8]) -> Option<Request<()>> {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let mut words = lines.next()?.splitn(2, |byte| *byte == b' ');
    let method = words.next()?;
    let target = words.next()?;
    let builder = Request::builder().method(method).uri(target).version(Version::HTTP_11);
    let mut request = builder.body(()).ok()?;

    for line in lines {
        let colon = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(&line[..colon]).ok()?;
        let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?;
        request.headers_mut().append(name, value);
    }
    Some(request)
}

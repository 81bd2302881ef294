//! Parses peers, addresses and DNS names in flags and variables.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use super::{quote, words};

/// A host as `id:address:port`, or without the port.
pub(crate) struct PeerSpec<'a> {
    pub(crate) id: &'a str,
    pub(crate) address: &'a str,
    pub(crate) port: Option<&'a str>,
}

impl<'a> PeerSpec<'a> {
    pub(crate) fn parse(word: &'a str) -> Option<Self> {
        let (id, rest) = word.split_once(':')?;
        let (address, port) = address_and_port(rest)?;
        (!id.is_empty()).then_some(Self { id, address, port })
    }
}

/// Splits `address`, `address:port`, `[address]` or `[address]:port` into address and optional port, without parsing
/// either. Returns `None` for any other form.
pub(crate) fn address_and_port(text: &str) -> Option<(&str, Option<&str>)> {
    let (address, port) = if let Some(bracketed) = text.strip_prefix('[') {
        let (address, rest) = bracketed.split_once(']')?;
        let port = if rest.is_empty() { None } else { Some(rest.strip_prefix(':')?) };
        (address, port)
    } else if let Some((address, port)) = text.split_once(':') {
        (address, Some(port))
    } else {
        (text, None)
    };

    let has_invalid_port = port.is_some_and(|port| port.is_empty() || port.contains(':'));
    (!address.is_empty() && !has_invalid_port).then_some((address, port))
}

/// Returns the first error in a comma-separated list of `id:address[:port]`, without parsing the addresses. All entries
/// with the same id must have the same port. If the list `is_local`, it describes this host, and so must have only one
/// id.
pub(crate) fn peer_list_error(text: &str, is_local: bool) -> Option<String> {
    let mut ports_by_id = BTreeMap::new();
    for word in words::list(text) {
        let Some(PeerSpec { id, port, .. }) = PeerSpec::parse(word) else {
            return Some(format!(
                "{} is invalid: expected id:address:port, e.g. server1:192.168.0.1:10000, with \
                 IPv6 addresses in brackets",
                quote(word)
            ));
        };
        let earlier_port = ports_by_id.insert(id, port);
        if earlier_port.is_some_and(|earlier| earlier != port) {
            let shown = quote(id);
            return Some(format!("{shown} has two ports; use one port for all its addresses"));
        }
    }

    if is_local && ports_by_id.len() > 1 {
        return Some("names several hosts; specify only the local host".to_owned());
    }
    None
}

/// Parses `IP:PORT`, or `:PORT` for all addresses.
pub(crate) fn listen_address(text: &str) -> Option<SocketAddr> {
    let address = match text.strip_prefix(':') {
        Some(port) => SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port.parse().ok()?),
        None => text.parse().ok()?,
    };
    (address.port() > 0).then_some(address)
}

/// Whether `text` is plausibly a DNS name rather than a malformed IP address.
pub fn looks_like_a_name(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    let last_label = text.rsplit('.').next().unwrap_or_default();
    text.chars().all(allowed) && last_label.contains(|c: char| c.is_ascii_alphabetic())
}

/// Whether a name fits in a DNS message (RFC 1035 §2.3.4).
pub fn is_dns_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    name.len() <= 253
        && looks_like_a_name(name)
        && name.split('.').all(|label| (1..=63).contains(&label.len()))
}

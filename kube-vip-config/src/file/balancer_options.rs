//! Parses a load balancer's keys for the TCP proxy, backups and slow start.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use super::reader::Section;
use crate::config::{Algorithm, BalancerOptions, Protocol, ProxyProtocol};
use crate::text::quote;

pub(super) const KEYS: [&str; 7] = [
    "listen",
    "algorithm",
    "proxyProtocol",
    "closeFailed",
    "closeBackups",
    "allBackups",
    "slowStart",
];

const ALGORITHMS: [(&str, Algorithm); 3] = [
    ("roundrobin", Algorithm::RoundRobin),
    ("leastconn", Algorithm::LeastConnections),
    ("single", Algorithm::Single),
];

pub(super) fn read(
    entry: &Section<'_>,
    protocol: Option<Protocol>,
    vips: &[IpAddr],
) -> BalancerOptions {
    let options = BalancerOptions {
        is_proxied: entry.is("forwardingMethod", "proxy"),
        listen: listen(entry, vips),
        algorithm: entry.choice("algorithm", &ALGORITHMS).unwrap_or_default(),
        proxy_protocol: proxy_protocol(entry),
        closes_failed: entry.boolean("closeFailed").unwrap_or(false),
        closes_backups: entry.boolean("closeBackups").unwrap_or(false),
        uses_all_backups: entry.boolean("allBackups").unwrap_or(false),
        slow_start: entry.duration("slowStart", Duration::from_secs(1)..=Duration::from_hours(1)),
        ..BalancerOptions::default()
    };
    for (key, is_set) in [
        ("algorithm", options.algorithm != Algorithm::RoundRobin),
        ("proxyProtocol", options.proxy_protocol.is_some()),
        ("closeFailed", options.closes_failed),
        ("closeBackups", options.closes_backups),
    ] {
        if is_set && !options.is_proxied {
            entry.problem(key, "needs the TCP proxy; set `forwardingMethod: proxy`");
        }
    }
    if options.is_proxied || !options.listen.is_empty() {
        if protocol.is_some_and(|it| it != Protocol::Tcp) {
            entry.problem(
                "type",
                "`listen` and `forwardingMethod: proxy` need type tcp; remove them",
            );
        }
        if entry.has("rateLimit") {
            entry.problem(
                "rateLimit",
                "cannot be enforced with `listen` or `forwardingMethod: proxy`; remove it",
            );
        }
    }
    options
}

pub(super) fn proxy_protocol(section: &Section<'_>) -> Option<ProxyProtocol> {
    section.choice("proxyProtocol", &[("v1", ProxyProtocol::V1), ("v2", ProxyProtocol::V2)])
}

fn listen(entry: &Section<'_>, vips: &[IpAddr]) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for word in entry.string_list("listen").into_iter().map(|it| it.value) {
        let all = word.eq_ignore_ascii_case("all").then_some(IpAddr::from(Ipv6Addr::UNSPECIFIED));
        match all.or(word.parse().ok()).filter(|it| !it.is_multicast()) {
            Some(address) if vips.contains(&address) => {
                entry.problem(
                    "listen",
                    format!("{address} is a VIP; list it under the load balancer's `vip`"),
                );
            }
            Some(address) => addresses.push(address),
            None => entry.problem(
                "listen",
                format!("{} is invalid: expected all, or an address of this host", quote(&word)),
            ),
        }
    }
    addresses.sort_unstable();
    addresses.dedup();
    if let Some(wildcard) = addresses.iter().copied().rfind(IpAddr::is_unspecified) {
        addresses.retain(|it| *it == wildcard || wildcard.is_ipv4() && it.is_ipv6());
    }
    addresses
}

//! Parses a load balancer's keys for the TCP proxy, backups and slow start.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use super::proxy;
use super::reader::{Located, Section};
use crate::config::{Algorithm, BalancerOptions, LoadBalancer, Protocol, ProxyProtocol};
use crate::text::quote;

pub(super) const KEYS: [&str; 9] = [
    "listen",
    "ipv6Only",
    "affinityGroup",
    "algorithm",
    "proxyProtocol",
    "closeFailed",
    "closeBackups",
    "allBackups",
    "slowStart",
];

const ALGORITHMS: [(&str, Algorithm); 5] = [
    ("roundrobin", Algorithm::RoundRobin),
    ("leastconn", Algorithm::LeastConnections),
    ("single", Algorithm::Single),
    ("source", Algorithm::Source),
    ("first", Algorithm::First),
];

/// Parses a load balancer's optional keys, and reports those that conflict.
pub(super) fn read(
    entry: &Section<'_>,
    protocol: Option<Protocol>,
    vips: &[IpAddr],
) -> BalancerOptions {
    let is_ipv6_only = entry.boolean("ipv6Only").unwrap_or(false);
    let options = BalancerOptions {
        is_proxied: entry.has_value("forwardingMethod", "proxy"),
        listen: listen(entry, vips, is_ipv6_only),
        is_ipv6_only,
        affinity_group: entry.printable_name("affinityGroup"),
        algorithm: entry.choice("algorithm", &ALGORITHMS).unwrap_or_default(),
        proxy: proxy::read_tcp(entry),
        proxy_protocol: proxy_protocol(entry),
        closes_failed: entry.boolean("closeFailed").unwrap_or(false),
        closes_backups: entry.boolean("closeBackups").unwrap_or(false),
        uses_all_backups: entry.boolean("allBackups").unwrap_or(false),
        slow_start: entry.duration("slowStart", Duration::from_secs(1)..=Duration::from_hours(1)),
        ..BalancerOptions::default()
    };

    reject_conflicts(entry, protocol, &options);
    options
}

/// Reports the keys of a load balancer that do not fit together. Some keys need another key, some need the TCP proxy,
/// and some cannot be used with that proxy.
fn reject_conflicts(entry: &Section<'_>, protocol: Option<Protocol>, options: &BalancerOptions) {
    if options.affinity_group.is_some() && !entry.has_value("sessionAffinity", "ClientIP") {
        entry.problem("affinityGroup", "needs `sessionAffinity: ClientIP`");
    }

    if !options.is_proxied {
        reject_proxy_keys(entry, options);
    }

    // `is_proxied` says that the proxy serves the VIPs. The addresses in `listen` use it in any case.
    let uses_proxy_anywhere = options.is_proxied || !options.listen.is_empty();
    if uses_proxy_anywhere {
        if protocol.is_some_and(|protocol| protocol != Protocol::Tcp) {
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
}

/// Reports each key that is set although only the TCP proxy supports it.
fn reject_proxy_keys(entry: &Section<'_>, options: &BalancerOptions) {
    for (key, is_set) in [
        ("ipv6Only", options.is_ipv6_only),
        ("affinityGroup", options.affinity_group.is_some()),
        ("algorithm", options.algorithm != Algorithm::RoundRobin),
        ("proxyProtocol", options.proxy_protocol.is_some()),
        ("closeFailed", options.closes_failed),
        ("closeBackups", options.closes_backups),
    ] {
        if is_set {
            entry.problem(key, "needs the TCP proxy; set `forwardingMethod: proxy`");
        }
    }
    for key in proxy::KEYS.into_iter().chain(proxy::TCP_KEYS) {
        if entry.has(key) {
            entry.problem(key, "needs the TCP proxy; set `forwardingMethod: proxy`");
        }
    }
}

pub(super) fn proxy_protocol(section: &Section<'_>) -> Option<ProxyProtocol> {
    section.choice("proxyProtocol", &[("v1", ProxyProtocol::V1), ("v2", ProxyProtocol::V2)])
}

/// Parses `listen`, the host's addresses on which a load balancer accepts clients, and reports invalid entries and
/// VIPs. The result is sorted, and lacks the addresses that a wildcard in it already covers.
fn listen(entry: &Section<'_>, vips: &[IpAddr], is_ipv6_only: bool) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for Located { value: word, .. } in entry.string_list("listen") {
        let Some(address) = parse_listen_address(&word) else {
            let message =
                format!("{} is invalid: expected all, or an address of this host", quote(&word));
            entry.problem("listen", message);
            continue;
        };

        if vips.contains(&address) {
            let message = format!("{address} is a VIP; list it under the load balancer's `vip`");
            entry.problem("listen", message);
        } else {
            addresses.push(address);
        }
    }

    addresses.sort_unstable();
    addresses.dedup();
    remove_covered_by_wildcards(&mut addresses, is_ipv6_only);
    addresses
}

/// Parses an IP address that is not multicast, or `all`, which means `::`.
fn parse_listen_address(word: &str) -> Option<IpAddr> {
    if word.eq_ignore_ascii_case("all") {
        return Some(Ipv6Addr::UNSPECIFIED.into());
    }
    word.parse::<IpAddr>().ok().filter(|address| !address.is_multicast())
}

/// Removes the listening addresses that a wildcard in the list makes redundant. `::` covers all IPv6 addresses, and
/// IPv4 too unless `is_ipv6_only`. `0.0.0.0` covers all IPv4 addresses.
fn remove_covered_by_wildcards(addresses: &mut Vec<IpAddr>, is_ipv6_only: bool) {
    if addresses.contains(&Ipv6Addr::UNSPECIFIED.into()) {
        addresses.retain(|address| address.is_ipv4() || address.is_unspecified());
        if !is_ipv6_only {
            addresses.retain(IpAddr::is_ipv6);
        }
    }
    if addresses.contains(&Ipv4Addr::UNSPECIFIED.into()) {
        addresses.retain(|address| address.is_ipv6() || address.is_unspecified());
    }
}

/// Rejects a backend that is the proxy's own listening address and port, because the proxy would connect to itself.
///
/// This finds only the loops that the file shows. Those that depend on the host's addresses are excluded at run time.
pub(super) fn reject_loops(
    entry: &Section<'_>,
    balancer: &LoadBalancer,
    options: &BalancerOptions,
) {
    let mut backends =
        Vec::from_iter(balancer.backends.iter().map(|backend| (backend.address, backend.port)));
    let dns_backends = &options.names;
    for backend in dns_backends {
        // Of the DNS names, only `localhost` has an address that is known without a lookup.
        if options.is_proxied && backend.name == "localhost" {
            backends.push((Ipv4Addr::LOCALHOST.into(), backend.port));
        }
    }

    let listen_ports = balancer.port..=options.proxy.last_port.unwrap_or(balancer.port);
    for (address, port) in backends {
        // A wildcard in `listen`, `0.0.0.0` or `::`, includes the loopback addresses.
        let is_under_wildcard = address.is_loopback() && options.covers(address);
        let is_listener = options.listen.contains(&address) || is_under_wildcard;
        if is_listener && listen_ports.contains(&port) {
            let message = format!(
                "{address} port {port} is this load balancer's own listener; give the server \
                 another port, or name other addresses in `listen`"
            );
            entry.problem("backends", message);
        }
    }
}

//! Parses the keys that both proxies have: timeouts, retries, limits and the access log.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::reader::Section;
use super::source_ranges;
use crate::config::{LogFormat, ProxyOptions, Timeouts};
use crate::text::quote;

pub(super) const KEYS: [&str; 4] = ["timeouts", "retries", MAX_CONNECTIONS, "accessLog"];

/// The keys that `type: http` lacks.
pub(super) const TCP_KEYS: [&str; 4] = ["mode", "redispatch", "forwardedFor", "forwardedForExcept"];

pub(super) const TIMEOUT_KEYS: [&str; 9] = [
    "connect",
    "queue",
    "client",
    "server",
    "tunnel",
    "clientFin",
    "serverFin",
    "request",
    "keepAlive",
];

pub(super) const MAX_CONNECTIONS: &str = "maxConnections";

pub(super) const TIMEOUTS: RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_hours(365 * 24);

pub(super) const MAX_RETRIES: u32 = 100;
pub(super) const MAX_CONNECTION_LIMIT: u32 = 1_000_000;

/// Parses the proxy options that TCP and HTTP load balancers share: timeouts, retries, connection limit and access log.
pub(super) fn read(entry: &Section<'_>) -> ProxyOptions {
    let formats =
        [("text", Some(LogFormat::Text)), ("json", Some(LogFormat::Json)), ("none", None)];
    ProxyOptions {
        timeouts: timeouts(entry).unwrap_or_default(),
        retries: entry.number("retries", 0, MAX_RETRIES).map(|retries| retries as u8),
        max_connections: max_connections(entry),
        access_log: entry.choice("accessLog", &formats).flatten(),
        ..ProxyOptions::default()
    }
}

/// Parses the proxy options of a TCP load balancer, and reports those that lack another option which they need.
pub(super) fn read_tcp(entry: &Section<'_>) -> ProxyOptions {
    let options = ProxyOptions {
        is_http: entry.choice("mode", &[("tcp", false), ("http", true)]).unwrap_or(false),
        never_redispatches: entry.boolean("redispatch") == Some(false),
        adds_forwarded_for: entry.boolean("forwardedFor").unwrap_or(false),
        forwarded_for_except: source_ranges::networks(entry, "forwardedForExcept"),
        ..read(entry)
    };

    if options.adds_forwarded_for && !options.is_http {
        entry.problem("forwardedFor", "needs `mode: http`");
    }
    if !options.forwarded_for_except.is_empty() && !options.adds_forwarded_for {
        entry.problem("forwardedForExcept", "needs `forwardedFor: true`");
    }
    if options.never_redispatches && options.retries.is_none() {
        entry.problem("redispatch", "needs `retries`");
    }
    options
}

pub(super) fn max_connections(section: &Section<'_>) -> Option<u32> {
    section.number(MAX_CONNECTIONS, 1, MAX_CONNECTION_LIMIT)
}

fn timeouts(entry: &Section<'_>) -> Option<Timeouts> {
    let section = entry.child("timeouts", &TIMEOUT_KEYS)?;

    Some(Timeouts {
        connect: section.duration("connect", TIMEOUTS),
        queue: section.duration("queue", TIMEOUTS),
        client: section.duration("client", TIMEOUTS),
        server: section.duration("server", TIMEOUTS),
        tunnel: section.duration("tunnel", TIMEOUTS),
        client_fin: section.duration("clientFin", TIMEOUTS),
        server_fin: section.duration("serverFin", TIMEOUTS),
        request: section.duration("request", TIMEOUTS),
        keep_alive: section.duration("keepAlive", TIMEOUTS),
    })
}

/// Reads a load balancer's `port`, which with the TCP proxy may be a range `FIRST-LAST`. Returns the first port, and
/// stores the last in `options` if it is another one. Returns `None` if the key is absent or invalid.
pub(super) fn ports(entry: &Section<'_>, options: &mut ProxyOptions) -> Option<u16> {
    let Some((first_text, last_text)) = entry.split_value("port", '-') else {
        return entry.port("port");
    };

    let (Some(first), Ok(last)) = (parse_nonzero_port(first_text), last_text.parse::<u16>()) else {
        let shown = quote(&format!("{first_text}-{last_text}"));
        let message = format!("{shown} is invalid: expected a port, or a range like 30000-32767");
        entry.problem("port", message);
        return None;
    };
    if last < first {
        entry.problem("port", format!("{first}-{last} is empty; write {last}-{first}"));
        return None;
    }
    if !entry.has_value("forwardingMethod", "proxy") {
        entry.problem("port", "a range needs the TCP proxy; set `forwardingMethod: proxy`");
    }

    options.last_port = (first < last).then_some(last);
    Some(first)
}

fn parse_nonzero_port(text: &str) -> Option<u16> {
    text.parse::<u16>().ok().filter(|port| *port != 0)
}

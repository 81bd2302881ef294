//! Go-compatible parsers for booleans, lists, networks and durations.

use std::borrow::Cow;
use std::net::IpAddr;

use ipnet::IpNet;
pub use kube_vip_types::services::boolean;

/// Parses the YAML 1.1 booleans that Go kube-vip accepts in files.
pub fn yes_or_no(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "on" => Some(true),
        "no" | "off" => Some(false),
        _ => None,
    }
}

/// Replaces control characters, so that user input cannot inject newlines or terminal escapes.
pub fn printable(text: &str) -> Cow<'_, str> {
    if text.contains(char::is_control) {
        text.replace(char::is_control, "\u{fffd}").into()
    } else {
        text.into()
    }
}

/// Splits a comma-separated list, skipping empty items.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|word| !word.is_empty())
}

/// Parses a CIDR or a single address.
pub fn network(text: &str) -> Option<IpNet> {
    let text = text.trim();
    if let Ok(network) = text.parse::<IpNet>() {
        return Some(network.trunc());
    }

    let address: IpAddr = text.parse().ok()?;
    Some(address.to_canonical().into())
}

/// Parses like Go's `time.ParseDuration` (`300ms`, `1.5s`, `1h30m`, `0`), rounding down to milliseconds.
pub fn milliseconds(text: &str) -> Option<u64> {
    /// About a century, which is well within the millisecond precision of `f64`.
    const MAX_MILLIS: f64 = 3.2e12;

    let mut rest = text.trim();
    if rest.is_empty() {
        return None;
    }
    if rest == "0" {
        return Some(0);
    }

    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut total_millis = 0.0;
    // Each round consumes one number and its unit.
    while !rest.is_empty() {
        let number_end = rest.find(|c| !is_numeric(c))?;
        let number: f64 = rest[..number_end].parse().ok()?;
        rest = &rest[number_end..];

        let unit_end = rest.find(is_numeric).unwrap_or(rest.len());
        total_millis += number * milliseconds_per(&rest[..unit_end])?;
        rest = &rest[unit_end..];
    }

    (total_millis < MAX_MILLIS).then_some(total_millis as u64)
}

fn milliseconds_per(unit: &str) -> Option<f64> {
    match unit {
        "ns" => Some(1e-6),
        "us" | "µs" | "μs" => Some(1e-3),
        "ms" => Some(1.0),
        "s" => Some(1e3),
        "m" => Some(60e3),
        "h" => Some(3600e3),
        _ => None,
    }
}

/// Joins the first `limit` items with commas, and counts the others.
pub fn abridge(items: &[impl ToString], limit: usize) -> String {
    let shown = Vec::from_iter(items.iter().take(limit).map(ToString::to_string)).join(", ");
    match items.len().saturating_sub(limit) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        for (text, expected) in [
            ("0", Some(0)),
            ("0s", Some(0)),
            ("300ms", Some(300)),
            ("1.5s", Some(1500)),
            ("1h30m", Some(5_400_000)),
            ("999us", Some(0)),
            ("", None),
            ("5", None),
            ("s", None),
            ("-1s", None),
            ("1 s", None),
            ("1d", None),
            ("9999999999999h", None),
        ] {
            assert_eq!(milliseconds(text), expected, "{text}");
        }
    }
}

//! `sourceRanges`: the networks whose clients may use a load balancer.

use std::net::IpAddr;

use ipnet::IpNet;

use super::reader::{Located, Section};
use crate::text::quote;

const KEY: &str = "sourceRanges";

/// Parses `sourceRanges`, the networks whose clients may connect; `None` allows all clients. Reports an error if the
/// forwarding method cannot enforce it.
pub(super) fn read(entry: &Section<'_>) -> Option<Vec<IpNet>> {
    let ranges = networks(entry, KEY);
    if ranges.is_empty() {
        return None;
    }

    if entry.has_value("forwardingMethod", "bypass") {
        let message = "cannot be enforced with `forwardingMethod: bypass`, which leaves packets \
                       to the kernel; remove one of them";
        entry.problem(KEY, message);
    }
    Some(ranges)
}

/// Parses a list of CIDRs and single addresses, without duplicates. Reports and omits entries that are invalid or have
/// host bits set.
pub(super) fn networks(entry: &Section<'_>, key: &str) -> Vec<IpNet> {
    let mut ranges = Vec::new();
    for Located { value, line, path } in entry.string_list(key) {
        let network = value.parse::<IpNet>().or_else(|_| value.parse::<IpAddr>().map(IpNet::from));
        let Ok(network) = network else {
            let message =
                format!("{} is invalid: expected a CIDR, e.g. 192.168.1.0/24", quote(&value));
            entry.diagnostics.problem(line, &path, message);
            continue;
        };

        if network != network.trunc() {
            let message = format!("{} has host bits set; use {}", quote(&value), network.trunc());
            entry.diagnostics.problem(line, &path, message);
        } else if !ranges.contains(&network) {
            ranges.push(network);
        }
    }
    ranges
}

/// Rejects `sourceRanges` for HTTP load balancers, which cannot enforce it.
pub(super) fn reject_for_http(entry: &Section<'_>) {
    if !entry.is_blank(KEY) {
        let message = "cannot be enforced with type http; use type tcp, or a firewall";
        entry.problem(KEY, message);
    }
}

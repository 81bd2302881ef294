//! `sourceRanges`: the networks whose clients may use a load balancer.

use std::net::IpAddr;

use ipnet::IpNet;

use super::reader::{Located, Section};
use crate::config::Forwarding;
use crate::text::quote;

const KEY: &str = "sourceRanges";

/// Reads them; nothing where everybody may use it.
pub(super) fn read(entry: &Section<'_>, forwarding: Forwarding) -> Option<Vec<IpNet>> {
    let mut ranges = Vec::new();
    for Located { value, line, path } in entry.words(KEY) {
        let single = |_| value.parse::<IpAddr>().map(IpNet::from);
        let refusal = match value.parse::<IpNet>().or_else(single) {
            Err(_) => "is not a range of addresses; write one like 192.168.1.0/24".to_owned(),
            Ok(net) if net != net.trunc() => format!("begins at {0}; write {0}", net.trunc()),
            Ok(net) => {
                if !ranges.contains(&net) {
                    ranges.push(net);
                }
                continue;
            }
        };
        entry.findings.problem(line, &path, format!("{} {refusal}", quote(&value)));
    }
    if ranges.is_empty() {
        return None;
    }
    if forwarding == Forwarding::Bypass {
        let message = "nobody would be kept out with `forwardingMethod: bypass`, which leaves packets \
                       to the kernel; take one of the two out";
        entry.problem(KEY, message);
    }
    Some(ranges)
}

/// Refuses them where the agent itself takes connections.
pub(super) fn refuse(entry: &Section<'_>) {
    if !entry.is_blank(KEY) {
        let message = "nobody would be kept out with type http; use type tcp, or a packet filter";
        entry.problem(KEY, message);
    }
}

//! Parses `limits`, and raises them to fit the configured load balancers.

use super::reader::Section;
use crate::config::Limits;
use crate::config::limits::{RequiredEntries, capacity_for};

pub(super) const KEYS: [&str; 5] = ["frontends", "backends", "flows", "halfOpen", "nat"];

const MAX_FRONTENDS: u32 = 1 << 20;
const MAX_BACKENDS: u32 = 1 << 22;

/// Reads `limits`.
pub(super) fn read(section: &Section<'_>, needs: &RequiredEntries) -> Limits {
    let written = section
        .get("limits")
        .and_then(|node| Section::new(node, section.path_of("limits"), &KEYS, section.diagnostics));
    let defaults = Limits::default();
    let number = |key, default, most| match &written {
        Some(limits) => (limits.number(key, 1, most), default),
        None => (None, default),
    };
    let frontends = number("frontends", defaults.frontends, MAX_FRONTENDS);
    let backends = number("backends", defaults.backends, MAX_BACKENDS);
    let flows = number("flows", defaults.flows, 1 << 24);
    let half_open = number("halfOpen", defaults.half_open, 1 << 24);
    let nat = number("nat", defaults.nat, 1 << 23);
    let all =
        [("frontends", needs.frontends, MAX_FRONTENDS), ("backends", needs.backends, MAX_BACKENDS)];
    for (what, needed, most) in all.into_iter().filter(|(_, needed, most)| *needed > *most as usize)
    {
        let message =
            format!("too many {what}: {needed}, counted once per address (maximum {most})");
        section.problem("loadBalancers", message);
    }
    let raise = |key: &str, (written, default): (Option<u32>, u32), needed: usize| {
        let limit = written.unwrap_or(default).max(capacity_for(needed));
        if written.is_some_and(|written| written < limit) {
            let message = format!("raised to {limit}, to fit twice the configured entries");
            section.diagnostics.notice(&format!("limits.{key}"), &message);
        }
        limit
    };
    Limits {
        frontends: raise("frontends", frontends, needs.frontends),
        backends: raise("backends", backends, needs.backends),
        flows: flows.0.unwrap_or(flows.1),
        half_open: half_open.0.unwrap_or(half_open.1),
        nat: nat.0.unwrap_or(nat.1),
        ipv6: defaults.ipv6,
        grows: flows.0.or(half_open.0).or(nat.0).is_none(),
    }
}

//! Parses `limits`, and raises them to fit the configured load balancers.

use super::reader::Section;
use crate::config::Limits;
use crate::config::limits::{RequiredEntries, capacity_for};

pub(super) const KEYS: [&str; 5] = ["frontends", "backends", "flows", "halfOpen", "nat"];

const MAX_FRONTENDS: u32 = 1 << 20;
const MAX_BACKENDS: u32 = 1 << 22;

/// Reads `limits`, the capacities of the data plane's tables. Those of frontends and backends are raised to fit
/// `needs`, the entries that the load balancers require.
pub(super) fn read(section: &Section<'_>, needs: &RequiredEntries) -> Limits {
    let Configured { frontends, backends, flows, half_open, nat } =
        Configured::read(section).unwrap_or_default();
    reject_excess_entries(section, "frontends", needs.frontends, MAX_FRONTENDS);
    reject_excess_entries(section, "backends", needs.backends, MAX_BACKENDS);

    let defaults = Limits::default();
    Limits {
        frontends: raise(section, "frontends", frontends, defaults.frontends, needs.frontends),
        backends: raise(section, "backends", backends, defaults.backends, needs.backends),
        flows: flows.unwrap_or(defaults.flows),
        half_open: half_open.unwrap_or(defaults.half_open),
        nat: nat.unwrap_or(defaults.nat),
        ipv6: defaults.ipv6,
        // The connection tables grow on demand only if the file sets none of their sizes.
        grows: flows.is_none() && half_open.is_none() && nat.is_none(),
    }
}

/// Reports an error if the load balancers need more than `max` entries in the named table.
fn reject_excess_entries(section: &Section<'_>, table: &str, needed: usize, max: u32) {
    if needed > max as usize {
        let message =
            format!("too many {table}: {needed}, counted once per address (maximum {max})");
        section.problem("loadBalancers", message);
    }
}

/// The limits that the file sets.
#[derive(Default)]
struct Configured {
    frontends: Option<u32>,
    backends: Option<u32>,
    flows: Option<u32>,
    half_open: Option<u32>,
    nat: Option<u32>,
}

impl Configured {
    /// Parses the `limits` section, which sets the capacity of the data plane's tables. Returns `None` if it is absent
    /// or not a map.
    fn read(top: &Section<'_>) -> Option<Self> {
        const MAX_FLOWS: u32 = 1 << 24;
        const MAX_NAT_ENTRIES: u32 = 1 << 23;

        let limits = top.child("limits", &KEYS)?;
        Some(Self {
            frontends: limits.number("frontends", 1, MAX_FRONTENDS),
            backends: limits.number("backends", 1, MAX_BACKENDS),
            flows: limits.number("flows", 1, MAX_FLOWS),
            half_open: limits.number("halfOpen", 1, MAX_FLOWS),
            nat: limits.number("nat", 1, MAX_NAT_ENTRIES),
        })
    }
}

/// Returns the limit `limits.KEY`: the `configured` or `default` value, raised if necessary to leave room for the
/// `needed` entries. Adds a notice if that overrides the configured value.
fn raise(
    top: &Section<'_>,
    key: &str,
    configured: Option<u32>,
    default: u32,
    needed: usize,
) -> u32 {
    let limit = configured.unwrap_or(default).max(capacity_for(needed));
    if configured.is_some_and(|configured| configured < limit) {
        let message = format!("raised to {limit}, to fit twice the configured entries");
        top.diagnostics.notice(&format!("limits.{key}"), &message);
    }
    limit
}

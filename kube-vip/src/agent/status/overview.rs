//! Selects a bounded part of the status, so that the status page stays cheap with many Services.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Snapshot, add_conditions, frontends, vips};
use crate::status::host::ServerReport;
use crate::status::{Condition, Overview, Status};

const MAX_ROWS: usize = 50;

/// Builds the data of the web status page, with up to [`MAX_ROWS`] VIPs and frontends whose name or address contains
/// `search`.
pub(in crate::agent) fn overview(snapshot: &Snapshot, search: &str) -> Overview {
    let planned = &snapshot.desired.dataplane;
    let search = search.trim().to_lowercase();

    let matching_frontends = planned.frontends.iter().filter(|((vip, ..), frontend)| {
        address_matches(vip, &search) || frontend.name.to_lowercase().contains(&search)
    });
    let frontends = frontends(snapshot, matching_frontends.take(MAX_ROWS));

    // Show the VIPs of those frontends too, even if only a frontend's name has matched.
    let frontend_vips: BTreeSet<_> = frontends.iter().map(|frontend| frontend.address).collect();
    let matching_vips = planned
        .vips
        .iter()
        .filter(|(vip, _)| frontend_vips.contains(vip) || address_matches(vip, &search));

    let mut conditions = Vec::new();
    add_conditions(&mut conditions, snapshot);

    Overview {
        status: Status {
            vips: vips(snapshot, matching_vips.take(MAX_ROWS)),
            frontends,
            ..snapshot.base_status()
        },
        findings: Condition::rank(conditions.clone()),
        conditions,
        servers: ServerReport::default(),
        total_vips: snapshot.config.vips.len(),
        total_frontends: planned.frontends.len(),
    }
}

fn address_matches(address: &IpAddr, search: &str) -> bool {
    search.is_empty() || address.to_string().contains(search)
}

//! Moves the Services' addresses off a node that forwards to no Pod.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::connections::Verdicts;
use crate::view::{Probe, View, VipRole};

/// How long the Leases are left to the peers. If none takes them, this node serves what it can.
const OFFER_TIME: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Handover {
    offered: Option<Instant>,
}

impl Handover {
    /// Whether to withdraw all routes. The control plane's VIP needs no forwarding, and would go with them.
    pub(super) fn drains(view: &View, verdicts: &Verdicts) -> bool {
        is_wanted(view, verdicts) && view.config.vips.records().all(|vip| vip.of_service)
    }

    /// The addresses that this node must not own now.
    pub(super) fn addresses(
        &mut self,
        view: &View,
        verdicts: &Verdicts,
        now: Instant,
    ) -> Vec<IpAddr> {
        let vips = &view.config.vips;
        if !is_wanted(view, verdicts) {
            self.offered = None;
            return Vec::new();
        }
        let others: BTreeSet<_> =
            vips.records().filter(|vip| !vip.of_service).map(|vip| vip.lease()).collect();
        let movable = vips.iter().filter(|(_, vip)| !others.contains(&vip.lease()));
        let mut movable: Vec<_> = movable.map(|(address, _)| *address).collect();
        let is_owned = |vip| matches!(view.standings.get(vip), Some(VipRole::Owner { .. }));
        let has_moved =
            |vip| matches!(view.standings.get(vip), Some(VipRole::Follower { owner: Some(_) }));
        let is_over = |time: Instant| time + OFFER_TIME <= now;
        self.offered.take_if(|time| {
            *time + RETRY_INTERVAL <= now || is_over(*time) && movable.iter().all(has_moved)
        });
        if movable.iter().any(is_owned) {
            self.offered.get_or_insert(now);
        }
        if self.offered.is_none_or(is_over) {
            movable.clear();
        }
        movable
    }

    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        (self.offered? + OFFER_TIME).checked_duration_since(now)
    }
}

/// Whether this node leaves its Services to a service proxy that it has not found.
pub(super) fn lacks_service_proxy(view: &View) -> bool {
    view.forwards.is_some() && !view.has_service_proxy && !view.ports.is_empty()
}

/// Whether this node forwards to no Pod, and another one does.
pub(super) fn is_wanted(view: &View, verdicts: &Verdicts) -> bool {
    // Only eBPF programs answer probes.
    let balances = |probe: &Probe| matches!(probe, Probe::Answered(it) if it.has_agent());
    verdicts.has_working_peer && verdicts.faulty_nodes.contains_key(&view.config.local_peer.id)
        || lacks_service_proxy(view) && view.probes.values().any(balances)
}

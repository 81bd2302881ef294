//! Moves the Services' addresses off a node that forwards to no Pod.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;
use crate::connections::Verdicts;
use crate::view::{View, VipRole};

/// How long the Leases are left to the peers. If none takes them, this node serves what it can.
const OFFER_TIME: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Handover {
    offered: Option<Instant>,
}

impl Handover {
    /// Whether to withdraw all routes. The control plane's VIP needs no forwarding, and would go with them.
    pub(super) fn should_withdraw_routes(config: &Config, verdicts: &Verdicts) -> bool {
        should_hand_over(config, verdicts) && config.vips.records().all(|vip| vip.of_service)
    }

    /// The addresses that this node must not own now.
    pub(super) fn addresses(
        &mut self,
        view: &View,
        verdicts: &Verdicts,
        now: Instant,
    ) -> Vec<IpAddr> {
        let vips = &view.config.vips;
        if !should_hand_over(&view.config, verdicts) {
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

fn should_hand_over(config: &Config, verdicts: &Verdicts) -> bool {
    verdicts.has_working_peer && verdicts.faulty_nodes.contains_key(&config.local_peer.id)
}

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

    /// Returns the addresses that this node must not own now.
    pub(super) fn update(&mut self, view: &View, verdicts: &Verdicts, now: Instant) -> Vec<IpAddr> {
        if !should_hand_over(&view.config, verdicts) {
            self.offered = None;
            return Vec::new();
        }

        let movable = movable_addresses(&view.config);
        let roles: Vec<_> = movable.iter().map(|vip| view.standings.get(vip)).collect();
        let owns_any = roles.iter().any(|role| matches!(role, Some(VipRole::Owner { .. })));
        let all_moved =
            roles.iter().all(|role| matches!(role, Some(VipRole::Follower { owner: Some(_) })));

        // The addresses are offered for `OFFER_TIME`. If the peers did not take all, the next offer comes much later.
        let next_offer_after = if all_moved { OFFER_TIME } else { RETRY_INTERVAL };
        if self.offered.is_some_and(|time| time + next_offer_after <= now) {
            self.offered = None;
        }
        if owns_any {
            self.offered.get_or_insert(now);
        }

        let is_offering = self.offered.is_some_and(|time| now < time + OFFER_TIME);
        if is_offering { movable } else { Vec::new() }
    }

    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        (self.offered? + OFFER_TIME).checked_duration_since(now)
    }
}

fn should_hand_over(config: &Config, verdicts: &Verdicts) -> bool {
    verdicts.has_working_peer && verdicts.faulty_nodes.contains_key(&config.local_peer.id)
}

/// The addresses that share no Lease with the control plane.
fn movable_addresses(config: &Config) -> Vec<IpAddr> {
    let control_plane = config.vips.records().filter(|vip| !vip.of_service);
    let kept_leases: BTreeSet<_> = control_plane.map(|vip| vip.lease()).collect();

    let movable = config.vips.iter().filter(|(_, vip)| !kept_leases.contains(&vip.lease()));
    movable.map(|(address, _)| *address).collect()
}

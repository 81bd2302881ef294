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
    offer_started_at: Option<Instant>,
}

impl Handover {
    /// Whether to withdraw all of this node's routes, because it cannot forward to Pods while a peer can.
    pub(super) fn should_withdraw_routes(config: &Config, verdicts: &Verdicts) -> bool {
        if !should_hand_over(config, verdicts) {
            return false;
        }

        // The control plane's VIP works without forwarding, so its route must not be withdrawn with the others.
        let has_control_plane_vip = config.vips.records().any(|vip| !vip.of_service);
        !has_control_plane_vip
    }

    /// Returns the addresses that this node must not own now. A node that cannot forward to Pods, while a peer can,
    /// offers its Service addresses to the peers by giving them up for a while.
    pub(super) fn update(&mut self, view: &View, verdicts: &Verdicts, now: Instant) -> Vec<IpAddr> {
        if !should_hand_over(&view.config, verdicts) {
            self.offer_started_at = None;
            return Vec::new();
        }

        let movable = movable_addresses(&view.config);
        let roles: Vec<_> = movable.iter().map(|vip| view.standings.get(vip)).collect();
        let owns_any = roles.iter().any(|role| matches!(role, Some(VipRole::Owner { .. })));
        let all_moved =
            roles.iter().all(|role| matches!(role, Some(VipRole::Follower { owner: Some(_) })));

        // The addresses are offered for `OFFER_TIME`. If the peers did not take all, the next offer comes much later.
        let next_offer_after = if all_moved { OFFER_TIME } else { RETRY_INTERVAL };
        if self.offer_started_at.is_some_and(|time| time + next_offer_after <= now) {
            self.offer_started_at = None;
        }
        if owns_any {
            self.offer_started_at.get_or_insert(now);
        }

        let is_offering = self.offer_started_at.is_some_and(|time| now < time + OFFER_TIME);
        if is_offering { movable } else { Vec::new() }
    }

    /// The time until this node stops offering its addresses to the peers, and may own them again. `None` if it is not
    /// offering them.
    pub(super) fn time_to_next_update(&self, now: Instant) -> Option<Duration> {
        (self.offer_started_at? + OFFER_TIME).checked_duration_since(now)
    }
}

fn should_hand_over(config: &Config, verdicts: &Verdicts) -> bool {
    verdicts.has_working_peer && verdicts.faulty_nodes.contains_key(&config.local_peer.id)
}

/// The addresses that can move to another node without taking the control plane's VIPs along, because they are elected
/// through other Leases.
fn movable_addresses(config: &Config) -> Vec<IpAddr> {
    let control_plane = config.vips.records().filter(|vip| !vip.of_service);
    let kept_leases: BTreeSet<_> = control_plane.map(|vip| vip.lease()).collect();

    let movable = config.vips.iter().filter(|(_, vip)| !kept_leases.contains(&vip.lease()));
    movable.map(|(address, _)| *address).collect()
}

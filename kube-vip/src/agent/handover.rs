//! Moves the Services' addresses off a node that forwards to no Pod.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;
use crate::connections::Verdicts;
use crate::view::{View, VipRole, VipRoles};

/// How long the Leases are left to the peers. If none takes them, this node serves what it can.
const OFFER_DURATION: Duration = Duration::from_secs(3);
const FAILED_OFFER_BACKOFF: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Handover {
    offer_started_at: Option<Instant>,
}

impl Handover {
    /// Whether to withdraw all of this node's routes, because it cannot forward to Pods while a peer can.
    pub(super) fn should_withdraw_for_forwarding_fault(
        config: &Config,
        verdicts: &Verdicts,
    ) -> bool {
        if !should_hand_over(config, verdicts) {
            return false;
        }

        // The caller withdraws all routes or none. The control plane's VIP works without forwarding, and must keep its
        // route.
        let has_control_plane_vip = config.vips.records().any(|vip| !vip.of_service);
        !has_control_plane_vip
    }

    /// Returns the addresses that this node must not own now. A node that cannot forward to Pods, while a peer can,
    /// offers its Service addresses to the peers by giving them up for a while.
    pub(super) fn addresses_to_give_up(
        &mut self,
        view: &View,
        verdicts: &Verdicts,
        now: Instant,
    ) -> Vec<IpAddr> {
        if !should_hand_over(&view.config, verdicts) {
            self.offer_started_at = None;
            return Vec::new();
        }

        let movable = movable_addresses(&view.config);
        let roles = &view.standings;
        self.start_offer_if_due(&movable, roles, now);

        let is_offering = self.offer_started_at.is_some_and(|start| now < start + OFFER_DURATION);
        if is_offering { movable } else { Vec::new() }
    }

    /// Starts an offer if this node owns any of `addresses`: it gives them up for [`OFFER_DURATION`], so that peers can
    /// take them. Offers are rate-limited.
    fn start_offer_if_due(&mut self, addresses: &[IpAddr], roles: &VipRoles, now: Instant) {
        // If some address has no other owner, the last offer has failed, and the next one comes much later.
        let have_all_moved = addresses
            .iter()
            .all(|vip| matches!(roles.get(vip), Some(VipRole::Follower { owner: Some(_) })));
        let offer_interval = if have_all_moved { OFFER_DURATION } else { FAILED_OFFER_BACKOFF };

        // `offer_started_at` stays set until the next offer is allowed.
        if self.offer_started_at.is_some_and(|start| start + offer_interval <= now) {
            self.offer_started_at = None;
        }

        let owns_any =
            addresses.iter().any(|vip| matches!(roles.get(vip), Some(VipRole::Owner { .. })));
        if owns_any && self.offer_started_at.is_none() {
            self.offer_started_at = Some(now);
        }
    }

    /// The time until this node stops offering its addresses to the peers, and may own them again. `None` if it is not
    /// offering them.
    pub(super) fn time_to_next_update(&self, now: Instant) -> Option<Duration> {
        (self.offer_started_at? + OFFER_DURATION).checked_duration_since(now)
    }
}

/// Whether the connection probes show that this node cannot forward to Pods, while a peer can.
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

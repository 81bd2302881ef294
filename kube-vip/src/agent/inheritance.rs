//! Keeps addresses assigned until the election names their owner: those of a killed agent, and those whose grant has
//! lapsed while a quorum replaces its leader.
//!
//! Usually the owner is this host again, and without the address it would reset its clients meanwhile. The fence stays
//! closed, so the host attracts no new ones.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::{Config, Election, Owner};
use crate::view::{View, VipRole};

/// Less than the lifetime that the addresses would have had without an agent.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// After this long without a grant, the host is probably cut off from the majority.
const LAPSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The first plan installs the fence, and a failure to do so raises no event.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Inheritance {
    deadlines: BTreeMap<IpAddr, Instant>,
}

impl Inheritance {
    /// Finds the VIPs that a killed agent has left on the interfaces. They stay assigned until the election names their
    /// owner, or for at most [`RESTART_TIMEOUT`].
    pub(super) fn new(view: &View, now: Instant) -> Self {
        let mut deadlines = BTreeMap::new();
        for network in view.links.values().flat_map(|link| &link.addresses) {
            if can_keep(&view.config, &network.addr()) {
                deadlines.insert(network.addr(), now + RESTART_TIMEOUT);
            }
        }
        Self { deadlines }
    }

    pub(super) fn clear(&mut self) {
        self.deadlines.clear();
    }

    /// Lets the VIPs that this host owned in the `previous` view stay on their interfaces for up to [`LAPSE_TIMEOUT`].
    /// Anycast and tunnel VIPs are excepted.
    ///
    /// This applies only under a Raft quorum. Ownership lapses briefly while the quorum replaces its leader, and
    /// removing the addresses would reset their clients.
    pub(super) fn keep_owned_vips(&mut self, previous: &View, now: Instant) {
        if !matches!(previous.config.election, Election::Quorum(_)) {
            return;
        }

        let previous_roles = &previous.standings;
        for (address, role) in previous_roles.iter() {
            if matches!(role, VipRole::Owner { .. }) && can_keep(&previous.config, address) {
                self.deadlines.insert(*address, now + LAPSE_TIMEOUT);
            }
        }
    }

    /// Writes into `view` the VIPs that stay assigned to this host although it does not own them, such as those that a
    /// killed agent has left. A VIP is dropped once the election has named its owner, or its deadline has passed.
    pub(super) fn write_into(&mut self, view: &mut View, now: Instant) {
        self.deadlines.retain(|address, deadline| now < *deadline && is_undecided(view, address));
        view.set_inherited_addresses(self.deadlines.keys().copied().collect());
    }

    /// The delay until [`Self::write_into`] should be called again. `None` if no address is waiting for its owner.
    pub(super) fn time_to_next_update(&self) -> Option<Duration> {
        (!self.deadlines.is_empty()).then_some(POLL_INTERVAL)
    }
}

/// Whether `address` may stay assigned to this host while the election has not named its owner.
fn can_keep(config: &Config, address: &IpAddr) -> bool {
    let needs_election = config.vips.get(address).is_some_and(|vip| vip.owner != Owner::Everyone);
    // Without failover, the owner is fixed, so there is no election to wait for. A tunnel exists only on its owner.
    needs_election && config.election.fails_over() && config.tunnel(address).is_none()
}

/// Whether the election has yet to either grant `address` to this host, or name another host as its owner.
fn is_undecided(view: &View, address: &IpAddr) -> bool {
    match view.standings.get(address) {
        Some(VipRole::Owner { .. }) => false,
        // A follower that is itself named as the owner is still waiting for its grant.
        Some(VipRole::Follower { owner: Some(owner) }) => {
            owner.as_str() == view.config.local_peer.id
        }
        Some(VipRole::Follower { owner: None }) | None => true,
    }
}

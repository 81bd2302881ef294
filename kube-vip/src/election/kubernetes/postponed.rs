//! Postpones an edit that gives an address another Lease while its owner is silent. No I/O.
//!
//! The registry frees the address only when its old Lease is taken over or expires. Without candidates for that Lease,
//! the failover would have to wait for the expiry.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use crate::config::{Config, Owner, Vip, Vips};

/// The default Lease duration. It ends the wait if no node can take the old Lease.
const MAX_WAIT: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct PostponedMoves(BTreeMap<IpAddr, Postponed>);

struct Postponed {
    /// The address's record from before the edit.
    old: Vip,
    until: Instant,
}

impl PostponedMoves {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Postpones each move of a Service address to another Lease, between `before` and `after`, if the holder of its
    /// old Lease has stopped answering.
    ///
    /// The address is free only once the old Lease is taken over or expires. Moving the address at once could end all
    /// campaigns for that Lease, and so leave only the slow expiry.
    pub(super) fn update(
        &mut self,
        before: &Vips,
        after: &Vips,
        has_silent_holder: impl Fn(Option<&LeaseName>) -> bool,
        now: Instant,
    ) {
        // Forget the addresses that no longer belong to a Service with a Lease.
        self.0.retain(|address, _| after.get(address).is_some_and(is_leased_for_service));

        for address in before.differences(after) {
            if let Some(old) = before.get(address)
                && let Some(new) = after.get(address)
                && is_leased_for_service(old)
                && is_leased_for_service(new)
                && old.lease() != new.lease()
                && has_silent_holder(old.lease())
            {
                let postponed = Postponed { old: old.clone(), until: now + MAX_WAIT };
                self.0.entry(*address).or_insert(postponed);
            }
        }
    }

    /// Lets postponed addresses move to their new Lease, and returns whether any may do so.
    ///
    /// The old Lease's silent holder blocks an address until another node takes that Lease over. So an address proceeds
    /// once its old Lease has a live owner, or once it has waited for [`MAX_WAIT`].
    pub(super) fn resume(
        &mut self,
        has_live_owner: impl Fn(&IpAddr, Option<&LeaseName>) -> bool,
        now: Instant,
    ) -> bool {
        let count_before = self.0.len();
        self.0.retain(|address, Postponed { old: old_vip, until }| {
            now < *until && !has_live_owner(address, old_vip.lease())
        });
        self.0.len() < count_before
    }

    /// Returns `config` with the old Leases of the postponed addresses.
    pub(super) fn with_old_leases<'a>(&self, config: &'a Config) -> Cow<'a, Config> {
        let mut config = Cow::Borrowed(config);
        for (address, Postponed { old, .. }) in &self.0 {
            config.to_mut().vips.update(address, |vip| vip.owner = old.owner.clone());
        }
        config
    }
}

fn is_leased_for_service(vip: &Vip) -> bool {
    vip.of_service && matches!(vip.owner, Owner::Lease { .. })
}

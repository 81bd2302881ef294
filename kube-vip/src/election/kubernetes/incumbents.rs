//! Remembers which node had an address when an edit gave it another Lease. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use crate::config::{Owner, Vips};

/// The time that the other nodes leave the new Lease to that node.
const RESERVATION: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Incumbents {
    vips: Vips,
    by_lease: BTreeMap<LeaseName, Incumbent>,
}

struct Incumbent {
    node: String,
    until: Instant,
}

impl Incumbents {
    /// Finds the Leases to which a configuration change has moved addresses, and briefly reserves each for the node
    /// that owns those addresses now, so that they need not move.
    ///
    /// `holder` returns a Lease's holder, and must still know the Leases of the previous configuration.
    pub(super) fn configure(
        &mut self,
        vips: &Vips,
        holder: impl Fn(Option<&LeaseName>) -> Option<String>,
        now: Instant,
    ) {
        let before = std::mem::replace(&mut self.vips, vips.clone());
        self.by_lease.retain(|_, incumbent| now < incumbent.until);

        for (lease, mut owners) in previous_owners(&before, vips, holder) {
            // A Lease that unites the addresses of several nodes is not reserved, because some have to move anyway.
            if owners.len() == 1
                && let Some(node) = owners.pop_first()
            {
                self.by_lease.insert(lease.clone(), Incumbent { node, until: now + RESERVATION });
            }
        }
    }

    pub(super) fn get(&self, lease: &LeaseName, now: Instant) -> Option<&str> {
        let incumbent = self.by_lease.get(lease)?;
        (now < incumbent.until).then_some(&incumbent.node)
    }
}

/// Finds the Leases that gain an address when the VIPs change from `before` to `after`. For each, returns the nodes
/// that owned its addresses before the change. `holder` returns the node that holds an old Lease.
fn previous_owners<'a>(
    before: &Vips,
    after: &'a Vips,
    holder: impl Fn(Option<&LeaseName>) -> Option<String>,
) -> BTreeMap<&'a LeaseName, BTreeSet<String>> {
    let mut owners_by_lease = BTreeMap::new();
    for lease in gaining_leases(before, after) {
        owners_by_lease.insert(lease, BTreeSet::new());
    }
    if owners_by_lease.is_empty() {
        return owners_by_lease;
    }

    for (address, old_vip) in before.iter() {
        // An address that all nodes announced had no single owner.
        if old_vip.owner != Owner::Everyone
            && let Some(new_lease) = after.lease(address)
            && let Some(owners) = owners_by_lease.get_mut(new_lease)
            && let Some(node) = holder(old_vip.lease())
        {
            owners.insert(node);
        }
    }
    owners_by_lease
}

/// The Leases of `after` that have gained an address from another Lease.
fn gaining_leases<'a>(before: &Vips, after: &'a Vips) -> Vec<&'a LeaseName> {
    let mut leases = Vec::new();
    for address in before.differences(after) {
        if let Some(lease) = after.lease(address)
            && before.get(address).is_some_and(|old| old.lease() != Some(lease))
        {
            leases.push(lease);
        }
    }
    leases
}

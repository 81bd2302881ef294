//! Allocates indices in `LEASES`. Only the fence writes that map.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{MapSync, SyncError};
use crate::plan::{DataPlane, Grant};

/// The lease index of an address that has no lease.
pub(super) const NO_LEASE: u32 = u32::MAX;

/// A lease's index, its VIP, and its grant if this host holds it.
pub(crate) type LeaseAssignment = (u32, IpAddr, Option<Grant>);

impl MapSync {
    /// Allocates a lease index for every VIP.
    ///
    /// # Errors
    ///
    /// `LEASES` is full.
    pub fn number_leases(
        &mut self,
        desired: &DataPlane,
    ) -> Result<Vec<LeaseAssignment>, SyncError> {
        let all: Vec<IpAddr> = desired.vips.keys().copied().collect();
        self.assign_lease_indices(&all, desired)
    }

    /// Gives each VIP among `addresses` an index into the eBPF map `LEASES`, which holds the deadline until which this
    /// host may answer for it. Returns each VIP with its index, and its grant if the election has given it to this
    /// host.
    pub(crate) fn assign_lease_indices(
        &mut self,
        addresses: &[IpAddr],
        desired: &DataPlane,
    ) -> Result<Vec<LeaseAssignment>, SyncError> {
        self.restore_lease_indices(desired);

        let mut leases = Vec::new();
        for address in addresses {
            // The plan also lists the host's own fixed addresses. They never move, and so need no deadline.
            if let Some(vip) = desired.vips.get(address)
                && !vip.host_address
            {
                // This allocates an index if the VIP has none.
                let index = self.lease_indices.get_or_take(address, "VIPs")?;
                leases.push((index, *address, vip.grant));
            }
        }
        Ok(leases)
    }

    /// Gives each planned VIP that has no index into `LEASES` the one that it had under a previous agent, which the
    /// running programs still use. The other inherited indices are kept for a later plan.
    fn restore_lease_indices(&mut self, desired: &DataPlane) {
        for (vip, index) in std::mem::take(&mut self.inherited_lease_indices) {
            if desired.has_lease(&vip) && self.lease_indices.get(&vip).is_none() {
                self.lease_indices.adopt(vip, index);
            } else {
                self.inherited_lease_indices.insert(vip, index);
            }
        }
    }

    /// Frees the indices into `LEASES` of those of `addresses` that are no longer VIPs.
    pub(super) fn release_lease_indices(&mut self, addresses: &[IpAddr], desired: &DataPlane) {
        for (vip, _) in self.lost_leases(addresses, desired) {
            self.lease_indices.release(&vip);
        }
    }

    /// The VIPs whose plan may differ from the maps, in ascending order. After a complete update, these are just the
    /// changed ones. Otherwise they are all planned VIPs, and all that still have a lease index.
    pub(crate) fn changed_vips(&self, desired: &DataPlane) -> Vec<IpAddr> {
        if self.is_synced
            && let Some(applied) = &self.applied_vip_inputs
        {
            return applied.vips.changes(&desired.vips).map(|change| *change.key).collect();
        }

        let leased = self.lease_indices.iter().map(|(vip, _)| vip);
        let all: BTreeSet<IpAddr> = leased.chain(desired.vips.keys()).copied().collect();
        all.into_iter().collect()
    }

    /// Those of `addresses` that have an index into the eBPF map `LEASES`, but no longer need one according to the
    /// plan. Each comes with that index.
    pub(crate) fn lost_leases(
        &self,
        addresses: &[IpAddr],
        desired: &DataPlane,
    ) -> Vec<(IpAddr, u32)> {
        let mut lost = Vec::new();
        for vip in addresses {
            if !desired.has_lease(vip)
                && let Some(index) = self.lease_indices.get(vip)
            {
                lost.push((*vip, index));
            }
        }
        lost
    }
}

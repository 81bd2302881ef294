//! Allocates indices in `LEASES`. Only the fence writes that map.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{MapSync, SyncError};
use crate::plan::{DataPlane, Grant};

/// The lease index of an address that has no lease.
pub(super) const NO_LEASE: u32 = u32::MAX;

/// A lease's index, its VIP, and its grant if this host holds it.
pub(crate) type Placed = (u32, IpAddr, Option<Grant>);

impl MapSync {
    /// Allocates a lease index for every VIP.
    ///
    /// # Errors
    ///
    /// `LEASES` is full.
    pub fn number_leases(&mut self, desired: &DataPlane) -> Result<Vec<Placed>, SyncError> {
        let all: Vec<IpAddr> = desired.vips.keys().copied().collect();
        self.assign_lease_indices(&all, desired)
    }

    /// Allocates lease indices for the given VIPs.
    pub(crate) fn assign_lease_indices(
        &mut self,
        addresses: &[IpAddr],
        desired: &DataPlane,
    ) -> Result<Vec<Placed>, SyncError> {
        // Keep a previous agent's indices, which the running programs still use.
        for (vip, index) in std::mem::take(&mut self.leftover_leases) {
            if desired.has_lease(&vip) && self.leases.get(&vip).is_none() {
                self.leases.adopt(vip, index);
            } else {
                self.leftover_leases.insert(vip, index);
            }
        }

        let mut leases = Vec::new();
        for address in addresses {
            if let Some(vip) = desired.vips.get(address)
                && !vip.host_address
            {
                let index = self.leases.get_or_take(address, "VIPs")?;
                leases.push((index, *address, vip.grant));
            }
        }
        Ok(leases)
    }

    /// The sorted addresses whose plan may differ from the maps.
    pub(crate) fn changed_vips(&self, desired: &DataPlane) -> Vec<IpAddr> {
        if self.is_synced
            && let Some(applied) = &self.applied_vips
        {
            return applied.vips.changes(&desired.vips).map(|change| *change.key).collect();
        }

        let leased = self.leases.iter().map(|(vip, _)| vip);
        let all: BTreeSet<IpAddr> = leased.chain(desired.vips.keys()).copied().collect();
        all.into_iter().collect()
    }

    /// The given addresses that no longer have a lease, with their old indices.
    pub(crate) fn lost_leases(
        &self,
        addresses: &[IpAddr],
        desired: &DataPlane,
    ) -> Vec<(IpAddr, u32)> {
        let mut lost = Vec::new();
        for vip in addresses {
            if !desired.has_lease(vip)
                && let Some(index) = self.leases.get(vip)
            {
                lost.push((*vip, index));
            }
        }
        lost
    }
}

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
        let leases = addresses.iter().filter_map(|vip| Some((vip, desired.vips.get(vip)?)));
        let leases = leases.filter(|(_, planned)| !planned.host_address);
        leases
            .map(|(vip, it)| Ok((self.leases.get_or_take(vip, "VIPs")?, *vip, it.grant)))
            .collect()
    }

    /// The sorted addresses whose plan may differ from the maps.
    pub(crate) fn changed_vips(&self, desired: &DataPlane) -> Vec<IpAddr> {
        if let Some(origin) = self.vips_from.as_ref().filter(|_| self.is_synced) {
            return origin.vips.changes(&desired.vips).map(|it| *it.key).collect();
        }
        let all = self.leases.iter().map(|(vip, _)| vip).chain(desired.vips.keys());
        all.copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The given addresses that no longer have a lease, with their old indices.
    pub(crate) fn lost_leases(
        &self,
        addresses: &[IpAddr],
        desired: &DataPlane,
    ) -> Vec<(IpAddr, u32)> {
        let lost = addresses.iter().filter(|vip| !desired.has_lease(vip));
        lost.filter_map(|vip| Some((*vip, self.leases.get(vip)?))).collect()
    }
}

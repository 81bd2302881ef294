//! Places in `LEASES`, which only the fence writes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Mirror, SyncError};
use crate::plan::{DataPlane, Grant};

/// No place, of an address that no lease is about.
pub(super) const NO_LEASE: u32 = u32::MAX;

/// A lease's place, its VIP, and its grant where this host holds it.
pub(crate) type Placed = (u32, IpAddr, Option<Grant>);

impl Mirror {
    /// Gives every lease a place; each with that and its grant.
    ///
    /// # Errors
    ///
    /// There is no place left.
    pub fn number_leases(&mut self, desired: &DataPlane) -> Result<Vec<Placed>, SyncError> {
        let all: Vec<IpAddr> = desired.vips.keys().copied().collect();
        self.number_leases_of(&all, desired)
    }

    /// The same for some addresses.
    pub(crate) fn number_leases_of(
        &mut self,
        addresses: &[IpAddr],
        desired: &DataPlane,
    ) -> Result<Vec<Placed>, SyncError> {
        // What an earlier agent had goes on where its programs look for it.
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

    /// The addresses that may be planned differently than the maps have them, in order.
    pub(crate) fn changed_vips(&self, desired: &DataPlane) -> Vec<IpAddr> {
        if let Some(origin) = self.vips_from.as_ref().filter(|_| self.is_sure) {
            return origin.vips.changes(&desired.vips).map(|it| *it.key).collect();
        }
        let all = self.leases.iter().map(|(vip, _)| vip).chain(desired.vips.keys());
        all.copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Those of these addresses whose lease is there no more, with its place.
    pub(crate) fn lost_leases(
        &self,
        addresses: &[IpAddr],
        desired: &DataPlane,
    ) -> Vec<(IpAddr, u32)> {
        let lost = addresses.iter().filter(|vip| !desired.has_lease(vip));
        lost.filter_map(|vip| Some((*vip, self.leases.get(vip)?))).collect()
    }
}

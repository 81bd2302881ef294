//! Groups VIPs by Lease and updates their election states incrementally.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_base::{CowMap, CowSet};
use kube_vip_kubernetes::lease::LeaseName;

use super::candidacy::LeaseKey;
use crate::config::{Owner, Vip, Vips};
use crate::view::{VipRole, VipRoles};

/// The VIPs that follow their Lease without the address registry.
#[derive(Default)]
pub(super) struct LeaseVips {
    vips: Vips,
    pub(super) by_lease: BTreeMap<LeaseKey, CowSet<IpAddr>>,
}

impl LeaseVips {
    /// Updates which addresses belong to which Lease, looking only at the VIPs that have changed.
    ///
    /// With an address registry, Service addresses are left out. A holder may answer for those only after recording
    /// them in the registry, so the registry's code enables them in the kernel.
    pub(super) fn configure(&mut self, vips: &Vips, has_registry: bool) {
        for address in self.vips.differences(vips) {
            if let Some(old) = lease_of(&self.vips, address, has_registry) {
                self.by_lease.entry(old).or_default().remove(address);
            }
            if let Some(new) = lease_of(vips, address, has_registry) {
                self.by_lease.entry(new).or_default().insert(*address);
            }
        }

        self.by_lease.retain(|_, addresses| !addresses.is_empty());
        self.vips = vips.clone();
    }

    pub(super) fn vips_of(&self, lease: &LeaseKey) -> CowSet<IpAddr> {
        self.by_lease.get(lease).cloned().unwrap_or_default()
    }
}

/// The Lease whose holder may answer for `address` at once. `Some(None)` is the main Lease.
///
/// Returns `None` if the address has no elected owner, or if its owner must first record it in the address registry.
fn lease_of(vips: &Vips, address: &IpAddr, has_registry: bool) -> Option<LeaseKey> {
    let vip = elected_vip(vips, address)?;
    let is_service_address = vip.of_service;
    if has_registry && is_service_address {
        return None;
    }
    Some(vip.lease().cloned())
}

fn elected_vip<'a>(vips: &'a Vips, address: &IpAddr) -> Option<&'a Vip> {
    vips.get(address).filter(|vip| vip.owner != Owner::Everyone)
}

/// The last computed election states and their inputs.
#[derive(Default)]
pub(super) struct RoleCache {
    roles: VipRoles,
    by_lease: BTreeMap<LeaseKey, VipRole>,
    vips: Vips,
    grants: CowMap<IpAddr, u64>,
}

impl RoleCache {
    /// Returns this host's role for each VIP, given its role for each Lease. `grants` are the Service addresses that
    /// the address registry has granted to this host, with their epochs; `None` without a registry.
    pub(super) fn update(
        &mut self,
        by_lease: BTreeMap<LeaseKey, VipRole>,
        vips: &Vips,
        grants: Option<CowMap<IpAddr, u64>>,
    ) -> VipRoles {
        let inputs = RoleInputs {
            by_lease: by_lease.iter().map(|(key, role)| (key.as_ref(), *role)).collect(),
            vips,
            has_registry: grants.is_some(),
            grants: grants.unwrap_or_default(),
        };

        // If this host's role is unchanged for all Leases, only the addresses whose settings or grant have changed need
        // an update.
        if by_lease == self.by_lease {
            let changed_grants = self.grants.changes(&inputs.grants).map(|change| change.key);
            for address in self.vips.differences(vips).chain(changed_grants) {
                self.roles.set(address, inputs.role(address));
            }
        } else {
            self.roles = inputs.all_roles();
        }

        self.grants = inputs.grants;
        self.by_lease = by_lease;
        self.vips = vips.clone();
        self.roles.clone()
    }
}

struct RoleInputs<'a> {
    by_lease: BTreeMap<Option<&'a LeaseName>, VipRole>,
    vips: &'a Vips,
    has_registry: bool,
    grants: CowMap<IpAddr, u64>,
}

impl RoleInputs<'_> {
    /// This host's role for an address; `None` if the address has no elected owner.
    ///
    /// The address registry is a cluster-wide record of the Service addresses' owners. `grants` has the addresses that
    /// it has given to this host, with their epochs.
    fn role(&self, address: &IpAddr) -> Option<VipRole> {
        const UNOWNED: VipRole = VipRole::Follower { owner: None };

        let vip = elected_vip(self.vips, address)?;
        if let Some(&epoch) = self.grants.get(address) {
            return Some(VipRole::Owner { epoch });
        }

        // Holding the Lease is not enough for a Service address; the registry must have granted it too.
        let is_service_address = vip.of_service;
        let needs_grant = self.has_registry && is_service_address;
        match self.by_lease.get(&vip.lease()) {
            Some(VipRole::Owner { .. }) if needs_grant => Some(UNOWNED),
            Some(role) => Some(*role),
            None => Some(UNOWNED),
        }
    }

    fn all_roles(&self) -> VipRoles {
        let roles = self.vips.addresses().filter_map(|address| {
            let role = self.role(address)?;
            Some((*address, role))
        });
        roles.collect()
    }
}

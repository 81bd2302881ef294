//! Groups VIPs by Lease and updates their election states incrementally.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_base::{CowMap, CowSet};

use super::candidacy::Key;
use crate::config::{Owner, Vip, Vips};
use crate::view::{VipRole, VipRoles};

/// The VIPs that follow their Lease without the address registry.
#[derive(Default)]
pub(super) struct Groups {
    vips: Vips,
    pub(super) by_lease: BTreeMap<Key, CowSet<IpAddr>>,
}

impl Groups {
    pub(super) fn configure(&mut self, vips: &Vips, has_registry: bool) {
        let lease = |vips, address| {
            elected(vips, address)
                .filter(|vip| !(has_registry && vip.of_service))
                .map(|vip| vip.lease().cloned())
        };
        for address in self.vips.differences(vips) {
            if let Some(old) = lease(&self.vips, address) {
                self.by_lease.entry(old).or_default().remove(address);
            }
            if let Some(new) = lease(vips, address) {
                self.by_lease.entry(new).or_default().insert(*address);
            }
        }
        self.by_lease.retain(|_, group| !group.is_empty());
        self.vips = vips.clone();
    }
}

fn elected<'a>(vips: &'a Vips, address: &IpAddr) -> Option<&'a Vip> {
    vips.get(address).filter(|vip| vip.owner != Owner::Everyone)
}

/// The last computed election states and their inputs.
#[derive(Default)]
pub(super) struct LastStandings {
    standings: VipRoles,
    by_lease: BTreeMap<Key, VipRole>,
    vips: Vips,
    grants: CowMap<IpAddr, u64>,
}

impl LastStandings {
    /// Returns the election state of each VIP. `grants` come from the address registry, if there is one.
    pub(super) fn update(
        &mut self,
        by_lease: BTreeMap<Key, VipRole>,
        vips: &Vips,
        grants: Option<CowMap<IpAddr, u64>>,
    ) -> VipRoles {
        const UNOWNED: VipRole = VipRole::Follower { owner: None };
        let (has_registry, grants) = (grants.is_some(), grants.unwrap_or_default());
        let borrowed: BTreeMap<_, _> =
            by_lease.iter().map(|(key, it)| (key.as_ref(), *it)).collect();
        let of = |address: &IpAddr| {
            let vip = elected(vips, address)?;
            Some(match (grants.get(address), borrowed.get(&vip.lease())) {
                (Some(&epoch), _) => VipRole::Owner { epoch },
                (None, Some(VipRole::Owner { .. })) if has_registry && vip.of_service => UNOWNED,
                (None, state) => state.copied().unwrap_or(UNOWNED),
            })
        };
        if by_lease == self.by_lease {
            for address in
                self.vips.differences(vips).chain(self.grants.changes(&grants).map(|it| it.key))
            {
                self.standings.set(address, of(address));
            }
        } else {
            self.standings = vips.addresses().filter_map(|it| Some((*it, of(it)?))).collect();
        }
        (self.by_lease, self.vips, self.grants) = (by_lease, vips.clone(), grants);
        self.standings.clone()
    }
}

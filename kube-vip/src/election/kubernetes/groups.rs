//! Which VIPs hang on which Lease, and where this host stands for each: both go by what has changed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_base::CowSet;

use super::succession::{Key, Successions};
use crate::config::{Config, Owner, Vips};
use crate::view::{Standing, Standings};

/// The elected VIPs by the Lease that their records name.
#[derive(Default)]
pub(super) struct Groups {
    vips: Vips,
    by_lease: BTreeMap<Key, CowSet<IpAddr>>,
}

impl Groups {
    /// Goes by another configuration's VIPs.
    pub(super) fn take_up(&mut self, vips: &Vips) {
        for address in self.vips.differences(vips) {
            if let Some(old) = named(&self.vips, address) {
                self.by_lease.entry(old).or_default().remove(address);
            }
            if let Some(new) = named(vips, address) {
                self.by_lease.entry(new).or_default().insert(*address);
            }
        }
        self.by_lease.retain(|_, group| !group.is_empty());
        self.vips = vips.clone();
    }

    /// The VIPs that go by each Lease now. A Lease that its VIPs are yet to come to is there without them.
    pub(super) fn now(
        &self,
        config: &Config,
        successions: &Successions,
    ) -> BTreeMap<Key, CowSet<IpAddr>> {
        let mut groups = self.by_lease.clone();
        for address in successions.addresses() {
            let Some(named) = named(&self.vips, address) else { continue };
            groups.entry(named).or_default().remove(address);
            if let Some(lease) = successions.lease_of(address, config) {
                groups.entry(lease.cloned()).or_default().insert(*address);
            }
        }
        groups
    }
}

/// The Lease that a VIP's record names; nothing where it is not elected.
fn named(vips: &Vips, address: &IpAddr) -> Option<Key> {
    vips.get(address).filter(|vip| vip.owner != Owner::Everyone).map(|vip| vip.lease().cloned())
}

/// The last standings, and what they followed from.
#[derive(Default)]
pub(super) struct LastStandings {
    standings: Standings,
    by_lease: BTreeMap<Key, Standing>,
    vips: Vips,
    /// VIPs that were on their way to another Lease.
    moving: Vec<IpAddr>,
}

impl LastStandings {
    /// The standings for all VIPs, by those for each Lease.
    pub(super) fn update(
        &mut self,
        by_lease: BTreeMap<Key, Standing>,
        config: &Config,
        successions: &Successions,
    ) -> Standings {
        let borrowed: BTreeMap<_, _> =
            by_lease.iter().map(|(key, it)| (key.as_ref(), *it)).collect();
        let of = |vip: &IpAddr| {
            let standing = successions.lease_of(vip, config).and_then(|it| borrowed.get(&it));
            standing.copied().unwrap_or(Standing::Follower { owner: None })
        };
        let moving: Vec<IpAddr> = successions.addresses().copied().collect();
        if by_lease == self.by_lease {
            for vip in self.vips.differences(&config.vips).chain(&self.moving).chain(&moving) {
                self.standings.set(vip, named(&config.vips, vip).map(|_| of(vip)));
            }
        } else {
            self.standings = config.vips.elected().map(|vip| (*vip, of(vip))).collect();
        }
        (self.by_lease, self.vips, self.moving) = (by_lease, config.vips.clone(), moving);
        self.standings.clone()
    }
}

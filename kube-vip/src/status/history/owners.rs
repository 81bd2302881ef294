//! Counts the VIP ownership changes that this host observes.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::UNIX_EPOCH;

use kube_vip_base::{Change, CowMap, Symbol};

use crate::plan::Vip;
use crate::status::FailoverStatus;

const MAX_FAILOVERS: usize = 20;

/// A VIP's ownership changes since the agent started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    /// Number of times the owner changed.
    pub transitions: u64,
    /// Number of times this host became the owner.
    pub takeovers: u64,
}

/// The VIPs and their last owners.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owners {
    records: CowMap<IpAddr, OwnerRecord>,
    /// The VIPs at the last update.
    vips: CowMap<IpAddr, Vip>,
    /// Newest first.
    pub(crate) failovers: VecDeque<FailoverStatus>,
}

#[derive(Clone, Copy, Debug, Default)]
struct OwnerRecord {
    owner: Option<Symbol>,
    epoch: Option<u64>,
    changes: Changes,
}

impl OwnerRecord {
    /// Stores the VIP's owner, if it has one, and counts a takeover if this host has newly become the owner.
    fn update(&mut self, vip: &Vip) {
        if vip.owner.is_some() {
            self.owner = vip.owner;
        }

        // A host has a grant only while it owns the VIP, and each period of ownership has a new epoch number.
        let epoch = vip.grant.map(|grant| grant.epoch);
        if epoch.is_some() && epoch != self.epoch {
            self.changes.takeovers += 1;
        }
        self.epoch = epoch;
    }
}

impl Owners {
    /// Compares `vips` with those of the last call, and updates each VIP's history: how often its owner has changed,
    /// how often this host has taken it over, and the list of recent failovers.
    pub(crate) fn note(&mut self, vips: &CowMap<IpAddr, Vip>) {
        for Change { key: address, new: new_vip, .. } in self.vips.changes(vips) {
            // No history is kept for a VIP that was removed, or for one of the host's own addresses.
            let Some(vip) = new_vip.filter(|vip| !vip.host_address) else {
                self.records.remove(address);
                continue;
            };

            let mut record = self.records.get(address).copied().unwrap_or_default();
            // A period without an owner is not a transition, so the last known owner is the one to compare with.
            if let Some(old_owner) = record.owner
                && let Some(new_owner) = vip.owner
                && old_owner != new_owner
            {
                record.changes.transitions += 1;
                add_failover(&mut self.failovers, *address, old_owner, new_owner);
            }
            record.update(vip);
            self.records.insert(*address, record);
        }

        self.vips = vips.clone();
    }

    pub(crate) fn changes(&self, address: &IpAddr) -> Changes {
        self.records.get(address).map_or_else(Changes::default, |known| known.changes)
    }
}

/// Adds a failover with the current time to the front of the list, and drops the oldest if the list is full.
fn add_failover(
    failovers: &mut VecDeque<FailoverStatus>,
    address: IpAddr,
    from: Symbol,
    to: Symbol,
) {
    let time = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    failovers.truncate(MAX_FAILOVERS - 1);
    failovers.push_front(FailoverStatus {
        address,
        from: from.to_string(),
        to: to.to_string(),
        time,
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Grant;

    #[test]
    fn owner_changes_and_local_grants_are_counted_once() {
        let address = IpAddr::from([10, 0, 0, 100]);
        let mut owners = Owners::default();
        let mut after = |owner: Option<&str>, epoch: Option<u64>| {
            let owner = owner.map(Symbol::from);
            let grant = epoch.map(|epoch| Grant { epoch });
            let vip = Vip { grant, owner, ..Vip::default() };
            owners.note(&[(address, vip)].into());
            let Changes { transitions, takeovers } = owners.changes(&address);
            (transitions, takeovers)
        };
        assert_eq!(after(None, None), (0, 0));
        assert_eq!(after(Some("n2"), None), (0, 0), "it had one before this agent knew");
        assert_eq!(after(None, None), (0, 0));
        assert_eq!(after(Some("n2"), None), (0, 0), "the same again");
        assert_eq!(after(Some("n1"), Some(7)), (1, 1));
        assert_eq!(after(Some("n1"), Some(7)), (1, 1));
        assert_eq!(after(Some("n1"), Some(9)), (1, 2), "it was lost in between");
        assert_eq!(after(Some("n3"), None), (2, 2));
        owners.note(&CowMap::default());
        assert_eq!(owners.changes(&address), Changes::default());
    }
}

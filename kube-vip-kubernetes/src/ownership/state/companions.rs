//! The rules for an address that several Services share, each with its own Lease.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{Holder, Kernel, Ownership};
use crate::Participation;
use crate::lease::LeaseName;

impl<K: Kernel> Ownership<K> {
    /// Decides how this node takes part in the election for each companion Lease.
    ///
    /// If several Services share an address, one Service's Lease governs it, and the others' Leases are its companions.
    /// A companion that has addresses of its own is left out.
    pub fn companion_parts(&self) -> BTreeMap<LeaseName, Participation> {
        let mut participations = BTreeMap::new();
        for (address, other_service_leases) in &self.other_service_leases {
            let participation = self.participation_in_companions(address);
            // For a companion of several addresses, `Takes` (acquire it) wins. Otherwise the first address decides.
            for lease in other_service_leases.iter().filter(|lease| !self.has_addresses(lease)) {
                if participation == Participation::Takes || !participations.contains_key(lease) {
                    participations.insert(lease.clone(), participation);
                }
            }
        }
        participations
    }

    /// How this node competes for the Leases of the other Services at `address`. They should go to whoever holds the
    /// address's own Lease: this node takes them if it is the holder, leaves them if a peer is, and otherwise waits.
    fn participation_in_companions(&self, address: &IpAddr) -> Participation {
        match self.assignments.get(address) {
            Some(lease) if self.tenure(lease).is_some() => Participation::Takes,
            Some(lease) if self.other_holder(lease) == Holder::Peer => Participation::Leaves,
            _ => Participation::Waits,
        }
    }

    /// If other Services share `address`, returns one of their Leases that a legacy agent holds. Such an agent, like Go
    /// kube-vip, serves the address without recording it in the registry.
    pub(in crate::ownership) fn legacy_held_lease_at(
        &self,
        address: &IpAddr,
    ) -> Option<&LeaseName> {
        self.other_service_leases
            .get(address)?
            .iter()
            .find(|lease| self.other_holder(lease) == Holder::Legacy)
    }

    /// Whether this node may claim `address`, given the Leases of the other Services that share it.
    ///
    /// A legacy agent, such as Go kube-vip, serves the address if it holds any of those Leases. So the claim waits
    /// until this node or its peers hold them all.
    pub(in crate::ownership) fn is_claimable(&self, address: &IpAddr) -> bool {
        let Some(other_service_leases) = self.other_service_leases.get(address) else {
            return true;
        };

        // Wait for at most one request timeout after acquiring the address's own Lease. Another Lease that this node
        // fails to acquire must not keep the address down.
        let request_timeout = self.timing.request();
        let tenure = self.assignments.get(address).and_then(|lease| self.tenure(lease));
        let has_waited_enough =
            tenure.is_some_and(|tenure| tenure.since + request_timeout <= self.now());

        if self.legacy_held_lease_at(address).is_some() {
            return false;
        }
        has_waited_enough
            || other_service_leases.iter().all(|lease| self.is_safe_from_legacy_agents(lease))
    }

    /// Whether legacy agents, such as Go kube-vip, cannot take `lease`. That holds if this node is its holder, or if
    /// the Lease has addresses of its own and a peer is its holder.
    fn is_safe_from_legacy_agents(&self, lease: &LeaseName) -> bool {
        self.tenure(lease).is_some()
            || (self.has_addresses(lease) && self.other_holder(lease) == Holder::Peer)
    }
}

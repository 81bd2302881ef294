//! Grants, extends and revokes this node's permission to answer for each address.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, CowSet};

use super::{Claim, Holder, Kernel, Ownership, log_failure};
use crate::lease::{LeaseName, Term};

impl<K: Kernel> Ownership<K> {
    /// Lets the kernel answer for the `served` addresses of one Lease until `term` ends. Each address keeps its own
    /// epoch.
    pub(super) fn extend_deadlines(&mut self, served: &CowSet<IpAddr>, term: Term) {
        // These addresses are a subset of `address_epochs`, so equal lengths mean equal sets.
        let covers_all_addresses = served.len() == self.address_epochs.len();
        let deadlines: Vec<_> = if covers_all_addresses {
            // Fast path: iterating over the epochs saves a lookup for each address.
            self.address_epochs
                .iter()
                .map(|(address, &epoch)| (*address, Term { epoch, ..term }))
                .collect()
        } else {
            served
                .iter()
                .filter_map(|address| Some((*address, self.term_for_address(address, term)?)))
                .collect()
        };
        log_failure(self.kernel.offer_all(&deadlines));
    }

    /// Stops answering for the addresses whose Lease has expired, and for those that this node must leave to others.
    pub fn refresh(&mut self) {
        let held = self.leases.iter().filter(|(_, state)| state.tenure.is_some());
        let held_leases: Vec<_> = held.map(|(lease, _)| Arc::clone(lease)).collect();
        for lease in held_leases {
            self.expire_terms(&lease);
        }

        for address in self.addresses_to_give_up() {
            log_failure(self.revoke(&address));
        }
    }

    /// The addresses that this node answers for, but must leave to others.
    fn addresses_to_give_up(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();

        // These addresses have left the Lease under which this node serves them. Give one up if it has no new Lease, or
        // if another agent holds its new Lease.
        for address in self.former_leases.keys() {
            let new_lease = self.assignments.get(address);
            if new_lease.is_none_or(|lease| self.has_other_live_holder(lease)) {
                addresses.push(*address);
            }
        }

        // Several Services can share an address, each with its own Lease. Give the address up if a legacy agent, such
        // as Go kube-vip, holds one of those Leases.
        for address in self.other_service_leases.keys() {
            if self.address_epochs.contains_key(address)
                && self.legacy_held_lease_at(address).is_some()
            {
                addresses.push(*address);
            }
        }
        addresses
    }

    fn has_other_live_holder(&self, lease: &LeaseName) -> bool {
        let Some(state) = self.leases.get(lease) else { return false };
        match state.other_holder {
            Holder::None => false,
            Holder::Peer => !self.silent_peers.contains(&state.holder_name),
            Holder::Legacy => true,
        }
    }

    /// The addresses that this node may answer for, with the epoch of their terms.
    pub fn grants(&self) -> &CowMap<IpAddr, u64> {
        &self.address_epochs
    }

    /// Applies a claim that the address registry has accepted. The kernel then serves those of the claim's addresses
    /// that are still wanted, and no others of its Lease.
    pub(in crate::ownership) fn commit(&mut self, claim: &Claim) {
        let Claim { lease, addresses, .. } = claim;
        let Some(tenure) =
            self.tenure(lease).filter(|tenure| tenure.id == claim.tenure.id).cloned()
        else {
            // This node has lost the Lease since it made the claim, so the registry lists too much.
            self.is_registry_outdated |= !addresses.is_empty();
            return;
        };

        let term = tenure.term;
        let state = self.state_mut(lease);
        // A tenure is a period in which this node holds the Lease without interruption. It is new if the registry has
        // not named it before.
        let is_new_tenure = !state.is_recorded();
        let already_served = state.served.clone();
        let assigned_to_lease = state.assigned.clone();
        state.tenure_in_registry = Some(tenure);

        // Of the addresses that are served already, stop those that the claim omits. The others need a new deadline if
        // theirs is from an earlier tenure.
        for address in already_served.iter() {
            if !addresses.contains(address) {
                log_failure(self.revoke(address));
            } else if is_new_tenure {
                self.extend_deadline(address, term);
            }
        }

        // Start to serve the claim's other addresses, unless they have left the Lease, or a legacy agent such as Go
        // kube-vip holds the Lease of another Service at the same address.
        for address in addresses.iter().filter(|address| !already_served.contains(address)) {
            let is_wanted =
                assigned_to_lease.contains(address) && self.legacy_held_lease_at(address).is_none();
            if is_wanted {
                self.grant(lease, address, term);
            } else {
                self.is_registry_outdated = true;
            }
        }
    }

    /// Lets the kernel answer for `address` under `lease` until `term` ends. An address that moves
    /// from another of this node's Leases keeps its epoch, and is not interrupted.
    fn grant(&mut self, lease: &LeaseName, address: &IpAddr, term: Term) {
        if let Some(old_lease) = self.former_leases.remove(address) {
            self.state_mut(&old_lease).served.remove(address);
            // The registry still lists the address under the old Lease too.
            self.is_registry_outdated = true;
        } else {
            self.address_epochs.insert(*address, term.epoch);
        }

        self.state_mut(lease).served.insert(*address);
        self.extend_deadline(address, term);
    }

    /// Extends the kernel's deadline for `address` to the end of `term`, if this node answers for
    /// it.
    fn extend_deadline(&mut self, address: &IpAddr, term: Term) {
        if let Some(term_with_address_epoch) = self.term_for_address(address, term) {
            // `offer` writes the deadline to the kernel.
            log_failure(self.kernel.offer(address, term_with_address_epoch));
        }
    }

    /// Returns `term` with the epoch under which this node serves `address`; `None` if it does not serve it.
    ///
    /// An address keeps its epoch when it moves to another Lease, so that the new Lease's deadline replaces the old one
    /// at once.
    fn term_for_address(&self, address: &IpAddr, term: Term) -> Option<Term> {
        Some(Term { epoch: *self.address_epochs.get(address)?, ..term })
    }

    /// Stops answering for all addresses of a Lease. If the kernel cannot be updated, the state
    /// stays unchanged.
    pub(super) fn revoke_all(&mut self, lease: &LeaseName) -> io::Result<()> {
        let served = Vec::from_iter(self.state_mut(lease).served.iter().copied());
        self.kernel.withdraw_all(&served)?;

        for address in &served {
            self.remove_grant(address);
        }

        let state = self.state_mut(lease);
        state.tenure_in_registry = None;
        // This process has served the Lease, so the Lease's entries in the address registry are recent. When it
        // acquires the Lease again, it may inherit their addresses without probing for another owner.
        state.may_inherit_addresses |= !served.is_empty();
        Ok(())
    }

    /// Stops answering for an address. If the kernel cannot be updated, the address still counts as
    /// this node's, and so stays in the address registry.
    pub(in crate::ownership) fn revoke(&mut self, address: &IpAddr) -> io::Result<()> {
        self.kernel.withdraw(address)?;
        self.remove_grant(address);
        Ok(())
    }

    /// Forgets that this node answers for `address`, and notes that the address registry needs an
    /// update.
    fn remove_grant(&mut self, address: &IpAddr) {
        // An address that has left its Lease is still served under that former one.
        let lease =
            self.former_leases.remove(address).or_else(|| self.assignments.get(address).cloned());
        if let Some(lease) = lease {
            self.state_mut(&lease).served.remove(address);
        }
        self.address_epochs.remove(address);
        self.is_registry_outdated = true;
    }
}

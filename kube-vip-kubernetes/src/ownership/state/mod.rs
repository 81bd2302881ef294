//! Tracks which Lease each address is assigned to, and passes a Lease's terms to the kernel only for granted addresses.

mod companions;
mod grants;
mod kernel;
mod terms;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::{CowMap, CowSet};
use parking_lot::{Mutex, MutexGuard};
use tracing::error;

use crate::lease::{LeaseName, Record, Snapshot, Term, Timing};

pub use kernel::Kernel;

/// Which other agent holds a Lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Holder {
    /// No other holder is known.
    #[default]
    None,
    /// An agent that uses the registry.
    Peer,
    /// Go kube-vip, or a release without the registry.
    Legacy,
}

/// An uninterrupted period in which this node holds one Lease object.
#[derive(Clone, Debug)]
pub(super) struct Tenure {
    id: u64,
    since: Duration,
    pub(super) uid: String,
    pub(super) term: Term,
}

/// The addresses that this node wants recorded under one Lease.
pub(super) struct Claim {
    pub(super) lease: LeaseName,
    pub(super) tenure: Tenure,
    /// The registry already names this tenure.
    pub(super) is_recorded: bool,
    pub(super) may_inherit_addresses: bool,
    pub(super) addresses: BTreeSet<IpAddr>,
}

#[derive(Default)]
struct LeaseState {
    assigned: CowSet<IpAddr>,
    served: CowSet<IpAddr>,
    tenure: Option<Tenure>,
    /// The tenure under which `served` is recorded. After a Lease is recreated, it runs out unless replaced.
    tenure_in_registry: Option<Tenure>,
    other_holder: Holder,
    /// The node that the Lease's record names.
    holder_name: String,
    renewed: Option<i64>,
    /// This node may inherit addresses from the registry's entries for the Lease, because this process has used the
    /// Lease or seen a peer write it. Otherwise the entries may predate a rollback.
    may_inherit_addresses: bool,
    /// The last term was not backed by the Lease's record.
    is_unrenewed: bool,
}

impl LeaseState {
    /// Whether the address registry names this node's current period as the Lease's holder (its tenure). Also true if
    /// there is neither a current nor a recorded one.
    fn is_recorded(&self) -> bool {
        self.tenure.as_ref().map(|tenure| tenure.id)
            == self.tenure_in_registry.as_ref().map(|tenure| tenure.id)
    }

    fn has_addresses(&self) -> bool {
        !self.assigned.is_empty() || !self.served.is_empty()
    }
}

/// This node's view of Service addresses and their Leases.
pub struct Ownership<K> {
    kernel: K,
    timing: Timing,
    leases: BTreeMap<Arc<LeaseName>, LeaseState>,
    assignments: CowMap<IpAddr, Arc<LeaseName>>,
    /// Leases of the other Services at a shared address. Go answers under any of them, so the owner holds them too.
    other_service_leases: BTreeMap<IpAddr, BTreeSet<LeaseName>>,
    /// Addresses that are still granted under a Lease that they are no longer assigned to.
    former_leases: BTreeMap<IpAddr, Arc<LeaseName>>,
    /// All addresses that this node answers for, with their epochs.
    address_epochs: CowMap<IpAddr, u64>,
    silent_peers: BTreeSet<String>,
    /// A counter that gives each [`Tenure`] a unique ID.
    last_tenure_id: u64,
    /// The registry must be read again, mostly because it may list addresses that this node no longer answers for.
    pub(super) is_registry_outdated: bool,
}

/// An [`Ownership`] that the electors, the claimer and the main loop share.
pub struct Shared<K>(Arc<Mutex<Ownership<K>>>);

impl<K> Clone for Shared<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K> Shared<K> {
    /// Creates the state of a node that owns no address yet. The caller must have cleared any
    /// ownership deadlines that an earlier process left in the kernel.
    pub fn new(kernel: K, timing: Timing) -> Self {
        Self(Arc::new(Mutex::new(Ownership {
            kernel,
            timing,
            leases: BTreeMap::new(),
            assignments: CowMap::new(),
            other_service_leases: BTreeMap::new(),
            former_leases: BTreeMap::new(),
            address_epochs: CowMap::new(),
            silent_peers: BTreeSet::new(),
            last_tenure_id: 0,
            is_registry_outdated: true,
        })))
    }

    pub fn lock(&self) -> MutexGuard<'_, Ownership<K>> {
        self.0.lock()
    }
}

impl<K: Kernel> Ownership<K> {
    /// Sets the Lease that decides who owns `address`, or removes the assignment. If several Services share the
    /// address, `assignment` also has the Leases of the other Services. [`Self::refresh`] applies the consequences.
    pub fn assign(
        &mut self,
        address: IpAddr,
        assignment: Option<(&LeaseName, &BTreeSet<LeaseName>)>,
    ) {
        self.unassign(address);
        let Some((lease, other_service_leases)) = assignment else { return };

        let state = self.state_mut(lease);
        state.assigned.insert(address);
        if state.served.contains(&address) {
            // This node already answers for the address under this very Lease, so nothing has to move.
            self.former_leases.remove(&address);
        }

        self.assignments.insert(address, self.interned_name(lease));
        if !other_service_leases.is_empty() {
            self.other_service_leases.insert(address, other_service_leases.clone());
        }
    }

    /// Removes the assignment of `address` to a Lease. If this node serves the address under that Lease, it keeps doing
    /// so for now, and remembers that Lease in `former_leases`.
    fn unassign(&mut self, address: IpAddr) {
        if let Some(old_lease) = self.assignments.get(&address).cloned() {
            let state = self.state_mut(&old_lease);
            state.assigned.remove(&address);
            if state.served.contains(&address) {
                self.former_leases.insert(address, old_lease);
            }
        }

        self.assignments.remove(&address);
        self.other_service_leases.remove(&address);
    }

    /// Records who holds the Lease `name`: no other node, a peer that uses the address registry, or a legacy agent that
    /// does not. Returns whether that category has changed. `node` is this node's name.
    ///
    /// Also notes when a peer renews the Lease, which makes its entries in the registry trustworthy.
    pub fn observe(&mut self, name: &LeaseName, lease: &Snapshot, node: &str) -> bool {
        let Record { holder, renewed, .. } = &lease.record;
        let state = self.state_mut(name);

        let last_renewed = state.renewed.replace(*renewed);
        let is_renewal = last_renewed.is_some_and(|last| last != *renewed);
        // `state.other_holder` is from the previous call. Only a renewal proves that the peer runs: its name alone
        // could be left from before a downgrade to legacy agents.
        let is_written_by_peer = is_renewal && state.other_holder == Holder::Peer && holder != node;
        if is_written_by_peer {
            // The peer keeps its registry entry current. After a takeover, this node may thus inherit the addresses in
            // it without probing for another owner.
            state.may_inherit_addresses = true;
        }

        let other_holder = if holder.is_empty() || holder == node {
            Holder::None
        } else if lease.is_legacy {
            Holder::Legacy
        } else {
            Holder::Peer
        };
        let has_changed = state.other_holder != other_holder;
        state.other_holder = other_holder;
        state.holder_name.clone_from(holder);
        has_changed
    }

    /// Sets the nodes that have stopped answering. This node keeps serving an address that moves to a Lease held by one
    /// of them.
    pub fn set_silent_peers(&mut self, peers: &BTreeSet<String>) {
        self.silent_peers.clone_from(peers);
    }

    /// Drops the state of a Lease that [`Self::leases`] no longer returns.
    pub fn forget(&mut self, lease: &LeaseName) {
        if self.leases.get(lease).is_some_and(|state| !state.has_addresses()) {
            self.leases.remove(lease);
        }
    }

    /// The Leases that this node must be a candidate for, with duplicates.
    ///
    /// If Services share an address, this includes the Leases of all of them, because Go kube-vip would serve the
    /// address under any one.
    pub fn leases(&self) -> impl Iterator<Item = &LeaseName> {
        let used = self.leases.iter().filter(|(_, state)| state.has_addresses());
        used.map(|(lease, _)| &**lease).chain(self.other_service_leases.values().flatten())
    }

    pub(super) fn now(&self) -> Duration {
        self.kernel.now()
    }

    pub(super) fn assignments(&self) -> &CowMap<IpAddr, Arc<LeaseName>> {
        &self.assignments
    }

    /// The addresses that this node still has to record in the address registry, from all Leases that it holds.
    pub(super) fn unrecorded_addresses(&self) -> impl Iterator<Item = &IpAddr> {
        self.leases.values().filter(|state| state.tenure.is_some()).flat_map(|state| {
            // If the registry's entry predates this node's acquisition of the Lease, all served addresses count.
            // Otherwise none do.
            let unrecorded = state.served.iter().take_while(|_| !state.is_recorded());
            // Addresses that are assigned to the Lease but not served yet always count.
            state.assigned.difference(&state.served).chain(unrecorded)
        })
    }

    /// What this node wants recorded in the address registry: one claim for each Lease that it holds, with the
    /// addresses that it serves already and those that it may start to serve.
    ///
    /// An address that moves between two of these Leases is in both claims: still served under the old one, and
    /// assigned to the new one. It thus stays recorded even if the response to the registry write is lost.
    pub(super) fn claims(&self) -> Vec<Claim> {
        let mut claims = Vec::new();
        for (lease, state) in &self.leases {
            let Some(tenure) = state.tenure.clone() else { continue };

            let unserved = state.assigned.difference(&state.served);
            let claimable = unserved.filter(|address| self.is_claimable(address));
            let addresses = state.served.iter().chain(claimable).copied().collect();
            claims.push(Claim {
                lease: (**lease).clone(),
                tenure,
                is_recorded: state.is_recorded(),
                may_inherit_addresses: state.may_inherit_addresses,
                addresses,
            });
        }
        claims
    }

    fn tenure(&self, lease: &LeaseName) -> Option<&Tenure> {
        self.leases.get(lease)?.tenure.as_ref()
    }

    /// Whether a peer, a legacy agent or no other agent holds a Lease. While this node holds it, and so has a `tenure`,
    /// the answer is none, whatever a late watch event has shown.
    fn other_holder(&self, lease: &LeaseName) -> Holder {
        match self.leases.get(lease) {
            Some(state) if state.tenure.is_none() => state.other_holder,
            _ => Holder::None,
        }
    }

    fn has_addresses(&self, lease: &LeaseName) -> bool {
        self.leases.get(lease).is_some_and(LeaseState::has_addresses)
    }

    /// A shared copy of the Lease's name, which reuses the key in `leases` if there is one.
    fn interned_name(&self, lease: &LeaseName) -> Arc<LeaseName> {
        match self.leases.get_key_value(lease) {
            Some((key, _)) => Arc::clone(key),
            None => Arc::new(lease.clone()),
        }
    }

    fn state_mut(&mut self, lease: &LeaseName) -> &mut LeaseState {
        self.leases.entry(self.interned_name(lease)).or_default()
    }
}

fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        error!(%error, "failed to update the fence");
    }
}

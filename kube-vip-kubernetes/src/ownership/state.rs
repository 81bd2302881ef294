//! Tracks which Lease each address is assigned to, and passes a Lease's terms to the kernel only for granted addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_base::{CowMap, CowSet};
use tracing::error;

use super::claimer::is_from_predecessor;
use super::registry::Registry;
use crate::Participation;
use crate::lease::{LeaseName, Record, Snapshot, Term, Timing};

/// The fence, per address.
pub trait Kernel {
    /// Time since boot, the clock of [`Term::until`].
    fn now(&self) -> Duration;

    /// Lets this node answer for an address until the term ends.
    ///
    /// # Errors
    /// The previous term still applies.
    fn offer(&mut self, address: &IpAddr, term: Term) -> io::Result<()>;

    /// Lets this node answer for each address until its term ends. Tries all of them, and returns the first error.
    ///
    /// # Errors
    ///
    /// Some addresses have kept their previous deadline.
    fn offer_all(&mut self, terms: &[(IpAddr, Term)]) -> io::Result<()> {
        terms.iter().map(|(address, term)| self.offer(address, *term)).fold(Ok(()), Result::and)
    }

    /// Stops this node from answering for an address.
    ///
    /// # Errors
    /// The previous term still applies.
    fn withdraw(&mut self, address: &IpAddr) -> io::Result<()>;

    /// Stops this node from answering for these addresses. Tries all of them, and returns the first error.
    ///
    /// # Errors
    ///
    /// The node still answers for some addresses, until their previous deadline.
    fn withdraw_all(&mut self, addresses: &[IpAddr]) -> io::Result<()> {
        addresses.iter().map(|address| self.withdraw(address)).fold(Ok(()), Result::and)
    }
}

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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Applies a `term` (an epoch and a deadline) that this node has obtained by acquiring or renewing the Lease with
    /// this `uid`. Returns whether the address registry must be updated, because the node has newly become the holder
    /// or has resumed renewing.
    pub fn offer(&mut self, lease: &LeaseName, uid: &str, term: Term) -> bool {
        // While the Lease went unrenewed, another node may have removed its entries from the registry.
        let was_unrenewed = std::mem::take(&mut self.state_mut(lease).is_unrenewed);
        self.is_registry_outdated |= was_unrenewed;
        self.apply_term(lease, uid, term) || was_unrenewed
    }

    /// Applies a `term` (an epoch and a deadline) that this node has given itself, because it cannot renew or acquire
    /// the Lease while the API server is unreachable. Returns whether it has newly become the Lease's holder.
    ///
    /// A new holder inherits the addresses that `registry`, the last known text of the address registry, lists for this
    /// Lease. With `None` there is no registry, and it takes all of the Lease's addresses.
    pub fn keep(
        &mut self,
        lease: &LeaseName,
        uid: &str,
        term: Term,
        registry: Option<&str>,
    ) -> bool {
        self.expire_terms(lease);
        self.state_mut(lease).is_unrenewed = true;

        // With the same epoch, the term extends this node's current period as the holder (its tenure).
        if let Some(tenure) = self.tenure(lease)
            && tenure.term.epoch == term.epoch
        {
            // This is false, unless the tenure has expired since the check above.
            let is_new = self.apply_term(lease, &tenure.uid.clone(), term);
            // If the API server failed right after this node won the Lease, its addresses are still to be inherited.
            if let Some(text) = registry {
                self.inherit_from_predecessor(lease, text);
            }
            return is_new;
        }

        self.take_over_without_api(lease, uid, term, registry)
    }

    /// Makes this node the holder of a Lease that it has taken over without the API server. Returns whether it now
    /// holds the Lease.
    ///
    /// It serves the addresses that `registry`, the last known text of the address registry, lists for the Lease.
    /// Without a registry, it serves all assigned ones. `uid` is empty if the Lease's UID is unknown.
    fn take_over_without_api(
        &mut self,
        lease: &LeaseName,
        uid: &str,
        term: Term,
        registry: Option<&str>,
    ) -> bool {
        let entry = registry.and_then(|text| Registry::latest_entry(text, lease));
        // Without the Lease's UID, the registry's entry supplies it.
        let uid = match &entry {
            Some(entry) if uid.is_empty() => entry.uid.as_str(),
            _ => uid,
        };
        self.apply_term(lease, uid, term);

        let state = self.state_mut(lease);
        // `apply_term` has just stored the tenure.
        let Some(tenure) = state.tenure.clone() else { return false };
        let addresses = match entry {
            Some(entry) => entry.addresses,
            // The registry lists nothing for this Lease, and new addresses must be recorded before they are used.
            None if registry.is_some() => BTreeSet::new(),
            None => state.assigned.iter().copied().collect(),
        };

        // Serve the addresses as if the registry had accepted this claim, and write it once the API server is back.
        // `commit` ignores both flags.
        let lease = lease.clone();
        self.commit(&Claim {
            lease,
            tenure,
            is_recorded: false,
            may_inherit_addresses: true,
            addresses,
        });
        self.is_registry_outdated = true;
        true
    }

    /// Lets this node serve the addresses that `registry` lists for the Lease's previous holder. That needs this node
    /// to hold the Lease, and to have written no entry of its own yet.
    ///
    /// This covers an API server that fails after this node has won the Lease, but before it has written the address
    /// registry.
    fn inherit_from_predecessor(&mut self, lease: &LeaseName, registry: &str) {
        let state = self.state_mut(lease);
        if state.is_recorded() {
            return;
        }
        let Some(tenure) = state.tenure.clone() else { return };
        let Some(entry) = Registry::latest_entry(registry, lease) else { return };

        let claim = Claim {
            lease: lease.clone(),
            tenure,
            is_recorded: false,
            may_inherit_addresses: state.may_inherit_addresses,
            addresses: entry.addresses.clone(),
        };
        // The entry must be the direct predecessor's, and known to be recent. `commit` then makes the kernel answer for
        // its addresses.
        if is_from_predecessor(&entry, &claim) {
            self.commit(&claim);
            self.is_registry_outdated = true;
        }
    }

    /// Applies a `term`: the epoch and deadline from one acquisition or renewal of a Lease. Consecutive terms with the
    /// same UID and epoch form a tenure. Returns whether this term starts a new one.
    fn apply_term(&mut self, lease: &LeaseName, uid: &str, term: Term) -> bool {
        self.expire_terms(lease);
        // The ID is used only if a new tenure starts. It is drawn here because `state` borrows `self` below.
        self.last_tenure_id += 1;
        let id = self.last_tenure_id;
        let now = self.now();

        let state = self.state_mut(lease);
        let continued_tenure = state
            .tenure
            .as_mut()
            .filter(|tenure| tenure.uid == uid && tenure.term.epoch == term.epoch);
        let Some(tenure) = continued_tenure else {
            state.tenure = Some(Tenure { id, since: now, uid: uid.to_owned(), term });
            return true;
        };
        tenure.term = term;

        // If the address registry names this tenure, extend both its recorded copy and the kernel's deadlines.
        if state.is_recorded() {
            state.tenure_in_registry.clone_from(&state.tenure);
            let answered_addresses = state.served.clone();
            self.extend_deadlines(&answered_addresses, term);
        }
        false
    }

    /// Lets the kernel answer for the `served` addresses of one Lease until `term` ends. Each address keeps its own
    /// epoch.
    fn extend_deadlines(&mut self, served: &CowSet<IpAddr>, term: Term) {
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

    /// Stops answering for the addresses of a Lease, and forgets that this node holds it.
    ///
    /// # Errors
    ///
    /// The kernel still answers for some address, so the Lease must not be released.
    pub fn withdraw(&mut self, lease: &LeaseName) -> io::Result<()> {
        self.revoke_all(lease)?;
        self.state_mut(lease).tenure = None;
        Ok(())
    }

    /// Drops the state of a Lease that [`Self::leases`] no longer returns.
    pub fn forget(&mut self, lease: &LeaseName) {
        if self.leases.get(lease).is_some_and(|state| !state.has_addresses()) {
            self.leases.remove(lease);
        }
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

    /// The Leases that this node must be a candidate for, with duplicates.
    ///
    /// If Services share an address, this includes the Leases of all of them, because Go kube-vip would serve the
    /// address under any one.
    pub fn leases(&self) -> impl Iterator<Item = &LeaseName> {
        let used = self.leases.iter().filter(|(_, state)| state.has_addresses());
        used.map(|(lease, _)| &**lease).chain(self.other_service_leases.values().flatten())
    }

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

    /// The addresses that this node may answer for, with the epoch of their terms.
    pub fn grants(&self) -> &CowMap<IpAddr, u64> {
        &self.address_epochs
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

    /// Applies a claim that the address registry has accepted. The kernel then serves those of the claim's addresses
    /// that are still wanted, and no others of its Lease.
    pub(super) fn commit(&mut self, claim: &Claim) {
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

    /// If other Services share `address`, returns one of their Leases that a legacy agent holds. Such an agent, like Go
    /// kube-vip, serves the address without recording it in the registry.
    pub(super) fn legacy_held_lease_at(&self, address: &IpAddr) -> Option<&LeaseName> {
        self.other_service_leases
            .get(address)?
            .iter()
            .find(|lease| self.other_holder(lease) == Holder::Legacy)
    }

    /// Whether this node may claim `address`, given the Leases of the other Services that share it.
    ///
    /// A legacy agent, such as Go kube-vip, serves the address if it holds any of those Leases. So the claim waits
    /// until this node or its peers hold them all.
    pub(super) fn is_claimable(&self, address: &IpAddr) -> bool {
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

    /// Forgets that this node holds the Lease if its term has ended, and stops serving its addresses at their deadline.
    ///
    /// That deadline belongs to the tenure that the address registry names. After the Lease has been recreated, that
    /// can be an earlier tenure than the current one.
    fn expire_terms(&mut self, lease: &LeaseName) {
        let now = self.now();
        let state = self.state_mut(lease);
        state.tenure.take_if(|tenure| tenure.term.until <= now);
        if state.tenure_in_registry.as_ref().is_some_and(|tenure| tenure.term.until <= now) {
            log_failure(self.revoke_all(lease));
        }
    }

    /// Stops answering for all addresses of a Lease. If the kernel cannot be updated, the state
    /// stays unchanged.
    fn revoke_all(&mut self, lease: &LeaseName) -> io::Result<()> {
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
    pub(super) fn revoke(&mut self, address: &IpAddr) -> io::Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 7));

    struct OpenFence;

    impl Kernel for OpenFence {
        fn now(&self) -> Duration {
            Duration::ZERO
        }

        fn offer(&mut self, _: &IpAddr, _: Term) -> io::Result<()> {
            Ok(())
        }

        fn withdraw(&mut self, _: &IpAddr) -> io::Result<()> {
            Ok(())
        }
    }

    /// Whether a node answers that has won epoch 3 of a Lease from a peer, and then loses the API server.
    fn answers_after_handover(registry: &str) -> bool {
        let shared = Shared::new(OpenFence, Timing::default());
        let mut ownership = shared.lock();
        let lease = LeaseName::new("kubevip-web", None, "default").unwrap();
        ownership.assign(ADDRESS, Some((&lease, &BTreeSet::new())));
        ownership.state_mut(&lease).may_inherit_addresses = true;

        let term = Term { epoch: 3, until: Duration::from_secs(15) };
        ownership.offer(&lease, "5f3a9c01", term);
        assert!(ownership.grants().is_empty());

        ownership.keep(&lease, "5f3a9c01", term, Some(registry));
        ownership.grants().contains_key(&ADDRESS)
    }

    #[test]
    fn an_unrecorded_holder_inherits_only_from_its_predecessor() {
        assert!(answers_after_handover("default/kubevip-web 5f3a9c01 2 15 10.0.0.7"));
        assert!(answers_after_handover("default/kubevip-web 5f3a9c01 2 15 10.0.0.7 n1/default"));

        assert!(!answers_after_handover("default/kubevip-web 5f3a9c01 1 15 10.0.0.7"));
        assert!(!answers_after_handover("default/kubevip-web 00aa11bb 2 15 10.0.0.7"));
        assert!(!answers_after_handover("default/kubevip-dns 5f3a9c01 2 15 10.0.0.7"));
    }
}

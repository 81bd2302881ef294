//! Records this node's claims in the registry: reads it, checks conflicting claims, and writes with compare-and-swap.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use kube_vip_base::CowMap;
use tracing::{error, warn};

use super::expiry::Expiry;
use super::registry::{Entry, MAX_BYTES, REGISTRY, Registry, single_line_name};
use super::state::{Claim, Kernel, Ownership, Shared};
use crate::lease::{LeaseName, Snapshot, Timing};

/// The API server. All reads are consistent, never served from a cache.
pub trait Api {
    /// The registry's text; empty if it does not exist.
    fn read_registry(&mut self) -> impl Future<Output = Result<String, ApiError>>;

    /// Replaces the registry if it is unchanged since the last read.
    fn write_registry(&mut self, text: String) -> impl Future<Output = Result<(), ApiError>>;

    /// Omits the Leases whose request failed, and has `None` for those that do not exist.
    fn read_leases(&mut self, names: &BTreeSet<LeaseName>) -> impl Future<Output = Leases>;
}

type Leases = BTreeMap<LeaseName, Option<Snapshot>>;

/// Finds agents that record no claims: those of Go kube-vip.
pub trait Legacy {
    /// The Leases under which an agent in another election mode would answer for these addresses.
    fn leases(&self, addresses: &BTreeSet<IpAddr>) -> Vec<(IpAddr, LeaseName)>;

    /// The MAC addresses that answer for these addresses on the link.
    fn probe(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
    ) -> impl Future<Output = BTreeMap<IpAddr, String>>;

    /// Returns the addresses that this node took over from a silent host, and for which another host answers again.
    /// Each comes with that host's MAC address. Every [`Claimer::round`] calls this, so it must not block.
    fn returned(&mut self, _is_granted: impl Fn(&IpAddr) -> bool) -> BTreeMap<IpAddr, String> {
        BTreeMap::new()
    }

    /// Whether legacy agents may be standing by. A Lease that one legacy agent has released could then soon pass to
    /// another.
    fn may_have_standbys(&self) -> bool {
        true
    }

    /// Whether another agent has lost the API server, and may still serve this Lease's addresses without renewing it.
    /// `_duration` is the lease duration.
    fn is_kept(&self, _lease: &LeaseName, _duration: Duration) -> bool {
        false
    }
}

/// A failed request for the registry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// Another node wrote first.
    #[error("the registry has changed")]
    Conflict,
    /// RBAC or admission control refuses the request.
    #[error("{0}")]
    Forbidden(String),
    /// A write may have been applied, or may still be.
    #[error("{0}")]
    Failed(String),
}

/// When the next round is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// After the next change.
    Idle,
    /// Immediately.
    Progress,
    /// After a backoff.
    Blocked,
}

/// Claimed addresses that are neither granted already nor inherited.
#[derive(Default)]
struct NewAddresses {
    /// Found to have no legacy owner.
    found_free: BTreeSet<IpAddr>,
    unchecked: BTreeSet<IpAddr>,
}

/// New addresses leave this much room, so that failovers to nodes with longer names still fit.
const RESERVED_BYTES: usize = 8 * 1024;
/// The interval at which a missing permission is tried again.
const FORBIDDEN_RETRY: Duration = Duration::from_secs(10);

/// Keeps the registry in step with an [`Ownership`].
pub struct Claimer<K, A, L> {
    ownership: Shared<K>,
    api: A,
    legacy_detector: L,
    claimant: String,
    timing: Timing,
    expiry: Expiry,
    /// When addresses were found to have no legacy owner.
    found_free_at: BTreeMap<IpAddr, Duration>,
    /// Addresses given back to another host. No claim to them may be inherited, since that skips the probe.
    yielded: BTreeSet<IpAddr>,
    /// A write may still be in flight, and only a newer one invalidates it.
    is_write_uncertain: bool,
    is_registry_full: bool,
    last_denial: Option<(String, Duration)>,
    obstacle: Option<String>,
}

impl<K: Kernel, A: Api, L: Legacy> Claimer<K, A, L> {
    /// Creates the writer of this node's entries in the address registry. `claimant` identifies
    /// this agent there across restarts. `legacy_detector` detects agents that do not use the registry, such
    /// as Go kube-vip.
    pub fn new(
        ownership: Shared<K>,
        api: A,
        legacy_detector: L,
        claimant: &str,
        timing: Timing,
    ) -> Self {
        Self {
            ownership,
            api,
            legacy_detector,
            claimant: single_line_name(claimant),
            timing,
            expiry: Expiry::default(),
            found_free_at: BTreeMap::new(),
            yielded: BTreeSet::new(),
            is_write_uncertain: false,
            is_registry_full: false,
            // The last RBAC or admission denial, with its time.
            last_denial: None,
            // The message for the operator about an address that cannot be recorded.
            obstacle: None,
        }
    }

    /// A message for the operator: why this node does not answer for an address although it holds
    /// its Lease, or why it may not write the address registry.
    pub fn notice(&self) -> Option<String> {
        if let Some(obstacle) = &self.obstacle {
            return Some(obstacle.clone());
        }

        let (error, _) = self.last_denial.as_ref()?;
        Some(format!(
            "failed to record addresses in Lease {REGISTRY}: {error}; before changing the election mode, \
             apply `kube-vip manifest rbac` and exempt this Lease from admission policies"
        ))
    }

    /// Makes one attempt to record this node's addresses in the cluster's address registry, which it must do before it
    /// answers for them. The outcome tells the caller how soon to try again. Sends no request while everything is
    /// recorded.
    pub async fn round(&mut self) -> Outcome {
        // The steps below set `self.obstacle` to a message if something keeps an address from being recorded.
        self.obstacle = None;
        // A host that had fallen silent may be back, and answer for addresses that this node has taken over.
        self.yield_to_returned_hosts();
        let has_work = self.refresh_and_find_work();
        if !has_work {
            // An address that is still unrecorded has to wait for another Lease, so try again after a backoff.
            return if self.has_unrecorded_addresses() { Outcome::Blocked } else { Outcome::Idle };
        }

        self.forget_old_observations();
        let unchecked_addresses = match self.update_registry().await {
            Ok(addresses) => addresses,
            Err(error) => {
                self.handle_registry_error(&error);
                return Outcome::Blocked;
            }
        };

        // Probe whether a host outside the registry uses the new addresses. The next round records the free ones, so it
        // is due at once unless there are none and something is in the way.
        let has_free_address = self.check_new_addresses(&unchecked_addresses).await;
        if has_free_address || self.obstacle.is_none() {
            Outcome::Progress
        } else {
            Outcome::Blocked
        }
    }

    /// Forgets the reads of Leases, and the checks for other hosts at an address, that are too old to rely on.
    fn forget_old_observations(&mut self) {
        let now = self.now();
        self.expiry.prune(now);
        self.found_free_at.retain(|_, found_free_at| now < *found_free_at + self.timing.lease);
    }

    /// Handles a failed update of the address registry. If addresses are waiting for it, the error is reported in
    /// `self.obstacle`, except for a conflict with another node's write.
    fn handle_registry_error(&mut self, error: &ApiError) {
        // The registry's content is unknown, so the next round must read it again.
        self.ownership.lock().is_registry_outdated = true;
        if *error != ApiError::Conflict && self.has_unrecorded_addresses() {
            self.obstacle =
                Some(format!("failed to record addresses in Lease {REGISTRY}: {error}"));
        }
    }

    fn has_unrecorded_addresses(&self) -> bool {
        self.ownership.lock().unrecorded_addresses().next().is_some()
    }

    /// Stops serving the addresses for which a formerly silent host answers again. They are remembered in `yielded`, so
    /// that this node probes the link before it claims them again.
    fn yield_to_returned_hosts(&mut self) {
        let grants = self.ownership.lock().grants().clone();
        let is_served_here = |address: &IpAddr| grants.contains_key(address);
        let answered_elsewhere = self.legacy_detector.returned(is_served_here);

        let mut ownership = self.ownership.lock();
        // Forget the addresses that this node has regained, or that no Service uses any more.
        self.yielded.retain(|address| {
            !grants.contains_key(address) && ownership.assignments().contains_key(address)
        });

        for (address, mac) in answered_elsewhere {
            warn!(%address, %mac, "releasing the VIP, because another host answers for it again");
            if let Err(error) = ownership.revoke(&address) {
                error!(%address, %error, "failed to update the fence");
            }
            self.yielded.insert(address);
        }
    }

    /// Stops answering for the addresses that this node has lost, and returns whether the address registry must be read
    /// and updated. Sets `self.obstacle` if an address is left to an agent that does not use the registry.
    fn refresh_and_find_work(&mut self) -> bool {
        let mut ownership = self.ownership.lock();
        // This withdraws the lost addresses from the kernel.
        ownership.refresh();

        self.obstacle = describe_address_left_to_legacy_agent(&ownership);

        // The last write may have failed, or the registry may list addresses that this node has given up.
        if self.is_write_uncertain || ownership.is_registry_outdated {
            return true;
        }

        // An address needs a new entry if this node may claim it, or already serves it under a Lease that it has
        // reacquired.
        let has_recordable_address = ownership.unrecorded_addresses().any(|address| {
            ownership.grants().contains_key(address) || ownership.is_claimable(address)
        });
        if has_recordable_address {
            return true;
        }

        // A request that was denied is retried periodically.
        let Some((_, forbidden_at)) = &self.last_denial else { return false };
        *forbidden_at + FORBIDDEN_RETRY <= ownership.now()
    }

    /// Updates this node's entries in the address registry, and then lets the kernel answer for the recorded addresses.
    /// Addresses that another node still claims are left out.
    ///
    /// Also left out, and returned, are new addresses that must first be checked for a legacy owner: an agent that does
    /// not use the registry, such as Go kube-vip.
    async fn update_registry(&mut self) -> Result<BTreeSet<IpAddr>, ApiError> {
        let response = self.api.read_registry().await;
        let mut registry = Registry::parse(&self.tolerate_denial(response)?);
        let recorded_entries = self.own_entries(&registry);

        // Collect the claims only after the read. If this node holds a Lease now, any other holder in the text just
        // read is an earlier one, and has stopped.
        let (mut claims, grants) = {
            let mut ownership = self.ownership.lock();
            ownership.refresh();
            ownership.is_registry_outdated = false;
            (ownership.claims(), ownership.grants().clone())
        };

        // Free the entries whose owners are gone, and reduce the claims to the addresses that this node may have.
        self.release_ended_entries(&mut registry, &claims).await;
        self.drop_yielded_from_released_entries(&mut registry);
        self.drop_taken_addresses(&registry, &mut claims);
        let new_addresses = self.drop_unchecked_addresses(&registry, &grants, &mut claims);
        // Build the new text of the registry, and write it if necessary.
        let new_text = self.fit_into_registry(&registry, &new_addresses.found_free, &mut claims);

        if self.must_write(&claims, recorded_entries) {
            self.write_registry(new_text).await?;
        } else {
            // No write is needed, so an earlier denial no longer matters.
            self.last_denial = None;
        }

        // A check for other owners counts for one update only.
        self.found_free_at.clear();
        self.grant(&claims);
        Ok(new_addresses.unchecked)
    }

    /// The registry's entries that this agent has written and not released.
    fn own_entries(&self, registry: &Registry) -> Vec<Entry> {
        let entries = registry.entries.iter();
        entries.filter(|entry| entry.claimant.as_ref() == Some(&self.claimant)).cloned().collect()
    }

    /// Whether the address registry must be written: if `claims` differ from this agent's `recorded_entries`, if it has
    /// acquired a Lease since it last wrote, or if an earlier write may still be in flight.
    fn must_write(&self, claims: &[Claim], recorded_entries: Vec<Entry>) -> bool {
        let has_new_tenure =
            claims.iter().any(|claim| !claim.is_recorded && !claim.addresses.is_empty());
        self.is_write_uncertain || has_new_tenure || !self.to_entries(claims).eq(recorded_entries)
    }

    /// Replaces the address registry with `text`, and notes whether the outcome is unknown. A denial by RBAC or
    /// admission control counts as success, because Go kube-vip's permissions do not cover the registry.
    async fn write_registry(&mut self, text: String) -> Result<(), ApiError> {
        let result = self.api.write_registry(text).await;
        self.is_write_uncertain = matches!(result, Err(ApiError::Failed(_)));
        // `tolerate_denial` sets this again if this write was denied too.
        self.last_denial = None;
        self.tolerate_denial(result)
    }

    /// Removes the `yielded` addresses, which this node has given back to another host, from the registry's released
    /// entries.
    ///
    /// A Lease's next holder serves the addresses in such an entry without probing the link. This node would thus take
    /// them back unchecked.
    fn drop_yielded_from_released_entries(&self, registry: &mut Registry) {
        for entry in registry.entries.iter_mut().filter(|entry| entry.claimant.is_none()) {
            entry.addresses.retain(|address| !self.yielded.contains(address));
        }
    }

    /// Lets the kernel answer for the addresses in `claims`, which the address registry has
    /// accepted.
    fn grant(&self, claims: &[Claim]) {
        let mut ownership = self.ownership.lock();
        ownership.refresh();
        for claim in claims {
            ownership.commit(claim);
        }
    }

    /// Removes from `claims` the new addresses that have not been checked for an owner outside the registry, such as Go
    /// kube-vip. An address is new unless this node answers for it already or inherits it from the Lease's previous
    /// holder. Returns the new addresses, divided into those found free and the unchecked ones.
    fn drop_unchecked_addresses(
        &self,
        registry: &Registry,
        grants: &CowMap<IpAddr, u64>,
        claims: &mut [Claim],
    ) -> NewAddresses {
        let mut new = NewAddresses::default();
        for claim in claims {
            let predecessors: Vec<_> =
                registry.entries.iter().filter(|entry| is_from_predecessor(entry, claim)).collect();

            claim.addresses.retain(|address| {
                let is_known = grants.contains_key(address)
                    || predecessors.iter().any(|entry| entry.addresses.contains(address));
                if is_known {
                    true
                } else if self.found_free_at.contains_key(address) {
                    new.found_free.insert(*address);
                    true
                } else {
                    new.unchecked.insert(*address);
                    false
                }
            });
        }
        new
    }

    /// Returns the text of the address registry with `claims` added. If the `new` addresses would
    /// make it too long, they are removed from `claims`, and the problem is reported in `self.obstacle`.
    fn fit_into_registry(
        &mut self,
        registry: &Registry,
        new: &BTreeSet<IpAddr>,
        claims: &mut [Claim],
    ) -> String {
        let text = self.next_revision(registry, claims).to_string();
        self.is_registry_full = !new.is_empty() && text.len() > MAX_BYTES - RESERVED_BYTES;
        if !self.is_registry_full {
            return text;
        }

        self.obstacle = Some(format!(
            "no room for {} more addresses in Lease {REGISTRY}; use svc_leases instead of svc_election, or \
             adjacent addresses",
            new.len()
        ));
        remove_addresses(claims, new);
        self.next_revision(registry, claims).to_string()
    }

    /// Turns a denied request for the address registry into a success with a default value, and
    /// remembers the error for the operator.
    ///
    /// Go kube-vip's RBAC rules do not cover the registry, and changing only the image
    /// must keep working. The same goes for admission policies that allow only known Leases.
    fn tolerate_denial<T: Default>(&mut self, result: Result<T, ApiError>) -> Result<T, ApiError> {
        let Err(ApiError::Forbidden(error)) = result else { return result };
        self.last_denial = Some((error, self.now()));
        Ok(T::default())
    }

    /// Marks entries of this copy of the address registry as released, by clearing their claimant.
    ///
    /// This agent's own entries are always released, because `claims` replace them. Another node's entry is released if
    /// that node has lost its Lease, which is looked up only for entries that are in the way.
    async fn release_ended_entries(&mut self, registry: &mut Registry, claims: &[Claim]) {
        let held_uids: BTreeMap<_, _> =
            claims.iter().map(|claim| (&claim.lease, &claim.tenure.uid)).collect();
        let wanted = claimed_addresses(claims);

        let mut blocking_entries = Vec::new();
        for entry in registry.entries.iter_mut().filter(|entry| entry.claimant.is_some()) {
            let is_own_entry = entry.claimant.as_ref() == Some(&self.claimant);
            // If this node holds the entry's Lease, the node that wrote the entry has lost it.
            let holds_its_lease = held_uids.get(&entry.lease) == Some(&&entry.uid);
            if is_own_entry || holds_its_lease {
                entry.claimant = None;
            } else if self.is_registry_full || !entry.addresses.is_disjoint(&wanted) {
                // The entry has a wanted address, or takes up room in a full registry.
                blocking_entries.push(entry);
            }
        }

        self.release_if_lease_lost(blocking_entries).await;
    }

    /// Reads the Leases of other nodes' registry `entries`, and clears the claimant of each entry whose node has lost
    /// its Lease. An entry stays if its Lease could not be read.
    async fn release_if_lease_lost(&mut self, entries: Vec<&mut Entry>) {
        let names = entries.iter().map(|entry| entry.lease.clone()).collect();
        // `read_period` lasts from before the request until after the response.
        let (leases, read_period) = self.read_leases(names).await;

        for entry in entries {
            let Some(lease) = leases.get(&entry.lease) else { continue };
            let has_ended = self.expiry.has_ended(entry, lease.as_ref(), &read_period);
            // An agent without the API server cannot renew its Lease, but may still be keeping the addresses.
            if has_ended && !self.legacy_detector.is_kept(&entry.lease, self.timing.lease) {
                entry.claimant = None;
            }
        }
    }

    /// Removes the addresses from `claims` that another node still claims in the address registry. The first of them is
    /// reported in `self.obstacle`, unless that is set already.
    fn drop_taken_addresses(&mut self, registry: &Registry, claims: &mut [Claim]) {
        let wanted = claimed_addresses(claims);
        let mut taken = BTreeSet::new();
        for Entry { lease, addresses, claimant, .. } in &registry.entries {
            let Some(claimant) = claimant else { continue };
            for address in addresses.intersection(&wanted) {
                taken.insert(*address);
                self.obstacle.get_or_insert_with(|| {
                    format!("waiting for {claimant} to release {address}, which it claims under Lease {lease}")
                });
            }
        }

        remove_addresses(claims, &taken);
    }

    /// Builds the next revision of the address registry, with an entry for each of `claims`. This node's earlier
    /// entries in `registry` must already be released, that is, have no claimant.
    ///
    /// Released entries keep only the addresses that the next holder of their Lease may inherit: those that are still
    /// assigned to that Lease, and that this node does not claim.
    fn next_revision(&self, registry: &Registry, claims: &[Claim]) -> Registry {
        let claimed = claimed_addresses(claims);
        let assignments = self.ownership.lock().assignments().clone();
        let mut entries = registry.entries.clone();

        // An agent that has just started may not have listed the Services yet, and so must not prune any address.
        let is_starting = assignments.is_empty() && claims.is_empty();
        if !is_starting {
            let released = entries.iter_mut().filter(|entry| entry.claimant.is_none());
            for Entry { lease, addresses, .. } in released {
                addresses.retain(|address| {
                    let is_still_assigned =
                        assignments.get(address).is_some_and(|assigned| **assigned == *lease);
                    is_still_assigned && !claimed.contains(address)
                });
            }
        }

        entries.retain(|entry| !entry.addresses.is_empty());
        entries.extend(self.to_entries(claims));
        Registry { revision: registry.revision.wrapping_add(1), entries }
    }

    /// Converts this node's claims into entries of the address registry, skipping those without
    /// addresses.
    fn to_entries(&self, claims: &[Claim]) -> impl Iterator<Item = Entry> {
        claims.iter().filter(|claim| !claim.addresses.is_empty()).map(|claim| Entry {
            lease: claim.lease.clone(),
            uid: claim.tenure.uid.clone(),
            epoch: claim.tenure.term.epoch,
            seconds: self.timing.lease.as_secs(),
            addresses: claim.addresses.clone(),
            claimant: Some(self.claimant.clone()),
        })
    }

    /// Checks whether new `addresses` are in use by a host that does not record them in the address registry, such as
    /// Go kube-vip: first by its Leases, and then by probing the link.
    ///
    /// Stores the free ones in `self.found_free_at`, and describes a used one in `self.obstacle`. Returns whether an
    /// address can be recorded next: one must be free, and the registry must have room.
    async fn check_new_addresses(&mut self, addresses: &BTreeSet<IpAddr>) -> bool {
        if addresses.is_empty() {
            return false;
        }

        let mut free = self.addresses_without_legacy_lease(addresses).await;
        if free.is_empty() {
            return false;
        }

        for (address, mac) in self.legacy_detector.probe(&free).await {
            free.remove(&address);
            self.obstacle.get_or_insert_with(|| {
                format!(
                    "{address} is in use: {mac} answers for it; remove the address from that host"
                )
            });
        }

        let now = self.now();
        self.found_free_at.extend(free.iter().map(|address| (*address, now)));
        !free.is_empty() && !self.is_registry_full
    }

    /// Returns those `addresses` that no legacy agent, such as Go kube-vip, may be serving. It reads the Leases that
    /// such an agent would hold for them. If `self.obstacle` is empty, it is set to describe the first address that is
    /// left out.
    async fn addresses_without_legacy_lease(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
    ) -> BTreeSet<IpAddr> {
        let legacy_leases = self.legacy_detector.leases(addresses);
        let names = legacy_leases.iter().map(|(_, name)| name.clone()).collect();
        // `read_period` lasts from before the request until after the response. It is needed to judge expiry.
        let (leases, read_period) = self.read_leases(names).await;

        let mut free = addresses.clone();
        for (address, name) in &legacy_leases {
            if let Some(obstacle) = self.legacy_obstacle(address, name, &leases, &read_period) {
                free.remove(address);
                self.obstacle.get_or_insert(obstacle);
            }
        }
        free
    }

    /// If an agent that does not use the address registry may still answer for `address` under the
    /// Lease `name`, returns a message that says so. `leases` were read during `read_period`.
    fn legacy_obstacle(
        &mut self,
        address: &IpAddr,
        name: &LeaseName,
        leases: &Leases,
        read_period: &Range<Duration>,
    ) -> Option<String> {
        let Some(lease) = leases.get(name) else {
            return Some(format!("failed to read Lease {name}, which may cover {address}"));
        };
        // A Lease that does not exist covers nothing.
        let lease = lease.as_ref()?;

        // A released Lease is harmless if no legacy agent is standing by to take it.
        let is_abandoned =
            lease.record.holder.is_empty() && !self.legacy_detector.may_have_standbys();
        if is_abandoned || !self.expiry.is_in_legacy_use(name, lease, &self.timing, read_period) {
            return None;
        }
        Some(format!(
            "waiting for older agents to release {address}, which their Lease {name} may cover; finish the \
             update, or set another svc_leasename if they are a separate installation"
        ))
    }

    /// Reads the Leases, and also returns the period from before the request until after the
    /// response.
    async fn read_leases(&mut self, names: BTreeSet<LeaseName>) -> (Leases, Range<Duration>) {
        let sent = self.now();
        let leases =
            if names.is_empty() { Leases::new() } else { self.api.read_leases(&names).await };
        (leases, sent..self.now())
    }

    fn now(&self) -> Duration {
        self.ownership.lock().now()
    }
}

/// A message about the first address that this node cannot record, because an agent that does not use the address
/// registry holds the Lease of another Service at that address.
fn describe_address_left_to_legacy_agent<K: Kernel>(ownership: &Ownership<K>) -> Option<String> {
    for address in ownership.unrecorded_addresses() {
        if let Some(lease) = ownership.legacy_held_lease_at(address) {
            return Some(format!(
                "{address} is left to the older agent that holds Lease {lease} of a Service at the same address"
            ));
        }
    }
    None
}

fn claimed_addresses(claims: &[Claim]) -> BTreeSet<IpAddr> {
    claims.iter().flat_map(|claim| &claim.addresses).copied().collect()
}

fn remove_addresses(claims: &mut [Claim], unwanted: &BTreeSet<IpAddr>) {
    for claim in claims {
        claim.addresses.retain(|address| !unwanted.contains(address));
    }
}

/// Whether `claim` may take over the addresses of the registry's `entry` without probing for other owners, as in an
/// ordinary failover.
///
/// The Lease's entries must be known to be recent (`may_inherit_addresses`). The entry must also be for the same Lease
/// object, and from the same or the previous epoch (`leaseTransitions`).
pub(super) fn is_from_predecessor(entry: &Entry, claim: &Claim) -> bool {
    claim.may_inherit_addresses
        && entry.uid == claim.tenure.uid
        && entry.lease == claim.lease
        && claim.tenure.term.epoch.wrapping_sub(entry.epoch) <= 1
}

//! The fence: writes each VIP's ownership deadline into the kernel, which enforces it.
//!
//! The election repeatedly *offers* terms. The driver activates their grant with `take_up` once the data plane is
//! ready. From then on each offer is written immediately, bypassing the main loop. After `give_up`, offers have no
//! effect.
//!
//! A killed agent's lease ends when its successor starts, because the new process does not know what the old one
//! was granted.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::io;
use std::iter::Peekable;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use aya::maps::{Array, MapData, MapError};
use kube_vip_common::lease::{LEASES, Lease};
use parking_lot::Mutex;

use super::ebpf::sys::{read_batches, update_batch};
use super::nftables::{NftFence, TunnelFence};
use crate::linux::boot_time;
use crate::linux::memory::pack;

/// From this many leases on, reading the whole map is faster than a system call for each.
const BATCH_THRESHOLD: usize = 1000;

/// A shared handle to the kernel-enforced VIP leases.
#[derive(Clone)]
pub struct Fence {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    lease_store: Leases,
    /// The VIPs with an offer or an active grant.
    states: BTreeMap<IpAddr, LeaseState>,
    /// The map's content, once it is written in batches. Reading it would cost more than a renewal.
    cached_leases: Vec<Lease>,
    /// The lease indices known to have ended, which need no further map lookup.
    known_ended_indices: BTreeSet<u32>,
    /// The VIPs whose active grant has been withdrawn.
    withdrawn: BTreeSet<IpAddr>,
    /// The WireGuard fence, which receives a copy of each term.
    tunnels: Option<TunnelFence>,
    /// Rules with a copy of each lease, for programs that would vanish with a killed agent.
    backup_fence: Option<NftFence>,
    /// No lease outlasts this time, which an exiting agent sets.
    max_deadline: u64,
}

/// The kernel's store of lease deadlines.
enum Leases {
    /// The eBPF map `LEASES`.
    Map {
        array: Array<MapData, Lease>,
        /// A second descriptor of the map, for batches.
        batch_fd: OwnedFd,
    },
    /// nftables rules.
    Rules(NftFence),
    /// Deadlines are not enforced.
    None,
}

#[derive(Default)]
struct LeaseState {
    offered_term: Option<Term>,
    active_grant: Option<ActiveGrant>,
}

/// A grant that the driver has activated with [`Fence::take_up`].
#[derive(Clone, Copy, PartialEq, Eq)]
struct ActiveGrant {
    /// The lease index.
    index: u32,
    epoch: u64,
}

/// Lease renewals that are written to the eBPF map in one system call.
#[derive(Default)]
struct RenewalBatch {
    indices: Vec<u32>,
    /// The new value for each of `indices`.
    leases: Vec<Lease>,
    /// The terms of VIPs that are new or out of order, which must be offered one by one.
    unmatched_terms: Vec<(IpAddr, Term)>,
}

/// A period of VIP ownership that the election offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    /// Identifies the grant.
    pub epoch: u64,
    /// The deadline in nanoseconds since boot ([`boot_time`]); `u64::MAX` for none.
    pub until: u64,
}

/// A lease could not be written.
#[derive(Debug, thiserror::Error)]
#[error("failed to write lease {index}")]
pub struct FenceError {
    pub index: u32,
    pub source: LeaseError,
}

/// The cause of a failed lease update.
#[derive(Debug, thiserror::Error)]
pub enum LeaseError {
    /// Accessing the `LEASES` map failed.
    #[error(transparent)]
    Map(#[from] MapError),
    /// Updating the nftables rules failed.
    #[error(transparent)]
    Rules(#[from] io::Error),
}

impl Fence {
    /// Creates a fence that writes each VIP's ownership deadline to the eBPF map `leases`, where the programs enforce
    /// it. `batch_fd` is a second descriptor of that map, for reading and writing many entries in one system call.
    pub fn new(leases: Array<MapData, Lease>, batch_fd: OwnedFd) -> Self {
        Self::with_leases(Leases::Map { array: leases, batch_fd })
    }

    /// Creates the nftables fence.
    pub(super) fn from_nftables(nft_fence: NftFence) -> Self {
        Self::with_leases(Leases::Rules(nft_fence))
    }

    /// Creates a fence that enforces nothing.
    pub fn none() -> Self {
        Self::with_leases(Leases::None)
    }

    fn with_leases(leases: Leases) -> Self {
        Self {
            inner: Arc::new(Mutex::new(Inner {
                lease_store: leases,
                states: BTreeMap::new(),
                cached_leases: Vec::new(),
                known_ended_indices: BTreeSet::new(),
                withdrawn: BTreeSet::new(),
                tunnels: None,
                backup_fence: None,
                max_deadline: u64::MAX,
            })),
        }
    }

    /// Records the election's latest ownership deadline (`term`) for a VIP.
    ///
    /// The deadline is also written to the kernel at once, if [`take_up`](Self::take_up) has activated this host's
    /// ownership for the same epoch.
    pub fn offer(&self, vip: &IpAddr, term: Term) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();
        let term = term.capped_at(inner.max_deadline);
        inner.states.entry(*vip).or_default().offered_term = Some(term);
        inner.renew(vip)
    }

    /// Passes on the election's new ownership deadline (a term) for many VIPs, as [`offer`](Self::offer) does for one.
    /// A VIP's lease in the kernel is renewed only if this host has started it with [`take_up`](Self::take_up).
    ///
    /// Fastest if the VIPs ascend. Returns the first error after trying all.
    pub(crate) fn offer_all(
        &self,
        terms: impl ExactSizeIterator<Item = (IpAddr, Term)>,
    ) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();
        let max_deadline = inner.max_deadline;
        let terms = terms.map(|(vip, term)| (vip, term.capped_at(max_deadline)));

        if !inner.should_batch(terms.len()) {
            // `offer_one_by_one` takes the lock itself.
            drop(inner);
            return self.offer_one_by_one(terms);
        }

        // A renewal needs the lease's present value. A cached copy of the eBPF map saves reading each one.
        inner.fill_lease_cache()?;
        let batch = inner.renew_cached_leases(terms);
        let batch_result = inner.write_batch(&batch);
        drop(inner);

        // The batch leaves out the VIPs that are new or out of order.
        let remainder_result = self.offer_one_by_one(batch.unmatched_terms.into_iter());
        batch_result.and(remainder_result)
    }

    /// Offers the terms one by one. Returns the first error after trying all.
    fn offer_one_by_one(
        &self,
        terms: impl Iterator<Item = (IpAddr, Term)>,
    ) -> Result<(), FenceError> {
        try_all(terms.map(|(vip, term)| self.offer(&vip, term)))
    }

    /// Whether [`end_by`](Self::end_by) can bring the deadlines of all leases forward. That needs them to be only in
    /// the eBPF map, which is written at once. Deadlines in nftables are written later, by another thread.
    pub(crate) fn can_shorten(&self) -> bool {
        let inner = self.inner.lock();
        let has_copies_in_nftables = inner.backup_fence.is_some() || inner.tunnels.is_some();
        inner.lease_store.is_ebpf_map() && !has_copies_in_nftables
    }

    /// Brings the deadline of every lease in the kernel forward to `deadline` (nanoseconds since boot) at the latest,
    /// and caps all later renewals likewise. An exiting agent uses this to bound how long this host still answers for
    /// its VIPs. Fails unless [`can_shorten`](Self::can_shorten).
    pub(crate) fn end_by(&self, deadline: u64) -> io::Result<()> {
        if !self.can_shorten() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let mut inner = self.inner.lock();
        if inner.max_deadline <= deadline {
            return Ok(());
        }

        // Cap the deadlines that the election has offered, from which a lease may yet be started.
        for state in inner.states.values_mut() {
            state.offered_term = state.offered_term.map(|term| term.capped_at(deadline));
        }

        // Shorten the leases that are in the kernel already.
        let indices: Vec<u32> = inner.states.values().filter_map(LeaseState::lease_index).collect();
        for index in indices {
            let lease = inner.lease_store.get(index).map_err(io::Error::other)?;
            let until = lease.until.min(deadline);
            inner.set(index, Lease { until, ..lease }).map_err(io::Error::other)?;
        }

        inner.max_deadline = deadline;
        Ok(())
    }

    /// Ends this host's ownership of a VIP immediately, and forgets the deadline that the election last offered for it.
    pub fn withdraw(&self, vip: &IpAddr) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();
        let Some(state) = inner.states.get_mut(vip) else { return Ok(()) };
        state.offered_term = None;
        let Some(index) = state.lease_index() else {
            // The VIP was never activated, so the kernel has no deadline to end.
            inner.states.remove(vip);
            return Ok(());
        };

        inner.end(index)?;
        // Block the VIP's WireGuard tunnel, if it has one. Without an offered deadline, this call does just that.
        inner.update_tunnel_fence(vip).map_err(|error| lease_error(index, error))?;

        // Forget the VIP only after the writes have succeeded, or a retry would return early and report success.
        inner.states.remove(vip);
        // If the VIP is granted again, the driver must start its lease anew. The nftables driver does that for all VIPs
        // on each update, but the eBPF driver only for changed ones, and so needs this list.
        if inner.lease_store.is_ebpf_map() {
            inner.withdrawn.insert(*vip);
        }
        Ok(())
    }

    /// Ends this host's ownership of these VIPs immediately, as [`withdraw`](Self::withdraw) does for one.
    ///
    /// With nftables, their leases first end in a single transaction. Thousands of separate ones would take many
    /// seconds, during which this host would still answer for the VIPs.
    pub(crate) fn withdraw_all(&self, vips: &[IpAddr]) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();
        let mut indices = Vec::new();
        for vip in vips {
            let Some(state) = inner.states.get_mut(vip) else { continue };
            // Forget the election's deadline, so that nothing writes it to the kernel again once the lock is free.
            state.offered_term = None;
            if let Some(index) = state.lease_index() {
                indices.push(index);
            }
        }
        inner.end_in_one_transaction(&indices)?;
        drop(inner);

        // `withdraw` does the rest: it ends leases in the eBPF map, blocks tunnels, and forgets the VIP. It writes
        // nothing for a lease that has already ended.
        try_all(vips.iter().map(|vip| self.withdraw(vip)))
    }

    /// Returns the VIPs whose ownership was withdrawn since the last call, and clears that list.
    ///
    /// The driver must treat them as changed. The election may have granted one again so quickly that the plan looks
    /// the same, and its lease must then be started anew.
    pub(super) fn take_withdrawn(&self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.inner.lock().withdrawn)
    }

    /// Starts the lease of a VIP that the election has granted to this host. The lease is the deadline in the kernel
    /// until which this host may answer for the VIP.
    ///
    /// The deadline comes from the election's latest [`offer`](Self::offer), and further offers renew it. `epoch`
    /// identifies the grant, and offers for another epoch have no effect. `index` is the VIP's slot in the kernel's
    /// table of leases.
    pub fn take_up(&self, vip: &IpAddr, index: u32, epoch: u64) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();
        let grant = Some(ActiveGrant { index, epoch });
        // If the grant is already active, the eBPF map is up to date. nftables rules are written again, because another
        // program may have flushed them.
        let is_unchanged = inner.states.get(vip).is_some_and(|state| state.active_grant == grant);
        if is_unchanged && inner.lease_store.is_ebpf_map() {
            return Ok(());
        }

        inner.states.entry(*vip).or_default().active_grant = grant;
        let result = inner.renew(vip);
        // After a failure, deactivate the grant again, so that the next call does not return early.
        if result.is_err()
            && let Some(state) = inner.states.get_mut(vip)
        {
            state.active_grant = None;
        }
        result
    }

    /// Ends this host's ownership of a VIP immediately, by ending its lease (the deadline in the kernel) at `index`.
    ///
    /// Unlike [`withdraw`](Self::withdraw), this keeps the election's latest deadline, so that
    /// [`take_up`](Self::take_up) can activate the VIP again. Until then, renewals are not written to the kernel.
    pub fn give_up(&self, vip: &IpAddr, index: u32) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();
        if let Some(state) = inner.states.get_mut(vip) {
            state.active_grant = None;
            // Forget the VIP if there is no such deadline to keep.
            if state.offered_term.is_none() {
                inner.states.remove(vip);
            }
        }

        // End the lease even if it is unknown here, since a previous agent may have written it.
        inner.end(index)?;
        inner.update_tunnel_fence(vip).map_err(|error| lease_error(index, error))
    }

    /// Ends this host's ownership of each VIP, given with its lease index, as [`give_up`](Self::give_up) does for one.
    /// With nftables, all the leases first end in a single transaction, which is much faster.
    pub(super) fn give_up_each(&self, leases: &[(IpAddr, u32)]) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();
        // Deactivate the grants first, so that the election's renewals cannot restart the leases once the lock is free.
        for (vip, _) in leases {
            if let Some(state) = inner.states.get_mut(vip) {
                state.active_grant = None;
            }
        }
        let indices: Vec<u32> = leases.iter().map(|(_, index)| *index).collect();
        inner.end_in_one_transaction(&indices)?;
        drop(inner);

        // `give_up` does the rest: it ends leases in the eBPF map, and blocks tunnels.
        for (vip, index) in leases {
            self.give_up(vip, *index)?;
        }
        Ok(())
    }

    /// Ends this host's ownership of all VIPs immediately, by ending their leases in the kernel.
    ///
    /// # Errors
    ///
    /// Returns the first error after trying all leases.
    pub fn give_up_all(&self) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();
        let mut indices = Vec::new();
        for state in inner.states.values_mut() {
            if let Some(grant) = state.active_grant.take() {
                indices.push(grant.index);
            }
        }

        // The first call is a shortcut for nftables. The second ends whatever is left.
        inner.end_in_one_transaction(&indices)?;
        inner.end_each(indices)
    }

    /// Ends the leases that are left over from a previous agent, so that this host stops answering for VIPs that this
    /// agent has not been granted.
    ///
    /// # Errors
    ///
    /// Returns the first error after trying all leases.
    pub fn end_left(&self) -> Result<(), FenceError> {
        let mut inner = self.inner.lock();

        let now = boot_time();
        let indices: Vec<u32> = match &inner.lease_store {
            Leases::Map { batch_fd, .. } => {
                unexpired_indices(&read_all_leases(batch_fd.as_fd())?, now)
            }
            // Leases are not read back from nftables, so every index is tried.
            Leases::Rules(_) => (0..LEASES as u32).collect(),
            Leases::None => return Ok(()),
        };

        inner.end_each(indices)
    }

    /// Whether this host may announce a VIP: its lease is valid, or deadlines are not enforced.
    pub fn may_announce(&self, vip: &IpAddr) -> bool {
        let is_enforced = match &self.inner.lock().lease_store {
            Leases::Map { .. } => true,
            Leases::Rules(nft_fence) => nft_fence.fence_hook().is_some(),
            Leases::None => false,
        };
        !is_enforced || self.remaining(vip).is_some()
    }

    /// Installs nftables rules that let each VIP's WireGuard tunnel send only while this host owns that VIP. `ports`
    /// has each tunnel's listen port.
    pub(crate) fn fence_tunnels(
        &self,
        instance: &str,
        ports: &BTreeMap<IpAddr, u16>,
    ) -> io::Result<()> {
        // Open the tunnel rules on first use. `configure` only stores the ports, and returns a closure that writes
        // them.
        let write_rules = match &mut self.inner.lock().tunnels {
            Some(tunnels) => tunnels.configure(ports),
            empty_slot => empty_slot.insert(TunnelFence::open(instance)?).configure(ports),
        };
        // Writing may wait for nftables, so it runs without the lock.
        write_rules()?;

        // Give each tunnel the deadline of its VIP's current ownership.
        for vip in ports.keys() {
            self.inner.lock().update_tunnel_fence(vip)?;
        }
        Ok(())
    }

    /// Whether a VIP's tunnel may send now.
    pub(crate) fn is_tunnel_open(&self, vip: &IpAddr) -> bool {
        self.inner.lock().tunnels.as_ref().is_some_and(|tunnels| tunnels.is_open(vip, boot_time()))
    }

    /// Removes the nftables rules that block a VIP's WireGuard tunnel while this host does not own the VIP. The tunnels
    /// must be deleted first.
    pub(crate) fn close_tunnels(&self) -> io::Result<()> {
        let tunnels = self.inner.lock().tunnels.take();
        tunnels.map_or(Ok(()), TunnelFence::close)
    }

    pub(super) fn set_backup_fence(&self, rules: NftFence) {
        self.inner.lock().backup_fence = Some(rules);
    }

    /// The lease index of each VIP with an active grant.
    pub(super) fn granted(&self) -> BTreeMap<IpAddr, u32> {
        let inner = self.inner.lock();
        inner.states.iter().filter_map(|(vip, state)| Some((*vip, state.lease_index()?))).collect()
    }

    /// Releases spare memory after a bulk update.
    pub(super) fn release_spare_memory(&self) {
        let mut inner = self.inner.lock();
        pack(&mut inner.states);
        pack(&mut inner.known_ended_indices);
    }

    /// For how many more nanoseconds the kernel lets this host answer for a VIP. Returns `None` if the VIP has no valid
    /// lease, and `u64::MAX` if its lease has no deadline.
    pub fn remaining(&self, vip: &IpAddr) -> Option<u64> {
        let inner = self.inner.lock();
        let index = inner.states.get(vip)?.lease_index()?;
        let lease = match &inner.lease_store {
            // nftables is written by another thread, and only what the kernel has acknowledged counts.
            Leases::Rules(nft_fence) => nft_fence.written(index),
            leases => leases.get(index).ok()?,
        };

        let now = boot_time();
        match lease.until {
            u64::MAX => Some(u64::MAX),
            until => lease.holds_at(now).then(|| until - now),
        }
    }
}

impl Term {
    fn capped_at(self, deadline: u64) -> Self {
        Self { until: self.until.min(deadline), ..self }
    }
}

impl LeaseState {
    /// The lease index of the active grant.
    fn lease_index(&self) -> Option<u32> {
        self.active_grant.map(|grant| grant.index)
    }

    /// Returns the VIP's lease index, and its latest term: the ownership deadline from the election.
    ///
    /// Returns `None` unless this host has activated the VIP for that term's epoch.
    fn active_term(&self) -> Option<(u32, Term)> {
        let term = self.offered_term?;
        let ActiveGrant { index, epoch } = self.active_grant?;
        (term.epoch == epoch).then_some((index, term))
    }
}

impl Inner {
    /// Whether to renew `lease_count` leases in one system call. That works only for the eBPF map, and pays off only
    /// for many leases. It is ruled out with WireGuard tunnels, because a batch does not update their deadlines.
    fn should_batch(&self, lease_count: usize) -> bool {
        self.lease_store.is_ebpf_map() && lease_count >= BATCH_THRESHOLD && self.tunnels.is_none()
    }

    /// Reads the eBPF map into `cached_leases`, unless that has been done. A renewal keeps the lease's start time, and
    /// so needs its present value.
    fn fill_lease_cache(&mut self) -> Result<(), FenceError> {
        if let Leases::Map { batch_fd, .. } = &self.lease_store
            && self.cached_leases.is_empty()
        {
            self.cached_leases = read_all_leases(batch_fd.as_fd())?;
        }
        Ok(())
    }

    /// Records the election's new ownership deadline (a term) for each VIP. For the VIPs that this host has activated,
    /// it also renews the lease in the cache of the eBPF map and in the backup nftables rules.
    ///
    /// Returns these renewals, which the caller must write to the map itself. The terms of VIPs that are unknown or out
    /// of order are not recorded, but returned in `unmatched_terms`.
    fn renew_cached_leases(&mut self, terms: impl Iterator<Item = (IpAddr, Term)>) -> RenewalBatch {
        let now = boot_time();
        let mut batch = RenewalBatch::default();

        // The states are sorted by VIP, and the terms usually are too, so one walk finds each state without a lookup.
        let mut remaining_states = self.states.iter_mut().peekable();
        for (vip, term) in terms {
            let Some(state) = advance_to(&mut remaining_states, vip) else {
                batch.unmatched_terms.push((vip, term));
                continue;
            };
            state.offered_term = Some(term);

            // Skip the VIP unless this host has activated it for the term's epoch.
            let Some((index, _)) = state.active_term() else { continue };
            let Some(lease) = self.cached_leases.get_mut(index as usize) else { continue };
            *lease = renewed(*lease, term, now);
            // The lease is valid again, so a later attempt to end it must not be skipped.
            self.known_ended_indices.remove(&index);
            if let Some(backup_fence) = &self.backup_fence {
                backup_fence.queue(index, *lease);
            }

            batch.indices.push(index);
            batch.leases.push(*lease);
        }
        batch
    }

    /// Writes renewed leases to the eBPF map in one system call.
    fn write_batch(&mut self, batch: &RenewalBatch) -> Result<(), FenceError> {
        let Leases::Map { batch_fd, .. } = &self.lease_store else { return Ok(()) };
        if let Err(error) = update_batch(batch_fd.as_fd(), "LEASES", &batch.indices, &batch.leases)
        {
            // The batch may be partly applied, so the next one must read the map again.
            self.cached_leases.clear();
            let first_index = batch.indices.first().copied().unwrap_or_default();
            return Err(lease_error(first_index, error.source));
        }
        Ok(())
    }

    /// Writes the election's latest ownership deadline for a VIP to its lease in the kernel.
    ///
    /// Does nothing unless [`Fence::take_up`] has activated the VIP, for the epoch to which that deadline belongs.
    fn renew(&mut self, vip: &IpAddr) -> Result<(), FenceError> {
        let Some((index, term)) = self.states.get(vip).and_then(LeaseState::active_term) else {
            return Ok(());
        };
        let lease = renewed(self.lease_store.get(index)?, term, boot_time());
        // The lease is valid again, so a later attempt to end it must not be skipped.
        self.known_ended_indices.remove(&index);
        // If the VIP has a WireGuard tunnel, that gets the same deadline. On failure it keeps its earlier one, and the
        // thread that writes nftables logs the error.
        let _ = self.update_tunnel_fence(vip);
        self.set(index, lease)
    }

    /// Writes a lease to the kernel, and to its copies in the backup nftables rules and in the cache of the eBPF map.
    fn set(&mut self, index: u32, lease: Lease) -> Result<(), FenceError> {
        if let Some(rules) = &self.backup_fence {
            rules.queue(index, lease);
        }
        self.lease_store.set(index, lease)?;
        if let Some(copy) = self.cached_leases.get_mut(index as usize) {
            *copy = lease;
        }
        Ok(())
    }

    /// Lets a VIP's WireGuard tunnel, if it has one, send until this host's ownership of the VIP ends. Without an
    /// active grant, the deadline 0 blocks the tunnel.
    fn update_tunnel_fence(&self, vip: &IpAddr) -> io::Result<()> {
        let Some(tunnels) = &self.tunnels else { return Ok(()) };
        let active = self.states.get(vip).and_then(LeaseState::active_term);
        let until = active.map_or(0, |(_, term)| term.until);
        tunnels.set(vip, Lease { until, ..Lease::default() })
    }

    /// If the leases are nftables rules, ends all of these in one transaction, which is much faster than one for each.
    ///
    /// This is only a shortcut: the caller must still [`end`](Self::end) each lease. So it does nothing for the eBPF
    /// map, or for a single lease.
    fn end_in_one_transaction(&self, indices: &[u32]) -> Result<(), FenceError> {
        match (&self.lease_store, indices) {
            (Leases::Rules(rules), [first, _, ..]) => {
                rules.end_all(indices).map_err(|error| lease_error(*first, error))
            }
            _ => Ok(()),
        }
    }

    /// Returns the first error after trying all leases.
    fn end_each(&mut self, indices: Vec<u32>) -> Result<(), FenceError> {
        try_all(indices.into_iter().map(|index| self.end(index)))
    }

    /// Stops this host from answering for a VIP, by setting the deadline of its lease in the kernel to the present
    /// unless that has passed already. The lease's start time is preserved.
    fn end(&mut self, index: u32) -> Result<(), FenceError> {
        // Save the system call if this lease is known to have ended.
        if self.lease_store.is_ebpf_map() && self.known_ended_indices.contains(&index) {
            return Ok(());
        }

        let old = self.lease_store.get(index)?;
        let now = boot_time();
        if old.until > now {
            self.set(index, Lease { until: now, ..old })?;
        }
        self.known_ended_indices.insert(index);
        Ok(())
    }
}

impl Leases {
    fn is_ebpf_map(&self) -> bool {
        matches!(self, Self::Map { .. })
    }

    fn get(&self, index: u32) -> Result<Lease, FenceError> {
        match self {
            Self::Map { array, .. } => {
                array.get(&index, 0).map_err(|error| lease_error(index, error))
            }
            Self::Rules(nft_fence) => Ok(nft_fence.latest(index)),
            Self::None => Ok(Lease::default()),
        }
    }

    /// Writes the lease at `index` to whichever enforces it: the eBPF map or the nftables rules.
    fn set(&mut self, index: u32, lease: Lease) -> Result<(), FenceError> {
        match self {
            Self::Map { array, .. } => {
                array.set(index, &lease, 0).map_err(|error| lease_error(index, error))
            }
            // A valid lease is only queued, so that many share a transaction; the driver waits for all of them
            // afterwards.
            Self::Rules(nft_fence) if lease.holds_at(boot_time()) => {
                nft_fence.queue(index, lease);
                Ok(())
            }
            // The end of a lease must be in the kernel before another host takes the VIP, so this waits.
            Self::Rules(nft_fence) => {
                nft_fence.set(index, lease).map_err(|error| lease_error(index, error))
            }
            Self::None => Ok(()),
        }
    }
}

/// Skips the states of lower addresses, and returns that of `vip` if it comes next.
fn advance_to<'a>(
    states: &mut Peekable<btree_map::IterMut<'a, IpAddr, LeaseState>>,
    vip: IpAddr,
) -> Option<&'a mut LeaseState> {
    while states.next_if(|(address, _)| **address < vip).is_some() {}
    let (_, state) = states.next_if(|(address, _)| **address == vip)?;
    Some(state)
}

/// Runs all `attempts`, even after a failure, and returns the first error.
fn try_all(attempts: impl Iterator<Item = Result<(), FenceError>>) -> Result<(), FenceError> {
    attempts.fold(Ok(()), Result::and)
}

/// The lease that results from renewing `old` with the deadline in `term`. It keeps its start time if it belongs to the
/// same grant (epoch) and has not expired.
fn renewed(old: Lease, term: Term, now: u64) -> Lease {
    let since = if old.epoch == term.epoch && old.holds_at(now) { old.since } else { now };
    Lease { since, until: term.until, epoch: term.epoch }
}

/// Reads all leases from the eBPF map, in the order of their indices.
fn read_all_leases(map: BorrowedFd<'_>) -> Result<Vec<Lease>, FenceError> {
    /// The error type needs a lease index, although a failure concerns the whole map.
    const PLACEHOLDER_INDEX: u32 = 0;

    let mut all = Vec::with_capacity(LEASES);
    read_batches(map, "LEASES", |_: &[u32], leases: &[Lease]| all.extend(leases))
        .map_err(|error| lease_error(PLACEHOLDER_INDEX, error.source))?;
    Ok(all)
}

fn unexpired_indices(leases: &[Lease], now: u64) -> Vec<u32> {
    let unexpired = (0..).zip(leases).filter(|(_, lease)| lease.until > now);
    unexpired.map(|(index, _)| index).collect()
}

fn lease_error(index: u32, source: impl Into<LeaseError>) -> FenceError {
    FenceError { index, source: source.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vip_without_offer_and_grant_is_forgotten() -> Result<(), FenceError> {
        let fence = Fence::none();
        let vip = IpAddr::from([192, 0, 2, 1]);
        let term = Term { epoch: 1, until: u64::MAX };

        fence.offer(&vip, term)?;
        fence.take_up(&vip, 0, 1)?;
        fence.give_up(&vip, 0)?;
        assert_eq!(fence.inner.lock().states[&vip].offered_term, Some(term));
        fence.withdraw(&vip)?;
        assert!(fence.inner.lock().states.is_empty());

        fence.take_up(&vip, 0, 1)?;
        fence.withdraw(&vip)?;
        assert!(fence.inner.lock().states.is_empty());

        fence.take_up(&vip, 0, 1)?;
        fence.give_up(&vip, 0)?;
        assert!(fence.inner.lock().states.is_empty());
        Ok(())
    }
}

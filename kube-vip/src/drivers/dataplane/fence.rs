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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aya::maps::{Array, MapData, MapError};
use kube_vip_common::lease::{LEASES, Lease};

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
    leases: Leases,
    /// The VIPs with an offer or an active grant.
    known: BTreeMap<IpAddr, LeaseState>,
    /// The map's content, once it is written in batches. Reading it would cost more than a renewal.
    map_copy: Vec<Lease>,
    /// The lease indices known to have ended, which need no further map lookup.
    ended: BTreeSet<u32>,
    /// The VIPs whose active grant has been withdrawn.
    withdrawn: BTreeSet<IpAddr>,
    /// The WireGuard fence, which receives a copy of each term.
    tunnels: Option<TunnelFence>,
    /// Rules with a copy of each lease, for programs that would vanish with a killed agent.
    backstop: Option<NftFence>,
    /// No lease outlasts this time, which an exiting agent sets.
    last_deadline: u64,
}

/// The kernel's store of lease deadlines.
enum Leases {
    /// The eBPF map `LEASES`, with a second descriptor for batches.
    Map(Array<MapData, Lease>, OwnedFd),
    /// nftables rules.
    Rules(NftFence),
    /// Deadlines are not enforced.
    None,
}

#[derive(Default)]
struct LeaseState {
    offered: Option<Term>,
    active_grant: Option<ActiveGrant>,
}

/// A grant that the driver has activated with [`Fence::take_up`].
#[derive(Clone, Copy, PartialEq, Eq)]
struct ActiveGrant {
    /// The lease index.
    index: u32,
    epoch: u64,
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
    /// Creates the eBPF fence. `batch_fd` is a second descriptor of `leases`.
    pub fn new(leases: Array<MapData, Lease>, batch_fd: OwnedFd) -> Self {
        Self::with_leases(Leases::Map(leases, batch_fd))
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
                leases,
                known: BTreeMap::new(),
                map_copy: Vec::new(),
                ended: BTreeSet::new(),
                withdrawn: BTreeSet::new(),
                tunnels: None,
                backstop: None,
                last_deadline: u64::MAX,
            })),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Offers a term, which takes effect immediately if its grant is active.
    pub fn offer(&self, vip: &IpAddr, term: Term) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let term = term.ending_by(inner.last_deadline);
        inner.known.entry(*vip).or_default().offered = Some(term);
        inner.write(vip)
    }

    /// Like [`offer`](Self::offer) for each VIP, and fastest in ascending order. Returns the first error after trying all.
    pub(crate) fn offer_all(
        &self,
        terms: impl ExactSizeIterator<Item = (IpAddr, Term)>,
    ) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let last_deadline = inner.last_deadline;
        let terms = terms.map(|(vip, term)| (vip, term.ending_by(last_deadline)));

        let Inner { leases, known, map_copy, ended, tunnels, backstop, .. } = &mut *inner;
        // Only a large number of leases in the eBPF map, without tunnels, is written as one batch.
        let map = match leases {
            Leases::Map(_, map) if terms.len() >= BATCH_THRESHOLD && tunnels.is_none() => {
                (*map).as_fd()
            }
            _ => {
                drop(inner);
                return self.offer_each(terms);
            }
        };

        if map_copy.is_empty() {
            *map_copy = read_all(map).map_err(|error| failed(0, error))?;
        }

        let now = boot_time();
        let mut indices = Vec::new();
        let mut values = Vec::new();
        // The terms that were not found while walking `known` in ascending order.
        let mut unmatched_terms = Vec::new();
        let mut states = known.iter_mut().peekable();
        for (vip, term) in terms {
            // Both sequences ascend, so one walk finds each state without a lookup.
            let Some(state) = advance_to(&mut states, vip) else {
                unmatched_terms.push((vip, term));
                continue;
            };

            state.offered = Some(term);
            let Some((index, _)) = state.active() else { continue };
            let Some(lease) = map_copy.get_mut(index as usize) else { continue };
            *lease = renewed(*lease, term, now);
            ended.remove(&index);
            if let Some(rules) = backstop {
                rules.queue(index, *lease);
            }
            indices.push(index);
            values.push(*lease);
        }

        let written = update_batch(map, "LEASES", &indices, &values).map_err(|error| {
            // The batch may be partly applied, so the next one reads the map again.
            map_copy.clear();
            failed(indices.first().copied().unwrap_or_default(), error.source)
        });
        drop(inner);

        let unmatched_written = self.offer_each(unmatched_terms.into_iter());
        written.and(unmatched_written)
    }

    /// Offers the terms one by one. Returns the first error after trying all.
    fn offer_each(&self, terms: impl Iterator<Item = (IpAddr, Term)>) -> Result<(), FenceError> {
        try_all(terms.map(|(vip, term)| self.offer(&vip, term)))
    }

    /// Whether [`end_by`](Self::end_by) works. Deadlines in nftables are written later, by another thread.
    pub(crate) fn can_shorten(&self) -> bool {
        let inner = self.lock();
        matches!(inner.leases, Leases::Map(..))
            && inner.backstop.is_none()
            && inner.tunnels.is_none()
    }

    /// Ends all current and later terms by `deadline`.
    pub(crate) fn end_by(&self, deadline: u64) -> io::Result<()> {
        if !self.can_shorten() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let mut inner = self.lock();
        if inner.last_deadline <= deadline {
            return Ok(());
        }

        for state in inner.known.values_mut() {
            state.offered = state.offered.map(|term| term.ending_by(deadline));
        }

        let indices: Vec<u32> = inner.known.values().filter_map(LeaseState::index).collect();
        for index in indices {
            let lease = inner.leases.get(index).map_err(io::Error::other)?;
            let until = lease.until.min(deadline);
            inner.set(index, Lease { until, ..lease }).map_err(io::Error::other)?;
        }

        inner.last_deadline = deadline;
        Ok(())
    }

    /// Ends ownership immediately, and discards the offered term.
    pub fn withdraw(&self, vip: &IpAddr) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let Some(known) = inner.known.get_mut(vip) else { return Ok(()) };
        known.offered = None;
        let Some(index) = known.index() else {
            inner.known.remove(vip);
            return Ok(());
        };

        inner.end(index)?;
        inner.write_tunnel(vip).map_err(|error| failed(index, error))?;

        // Clear this only after the writes succeed, or a retry would falsely report success.
        inner.known.remove(vip);
        if matches!(inner.leases, Leases::Map(..)) {
            inner.withdrawn.insert(*vip);
        }
        Ok(())
    }

    /// Like [`withdraw`](Self::withdraw) for each VIP. nftables ends their leases together, because a transaction for each
    /// would keep thousands of them answering for many seconds.
    pub(crate) fn withdraw_all(&self, vips: &[IpAddr]) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let mut indices = Vec::new();
        for vip in vips {
            let Some(known) = inner.known.get_mut(vip) else { continue };
            known.offered = None;
            if let Some(index) = known.index() {
                indices.push(index);
            }
        }
        inner.end_rules(&indices)?;
        drop(inner);

        try_all(vips.iter().map(|vip| self.withdraw(vip)))
    }

    /// Returns the VIPs withdrawn since the last call. If a grant is offered again before the plan notices the
    /// withdrawal, it must be reactivated although the plan is unchanged.
    pub(super) fn take_withdrawn(&self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.lock().withdrawn)
    }

    /// Activates a grant, starting or continuing ownership until the offered deadline. `index` is the lease's index
    /// in the map.
    pub fn take_up(&self, vip: &IpAddr, index: u32, epoch: u64) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let grant = Some(ActiveGrant { index, epoch });
        // The map already holds the latest offer, but nftables rules may have been flushed.
        let is_unchanged = inner.known.get(vip).is_some_and(|known| known.active_grant == grant);
        if is_unchanged && matches!(inner.leases, Leases::Map(..)) {
            return Ok(());
        }

        inner.known.entry(*vip).or_default().active_grant = grant;
        let written = inner.write(vip);
        if written.is_err()
            && let Some(known) = inner.known.get_mut(vip)
        {
            known.active_grant = None;
        }
        written
    }

    /// Ends ownership immediately. Offers have no effect until the next [`take_up`](Self::take_up).
    pub fn give_up(&self, vip: &IpAddr, index: u32) -> Result<(), FenceError> {
        let mut inner = self.lock();
        if let Some(known) = inner.known.get_mut(vip) {
            known.active_grant = None;
            if known.offered.is_none() {
                inner.known.remove(vip);
            }
        }

        // End the lease even if it is unknown here, since a previous agent may have written it.
        inner.end(index)?;
        inner.write_tunnel(vip).map_err(|error| failed(index, error))
    }

    /// Like [`give_up`](Self::give_up) for each VIP and its lease index.
    pub(super) fn give_up_each(&self, leases: &[(IpAddr, u32)]) -> Result<(), FenceError> {
        let mut inner = self.lock();
        for (vip, _) in leases {
            if let Some(known) = inner.known.get_mut(vip) {
                known.active_grant = None;
            }
        }
        let indices: Vec<u32> = leases.iter().map(|(_, index)| *index).collect();
        inner.end_rules(&indices)?;
        drop(inner);

        leases.iter().try_for_each(|(vip, index)| self.give_up(vip, *index))
    }

    /// Ends ownership of all VIPs.
    ///
    /// # Errors
    ///
    /// Returns the first error after trying all leases.
    pub fn give_up_all(&self) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let taken = inner.known.values_mut().filter_map(|known| known.active_grant.take());
        let indices: Vec<u32> = taken.map(|grant| grant.index).collect();
        inner.end_rules(&indices)?;
        inner.end_each(indices)
    }

    /// Ends the leases of a previous agent.
    ///
    /// # Errors
    ///
    /// Returns the first error after trying all leases.
    pub fn end_left(&self) -> Result<(), FenceError> {
        let mut inner = self.lock();

        let now = boot_time();
        let left: Vec<u32> = match &inner.leases {
            Leases::Map(_, map) => {
                let leases = read_all(map.as_fd()).map_err(|error| failed(0, error))?;
                let unexpired = (0..).zip(leases).filter(|(_, lease)| lease.until > now);
                unexpired.map(|(index, _)| index).collect()
            }
            Leases::Rules(_) => (0..LEASES as u32).collect(),
            Leases::None => return Ok(()),
        };

        inner.end_each(left)
    }

    /// Whether this host may announce a VIP: its lease is valid, or deadlines are not enforced.
    pub fn may_announce(&self, vip: &IpAddr) -> bool {
        let is_enforced = match &self.lock().leases {
            Leases::Map(..) => true,
            Leases::Rules(nft_fence) => nft_fence.fence_hook().is_some(),
            Leases::None => false,
        };
        !is_enforced || self.remaining(vip).is_some()
    }

    /// Lets the WireGuard tunnels at these listen ports send only while this host owns their VIPs.
    pub(crate) fn fence_tunnels(
        &self,
        instance: &str,
        ports: &BTreeMap<IpAddr, u16>,
    ) -> io::Result<()> {
        let write_rules = match &mut self.lock().tunnels {
            Some(tunnels) => tunnels.configure(ports),
            unopened => unopened.insert(TunnelFence::open(instance)?).configure(ports),
        };
        // Writing may wait for nftables, so it runs without the lock.
        write_rules()?;
        ports.keys().try_for_each(|vip| self.lock().write_tunnel(vip))
    }

    /// Whether a VIP's tunnel may send now.
    pub(crate) fn is_tunnel_open(&self, vip: &IpAddr) -> bool {
        self.lock().tunnels.as_ref().is_some_and(|tunnels| tunnels.is_open(vip, boot_time()))
    }

    /// Removes the WireGuard fence. The tunnels must be deleted first.
    pub(crate) fn close_tunnels(&self) -> io::Result<()> {
        let tunnels = self.lock().tunnels.take();
        tunnels.map_or(Ok(()), TunnelFence::close)
    }

    pub(super) fn set_backstop(&self, rules: NftFence) {
        self.lock().backstop = Some(rules);
    }

    /// The lease index of each VIP with an active grant.
    pub(super) fn granted(&self) -> BTreeMap<IpAddr, u32> {
        let inner = self.lock();
        inner.known.iter().filter_map(|(vip, state)| Some((*vip, state.index()?))).collect()
    }

    /// Releases spare memory after a bulk update.
    pub(super) fn pack(&self) {
        let mut inner = self.lock();
        pack(&mut inner.known);
        pack(&mut inner.ended);
    }

    /// The nanoseconds left of a VIP's lease; `None` if it is not held, `u64::MAX` if it has no deadline.
    pub fn remaining(&self, vip: &IpAddr) -> Option<u64> {
        let inner = self.lock();
        let index = inner.known.get(vip)?.index()?;
        let lease = match &inner.leases {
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
    fn ending_by(self, deadline: u64) -> Self {
        Self { until: self.until.min(deadline), ..self }
    }
}

impl LeaseState {
    /// The lease index of the active grant.
    fn index(&self) -> Option<u32> {
        self.active_grant.map(|grant| grant.index)
    }

    /// The lease index and the offered term, if that belongs to the active grant.
    fn active(&self) -> Option<(u32, Term)> {
        let term = self.offered?;
        let ActiveGrant { index, epoch } = self.active_grant?;
        (term.epoch == epoch).then_some((index, term))
    }
}

impl Inner {
    /// Writes the offered term if it belongs to the active grant.
    fn write(&mut self, vip: &IpAddr) -> Result<(), FenceError> {
        let Some((index, term)) = self.known.get(vip).and_then(LeaseState::active) else {
            return Ok(());
        };
        let lease = renewed(self.leases.get(index)?, term, boot_time());
        self.ended.remove(&index);
        // The writer logs a failure, and the earlier deadline stands.
        let _ = self.write_tunnel(vip);
        self.set(index, lease)
    }

    fn set(&mut self, index: u32, lease: Lease) -> Result<(), FenceError> {
        if let Some(rules) = &self.backstop {
            rules.queue(index, lease);
        }
        self.leases.set(index, lease)?;
        if let Some(copy) = self.map_copy.get_mut(index as usize) {
            *copy = lease;
        }
        Ok(())
    }

    /// Gives a VIP's tunnel the term that is in force, if any.
    fn write_tunnel(&self, vip: &IpAddr) -> io::Result<()> {
        let Some(tunnels) = &self.tunnels else { return Ok(()) };
        let active = self.known.get(vip).and_then(LeaseState::active);
        let until = active.map_or(0, |(_, term)| term.until);
        tunnels.set(vip, Lease { until, ..Lease::default() })
    }

    /// With nftables, ends two or more leases in one transaction, which leaves [`Self::end`] nothing to wait for.
    fn end_rules(&self, indices: &[u32]) -> Result<(), FenceError> {
        match (&self.leases, indices) {
            (Leases::Rules(rules), [first, _, ..]) => {
                rules.end_all(indices).map_err(|error| failed(*first, error))
            }
            _ => Ok(()),
        }
    }

    /// Returns the first error after trying all leases.
    fn end_each(&mut self, indices: Vec<u32>) -> Result<(), FenceError> {
        try_all(indices.into_iter().map(|index| self.end(index)))
    }

    /// Ends a lease by setting its deadline to now, which preserves its start time.
    fn end(&mut self, index: u32) -> Result<(), FenceError> {
        if matches!(self.leases, Leases::Map(..)) && self.ended.contains(&index) {
            return Ok(());
        }

        let old = self.leases.get(index)?;
        let now = boot_time();
        if old.until > now {
            self.set(index, Lease { until: now, ..old })?;
        }
        self.ended.insert(index);
        Ok(())
    }
}

impl Leases {
    fn get(&self, index: u32) -> Result<Lease, FenceError> {
        match self {
            Self::Map(map, _) => map.get(&index, 0).map_err(|error| failed(index, error)),
            Self::Rules(nft_fence) => Ok(nft_fence.get(index)),
            Self::None => Ok(Lease::default()),
        }
    }

    fn set(&mut self, index: u32, lease: Lease) -> Result<(), FenceError> {
        match self {
            Self::Map(map, _) => map.set(index, lease, 0).map_err(|error| failed(index, error)),
            // The driver waits for all new leases together.
            Self::Rules(nft_fence) if lease.holds_at(boot_time()) => {
                nft_fence.queue(index, lease);
                Ok(())
            }
            Self::Rules(nft_fence) => {
                nft_fence.set(index, lease).map_err(|error| failed(index, error))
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

/// An uninterrupted lease keeps its start time.
fn renewed(old: Lease, term: Term, now: u64) -> Lease {
    let since = if old.epoch == term.epoch && old.holds_at(now) { old.since } else { now };
    Lease { since, until: term.until, epoch: term.epoch }
}

/// All leases, by index.
fn read_all(map: BorrowedFd<'_>) -> io::Result<Vec<Lease>> {
    let mut all = Vec::with_capacity(LEASES);
    read_batches(map, "LEASES", |_: &[u32], leases: &[Lease]| all.extend(leases))
        .map_err(|error| error.source)?;
    Ok(all)
}

fn failed(index: u32, source: impl Into<LeaseError>) -> FenceError {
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
        assert_eq!(fence.lock().known[&vip].offered, Some(term));
        fence.withdraw(&vip)?;
        assert!(fence.lock().known.is_empty());

        fence.take_up(&vip, 0, 1)?;
        fence.withdraw(&vip)?;
        assert!(fence.lock().known.is_empty());

        fence.take_up(&vip, 0, 1)?;
        fence.give_up(&vip, 0)?;
        assert!(fence.lock().known.is_empty());
        Ok(())
    }
}

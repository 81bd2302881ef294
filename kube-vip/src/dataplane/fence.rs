//! The fence: writes until when this host owns what.
//!
//! An election *offers* terms, over and over, and the driver *takes up* the grant that they belong to
//! once everything is in place for it. Only then do terms get into the kernel, at once when they are
//! offered, whatever else the agent is busy with. What was given up stays so, whoever offers.
//!
//! A killed agent's lease ends when its successor starts, because the new process does not know what the old one
//! was granted.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aya::maps::{Array, MapData, MapError};
use kube_vip_common::lease::{LEASES, Lease};

use super::ebpf::sys::read_batches;
use super::nftables::{Claims, TunnelFence};
use crate::host::boot_time;
use crate::host::memory::pack;

/// A handle; all copies are the same fence.
#[derive(Clone)]
pub struct Fence {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    leases: Leases,
    /// By VIP.
    known: BTreeMap<IpAddr, LeaseState>,
    /// Places whose lease was ended here, and not begun since: the kernel need not be asked again.
    ended: BTreeSet<u32>,
    /// VIPs whose grant was taken up and has been withdrawn since.
    lapsed: BTreeSet<IpAddr>,
    /// In WireGuard mode, it gets a copy of each term.
    tunnels: Option<TunnelFence>,
}

/// Where the kernel looks a lease up.
enum Leases {
    /// In `LEASES`: the programs do. Once more for batches.
    Map(Array<MapData, Lease>, OwnedFd),
    /// In rules of the packet filter.
    Rules(Claims),
    /// Nowhere.
    None,
}

#[derive(Default)]
struct LeaseState {
    offered: Option<Term>,
    /// Its number, and the grant that was taken up.
    taken_up: Option<(u32, u64)>,
}

/// What an election offers: ownership by a grant, and until when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term {
    /// Number of the grant.
    pub epoch: u64,
    /// Nanoseconds since boot ([`boot_time`]); `u64::MAX` where it has no end of its own.
    pub until: u64,
}

/// A lease could not be written.
#[derive(Debug, thiserror::Error)]
#[error("writing lease {index}")]
pub struct FenceError {
    /// Which one.
    pub index: u32,
    /// What the kernel said.
    pub source: LeaseError,
}

/// What the kernel said to a lease.
#[derive(Debug, thiserror::Error)]
pub enum LeaseError {
    /// Of `LEASES`.
    #[error(transparent)]
    Map(#[from] MapError),
    /// Of the packet filter's rules.
    #[error(transparent)]
    Rules(#[from] io::Error),
}

impl Fence {
    /// The fence in that map, for the kernel programs.
    pub fn new(leases: Array<MapData, Lease>, again: OwnedFd) -> Self {
        Self::around(Leases::Map(leases, again))
    }

    /// The fence in rules of the packet filter.
    pub(super) fn of_rules(claims: Claims) -> Self {
        Self::around(Leases::Rules(claims))
    }

    /// Nothing is fenced.
    pub fn none() -> Self {
        Self::around(Leases::None)
    }

    fn around(leases: Leases) -> Self {
        Self {
            inner: Arc::new(Mutex::new(Inner {
                leases,
                known: BTreeMap::new(),
                ended: BTreeSet::new(),
                lapsed: BTreeSet::new(),
                tunnels: None,
            })),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Offers a term, which counts at once where its grant has been taken up.
    ///
    /// # Errors
    ///
    /// What the kernel said.
    pub fn offer(&self, vip: &IpAddr, term: Term) -> Result<(), FenceError> {
        let mut inner = self.lock();
        inner.known.entry(*vip).or_default().offered = Some(term);
        inner.write(vip)
    }

    /// Ends ownership at once, and takes back what was offered.
    ///
    /// # Errors
    ///
    /// What the kernel said.
    pub fn withdraw(&self, vip: &IpAddr) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let Some(known) = inner.known.get_mut(vip) else { return Ok(()) };
        known.offered = None;
        let Some((index, _)) = known.taken_up else { return Ok(()) };
        inner.end(index)?;
        inner.write_tunnel(vip).map_err(|error| failed(index, error))?;
        // Not before: whoever tries once more must not be told that it has ended.
        if let Some(known) = inner.known.get_mut(vip) {
            known.taken_up = None;
        }
        if matches!(inner.leases, Leases::Map(..)) {
            inner.lapsed.insert(*vip);
        }
        Ok(())
    }

    /// The VIPs whose grants have been withdrawn since the last call. The same grant may be offered again before any
    /// plan has seen it go, and then has to be taken up though nothing has changed.
    pub(super) fn take_lapsed(&self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.lock().lapsed)
    }

    /// Begins ownership by a grant, for as long as was offered; one that holds already goes on.
    /// `index` is the lease's place in the map.
    ///
    /// # Errors
    ///
    /// What the kernel said.
    pub fn take_up(&self, vip: &IpAddr, index: u32, epoch: u64) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let taken_up = Some((index, epoch));
        // What is offered has been written since. Rules may have been flushed.
        let same = inner.known.get(vip).is_some_and(|known| known.taken_up == taken_up);
        if same && matches!(inner.leases, Leases::Map(..)) {
            return Ok(());
        }
        inner.known.entry(*vip).or_default().taken_up = taken_up;
        let written = inner.write(vip);
        if written.is_err()
            && let Some(known) = inner.known.get_mut(vip)
        {
            known.taken_up = None;
        }
        written
    }

    /// Ends ownership at once; what is offered counts no more until it is taken up.
    ///
    /// # Errors
    ///
    /// What the kernel said.
    pub fn give_up(&self, vip: &IpAddr, index: u32) -> Result<(), FenceError> {
        let mut inner = self.lock();
        if let Some(known) = inner.known.get_mut(vip) {
            known.taken_up = None;
        }
        // Also where an earlier agent had taken it up.
        inner.end(index)?;
        inner.write_tunnel(vip).map_err(|error| failed(index, error))
    }

    /// The same with everything that was taken up.
    ///
    /// # Errors
    ///
    /// The first that the kernel refused; all are tried.
    pub fn give_up_all(&self) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let taken = inner.known.values_mut().filter_map(|known| known.taken_up.take());
        let indices: Vec<u32> = taken.map(|(index, _)| index).collect();
        let results = indices.into_iter().map(|index| inner.end(index));
        results.fold(Ok(()), Result::and)
    }

    /// Ends what an agent before this one has left in the map.
    ///
    /// # Errors
    ///
    /// The first that the kernel refused; all are tried.
    pub fn end_left(&self) -> Result<(), FenceError> {
        let mut inner = self.lock();
        let now = boot_time();
        let left = match &inner.leases {
            Leases::Map(_, map) => held(map.as_fd(), now).map_err(|error| failed(0, error))?,
            Leases::Rules(_) => (0..LEASES as u32).collect(),
            Leases::None => return Ok(()),
        };
        let results = left.into_iter().map(|index| inner.end(index));
        results.fold(Ok(()), Result::and)
    }

    /// Whether this host may speak for the VIPs of a lease now: it holds, or nothing keeps deadlines.
    pub fn lets_speak(&self, vip: &IpAddr) -> bool {
        let kept = match &self.lock().leases {
            Leases::Map(..) => true,
            Leases::Rules(claims) => claims.way().is_some(),
            Leases::None => false,
        };
        !kept || self.remaining(vip).is_some()
    }

    /// Lets the WireGuard tunnels at these listen ports send only while this host owns their VIPs.
    pub(crate) fn fence_tunnels(
        &self,
        instance: &str,
        ports: &BTreeMap<IpAddr, u16>,
    ) -> io::Result<()> {
        let write_rules = match &mut self.lock().tunnels {
            Some(tunnels) => tunnels.configure(ports),
            none => none.insert(TunnelFence::open(instance)?).configure(ports),
        };
        write_rules()?;
        ports.keys().try_for_each(|vip| self.lock().write_tunnel(vip))
    }

    /// Whether a VIP's tunnel may send now.
    pub(crate) fn is_tunnel_open(&self, vip: &IpAddr) -> bool {
        self.lock().tunnels.as_ref().is_some_and(|it| it.is_open(vip, boot_time()))
    }

    /// Removes the fence of tunnels, which must be gone.
    pub(crate) fn close_tunnels(&self) -> io::Result<()> {
        let tunnels = self.lock().tunnels.take();
        tunnels.map_or(Ok(()), TunnelFence::close)
    }

    /// Gives back the memory that thousands of VIPs have to spare.
    pub(super) fn pack(&self) {
        let mut inner = self.lock();
        pack(&mut inner.known);
        pack(&mut inner.ended);
    }

    /// Nanoseconds that remain of a lease that was taken up; nothing where it is not held, `u64::MAX`
    /// without end.
    pub fn remaining(&self, vip: &IpAddr) -> Option<u64> {
        let inner = self.lock();
        let (index, _) = inner.known.get(vip)?.taken_up?;
        let lease = match &inner.leases {
            Leases::Rules(claims) => claims.written(index),
            leases => leases.get(index).ok()?,
        };
        let now = boot_time();
        match lease.until {
            u64::MAX => Some(u64::MAX),
            until => lease.holds_at(now).then(|| until - now),
        }
    }
}

impl Inner {
    /// Writes the term that is offered, where its grant is the one that was taken up.
    fn write(&mut self, vip: &IpAddr) -> Result<(), FenceError> {
        let Some(LeaseState { offered: Some(term), taken_up: Some((index, epoch)) }) =
            self.known.get(vip)
        else {
            return Ok(());
        };
        let (term, index) = (*term, *index);
        if term.epoch != *epoch {
            return Ok(());
        }
        let old = self.leases.get(index)?;
        let now = boot_time();
        let goes_on = old.epoch == term.epoch && old.holds_at(now);
        let since = if goes_on { old.since } else { now };
        self.ended.remove(&index);
        // The writer logs a failure, and the earlier deadline stands.
        let _ = self.write_tunnel(vip);
        self.leases.set(index, Lease { since, until: term.until, epoch: term.epoch })
    }

    /// Gives a VIP's tunnel the term that is in force, if any.
    fn write_tunnel(&self, vip: &IpAddr) -> io::Result<()> {
        let Some(tunnels) = &self.tunnels else { return Ok(()) };
        let known = self.known.get(vip).and_then(|it| it.offered.zip(it.taken_up));
        let term = known.filter(|(term, (_, epoch))| term.epoch == *epoch);
        tunnels
            .set(vip, Lease { until: term.map_or(0, |(term, _)| term.until), ..Lease::default() })
    }

    /// Ends a lease that holds now, and leaves in the map from when to when it held.
    fn end(&mut self, index: u32) -> Result<(), FenceError> {
        if matches!(self.leases, Leases::Map(..)) && self.ended.contains(&index) {
            return Ok(());
        }
        let old = self.leases.get(index)?;
        let now = boot_time();
        if old.until > now {
            self.leases.set(index, Lease { until: now, ..old })?;
        }
        self.ended.insert(index);
        Ok(())
    }
}

impl Leases {
    fn get(&self, index: u32) -> Result<Lease, FenceError> {
        match self {
            Self::Map(map, _) => map.get(&index, 0).map_err(|error| failed(index, error)),
            Self::Rules(claims) => Ok(claims.get(index)),
            Self::None => Ok(Lease::default()),
        }
    }

    fn set(&mut self, index: u32, lease: Lease) -> Result<(), FenceError> {
        match self {
            Self::Map(map, _) => map.set(index, lease, 0).map_err(|error| failed(index, error)),
            Self::Rules(claims) => claims.set(index, lease).map_err(|error| failed(index, error)),
            Self::None => Ok(()),
        }
    }
}

/// Those that hold now.
fn held(map: BorrowedFd<'_>, now: u64) -> io::Result<Vec<u32>> {
    let mut held = Vec::new();
    let read = read_batches(map, "LEASES", |indices: &[u32], leases: &[Lease]| {
        let all = indices.iter().zip(leases);
        held.extend(all.filter(|(_, lease)| lease.until > now).map(|(index, _)| *index));
    });
    read.map(|()| held).map_err(|error| error.source)
}

fn failed(index: u32, source: impl Into<LeaseError>) -> FenceError {
    FenceError { index, source: source.into() }
}

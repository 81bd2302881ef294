//! The fence of a host without kernel programs: rules of the packet filter that let it speak for a VIP
//! only while its lease holds.
//!
//! The kernel looks at two deadlines with each frame. One is by the wall clock and to the nanosecond.
//! It is absolute, so it does not matter how long this process was stopped before it got to the kernel,
//! and it passes while the machine is suspended. The other is the lifetime of an element in a set, in
//! ticks since the kernel took it up; nobody can set that clock. A lease ends with the first of them.
//!
//! The same host balances by rules too (`balance.rs`), which are in force for a VIP by the same two
//! deadlines: whoever may not answer for it balances nothing that is new.
//!
//! A thread of its own talks to the kernel, because others may hold the packet filter's lock for as long
//! as their rules are many, and an election must not wait for them.
//!
//! Each renewal is one transaction of about 90 µs. After a restart the old tables stay until the transaction in
//! which the new agent's lease begins.

mod balance;
pub(super) mod draining;
pub(super) mod driver;
mod expiry;
mod guard;
mod local_clients;
mod rules;
mod tunnels;
pub(super) mod untranslated;

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_common::lease::Lease;
use tracing::{info, warn};

use self::rules::{Moment, Ruled, Terms};
use crate::host::boot_time;
use crate::netfilter::{Batch, Filter, FilterError};

pub(crate) use balance::Balanced;
pub(crate) use local_clients::OwnClients;
pub(crate) use rules::{FenceHook, Judged};
pub(crate) use tunnels::{TunnelFence, remove_tunnel_fence};

/// So long somebody waits who has to know that the kernel knows.
const PATIENCE: Duration = Duration::from_secs(5);
/// The same for a lease that begins or ends, while an election waits: others are told of an end only
/// if the kernel knows.
const TURN: Duration = Duration::from_millis(100);
/// Renewals of several leases come together; within this time they are one change.
const GATHER: Duration = Duration::from_millis(1);
/// While something is held, the wall clock is looked at this often.
const LOOK: Duration = Duration::from_millis(100);
/// Somebody has set it if it has moved so many nanoseconds against the boot time.
const STEP: u64 = 1_000_000;

/// A handle; all copies are the same rules.
#[derive(Clone)]
pub(crate) struct Claims(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    /// There is something to write.
    asked: Condvar,
    /// It was tried.
    done: Condvar,
}

#[derive(Default)]
struct State {
    judged: Judged,
    terms: Terms,
    /// What is to be balanced; nothing where what an earlier agent has left is to go on.
    balanced: Option<Arc<Balanced>>,
    /// Why it is not.
    unbalanced: Option<String>,
    /// The terms that the kernel has.
    written: Terms,
    /// Those that are on their way to it, or may have got there though it seemed to fail.
    sent: Terms,
    /// Changes that were asked for, and how many of them were tried.
    changes: u64,
    tried: u64,
    /// Somebody waits for them.
    urgent: bool,
    /// Why the last try failed.
    failure: Option<Failure>,
    way: Option<FenceHook>,
    /// What was refused is to be tried again.
    again: bool,
    closing: bool,
}

#[derive(Clone, Debug)]
struct Failure(io::ErrorKind, String);

impl From<Failure> for io::Error {
    fn from(Failure(kind, text): Failure) -> Self {
        Self::new(kind, text)
    }
}

impl Claims {
    /// Rules of an instance, in the network namespace of the calling thread. There are none before
    /// [`Claims::judge`].
    pub(crate) fn open(instance: &str) -> Result<Self, FilterError> {
        if forced("none") {
            return Err(FilterError::Reach(io::Error::other("KUBE_VIP_FENCE=none")));
        }
        let filter = Filter::open()?;
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            asked: Condvar::new(),
            done: Condvar::new(),
        });
        let writer = Writer {
            filter,
            name: name(instance),
            balance: balance::name(instance),
            built: None,
            balanced: None,
            refused: None,
        };
        let of_thread = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("claims".to_owned())
            .spawn(move || run(writer, &of_thread))
            .map_err(FilterError::Reach)?;
        Ok(Self(shared))
    }

    /// Has these VIPs judged at these interfaces, from now on: what has no lease there is silent.
    pub(crate) fn judge(&self, judged: Judged) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.judged == judged && state.failure.is_none() {
            return Ok(());
        }
        state.judged = judged;
        self.0.finish(state, PATIENCE)
    }

    /// Has this balanced with the next change: a lease that begins with it finds it in place.
    pub(crate) fn balance(&self, balanced: Balanced) {
        let mut state = self.0.lock();
        if state.balanced.as_deref() != Some(&balanced) {
            state.balanced = Some(Arc::new(balanced));
        }
    }

    /// Writes everything that is not written yet, and what somebody else has removed. Why nothing is
    /// balanced, where that is so.
    pub(crate) fn settle(&self) -> Option<String> {
        let mut state = self.0.lock();
        state.again = true;
        match self.0.finish(state, PATIENCE) {
            Ok(()) => self.0.lock().unbalanced.clone(),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Where the kernel asks, if it does.
    pub(crate) fn way(&self) -> Option<FenceHook> {
        let state = self.0.lock();
        state.way.filter(|_| state.failure.is_none())
    }

    /// A lease as it was put in last, or as the kernel has it or may get it yet: whichever ends last.
    pub(crate) fn get(&self, index: u32) -> Lease {
        let state = self.0.lock();
        let all = [&state.written, &state.sent, &state.terms];
        let known = all.into_iter().filter_map(|terms| terms.get(&index));
        known.max_by_key(|lease| lease.until).copied().unwrap_or_default()
    }

    /// A lease as the kernel has it.
    pub(crate) fn written(&self, index: u32) -> Lease {
        self.0.lock().written.get(&index).copied().unwrap_or_default()
    }

    /// Puts a lease in. Returns at once where it only goes on; where it begins or ends, not before the
    /// kernel knows.
    pub(crate) fn set(&self, index: u32, lease: Lease) -> io::Result<()> {
        let mut state = self.0.lock();
        let now = boot_time();
        let held = state.written.get(&index).is_some_and(|old| old.holds_at(now));
        state.terms.insert(index, lease);
        if held && lease.holds_at(now) {
            state.changes += 1;
            self.0.asked.notify_one();
            return Ok(());
        }
        self.0.finish(state, TURN)
    }

    /// Takes the rules away, and all leases with them.
    pub(crate) fn close(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.closing = true;
        self.0.finish(state, PATIENCE)
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Every change under the lock leaves the state whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has the state written, and waits for that.
    fn finish(&self, mut state: MutexGuard<'_, State>, patience: Duration) -> io::Result<()> {
        state.changes += 1;
        state.urgent = true;
        let number = state.changes;
        self.asked.notify_one();
        let waiting = |state: &mut State| state.tried < number;
        let waited = self.done.wait_timeout_while(state, patience, waiting);
        let (state, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        match &state.failure {
            _ if waited.timed_out() => {
                let text = format!("nf_tables has not answered within {patience:?}");
                Err(io::Error::new(io::ErrorKind::TimedOut, text))
            }
            Some(failure) => Err(failure.clone().into()),
            None => Ok(()),
        }
    }

    /// Waits until there is something to write: a change, or other terms by a clock that was set.
    fn next(&self, ahead: u64) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        while state.changes == state.tried {
            let now = boot_time();
            let ends = |lease: &Lease| lease.until != u64::MAX && lease.holds_at(now);
            if !state.written.values().any(ends) {
                state = self.asked.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            let moved = Moment::now().ahead().wrapping_sub(ahead).cast_signed();
            if moved.unsigned_abs() > STEP {
                break;
            }
            let waited = self.asked.wait_timeout(state, LOOK);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state
    }
}

fn run(mut writer: Writer, shared: &Shared) {
    let mut ahead = 0;
    loop {
        let mut state = shared.next(ahead);
        if !state.urgent {
            drop(state);
            std::thread::sleep(GATHER);
            state = shared.lock();
        }
        state.urgent = false;
        let (judged, terms) = (state.judged.clone(), state.terms.clone());
        let balanced = state.balanced.clone();
        if std::mem::take(&mut state.again) {
            writer.refused = None;
        }
        let (number, closing) = (state.changes, state.closing);
        for (index, lease) in &terms {
            let sent = state.sent.entry(*index).or_insert(*lease);
            *sent = if lease.until > sent.until { *lease } else { *sent };
        }
        drop(state);
        ahead = Moment::now().ahead();
        let result = if closing {
            writer.remove()
        } else {
            writer.write(&judged, balanced.as_ref(), &terms)
        };
        let mut state = shared.lock();
        state.unbalanced = writer.refused.as_ref().map(|(_, reason)| reason.clone());
        state.tried = number;
        match result {
            Ok(()) => {
                if state.failure.take().is_some() {
                    info!("nf_tables takes the terms of VIPs again");
                }
                state.written = if closing { Terms::new() } else { terms };
                state.sent.clear();
            }
            Err(error) => {
                if state.failure.is_none() {
                    warn!("VIPs end by their deadline: {error}");
                }
                let kind = error.errno().map(|errno| io::Error::from_raw_os_error(errno).kind());
                let kind = kind.unwrap_or(io::ErrorKind::Other);
                state.failure = Some(Failure(kind, error.to_string()));
            }
        }
        state.way = writer.built.as_ref().map(|(_, ruled)| ruled.way);
        shared.done.notify_all();
        if closing {
            return;
        }
    }
}

struct Writer {
    filter: Filter,
    name: String,
    /// Name of the tables that balance.
    balance: String,
    /// What the tables are about.
    built: Option<(Judged, Ruled)>,
    /// The same of those that balance.
    balanced: Option<Arc<Balanced>>,
    /// What the kernel does not balance, and why.
    refused: Option<(Arc<Balanced>, String)>,
}

impl Writer {
    fn write(
        &mut self,
        judged: &Judged,
        balanced: Option<&Arc<Balanced>>,
        terms: &Terms,
    ) -> Result<(), FilterError> {
        let now = Moment::now();
        let refused = self.refused.as_ref().map(|(refused, _)| refused);
        let balanced = balanced.filter(|balanced| refused != Some(balanced));
        if let Some((built, ruled)) = &self.built
            && built == judged
        {
            let mut batch = Batch::new();
            rules::terms(&mut batch, &self.name, judged, terms, ruled.way, now);
            self.spread(&mut batch, judged, balanced, terms, now);
            if self.filter.change(batch).is_ok() {
                self.balanced = balanced.cloned();
                return Ok(());
            }
        }
        self.fence(judged, terms, now)?;
        // By itself: the fence must stand whatever the kernel says to the rest.
        self.balanced = None;
        if let Some(wanted) = balanced {
            let mut batch = Batch::new();
            self.spread(&mut batch, judged, balanced, terms, now);
            match self.filter.change(batch) {
                Ok(()) => self.balanced = Some(Arc::clone(wanted)),
                Err(error) => self.refused = Some((Arc::clone(wanted), error.to_string())),
            }
        }
        Ok(())
    }

    /// What fences, in the place of whatever is there.
    fn fence(&mut self, judged: &Judged, terms: &Terms, now: Moment) -> Result<(), FilterError> {
        // Somebody may have removed them: `nft flush ruleset` does so with all tables.
        let known = self.built.take().map(|(_, ruled)| ruled);
        let ways = if forced("output") {
            &[FenceHook::Output][..]
        } else {
            &[FenceHook::Egress, FenceHook::Output]
        };
        let all = ways.iter().flat_map(|way| [true, false].map(|owned| Ruled { way: *way, owned }));
        let mut first = None;
        for ruled in known.into_iter().chain(all) {
            let batch = rules::whole(&self.name, judged, terms, ruled, now);
            match self.filter.change(batch) {
                Ok(()) => {
                    self.built = Some((judged.clone(), ruled));
                    return Ok(());
                }
                Err(error) => drop(first.get_or_insert(error)),
            }
        }
        first.map_or(Ok(()), Err)
    }

    /// What balances: the terms alone where the rest is there.
    fn spread(
        &self,
        batch: &mut Batch,
        judged: &Judged,
        balanced: Option<&Arc<Balanced>>,
        terms: &Terms,
        now: Moment,
    ) {
        let Some(wanted) = balanced else { return };
        let known = self.balanced.as_ref() == Some(wanted);
        let owned = self.built.as_ref().is_some_and(|(_, ruled)| ruled.owned);
        let guard = guard::name(&self.name);
        if self.balanced.as_ref().is_none_or(|old| !known && old.guard != wanted.guard) {
            wanted.guard.write(batch, &guard, owned);
        }
        wanted.guard.refresh(batch, &guard, judged.lifetime);
        match (wanted.is_empty(), known) {
            (true, true) => {}
            (true, false) => balance::remove(batch, &self.balance),
            (false, true) => balance::terms(batch, &self.balance, (wanted, judged), terms, now),
            (false, false) => {
                balance::whole(batch, &self.balance, (wanted, judged), terms, owned, now);
            }
        }
    }

    fn remove(&mut self) -> Result<(), FilterError> {
        self.built = None;
        remove(&self.filter, &self.name, &self.balance).map(drop)
    }
}

/// Takes away what an agent left that had no kernel programs; true if there was something.
pub(crate) fn remove_left(instance: &str) -> Result<bool, FilterError> {
    match Filter::open() {
        Ok(filter) => remove(&filter, &name(instance), &balance::name(instance)),
        // This kernel has no packet filter.
        Err(error) if error.errno() == Some(libc::EPROTONOSUPPORT) => Ok(false),
        Err(error) => Err(error),
    }
}

fn remove(filter: &Filter, name: &str, balance: &str) -> Result<bool, FilterError> {
    let mut found = false;
    let guard = guard::name(name);
    // What balances first: until then connections find their way.
    for table in [balance, &guard].into_iter().flat_map(balance::tables).chain(rules::tables(name))
    {
        if filter.has(table)? {
            let mut batch = Batch::new();
            batch.delete_table(table);
            filter.change(batch)?;
            found = true;
        }
    }
    Ok(found)
}

fn name(instance: &str) -> String {
    format!("kube-vip-{instance}")
}

/// The variable is for tests: `output` as if the kernel were older than 5.16, `none` as if it had no
/// packet filter.
fn forced(way: &str) -> bool {
    cfg!(feature = "testing")
        && std::env::var_os("KUBE_VIP_FENCE").is_some_and(|forced| forced == way)
}

#[cfg(test)]
mod tests;

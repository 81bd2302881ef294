//! The nftables fence, which lets a host without eBPF announce a VIP only while its lease is valid.
//!
//! A lease ends at the earlier of two deadlines. One is an absolute wall-clock time in nanoseconds, which is
//! unaffected by process pauses and system suspend. The other is a set element's timeout in jiffies, which is
//! unaffected by clock changes.
//!
//! The load balancing rules (`balance.rs`) use the same deadlines, so a host without a lease accepts no new
//! connections.
//!
//! A dedicated thread writes the rules, because programs with large rulesets can hold the nftables lock for a long
//! time, and elections must not wait for them.
//!
//! Each renewal is one transaction of about 90 µs. After a restart the old tables stay until the transaction in
//! which the new agent's lease begins.

mod balance;
pub(super) mod delivery;
pub(super) mod draining;
pub(super) mod driver;
mod guard;
mod local_clients;
pub(super) mod resets;
mod rules;
mod tunnels;
pub(super) mod untranslated;
mod writer;

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_common::lease::Lease;
use tracing::{info, warn};

use self::rules::{ClockReading, Terms};
use self::writer::Writer;
use crate::linux::boot_time;
use crate::linux::netfilter::{Batch, Filter, NetfilterError};

pub(crate) use balance::BalancerSpec;
pub(crate) use local_clients::LocalClientRules;
pub(crate) use rules::{FenceHook, FenceSpec};
pub(crate) use tunnels::{TunnelFence, remove_tunnel_fence};

/// The timeout of a synchronous rule update.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for starting or ending a lease, which blocks the election. A release is reported to peers only once
/// the kernel has applied it.
const LEASE_WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// What each lease adds to that timeout when many end in one transaction.
const TIMEOUT_PER_LEASE: Duration = Duration::from_millis(1);
/// Renewals within this window share one transaction.
const COALESCE_WINDOW: Duration = Duration::from_millis(1);
/// How often the wall clock is checked for steps while a lease is held.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The wall clock counts as stepped if its offset from boot time changes by more than this many nanoseconds.
const CLOCK_STEP_THRESHOLD: u64 = 1_000_000;

/// A shared handle to an instance's nftables rules and their writer thread.
#[derive(Clone)]
pub(crate) struct NftFence(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    /// Signalled when a write is requested.
    requested: Condvar,
    /// Signalled after each write attempt.
    done: Condvar,
}

#[derive(Default)]
struct State {
    spec: FenceSpec,
    terms: Terms,
    /// The desired load balancing; `None` keeps a previous agent's rules.
    balanced: Option<Arc<BalancerSpec>>,
    /// Why the kernel rejected the load balancing rules.
    unbalanced: Option<String>,
    /// The leases that the kernel has acknowledged.
    written: Terms,
    /// The leases in flight, including those of failed writes that may still have been applied.
    sent: Terms,
    requested_changes: u64,
    /// The number of requested changes that the writer has attempted.
    attempted_changes: u64,
    /// A caller is waiting, so the write must not be delayed.
    urgent: bool,
    /// The error of the last write.
    failure: Option<Failure>,
    fence_hook: Option<FenceHook>,
    /// Rejected load balancing rules should be retried.
    retry_balancer: bool,
    closing: bool,
    /// The writer ends, and leaves the rules in place.
    releasing: bool,
}

impl State {
    /// The requested, in-flight or written version of a lease, whichever ends last.
    fn latest(&self, index: u32) -> Lease {
        let all = [&self.written, &self.sent, &self.terms];
        let known = all.into_iter().filter_map(|terms| terms.get(&index));
        known.max_by_key(|lease| lease.until).copied().unwrap_or_default()
    }

    /// The indices of the leases that have ended since the last write; `None` if there are none, or anything else needs
    /// writing.
    fn only_ended(&self) -> Option<Vec<u32>> {
        let now = boot_time();
        let mut ended = Vec::new();
        for (index, lease) in &self.terms {
            if self.written.get(index) == Some(lease) {
                continue;
            }
            if lease.holds_at(now) {
                return None;
            }
            ended.push(*index);
        }

        if ended.is_empty() || self.retry_balancer || self.failure.is_some() {
            return None;
        }
        Some(ended)
    }

    /// Copies what is to be written, and marks it as in flight. On a retry, `writer` forgets the rules that the kernel
    /// has rejected.
    fn take_request(&mut self, writer: &mut Writer) -> WriteRequest {
        self.urgent = false;
        let request = WriteRequest {
            spec: self.spec.clone(),
            terms: self.terms.clone(),
            balanced: self.balanced.clone(),
            ended: self.only_ended(),
            change_number: self.requested_changes,
            closing: self.closing,
        };

        if std::mem::take(&mut self.retry_balancer) {
            writer.rejected = None;
        }
        self.mark_sent();
        request
    }

    /// Marks the requested leases as in flight, keeping the later deadline of each.
    fn mark_sent(&mut self) {
        for (index, lease) in &self.terms {
            let sent = self.sent.entry(*index).or_insert(*lease);
            if lease.until > sent.until {
                *sent = *lease;
            }
        }
    }

    fn record_success(&mut self, written: Terms) {
        if self.failure.take().is_some() {
            info!("nftables lease updates have recovered");
        }
        self.written = written;
        self.sent.clear();
    }

    fn record_failure(&mut self, error: &NetfilterError) {
        if self.failure.is_none() {
            warn!(%error, "failed to update the nftables fence; VIP leases will expire at their deadline");
        }

        let kind = match error.errno() {
            Some(errno) => io::Error::from_raw_os_error(errno).kind(),
            None => io::ErrorKind::Other,
        };
        self.failure = Some(Failure(kind, error.to_string()));
    }
}

/// The part of [`State`] that one write applies.
struct WriteRequest {
    spec: FenceSpec,
    terms: Terms,
    balanced: Option<Arc<BalancerSpec>>,
    /// See [`State::only_ended`].
    ended: Option<Vec<u32>>,
    /// The number of requested changes that this covers.
    change_number: u64,
    closing: bool,
}

impl WriteRequest {
    /// Applies the request. A full write sets `wall_offset` to the wall clock's present offset from boot time.
    fn write(&self, writer: &mut Writer, wall_offset: &mut u64) -> Result<(), NetfilterError> {
        if self.closing {
            return writer.remove();
        }
        // Ending leases alone needs only a small transaction. If that fails, everything is written.
        if let Some(ended) = &self.ended
            && writer.end(&self.spec, ended)
        {
            return Ok(());
        }

        *wall_offset = ClockReading::now().wall_offset();
        writer.write(&self.spec, self.balanced.as_ref(), &self.terms)
    }
}

#[derive(Clone, Debug)]
struct Failure(io::ErrorKind, String);

impl From<Failure> for io::Error {
    fn from(Failure(kind, text): Failure) -> Self {
        Self::new(kind, text)
    }
}

impl NftFence {
    /// Starts the writer in the calling thread's network namespace. No rules exist before [`NftFence::set_vips`].
    pub(crate) fn open(instance: &str) -> Result<Self, NetfilterError> {
        if is_hook_forced("none") {
            return Err(NetfilterError::Reach(io::Error::other("KUBE_VIP_FENCE=none")));
        }

        let writer = Writer::open(instance)?;
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            requested: Condvar::new(),
            done: Condvar::new(),
        });

        let for_thread = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("nftables".to_owned())
            .spawn(move || run(writer, &for_thread))
            .map_err(NetfilterError::Reach)?;
        Ok(Self(shared))
    }

    /// Sets the fenced VIPs and interfaces, and waits for the write. VIPs without a lease are blocked.
    pub(crate) fn set_vips(&self, spec: FenceSpec) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.spec == spec && state.failure.is_none() {
            return Ok(());
        }
        state.spec = spec;
        self.0.write_and_wait(state, WRITE_TIMEOUT)
    }

    /// Queues the load balancing rules for the next write, so that they are in place when a lease starts.
    pub(crate) fn balance(&self, balanced: BalancerSpec) {
        let mut state = self.0.lock();
        if state.balanced.as_deref() != Some(&balanced) {
            state.balanced = Some(Arc::new(balanced));
        }
    }

    /// Writes pending changes, and restores rules that another program removed. Returns the reason if load balancing
    /// is disabled.
    pub(crate) fn flush(&self) -> Option<String> {
        let mut state = self.0.lock();
        state.retry_balancer = true;
        match self.0.write_and_wait(state, WRITE_TIMEOUT) {
            Ok(()) => self.0.lock().unbalanced.clone(),
            Err(error) => Some(error.to_string()),
        }
    }

    /// The hook of the fence rules, if they are installed.
    pub(crate) fn fence_hook(&self) -> Option<FenceHook> {
        let state = self.0.lock();
        if state.failure.is_some() {
            return None;
        }
        state.fence_hook
    }

    pub(crate) fn get(&self, index: u32) -> Lease {
        self.0.lock().latest(index)
    }

    /// The version of a lease that the kernel has acknowledged.
    pub(crate) fn written(&self, index: u32) -> Lease {
        self.0.lock().written.get(&index).copied().unwrap_or_default()
    }

    /// Sets a lease. A renewal returns immediately; starting or ending a lease waits for the kernel.
    pub(crate) fn set(&self, index: u32, lease: Lease) -> io::Result<()> {
        let mut state = self.0.lock();
        let now = boot_time();
        let held = state.written.get(&index).is_some_and(|old| old.holds_at(now));
        if held && lease.holds_at(now) {
            drop(state);
            self.queue(index, lease);
            return Ok(());
        }

        state.terms.insert(index, lease);
        self.0.write_and_wait(state, LEASE_WRITE_TIMEOUT)
    }

    /// Ends leases in one transaction, and waits for the kernel.
    pub(crate) fn end_all(&self, indices: &[u32]) -> io::Result<()> {
        let mut state = self.0.lock();
        let now = boot_time();
        let mut count = 0;
        for &index in indices {
            let lease = state.latest(index);
            if lease.until > now {
                state.terms.insert(index, Lease { until: now, ..lease });
                count += 1;
            }
        }

        if count == 0 {
            return Ok(());
        }
        let timeout = WRITE_TIMEOUT.min(LEASE_WRITE_TIMEOUT + TIMEOUT_PER_LEASE * count);
        self.0.write_and_wait(state, timeout)
    }

    /// Starts or renews a lease without waiting, so that many share one transaction.
    pub(crate) fn queue(&self, index: u32, lease: Lease) {
        let mut state = self.0.lock();
        state.terms.insert(index, lease);
        state.requested_changes += 1;
        self.0.requested.notify_one();
    }

    /// Removes all rules and leases.
    pub(crate) fn close(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.closing = true;
        self.0.write_and_wait(state, WRITE_TIMEOUT)
    }

    /// Closes the writer's socket, which owns the tables, so that another process can change them.
    pub(crate) fn release(&self) {
        let mut state = self.0.lock();
        state.releasing = true;
        let _ = self.0.write_and_wait(state, WRITE_TIMEOUT);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // The state is consistent even after a panic, so poisoning is ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Requests a write and waits for its result.
    fn write_and_wait(
        &self,
        mut state: MutexGuard<'_, State>,
        timeout: Duration,
    ) -> io::Result<()> {
        state.requested_changes += 1;
        state.urgent = true;
        let change_number = state.requested_changes;
        self.requested.notify_one();

        let is_pending = |state: &mut State| state.attempted_changes < change_number;
        let waited = self.done.wait_timeout_while(state, timeout, is_pending);
        let (state, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        if waited.timed_out() {
            let text = format!("nftables update timed out after {timeout:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }

        match &state.failure {
            Some(failure) => Err(failure.clone().into()),
            None => Ok(()),
        }
    }

    /// Waits for a requested change, or for a wall-clock step that invalidates the deadlines.
    fn wait_for_change(&self, wall_offset: u64) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        while state.requested_changes == state.attempted_changes {
            let now = boot_time();
            let has_deadline = |lease: &Lease| lease.until != u64::MAX && lease.holds_at(now);
            if !state.written.values().any(has_deadline) {
                state = self.requested.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            }

            if has_clock_stepped(wall_offset) {
                break;
            }

            let waited = self.requested.wait_timeout(state, CLOCK_CHECK_INTERVAL);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        }
        state
    }
}

/// Whether the wall clock has been stepped since its offset from boot time was `old_offset`.
fn has_clock_stepped(old_offset: u64) -> bool {
    let step = ClockReading::now().wall_offset().wrapping_sub(old_offset).cast_signed();
    step.unsigned_abs() > CLOCK_STEP_THRESHOLD
}

/// The writer thread: writes each requested state to the kernel and publishes the result, until the fence is closed or
/// released.
fn run(mut writer: Writer, shared: &Shared) {
    let mut wall_offset = 0;
    loop {
        let mut state = shared.wait_for_change(wall_offset);
        // Nobody is waiting, so let further renewals join this transaction.
        if !state.urgent {
            drop(state);
            std::thread::sleep(COALESCE_WINDOW);
            state = shared.lock();
        }

        if state.releasing {
            drop(writer);
            state.failure =
                Some(Failure(io::ErrorKind::Other, "another agent has the rules".into()));
            // All present and future requests fail at once.
            state.attempted_changes = u64::MAX;
            shared.done.notify_all();
            return;
        }

        // Copy the request, so that the lock is free while the kernel works.
        let request = state.take_request(&mut writer);
        drop(state);

        let result = request.write(&mut writer, &mut wall_offset);

        let mut state = shared.lock();
        state.unbalanced = writer.rejected.as_ref().map(|rejected| rejected.reason.clone());
        state.attempted_changes = request.change_number;
        match result {
            Ok(()) if request.closing => state.record_success(Terms::new()),
            Ok(()) => state.record_success(request.terms),
            Err(error) => state.record_failure(&error),
        }
        state.fence_hook = writer.installed.as_ref().map(|fence| fence.options.fence_hook);

        shared.done.notify_all();
        if request.closing {
            return;
        }
    }
}

/// Removes a previous agent's nftables tables, and returns whether there were any.
pub(crate) fn remove_leftovers(instance: &str) -> Result<bool, NetfilterError> {
    match Filter::open() {
        Ok(filter) => remove(&filter, &name(instance), &balance::name(instance)),
        // This kernel has no netfilter support.
        Err(error) if error.errno() == Some(libc::EPROTONOSUPPORT) => Ok(false),
        Err(error) => Err(error),
    }
}

fn remove(filter: &Filter, name: &str, balance: &str) -> Result<bool, NetfilterError> {
    let copy = copy_name(balance);
    let guard = guard::name(name);
    let trace = format!("{name}.{TRACE}");
    // Remove the load balancer first, and the fence last.
    let names = [balance, &copy, &guard, &trace];
    let tables = names.into_iter().flat_map(balance::tables).chain(rules::tables(name));

    let mut found = false;
    for table in tables {
        if filter.has(table)? {
            let mut batch = Batch::new();
            batch.delete_table(table);
            filter.change(batch)?;
            found = true;
        }
    }
    Ok(found)
}

fn copy_name(tables: &str) -> String {
    format!("{tables}.copy")
}

const TRACE: &str = "trace";

/// The table that exists while the agent traces connections.
pub(crate) fn trace_table(instance: &str) -> String {
    format!("{}.{TRACE}", name(instance))
}

fn name(instance: &str) -> String {
    format!("kube-vip-{instance}")
}

/// A test switch: `output` simulates a kernel before 5.16, and `none` one without nftables.
fn is_hook_forced(fence_hook: &str) -> bool {
    cfg!(feature = "testing")
        && std::env::var_os("KUBE_VIP_FENCE").is_some_and(|forced| forced == fence_hook)
}

#[cfg(test)]
mod tests;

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

use self::rules::{ClockReading, LeasesByIndex};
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
    leases: LeasesByIndex,
    /// The desired load balancing; `None` keeps a previous agent's rules.
    balancer: Option<Arc<BalancerSpec>>,
    /// Why the kernel rejected the load balancing rules.
    balancer_error: Option<String>,
    /// The leases that the kernel has acknowledged.
    written: LeasesByIndex,
    /// The leases in flight, including those of failed writes that may still have been applied.
    sent: LeasesByIndex,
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
    is_removing_rules: bool,
    /// The writer ends, and leaves the rules in place.
    is_handing_over: bool,
}

impl State {
    /// Returns the version of a lease that ends last, among the one that the kernel has acknowledged (`written`), the
    /// one in flight (`sent`), and the requested one (`leases`).
    fn latest(&self, index: u32) -> Lease {
        let all = [&self.written, &self.sent, &self.leases];
        let known = all.into_iter().filter_map(|leases| leases.get(&index));
        known.max_by_key(|lease| lease.until).copied().unwrap_or_default()
    }

    /// If the only pending change is that some leases have ended, returns their indices, so that a small nftables
    /// transaction suffices. Returns `None` if no lease has ended, or anything else needs writing.
    fn only_ended(&self) -> Option<Vec<u32>> {
        let now = boot_time();
        let mut ended = Vec::new();
        for (index, lease) in &self.leases {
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

    /// Copies the state that the writer thread must write to nftables, and marks its leases as in flight. If a retry of
    /// the load balancing rules was requested, makes `writer` forget that the kernel has rejected them.
    fn take_request(&mut self, writer: &mut Writer) -> WriteRequest {
        self.urgent = false;
        let request = WriteRequest {
            spec: self.spec.clone(),
            leases: self.leases.clone(),
            balancer: self.balancer.clone(),
            ended: self.only_ended(),
            change_number: self.requested_changes,
            is_removing_rules: self.is_removing_rules,
        };

        if std::mem::take(&mut self.retry_balancer) {
            writer.rejected = None;
        }
        self.mark_sent();
        request
    }

    /// Marks the requested leases as in flight, keeping the later deadline of each.
    fn mark_sent(&mut self) {
        for (index, lease) in &self.leases {
            let sent = self.sent.entry(*index).or_insert(*lease);
            if lease.until > sent.until {
                *sent = *lease;
            }
        }
    }

    /// Records that the kernel now has the leases in `written`, and logs the end of any earlier failure.
    fn record_success(&mut self, written: LeasesByIndex) {
        if self.failure.take().is_some() {
            info!("nftables lease updates have recovered");
        }
        self.written = written;
        self.sent.clear();
    }

    /// Records a failed nftables write for the callers that wait for it. Only the first in a row is logged.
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
    leases: LeasesByIndex,
    balancer: Option<Arc<BalancerSpec>>,
    /// See [`State::only_ended`].
    ended: Option<Vec<u32>>,
    /// The number of requested changes that this covers.
    change_number: u64,
    is_removing_rules: bool,
}

impl WriteRequest {
    /// Writes this request to nftables: removes all rules, ends some leases, or writes everything. The rules hold
    /// wall-clock deadlines, so a full write stores the wall clock's offset from boot time in `wall_offset`, by which a
    /// later clock step is detected.
    fn write(&self, writer: &mut Writer, wall_offset: &mut u64) -> Result<(), NetfilterError> {
        if self.is_removing_rules {
            return writer.remove();
        }
        // Ending leases alone needs only a small transaction. If that fails, everything is written.
        if let Some(ended) = &self.ended
            && writer.end(&self.spec, ended)
        {
            return Ok(());
        }

        *wall_offset = ClockReading::now().wall_offset();
        writer.write(&self.spec, self.balancer.as_ref(), &self.leases)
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

    /// Sets the VIPs and interfaces that the nftables rules cover, and waits until the kernel has them. This host can
    /// then announce a VIP only while it has a lease for it.
    pub(crate) fn set_vips(&self, spec: FenceSpec) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.spec == spec && state.failure.is_none() {
            return Ok(());
        }
        state.spec = spec;
        self.0.write_and_wait(state, WRITE_TIMEOUT)
    }

    /// Queues the load balancing rules for the next write, so that they are in place when a lease starts.
    pub(crate) fn set_balancer(&self, balancer: BalancerSpec) {
        let mut state = self.0.lock();
        if state.balancer.as_deref() != Some(&balancer) {
            state.balancer = Some(Arc::new(balancer));
        }
    }

    /// Writes pending changes, and restores rules that another program removed. Returns the reason if load balancing
    /// is disabled.
    pub(crate) fn write_now(&self) -> Option<String> {
        let mut state = self.0.lock();
        state.retry_balancer = true;
        match self.0.write_and_wait(state, WRITE_TIMEOUT) {
            Ok(()) => self.0.lock().balancer_error.clone(),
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
        let is_valid_in_kernel = state.written.get(&index).is_some_and(|old| old.holds_at(now));
        let is_renewal = is_valid_in_kernel && lease.holds_at(now);
        if is_renewal {
            drop(state);
            self.queue(index, lease);
            return Ok(());
        }

        state.leases.insert(index, lease);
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
                state.leases.insert(index, Lease { until: now, ..lease });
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
        state.leases.insert(index, lease);
        state.requested_changes += 1;
        self.0.requested.notify_one();
    }

    /// Leaves a lease out of future writes, without requesting one.
    fn forget(&self, index: u32) {
        self.0.lock().leases.remove(&index);
    }

    /// Removes all rules and leases.
    pub(crate) fn close(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state.is_removing_rules = true;
        self.0.write_and_wait(state, WRITE_TIMEOUT)
    }

    /// Closes the writer's socket, which owns the tables, so that another process can change them.
    pub(crate) fn release(&self) {
        let mut state = self.0.lock();
        state.is_handing_over = true;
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

    /// Blocks the writer thread until a change is requested, or the wall clock is stepped. The rules hold lease
    /// deadlines as wall-clock times, so a step means that they must be written again. `wall_offset` is the wall
    /// clock's offset from boot time when they were written.
    fn wait_for_change(&self, wall_offset: u64) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        while state.requested_changes == state.attempted_changes {
            let now = boot_time();
            let has_deadline = |lease: &Lease| lease.until != u64::MAX && lease.holds_at(now);
            // Without a pending deadline, the clock need not be polled.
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

/// The writer thread: writes each requested state to the kernel, and publishes the result in `shared`. It ends when it
/// has removed the rules, or has handed them over to another agent.
fn run(mut writer: Writer, shared: &Shared) {
    // The offset of the wall clock from boot time at the last full write. The rules hold wall-clock deadlines, so they
    // must be written again if that offset jumps.
    let mut wall_offset = 0;
    loop {
        let mut state = shared.wait_for_change(wall_offset);
        // Nobody is waiting, so let further renewals join this transaction.
        if !state.urgent {
            drop(state);
            std::thread::sleep(COALESCE_WINDOW);
            state = shared.lock();
        }

        if state.is_handing_over {
            // Closing the writer's socket ends its ownership of the tables.
            drop(writer);
            state.failure =
                Some(Failure(io::ErrorKind::Other, "another agent has the rules".into()));
            // Callers wait until `attempted_changes` reaches their request's number. With the maximum, all present and
            // future ones return at once, with the failure above.
            state.attempted_changes = u64::MAX;
            shared.done.notify_all();
            return;
        }

        // Copy the request, so that the lock is free while the kernel works.
        let request = state.take_request(&mut writer);
        drop(state);

        let result = request.write(&mut writer, &mut wall_offset);

        // Publish the result, and wake the callers that wait for it.
        let mut state = shared.lock();
        state.balancer_error = writer.rejected.as_ref().map(|rejected| rejected.reason.clone());
        state.attempted_changes = request.change_number;
        match result {
            Ok(()) if request.is_removing_rules => state.record_success(LeasesByIndex::new()),
            Ok(()) => state.record_success(request.leases),
            Err(error) => state.record_failure(&error),
        }
        state.fence_hook = writer.installed.as_ref().map(|fence| fence.options.fence_hook);

        shared.done.notify_all();
        if request.is_removing_rules {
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

/// Deletes an instance's nftables tables, and returns whether there were any. The fence, the tables that block VIPs
/// without a lease, is deleted last.
fn remove(filter: &Filter, fence_name: &str, balancer_name: &str) -> Result<bool, NetfilterError> {
    let balancer_copy_name = copy_name(balancer_name);
    let guard_name = guard::name(fence_name);
    let trace_name = format!("{fence_name}.{TRACE}");

    // Like the load balancer, each of these has an IPv4 and an IPv6 table.
    let names = [balancer_name, &balancer_copy_name, &guard_name, &trace_name];
    let tables = names.into_iter().flat_map(balance::tables).chain(rules::tables(fence_name));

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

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
use std::sync::Arc;
use std::time::Duration;

use kube_vip_common::lease::Lease;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tracing::{info, warn};

use self::rules::{ClockReading, LeasesByIndex};
use self::writer::Writer;
use crate::linux::boot_time;
use crate::linux::netfilter::{Filter, NetfilterError};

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
pub(crate) struct NftFence {
    shared: Arc<Shared>,
}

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
    /// The leases as the callers want them.
    requested_leases: LeasesByIndex,
    /// The desired load balancing; `None` keeps a previous agent's rules.
    balancer: Option<Arc<BalancerSpec>>,
    /// Why the kernel rejected the load balancing rules.
    balancer_error: Option<String>,
    /// The leases that the kernel has acknowledged.
    written_leases: LeasesByIndex,
    /// The leases in flight, including those of failed writes that may still have been applied.
    in_flight_leases: LeasesByIndex,
    requested_changes: u64,
    /// The number of the last requested change that the writer has attempted.
    last_attempted_change: u64,
    /// A caller is waiting, so the write must not be delayed.
    is_urgent: bool,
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
    /// Returns the version of a lease that ends last, among the one that the kernel has acknowledged, the one in
    /// flight, and the requested one.
    fn latest(&self, index: u32) -> Lease {
        let all = [&self.written_leases, &self.in_flight_leases, &self.requested_leases];
        let known = all.into_iter().filter_map(|leases| leases.get(&index));
        known.max_by_key(|lease| lease.until).copied().unwrap_or_default()
    }

    /// If the only pending change is that some leases have ended, returns their indices, so that a small nftables
    /// transaction suffices. Returns `None` if no lease has ended, or anything else needs writing.
    fn only_lease_endings(&self) -> Option<Vec<u32>> {
        let now = boot_time();
        let mut ended = Vec::new();
        for (index, lease) in &self.requested_leases {
            let is_unchanged = self.written_leases.get(index) == Some(lease);
            if is_unchanged {
                continue;
            }
            let is_start_or_renewal = lease.holds_at(now);
            if is_start_or_renewal {
                return None;
            }
            ended.push(*index);
        }

        let needs_full_write = self.retry_balancer || self.failure.is_some();
        if ended.is_empty() || needs_full_write {
            return None;
        }
        Some(ended)
    }

    /// Whether the kernel has a valid lease that is not unlimited.
    fn has_upcoming_deadline(&self) -> bool {
        let now = boot_time();
        self.written_leases.values().any(|lease| lease.until != u64::MAX && lease.holds_at(now))
    }

    /// Starts a write: copies what the writer thread must put into nftables, and marks the leases as being written.
    /// That is the VIPs and interfaces (`spec`), their leases, and the load balancing rules.
    fn take_request(&mut self, writer: &mut Writer) -> WriteRequest {
        // This write serves all callers that are waiting so far.
        self.is_urgent = false;
        let request = WriteRequest {
            spec: self.spec.clone(),
            leases: self.requested_leases.clone(),
            balancer: self.balancer.clone(),
            only_lease_endings: self.only_lease_endings(),
            // Changes are numbered consecutively, so their count is the number of the latest one.
            change_number: self.requested_changes,
            is_removing_rules: self.is_removing_rules,
        };

        // The writer skips load balancing rules that the kernel has rejected. Clearing that record makes it try again.
        if std::mem::take(&mut self.retry_balancer) {
            writer.rejected = None;
        }
        self.mark_in_flight();
        request
    }

    /// Records the requested leases as "in flight": being written to the kernel, but not yet acknowledged.
    ///
    /// An earlier write may have been applied although it has failed. So each lease keeps the later of its two
    /// deadlines.
    fn mark_in_flight(&mut self) {
        for (index, lease) in &self.requested_leases {
            let in_flight = self.in_flight_leases.entry(*index).or_insert(*lease);
            if lease.until > in_flight.until {
                *in_flight = *lease;
            }
        }
    }

    /// Records the outcome of the writer thread's attempt at `request`, for the callers that wait for it.
    ///
    /// This includes two facts from `writer`: why the kernel has rejected the load balancing rules, if it has, and at
    /// which netfilter hook the rules that block announcements are installed.
    fn record_attempt(
        &mut self,
        request: WriteRequest,
        result: Result<(), NetfilterError>,
        writer: &Writer,
    ) {
        self.balancer_error = writer.rejected.as_ref().map(|rejected| rejected.reason.clone());
        self.last_attempted_change = request.change_number;
        match result {
            Ok(()) if request.is_removing_rules => self.record_success(LeasesByIndex::new()),
            Ok(()) => self.record_success(request.leases),
            Err(error) => self.record_failure(&error),
        }
        self.fence_hook = writer.installed.as_ref().map(|fence| fence.options.fence_hook);
    }

    /// Makes all pending and future writes fail at once, because another agent has taken over the rules.
    fn record_handover(&mut self) {
        let message = "another agent has the rules".to_owned();
        self.failure = Some(Failure { kind: io::ErrorKind::Other, message });
        // A caller waits until this counter reaches the number of its request, so the maximum releases all callers.
        self.last_attempted_change = u64::MAX;
    }

    /// Records that the kernel now has the leases in `written`, and logs the end of any earlier failure.
    fn record_success(&mut self, written: LeasesByIndex) {
        if self.failure.take().is_some() {
            info!("nftables lease updates have recovered");
        }
        self.written_leases = written;
        self.in_flight_leases.clear();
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
        self.failure = Some(Failure { kind, message: error.to_string() });
    }
}

/// The part of [`State`] that one write applies.
struct WriteRequest {
    spec: FenceSpec,
    leases: LeasesByIndex,
    balancer: Option<Arc<BalancerSpec>>,
    /// See [`State::only_lease_endings`].
    only_lease_endings: Option<Vec<u32>>,
    /// The number of requested changes that this covers.
    change_number: u64,
    is_removing_rules: bool,
}

impl WriteRequest {
    /// Writes this request to nftables. It removes all rules, ends some leases if nothing else has changed, or else
    /// writes everything.
    ///
    /// The rules hold wall-clock deadlines, which a clock step would falsify. To detect one, a full write sets
    /// `wall_offset` to the wall clock's current offset from boot time.
    fn write(&self, writer: &mut Writer, wall_offset: &mut u64) -> Result<(), NetfilterError> {
        if self.is_removing_rules {
            return writer.remove_all();
        }
        // Ending leases alone needs only a small transaction. If that fails, everything is written.
        if let Some(indices) = &self.only_lease_endings
            && writer.try_end_leases(&self.spec, indices)
        {
            return Ok(());
        }

        *wall_offset = ClockReading::now().wall_offset();
        writer.write(&self.spec, self.balancer.as_ref(), &self.leases)
    }
}

#[derive(Clone, Debug)]
struct Failure {
    kind: io::ErrorKind,
    message: String,
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        Self::new(failure.kind, failure.message)
    }
}

impl NftFence {
    /// Starts the thread that writes this instance's nftables rules, in the calling thread's network namespace. No
    /// rules exist before [`NftFence::set_vips`].
    pub(crate) fn open(instance: &str) -> Result<Self, NetfilterError> {
        // Tests can simulate a kernel without nftables.
        if is_forced_by_test_env("none") {
            return Err(NetfilterError::Socket(io::Error::other("KUBE_VIP_FENCE=none")));
        }

        let writer = Writer::open(instance)?;
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            requested: Condvar::new(),
            done: Condvar::new(),
        });

        let shared_with_thread = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("nftables".to_owned())
            .spawn(move || run_writer(writer, &shared_with_thread))
            .map_err(NetfilterError::Socket)?;
        Ok(Self { shared })
    }

    /// Sets the VIPs and interfaces that the nftables rules cover, and waits until the kernel has them. This host can
    /// then announce a VIP only while it has a lease for it.
    pub(crate) fn set_vips(&self, spec: FenceSpec) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        if state.spec == spec && state.failure.is_none() {
            return Ok(());
        }
        state.spec = spec;
        self.shared.write_and_wait(state, WRITE_TIMEOUT)
    }

    /// Queues the load balancing rules for the next write, so that they are in place when a lease starts.
    pub(crate) fn set_balancer(&self, balancer: BalancerSpec) {
        let mut state = self.shared.state.lock();
        if state.balancer.as_deref() != Some(&balancer) {
            state.balancer = Some(Arc::new(balancer));
        }
    }

    /// Writes pending changes, and restores rules that another program removed. Returns the reason if load balancing
    /// is disabled.
    pub(crate) fn write_now(&self) -> Option<String> {
        let mut state = self.shared.state.lock();
        state.retry_balancer = true;
        match self.shared.write_and_wait(state, WRITE_TIMEOUT) {
            Ok(()) => self.shared.state.lock().balancer_error.clone(),
            Err(error) => Some(error.to_string()),
        }
    }

    /// The hook of the fence rules, if they are installed.
    pub(crate) fn fence_hook(&self) -> Option<FenceHook> {
        let state = self.shared.state.lock();
        if state.failure.is_some() {
            return None;
        }
        state.fence_hook
    }

    /// Returns the lease at `index` with its latest known deadline. That may be the one in the kernel, one that is
    /// being written, or one that is only queued.
    pub(crate) fn latest(&self, index: u32) -> Lease {
        self.shared.state.lock().latest(index)
    }

    /// The version of a lease that the kernel has acknowledged.
    pub(crate) fn written(&self, index: u32) -> Lease {
        self.shared.state.lock().written_leases.get(&index).copied().unwrap_or_default()
    }

    /// Writes a lease, the deadline until which this host may answer for a VIP, to nftables. A renewal is only queued,
    /// whereas starting or ending a lease waits for the kernel.
    pub(crate) fn set(&self, index: u32, lease: Lease) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        let now = boot_time();
        let is_valid_in_kernel =
            state.written_leases.get(&index).is_some_and(|old| old.holds_at(now));
        let is_renewal = is_valid_in_kernel && lease.holds_at(now);
        if is_renewal {
            // `queue` takes the lock itself.
            drop(state);
            self.queue(index, lease);
            return Ok(());
        }

        state.requested_leases.insert(index, lease);
        self.shared.write_and_wait(state, LEASE_WRITE_TIMEOUT)
    }

    /// Ends the leases with these indices in one nftables transaction, by setting their deadlines to the present, and
    /// waits for the kernel. Those that have already expired are skipped.
    pub(crate) fn end_all(&self, indices: &[u32]) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        let now = boot_time();
        let mut ended_count = 0;
        for &index in indices {
            let lease = state.latest(index);
            if lease.until > now {
                state.requested_leases.insert(index, Lease { until: now, ..lease });
                ended_count += 1;
            }
        }

        if ended_count == 0 {
            return Ok(());
        }
        let timeout = WRITE_TIMEOUT.min(LEASE_WRITE_TIMEOUT + TIMEOUT_PER_LEASE * ended_count);
        self.shared.write_and_wait(state, timeout)
    }

    /// Starts or renews a VIP's lease, the deadline until which this host may answer for it. `index` identifies the
    /// VIP's lease.
    ///
    /// This only queues the change, so that many leases share one nftables transaction.
    pub(crate) fn queue(&self, index: u32, lease: Lease) {
        let mut state = self.shared.state.lock();
        state.requested_leases.insert(index, lease);
        state.requested_changes += 1;
        self.shared.requested.notify_one();
    }

    /// Leaves the lease at `index` out of future nftables writes. This does not trigger a write.
    fn forget(&self, index: u32) {
        self.shared.state.lock().requested_leases.remove(&index);
    }

    /// Removes all rules and leases.
    pub(crate) fn close(&self) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        state.is_removing_rules = true;
        self.shared.write_and_wait(state, WRITE_TIMEOUT)
    }

    /// Makes the writer thread close its netlink socket, and waits for that. The socket owns the tables, so another
    /// process can change them only afterwards.
    pub(crate) fn release(&self) {
        let mut state = self.shared.state.lock();
        state.is_handing_over = true;
        // After a handover, every request reports a failure, including this one.
        let _ = self.shared.write_and_wait(state, WRITE_TIMEOUT);
    }
}

impl Shared {
    /// Asks the writer thread to write `state` to nftables without delay, and waits up to `timeout` for the result.
    fn write_and_wait(
        &self,
        mut state: MutexGuard<'_, State>,
        timeout: Duration,
    ) -> io::Result<()> {
        state.requested_changes += 1;
        state.is_urgent = true;
        let change_number = state.requested_changes;
        self.requested.notify_one();

        let is_pending = |state: &mut State| state.last_attempted_change < change_number;
        self.done.wait_while_for(&mut state, is_pending, timeout);
        if is_pending(&mut state) {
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
        let mut state = self.state.lock();
        while state.requested_changes == state.last_attempted_change {
            // Unless a lease in the kernel has yet to expire, the clock need not be polled.
            if !state.has_upcoming_deadline() {
                self.requested.wait(&mut state);
                continue;
            }

            if has_clock_stepped(wall_offset) {
                break;
            }

            self.requested.wait_for(&mut state, CLOCK_CHECK_INTERVAL);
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
fn run_writer(mut writer: Writer, shared: &Shared) {
    // The offset of the wall clock from boot time at the last full write. The rules hold wall-clock deadlines, so they
    // must be written again if that offset jumps.
    let mut wall_offset = 0;
    loop {
        let mut state = shared.wait_for_change(wall_offset);
        // If no caller is waiting for the write, give further lease renewals time to join its transaction.
        if !state.is_urgent {
            drop(state);
            std::thread::sleep(COALESCE_WINDOW);
            state = shared.state.lock();
        }

        if state.is_handing_over {
            // Closing the writer's socket ends its ownership of the tables.
            drop(writer);
            state.record_handover();
            shared.done.notify_all();
            return;
        }

        // Copy the request, so that the lock is free while the kernel works.
        let request = state.take_request(&mut writer);
        drop(state);

        let result = request.write(&mut writer, &mut wall_offset);

        // Publish the result, and wake the callers that wait for it.
        let is_last_request = request.is_removing_rules;
        let mut state = shared.state.lock();
        state.record_attempt(request, result, &writer);
        shared.done.notify_all();
        if is_last_request {
            return;
        }
    }
}

/// Removes a previous agent's nftables tables, and returns whether there were any.
pub(crate) fn remove_leftovers(instance: &str) -> Result<bool, NetfilterError> {
    match Filter::open() {
        Ok(filter) => remove_tables(&filter, &name(instance), &balance::name(instance)),
        // This kernel has no netfilter support.
        Err(error) if error.errno() == Some(libc::EPROTONOSUPPORT) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Deletes an instance's nftables tables, and returns whether there were any.
///
/// The fence tables block the VIPs without a lease. They are deleted last, so that they protect for as long as
/// possible.
fn remove_tables(
    filter: &Filter,
    fence_name: &str,
    balancer_name: &str,
) -> Result<bool, NetfilterError> {
    // Besides the load balancing tables, there may be a temporary copy of them, the guard that closes the unused ports
    // of VIPs, and the table that traces test packets.
    let balancer_copy_name = copy_name(balancer_name);
    let guard_name = guard::name(fence_name);
    let trace_name = format!("{fence_name}.{TRACE}");

    // Each of these names belongs to an IPv4 and an IPv6 table.
    let names = [balancer_name, &balancer_copy_name, &guard_name, &trace_name];
    let tables = names.into_iter().flat_map(balance::tables).chain(rules::tables(fence_name));
    filter.delete_existing_tables(tables)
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
fn is_forced_by_test_env(fence_hook: &str) -> bool {
    cfg!(feature = "testing")
        && std::env::var_os("KUBE_VIP_FENCE").is_some_and(|forced| forced == fence_hook)
}

#[cfg(test)]
mod tests;

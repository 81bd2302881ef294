//! Checks the flow tables periodically, and when the programs report a low budget.
//!
//! It has its own thread, because a burst of connections cannot wait for a reconciliation.

use std::io::{PipeReader, PipeWriter, pipe};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::thread::{self, JoinHandle, Scope};
use std::time::{Duration, Instant};

use aya::maps::{Map, MapData, RingBuf};
use kube_vip_common::growth::Group;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::FlowTables;
use crate::drivers::dataplane::ebpf::sys;
use crate::linux::cpu_time::timed;

const INTERVAL: Duration = Duration::from_secs(10);

/// Large tables are counted less often: the pause is at least this multiple of the CPU time.
const PAUSE_FACTOR: u32 = 100;

/// The monitor adds no flows itself, so its checks reserve no room for any.
const NO_FLOWS_ADDED_BY_AGENT: u32 = 0;

/// Stops the thread on drop, after any growth in progress.
pub(crate) struct Monitor(Option<(PipeWriter, JoinHandle<()>)>);

impl Monitor {
    /// Starts the thread that resizes the flow tables, periodically and whenever the programs report through a ring
    /// buffer that room for new flows is running out. Closing a pipe stops the thread.
    pub(crate) fn start(tables: &Arc<FlowTables>) -> anyhow::Result<Self> {
        let low_budgets = MapData::from_fd(tables.low_budgets.try_clone()?)?;
        let ring = RingBuf::try_from(Map::RingBuf(low_budgets))?;
        let (stop_reader, stop_writer) = pipe()?;

        let tables = Arc::clone(tables);
        let thread = thread::Builder::new()
            .name("flow-tables".to_owned())
            .spawn(move || run(&tables, ring, &stop_reader))?;
        Ok(Self(Some((stop_writer, thread))))
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if let Some((stop_writer, thread)) = self.0.take() {
            // Closing the pipe stops the thread.
            drop(stop_writer);
            let _ = thread.join();
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Wakeup {
    Stopped,
    /// The periodic check is due.
    Due,
    /// The programs have reported a low budget, or the wait was interrupted.
    Early,
}

/// Blocks until the pipe of `stop_reader` is closed, the programs report that room for new flows is running out, or the
/// time `due` has come. Returns which of these happened.
fn wait(tables: &FlowTables, stop_reader: &PipeReader, due: Instant) -> Wakeup {
    let mut sources = [
        PollFd::new(stop_reader.as_fd(), PollFlags::POLLIN),
        PollFd::new(tables.low_budgets.as_fd(), PollFlags::POLLIN),
    ];
    let remaining = due.saturating_duration_since(Instant::now());
    let timeout = remaining.try_into().unwrap_or(PollTimeout::MAX);
    let has_timed_out = poll(&mut sources, timeout) == Ok(0);

    let [stop_source, _] = &sources;
    let is_stopped = stop_source.any() == Some(true);
    if is_stopped {
        Wakeup::Stopped
    } else if has_timed_out || due <= Instant::now() {
        Wakeup::Due
    } else {
        Wakeup::Early
    }
}

/// The monitor thread's loop, which resizes the flow tables until the pipe of `stop_reader` is closed. It checks a
/// group of tables as soon as the programs report in `ring` that its room is running out, and all groups periodically.
fn run(tables: &FlowTables, mut ring: RingBuf<MapData>, stop_reader: &PipeReader) {
    let mut due = Instant::now();
    let mut last_cpu_time = Duration::ZERO;

    thread::scope(|scope| {
        loop {
            let wakeup = wait(tables, stop_reader, due);
            if wakeup == Wakeup::Stopped {
                return;
            }

            check_reported_groups(scope, tables, &mut ring);

            if wakeup == Wakeup::Due {
                let ((), cpu_time) = timed(|| check_all_groups(tables));

                // Costly checks are run less often. The lower of the last two CPU times counts, because a check that
                // has emptied a table says nothing about the cost of the next.
                let usual_cpu_time = cpu_time.min(last_cpu_time);
                last_cpu_time = cpu_time;
                due = Instant::now() + INTERVAL.max(usual_cpu_time * PAUSE_FACTOR);
            }
        }
    });
}

/// Checks and resizes each group of flow tables for which the programs have reported in `ring` that its room is running
/// out. Each gets a thread if possible, so that one group's growth does not delay another's.
fn check_reported_groups<'scope>(
    scope: &'scope Scope<'scope, '_>,
    tables: &'scope FlowTables,
    ring: &mut RingBuf<MapData>,
) {
    while let Some(report) = ring.next() {
        let Some(group_index) = sys::read::<u32>(&report) else { continue };
        let Some(&group) = Group::ALL.get(group_index as usize) else { continue };

        let check = move || tables.check_and_resize(group, NO_FLOWS_ADDED_BY_AGENT);
        if thread::Builder::new().spawn_scoped(scope, check).is_err() {
            check();
        }
    }
}

fn check_all_groups(tables: &FlowTables) {
    for group in Group::ALL {
        tables.check_and_resize(group, NO_FLOWS_ADDED_BY_AGENT);
    }
}

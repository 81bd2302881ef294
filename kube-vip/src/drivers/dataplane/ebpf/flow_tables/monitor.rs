//! Checks the flow tables periodically, and when the programs report a low budget.
//!
//! It has its own thread, because a burst of connections cannot wait for a reconciliation.

use std::io::{PipeReader, PipeWriter, pipe};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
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

/// Stops the thread on drop, after any growth in progress.
pub(crate) struct Monitor(Option<(PipeWriter, JoinHandle<()>)>);

impl Monitor {
    /// Starts the thread that resizes the flow tables, periodically and whenever the programs report through a ring
    /// buffer that room for new flows is running out. Closing a pipe stops the thread.
    pub(crate) fn start(tables: &Arc<FlowTables>) -> anyhow::Result<Self> {
        let low_budgets = MapData::from_fd(tables.low_budgets.try_clone()?)?;
        let ring = RingBuf::try_from(Map::RingBuf(low_budgets))?;
        let (stopped, stop) = pipe()?;

        let tables = Arc::clone(tables);
        let thread = thread::Builder::new()
            .name("flow-tables".to_owned())
            .spawn(move || run(&tables, ring, &stopped))?;
        Ok(Self(Some((stop, thread))))
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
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

/// Blocks until the pipe `stopped` is closed, the programs report that room for new flows is running out, or the time
/// `due` has come. Returns which of these happened.
fn wait(tables: &FlowTables, stopped: &PipeReader, due: Instant) -> Wakeup {
    let mut sources =
        [stopped.as_fd(), tables.low_budgets.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
    let remaining = due.saturating_duration_since(Instant::now());
    let timeout = remaining.try_into().unwrap_or(PollTimeout::MAX);
    let has_timed_out = poll(&mut sources, timeout) == Ok(0);

    let is_stopped = sources[0].any() == Some(true);
    if is_stopped {
        Wakeup::Stopped
    } else if has_timed_out || due <= Instant::now() {
        Wakeup::Due
    } else {
        Wakeup::Early
    }
}

/// The monitor thread's loop, which resizes the flow tables until the pipe `stopped` is closed. It checks a group of
/// tables as soon as the programs report in `ring` that its room is running out, and all groups periodically.
fn run(tables: &FlowTables, mut ring: RingBuf<MapData>, stopped: &PipeReader) {
    let mut due = Instant::now();
    let mut last_cost = Duration::ZERO;
    let incoming_flows = 0;

    thread::scope(|scope| {
        loop {
            let wakeup = wait(tables, stopped, due);
            if wakeup == Wakeup::Stopped {
                return;
            }

            while let Some(record) = ring.next() {
                let Some(index) = sys::read::<u32>(&record) else { continue };
                let Some(&group) = Group::ALL.get(index as usize) else { continue };

                // One group's growth must not delay another's.
                let check = move || tables.check_and_resize(group, incoming_flows);
                if thread::Builder::new().spawn_scoped(scope, check).is_err() {
                    check();
                }
            }

            if wakeup == Wakeup::Due {
                let (_, cost) = timed(|| {
                    Group::ALL.map(|group| tables.check_and_resize(group, incoming_flows))
                });

                // Costly checks are run less often. The lower of the last two costs counts, because a check that has
                // emptied a table says nothing about the cost of the next.
                let usual_cost = cost.min(last_cost);
                last_cost = cost;
                due = Instant::now() + INTERVAL.max(usual_cost * PAUSE_FACTOR);
            }
        }
    });
}

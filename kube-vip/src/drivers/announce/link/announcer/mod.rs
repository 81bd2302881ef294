//! The background task that sends gratuitous ARP and unsolicited neighbour advertisements.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kube_vip_base::CowSet;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::schedule::{Cadence, Schedule};
use crate::drivers::announce::Announcer;
use crate::linux::memory::pack;
use crate::linux::{Wire, frames};
use crate::plan::{Announcement, Announcements};

/// Announcements sent per lock acquisition, which bounds how long `apply` waits.
const BATCH: usize = 64;

/// Intervals are capped so that time arithmetic cannot overflow.
const MAX_INTERVAL: Duration = Duration::from_secs(86_400);

/// Announces VIPs in the background until they are removed or the announcer is dropped.
pub(crate) struct LinkAnnouncer {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

/// Frames are sent under this state's lock, so none is sent for a removed VIP after `apply` returns.
struct State {
    transmitter: Transmitter,
    cadence: Cadence,
    desired: CowSet<Announcement>,
    /// The schedule of each announcement.
    scheduled: BTreeMap<Announcement, Scheduled>,
    /// Announcements ordered by due time.
    queue: BTreeSet<(Instant, Announcement)>,
    /// Send errors by interface index, so that each failure is logged only once.
    send_errors: BTreeMap<u32, io::Error>,
}

struct Scheduled {
    schedule: Schedule,
    due: Instant,
}

/// Puts the frames of announcements on the wire.
struct Transmitter {
    wire: Box<dyn Wire>,
    /// Whether an address may be announced at this moment.
    is_allowed: Box<dyn Fn(&IpAddr) -> bool + Send>,
}

impl LinkAnnouncer {
    /// Spawns the task that sends gratuitous ARP and neighbour advertisements through `wire`, at first for no address.
    ///
    /// `allowed` says whether this host may still announce an address. It is asked before each frame, because the
    /// process may have been paused since the last plan, and old kernels do not block such outdated frames from packet
    /// sockets.
    pub(crate) fn new(
        wire: impl Wire + 'static,
        allowed: impl Fn(&IpAddr) -> bool + Send + 'static,
    ) -> Self {
        // The first call of `apply` replaces this.
        let placeholder_cadence = Cadence::new(Duration::from_secs(3), 0);
        let state = State {
            transmitter: Transmitter { wire: Box::new(wire), is_allowed: Box::new(allowed) },
            cadence: placeholder_cadence,
            desired: CowSet::new(),
            scheduled: BTreeMap::new(),
            queue: BTreeSet::new(),
            send_errors: BTreeMap::new(),
        };

        let shared = Arc::new(Shared { state: Mutex::new(state), changed: Notify::new() });
        let task = tokio::spawn(run(Arc::clone(&shared)));
        Self { shared, task }
    }

    /// Replaces the set of announcements. New ones start with an immediate burst, existing ones keep their schedule,
    /// and removed ones stop before this returns.
    pub(super) fn announce(&mut self, desired: &CowSet<Announcement>, interval: Duration) {
        self.shared.state.lock().apply(desired, interval, Instant::now());
        self.shared.changed.notify_one();
    }
}

impl Announcer for LinkAnnouncer {
    fn apply(&mut self, desired: &Announcements) {
        self.announce(&desired.link, desired.link_interval);
    }

    fn trouble(&self) -> Option<String> {
        let state = self.shared.state.lock();
        let (interface, error) = state.send_errors.first_key_value()?;
        Some(format!("failed to announce on interface {interface}: {error}; retrying"))
    }

    fn defend(&self, address: IpAddr) {
        self.shared.state.lock().schedule_defence(address, Instant::now());
        self.shared.changed.notify_one();
    }

    /// Stops all announcements, by replacing them with an empty set.
    fn stop(&mut self) -> BoxFuture<'_, ()> {
        let unused_interval = MAX_INTERVAL;
        self.announce(&CowSet::new(), unused_interval);
        Box::pin(async {})
    }
}

impl Drop for LinkAnnouncer {
    fn drop(&mut self) {
        // An aborted task may still be running on another thread. Removing all announcements under the lock ensures
        // that it sends nothing after this returns.
        let no_announcements = CowSet::new();
        let unused_interval = Duration::MAX;
        self.shared.state.lock().apply(&no_announcements, unused_interval, Instant::now());
        self.task.abort();
    }
}

/// Sends announcements as they become due, for ever. It yields between batches, and otherwise sleeps until the next one
/// is due or the announcements change.
async fn run(shared: Arc<Shared>) {
    loop {
        let next_due = shared.state.lock().send_due(Instant::now());
        match next_due {
            Some(at) if at <= Instant::now() => tokio::task::yield_now().await,
            Some(at) => tokio::select! {
                () = sleep_until(at) => {}
                () = shared.changed.notified() => {}
            },
            None => shared.changed.notified().await,
        }
    }
}

impl State {
    /// Replaces the set of ARP and NDP announcements with `desired`. Removed ones stop, and new ones are due at `now`.
    ///
    /// Also recomputes how often they repeat (the cadence) from the configured `interval` and their number.
    fn apply(&mut self, desired: &CowSet<Announcement>, interval: Duration, now: Instant) {
        let before = std::mem::replace(&mut self.desired, desired.clone());

        for removed in before.difference(desired) {
            self.unschedule(removed);
        }
        // Forget the errors of the interfaces on which nothing is announced any more.
        self.send_errors.retain(|interface, _| {
            desired.iter().any(|announcement| announcement.interface == *interface)
        });

        for added in desired.difference(&before) {
            self.schedule_new(added, now);
        }
        // Inserting many keys in order leaves the nodes of a B-tree half empty, so rebuild it to save memory.
        let has_grown_much = desired.len() > before.len() + BATCH;
        if has_grown_much {
            pack(&mut self.scheduled);
        }

        let old_cadence = self.cadence;
        self.cadence = Cadence::new(interval.min(MAX_INTERVAL), desired.len());
        if self.cadence.period() < old_cadence.period() {
            self.reschedule_for_shorter_period(now);
        }
    }

    /// Starts the schedule of a new announcement, whose first round is due at `now`.
    fn schedule_new(&mut self, announcement: &Announcement, now: Instant) {
        self.queue.insert((now, announcement.clone()));

        // This number only spreads the addresses over groups that are announced in turn, so it need not be unique.
        let serial_number = self.scheduled.len() as u32;
        let schedule = Schedule::new(now, serial_number);
        self.scheduled.insert(announcement.clone(), Scheduled { schedule, due: now });
    }

    fn unschedule(&mut self, announcement: &Announcement) {
        if let Some(entry) = self.scheduled.remove(announcement) {
            self.queue.remove(&(entry.due, announcement.clone()));
        }
    }

    /// Brings forward the periodic announcements that are due more than one period from `now`. Those in their initial
    /// burst, or waiting for a retry, keep their time.
    fn reschedule_for_shorter_period(&mut self, now: Instant) {
        let latest = now + self.cadence.period();
        for (announcement, entry) in &mut self.scheduled {
            if entry.schedule.is_periodic() && entry.due > latest {
                self.queue.remove(&(entry.due, announcement.clone()));
                self.queue.insert((latest, announcement.clone()));
                entry.due = latest;
            }
        }
    }

    /// Defends `address` against another host's claim: makes its announcements due now, in all their forms, without
    /// restarting their initial burst.
    fn schedule_defence(&mut self, address: IpAddr, now: Instant) {
        for (announcement, entry) in &mut self.scheduled {
            if announcement.address == address && entry.due > now {
                self.queue.remove(&(entry.due, announcement.clone()));
                self.queue.insert((now, announcement.clone()));
                entry.due = now;
                entry.schedule.defend();
            }
        }
    }

    /// Sends up to `BATCH` due announcements and returns when the next one is due.
    fn send_due(&mut self, now: Instant) -> Option<Instant> {
        for _ in 0..BATCH {
            let (due, _) = self.queue.first()?;
            if *due > now {
                break;
            }
            let (_, announcement) = self.queue.pop_first()?;
            self.send(announcement, now);
        }
        self.queue.first().map(|(due, _)| *due)
    }

    /// Sends one gratuitous ARP or neighbour advertisement, and queues its next repetition. After a failure, it queues
    /// a retry instead, and warns once for each interface.
    fn send(&mut self, announcement: Announcement, now: Instant) {
        let Some(entry) = self.scheduled.get_mut(&announcement) else { return };
        let Announcement { interface, address, .. } = announcement;

        match self.transmitter.send_frames(&announcement, &entry.schedule) {
            Ok(()) => {
                if self.send_errors.remove(&interface).is_some() {
                    info!(interface, "announcements resumed");
                }
                entry.due = entry.schedule.record_success(now, self.cadence);
            }
            Err(error) => {
                // With thousands of VIPs the transmit queue fills briefly, which is not worth a warning.
                let is_queue_full = error.raw_os_error() == Some(libc::ENOBUFS);
                if !is_queue_full && !self.send_errors.contains_key(&interface) {
                    warn!(interface, %address, %error, "failed to announce the VIP; retrying");
                    self.send_errors.insert(interface, error);
                }
                entry.due = entry.schedule.record_failure(now);
            }
        }

        self.queue.insert((entry.due, announcement));
    }
}

impl Transmitter {
    /// Sends and counts the frames of `announcement` that its `schedule` selects for this round.
    ///
    /// A frame that fails does not stop the others, and the last error is returned. Sending stops at once if this host
    /// may no longer announce the address.
    fn send_frames(&mut self, announcement: &Announcement, schedule: &Schedule) -> io::Result<()> {
        let Announcement { interface, mac, address } = *announcement;
        let all_frames = frames::announcement(mac, address);

        let mut result = Ok(());
        for frame in schedule.select_frames(&all_frames) {
            if !(self.is_allowed)(&address) {
                return Err(io::Error::other("this host does not currently own the VIP"));
            }

            if let Err(error) = self.wire.send(interface, frame) {
                result = Err(error);
            }
        }
        result
    }
}

#[cfg(test)]
mod tests;

//! The background task that sends gratuitous ARP and unsolicited neighbour advertisements.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kube_vip_base::CowSet;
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
pub struct LinkAnnouncer {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

/// Frames are sent under this state's lock, so none is sent for a removed VIP after `apply` returns.
struct State {
    wire: Box<dyn Wire>,
    /// Whether an address may be announced at this moment.
    allowed: Box<dyn Fn(&IpAddr) -> bool + Send>,
    cadence: Cadence,
    desired: CowSet<Announcement>,
    /// The schedule of each announcement.
    running: BTreeMap<Announcement, Running>,
    /// Announcements ordered by due time.
    queue: BTreeSet<(Instant, Announcement)>,
    sent: Option<BTreeMap<IpAddr, u64>>,
    /// Send errors by interface index, so that each failure is logged only once.
    send_errors: BTreeMap<u32, io::Error>,
}

struct Running {
    schedule: Schedule,
    due: Instant,
}

impl LinkAnnouncer {
    /// Spawns the task that sends gratuitous ARP and neighbour advertisements through `wire`, at first for no address.
    ///
    /// `allowed` says whether this host may still announce an address. It is asked before each frame, because the
    /// process may have been paused since the last plan, and old kernels do not block such outdated frames from packet
    /// sockets.
    pub fn new(
        wire: impl Wire + 'static,
        allowed: impl Fn(&IpAddr) -> bool + Send + 'static,
    ) -> Self {
        // The first call of `apply` replaces this.
        let placeholder_cadence = Cadence::new(Duration::from_secs(3), 0);
        let shared = Arc::new(Shared {
            state: Mutex::new(State {
                wire: Box::new(wire),
                allowed: Box::new(allowed),
                cadence: placeholder_cadence,
                desired: CowSet::new(),
                running: BTreeMap::new(),
                queue: BTreeSet::new(),
                sent: Some(BTreeMap::new()),
                send_errors: BTreeMap::new(),
            }),
            changed: Notify::new(),
        });
        let task = tokio::spawn(run(Arc::clone(&shared)));
        Self { shared, task }
    }

    /// Replaces the set of announcements. New ones start with an immediate burst, existing ones keep their schedule,
    /// and removed ones stop before this returns.
    pub(super) fn announce(&mut self, desired: &CowSet<Announcement>, interval: Duration) {
        self.shared.lock().apply(desired, interval, Instant::now());
        self.shared.changed.notify_one();
    }

    /// Frames sent for each VIP since the start.
    pub fn sent(&self) -> BTreeMap<IpAddr, u64> {
        self.shared.lock().sent.clone().unwrap_or_default()
    }

    /// Turns [`sent`](Self::sent) off, because it remembers every VIP that was ever announced.
    pub(crate) fn without_counts(self) -> Self {
        self.shared.lock().sent = None;
        self
    }
}

impl Announcer for LinkAnnouncer {
    fn apply(&mut self, desired: &Announcements) {
        self.announce(&desired.link, desired.link_interval);
    }

    fn trouble(&self) -> Option<String> {
        let state = self.shared.lock();
        let (interface, error) = state.send_errors.first_key_value()?;
        Some(format!("failed to announce on interface {interface}: {error}; retrying"))
    }

    fn defend(&self, address: IpAddr) {
        self.shared.lock().schedule_now(address, Instant::now());
        self.shared.changed.notify_one();
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        self.announce(&CowSet::new(), MAX_INTERVAL);
        Box::pin(async {})
    }
}

impl Drop for LinkAnnouncer {
    fn drop(&mut self) {
        // An aborted task may still be running on another thread. Removing all announcements under the lock ensures
        // that it sends nothing after this returns.
        let no_announcements = CowSet::new();
        let unused_interval = Duration::MAX;
        self.shared.lock().apply(&no_announcements, unused_interval, Instant::now());
        self.task.abort();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Every update leaves the state consistent, so lock poisoning can be ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends announcements as they become due, for ever. It yields between batches, and otherwise sleeps until the next one
/// is due or the announcements change.
async fn run(shared: Arc<Shared>) {
    loop {
        let next_due = shared.lock().send_due(Instant::now());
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
        let Self { running, queue, send_errors, .. } = self;

        for announcement in before.difference(desired) {
            if let Some(entry) = running.remove(announcement) {
                queue.remove(&(entry.due, announcement.clone()));
            }
        }
        send_errors.retain(|interface, _| {
            desired.iter().any(|announcement| announcement.interface == *interface)
        });

        for announcement in desired.difference(&before) {
            queue.insert((now, announcement.clone()));
            let serial_number = running.len() as u32;
            let schedule = Schedule::new(now, serial_number);
            running.insert(announcement.clone(), Running { schedule, due: now });
        }

        // Save memory: inserting many keys in order leaves the nodes of a B-tree half empty.
        if desired.len() > before.len() + BATCH {
            pack(running);
        }

        let cadence = Cadence::new(interval.min(MAX_INTERVAL), desired.len());
        let previous = std::mem::replace(&mut self.cadence, cadence);
        if previous.period() > cadence.period() {
            self.reschedule_for_interval(now);
        }
    }

    /// Reschedules announcements that are due later than the new interval allows.
    fn reschedule_for_interval(&mut self, now: Instant) {
        let latest = now + self.cadence.period();
        for (announcement, entry) in &mut self.running {
            if entry.schedule.settled() && entry.due > latest {
                self.queue.remove(&(entry.due, announcement.clone()));
                self.queue.insert((latest, announcement.clone()));
                entry.due = latest;
            }
        }
    }

    /// Makes the announcements of `address` due now, without restarting their burst.
    fn schedule_now(&mut self, address: IpAddr, now: Instant) {
        for (announcement, entry) in &mut self.running {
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

    /// Sends the gratuitous ARP or neighbour advertisement frames of one announcement, and queues its next repetition.
    /// After a failure, it queues a retry instead, and warns once for each interface.
    fn send(&mut self, announcement: Announcement, now: Instant) {
        let Self { wire, allowed, cadence, running, queue, sent, send_errors, .. } = self;
        let Some(entry) = running.get_mut(&announcement) else { return };
        let Announcement { interface, address, .. } = announcement;

        let mut result = Ok(());
        let all_frames = frames::announcement(announcement.mac, address);
        for frame in entry.schedule.select(&all_frames) {
            if !allowed(&address) {
                result = Err(io::Error::other("this host does not currently own the VIP"));
                break;
            }
            if let Err(error) = wire.send(interface, frame) {
                result = Err(error);
            } else if let Some(sent) = sent {
                *sent.entry(address).or_default() += 1;
            }
        }

        entry.due = match result {
            Ok(()) => {
                if send_errors.remove(&interface).is_some() {
                    info!(interface, "announcements resumed");
                }
                entry.schedule.sent(now, *cadence)
            }
            Err(error) => {
                // With thousands of VIPs the transmit queue fills briefly, which is not worth a warning.
                let is_queue_full = error.raw_os_error() == Some(libc::ENOBUFS);
                if !is_queue_full && !send_errors.contains_key(&interface) {
                    warn!(interface, %address, %error, "failed to announce the VIP; retrying");
                    send_errors.insert(interface, error);
                }
                entry.schedule.failed(now)
            }
        };
        queue.insert((entry.due, announcement));
    }
}

#[cfg(test)]
mod tests;

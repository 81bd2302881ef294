//! What is being announced, and the task that does it.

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

use super::schedule::Pace;
use crate::announce::Announcer;
use crate::host::memory::pack;
use crate::host::{Wire, frames};
use crate::plan::{Announcement, Announcements};

/// Rounds sent before the lock is given up for a moment: bounds how long `apply` waits.
const BATCH: usize = 64;

/// A longer interval than this is cut to it, so that no sum of times can overflow.
const LONGEST: Duration = Duration::from_secs(86_400);

/// Announces VIPs in the background until they are taken away or it is dropped.
pub struct LinkAnnouncer {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

/// Frames are sent with this locked: whatever `apply` takes away is silent when it returns.
struct State {
    wire: Box<dyn Wire>,
    /// Whether an address may be announced at this moment.
    allowed: Box<dyn Fn(&IpAddr) -> bool + Send>,
    interval: Duration,
    desired: CowSet<Announcement>,
    /// How each of them goes.
    running: BTreeMap<Announcement, Running>,
    /// The same announcements, by when they are due.
    queue: BTreeSet<(Instant, Announcement)>,
    sent: BTreeMap<IpAddr, u64>,
    /// Interfaces that take no frames now: said once, not at every try.
    refusing: BTreeMap<u32, io::Error>,
}

struct Running {
    pace: Pace,
    due: Instant,
}

impl LinkAnnouncer {
    /// Starts with nothing to announce. `allowed` is asked before each frame: old kernels have no fence for the frames
    /// of packet sockets, and the process may have been stopped since the last plan.
    pub fn new(
        wire: impl Wire + 'static,
        allowed: impl Fn(&IpAddr) -> bool + Send + 'static,
    ) -> Self {
        let shared = Arc::new(Shared {
            state: Mutex::new(State {
                wire: Box::new(wire),
                allowed: Box::new(allowed),
                interval: Duration::from_secs(3),
                desired: CowSet::new(),
                running: BTreeMap::new(),
                queue: BTreeSet::new(),
                sent: BTreeMap::new(),
                refusing: BTreeMap::new(),
            }),
            changed: Notify::new(),
        });
        let task = tokio::spawn(run(Arc::clone(&shared)));
        Self { shared, task }
    }

    /// Announces exactly these from now on. What is new goes out at once and in a burst, what
    /// stays keeps its rhythm; when this returns, nothing more is sent for what was taken away.
    pub(super) fn announce(&mut self, desired: &CowSet<Announcement>, interval: Duration) {
        self.shared.lock().apply(desired, interval, Instant::now());
        self.shared.changed.notify_one();
    }

    /// Frames sent for each VIP since the start.
    pub fn sent(&self) -> BTreeMap<IpAddr, u64> {
        self.shared.lock().sent.clone()
    }
}

impl Announcer for LinkAnnouncer {
    fn apply(&mut self, desired: &Announcements) {
        self.announce(&desired.link, desired.link_interval);
    }

    fn trouble(&self) -> Option<String> {
        let state = self.shared.lock();
        let (interface, error) = state.refusing.first_key_value()?;
        Some(format!("cannot announce on interface {interface}, trying again: {error}"))
    }

    fn defend(&self, address: IpAddr) {
        self.shared.lock().hasten(address, Instant::now());
        self.shared.changed.notify_one();
    }

    fn stop(&mut self) -> BoxFuture<'_, ()> {
        self.announce(&CowSet::new(), LONGEST);
        Box::pin(async {})
    }
}

impl Drop for LinkAnnouncer {
    fn drop(&mut self) {
        self.shared.lock().apply(&CowSet::new(), Duration::MAX, Instant::now());
        self.task.abort();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Every change under the lock leaves the state whole: a panic elsewhere is no reason to stop.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn run(shared: Arc<Shared>) {
    loop {
        let next = shared.lock().send_due(Instant::now());
        match next {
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
    fn apply(&mut self, desired: &CowSet<Announcement>, interval: Duration, now: Instant) {
        let before = std::mem::replace(&mut self.desired, desired.clone());
        let Self { running, queue, refusing, sent, .. } = self;
        for announcement in before.difference(desired) {
            if let Some(entry) = running.remove(announcement) {
                queue.remove(&(entry.due, announcement.clone()));
            }
        }
        refusing.retain(|interface, _| desired.iter().any(|one| one.interface == *interface));

        for announcement in desired.difference(&before) {
            queue.insert((now, announcement.clone()));
            running.insert(announcement.clone(), Running { pace: Pace::new(now), due: now });
        }

        if desired.len() > before.len() + BATCH {
            pack(running);
            pack(sent);
        }
        let interval = interval.min(LONGEST);
        if interval != self.interval {
            self.interval = interval;
            self.shorten(now);
        }
    }

    /// Announcements that wait for a longer interval than the new one need not.
    fn shorten(&mut self, now: Instant) {
        let latest = now + self.interval;
        for (announcement, entry) in &mut self.running {
            if entry.pace.settled() && entry.due > latest {
                self.queue.remove(&(entry.due, announcement.clone()));
                self.queue.insert((latest, announcement.clone()));
                entry.due = latest;
            }
        }
    }

    /// What is due later is due now; the rhythm stays.
    fn hasten(&mut self, address: IpAddr, now: Instant) {
        for (announcement, entry) in &mut self.running {
            if announcement.address == address && entry.due > now {
                self.queue.remove(&(entry.due, announcement.clone()));
                self.queue.insert((now, announcement.clone()));
                entry.due = now;
            }
        }
    }

    /// Sends what is due, some of it at least, and says when there is more to do.
    fn send_due(&mut self, now: Instant) -> Option<Instant> {
        for _ in 0..BATCH {
            if self.queue.first()?.0 > now {
                break;
            }
            let (_, announcement) = self.queue.pop_first()?;
            self.send(announcement, now);
        }
        self.queue.first().map(|(due, _)| *due)
    }

    fn send(&mut self, announcement: Announcement, now: Instant) {
        let Self { wire, allowed, interval, running, queue, sent, refusing, .. } = self;
        let Some(entry) = running.get_mut(&announcement) else { return };
        let Announcement { interface, address, .. } = announcement;
        let mut result = Ok(());
        for frame in &frames::announcement(announcement.mac, address) {
            if !allowed(&address) {
                result = Err(io::Error::other("this host does not own it now"));
                break;
            }
            match wire.send(interface, frame) {
                Ok(()) => *sent.entry(address).or_default() += 1,
                Err(error) => result = Err(error),
            }
        }
        entry.due = match result {
            Ok(()) => {
                if refusing.remove(&interface).is_some() {
                    info!(interface, "the interface takes announcements again");
                }
                entry.pace.sent(now, *interval)
            }
            Err(error) => {
                // Of thousands some find the queue full, which is over in a moment.
                let is_full = error.raw_os_error() == Some(libc::ENOBUFS);
                if !is_full && !refusing.contains_key(&interface) {
                    warn!(interface, %address, %error, "cannot announce, trying again until it works");
                    refusing.insert(interface, error);
                }
                entry.pace.failed(now)
            }
        };
        queue.insert((entry.due, announcement));
    }
}

#[cfg(test)]
mod tests;

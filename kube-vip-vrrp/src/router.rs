//! The state machine (RFC 9568 §6.4). It adds three rules that other routers need not know:
//!
//! * A master answers for the addresses only under a [`Lease`], which ends before any backup's timer.
//! * A new master advertises before it answers, and waits for rival masters to resign.
//! * A master that loses confirms it with priority 0.
//!
//! Times are offsets on a monotonic clock that includes suspension.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Version;

/// Backups wait for three intervals, so this tolerates one lost advertisement before a freeze.
const LEASE_INTERVALS: u32 = 2;
/// The intervals of silence after which a backup considers the master down.
const MASTER_DOWN_INTERVALS: u32 = 3;
/// The priority with which a router announces that it has stopped being the master.
const RESIGNATION_PRIORITY: u8 = 0;

/// How long a new master listens for backups whose timers expired together with its own.
const CONTENTION_WINDOW: Duration = Duration::from_millis(10);

/// How long a new master waits for a rival to resign. keepalived yields without confirming it. At intervals up to
/// 100 ms, this outlasts the lease of a rival that was killed instead, even if their clocks differ by 2%.
const RESIGN_TIMEOUT: Duration = Duration::from_millis(205);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    pub version: Version,
    /// The source of this router's advertisements. Between equal priorities, the higher address wins.
    pub address: IpAddr,
    /// 1 to 255.
    pub priority: u8,
    pub interval: Duration,
    /// How long to tolerate a master of lower priority; `None` disables preemption.
    pub preempt_delay: Option<Duration>,
}

/// A valid advertisement from another router.
#[derive(Clone, Copy, Debug)]
pub struct Received {
    pub source: IpAddr,
    pub priority: u8,
    pub interval: Duration,
    /// The sender may discard this router's advertisements, so it always wins.
    pub mismatched: bool,
}

/// Permission to answer for the addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// When this router became master.
    pub since: Duration,
    pub until: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Backup {
        master: Option<IpAddr>,
    },
    /// Advertising, but not answering yet.
    Claiming,
    Master(Lease),
}

/// What another process needs to continue as this router. Agents of different versions exchange it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Position {
    Backup { master: Option<IpAddr>, master_down_at: Duration, outranks_since: Option<Duration> },
    Master { since: Duration, advertised_at: Duration, interval: Duration },
}

/// One member of a virtual router.
///
/// After each call, the caller ends a lease that [`Self::state`] no longer shows, *then* advertises the returned
/// priority, if any, and then extends the lease. It passes in all queued advertisements before [`Self::poll`].
#[derive(Clone, Debug)]
pub struct Router {
    /// May be changed at any time.
    pub settings: Settings,
    role: Role,
    is_held_back: bool,
}

#[derive(Clone, Debug)]
enum Role {
    Backup(Backup),
    Master(Master),
}

#[derive(Clone, Debug)]
struct Backup {
    master: Option<IpAddr>,
    master_down_at: Duration,
    /// Since when the master's priority has been lower than this router's.
    outranks_since: Option<Duration>,
    /// Only being held keeps this router from claiming.
    may_become_master: bool,
}

#[derive(Clone, Debug)]
struct Master {
    since: Duration,
    advertised_at: Duration,
    /// The interval in the last advertisement, on which the backups' timers are based.
    interval: Duration,
    /// The other masters that have yet to resign; `None` once this router answers.
    masters_yet_to_resign: Option<BTreeSet<IpAddr>>,
}

impl Router {
    /// Starts as a backup that knows no master, and becomes master unless it hears one in time.
    pub fn new(settings: Settings, now: Duration) -> Self {
        let master_down_at =
            now + settings.master_down_interval(MASTER_DOWN_INTERVALS, settings.interval);
        Self {
            settings,
            role: Role::Backup(Backup {
                master: None,
                master_down_at,
                // Since when this router has had a higher priority than the master.
                outranks_since: None,
                // This is set once the master down timer expires, or this router may preempt the master.
                may_become_master: false,
            }),
            // A sync group can hold this router back from becoming master; see `hold`.
            is_held_back: false,
        }
    }

    /// Continues from `position`, the state that another process has saved with [`Self::position`].
    ///
    /// Two flags start as false. The caller sets `is_held_back` again with [`Self::hold`], and a backup finds out anew
    /// whether it `may_become_master`.
    pub fn resume(settings: Settings, position: Position) -> Self {
        let role = match position {
            Position::Backup { master, master_down_at, outranks_since } => Role::Backup(Backup {
                master,
                master_down_at,
                outranks_since,
                may_become_master: false,
            }),
            Position::Master { since, advertised_at, interval } => {
                // Only a master that already serves the addresses is saved as one, so it waits for no other master.
                Role::Master(Master { since, advertised_at, interval, masters_yet_to_resign: None })
            }
        };
        Self { settings, role, is_held_back: false }
    }

    /// A snapshot of the state, from which another process can [resume](Self::resume) this router.
    pub fn position(&self) -> Position {
        match self.role {
            Role::Backup(Backup { master, master_down_at, outranks_since, .. }) => {
                // `outranks_since` is when this router first found its priority higher than the master's.
                Position::Backup { master, master_down_at, outranks_since }
            }
            Role::Master(Master {
                since,
                advertised_at,
                interval,
                masters_yet_to_resign: None,
            }) => Position::Master { since, advertised_at, interval },
            // A new master that still waits for rival masters to resign does not serve the addresses yet. It is saved
            // as a backup, which becomes master again unless a rival advertises in time.
            Role::Master(Master { advertised_at, interval, .. }) => Position::Backup {
                master: None,
                master_down_at: advertised_at + interval + RESIGN_TIMEOUT,
                outranks_since: None,
            },
        }
    }

    /// This router's role. A new master is only `Claiming` while it waits for other masters to resign: it advertises,
    /// but does not serve the addresses yet.
    pub fn state(&self) -> State {
        match &self.role {
            Role::Backup(backup) => State::Backup { master: backup.master },
            Role::Master(Master { masters_yet_to_resign: Some(_), .. }) => State::Claiming,
            Role::Master(master) => State::Master(master.lease()),
        }
    }

    /// Whether this router is the master, or would be if it were not [held](Self::hold).
    pub fn is_ready(&self) -> bool {
        !matches!(self.role, Role::Backup(Backup { may_become_master: false, .. }))
    }

    /// Holds this router back from being the master, or releases it. A held master resigns. Returns the priority to
    /// advertise, if any.
    ///
    /// This serves sync groups, whose virtual routers must all have the same host as master: the caller holds each one
    /// until the others on this host are [ready](Self::is_ready) to be master too.
    #[must_use]
    pub fn hold(&mut self, is_held: bool, now: Duration) -> Option<u8> {
        let is_released = self.is_held_back && !is_held;
        self.is_held_back = is_held;

        match &mut self.role {
            Role::Master(_) if is_held => {
                self.restart(now);
                Some(RESIGNATION_PRIORITY)
            }
            Role::Master(_) => None,
            Role::Backup(backup) => {
                // If only the hold has kept this router from replacing a dead master, it does so at the next poll.
                if is_released && backup.may_become_master && backup.master.is_none() {
                    backup.master_down_at = now.min(backup.master_down_at);
                }
                None
            }
        }
    }

    /// Makes a master a backup, and returns the priority to advertise: 0, which tells the backups to take over. Does
    /// nothing on a backup.
    #[must_use]
    pub fn resign(&mut self, now: Duration) -> Option<u8> {
        let Role::Master(master) = &self.role else { return None };

        // Every other backup's timer expires before this one. If none takes over, this router becomes master again.
        let master_down_at = now + self.settings.max_skew(master.interval) + RESIGN_TIMEOUT;
        let backup =
            Backup { master: None, master_down_at, outranks_since: None, may_become_master: false };
        self.role = Role::Backup(backup);
        Some(RESIGNATION_PRIORITY)
    }

    /// When to call [`Self::poll`].
    pub fn deadline(&self) -> Duration {
        match &self.role {
            Role::Backup(backup) => backup.master_down_at,
            Role::Master(master) => {
                master.rival_wait_ends_at().unwrap_or(Duration::MAX).min(master.advertises_at())
            }
        }
    }

    /// Handles expired timers, and returns the priority to advertise, if any.
    #[must_use]
    pub fn poll(&mut self, now: Duration) -> Option<u8> {
        self.restart_after_pause(now);
        match &mut self.role {
            Role::Backup(backup) if now < backup.master_down_at => None,
            Role::Backup(_) => self.handle_master_down(now),
            Role::Master(master) => {
                master.end_rival_wait_if_due(now);
                let is_advertisement_due = now >= master.advertises_at();
                is_advertisement_due.then(|| master.advertise(&self.settings, now))
            }
        }
    }

    /// Handles the expiry of a backup's master down timer: the router becomes master, and returns the priority to
    /// advertise. If the caller [holds](Self::hold) it back, it stays a backup and is only marked as ready.
    fn handle_master_down(&mut self, now: Duration) -> Option<u8> {
        if !self.is_held_back {
            let previous_master = None;
            return Some(self.become_master(previous_master, now));
        }

        // Check again after one interval.
        let master_down_at = now + self.settings.interval;
        self.role = Role::Backup(Backup {
            master: None,
            master_down_at,
            outranks_since: None,
            may_become_master: true,
        });
        None
    }

    /// Handles another router's VRRP advertisement, and returns the priority to advertise in response, if any.
    ///
    /// A backup restarts its timer, and may preempt a master with a lower priority. A master resigns if the sender
    /// wins the election, and otherwise advertises again.
    #[must_use]
    pub fn receive(&mut self, received: Received, now: Duration) -> Option<u8> {
        // If this process was paused, its role may be outdated.
        self.restart_after_pause(now);

        let settings = self.settings;
        let has_sender_resigned = received.priority == RESIGNATION_PRIORITY;
        match &mut self.role {
            Role::Backup(backup) if has_sender_resigned => {
                backup.handle_resignation(received, &settings, now);
                None
            }
            Role::Backup(backup) => {
                backup.follow_master(received, &settings, now);
                // `follow_master` has compared the priorities, and a sync group can hold this router back. Preemption
                // waits for an advertisement like this one, which proves that the master is running and can resign.
                let preempts = backup.may_become_master && !self.is_held_back;
                preempts.then(|| self.become_master(Some(received.source), now))
            }
            Role::Master(_) if !has_sender_resigned && settings.loses_to(received) => {
                self.role = Role::Backup(Backup::following(received, &settings, now));
                Some(RESIGNATION_PRIORITY)
            }
            Role::Master(master) => {
                // The sender has lost or resigned. A new master serves the addresses only once such rivals have
                // resigned.
                master.track_rival(received.source, received.priority);
                Some(master.advertise(&settings, now))
            }
        }
    }

    /// Leaves the group. On a master, returns the priority for a last advertisement: 0, which tells the backups to take
    /// over without waiting for their timeout.
    #[must_use]
    pub fn stop(self) -> Option<u8> {
        matches!(self.role, Role::Master(_)).then_some(RESIGNATION_PRIORITY)
    }

    /// Starts over as a backup if this process was paused, because it may have missed a takeover. A pause shows as a
    /// call that comes much later than the router's timer.
    fn restart_after_pause(&mut self, now: Duration) {
        let latest_expected_call = match &self.role {
            // A running backup is polled when its master down timer expires. Allow it to be one interval late.
            Role::Backup(backup) => backup.master_down_at + self.settings.interval,
            // A master may serve the addresses until a deadline (its lease), which each advertisement extends. The
            // backups take over about one interval after that deadline. Allow half of that interval.
            Role::Master(master) => master.lease().until + master.interval / 2,
        };
        if now > latest_expected_call {
            self.restart(now);
        }
    }

    fn restart(&mut self, now: Duration) {
        self.role = Self::new(self.settings, now).role;
    }

    /// Becomes the master, and returns the priority to advertise. `previous_master` is the router that this one
    /// preempts.
    ///
    /// A new master does not serve the addresses at once. It first waits for that router, and for any other master that
    /// it hears, to resign.
    fn become_master(&mut self, previous_master: Option<IpAddr>, now: Duration) -> u8 {
        let interval = self.settings.interval;
        // Even an empty set means that the wait has begun.
        let masters_yet_to_resign = Some(BTreeSet::from_iter(previous_master));
        self.role = Role::Master(Master {
            since: now,
            advertised_at: now,
            interval,
            masters_yet_to_resign,
        });
        self.settings.priority
    }
}

impl Backup {
    /// Creates the state of a backup that follows the sender of the `received` advertisement as its master.
    fn following(received: Received, settings: &Settings, now: Duration) -> Self {
        let timeout = settings.master_down_interval(MASTER_DOWN_INTERVALS, received.interval);
        Self {
            master: Some(received.source),
            master_down_at: now + timeout,
            outranks_since: None,
            may_become_master: false,
        }
    }

    /// Accepts the sender of an advertisement as the master, and restarts the master down timer. Sets
    /// `may_become_master` if this router has had a higher priority than the master for long enough to preempt it.
    fn follow_master(&mut self, received: Received, settings: &Settings, now: Duration) {
        // A master with mismatched settings may discard this router's advertisements, and would then never yield.
        let outranks_master = settings.priority > received.priority && !received.mismatched;
        // Keep the start of the preemption delay, because the reset below clears it.
        let outranks_since = self.outranks_since.unwrap_or(now);

        // Reset the whole state, which restarts the master down timer.
        *self = Self::following(received, settings, now);
        if outranks_master {
            self.outranks_since = Some(outranks_since);
            self.may_become_master = settings.may_preempt(outranks_since, received.interval, now);
        }
    }

    /// Handles another router's resignation. If that was the master, this backup takes over after only its skew time.
    fn handle_resignation(&mut self, received: Received, settings: &Settings, now: Duration) {
        if self.master == Some(received.source) {
            let missed_advertisements = 0;
            self.master = None;
            self.master_down_at =
                now + settings.master_down_interval(missed_advertisements, received.interval);
        }
    }
}

impl Master {
    /// The period in which this master may serve the addresses. This is an addition to VRRP: it ends `LEASE_INTERVALS`
    /// after the last advertisement, and so before any backup takes over.
    fn lease(&self) -> Lease {
        Lease { since: self.since, until: self.advertised_at + LEASE_INTERVALS * self.interval }
    }

    fn advertises_at(&self) -> Duration {
        self.advertised_at + self.interval
    }

    /// When a new master stops waiting for other masters to resign, and starts to serve the addresses. `None` if it
    /// serves them already.
    fn rival_wait_ends_at(&self) -> Option<Duration> {
        let rivals = self.masters_yet_to_resign.as_ref()?;
        // Without a known rival it still listens briefly, since another backup may have become master at the same time.
        let wait =
            if rivals.is_empty() { contention_window(self.interval) } else { RESIGN_TIMEOUT };
        Some(self.since + wait)
    }

    /// Starts to serve the addresses if the wait for other masters to resign is over.
    fn end_rival_wait_if_due(&mut self, now: Duration) {
        if self.rival_wait_ends_at().is_some_and(|end| now >= end) {
            self.masters_yet_to_resign = None;
        }
    }

    /// Records another master's advertisement, because a new master waits for each rival to resign.
    fn track_rival(&mut self, source: IpAddr, priority: u8) {
        if let Some(rivals) = &mut self.masters_yet_to_resign {
            if priority == RESIGNATION_PRIORITY {
                rivals.remove(&source);
            } else {
                rivals.insert(source);
            }
        }
    }

    /// Records that this master sends an advertisement `now`, and returns the priority to put in it.
    fn advertise(&mut self, settings: &Settings, now: Duration) -> u8 {
        self.advertised_at = now;
        self.interval = settings.interval;
        settings.priority
    }
}

impl Settings {
    /// Whether the sender of an advertisement wins the election against this router, by priority and then by address.
    fn loses_to(&self, received: Received) -> bool {
        // A sender with mismatched settings may discard this router's advertisements, and would then never yield.
        received.mismatched || (received.priority, received.source) > (self.priority, self.address)
    }

    /// How long a backup waits before it takes over: `missed_advertisements` times the master's advertisement
    /// `interval`, plus a skew time that is shorter for a higher priority (§6.1 of RFC 3768 and RFC 9568), minus a
    /// small head start.
    fn master_down_interval(&self, missed_advertisements: u32, interval: Duration) -> Duration {
        let skew = self.max_skew(interval) * (256 - u32::from(self.priority)) / 256;

        // A new master briefly listens for other masters, and then has to add the addresses. Start early by that
        // listening time for each of the two, so that neither extends the outage.
        let head_start = 2 * contention_window(interval);
        (missed_advertisements * interval + skew).saturating_sub(head_start)
    }

    /// Whether a backup may preempt a master. `outranks_since` is when it first read an advertisement of that master
    /// with a lower priority than its own.
    fn may_preempt(
        &self,
        outranks_since: Duration,
        master_interval: Duration,
        now: Duration,
    ) -> bool {
        let Some(preempt_delay) = self.preempt_delay else { return false };
        // That first advertisement may have been queued for long, and so may others that were read along with it. One
        // that is read at least half an interval later is fresh, and shows that the master is still running.
        let delay = preempt_delay.max(master_interval / 2);
        now >= outranks_since + delay
    }

    /// The upper bound of VRRP's skew time, by which a backup with a lower priority waits longer before it takes over.
    fn max_skew(&self, interval: Duration) -> Duration {
        match self.version {
            Version::V2 => Duration::from_secs(1),
            Version::V3 => interval,
        }
    }
}

/// How long a new master listens for backups that have become master at the same time. With a short advertisement
/// `interval`, it is capped at an eighth of that.
fn contention_window(interval: Duration) -> Duration {
    CONTENTION_WINDOW.min(interval / 8)
}

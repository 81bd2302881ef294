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
const RESIGNED: u8 = 0;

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
#[non_exhaustive]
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
    is_held: bool,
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
    is_ready: bool,
}

#[derive(Clone, Debug)]
struct Master {
    since: Duration,
    advertised_at: Duration,
    /// The interval in the last advertisement, on which the backups' timers are based.
    interval: Duration,
    /// The other masters that have yet to resign; `None` once this router answers.
    rivals: Option<BTreeSet<IpAddr>>,
}

impl Router {
    /// Starts as a backup.
    pub fn new(settings: Settings, now: Duration) -> Self {
        let master_down_at = now + settings.master_down(MASTER_DOWN_INTERVALS, settings.interval);
        Self {
            settings,
            role: Role::Backup(Backup {
                master: None,
                master_down_at,
                outranks_since: None,
                is_ready: false,
            }),
            is_held: false,
        }
    }

    /// Continues where another process has stopped.
    pub fn resume(settings: Settings, position: Position) -> Self {
        let role = match position {
            Position::Backup { master, master_down_at, outranks_since } => {
                Role::Backup(Backup { master, master_down_at, outranks_since, is_ready: false })
            }
            Position::Master { since, advertised_at, interval } => {
                Role::Master(Master { since, advertised_at, interval, rivals: None })
            }
        };
        Self { settings, role, is_held: false }
    }

    pub fn position(&self) -> Position {
        match self.role {
            Role::Backup(Backup { master, master_down_at, outranks_since, .. }) => {
                Position::Backup { master, master_down_at, outranks_since }
            }
            Role::Master(Master { since, advertised_at, interval, rivals: None }) => {
                Position::Master { since, advertised_at, interval }
            }
            // The claim is repeated once a rival has had time to advertise.
            Role::Master(Master { advertised_at, interval, .. }) => Position::Backup {
                master: None,
                master_down_at: advertised_at + interval + RESIGN_TIMEOUT,
                outranks_since: None,
            },
        }
    }

    pub fn state(&self) -> State {
        match &self.role {
            Role::Backup(backup) => State::Backup { master: backup.master },
            Role::Master(Master { rivals: Some(_), .. }) => State::Claiming,
            Role::Master(master) => State::Master(master.lease()),
        }
    }

    /// Whether this router is the master, or would be if it were not [held](Self::hold).
    pub fn is_ready(&self) -> bool {
        !matches!(self.role, Role::Backup(Backup { is_ready: false, .. }))
    }

    /// A held router resigns, and stays a backup. Routers that must have one master hold each other until all are
    /// [ready](Self::is_ready). Returns the priority to advertise, if any.
    #[must_use]
    pub fn hold(&mut self, is_held: bool, now: Duration) -> Option<u8> {
        let was_held = std::mem::replace(&mut self.is_held, is_held);
        match &mut self.role {
            Role::Master(_) if is_held => {
                self.restart(now);
                return Some(RESIGNED);
            }
            // A released router that was ready to claim does so at the next poll.
            Role::Backup(Backup { master: None, is_ready: true, master_down_at, .. })
                if was_held && !is_held =>
            {
                *master_down_at = now.min(*master_down_at);
            }
            _ => {}
        }
        None
    }

    /// A master becomes a backup, and claims again unless another router does so first.
    #[must_use]
    pub fn resign(&mut self, now: Duration) -> Option<u8> {
        let Role::Master(master) = &self.role else { return None };

        let master_down_at = now + self.settings.max_skew(master.interval) + RESIGN_TIMEOUT;
        let backup = Backup { master: None, master_down_at, outranks_since: None, is_ready: false };
        self.role = Role::Backup(backup);
        Some(RESIGNED)
    }

    /// When to call [`Self::poll`].
    pub fn deadline(&self) -> Duration {
        match &self.role {
            Role::Backup(backup) => backup.master_down_at,
            Role::Master(master) => {
                master.answers_at().unwrap_or(Duration::MAX).min(master.advertises_at())
            }
        }
    }

    /// Handles expired timers, and returns the priority to advertise, if any.
    #[must_use]
    pub fn poll(&mut self, now: Duration) -> Option<u8> {
        self.restart_after_pause(now);
        match &mut self.role {
            Role::Backup(backup) if now < backup.master_down_at => None,
            Role::Backup(backup) => {
                let master_down_at = now + self.settings.interval;
                *backup =
                    Backup { master: None, master_down_at, outranks_since: None, is_ready: true };
                if self.is_held { None } else { Some(self.claim(None, now)) }
            }
            Role::Master(master) => {
                // The wait for rivals is over, so this router starts to answer for the addresses.
                if master.answers_at().is_some_and(|at| now >= at) {
                    master.rivals = None;
                }
                (now >= master.advertises_at()).then(|| master.advertise(&self.settings, now))
            }
        }
    }

    /// Handles another router's advertisement, and returns the priority to advertise in response, if any.
    #[must_use]
    pub fn receive(&mut self, received: Received, now: Duration) -> Option<u8> {
        self.restart_after_pause(now);

        let Received { source, priority, interval, mismatched } = received;
        let own = self.settings;
        let sender_wins = mismatched || (priority, source) > (own.priority, own.address);
        let follower = Backup {
            master: Some(source),
            master_down_at: now + own.master_down(MASTER_DOWN_INTERVALS, interval),
            outranks_since: None,
            is_ready: false,
        };
        match &mut self.role {
            // After the master's resignation, only the skew time remains to be waited.
            Role::Backup(backup) if priority == RESIGNED => {
                if backup.master == Some(source) {
                    backup.master = None;
                    backup.master_down_at = now + own.master_down(0, interval);
                }
                None
            }
            Role::Backup(backup) => {
                let outranks = own.priority > priority && !mismatched;
                let outranks_since = outranks.then(|| backup.outranks_since.unwrap_or(now));
                *backup = Backup { outranks_since, ..follower };

                // Preempt only in response to an advertisement: a frozen master could not resign. Never respond to the
                // first one, which may have been queued for long.
                let delay = own.preempt_delay?.max(interval / 2);
                let preempts_at = outranks_since? + delay;
                backup.is_ready = now >= preempts_at;
                if !backup.is_ready || self.is_held {
                    return None;
                }
                Some(self.claim(Some(source), now))
            }
            Role::Master(_) if priority != RESIGNED && sender_wins => {
                self.role = Role::Backup(follower);
                Some(RESIGNED)
            }
            Role::Master(master) => {
                // The sender has lost or resigned.
                master.track_rival(source, priority);
                Some(master.advertise(&own, now))
            }
        }
    }

    /// Leaves the group.
    #[must_use]
    pub fn stop(self) -> Option<u8> {
        matches!(self.role, Role::Master(_)).then_some(RESIGNED)
    }

    /// A process that was paused may have missed a takeover.
    fn restart_after_pause(&mut self, now: Duration) {
        let limit = match &self.role {
            Role::Backup(backup) => backup.master_down_at + self.settings.interval,
            Role::Master(master) => master.lease().until + master.interval / 2,
        };
        if now > limit {
            self.restart(now);
        }
    }

    fn restart(&mut self, now: Duration) {
        self.role = Self::new(self.settings, now).role;
    }

    fn claim(&mut self, rival: Option<IpAddr>, now: Duration) -> u8 {
        let interval = self.settings.interval;
        let rivals = Some(rival.into_iter().collect());
        self.role = Role::Master(Master { since: now, advertised_at: now, interval, rivals });
        self.settings.priority
    }
}

impl Master {
    fn lease(&self) -> Lease {
        Lease { since: self.since, until: self.advertised_at + LEASE_INTERVALS * self.interval }
    }

    fn advertises_at(&self) -> Duration {
        self.advertised_at + self.interval
    }

    fn answers_at(&self) -> Option<Duration> {
        let is_alone = self.rivals.as_ref()?.is_empty();
        let wait = if is_alone { contention_window(self.interval) } else { RESIGN_TIMEOUT };
        Some(self.since + wait)
    }

    /// Records another master's advertisement, because a new master waits for each rival to resign.
    fn track_rival(&mut self, source: IpAddr, priority: u8) {
        if let Some(rivals) = &mut self.rivals {
            if priority == RESIGNED {
                rivals.remove(&source);
            } else {
                rivals.insert(source);
            }
        }
    }

    fn advertise(&mut self, settings: &Settings, now: Duration) -> u8 {
        self.advertised_at = now;
        self.interval = settings.interval;
        settings.priority
    }
}

impl Settings {
    /// So many of the master's intervals, plus the skew time (§6.1 of both RFCs). The timer fires slightly early, so
    /// that contention and adding the addresses do not extend the outage.
    fn master_down(&self, intervals: u32, interval: Duration) -> Duration {
        let skew = self.max_skew(interval) * (256 - u32::from(self.priority)) / 256;
        (intervals * interval + skew).saturating_sub(2 * contention_window(interval))
    }

    fn max_skew(&self, interval: Duration) -> Duration {
        match self.version {
            Version::V2 => Duration::from_secs(1),
            Version::V3 => interval,
        }
    }
}

fn contention_window(interval: Duration) -> Duration {
    CONTENTION_WINDOW.min(interval / 8)
}

//! Notices within half a second that a host has died.
//!
//! The heartbeat is ping, or a probe of the host's eBPF programs where ping fails. The kernel answers both, however
//! busy the agent is. A neighbour that answers neither is asked by ARP before it counts as down.

mod echo;
mod question;
mod sockets;
mod solicitor;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_kubernetes::lease::Liveness;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

pub(crate) use self::sockets::Sockets;
use self::target::{Confirmation, RETRY_INTERVAL, Target};
use crate::plan::Pace;

/// The probe interval while a host answers.
const INTERVAL: Duration = Duration::from_millis(200);

/// With many hosts the interval grows, so that at most 500 probes leave per second.
const TIME_PER_PROBE: Duration = Duration::from_millis(2);

/// Every node probes the background hosts, so they get a longer interval, which follows the [`Pace`].
const BACKGROUND_INTERVAL: Duration = INTERVAL.saturating_mul(2);

/// The hosts to probe for one user.
pub(crate) type Hosts = watch::Receiver<BTreeSet<IpAddr>>;

/// When an authenticated message last came from each address.
pub(crate) type Messages = watch::Sender<BTreeMap<IpAddr, Instant>>;

/// The results, until all receivers are dropped.
#[derive(Clone)]
pub(crate) struct Results {
    pub(crate) all: watch::Receiver<BTreeMap<IpAddr, Liveness>>,
    /// The hosts that have stopped answering, and since when. Unlike `all`, it ignores packet loss.
    pub(crate) down: watch::Receiver<BTreeMap<IpAddr, Instant>>,
    pub(crate) messages: Messages,
}

/// Probes the hosts that either of two users wants, and less often those of `background`.
pub(crate) fn follow(
    wanted: [Hosts; 2],
    background: Hosts,
    pace: watch::Receiver<Pace>,
    sockets: Sockets,
) -> Results {
    let (all, down) = (watch::Sender::default(), watch::Sender::default());
    let messages = Messages::default();
    let results =
        Results { all: all.subscribe(), down: down.subscribe(), messages: messages.clone() };
    let (targets, schedule) = (BTreeMap::new(), Schedule::default());
    let prober = Prober { all, down, targets, queue: BTreeSet::new(), schedule, sockets, messages };
    tokio::spawn(prober.run(wanted, background, pace));
    results
}

struct Prober {
    all: watch::Sender<BTreeMap<IpAddr, Liveness>>,
    down: watch::Sender<BTreeMap<IpAddr, Instant>>,
    targets: BTreeMap<IpAddr, Target>,
    /// Each target's [`Target::due`].
    queue: BTreeSet<(Instant, IpAddr)>,
    schedule: Schedule,
    sockets: Sockets,
    messages: Messages,
}

#[derive(Default)]
struct Schedule {
    urgent: BTreeSet<IpAddr>,
    pace: Pace,
}

impl Schedule {
    fn interval(&self, host: &IpAddr) -> Duration {
        match self.urgent.contains(host) {
            // A successor must notice an owner's death in time, however many other hosts it probes.
            true if self.pace.is_owner(host) => INTERVAL,
            true => INTERVAL.max(TIME_PER_PROBE * self.urgent.len() as u32),
            false => BACKGROUND_INTERVAL * self.pace.factor(host),
        }
    }

    /// Whether a host's result is recent enough for an election, in which it can veto a takeover.
    fn is_fresh(&self, host: &IpAddr) -> bool {
        self.urgent.contains(host) || self.pace.factor(host) == 1
    }
}

impl Prober {
    async fn run(
        mut self,
        [mut first, mut second]: [Hosts; 2],
        mut background: Hosts,
        mut pace: watch::Receiver<Pace>,
    ) {
        loop {
            let due = self.queue.first().map(|(due, _)| *due);
            let has_new_hosts = tokio::select! {
                () = self.down.closed() => return,
                Ok(()) = first.changed() => true,
                Ok(()) = second.changed() => true,
                Ok(()) = background.changed() => true,
                Ok(()) = pace.changed() => true,
                () = self.sockets.readable() => false,
                Some(()) = OptionFuture::from(due.map(sleep_until)) => false,
            };
            if has_new_hosts {
                let urgent = &*first.borrow_and_update() | &*second.borrow_and_update();
                let hosts = &urgent | &*background.borrow_and_update();
                self.set_hosts(&hosts, Schedule { urgent, pace: pace.borrow_and_update().clone() });
            }
            self.exchange();
            let pause = self.schedule.pace.pause().min(RETRY_INTERVAL);
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
    }

    fn set_hosts(&mut self, hosts: &BTreeSet<IpAddr>, schedule: Schedule) {
        let before = std::mem::replace(&mut self.schedule, schedule);
        self.targets.retain(|address, _| hosts.contains(address));
        let is_sooner = |host: &&IpAddr| {
            !self.targets.contains_key(host)
                || !before.is_fresh(host)
                    && self.schedule.interval(host) < before.interval(host) / 2
        };
        self.probe_soon(hosts.iter().filter(is_sooner).copied().collect());
        for v4 in [false, true] {
            if hosts.iter().any(|address| address.is_ipv4() == v4) {
                self.sockets.open_ping(v4);
            }
        }
        self.messages.send_modify(|messages| messages.retain(|address, _| hosts.contains(address)));
        self.publish();
    }

    /// Starts with the hosts whose interval is shortest.
    fn probe_soon(&mut self, mut hosts: Vec<IpAddr>) {
        hosts.sort_by_key(|host| self.schedule.interval(host));
        let now = Instant::now();
        for (index, host) in hosts.into_iter().enumerate() {
            let due = now + Pace::stagger(index);
            let target = self.targets.entry(host).or_insert_with(|| Target::new(due));
            target.due = target.due.min(due);
        }
        self.queue = self.targets.iter().map(|(host, target)| (target.due, *host)).collect();
    }

    /// Reads the replies first, so that a pause of this process makes none of them late.
    fn exchange(&mut self) {
        let now = Instant::now();
        let has_answer = self.read_answers(now);
        let has_verdict = self.send_probes(now);
        if has_answer || has_verdict {
            self.publish();
        }
    }

    /// Returns whether a result has changed.
    fn read_answers(&mut self, now: Instant) -> bool {
        let mut has_changed = false;
        while let Some((from, channel, round_trip)) = self.sockets.receive() {
            let Some(target) = self.targets.get_mut(&from) else { continue };
            let before = target.liveness();

            let interval = self.schedule.interval(&from);
            self.queue.remove(&(target.due, from));
            target.answered(now, channel, round_trip, interval);
            self.queue.insert((target.due, from));
            has_changed |= target.liveness() != before;
        }

        for address in self.sockets.take_confirmed(now) {
            if let Some(target) = self.targets.get_mut(&address) {
                target.confirm(Confirmation::Answered);
            }
        }
        has_changed
    }

    /// Returns whether a result has changed.
    fn send_probes(&mut self, now: Instant) -> bool {
        let mut has_changed = false;
        let mut has_lost_owner = false;
        let silent_interval = TIME_PER_PROBE * self.down.borrow().len() as u32;
        while let Some((due, address)) = self.queue.first().copied().filter(|it| it.0 <= now) {
            self.queue.remove(&(due, address));
            let Some(target) = self.targets.get_mut(&address) else { continue };
            let before = target.liveness();

            let probes = target.poll(now, self.messages.borrow().get(&address).copied());
            for channel in probes.channels {
                self.sockets.send(*channel, address);
            }
            if probes.needs_confirmation && self.sockets.solicit(address, now) {
                target.confirm(Confirmation::Asked);
            }

            match target.liveness() {
                Liveness::Down => target.back_off(now + silent_interval),
                _ => target.back_off(now + self.schedule.interval(&address)),
            }
            self.queue.insert((target.due, address));
            has_changed |= target.liveness() != before;
            has_lost_owner |= (before, target.liveness()) == (Liveness::Late, Liveness::Down)
                && self.schedule.pace.is_owner(&address);
        }

        if has_lost_owner {
            // This host may be the one that is cut off. If its tables show that, it resets no connection on its return.
            self.probe_soon(self.targets.keys().copied().collect());
        }
        has_changed
    }

    fn publish(&self) {
        let all = self.targets.iter().map(|(address, target)| (*address, target.liveness()));
        self.all.send_replace(all.clone().filter(|(it, _)| self.schedule.is_fresh(it)).collect());
        self.down.send_if_modified(|down| {
            let since = |address| down.get(&address).copied().unwrap_or_else(Instant::now);
            let silent = all.filter(|(_, liveness)| *liveness == Liveness::Down);
            let new = silent.map(|(address, _)| (address, since(address))).collect();
            std::mem::replace(down, new) != *down
        });
    }
}

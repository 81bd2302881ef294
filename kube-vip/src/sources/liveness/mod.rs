//! Notices within a third of a second that a host has died.
//!
//! The probes are ICMP echo requests. The kernel answers them, with or without eBPF and however busy the agent is.

mod echo;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::OptionFuture;
use kube_vip_kubernetes::lease::Liveness;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use self::echo::EchoSocket;
use self::target::Target;

/// The probe interval while a host answers.
const INTERVAL: Duration = Duration::from_millis(80);

/// With many hosts the interval grows, so that at most 500 probes leave per second.
const TIME_PER_PROBE: Duration = Duration::from_millis(2);

/// Every node probes the background hosts, so they get this multiple of the interval. With 255 hosts that is still
/// faster than the peer probes.
const BACKGROUND_FACTOR: u32 = 4;

/// The hosts to probe for one user.
pub(crate) type Hosts = watch::Receiver<BTreeSet<IpAddr>>;

/// The results, until all receivers are dropped.
#[derive(Clone)]
pub(crate) struct Results {
    pub(crate) all: watch::Receiver<BTreeMap<IpAddr, Liveness>>,
    /// The hosts that have stopped answering, and since when. Unlike `all`, it ignores packet loss.
    pub(crate) down: watch::Receiver<BTreeMap<IpAddr, Instant>>,
}

/// Probes the hosts that either of two users wants, and less often those of `background`.
pub(crate) fn follow(wanted: [Hosts; 2], background: Hosts) -> Results {
    let (all, down) = (watch::Sender::default(), watch::Sender::default());
    let results = Results { all: all.subscribe(), down: down.subscribe() };
    let (targets, urgent) = (BTreeMap::new(), BTreeSet::new());
    tokio::spawn(
        Prober { all, down, targets, urgent, sockets: [None, None] }.run(wanted, background),
    );
    results
}

struct Prober {
    all: watch::Sender<BTreeMap<IpAddr, Liveness>>,
    down: watch::Sender<BTreeMap<IpAddr, Instant>>,
    targets: BTreeMap<IpAddr, Target>,
    urgent: BTreeSet<IpAddr>,
    /// For IPv6 and IPv4, opened on first use.
    sockets: [Option<EchoSocket>; 2],
}

impl Prober {
    async fn run(mut self, [mut first, mut second]: [Hosts; 2], mut background: Hosts) {
        loop {
            let due = self.targets.values().map(|target| target.due).min();
            let [v6, v4] = self
                .sockets
                .each_ref()
                .map(|it| OptionFuture::from(it.as_ref().map(EchoSocket::readable)));
            let has_new_hosts = tokio::select! {
                () = self.down.closed() => return,
                Ok(()) = first.changed() => true,
                Ok(()) = second.changed() => true,
                Ok(()) = background.changed() => true,
                Some(()) = v4 => false,
                Some(()) = v6 => false,
                Some(()) = OptionFuture::from(due.map(sleep_until)) => false,
            };
            if has_new_hosts {
                self.urgent = &*first.borrow() | &*second.borrow();
                let hosts = &self.urgent | &*background.borrow();
                self.set_hosts(&hosts);
            }
            self.exchange();
        }
    }

    fn set_hosts(&mut self, hosts: &BTreeSet<IpAddr>) {
        self.targets.retain(|address, _| hosts.contains(address));
        for address in hosts {
            self.targets.entry(*address).or_insert_with(|| Target::new(Instant::now()));
        }
        for v4 in [false, true] {
            let socket = &mut self.sockets[usize::from(v4)];
            if socket.is_none() && hosts.iter().any(|address| address.is_ipv4() == v4) {
                let log =
                    |error: &_| warn!(%error, "failed to open an ICMP socket; failover is slower");
                *socket = EchoSocket::open(v4).inspect_err(log).ok();
            }
        }
        self.publish();
    }

    /// Reads the replies first, so that a pause of this process makes none of them late.
    fn exchange(&mut self) {
        let (now, mut has_changed) = (Instant::now(), false);
        let interval = INTERVAL.max(TIME_PER_PROBE * self.targets.len() as u32);
        for socket in self.sockets.iter().flatten() {
            while let Some((from, round_trip)) = socket.receive() {
                if let Some(target) = self.targets.get_mut(&from) {
                    has_changed |= target.liveness != Liveness::Up;
                    let factor = if self.urgent.contains(&from) { 1 } else { BACKGROUND_FACTOR };
                    target.answered(now, round_trip, interval * factor);
                }
            }
        }
        for (address, target) in &mut self.targets {
            let before = target.liveness;
            if target.poll(now)
                && let Some(socket) = &self.sockets[usize::from(address.is_ipv4())]
            {
                socket.send(*address);
            }
            has_changed |= target.liveness != before;
        }
        if has_changed {
            self.publish();
        }
    }

    fn publish(&self) {
        let all = self.targets.iter().map(|(address, target)| (*address, target.liveness));
        self.all.send_replace(all.clone().collect());
        self.down.send_if_modified(|down| {
            let since = |address| down.get(&address).copied().unwrap_or_else(Instant::now);
            let silent = all.filter(|(_, liveness)| *liveness == Liveness::Down);
            let new = silent.map(|(address, _)| (address, since(address))).collect();
            std::mem::replace(down, new) != *down
        });
    }
}

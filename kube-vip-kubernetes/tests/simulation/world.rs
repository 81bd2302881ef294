//! An API server, and hosts that compete for one Lease over a network that fails.

use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_kubernetes::lease::{
    Action, Answer, Candidate, Event, ObservedLease, Record, Request, Term, Timing,
};

use crate::client_go::ClientGo;
use crate::clock::{Clock, MS, SECOND};
use crate::rng::Rng;

pub(crate) const TIMING: Timing = Timing {
    lease: Duration::from_secs(15),
    renew: Duration::from_secs(10),
    retry: Duration::from_secs(2),
};

/// A slow message takes up to this long.
const MAX_DELAY: u64 = 8 * SECOND;

/// A deliberate bug that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation {
    /// The kernel answers past the deadline.
    DeadlineIgnored,
    /// A term counts from the answer to a renewal.
    CountsFromTheAnswer,
    /// All renewals within a minute carry the same second.
    TimeStandsStill,
    /// Withdrawals do not reach the kernel.
    WithdrawalForgotten,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// A network partition isolates a host.
    Cut {
        host: usize,
        length: u64,
    },
    /// SIGSTOP, then SIGCONT.
    Freeze {
        host: usize,
        length: u64,
    },
    Kill {
        host: usize,
        down: u64,
    },
    /// A planned hand-over.
    Release {
        host: usize,
        length: u64,
    },
    /// An API server outage.
    Away {
        length: u64,
    },
    /// A host's wall clock jumps.
    StepWall {
        host: usize,
        by: i64,
    },
    /// A user labels the Lease.
    Label,
    /// A user deletes the Lease.
    Delete,
}

enum SimEvent {
    Fault(Fault),
    Arrives { host: usize, process: u64, number: u64, request: Request },
    Answered { host: usize, process: u64, number: u64, answer: Answer },
    Heard { host: usize, process: u64, sight: ObservedLease },
    Wakes { host: usize, process: u64, number: u64 },
    Acts { host: usize, process: u64, actions: Vec<Action>, asked: u64 },
    Starts { host: usize },
    Fit { host: usize, process: u64 },
}

enum Process {
    Ours(Candidate),
    ClientGo(ClientGo),
    None,
}

struct Host {
    name: String,
    client_go: bool,
    clock: Clock,
    process: Process,
    /// Counts the host's processes, so that none receives its predecessor's messages.
    life: u64,
    /// The kernel's deadline, by the host's clock.
    fence: Duration,
    request: u64,
    wakes: u64,
    frozen: u64,
    cut: u64,
    /// When the latest watch event arrives, to keep events in order.
    heard: u64,
}

pub(crate) struct World {
    pub(crate) time: u64,
    pub(crate) rng: Rng,
    pub(crate) trace: Option<Vec<String>>,
    /// How often the Lease has changed hands.
    pub(crate) changes: u32,
    /// How often client-go released another host's Lease.
    pub(crate) wronged: u32,
    queue: BTreeMap<(u64, u64), SimEvent>,
    number: u64,
    hosts: Vec<Host>,
    lease: Option<(u64, Record)>,
    version: u64,
    /// When the record was written.
    written: u64,
    /// Overlap is tolerated until this time, because the holder may not have seen a wrongful release by client-go.
    excused: u64,
    away: u64,
    /// Enables random process pauses and message loss.
    pub(crate) rough: bool,
    /// Messages sent before the faults ended may arrive until this time.
    late: u64,
    mutation: Option<Mutation>,
}

impl World {
    pub(crate) fn new(
        seed: u64,
        ours: usize,
        client_go: usize,
        mutation: Option<Mutation>,
    ) -> Self {
        let mut rng = Rng(seed);
        let host = |index| Host {
            name: format!("n{index}"),
            client_go: index >= ours,
            clock: Clock::new(&mut rng),
            process: Process::None,
            life: 0,
            fence: Duration::ZERO,
            request: 0,
            wakes: 0,
            frozen: 0,
            cut: 0,
            heard: 0,
        };
        let hosts: Vec<_> = (0..ours + client_go).map(host).collect();
        let mut world = Self {
            time: SECOND,
            rng,
            trace: None,
            changes: 0,
            wronged: 0,
            queue: BTreeMap::new(),
            number: 0,
            hosts,
            lease: None,
            version: 1,
            written: 0,
            excused: 0,
            away: 0,
            rough: true,
            late: 0,
            mutation,
        };
        for host in 0..world.hosts.len() {
            let at = world.time + world.rng.between(0, 3 * SECOND);
            world.schedule(at, SimEvent::Starts { host });
        }
        world
    }

    pub(crate) fn fault(&mut self, at: u64, fault: Fault) {
        self.schedule(at, SimEvent::Fault(fault));
    }

    /// Ends all partitions, pauses and outages.
    pub(crate) fn heal(&mut self) {
        (self.away, self.rough) = (0, false);
        let heard = self.hosts.iter().map(|host| host.heard).max().unwrap_or(0);
        self.late = heard.max(self.time + MAX_DELAY);
        for host in &mut self.hosts {
            (host.cut, host.frozen) = (0, 0);
        }
    }

    /// The hosts whose kernel answers, or whose client-go believes that it leads.
    pub(crate) fn owners(&self) -> Vec<&str> {
        let owns = |host: &&Host| match &host.process {
            Process::ClientGo(it) => it.leads(),
            _ => self.answers(host),
        };
        self.hosts.iter().filter(owns).map(|host| &*host.name).collect()
    }

    pub(crate) fn run(&mut self, end: u64) -> Result<(), String> {
        while let Some(entry) = self.queue.first_entry() {
            let at = entry.key().0;
            if at > end {
                break;
            }
            let happening = entry.remove();
            self.time = at;
            self.happens(happening)?;
        }
        self.time = end;
        Ok(())
    }

    fn schedule(&mut self, at: u64, happening: SimEvent) {
        self.number += 1;
        self.queue.insert((at, self.number), happening);
    }

    fn note(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:10.3} {}", self.time as f64 / SECOND as f64, text()));
        }
    }

    fn answers(&self, host: &Host) -> bool {
        host.clock.now(self.time).boot < host.fence
    }

    fn happens(&mut self, happening: SimEvent) -> Result<(), String> {
        let (host, process) = match &happening {
            SimEvent::Fault(fault) => {
                let fault = *fault;
                self.note(|| format!("{fault:?}"));
                self.inject(fault);
                return Ok(());
            }
            SimEvent::Starts { host } => {
                self.start(*host);
                return Ok(());
            }
            SimEvent::Arrives { .. } => return self.arrives(happening),
            SimEvent::Answered { host, process, .. }
            | SimEvent::Heard { host, process, .. }
            | SimEvent::Wakes { host, process, .. }
            | SimEvent::Fit { host, process }
            | SimEvent::Acts { host, process, .. } => (*host, *process),
        };
        if self.hosts[host].life != process {
            return Ok(());
        }
        if self.hosts[host].frozen > self.time {
            self.schedule(self.hosts[host].frozen, happening);
            return Ok(());
        }
        let event = match happening {
            SimEvent::Answered { number, answer, .. } => {
                if self.hosts[host].request != number {
                    return Ok(());
                }
                self.hosts[host].request = 0;
                Event::Answered(answer)
            }
            SimEvent::Heard { sight: observed, .. } => Event::Heard(observed),
            SimEvent::Wakes { number, .. } if self.hosts[host].wakes != number => return Ok(()),
            SimEvent::Acts { actions, asked, .. } => return self.act(host, actions, asked),
            SimEvent::Fit { .. } => Event::Fit(true),
            _ => Event::Wake,
        };
        self.step(host, event)
    }

    fn start(&mut self, index: usize) {
        let now = self.hosts[index].clock.now(self.time);
        let rng = Rng(self.rng.next());
        let host = &mut self.hosts[index];
        host.life += 1;
        host.request = 0;
        // A starting agent clears its predecessor's deadline.
        host.fence = Duration::ZERO;
        host.process = if host.client_go {
            Process::ClientGo(ClientGo::new(host.name.clone(), TIMING, now, rng))
        } else {
            Process::Ours(Candidate::new(host.name.clone(), TIMING, true, rng.0))
        };
        let (at, process) = (self.time, host.life);
        let number = host.wakes;
        self.schedule(at, SimEvent::Wakes { host: index, process, number });
    }

    fn step(&mut self, index: usize, event: Event) -> Result<(), String> {
        let time = self.time;
        let host = &mut self.hosts[index];
        let now = host.clock.now(time);
        let (actions, wake) = match &mut host.process {
            Process::None => return Ok(()),
            Process::Ours(candidate) => (candidate.step(now, event), candidate.wake()),
            Process::ClientGo(it) => {
                let request = match event {
                    Event::Wake => it.woken(now),
                    Event::Answered(answer) => it.answered(now, &answer),
                    Event::Fit(false) => it.cancel(now),
                    Event::Heard(_) | Event::Fit(true) | Event::Waits(_) => None,
                };
                (request.map(Action::Ask).into_iter().collect(), it.wake())
            }
        };
        host.wakes += 1;
        let (process, number) = (host.life, host.wakes);
        let at = host.clock.time(wake).max(time + 1000);
        self.schedule(at, SimEvent::Wakes { host: index, process, number });
        if !actions.is_empty() && self.rough && self.rng.permille(5) {
            // Pause the process between a decision and its execution.
            let length = self.rng.between(MS, 30 * SECOND);
            self.hosts[index].frozen = time + length;
            self.note(|| format!("n{index} pauses for {} ms before {actions:?}", length / MS));
            self.schedule(
                time + length,
                SimEvent::Acts { host: index, process, actions, asked: time },
            );
            return Ok(());
        }
        self.act(index, actions, time)
    }

    fn act(&mut self, index: usize, actions: Vec<Action>, asked: u64) -> Result<(), String> {
        for action in actions {
            match action {
                Action::Offer(term) => self.offer(index, term)?,
                Action::Withdraw if self.mutation == Some(Mutation::WithdrawalForgotten) => {}
                Action::Withdraw => {
                    self.note(|| format!("n{index} withdraws"));
                    self.hosts[index].fence = Duration::ZERO;
                }
                Action::Ask(request) => self.ask(index, request, asked),
            }
        }
        Ok(())
    }

    fn offer(&mut self, index: usize, term: Term) -> Result<(), String> {
        let host = &self.hosts[index];
        let mut until = term.until;
        if self.mutation == Some(Mutation::CountsFromTheAnswer) {
            until = host.clock.now(self.time).boot + TIMING.lease * 98 / 100;
        }
        if self.mutation == Some(Mutation::DeadlineIgnored) {
            until = Duration::MAX;
        }
        let before = self.answers(host);
        self.hosts[index].fence = until;
        if !before && self.answers(&self.hosts[index]) {
            self.note(|| format!("n{index} owns, epoch {}", term.epoch));
            let holder = self.lease.as_ref().map(|(_, record)| &record.holder);
            let other = holder.filter(|holder| **holder != self.hosts[index].name);
            if let Some(other) = other.filter(|_| self.time > self.excused) {
                return Err(format!("two owners: n{index} answers while {other:?} holds"));
            }
        }
        Ok(())
    }

    fn ask(&mut self, index: usize, request: Request, asked: u64) {
        self.number += 1;
        let number = self.number;
        let host = &mut self.hosts[index];
        host.request = number;
        let (process, clock) = (host.life, host.clock);
        let end = clock.time(clock.now(asked).boot + TIMING.request()).max(self.time + 1000);
        let lost = SimEvent::Answered { host: index, process, number, answer: Answer::Lost };
        self.schedule(end, lost);
        if let Some(delay) = self.latency(index) {
            let arrives = SimEvent::Arrives { host: index, process, number, request };
            self.schedule(self.time + delay, arrives);
        }
    }

    /// A random message delay; `None` if the message is lost.
    fn latency(&mut self, index: usize) -> Option<u64> {
        let cut = self.hosts[index].cut > self.time || self.rough && self.rng.permille(5);
        let slow = self.rough && self.rng.permille(10);
        let delay = self.rng.between(MS / 10, if slow { MAX_DELAY } else { 20 * MS });
        (!cut).then_some(delay)
    }

    fn arrives(&mut self, happening: SimEvent) -> Result<(), String> {
        let SimEvent::Arrives { host, process, number, request } = happening else {
            return Ok(());
        };
        if self.away > self.time || self.hosts[host].cut > self.time {
            return Ok(());
        }
        let answer = match request {
            Request::Look => Answer::Is(self.sight()),
            Request::Write { over, mut record } => {
                let version = self.lease.as_ref().map(|(version, _)| version.to_string());
                if over != version {
                    Answer::Conflict
                } else {
                    if self.mutation == Some(Mutation::TimeStandsStill) {
                        record.renewed -= record.renewed / 1_000_000 % 60 * 1_000_000;
                    }
                    self.written_by(host, record)?;
                    Answer::Written(self.version.to_string())
                }
            }
        };
        if let Some(delay) = self.latency(host) {
            let answered = SimEvent::Answered { host, process, number, answer };
            self.schedule(self.time + delay, answered);
        }
        Ok(())
    }

    fn sight(&self) -> ObservedLease {
        let lease = self.lease.as_ref();
        ObservedLease {
            lease: lease.map(|(version, record)| (version.to_string(), record.clone())),
        }
    }

    /// Applies an accepted write, and checks the safety invariants in true time.
    fn written_by(&mut self, writer: usize, record: Record) -> Result<(), String> {
        if self.lease.as_ref().is_some_and(|(_, before)| *before == record) {
            // The API server ignores a no-op write, such as a client-go retry with the same timestamp.
            return Ok(());
        }
        let before = self.lease.take().map(|(_, record)| record).unwrap_or_default();
        let (old, new) = (&before.holder, &record.holder);
        let name = &self.hosts[writer].name.clone();
        if old != new {
            self.note(|| format!("n{writer} writes {new:?} over {old:?}"));
        }
        if new.is_empty() && old != name {
            // Only client-go releases another host's Lease. A connected holder notices within a retry period.
            if !self.hosts[writer].client_go {
                return Err(format!("{name} released the Lease held by {old:?}"));
            }
            self.wronged += 1;
            if self.rough || self.time < self.late {
                self.excused = self.time + 16 * SECOND;
            }
        }
        let answering = |(index, host): &(usize, &Host)| *index != writer && self.answers(host);
        let other = self.hosts.iter().enumerate().find(answering);
        if let Some((other, _)) = other.filter(|_| !new.is_empty() && self.time > self.excused) {
            return Err(format!("two owners: n{writer} acquired the Lease while n{other} answers"));
        }
        if new.is_empty() && self.answers(&self.hosts[writer]) {
            return Err(format!("two owners: n{writer} answers after releasing the Lease"));
        }
        let taken = !old.is_empty() && !new.is_empty() && old != new;
        let waited = self.time - self.written;
        if taken
            && !self.hosts[writer].client_go
            && waited < before.duration().as_nanos() as u64 / 101 * 100
        {
            return Err(format!("n{writer} has waited only {} ms for {old}", waited / MS));
        }
        if !new.is_empty() && old != new {
            self.changes += 1;
        }
        self.set(Some(record));
        Ok(())
    }

    fn set(&mut self, record: Option<Record>) {
        self.version += 1;
        self.written = self.time;
        self.lease = record.map(|record| (self.version, record));
        self.notify_watches();
    }

    /// Sends a watch event to every host. A partitioned host gets it when the partition ends.
    fn notify_watches(&mut self) {
        for host in 0..self.hosts.len() {
            let delay = self.latency(host).unwrap_or(SECOND);
            let it = &mut self.hosts[host];
            let at = (self.time + delay).max(it.heard + 1).max(it.cut);
            it.heard = at;
            let (process, observed) = (it.life, self.sight());
            self.schedule(at, SimEvent::Heard { host, process, sight: observed });
        }
    }

    fn inject(&mut self, fault: Fault) {
        let time = self.time;
        match fault {
            Fault::Cut { host, length } => self.hosts[host].cut = time + length,
            Fault::Freeze { host, length } => {
                let frozen = &mut self.hosts[host].frozen;
                *frozen = (*frozen).max(time + length);
            }
            Fault::Kill { host, down } => {
                self.hosts[host].life += 1;
                self.hosts[host].process = Process::None;
                self.schedule(time + down, SimEvent::Starts { host });
            }
            Fault::Release { host, length } => {
                let process = self.hosts[host].life;
                // A frozen process misses the request.
                if self.hosts[host].frozen <= time && self.step(host, Event::Fit(false)).is_ok() {
                    self.schedule(time + length, SimEvent::Fit { host, process });
                }
            }
            Fault::Away { length } => self.away = time + length,
            Fault::StepWall { host, by } => self.hosts[host].clock.wall += by,
            Fault::Label => {
                let (record, written) = (self.lease.take(), self.written);
                self.set(record.map(|(_, record)| record));
                self.written = written;
            }
            Fault::Delete => self.set(None),
        }
    }
}

//! Runs agents against an API server, each other's messages and the link.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_kubernetes::lease::{
    Action, Answer, ClaimKind, Event, Liveness, Message, ObservedLease, Record, Request, Responder,
};

use super::clients::Clients;
use super::host::{Host, Kind, LEASE, LINK};
use super::network::{Network, Ping};
use crate::clock::{MS, SECOND};
use crate::rng::Rng;
use crate::world::TIMING;

const TICK: u64 = 50 * MS;
const CHECK_TIME: u64 = 75 * MS;

/// A deliberate bug that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutation {
    /// Checks of the link find nothing.
    LinkNotAsked,
    /// An owner ignores other agents' claims.
    ClaimsIgnored,
    /// A host that receives nothing believes that it hears the link.
    DeafnessIgnored,
    /// Frames count as having crossed the link although a router carried them.
    LinkNotVerified,
    DeadlineIgnored,
    WithdrawalForgotten,
    /// A successor does not read the messages that wait for it.
    BacklogIgnored,
    /// Any neighbour counts as the gateway.
    StrangersTrusted,
    /// Successors do not learn that a move would end connections.
    DelayIgnored,
}

/// Something that happens to one host's current process.
enum Input {
    Election(Event),
    Response(u64, Answer),
    Timer(u64),
    Message {
        from: usize,
        link: Option<u32>,
        message: Message,
    },
    Checked {
        started: Duration,
        responder: Option<usize>,
        heard: bool,
        has_gateway: bool,
    },
    /// Actions that were decided before a pause.
    Actions(Vec<Action>),
}

enum SimEvent {
    Tick,
    Input { host: usize, life: u64, input: Input },
    Request { host: usize, life: u64, number: u64, request: Request },
    Start(usize),
}

pub(super) struct World {
    pub(super) time: u64,
    pub(super) rng: Rng,
    pub(super) hosts: Vec<Host>,
    pub(super) delegates: BTreeSet<usize>,
    pub(super) network: Network,
    pub(super) clients: Clients,
    /// Enables packet loss, and pauses between a decision and its execution.
    pub(super) is_rough: bool,
    /// The delay of the API server's responses.
    pub(super) latency: u64,
    /// The delay before a request takes effect.
    pub(super) backlog: u64,
    pub(super) mutation: Option<Mutation>,
    pub(super) traces: bool,
    pub(super) lease: Option<(u64, Record)>,
    /// The number of broadcasts, and of checks of the link.
    pub(super) messages: usize,
    pub(super) checks: usize,
    pub(super) roster: Vec<(String, Kind)>,
    queue: BTreeMap<(u64, u64), SimEvent>,
    number: u64,
}

impl World {
    pub(super) fn new(
        seed: u64,
        kinds: &[Kind],
        network: Network,
        delegates: Option<usize>,
    ) -> Self {
        let mut rng = Rng(seed);
        let hosts: Vec<_> = kinds
            .iter()
            .enumerate()
            .map(|(at, kind)| Host::new(at, *kind, delegates, &mut rng))
            .collect();
        let roster: Vec<_> = hosts.iter().map(|host| (host.name.clone(), host.kind)).collect();
        let mut world = Self {
            time: SECOND,
            rng,
            delegates: (0..hosts.len())
                .filter(|it| hosts[*it].new_group(&roster).is_delegate())
                .collect(),
            roster,
            hosts,
            network,
            clients: Clients::default(),
            is_rough: false,
            latency: 0,
            backlog: 0,
            mutation: None,
            traces: false,
            lease: None,
            messages: 0,
            checks: 0,
            queue: BTreeMap::new(),
            number: 0,
        };
        world.schedule(0, SimEvent::Tick);
        for host in 0..kinds.len() {
            let delay = world.rng.between(0, 3 * SECOND);
            world.start_after(host, delay);
        }
        world
    }

    pub(super) fn start_after(&mut self, host: usize, delay: u64) {
        self.schedule(delay, SimEvent::Start(host));
    }

    pub(super) fn set_eligible(&mut self, host: usize, is_eligible: bool) {
        self.send(0, host, Input::Election(Event::Fit(is_eligible)));
    }

    /// Lets the other hosts go first.
    pub(super) fn set_waiting(&mut self, host: usize) {
        self.send(0, host, Input::Election(Event::Waits(true)));
    }

    /// Delivers a frame of some host that is no agent.
    pub(super) fn hear_link(&mut self, host: usize) {
        let now = self.hosts[host].clock.now(self.time).boot;
        self.hosts[host].group().into_iter().for_each(|group| group.hear_link(now));
        self.run_group(host);
    }

    pub(super) fn note(&self, text: impl FnOnce() -> String) {
        if self.traces {
            println!("{:10.3} {}", self.time as f64 / SECOND as f64, text());
        }
    }

    pub(super) fn run_for(&mut self, length: u64) {
        let end = self.time + length;
        loop {
            let next = self.queue.keys().next().map_or(end, |(at, _)| end.min(*at));
            let had_overlap = self.clients.total_overlap > 0;
            self.clients.observe(self.time, next - self.time, &self.hosts, &self.network);
            if !had_overlap && self.clients.total_overlap > 0 {
                self.note(|| "two owners".to_owned());
            }
            self.time = next;
            match self
                .queue
                .first_entry()
                .filter(|entry| entry.key().0 <= end)
                .map(std::collections::btree_map::OccupiedEntry::remove)
            {
                None => return,
                Some(SimEvent::Tick) => self.tick(),
                Some(SimEvent::Input { host, life, input }) if self.hosts[host].life == life => {
                    self.handle(host, input);
                }
                Some(SimEvent::Input { .. }) => {}
                Some(SimEvent::Request { host, life, number, request }) => {
                    self.serve(host, life, number, request);
                }
                Some(SimEvent::Start(host)) => {
                    self.note(|| format!("n{host} starts"));
                    let (now, rng) = (self.hosts[host].clock.now(self.time), Rng(self.rng.next()));
                    self.hosts[host].start(now, &self.roster, &self.network, rng);
                    self.handle(host, Input::Election(Event::Wake));
                }
            }
        }
    }

    fn schedule(&mut self, delay: u64, event: SimEvent) {
        self.number += 1;
        self.queue.insert((self.time.saturating_add(delay), self.number), event);
    }

    fn send(&mut self, delay: u64, host: usize, input: Input) {
        self.schedule(delay, SimEvent::Input { host, life: self.hosts[host].life, input });
    }

    fn is_lost(&mut self) -> bool {
        self.is_rough && self.rng.permille(10)
    }

    /// Delivers watch events, probes kernels and saves the agents' state.
    fn tick(&mut self) {
        self.schedule(TICK, SimEvent::Tick);
        for index in 0..self.hosts.len() {
            self.watch(index);
            if self.hosts[index].frozen_until > self.time {
                continue;
            }
            if (self.time / TICK).is_multiple_of(10) {
                self.hosts[index].save(&self.roster);
            }
            let Some(monitored) = self.hosts[index].group().map(|group| group.monitored()) else {
                continue;
            };
            let is_allowed = match self.network.ping {
                Ping::Allowed => true,
                Ping::OncePerSecond => self.time % SECOND < TICK,
                Ping::Blocked => false,
            };
            for other in 0..self.hosts.len() {
                let is_answered = is_allowed
                    && self.hosts[other].has_power
                    && self.network.passes_packets(index, other)
                    && self.network.passes_packets(other, index)
                    && !self.is_lost();
                let (host, name) = (&mut self.hosts[index], &self.roster[other].0);
                if !monitored.contains(name) {
                    host.misses.remove(&other);
                } else if is_answered {
                    host.misses.insert(other, 0);
                } else if let Some(misses) = host.misses.get_mut(&other) {
                    *misses += 1;
                }
                let liveness = match host.misses.get(&other) {
                    None => Liveness::Unknown,
                    Some(0..3) => Liveness::Up,
                    Some(3..7) => Liveness::Late,
                    Some(7..) => Liveness::Down,
                };
                host.group().into_iter().for_each(|group| group.set_liveness(name, liveness));
            }
            self.run_group(index);
        }
    }

    fn observed(&self) -> ObservedLease {
        ObservedLease {
            lease: self.lease.clone().map(|(version, record)| (version.to_string(), record)),
        }
    }

    fn watch(&mut self, host: usize) {
        let version = self.lease.as_ref().map_or(0, |(version, _)| *version);
        if self.network.reaches_api(host)
            && std::mem::replace(&mut self.hosts[host].watched, version) != version
        {
            self.send(5 * MS + self.latency, host, Input::Election(Event::Heard(self.observed())));
        }
    }

    fn serve(&mut self, host: usize, life: u64, number: u64, request: Request) {
        if !self.network.reaches_api(host) {
            return;
        }
        let answer = match request {
            Request::Look => Answer::Is(self.observed()),
            Request::Write { over, .. } if over != self.observed().lease.map(|it| it.0) => {
                Answer::Conflict
            }
            Request::Write { record, .. } => {
                let (version, last) = self.lease.take().unwrap_or_default();
                if (&last.holder, last.transitions) != (&record.holder, record.transitions) {
                    self.note(|| {
                        format!("n{host} records {:?}, epoch {}", record.holder, record.transitions)
                    });
                }
                self.lease = Some((version + 1, record));
                (0..self.hosts.len()).for_each(|host| self.watch(host));
                Answer::Written((version + 1).to_string())
            }
        };
        let delay = self.rng.between(MS, 20 * MS) + self.latency;
        self.schedule(
            delay,
            SimEvent::Input { host, life, input: Input::Response(number, answer) },
        );
    }

    fn handle(&mut self, index: usize, input: Input) {
        let host = &mut self.hosts[index];
        if let Some(pause) = host.frozen_until.checked_sub(self.time).filter(|it| *it > 0) {
            return self.send(pause, index, input);
        }
        let (now, answers) = (host.clock.now(self.time), host.answers(self.time));
        match input {
            Input::Election(event) => self.step(index, event),
            Input::Response(number, answer) if host.request == number => {
                host.request = 0;
                self.step(index, Event::Answered(answer));
            }
            Input::Timer(number) if host.timer == number => {
                // The timer must be set again even if its time is unchanged.
                host.timer = 0;
                self.step(index, Event::Wake);
            }
            Input::Response(..) | Input::Timer(_) => return,
            Input::Actions(actions) => self.act(index, actions),
            Input::Message { .. } if answers && self.mutation == Some(Mutation::ClaimsIgnored) => {}
            Input::Message { from, link, mut message } => {
                if host.lacks_delay || self.mutation == Some(Mutation::DelayIgnored) {
                    message.claims.retain(|(_, claim)| claim.kind != ClaimKind::Delay);
                }
                host.inbox.push_back((from, link, message));
            }
            Input::Checked { started, responder, heard, has_gateway } => {
                let Some(group) = host.group() else { return };
                let is_agent = |other: usize| group.hears(now.boot, &self.roster[other].0);
                let responder = responder
                    .map(|it| if is_agent(it) { Responder::Agent } else { Responder::Node });
                if heard && has_gateway {
                    group.hear_gateway(now.boot);
                } else if heard {
                    group.hear_link(now.boot);
                }
                group.checked(LEASE, started, responder);
            }
        }
        self.run_group(index);
    }

    fn step(&mut self, index: usize, event: Event) {
        let now = self.hosts[index].clock.now(self.time);
        let actions = self.hosts[index].step(now, event);
        if !actions.is_empty()
            && self.is_rough
            && self.hosts[index].kind != Kind::Go
            && self.rng.permille(2)
        {
            let length = self.rng.between(MS, 20 * SECOND);
            self.note(|| format!("n{index} pauses for {} ms before {actions:?}", length / MS));
            self.hosts[index].frozen_until = self.time + length;
            // The lowest key, so that no input overtakes the actions.
            let (life, input) = (self.hosts[index].life, Input::Actions(actions));
            self.queue
                .insert((self.time + length, 0), SimEvent::Input { host: index, life, input });
            return;
        }
        self.act(index, actions);
    }

    fn act(&mut self, index: usize, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Offer(term) => {
                    if !self.hosts[index].answers(self.time) {
                        self.note(|| format!("n{index} answers, epoch {}", term.epoch));
                    }
                    let is_ignored = self.mutation == Some(Mutation::DeadlineIgnored);
                    self.hosts[index].fence = if is_ignored { Duration::MAX } else { term.until };
                }
                Action::Withdraw if self.mutation == Some(Mutation::WithdrawalForgotten) => {}
                Action::Withdraw => {
                    self.note(|| format!("n{index} withdraws"));
                    self.hosts[index].fence = Duration::ZERO;
                }
                Action::Ask(request) => {
                    let (number, life) = (self.number + 1, self.hosts[index].life);
                    self.hosts[index].request = number;
                    let timeout = TIMING.request().as_nanos() as u64;
                    self.send(timeout, index, Input::Response(number, Answer::Lost));
                    let delay = self.rng.between(MS, 10 * MS) + self.backlog;
                    self.schedule(delay, SimEvent::Request { host: index, life, number, request });
                }
            }
        }
    }

    /// Does what the agent's group task does, and sets the host's timer.
    fn run_group(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let (now, has_cpu) = (host.clock.now(self.time).boot, host.starved_until <= self.time);
        if has_cpu && host.frozen_until <= self.time {
            host.read(now, if host.is_starved { 1 } else { usize::MAX }, &self.roster);
        }
        if !self.consider_changes(index) {
            return;
        }
        if has_cpu {
            self.communicate(index, now);
            if !self.consider_changes(index) {
                return;
            }
            if self.hosts[index].is_starved {
                let longest = if self.rng.permille(200) { 300 * MS } else { 20 * MS };
                self.hosts[index].starved_until = self.time + self.rng.between(MS, longest);
            }
        }
        let host = &mut self.hosts[index];
        let at = host.wake().max(self.time + 1000);
        if std::mem::replace(&mut host.timer, at) != at {
            self.send(at - self.time, index, Input::Timer(at));
        }
    }

    /// Wakes the election if the group asks for that. Returns whether the agent still runs.
    fn consider_changes(&mut self, index: usize) -> bool {
        let is_running = |world: &Self| world.hosts[index].frozen_until <= world.time;
        if is_running(self)
            && self.hosts[index].group().is_some_and(|it| !it.take_changed().is_empty())
        {
            self.step(index, Event::Wake);
        }
        is_running(self)
    }

    fn communicate(&mut self, index: usize, now: Duration) {
        let Some(group) = self.hosts[index].group() else { return };
        let (message, checks) = (group.poll(now), group.take_checks(now));
        if group.must_catch_up(now) {
            let host = &mut self.hosts[index];
            if self.mutation != Some(Mutation::BacklogIgnored) {
                host.read(now, usize::MAX, &self.roster);
            }
            host.group().into_iter().for_each(|group| group.caught_up(now));
        }
        message.into_iter().for_each(|message| self.broadcast(index, &message));
        checks.iter().for_each(|_| self.check(index, now));
    }

    fn broadcast(&mut self, from: usize, message: &Message) {
        self.messages += 1;
        if !message.claims.is_empty() {
            let claims =
                || message.claims.iter().map(|(_, it)| (it.kind, it.epoch)).collect::<Vec<_>>();
            self.note(|| format!("    n{from} sends {:?}, API {}", claims(), message.has_api));
        }
        for to in (0..self.hosts.len()).filter(|to| *to != from) {
            let as_frame = self.network.passes_frames(from, to) && !self.is_lost();
            if as_frame || self.network.passes_datagrams(from, to) && !self.is_lost() {
                let is_on_link = as_frame || self.mutation == Some(Mutation::LinkNotVerified);
                let input = Input::Message {
                    from,
                    link: is_on_link.then_some(LINK),
                    message: message.clone(),
                };
                self.send(MS, to, input);
            }
        }
    }

    fn check(&mut self, index: usize, started: Duration) {
        self.checks += 1;
        let network = &self.network;
        let responder = (0..self.hosts.len()).find(|other| {
            *other != index
                && self.hosts[*other].answers(self.time)
                && network.passes_frames(index, *other)
                && network.passes_frames(*other, index)
                && self.mutation != Some(Mutation::LinkNotAsked)
        });
        let heard = !network.is_routed
            && (!network.deaf.contains(&index) || self.mutation == Some(Mutation::DeafnessIgnored));
        let has_gateway = !network.lacks_gateway && network.side(index) == 0
            || self.mutation == Some(Mutation::StrangersTrusted);
        self.send(CHECK_TIME, index, Input::Checked { started, responder, heard, has_gateway });
    }
}

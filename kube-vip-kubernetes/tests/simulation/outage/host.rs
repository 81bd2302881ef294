//! A simulated host: its kernel's fence, and the agent that runs on it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kube_vip_kubernetes::lease::{
    Action, Candidate, Event, Group, LeaseId, Message, Now, Succession,
};

use super::network::Network;
use crate::client_go::ClientGo;
use crate::clock::Clock;
use crate::rng::Rng;
use crate::world::TIMING;

pub(super) const LEASE: LeaseId = LeaseId(7);
pub(super) const LINK: u32 = 2;
const FAILOVER_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Current,
    /// An older release, or `vip_strictlease`.
    Strict,
    Go,
}

pub(super) enum Agent {
    Current(Box<(Succession, Group)>),
    Strict(Box<Candidate>),
    Go(Box<ClientGo>),
}

/// What an agent leaves in the run directory.
#[derive(Default)]
struct Memory {
    epoch: Option<(u32, bool)>,
    links: BTreeMap<String, Vec<u32>>,
}

pub(super) struct Host {
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) clock: Clock,
    pub(super) has_power: bool,
    pub(super) agent: Option<Agent>,
    /// Counts the host's processes, so that none receives its predecessor's responses.
    pub(super) life: u64,
    pub(super) frozen_until: u64,
    /// Unread messages, each with its sender and link.
    pub(super) inbox: VecDeque<(usize, Option<u32>, Message)>,
    /// Its group's task reads one message at a time, and then waits for the CPU until `starved_until`.
    pub(super) is_starved: bool,
    pub(super) starved_until: u64,
    /// The kernel's deadline, by the host's clock.
    pub(super) fence: Duration,
    /// The request in flight, and the latest timer.
    pub(super) request: u64,
    pub(super) timer: u64,
    /// The last version that its watch has delivered.
    pub(super) watched: u64,
    /// Unanswered liveness probes, for the hosts that have answered before.
    pub(super) misses: BTreeMap<usize, u32>,
    /// Like a release without `vip_failoverdelay`, it announces and honours no delay, and trusts any neighbour.
    pub(super) lacks_delay: bool,
    memory: Memory,
    delegates: Option<usize>,
}

impl Host {
    pub(super) fn new(index: usize, kind: Kind, delegates: Option<usize>, rng: &mut Rng) -> Self {
        Self {
            name: format!("n{index}"),
            kind,
            clock: Clock::new(rng),
            has_power: true,
            agent: None,
            life: 0,
            frozen_until: 0,
            inbox: VecDeque::new(),
            is_starved: false,
            starved_until: 0,
            fence: Duration::ZERO,
            request: 0,
            timer: 0,
            watched: 0,
            misses: BTreeMap::new(),
            lacks_delay: false,
            memory: Memory::default(),
            delegates,
        }
    }

    pub(super) fn new_group(&self, all: &[(String, Kind)]) -> Group {
        let mut group = match self.delegates {
            Some(delegates) => Group::with_delegates(self.name.clone(), delegates),
            None => Group::new(self.name.clone()),
        };
        let members =
            all.iter().filter(|(name, kind)| *kind == Kind::Current && *name != self.name);
        group.set_members(members.map(|(name, _)| (name.clone(), true)).collect());
        group
    }

    /// Starts an agent that finds these others in the API.
    pub(super) fn start(&mut self, now: Now, all: &[(String, Kind)], network: &Network, rng: Rng) {
        self.stop();
        (self.has_power, self.fence) = (true, Duration::ZERO);
        let candidate = Candidate::new(self.name.clone(), TIMING, true, rng.0);
        self.agent = Some(match self.kind {
            Kind::Go => Agent::Go(ClientGo::new(self.name.clone(), TIMING, now, rng).into()),
            Kind::Strict => Agent::Strict(candidate.into()),
            Kind::Current => {
                let mut group = self.new_group(all);
                group.set_obstacle(
                    all.iter().find(|it| it.1 == Kind::Strict).map(|it| it.0.clone()),
                );
                group.set_links(LEASE, (!network.is_routed).then_some(LINK).into_iter().collect());
                let costly = network.is_proxied.then_some(LEASE).into_iter().collect();
                if !self.lacks_delay {
                    group.set_failover_delay(FAILOVER_DELAY, &costly);
                }
                for (node, links) in &self.memory.links {
                    group.restore_links(node, links.clone());
                }
                if let Some((epoch, was_owner)) = self.memory.epoch {
                    group.restore(now.boot, LEASE, epoch, was_owner);
                }
                Agent::Current((Succession::new(candidate, LEASE), group).into())
            }
        });
    }

    pub(super) fn save(&mut self, all: &[(String, Kind)]) {
        if let Some(Agent::Current(agent)) = &self.agent {
            self.memory = Memory {
                epoch: agent.1.epochs().next().map(|(_, epoch, owns)| (epoch, owns)),
                links: all.iter().map(|(name, _)| (name.clone(), agent.1.links_of(name))).collect(),
            };
        }
    }

    /// Kills the agent. The fence stays.
    pub(super) fn stop(&mut self) {
        (self.agent, self.request, self.watched, self.frozen_until) = (None, 0, 0, 0);
        self.life += 1;
        self.misses.clear();
        self.inbox.clear();
    }

    pub(super) fn lose_power(&mut self) {
        self.stop();
        (self.has_power, self.fence, self.memory) = (false, Duration::ZERO, Memory::default());
    }

    pub(super) fn group(&mut self) -> Option<&mut Group> {
        match &mut self.agent {
            Some(Agent::Current(agent)) => Some(&mut agent.1),
            _ => None,
        }
    }

    pub(super) fn answers(&self, time: u64) -> bool {
        match &self.agent {
            Some(Agent::Go(agent)) => agent.leads(),
            _ => self.clock.now(time).boot < self.fence,
        }
    }

    pub(super) fn step(&mut self, now: Now, event: Event) -> Vec<Action> {
        match &mut self.agent {
            None => Vec::new(),
            Some(Agent::Current(agent)) => agent.0.step(now, event, &mut agent.1),
            Some(Agent::Strict(candidate)) => candidate.step(now, event),
            Some(Agent::Go(agent)) => {
                let request = match event {
                    Event::Wake => agent.woken(now),
                    Event::Answered(answer) => agent.answered(now, &answer),
                    Event::Fit(false) => agent.cancel(now),
                    Event::Heard(_) | Event::Fit(true) | Event::Waits(_) => None,
                };
                request.map(Action::Ask).into_iter().collect()
            }
        }
    }

    /// Passes this many unread messages to the group.
    pub(super) fn read(&mut self, now: Duration, count: usize, all: &[(String, Kind)]) {
        let messages = self.inbox.drain(..count.min(self.inbox.len()));
        if let Some(Agent::Current(agent)) = &mut self.agent {
            messages.for_each(|(from, link, it)| agent.1.receive(now, &all[from].0, link, &it));
        }
    }

    /// When the next task runs, in true time.
    pub(super) fn wake(&self) -> u64 {
        let time = |wake| self.clock.time(wake);
        match &self.agent {
            None => time(Duration::MAX),
            Some(Agent::Current(agent)) => {
                let group = if self.inbox.is_empty() { time(agent.1.wake()) } else { 0 };
                time(agent.0.wake()).min(group.max(self.starved_until))
            }
            Some(Agent::Strict(candidate)) => time(candidate.wake()),
            Some(Agent::Go(agent)) => time(agent.wake()),
        }
    }
}

//! Nodes, the network and virtual time. After every step of an agent, no address may have two owners.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_kubernetes::lease::{Answer, LeaseName};

use crate::agent::{Agent, Input, Version};
use crate::clock::{Clock, MS, SECOND};
use crate::config::Mode;
use crate::port::Fence;
use crate::rng::Rng;
use crate::server::{Call, Reply, Server, Service, lease_of};

pub(crate) const NODES: usize = 3;
const REQUEST_TIMEOUT: u64 = 5 * SECOND;

pub(crate) struct Node {
    clock: Clock,
    fence: Fence,
    agent: Option<Agent>,
    /// Counts the node's processes, so that none receives its predecessor's messages.
    process: u64,
    timer: u64,
    /// When the latest event of the Service watch and of the Lease watch arrives.
    watches: [u64; 2],
    pub(crate) cut_until: u64,
    pub(crate) frozen_until: u64,
    /// The two watches deliver nothing before these times, while new requests work.
    pub(crate) silent_until: [u64; 2],
}

/// A node and one of its processes.
type Process = (usize, u64);

#[derive(Debug)]
enum Event {
    Deliver(Process, Input),
    /// Without a caller id if the request has timed out.
    Serve(Process, Option<u64>, Call),
    Collect(LeaseName),
}

pub(crate) struct World {
    pub(crate) time: u64,
    pub(crate) rng: Rng,
    pub(crate) nodes: Vec<Node>,
    pub(crate) server: Server,
    /// Requests are delayed and lost.
    pub(crate) is_lossy: bool,
    /// The garbage collector deletes the Leases of deleted Services.
    pub(crate) collects: bool,
    /// ARP probes are answered. Off by default, because safety must not depend on them.
    pub(crate) answers_probes: bool,
    pub(crate) traces: bool,
    /// Requests other than those of electors.
    pub(crate) claim_requests: u64,
    queue: BTreeMap<(u64, u64), Box<Event>>,
    sequence: u64,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let node = |_| Node {
            clock: Clock::new(&mut rng),
            fence: Fence::default(),
            agent: None,
            process: 0,
            timer: 0,
            watches: [0; 2],
            cut_until: 0,
            frozen_until: 0,
            silent_until: [0; 2],
        };
        Self {
            time: 0,
            nodes: (0..NODES).map(node).collect(),
            rng,
            server: Server::default(),
            is_lossy: false,
            collects: false,
            answers_probes: false,
            traces: false,
            claim_requests: 0,
            queue: BTreeMap::new(),
            sequence: 0,
        }
    }

    /// Kills the node's previous agent.
    pub(crate) fn start(&mut self, index: usize, version: Version, mode: Mode) {
        let node = &mut self.nodes[index];
        node.agent = Some(Agent::start(
            format!("n{index}"),
            version,
            mode,
            node.fence.clone(),
            self.rng.next(),
        ));
        (node.process, node.timer, node.watches, node.silent_until) =
            (node.process + 1, 0, [0; 2], [0; 2]);
        self.notify(index, Input::Services(self.server.services.clone()));
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.nodes[index].agent = None;
    }

    pub(crate) fn stop(&mut self, index: usize) -> Result<(), String> {
        self.schedule(
            self.time,
            Event::Deliver((index, self.nodes[index].process), Input::Sigterm),
        );
        self.run(SECOND)?;
        self.kill(index);
        Ok(())
    }

    /// Creates a Service, or changes the one of its name.
    pub(crate) fn apply(&mut self, service: Service) {
        match self.server.services.iter_mut().find(|it| it.name == service.name) {
            Some(known) => *known = service,
            None => self.server.services.push(service),
        }
        self.broadcast(&Input::Services(self.server.services.clone()));
    }

    pub(crate) fn delete(&mut self, name: char) {
        self.server.services.retain(|it| it.name != name);
        self.broadcast(&Input::Services(self.server.services.clone()));
        self.collect_if_orphaned(lease_of(name));
    }

    pub(crate) fn delete_lease(&mut self, lease: LeaseName) {
        if self.server.leases.remove(&lease).is_some() {
            self.broadcast(&Input::Lease(lease, None));
        }
    }

    /// The nodes whose kernels answer for an address now.
    pub(crate) fn owners(&self, address: &IpAddr) -> impl Iterator<Item = usize> {
        (0..NODES).filter(move |index| {
            let Node { fence, clock, .. } = &self.nodes[*index];
            fence
                .deadlines
                .borrow()
                .get(address)
                .is_some_and(|until| clock.now(self.time).boot < *until)
        })
    }

    pub(crate) fn run(&mut self, duration: u64) -> Result<(), String> {
        let end = self.time + duration;
        while let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end) {
            let ((time, _), event) = next.remove_entry();
            self.time = time;
            if self.traces {
                println!("{} ms: {event:?}", time / MS);
            }
            match *event {
                Event::Deliver(process, input) => self.deliver(process, input)?,
                Event::Serve(process, caller, call) => self.serve(process, caller, call),
                Event::Collect(lease) => self.delete_lease(lease),
            }
        }
        self.time = end;
        Ok(())
    }

    fn deliver(&mut self, process: Process, input: Input) -> Result<(), String> {
        let node = &mut self.nodes[process.0];
        let Some(agent) = node.agent.as_mut().filter(|_| node.process == process.1) else {
            return Ok(());
        };
        if self.time < node.frozen_until {
            let thaw = node.frozen_until;
            self.schedule(thaw, Event::Deliver(process, input));
            return Ok(());
        }
        agent.handle(node.clock.now(self.time), input);
        let (calls, timer) = (
            std::mem::take(&mut agent.calls),
            node.clock.time(agent.next_timer()).max(self.time + 1),
        );
        if node.timer <= self.time || timer < node.timer {
            node.timer = timer;
            self.schedule(timer, Event::Deliver(process, Input::Timer));
        }
        calls.into_iter().for_each(|(caller, call)| self.send(process, caller, call));
        match self.nodes[process.0]
            .fence
            .deadlines
            .borrow()
            .keys()
            .find(|it| self.owners(it).count() > 1)
        {
            Some(address) => Err(format!("two owners of {address} at {} ms", self.time / MS)),
            None => Ok(()),
        }
    }

    fn send(&mut self, process: Process, caller: u64, call: Call) {
        self.claim_requests += u64::from(!matches!(call, Call::Elect { .. }));
        let is_cut = self.time < self.nodes[process.0].cut_until;
        if is_cut || self.is_lossy && self.rng.permille(30) {
            self.schedule(
                self.time + REQUEST_TIMEOUT,
                Event::Deliver(process, Input::Reply(caller, Reply::Timeout)),
            );
            // A request may take effect long after its sender has given up.
            if !is_cut && self.rng.permille(700) {
                let delay =
                    if self.rng.permille(500) { MS } else { self.rng.between(0, 25 * SECOND) };
                self.schedule(self.time + delay, Event::Serve(process, None, call));
            }
        } else {
            let arrival = self.time + self.latency();
            self.schedule(arrival, Event::Serve(process, Some(caller), call));
        }
    }

    fn serve(&mut self, process: Process, caller: Option<u64>, call: Call) {
        let reply = match call {
            Call::Elect { lease, request, is_legacy } => {
                let reply = self.server.elect(&lease, request, is_legacy);
                if let Reply::Elected(Answer::Written(_), _) = reply {
                    self.broadcast(&Input::Lease(
                        lease.clone(),
                        self.server.leases.get(&lease).cloned(),
                    ));
                    self.collect_if_orphaned(lease);
                }
                reply
            }
            Call::ReadRegistry => {
                Reply::Registry(self.server.registry.0, self.server.registry.1.clone())
            }
            Call::WriteRegistry(over, text) => {
                Reply::Written(self.server.write_registry(over, text))
            }
            Call::ReadLeases(names) => {
                Reply::Leases(names.iter().map(|it| (it.clone(), self.server.lease(it))).collect())
            }
            Call::Probe(addresses) => {
                let probed = addresses.iter().filter(|_| self.answers_probes);
                Reply::Responders(
                    probed
                        .filter_map(|it| Some((*it, self.owners(it).next()?.to_string())))
                        .collect(),
                )
            }
        };
        if let Some(caller) = caller {
            let arrival = self.time + self.latency();
            self.schedule(arrival, Event::Deliver(process, Input::Reply(caller, reply)));
        }
    }

    fn collect_if_orphaned(&mut self, lease: LeaseName) {
        let is_used = |it: &Service| lease.name.ends_with(it.lease.unwrap_or(it.name));
        if self.collects
            && lease.namespace == "default"
            && !self.server.services.iter().any(is_used)
        {
            let time = self.time + self.rng.between(MS, 2 * SECOND);
            self.schedule(time, Event::Collect(lease));
        }
    }

    fn broadcast(&mut self, input: &Input) {
        (0..NODES).for_each(|index| self.notify(index, input.clone()));
    }

    /// Each watch delivers in order, but the two are independent.
    fn notify(&mut self, index: usize, input: Input) {
        let (watch, latency) = (usize::from(matches!(input, Input::Lease(..))), self.latency());
        let node = &mut self.nodes[index];
        let sent = self.time.max(node.cut_until).max(node.silent_until[watch]);
        let (arrival, process) = (node.watches[watch].max(sent + latency), node.process);
        node.watches[watch] = arrival;
        self.schedule(arrival, Event::Deliver((index, process), input));
    }

    fn latency(&mut self) -> u64 {
        let longest =
            if self.is_lossy && self.rng.permille(100) { REQUEST_TIMEOUT / 2 } else { 20 * MS };
        self.rng.between(MS / 10, longest)
    }

    fn schedule(&mut self, time: u64, event: Event) {
        self.sequence += 1;
        self.queue.insert((time, self.sequence), Box::new(event));
    }
}

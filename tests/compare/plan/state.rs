//! The Pods and Services of a scenario at one moment.

use std::collections::{BTreeMap, BTreeSet};

use super::sequence::{
    Client, Family, Label, Node, Operation, Place, PodAddress, Protocol, Scenario, Slot,
};
use super::settings::{self, Setting};
use crate::time::Millis;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pod {
    /// Unique within the scenario.
    pub serial: u8,
    pub slot: Slot,
    pub label: Label,
    pub is_ready: bool,
    pub is_terminating: bool,
    pub is_running: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Role {
    Main,
    Neighbour,
}

/// An address and port of a Service, numbered within the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frontend {
    pub role: Role,
    pub address: u8,
    pub port: u16,
}

/// A frontend, as one client uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    pub frontend: Frontend,
    pub client: Client,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub pods: Vec<Pod>,
    settings: BTreeMap<&'static str, &'static str>,
    primary_family: Family,
    next_serial: u8,
}

impl Scenario {
    /// The state at time 0, and after each change.
    pub(crate) fn states(&self) -> Vec<(Millis, State)> {
        let mut times = BTreeSet::from([0]);
        times.extend(self.steps.iter().flat_map(|step| [step.at, step.end()]));

        let mut state = State::new(self.clients[0].family);
        let mut states = Vec::new();
        for time in times {
            for step in &self.steps {
                if step.at == time {
                    state.begin(step.action);
                }
                if step.length.is_some() && step.end() == time {
                    state.end(step.action);
                }
            }
            states.push((time, state.clone()));
        }
        states.dedup_by(|(_, later), (_, earlier)| later == earlier);
        states
    }

    /// All clients use the usual frontend. The first also uses every other one that ever exists.
    pub(crate) fn targets(&self) -> BTreeSet<Target> {
        let mut targets = BTreeSet::new();
        for &client in &self.clients {
            let frontend = Frontend { role: Role::Main, address: 0, port: 0 };
            targets.insert(Target { frontend, client });
        }

        // A firewall must also cover the ports and addresses that appear later.
        let first = self.clients[0];
        let mut clients = vec![first];
        let banned = Client { place: Place::Banned, ..first };
        if self.clients.contains(&banned) {
            clients.extend([banned, Client { place: Place::Link, ..first }]);
        }

        for (_, state) in self.states() {
            for frontend in state.services().flat_map(Service::frontends) {
                for &client in &clients {
                    targets.insert(Target { frontend, client });
                }
            }
        }
        targets
    }
}

impl State {
    /// A state without Pods or Services.
    pub(crate) fn absent() -> Self {
        let mut state = Self::new(Family::V4);
        state.begin(Operation::Set(settings::DELETED));
        state
    }

    fn new(primary_family: Family) -> Self {
        Self { pods: Vec::new(), settings: BTreeMap::new(), primary_family, next_serial: 0 }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&'static str> {
        self.settings.get(key).copied()
    }

    pub(crate) fn has(&self, setting: Setting) -> bool {
        self.get(setting.key) == Some(setting.value)
    }

    pub(crate) fn pod(&self, serial: u8) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.serial == serial)
    }

    pub(crate) fn runs(&self, serial: u8) -> bool {
        self.pod(serial).is_some_and(|pod| pod.is_running)
    }

    pub(crate) fn service(&self, role: Role) -> Option<Service<'_>> {
        let exists = match role {
            Role::Main => !self.has(settings::DELETED),
            Role::Neighbour => self.get("neighbour").is_some(),
        };
        exists.then_some(Service { state: self, role })
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = Service<'_>> {
        [Role::Main, Role::Neighbour].into_iter().filter_map(|role| self.service(role))
    }

    /// The target's Service, if it has that address, port and protocol now.
    pub(crate) fn service_at(&self, target: Target, protocol: Protocol) -> Option<Service<'_>> {
        self.service(target.frontend.role).filter(|service| {
            service.frontends().contains(&target.frontend)
                && service.families().contains(&target.client.family)
                && service.protocols().contains(&protocol)
        })
    }

    fn begin(&mut self, operation: Operation) {
        match operation {
            Operation::Start(slot, label) => self.start(slot, label),
            Operation::Unready(slot) => self.update(slot, |pod| pod.is_ready = false),
            Operation::Terminate(slot) => self.update(slot, |pod| pod.is_terminating = true),
            Operation::Crash(slot) => self.update(slot, |pod| pod.is_running = false),
            Operation::Scale(replicas) => self.scale(replicas),
            Operation::Evict(node) => self.evict(node),
            Operation::Set(setting) => {
                self.settings.insert(setting.key, setting.value);
            }
        }
    }

    fn end(&mut self, operation: Operation) {
        match operation {
            Operation::Start(slot, _) => self.pods.retain(|pod| pod.slot != slot),
            Operation::Unready(slot) => self.update(slot, |pod| pod.is_ready = true),
            Operation::Terminate(slot) => {
                self.pods.retain(|pod| pod.slot != slot || !pod.is_terminating);
            }
            Operation::Crash(slot) => self.pods.retain(|pod| pod.slot != slot || pod.is_running),
            Operation::Scale(_) => self.scale(1),
            Operation::Evict(node) => {
                self.pods.retain(|pod| pod.slot.node != node || !pod.is_terminating);
            }
            Operation::Set(setting) => {
                self.settings.remove(setting.key);
            }
        }
    }

    fn update(&mut self, slot: Slot, change: impl FnOnce(&mut Pod)) {
        if let Some(pod) = self.pods.iter_mut().find(|pod| pod.slot == slot) {
            change(pod);
        }
    }

    fn start(&mut self, slot: Slot, label: Label) {
        self.pods.retain(|pod| pod.slot != slot);
        self.pods.push(Pod {
            serial: self.next_serial,
            slot,
            label,
            is_ready: true,
            is_terminating: false,
            is_running: true,
        });
        self.next_serial = self.next_serial.wrapping_add(1);
    }

    fn scale(&mut self, replicas: usize) {
        let label = Service { state: self, role: Role::Main }.selector();
        let selected: Vec<Pod> = self.pods.iter().copied().filter(|it| it.label == label).collect();

        for surplus in selected.iter().skip(replicas) {
            self.pods.retain(|pod| pod != surplus);
        }
        for slot in self.free_slots().into_iter().take(replicas.saturating_sub(selected.len())) {
            self.start(slot, label);
        }
    }

    fn evict(&mut self, node: Node) {
        for pod in self.pods.clone().into_iter().filter(|pod| pod.slot.node == node) {
            self.begin(Operation::Terminate(pod.slot));
            if let Some(slot) = self.free_slots().into_iter().find(|slot| slot.node != node) {
                self.start(slot, pod.label);
            }
        }
    }

    pub(crate) fn free_slots(&self) -> Vec<Slot> {
        let mut slots = Vec::new();
        for address in [PodAddress::A, PodAddress::B, PodAddress::C, PodAddress::Host] {
            slots.extend(Node::all().into_iter().map(|node| Slot { node, address }));
        }
        slots.retain(|slot| self.pods.iter().all(|pod| pod.slot != *slot));
        slots
    }
}

/// One Service of a state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Service<'a> {
    state: &'a State,
    pub role: Role,
}

impl<'a> Service<'a> {
    /// The neighbour has the default of every field.
    pub(crate) fn get(self, key: &str) -> Option<&'static str> {
        match self.role {
            Role::Main => self.state.get(key),
            Role::Neighbour => None,
        }
    }

    pub(crate) fn has(self, setting: Setting) -> bool {
        self.get(setting.key) == Some(setting.value)
    }

    pub(crate) fn selector(self) -> Label {
        let green = match self.role {
            Role::Main => settings::SELECT_GREEN,
            Role::Neighbour => settings::GREEN_NEIGHBOUR,
        };
        if self.state.has(green) { Label::Green } else { Label::Blue }
    }

    pub(crate) fn families(self) -> Vec<Family> {
        let primary = self.state.primary_family;
        if self.has(settings::DUAL_STACK) { vec![primary, primary.other()] } else { vec![primary] }
    }

    pub(crate) fn protocols(self) -> &'static [Protocol] {
        if self.has(settings::ONLY_TCP) {
            &[Protocol::Tcp]
        } else if self.has(settings::ONLY_UDP) {
            &[Protocol::Udp]
        } else {
            &[Protocol::Tcp, Protocol::Udp]
        }
    }

    pub(crate) fn address(self) -> u8 {
        match self.role {
            Role::Main => self.has(settings::SECOND_ADDRESS).into(),
            Role::Neighbour if self.state.has(settings::SHARED_ADDRESS) => 0,
            Role::Neighbour => 2,
        }
    }

    pub(crate) fn ports(self) -> &'static [u16] {
        match self.role {
            Role::Main if self.has(settings::SECOND_PORT) => &[1],
            Role::Main if self.has(settings::BOTH_PORTS) => &[0, 1],
            Role::Main => &[0],
            Role::Neighbour => &[2],
        }
    }

    /// Pods listen on target ports 0 and 1.
    pub(crate) fn target_port(self) -> u16 {
        if self.has(settings::CLOSED_TARGET_PORT) {
            return 2;
        }
        self.has(settings::SECOND_TARGET_PORT).into()
    }

    pub(crate) fn is_load_balancer(self) -> bool {
        self.get("type").is_none()
    }

    pub(crate) fn frontends(self) -> Vec<Frontend> {
        if !self.is_load_balancer() || self.has(settings::IGNORE) {
            return Vec::new();
        }
        let address = self.address();
        self.ports().iter().map(|&port| Frontend { role: self.role, address, port }).collect()
    }

    pub(crate) fn admits(self, place: Place) -> bool {
        !matches!(place, Place::Routed | Place::Banned) || !self.has(settings::DENY_ROUTED)
    }

    pub(crate) fn endpoints(self) -> impl Iterator<Item = &'a Pod> {
        let selector = self.selector();
        self.state.pods.iter().filter(move |pod| pod.label == selector)
    }

    /// The endpoint's condition `ready`. Its condition `serving` is the Pod's readiness.
    pub(crate) fn is_ready(self, pod: &Pod) -> bool {
        self.has(settings::PUBLISH_UNREADY) || (pod.is_ready && !pod.is_terminating)
    }

    /// The endpoints that are ready or serving.
    pub(crate) fn usable_endpoints(self) -> impl Iterator<Item = &'a Pod> {
        self.endpoints().filter(move |pod| pod.is_ready || self.is_ready(pod))
    }

    /// The endpoints that may get new connections. With policy Local, each node falls back to its
    /// own terminating Pods.
    pub(crate) fn active_endpoints(self) -> impl Iterator<Item = &'a Pod> {
        let falls_back = self.has(settings::LOCAL) || !self.endpoints().any(|it| self.is_ready(it));
        self.usable_endpoints().filter(move |pod| falls_back || self.is_ready(pod))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::sequence::Sequence;

    fn active_serials(steps: &str) -> Vec<Vec<u8>> {
        let sequence: Sequence = format!("link/v4; 0 start n1/a blue; {steps}").parse().unwrap();
        let mut serials = Vec::new();
        for (_, state) in sequence.scenario.states() {
            let service = state.service(Role::Main).unwrap();
            serials.push(service.active_endpoints().map(|pod| pod.serial).collect());
        }
        serials
    }

    #[test]
    fn a_terminating_pod_is_active_until_another_is_ready() {
        assert_eq!(active_serials("1+5 terminate n1/a; 2 scale 2"), [[0], [0], [1], [1]]);
    }

    #[test]
    fn the_end_of_a_crash_spares_the_pod_that_reuses_the_address() {
        assert_eq!(active_serials("1+5 crash n1/a; 2 start n1/a blue"), [[0], [0], [1]]);
    }
}

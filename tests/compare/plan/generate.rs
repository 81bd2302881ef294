//! Draws rounds from a seed.

use clap::ValueEnum;
use lab::SeededRng;

use super::Mode;
use super::sequence::{
    Client, Family, Fault, FaultKind, Label, Node, Operation, Place, PodAddress, Round, Scenario,
    Slot, Step,
};
use super::settings::{self, Setting};
use super::state::State;
use crate::time::Millis;

/// Clients have opened their first connections by then.
const FIRST_STEP: Millis = 1500;

const FAULTS_PER_SEQUENCE: usize = 5;

/// An agent is away for this long after its fault has ended.
const RESTART_TIME: Millis = 6000;

/// Services without operations in a round with faults. Nothing but a fault explains their failures.
const STEADY_SERVICES: usize = 3;

const SERVICES_BESIDE_FAULTS: usize = Round::MAX_LONG_SCENARIOS - STEADY_SERVICES;

/// A burst takes most of a core.
const SERVICES_BESIDE_BURST: usize = 3;

/// The amount of work in one mode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub services: usize,
    pub operations: usize,
    pub fault_sequences: usize,
}

pub(crate) fn rounds(seed: u64, mode: Mode, size: Size) -> Vec<Round> {
    let random = SeededRng::new(seed.wrapping_mul(16).wrapping_add(mode as u64));
    let mut generator = Generator { mode, random, settings: Vec::new(), faults: Vec::new() };

    // Faults widen the margins, so a share of the Services runs without any.
    let share = size.services.div_ceil(size.fault_sequences + 1);
    let mut remaining = size.services;
    let mut rounds = Vec::new();

    for number in 0..size.fault_sequences {
        let mut faults = generator.faults();
        if number % 3 == 1 {
            faults.push(temporary(
                1000,
                20_000,
                Fault { kind: FaultKind::LimitPing, node: Node::N1 },
            ));
        }
        let has_burst = faults.iter().any(|step| step.action.kind.is_burst());
        let room = if has_burst { SERVICES_BESIDE_BURST } else { SERVICES_BESIDE_FAULTS };

        let count = remaining.min(share).min(room);
        let mut round = generator.round(count, size.operations);
        generator.add_faults(&mut round, faults);
        rounds.push(round);
        remaining -= count;
    }

    for rounds_left in (1..=remaining.div_ceil(Round::MAX_LONG_SCENARIOS)).rev() {
        let count = remaining / rounds_left;
        rounds.insert(0, generator.round(count, size.operations));
        remaining -= count;
    }
    rounds
}

/// A round in which only the owner of the shared Lease and then another node fall silent. It has the tightest bounds.
pub(crate) fn lone_silences() -> Round {
    let mut scenarios = Vec::new();
    for place in [Place::Link, Place::Routed] {
        for family in Family::ALL {
            let mut scenario =
                Scenario { clients: vec![Client { place, family }], steps: Vec::new() };
            if family == Family::V6 {
                scenario.steps.push(lasting(0, Operation::Set(settings::DUAL_STACK)));
            }
            for node in Node::all() {
                let slot = Slot { node, address: PodAddress::A };
                scenario.steps.push(lasting(0, Operation::Start(slot, Label::Blue)));
            }
            scenarios.push(scenario);
        }
    }

    let silence = |at, node| temporary(at, 5000, Fault { kind: FaultKind::Silence, node });
    Round { scenarios, faults: vec![silence(4000, Node::N1), silence(20_000, Node::N3)] }
}

struct Generator {
    mode: Mode,
    random: SeededRng,
    /// Settings and faults are drawn without replacement, so that short runs cover many.
    settings: Vec<Setting>,
    faults: Vec<FaultKind>,
}

impl Generator {
    fn chance(&mut self, percent: usize) -> bool {
        self.random.below(100) < percent
    }

    fn time(&mut self, min: Millis, max: Millis) -> Millis {
        min + 100 * self.random.below((max - min) as usize / 100 + 1) as Millis
    }

    fn any<T: ValueEnum + Copy>(&mut self) -> T {
        *self.random.pick(T::value_variants())
    }

    fn round(&mut self, services: usize, operations: usize) -> Round {
        let scenarios = (0..services).map(|_| self.scenario(operations)).collect();
        Round { scenarios, faults: Vec::new() }
    }

    fn scenario(&mut self, operations: usize) -> Scenario {
        let mut scenario = self.initial_scenario();
        let mut at = FIRST_STEP;
        for _ in 0..operations {
            at += self.time(100, 3500);
            let step = self.step(at, &state_at(&scenario, at));
            scenario.steps.push(step);
        }
        scenario
    }

    fn initial_scenario(&mut self) -> Scenario {
        let place = *self.random.pick(&[Place::Link, Place::Routed]);
        let first = Client { place, family: self.any() };
        let mut second =
            Client { place: *self.random.pick(&Place::GENERATED), family: first.family };

        let mut initial = Vec::new();
        if second == first || self.chance(15) {
            second.family = first.family.other();
            initial.push(settings::DUAL_STACK);
        }
        if self.chance(30) {
            initial.push(settings::LOCAL);
        }
        if self.chance(10) {
            initial.push(settings::AFFINITY);
        }
        if self.chance(50) {
            initial.push(*self.random.pick(&[settings::BLUE_NEIGHBOUR, settings::GREEN_NEIGHBOUR]));
            if self.chance(30) {
                initial.push(settings::SHARED_ADDRESS);
            }
        }

        let mut scenario = Scenario { clients: vec![first, second], steps: Vec::new() };
        let mut labels = vec![Label::Blue; *self.random.pick(&[1, 1, 2, 3])];
        labels.extend(vec![Label::Green; self.random.below(3)]);
        for label in labels {
            let slot = *self.random.pick(&state_at(&scenario, 0).free_slots());
            scenario.steps.push(lasting(0, Operation::Start(slot, label)));
        }
        for setting in initial {
            scenario.steps.push(lasting(0, Operation::Set(setting)));
        }
        scenario
    }

    fn step(&mut self, at: Millis, state: &State) -> Step<Operation> {
        let label = if state.has(settings::SELECT_GREEN) { Label::Green } else { Label::Blue };
        let selected: Vec<_> = state.pods.iter().filter(|pod| pod.label == label).collect();
        let free = state.free_slots();
        if !free.is_empty() && (selected.is_empty() || self.chance(15)) {
            return lasting(at, Operation::Start(*self.random.pick(&free), label));
        }
        if selected.is_empty() {
            return self.setting_step(at, state);
        }

        let slot = self.random.pick(&selected).slot;
        match self.random.below(100) {
            0..14 => temporary(at, self.time(300, 5000), Operation::Unready(slot)),
            14..26 => temporary(at, self.time(1000, 8000), Operation::Terminate(slot)),
            26..31 => temporary(at, self.time(0, 2000), Operation::Crash(slot)),
            31..39 => lasting(at, Operation::Start(slot, self.any())),
            39..42 => temporary(at, self.time(500, 4000), Operation::Scale(0)),
            42..49 => lasting(at, Operation::Scale(self.random.below(5))),
            49..54 => toggle(at, state, settings::SELECT_GREEN),
            _ => self.setting_step(at, state),
        }
    }

    fn setting_step(&mut self, at: Millis, state: &State) -> Step<Operation> {
        if self.settings.is_empty() {
            self.settings = [settings::FIELDS, settings::ANNOTATIONS].concat();
        }
        let setting = self.settings.swap_remove(self.random.below(self.settings.len()));

        let ends_service = ["deleted", "ignore", "type"].contains(&setting.key);
        if ends_service || self.chance(50) {
            return temporary(at, self.time(500, 6000), Operation::Set(setting));
        }
        toggle(at, state, setting)
    }

    fn faults(&mut self) -> Vec<Step<Fault>> {
        let mut faults: Vec<Step<Fault>> = Vec::new();
        let mut at = FIRST_STEP;
        for _ in 0..FAULTS_PER_SEQUENCE {
            at += self.time(500, 4500);
            let mut step = self.fault(at);
            for earlier in &faults {
                if conflict(earlier.action, step.action) {
                    let gap = if earlier.action.kind.stops_agent() { RESTART_TIME } else { 1000 };
                    step.at = step.at.max(earlier.end() + gap);
                }
            }
            faults.push(step);
        }
        faults
    }

    fn add_faults(&mut self, round: &mut Round, faults: Vec<Step<Fault>>) {
        round.faults = faults;
        for step in &round.faults {
            if step.action.kind == FaultKind::Cordon {
                let eviction = temporary(step.at, 4000, Operation::Evict(step.action.node));
                for scenario in round.scenarios.iter_mut().step_by(2) {
                    scenario.steps.push(eviction);
                    scenario.steps.sort_by_key(|step| step.at);
                }
            }
        }

        for _ in 0..STEADY_SERVICES {
            round.scenarios.push(self.initial_scenario());
        }

        // A burst fills one table of one node, which random Services often do not use.
        if let Some(burst) = round.faults.iter().find(|step| step.action.kind.is_burst()) {
            round.scenarios.pop();
            round.scenarios.push(dual_stack_service_on(burst.action.node));
        }
    }

    fn fault(&mut self, at: Millis) -> Step<Fault> {
        if self.faults.is_empty() {
            // Bursts are expensive, and silences are the most common fault.
            let all = &FaultKind::value_variants()[..FaultKind::LimitPing as usize];
            let (others, bursts) = all.split_at(FaultKind::BurstTcp4 as usize);
            self.faults = others.to_vec();
            if self.mode.has_bpf() {
                self.faults.push(*self.random.pick(bursts));
            }
            self.faults.extend([FaultKind::Silence; 5]);
            self.faults.extend([FaultKind::StopAgent, FaultKind::KillAgent]);
        }
        let kind = self.faults.swap_remove(self.random.below(self.faults.len()));
        let node = if kind.stops_api() { Node::N1 } else { *self.random.pick(&Node::all()) };

        let length = match kind {
            FaultKind::Silence if self.chance(60) => self.time(200, 2000),
            FaultKind::Silence if self.chance(20) => 21_000,
            FaultKind::Silence => self.time(2000, 10_000),
            FaultKind::StopAgent | FaultKind::KillAgent if self.chance(50) => 0,
            FaultKind::StopAgent | FaultKind::KillAgent if self.chance(15) => 35_000,
            _ if kind.stops_agent() => self.time(1000, 12_000),
            _ => self.time(1000, 7000),
        };
        temporary(at, length, Fault { kind, node })
    }
}

/// Whether two faults must not overlap. The bounds assume that two nodes hear each other.
fn conflict(one: Fault, other: Fault) -> bool {
    one.kind == other.kind
        || (one.kind.drops_frames() && other.kind.drops_frames())
        || (one.kind.stops_agent() && other.kind.stops_agent())
}

fn dual_stack_service_on(node: Node) -> Scenario {
    let clients = Family::ALL.map(|family| Client { place: Place::Link, family }).to_vec();
    let mut scenario = Scenario { clients, steps: Vec::new() };

    let slot = state_at(&scenario, 0).free_slots().into_iter().find(|slot| slot.node == node);
    scenario.steps.extend(slot.map(|slot| lasting(0, Operation::Start(slot, Label::Blue))));
    scenario.steps.push(lasting(0, Operation::Set(settings::DUAL_STACK)));
    scenario
}

fn state_at(scenario: &Scenario, time: Millis) -> State {
    let found = scenario.states().into_iter().rfind(|(since, _)| *since <= time);
    let (_, state) = found.expect("there is a state at time 0");
    state
}

fn lasting<T>(at: Millis, action: T) -> Step<T> {
    Step { at, length: None, action }
}

fn temporary<T>(at: Millis, length: Millis, action: T) -> Step<T> {
    Step { at, length: Some(length), action }
}

fn toggle(at: Millis, state: &State, setting: Setting) -> Step<Operation> {
    let action = Operation::Set(setting);
    if state.has(setting) { temporary(at, 0, action) } else { lasting(at, action) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: Size = Size { services: 84, operations: 10, fault_sequences: 4 };

    #[test]
    fn the_seed_and_the_mode_determine_the_rounds() {
        assert_eq!(rounds(1, Mode::Tc, SIZE), rounds(1, Mode::Tc, SIZE));
        assert_ne!(rounds(1, Mode::Tc, SIZE), rounds(2, Mode::Tc, SIZE));
        assert_ne!(rounds(1, Mode::Tc, SIZE), rounds(1, Mode::Xdp, SIZE));
    }

    #[test]
    fn rounds_have_the_requested_size() {
        for (services, fault_sequences) in [(0, 2), (1, 3), (31, 0), (200, 1)] {
            let rounds = rounds(1, Mode::Tc, Size { services, operations: 1, fault_sequences });
            let total: usize = rounds.iter().map(|round| round.scenarios.len()).sum();

            assert_eq!(total, services + STEADY_SERVICES * fault_sequences);
            assert_eq!(rounds.iter().filter(|it| !it.faults.is_empty()).count(), fault_sequences);
            assert!(rounds.iter().all(|round| round.scenarios.len() <= Round::MAX_LONG_SCENARIOS));
        }
    }

    #[test]
    fn one_mode_covers_every_setting_and_client() {
        let rounds = rounds(1, Mode::Tc, SIZE);
        let scenarios: Vec<_> = rounds.iter().flat_map(|round| &round.scenarios).collect();

        for &setting in settings::FIELDS.iter().chain(settings::ANNOTATIONS) {
            let mut steps = scenarios.iter().flat_map(|scenario| &scenario.steps);
            assert!(steps.any(|step| step.action == Operation::Set(setting)), "{setting:?}");
        }
        for place in Place::GENERATED {
            for family in Family::ALL {
                assert!(scenarios.iter().any(|it| it.clients.contains(&Client { place, family })));
            }
        }
    }
}

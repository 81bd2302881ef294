//! Runs a round on both sides at the same time.

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpStream};
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use lab::eventually;

use super::addresses::{Addresses, VIPS_PER_SCENARIO};
use super::clients::Clients;
use super::deployment::Deployment;
use super::owners::{Events, OwnerWatch};
use super::side::{Holder, Side, can_cap_backoff};
use super::surroundings::rulesets;
use crate::names::name;
use crate::options::Options;
use crate::plan::Mode;
use crate::plan::sequence::{Family, Node, Place, Protocol, Round, Scenario};
use crate::plan::settings;
use crate::plan::state::{Role, State, Target};
use crate::plan::surroundings::Surrounding;
use crate::record::{AddressEvent, Change, Outage, Record};
use crate::time::{Millis, PauseMeter, Span, duration, now, sleep};
use crate::verdict::{self, MARGIN};

const SETUP_TIMEOUT: Millis = 30_000;

/// kube-proxy writes its rules at most once a second.
const SETTLING_TIME: Millis = 2000;

/// Our side and the reference.
pub(crate) struct Labs {
    pub(super) mode: Mode,
    is_strict: bool,
    pub(super) ours: Side,
    reference: Side,
    /// The number of rounds so far.
    pub round: u16,
    /// Locked for writing during an API outage.
    pub(super) api: RwLock<()>,
    /// Locked during a burst, because all bursts have the same address.
    pub(super) burst: Mutex<()>,
}

/// A scenario on both sides.
struct Instance<'a> {
    scenario: &'a Scenario,
    ours: Deployment<'a>,
    reference: Deployment<'a>,
    changes: Vec<Change>,
}

impl Instance<'_> {
    /// Whether the owner may have connections that a move would end.
    fn uses_kube_proxy(&self) -> bool {
        let mut places = self.scenario.clients.iter().map(|client| client.place);
        places.any(|place| !place.is_external() && !place.is_pod())
            || self.changes.iter().any(|change| change.state.has(settings::ANNOUNCE_ONLY))
    }
}

impl Labs {
    pub(crate) fn start(mode: Mode, options: &Options) -> Result<Self> {
        let holders = [Holder::Ours, options.go.clone().map_or(Holder::Static, Holder::Go)];
        let mut sides = concurrently(holders, |holder| Side::start(holder, mode, options))?;
        let ours = sides.remove(0);
        let reference = sides.remove(0);
        reference.check_silence()?;

        Ok(Self {
            mode,
            is_strict: options.is_strict,
            ours,
            reference,
            round: 0,
            api: RwLock::new(()),
            burst: Mutex::new(()),
        })
    }

    pub(super) fn sides(&self) -> [&Side; 2] {
        [&self.ours, &self.reference]
    }

    pub(super) fn wait_for_api(&self) -> RwLockReadGuard<'_, ()> {
        self.api.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn save_logs(&self, directory: &Path) -> Result<()> {
        for node in Node::all() {
            let path = directory.join(format!("{}.log", name(&node)));
            fs::write(path, self.ours.agent(node).log())?;

            if !self.ours.surroundings.is_empty() {
                let ruleset = self.ours.node(node).host.run(&["nft", "list", "ruleset"])?;
                fs::write(directory.join(format!("{}.nft", name(&node))), ruleset)?;
            }

            for (side, label) in self.sides().into_iter().zip(["ours", "reference"]) {
                let path = directory.join(format!("kube-proxy-{label}-{}.log", name(&node)));
                fs::write(path, side.node(node).kube_proxy.log())?;
            }
        }
        Ok(())
    }

    /// Loads the next round's generated ruleset, if the surroundings have one, and saves it.
    pub(crate) fn load_ruleset(&self, seed: u64, directory: &Path) -> Result<()> {
        if !self.ours.surroundings.has(Surrounding::Rulesets) {
            return Ok(());
        }

        let round = self.round + 1;
        rulesets::load(&self.reference.lab, seed, round, self.reference.is_routed)?;
        let text = rulesets::load(&self.ours.lab, seed, round, self.ours.is_routed)?;
        fs::write(directory.join(format!("r{round}.nft")), text)?;
        Ok(())
    }

    /// Returns a record for each scenario.
    pub(crate) fn run(&mut self, round: &Round) -> Result<Vec<Record>> {
        let round = &self.ours.surroundings.adapt(round);
        self.round += 1;
        self.ours.wait_for_agents(self.mode)?;

        let numbered = round.scenarios.iter().zip(0..);
        let mut instances = concurrently(numbered, |(it, number)| self.deploy(it, number))?;
        self.reset_owner()?;

        for instance in &instances {
            instance.ours.wait_for_status(duration(SETUP_TIMEOUT))?;
        }
        if let Some(instance) = instances.iter().find(|instance| self.is_served(instance)) {
            concurrently([&instance.ours, &instance.reference], Deployment::wait_for_kube_proxies)?;
        }
        concurrently(self.sides(), Side::flush_neighbours)?;
        concurrently(&instances, |instance| self.wait_until_served(instance))?;

        let mut records = self.observe(round, &mut instances)?;
        for record in &records {
            check_ban(record)?;
        }
        concurrently(records.iter_mut().zip(&instances), |(record, instance)| {
            self.diagnose(record, instance.ours.addresses)
        })?;

        concurrently(&mut instances, |instance| {
            instance.ours.apply(&State::absent())?;
            instance.reference.apply(&State::absent())
        })?;
        for node in Node::all() {
            self.ours.agent(node).process().expect_running()?;
        }
        Ok(records)
    }

    fn deploy<'a>(&'a self, scenario: &'a Scenario, number: u8) -> Result<Instance<'a>> {
        let (planned, state) = scenario.states().swap_remove(0);
        Ok(Instance {
            scenario,
            ours: Deployment::start(&self.ours, self.round, number, &state)?,
            reference: Deployment::start(&self.reference, self.round, number, &state)?,
            changes: vec![Change { planned, applied: Span::at(now()), state }],
        })
    }

    /// Whether the main Service takes TCP connections at the start.
    fn is_served(&self, instance: &Instance<'_>) -> bool {
        let state = &instance.changes[0].state;
        instance.scenario.targets().into_iter().any(|target| {
            target.frontend.role == Role::Main
                && verdict::can_serve(self.mode, state, target, Protocol::Tcp)
        })
    }

    fn wait_until_served(&self, instance: &Instance<'_>) -> Result<()> {
        let state = &instance.changes[0].state;
        let deadline = now() + SETUP_TIMEOUT;

        for mut target in instance.scenario.targets() {
            target.client.place = Place::Link;
            if !verdict::can_serve(self.mode, state, target, Protocol::Tcp) {
                continue;
            }

            // A broken reference would let everything pass. With policy Local, it may lack a Pod.
            if !state.has(settings::LOCAL) {
                connect(&instance.reference, target, deadline).context("the reference fails")?;
            }

            // A failure of ours is for the verdict.
            let _ = connect(&instance.ours, target, deadline);
        }
        Ok(())
    }

    fn observe(&self, round: &Round, instances: &mut [Instance<'_>]) -> Result<Vec<Record>> {
        let owners = OwnerWatch::start(&self.ours, our_vips(instances))?;
        let mut ours = Clients::start(&self.ours, &round.scenarios)?;
        let mut reference = Clients::start(&self.reference, &round.scenarios)?;

        let start = now() + SETTLING_TIME;
        for instance in &*instances {
            ours.add(instance.scenario, instance.ours.addresses, start)?;
            reference.add(instance.scenario, instance.reference.addresses, start)?;
        }

        let pauses = PauseMeter::start();
        let outages = self.play(round, instances, start)?;
        let recoveries = outages.iter().map(|it| it.traffic_recovery(can_cap_backoff()).to);
        let recovered = recoveries.fold(now().max(start) + MARGIN, Millis::max);
        sleep(recovered + 1000 - now());

        let longest_pause = pauses.finish();
        let span = Span::new(start, now());
        ours.stop();
        reference.stop();
        let mut ours = ours.finish()?;
        let mut reference = reference.finish()?;
        let events = owners.finish(&self.ours)?;

        let are_all_proxied =
            !self.mode.elects_per_service() && instances.iter().any(Instance::uses_kube_proxy);

        let mut records = Vec::new();
        for instance in instances {
            let scenario = instance.ours.addresses.scenario;
            records.push(Record {
                mode: self.mode,
                surroundings: self.ours.surroundings.clone(),
                scenario,
                span,
                is_strict: self.is_strict,
                has_capped_backoff: can_cap_backoff(),
                shares_lease_with_proxy: are_all_proxied || instance.uses_kube_proxy(),
                longest_pause,
                changes: instance.changes.clone(),
                outages: outages.clone(),
                address_events: address_events(&events, instance.ours.addresses),
                ours: ours.remove(&scenario).unwrap_or_default(),
                reference: reference.remove(&scenario).unwrap_or_default(),
                undiagnosed: Vec::new(),
            });
        }
        Ok(records)
    }

    /// Applies all operations and faults at their times.
    fn play(
        &self,
        round: &Round,
        instances: &mut [Instance<'_>],
        start: Millis,
    ) -> Result<Vec<Outage>> {
        thread::scope(|scope| {
            let faults = scope.spawn(|| {
                concurrently(&round.faults, |step| {
                    sleep(start + step.at - now());
                    self.inject(step.action, step.length.unwrap_or(0))
                })
            });
            concurrently(instances, |instance| self.operate(instance, start))?;
            faults.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    fn operate(&self, instance: &mut Instance<'_>, mut start: Millis) -> Result<()> {
        for (planned, state) in instance.scenario.states().into_iter().skip(1) {
            sleep(start + planned - now());
            let _api = self.wait_for_api();

            // A delay shifts the later changes too, so that each state lasts as long as planned.
            let from = now();
            start = from - planned;

            instance.ours.apply(&state)?;
            instance.reference.apply(&state)?;
            instance.changes.push(Change { planned, applied: Span::new(from, now()), state });
        }
        Ok(())
    }

    /// Asks `doctor` about each Service that still fails.
    fn diagnose(&self, record: &mut Record, addresses: Addresses) -> Result<()> {
        for target in verdict::lasting_failures(record) {
            let role = target.frontend.role;
            if self.doctor_reports(&addresses.service_name(role))? {
                continue;
            }

            // The Service may have recovered since the clients stopped.
            let destination = addresses.destination(target);
            let host = self.ours.client_host(target.client.place);
            let timeout = duration(MARGIN);
            if host.in_net(|| Ok(TcpStream::connect_timeout(&destination, timeout)?)).is_err() {
                record.undiagnosed.push(role);
            }
        }
        Ok(())
    }

    /// Asks every agent, as `kubectl vip doctor` does.
    fn doctor_reports(&self, service: &str) -> Result<bool> {
        for node in Node::all() {
            let mut command = self.ours.node(node).host.command(lab::program()?);
            command.args(["doctor", &format!("default/{service}")]).env("NO_COLOR", "1");
            let output = command.output().context("running doctor")?;

            let text = String::from_utf8_lossy(&output.stdout);
            let mut levels = text.lines().filter_map(|line| line.split_whitespace().next());
            if levels.any(|level| level == "error" || level == "warning") {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Runs `work` on a thread for each item.
pub(super) fn concurrently<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads
            .into_iter()
            .map(|it| it.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}

fn connect(deployment: &Deployment<'_>, target: Target, deadline: Millis) -> Result<()> {
    let destination = deployment.addresses.destination(target);
    deployment.side.client_host(target.client.place).in_net(|| {
        eventually(duration(deadline - now()), &format!("connecting to {destination}"), || {
            TcpStream::connect_timeout(&destination, Duration::from_millis(500))?;
            Ok(())
        })
    })
}

/// A ban without an effect would let every sequence pass.
fn check_ban(record: &Record) -> Result<()> {
    for flow in &record.reference {
        let client = flow.target.client;
        if record.surroundings.has_ban() && client.place == Place::Banned {
            ensure!(flow.replies().next().is_none(), "the reference serves the client {client}");
        }
    }
    Ok(())
}

fn our_vips(instances: &[Instance<'_>]) -> Vec<IpAddr> {
    let mut vips = BTreeSet::new();
    for instance in instances {
        for target in instance.scenario.targets() {
            vips.insert(instance.ours.addresses.destination(target).ip());
        }
    }
    vips.into_iter().collect()
}

fn address_events(events: &Events, addresses: Addresses) -> Vec<AddressEvent> {
    let mut found = Vec::new();
    for address in 0..VIPS_PER_SCENARIO {
        for family in Family::ALL {
            let Some(events) = events.get(&addresses.vip(address, family)) else { continue };
            for &(at, ownership) in events {
                found.push(AddressEvent { address, family, at, ownership });
            }
        }
    }
    found
}

//! Goes by another configuration, as far as this host can.

use std::sync::Arc;

use tracing::{error, info, warn};

use super::pruning::{self, prune, without};
use super::state::{Agent, State};
use crate::config::{Config, ConfigError, Limits, LoadBalancer, ServicePorts, TransportAddr};
use crate::plan;
use crate::preflight::{check_change, check_host, check_host_ports, keep_uplinks};
use crate::source::Change;

impl Agent {
    /// Takes up what has changed. Says whether all that follows from it has been done.
    pub(super) async fn take_up(&mut self, change: Result<Change, ConfigError>) -> bool {
        let config = match change {
            Ok(Change::Ports(changed)) => return self.follow_pods(changed).await,
            Ok(Change::All(config, ports)) => {
                let state = &mut *Arc::clone(&self.state).lock_owned().await;
                self.take_ports(state, &ports);
                if self.revise(state, &config) {
                    return false;
                }
                Ok(*config)
            }
            Err(error) => Err(error),
        };
        self.configure(config).await;
        false
    }

    /// Has others serve these ports of Services. Says whether nothing else follows from that, as nearly always.
    async fn follow_pods(&mut self, changed: Vec<(TransportAddr, Arc<LoadBalancer>)>) -> bool {
        let state = Arc::clone(&self.state);
        let state = &mut *state.lock().await;
        let before = changed.iter().filter_map(|(place, _)| state.view.ports.get(place));
        let mut all = before.chain(changed.iter().map(|(_, balancer)| balancer));
        let follows = self.has_planned
            && state.failures.is_empty()
            && all.all(|it| plan::run_on_peers(&state.config, &it.backends))
            && plan::follow(&state.view, &mut state.desired, &changed);
        if !follows {
            let mut ports = state.view.ports.clone();
            ports.extend(changed);
            self.take_ports(state, &ports);
            return false;
        }
        state.view.ports.extend(changed);
        let awaits_ipv6 = self.awaits_ipv6(state);
        let result = state.drivers.follow(&state.desired, &state.config, awaits_ipv6);
        result.inspect_err(|error| warn!("all is written anew: {error:#}")).is_ok()
    }

    /// Has the next plan go by these ports of Services.
    fn take_ports(&mut self, state: &State, ports: &ServicePorts) {
        let before = self.next_ports.replace(ports.clone());
        let before = before.as_ref().unwrap_or(&state.view.ports);
        let mut changed = before.changes(ports).flat_map(|change| change.values());
        if !changed.all(|it| plan::run_on_peers(&state.config, &it.backends)) {
            self.find_ways(state);
        }
    }

    /// Goes by a configuration in which a few Services have changed. False where it has to be checked whole.
    fn revise(&mut self, state: &mut State, new: &Config) -> bool {
        if state.refused.is_some() || state.cluster.is_none() {
            return false;
        }
        let last = (&self.read, &*self.written);
        let revised = pruning::revise(last, new, &self.sources.links.borrow(), &mut self.locks);
        let Some(revised) = revised else { return false };
        let has_interface = |vip| new.vips.get(vip).is_some_and(|it| it.interface.is_some());
        self.is_pruned |= self.read.vips.differences(&new.vips).any(has_interface);
        self.read = new.clone();
        self.follow(state, revised);
        true
    }

    /// Has the ways found to all hosts and backends that need one.
    fn find_ways(&self, state: &State) {
        let ports = self.next_ports.as_ref().unwrap_or(&state.view.ports);
        self.sources.resolve(&state.config, ports);
    }

    /// Goes by a changed configuration, or refuses it whole.
    async fn configure(&mut self, read: Result<Config, ConfigError>) {
        let state = Arc::clone(&self.state);
        let mut state = state.lock().await;
        let links =
            without(self.sources.links.borrow_and_update().clone(), &state.desired.addresses);
        let may_be_deferred =
            |new: &&Config| state.cluster.is_none() || check_host(new, &links).is_err();
        self.deferred = read.as_ref().ok().filter(may_be_deferred).cloned();
        match read.map_err(anyhow::Error::from).and_then(|mut new| {
            let read = new.clone();
            let is_pruned = prune(&mut new, &links, &mut self.locks);
            if state.cluster.is_some() {
                keep_uplinks(&mut new, &self.written, &links);
            }
            check_host(&new, &links)?;
            check_host_ports(&new)?;
            check_change(&new, &self.written)?;
            self.locks.change(new.vips.addresses().copied())?;
            (self.read, self.is_pruned) = (read, is_pruned);
            Ok(new)
        }) {
            Ok(mut new) => {
                self.deferred = None;
                let limits = &state.config.limits;
                new.limits = Limits { ipv6: limits.ipv6 || new.limits.ipv6, ..limits.clone() };
                self.sources.check(&new);
                if let Some(vacancy) = &self.vacancy {
                    vacancy.ask(&new, &self.sources.links.borrow());
                }
                self.follow(&mut state, new);
            }
            Err(error) => {
                let why = format!("{error:#}");
                if state.refused.as_ref() != Some(&why) {
                    error!("refused, the old configuration stays in force: {why}");
                }
                state.refused = Some(why);
            }
        }
    }

    /// Goes by a configuration that has been checked.
    fn follow(&mut self, state: &mut State, new: Config) {
        new.warnings_since(&self.written).iter().for_each(|warning| warn!("{warning}"));
        info!("{} has changed: taken up", state.config_path.display());
        let before = std::mem::replace(&mut self.written, Arc::new(new));
        self.election.configure(&before, &self.written);
        self.add_members(state);
        state.refused = None;
    }

    /// Takes up what this host could not serve and now can: a file that named an interface without an address, for
    /// one, or Services' addresses that another instance had.
    pub(super) async fn try_again(&mut self) {
        if let Some(deferred) = self.deferred.take() {
            self.configure(Ok(deferred)).await;
            return;
        }
        if !self.is_pruned {
            return;
        }
        let held = self.state.lock().await.desired.addresses.clone();
        let links = without(self.sources.links.borrow().clone(), &held);
        let mut new = self.read.clone();
        prune(&mut new, &links, &mut self.locks);
        if new.vips != self.written.vips {
            self.configure(Ok(self.read.clone())).await;
        }
    }

    /// Adds the hosts to the configuration that take part and that the file does not name.
    pub(super) fn add_members(&mut self, state: &mut State) {
        let unnamed =
            self.election.member().map(|it| it.unnamed(&self.written)).unwrap_or_default();
        let mut config = Arc::clone(&self.written);
        if !unnamed.is_empty() {
            Arc::make_mut(&mut config).remote_peers.extend(unnamed);
        }
        if state.config != config {
            let before = std::mem::replace(&mut state.config, config);
            if !before.has_same_rest(&state.config) {
                self.find_ways(state);
            }
        }
    }
}

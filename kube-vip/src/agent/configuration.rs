//! Validates configuration changes against this host and applies them.

use std::sync::Arc;

use tracing::{error, info, warn};

use super::pruning::{self, prune, without_held_vips};
use super::state::{Agent, State};
use super::status::MAX_QUICK_CHANGES;
use crate::config::{Config, ConfigError, Limits, LoadBalancer, ServicePorts, TransportAddr};
use crate::plan;
use crate::sources::Change;
use crate::sources::preflight::{check_change, check_host, check_host_ports, keep_uplinks};

impl Agent {
    /// Applies a change from the source. Returns `true` if no reconciliation is needed.
    pub(super) async fn apply_change(&mut self, change: Result<Change, ConfigError>) -> bool {
        let config = match change {
            Ok(Change::Ports(changed)) => return self.apply_endpoint_changes(changed).await,
            Ok(Change::All(config, ports)) => {
                let state = &mut *Arc::clone(&self.state).lock_owned().await;
                self.set_next_ports(state, &ports);
                if self.apply_incrementally(state, &config) {
                    return false;
                }
                Ok(*config)
            }
            Err(error) => Err(error),
        };
        self.configure(config).await;
        false
    }

    /// Fast path for Service endpoint changes. Returns `false` if a full reconciliation is needed.
    async fn apply_endpoint_changes(
        &mut self,
        changed: Vec<(TransportAddr, Arc<LoadBalancer>)>,
    ) -> bool {
        let state = Arc::clone(&self.state);
        let state = &mut *state.lock().await;
        if changed.len() > MAX_QUICK_CHANGES {
            self.snapshot.save(state);
        }
        let applied = state.connections.revert(&mut state.desired.dataplane);
        let before = changed.iter().filter_map(|(address, _)| state.view.ports.get(address));
        let mut all = before.chain(changed.iter().map(|(_, balancer)| balancer));
        let follows = self.has_planned
            && state.failures.is_empty()
            && all.all(|it| plan::have_next_hops(&state.view, &it.backends))
            && plan::follow(&state.view, &mut state.desired, &changed);
        if !follows {
            state.desired.dataplane.frontends = applied;
            let mut ports = self.next_ports.as_ref().unwrap_or(&state.view.ports).clone();
            ports.extend(changed);
            self.set_next_ports(state, &ports);
            return false;
        }
        state.view.ports.extend(changed);
        state.connections.adjust(&state.view, &mut state.desired.dataplane);
        let awaits_ipv6 = self.awaits_ipv6(state);
        let result =
            state.drivers.apply_endpoint_changes(&state.desired, &state.config, awaits_ipv6);
        if let Err(error) = result {
            warn!("failed to update backends; falling back to a full resync: {error:#}");
            return false;
        }

        self.confirm_endpoints(state);
        true
    }

    /// Sets the Service ports for the next plan.
    fn set_next_ports(&mut self, state: &State, ports: &ServicePorts) {
        let before = self.next_ports.replace(ports.clone());
        let before = before.as_ref().unwrap_or(&state.view.ports);
        let mut changed = before.changes(ports).flat_map(|change| change.values());
        if !changed.all(|it| plan::have_next_hops(&state.view, &it.backends)) {
            self.resolve_next_hops(state);
        }
    }

    /// Applies a change to a few Services incrementally. Returns `false` if full validation is needed.
    fn apply_incrementally(&mut self, state: &mut State, new: &Config) -> bool {
        if state.refused.is_some() || state.cluster.is_none() {
            return false;
        }
        let last = (&self.read, &*self.written);
        let revised =
            pruning::prune_incrementally(last, new, &self.sources.links.borrow(), &mut self.locks);
        let Some(revised) = revised else { return false };
        let has_interface = |vip| new.vips.get(vip).is_some_and(|it| it.interface.is_some());
        self.is_pruned |= self.read.vips.differences(&new.vips).any(has_interface);
        self.read = new.clone();
        self.activate(state, revised);
        true
    }

    /// Requests next-hop resolution for peers and backends.
    fn resolve_next_hops(&self, state: &State) {
        let ports = self.next_ports.as_ref().unwrap_or(&state.view.ports);
        self.sources.resolve(&state.config, ports);
    }

    /// Validates and applies a new configuration, or rejects all of it.
    async fn configure(&mut self, read: Result<Config, ConfigError>) {
        let state = Arc::clone(&self.state);
        let mut state = state.lock().await;
        let links = without_held_vips(
            self.sources.links.borrow_and_update().clone(),
            &state.desired.addresses,
        );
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
                if let Some(conflict_detector) = &self.conflict_detector {
                    conflict_detector.update_probe_targets(&new, &self.sources.links.borrow());
                }
                self.activate(&mut state, new);
            }
            Err(error) => {
                let why = format!("{error:#}");
                if state.refused.as_ref() != Some(&why) {
                    error!("configuration refused; keeping the previous one: {why}");
                }
                state.refused = Some(why);
            }
        }
    }

    /// Activates a validated configuration.
    fn activate(&mut self, state: &mut State, new: Config) {
        new.warnings_since(&self.written).iter().for_each(|warning| warn!("{warning}"));
        info!(source = %state.config_path.display(), "reloaded configuration");
        let before = std::mem::replace(&mut self.written, Arc::new(new));
        self.election.configure(&before, &self.written);
        self.add_members(state);
        state.refused = None;
    }

    /// Retries deferred configuration and pruned VIPs. An interface may have gained an address, or another instance
    /// may have released a VIP.
    pub(super) async fn retry_deferred(&mut self) {
        if let Some(deferred) = self.deferred.take() {
            self.configure(Ok(deferred)).await;
            return;
        }
        if !self.is_pruned {
            return;
        }
        let held = self.state.lock().await.desired.addresses.clone();
        let links = without_held_vips(self.sources.links.borrow().clone(), &held);
        let mut new = self.read.clone();
        prune(&mut new, &links, &mut self.locks);
        if new.vips != self.written.vips
            || new.uplinks.iter().any(|it| !self.written.uplinks.contains(it))
        {
            self.configure(Ok(self.read.clone())).await;
        }
    }

    /// Adds quorum members that the file does not list to the configured peers, and removes witnesses.
    pub(super) fn add_members(&mut self, state: &mut State) {
        let unnamed =
            self.election.member().map(|it| it.unnamed(&self.written)).unwrap_or_default();
        let mut config = Arc::clone(&self.written);
        if !unnamed.is_empty() {
            Arc::make_mut(&mut config).remote_peers.extend(unnamed);
        }
        if let Some(member) = self.election.member()
            && config.remote_peers.iter().any(|peer| member.is_witness(&peer.id))
        {
            Arc::make_mut(&mut config).remote_peers.retain(|peer| !member.is_witness(&peer.id));
        }
        if state.config != config {
            let before = std::mem::replace(&mut state.config, config);
            if !before.has_same_rest(&state.config) {
                self.resolve_next_hops(state);
            }
        }
    }
}

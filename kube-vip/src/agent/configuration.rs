//! Validates configuration changes against this host and applies them.

use std::sync::Arc;

use tracing::{error, info, warn};

use super::pruning::{self, prune, without_held_vips};
use super::state::{Agent, State};
use super::status::MAX_QUICK_CHANGES;
use crate::config::{Config, ConfigError, Limits, LoadBalancer, ServicePorts, TransportAddr};
use crate::plan;
use crate::sources::Change;
use crate::sources::links::Links;
use crate::sources::preflight::{
    check_change, check_host, check_host_ports, keep_backend_links, keep_uplinks,
};
use crate::status::VipLocks;

/// The configuration, from its source to its use.
pub(super) struct Configs {
    /// As it was read, with the Service addresses that this host cannot serve.
    requested: Config,
    /// Pruned, and without the peers that only the quorum knows.
    pub(super) active: Arc<Config>,
    /// The result of pruning depends on interfaces or other instances.
    needs_recheck: bool,
    /// A newer configuration that this host cannot run yet.
    deferred: Option<Config>,
    /// The Service ports for the next plan, if they have changed.
    pub(super) next_ports: Option<ServicePorts>,
    pub(super) locks: VipLocks,
}

impl Configs {
    /// Starts from the `requested` configuration. The active one is a copy without the VIPs that this host cannot
    /// serve.
    pub(super) fn new(requested: Config, links: &Links, mut locks: VipLocks) -> Self {
        let mut active = requested.clone();
        let needs_recheck = prune(&mut active, links, &mut locks);
        Self {
            requested,
            active: Arc::new(active),
            needs_recheck,
            deferred: None,
            next_ports: None,
            locks,
        }
    }

    /// Validates a new configuration against the host, and locks its VIPs against other instances. Returns it without
    /// the VIPs that this host cannot serve.
    fn accept(
        &mut self,
        requested: Config,
        links: &Links,
        is_kubernetes: bool,
    ) -> anyhow::Result<Config> {
        let mut new = requested.clone();
        let needs_recheck = prune(&mut new, links, &mut self.locks);
        if is_kubernetes {
            keep_uplinks(&mut new, &self.active, links);
        } else {
            keep_backend_links(&mut new, &self.requested, &self.active, links);
        }

        check_host(&new, links)?;
        check_host_ports(&new)?;
        check_change(&new, &self.active)?;
        self.locks.change(new.vips.addresses().copied())?;

        self.requested = requested;
        self.needs_recheck = needs_recheck;
        self.deferred = None;
        Ok(new)
    }

    /// Like [`Self::accept`], for a change to a few Services. Returns `None` if full validation is needed.
    fn accept_incrementally(&mut self, new: &Config, links: &Links) -> Option<Config> {
        let pruned = pruning::prune_incrementally(
            &self.requested,
            &self.active,
            new,
            links,
            &mut self.locks,
        )?;

        // An address with an interface of its own must be pruned again when the interfaces change.
        for address in self.requested.vips.differences(&new.vips) {
            self.needs_recheck |= new.vips.get(address).is_some_and(|vip| vip.interface.is_some());
        }
        self.requested = new.clone();
        Some(pruned)
    }
}

impl Agent {
    /// Applies an update from the configuration source: a file or the Kubernetes API.
    ///
    /// Returns `true` if the update has already reached the data plane, and `false` if the caller must reconcile.
    pub(super) async fn apply_change(&mut self, change: Result<Change, ConfigError>) -> bool {
        let state = &mut *Arc::clone(&self.state).lock_owned().await;
        state.reloaded.send_replace(());
        match change {
            Ok(Change::Ports(changed)) => return self.apply_endpoint_changes(state, changed),
            Ok(Change::All(config, ports)) => {
                self.set_next_ports(state, &ports);
                let is_applied = self.apply_incrementally(state, &config);
                if !is_applied {
                    self.configure(state, *config);
                }
            }
            Err(error) => {
                self.configs.deferred = None;
                refuse(state, &error.into());
            }
        }
        false
    }

    /// Applies a change of Service endpoints directly to the last plan and the data plane. Returns `false` if a full
    /// reconciliation is needed instead.
    fn apply_endpoint_changes(
        &mut self,
        state: &mut State,
        changed: Vec<(TransportAddr, Arc<LoadBalancer>)>,
    ) -> bool {
        // A large change holds the state's lock for long, so status requests get a copy to answer from meanwhile.
        if changed.len() > MAX_QUICK_CHANGES {
            self.snapshot.save(state);
        }

        // The plan must leave out the backends that the connection monitor has most recently found to be failing.
        state.connections.adopt_verdicts();
        let verdicts = state.connections.verdicts();
        let may_skip_full_plan =
            state.failures.is_empty() && !self.peers.needs_full_plan_for_each_change();
        let is_planned = may_skip_full_plan
            && self.planner.update_endpoints(
                &changed,
                &verdicts,
                &mut state.view,
                &mut state.desired,
            );
        if !is_planned {
            let ports = merge_ports(&state.view.ports, self.configs.next_ports.as_ref(), changed);
            self.set_next_ports(state, &ports);
            return false;
        }
        state.connections.set_inputs(self.planner.probe_inputs());
        state.drivers.conntrack.update_endpoints(&state.view.ports);

        let is_loading_ipv6_programs = self.awaits_ipv6(state);
        let result = state.drivers.apply_endpoint_changes(
            &state.desired,
            &state.config,
            is_loading_ipv6_programs,
        );
        if let Err(error) = result {
            warn!("failed to update backends; falling back to a full resync: {error:#}");
            return false;
        }

        self.publish_endpoint_digest(state);
        true
    }

    /// Stores the Service ports for the next plan. If a changed port has a backend whose next hop is unknown, starts to
    /// resolve it.
    fn set_next_ports(&mut self, state: &State, ports: &ServicePorts) {
        let before = self.configs.next_ports.replace(ports.clone());
        let before = before.as_ref().unwrap_or(&state.view.ports);

        let mut changed = before.changes(ports).flat_map(|change| change.values());
        let are_all_resolved =
            changed.all(|balancer| plan::have_next_hops(&state.view, &balancer.backends));
        if !are_all_resolved {
            self.resolve_next_hops(state);
        }
    }

    /// Applies a change to a few Services incrementally. Returns `false` if full validation is needed.
    fn apply_incrementally(&mut self, state: &mut State, new: &Config) -> bool {
        if state.refused.is_some() || state.cluster.is_none() {
            return false;
        }

        let pruned = self.configs.accept_incrementally(new, &self.sources.links.borrow());
        let Some(pruned) = pruned else { return false };

        self.activate(state, pruned);
        true
    }

    /// Requests next-hop resolution for peers and backends.
    fn resolve_next_hops(&self, state: &State) {
        let ports = self.configs.next_ports.as_ref().unwrap_or(&state.view.ports);
        self.sources.resolve(&state.config, ports);
    }

    /// Validates and applies a new configuration, or rejects all of it.
    fn configure(&mut self, state: &mut State, requested: Config) {
        let links = self.sources.links.borrow_and_update().clone();
        let links = without_held_vips(links, &state.desired.addresses);
        let is_kubernetes = state.cluster.is_some();

        // Save the configuration for a retry, in case `accept` refuses it; on success, `accept` clears it again. A
        // plain host retries after any refusal. In Kubernetes, only a configuration that does not fit the host's
        // interfaces is retried, because those may still change.
        let is_plain_host = !is_kubernetes;
        let retries_if_refused = is_plain_host || check_host(&requested, &links).is_err();
        self.configs.deferred = retries_if_refused.then(|| requested.clone());

        let mut new = match self.configs.accept(requested, &links, is_kubernetes) {
            Ok(new) => new,
            Err(error) => return refuse(state, &error),
        };

        // The maps keep their sizes until the next start, and so do programs that have been loaded with IPv6.
        let limits = &state.config.limits;
        let has_ipv6 = limits.ipv6 && !state.lacks_ipv6();
        new.limits = Limits { ipv6: has_ipv6 || new.limits.ipv6, ..limits.clone() };

        self.sources.update_checks(&new);
        if let Some(conflict_detector) = &self.conflict_detector {
            conflict_detector.update_probe_targets(&new, &self.sources.links.borrow());
        }
        self.activate(state, new);
    }

    /// Activates a validated configuration.
    fn activate(&mut self, state: &mut State, new: Config) {
        for warning in new.warnings_since(&self.configs.active) {
            warn!("{warning}");
        }
        info!(source = %state.config_path.display(), "reloaded configuration");

        let before = std::mem::replace(&mut self.configs.active, Arc::new(new));
        self.election.configure(&before, &self.configs.active);
        self.update_effective_config(state);
        state.refused = None;
    }

    /// Tries again to apply what did not fit the host earlier: a refused configuration, or VIPs that were left out of
    /// the active one. An interface may have gained an address since, or another instance may have released a VIP.
    pub(super) async fn retry_deferred(&mut self) {
        let state = &mut *Arc::clone(&self.state).lock_owned().await;
        if let Some(deferred) = self.configs.deferred.take() {
            return self.configure(state, deferred);
        }
        if !self.configs.needs_recheck {
            return;
        }

        let links =
            without_held_vips(self.sources.links.borrow().clone(), &state.desired.addresses);
        let mut new = self.configs.requested.clone();
        prune(&mut new, &links, &mut self.configs.locks);

        let active = &self.configs.active;
        let has_new_uplink = new.uplinks.iter().any(|uplink| !active.uplinks.contains(uplink));
        if has_new_uplink || new.vips != active.vips {
            self.configure(state, self.configs.requested.clone());
        }
    }

    /// Derives `state.config` from the active configuration: adds the quorum members that the file does not list to
    /// the peers, removes witnesses, and takes out the servers that a command has drained.
    pub(super) fn update_effective_config(&mut self, state: &mut State) {
        let mut config = Arc::clone(&self.configs.active);
        if let Some(member) = self.election.member() {
            let unlisted_members = member.unnamed(&self.configs.active);
            for peer in unlisted_members {
                Arc::make_mut(&mut config).remote_peers.push(peer);
            }
            if config.remote_peers.iter().any(|peer| member.is_witness(&peer.id)) {
                Arc::make_mut(&mut config).remote_peers.retain(|peer| !member.is_witness(&peer.id));
            }
        }
        state.admin.apply_server_modes(&mut config);
        if state.config == config {
            return;
        }

        let before = std::mem::replace(&mut state.config, config);
        let only_vips_or_services_changed = before.has_same_rest(&state.config);
        if !only_vips_or_services_changed {
            self.resolve_next_hops(state);
        }
    }
}

/// Records why a new configuration was rejected, and logs the reason unless it is the same as last time.
fn refuse(state: &mut State, error: &anyhow::Error) {
    let reason = format!("{error:#}");
    if state.refused.as_ref() != Some(&reason) {
        error!("configuration refused; keeping the previous one: {reason}");
    }
    state.refused = Some(reason);
}

/// Returns the newest complete set of Service ports, with `changed` applied to it. That set is `pending` if one is
/// waiting for the next plan, and otherwise `planned`, the set of the last plan.
fn merge_ports(
    planned: &ServicePorts,
    pending: Option<&ServicePorts>,
    changed: Vec<(TransportAddr, Arc<LoadBalancer>)>,
) -> ServicePorts {
    let mut ports = pending.unwrap_or(planned).clone();
    ports.extend(changed);
    ports
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Protocol;

    fn port(number: u16) -> (TransportAddr, Arc<LoadBalancer>) {
        let text = "localPeer: {id: a, address: 10.0.0.2}\ninterface: eth0\nvip: 10.0.0.1\n\
                    loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.3}]}]";
        let config = Config::parse(text, "test", "a").unwrap();
        let balancer = Arc::new(LoadBalancer { port: number, ..config.load_balancers[0].clone() });
        (([10, 0, 0, 1].into(), number, Protocol::Tcp), balancer)
    }

    #[test]
    fn a_change_of_endpoints_keeps_the_ports_that_await_their_plan() {
        let planned = ServicePorts::from_iter([port(80)]);
        let pending = ServicePorts::from_iter([port(80), port(443)]);

        let merged = merge_ports(&planned, Some(&pending), vec![port(80)]);
        let numbers: Vec<u16> = merged.keys().map(|(_, number, _)| *number).collect();
        assert_eq!(numbers, [80, 443]);
    }
}

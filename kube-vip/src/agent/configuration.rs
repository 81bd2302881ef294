//! Validates configuration changes against this host and applies them.

use std::sync::Arc;

use tracing::{error, info, warn};

use super::pruning::{self, prune, without_held_vips};
use super::state::{Agent, State};
use super::status::MAX_QUICK_CHANGES;
use crate::config::{Config, ConfigError, Limits, LoadBalancer, ServicePorts, TransportAddr};
use crate::election::quorum::Member;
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
    needs_repruning: bool,
    /// A newer configuration that this host cannot run yet.
    deferred: Option<Config>,
    /// The Service ports for the next plan, if they have changed.
    pub(super) next_ports: Option<ServicePorts>,
    pub(super) locks: VipLocks,
}

impl Configs {
    /// Starts from the `requested` configuration. The active one is a pruned copy, without the VIPs that this host
    /// cannot serve. Pruning must be repeated later if its result depends on interfaces or other instances.
    pub(super) fn new(requested: Config, links: &Links, mut locks: VipLocks) -> Self {
        let mut active = requested.clone();
        let needs_repruning = prune(&mut active, links, &mut locks);
        Self {
            requested,
            active: Arc::new(active),
            needs_repruning,
            // No refused configuration awaits a retry, and no changed Service ports await a plan.
            deferred: None,
            next_ports: None,
            locks,
        }
    }

    /// Validates a new configuration against the host and against the active one, locks its VIPs against other
    /// instances of kube-vip, and stores it as the `requested` one.
    ///
    /// Returns the copy to activate, which lacks the VIPs that this host cannot serve.
    fn accept(
        &mut self,
        requested: Config,
        links: &Links,
        is_kubernetes: bool,
    ) -> anyhow::Result<Config> {
        let mut new = requested.clone();
        // Pruning must be repeated later if its result depends on the host's interfaces or on other instances' locks.
        let needs_repruning = prune(&mut new, links, &mut self.locks);

        // Keep using the interfaces that the new configuration no longer needs.
        if is_kubernetes {
            // All uplinks share one kind of eBPF hook, so removing one could force the others to be reattached.
            keep_uplinks(&mut new, &self.active, links);
        } else {
            // Backends that have left the file may still have connections through the interfaces that lead to them.
            keep_backend_links(&mut new, &self.requested, &self.active, links);
        }

        check_host(&new, links)?;
        check_host_ports(&new)?;
        check_change(&new, &self.active)?;
        self.locks.change(new.vips.addresses().copied())?;

        self.requested = requested;
        self.needs_repruning = needs_repruning;

        // No refused configuration is left to retry.
        self.deferred = None;
        Ok(new)
    }

    /// Validates a `new` configuration in which only a few Services differ, and stores it as the `requested` one.
    /// Returns it without the VIPs that this host cannot serve, or `None` if full validation is needed.
    fn accept_incrementally(&mut self, new: &Config, links: &Links) -> Option<Config> {
        let pruned = pruning::prune_incrementally(
            &self.requested,
            &self.active,
            new,
            links,
            &mut self.locks,
        )?;

        // Whether a VIP that asks for a certain interface can be served may change with the host's interfaces.
        for address in self.requested.vips.differences(&new.vips) {
            self.needs_repruning |=
                new.vips.get(address).is_some_and(|vip| vip.interface.is_some());
        }
        self.requested = new.clone();
        Some(pruned)
    }
}

impl Agent {
    /// Applies an update from the configuration source: a file or the Kubernetes API.
    ///
    /// Returns `true` only for a change of endpoints that was written directly to the data plane. In all other cases,
    /// the caller must reconcile.
    pub(super) async fn apply_change(&mut self, change: Result<Change, ConfigError>) -> bool {
        // An owned guard does not borrow `self`, which the methods below need mutably.
        let state = &mut *Arc::clone(&self.state).lock_owned().await;
        // Wake any `kube-vip reload` command that waits for the file to be read. It sees the result only once the lock
        // is released.
        state.reloaded.send_replace(());

        match change {
            Ok(Change::Ports(changed)) => return self.apply_endpoint_changes(state, changed),
            Ok(Change::All(config, ports)) => {
                // Store the Service ports and the configuration for the next plan.
                self.set_next_ports(state, &ports);
                let needs_full_validation = !self.apply_config_incrementally(state, &config);
                if needs_full_validation {
                    self.apply_config(state, *config);
                }
            }
            Err(error) => {
                // The source has moved on, so do not retry a configuration that was refused earlier.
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

        let is_planned = self.plan_endpoint_changes(state, &changed);
        if !is_planned {
            // Leave the change to the next full plan.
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

    /// Updates the last plan in `state` for the Service ports whose endpoints have `changed`. Returns `false`, and
    /// leaves that plan as it is, if a full plan is needed.
    fn plan_endpoint_changes(
        &mut self,
        state: &mut State,
        changed: &[(TransportAddr, Arc<LoadBalancer>)],
    ) -> bool {
        // The plan must leave out the backends that the connection monitor has most recently found to be failing.
        state.connections.adopt_verdicts();
        let verdicts = state.connections.verdicts();

        let has_last_plan_failed = !state.failures.is_empty();
        if has_last_plan_failed || self.peers.is_some_agent_away() {
            return false;
        }
        self.planner.update_endpoints(changed, &verdicts, &mut state.view, &mut state.desired)
    }

    /// Stores the Service ports for the next plan. If a changed port has a backend whose next hop is unknown, starts to
    /// resolve it.
    fn set_next_ports(&mut self, state: &State, ports: &ServicePorts) {
        let replaced = self.configs.next_ports.replace(ports.clone());
        let planned = &state.view.ports;
        let old_ports = replaced.as_ref().unwrap_or(planned);

        // This yields both the old and the new version of each changed port.
        let mut changed = old_ports.changes(ports).flat_map(|change| change.values());
        let are_all_resolved =
            changed.all(|balancer| plan::have_next_hops(&state.view, &balancer.backends));
        if !are_all_resolved {
            self.resolve_next_hops(state);
        }
    }

    /// Activates a `new` configuration in which only a few Services differ, without validating all of it. Returns
    /// `false` if full validation is needed, as it is outside Kubernetes and after a refused configuration.
    fn apply_config_incrementally(&mut self, state: &mut State, new: &Config) -> bool {
        if state.refused.is_some() || state.cluster.is_none() {
            return false;
        }

        // `servable` is `new` without the VIPs that this host cannot serve.
        let servable = self.configs.accept_incrementally(new, &self.sources.links.borrow());
        let Some(servable) = servable else { return false };

        self.activate(state, servable);
        true
    }

    /// Requests next-hop resolution for peers and backends.
    fn resolve_next_hops(&self, state: &State) {
        let ports = self.configs.next_ports.as_ref().unwrap_or(&state.view.ports);
        self.sources.resolve(&state.config, ports);
    }

    /// Validates a new configuration and activates it, with its health checks and conflict detection. An invalid one is
    /// rejected as a whole, and may be kept for a retry.
    fn apply_config(&mut self, state: &mut State, requested: Config) {
        // Validate against the interfaces without the VIPs that this agent has assigned, since a VIP may need to move
        // to another interface.
        let links = self.sources.links.borrow_and_update().clone();
        let links = without_held_vips(links, &state.desired.addresses);
        let is_kubernetes = state.cluster.is_some();

        // A plain host retries after any refusal. Kubernetes retries only if the configuration does not fit the host's
        // interfaces, which may still change.
        let is_plain_host = !is_kubernetes;
        let retries_if_refused = is_plain_host || check_host(&requested, &links).is_err();

        // `accept` consumes the configuration, so the copy for a retry is stored first. A successful `accept` clears
        // it.
        self.configs.deferred = retries_if_refused.then(|| requested.clone());

        let mut new = match self.configs.accept(requested, &links, is_kubernetes) {
            Ok(new) => new,
            Err(error) => return refuse(state, &error),
        };
        new.limits = limits_after_reload(state, &new.limits);

        self.sources.update_checks(&new);
        if let Some(conflict_detector) = &self.conflict_detector {
            conflict_detector.update_probe_targets(&new, &self.sources.links.borrow());
        }
        self.activate(state, new);
    }

    /// Makes a validated configuration the active one: logs its new warnings, passes it to the election, and derives
    /// `state.config` from it.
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
    pub(super) async fn retry_configuration(&mut self) {
        let state = &mut *Arc::clone(&self.state).lock_owned().await;
        if let Some(deferred) = self.configs.deferred.take() {
            return self.apply_config(state, deferred);
        }
        if !self.configs.needs_repruning {
            return;
        }

        // Work out again which VIPs this host can serve, and reload only if the answer differs.
        let links =
            without_held_vips(self.sources.links.borrow().clone(), &state.desired.addresses);
        let mut servable = self.configs.requested.clone();
        prune(&mut servable, &links, &mut self.configs.locks);

        let active = &self.configs.active;
        let has_new_uplink = servable.uplinks.iter().any(|uplink| !active.uplinks.contains(uplink));
        if has_new_uplink || servable.vips != active.vips {
            self.apply_config(state, self.configs.requested.clone());
        }
    }

    /// Derives `state.config` from the active configuration, by adjusting its peers to the Raft quorum's members and
    /// taking out the servers that a command has drained. If peers or backends may have changed, starts to resolve
    /// their next hops.
    pub(super) fn update_effective_config(&mut self, state: &mut State) {
        let mut config = Arc::clone(&self.configs.active);
        if let Some(member) = self.election.member() {
            adjust_peers_to_quorum(&mut config, member);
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

/// Adds the Raft quorum's members that `config` does not list to its peers, and removes the witnesses, which only vote.
/// The shared `config` is copied only if it changes.
fn adjust_peers_to_quorum(config: &mut Arc<Config>, member: &Member) {
    let unlisted_members = member.unnamed(config);
    for peer in unlisted_members {
        Arc::make_mut(config).remote_peers.push(peer);
    }

    if config.remote_peers.iter().any(|peer| member.is_witness(&peer.id)) {
        Arc::make_mut(config).remote_peers.retain(|peer| !member.is_witness(&peer.id));
    }
}

/// The limits that apply after a reload asks for the `requested` ones. The eBPF maps keep their sizes until the next
/// start, so only IPv6 can change. Once programs with IPv6 are loaded, it stays on.
fn limits_after_reload(state: &State, requested: &Limits) -> Limits {
    let current = &state.config.limits;
    let is_ipv6_loaded = current.ipv6 && !state.lacks_ipv6();
    Limits { ipv6: is_ipv6_loaded || requested.ipv6, ..current.clone() }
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

//! Reads the sources, and builds the planner's view.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;
use tracing::error;

use super::elect::Elected;
use crate::agent::handover::Handover;
use crate::agent::state::{Agent, Phase, State};
use crate::config::Config;
use crate::drivers::Outcome;
use crate::plan;
use crate::sources::neighbours::Hops;
use crate::view::{IpForwarding, Probe, View};

pub(super) struct Observed {
    hops: Hops,
    /// `None` with eBPF, which does not need the kernel to forward.
    forwarding: Option<IpForwarding>,
    /// The programs with IPv6 are loading, and have not failed before.
    pub(super) is_loading_ipv6: bool,
}

impl Agent {
    /// Gathers the inputs of a plan. Also starts loading the eBPF programs for IPv6 if needed, sets the ARP and
    /// forwarding sysctls, and updates the peers' liveness.
    pub(super) fn observe(&mut self, state: &mut State, outcome: &mut Outcome) -> Observed {
        // The first plan may hold the state's lock for long, so status requests get a copy to answer from meanwhile.
        if !self.planner.has_planned() {
            self.snapshot.save(state);
        }

        self.update_effective_config(state);

        // Take the connection monitor's latest verdicts on which backends fail.
        state.connections.adopt_verdicts();

        let is_loading_ipv6 = self.load_ipv6_programs(state, outcome);

        // The sysctls are set before planning, because only the attempt shows whether IP forwarding can be enabled.
        self.set_arp_sysctls(state, outcome);
        let forwarding = self.enable_forwarding(state);

        // Any observation that changes from here on wakes the main loop again.
        self.sources.mark_seen();

        // The liveness check and the plan share one copy of the next hops. Otherwise the plan could drop a peer that
        // the liveness check has not yet seen fail.
        let hops = self.sources.hops.borrow().clone();
        self.peers.update_liveness(state, &self.sources, &hops);

        Observed { hops, forwarding, is_loading_ipv6 }
    }

    /// Starts loading eBPF programs with IPv6 support in the background, if the configuration needs it and the loaded
    /// ones lack it. Reports a failed load, and returns whether a load is in progress.
    fn load_ipv6_programs(&mut self, state: &mut State, outcome: &mut Outcome) -> bool {
        let needs_ipv6 = state.config.limits.ipv6;

        // This call also starts the load, unless one is running or has failed recently.
        let are_programs_missing =
            self.ipv6_upgrade.is_pending(&state.drivers.dataplane, needs_ipv6);
        let last_load_error = &self.ipv6_upgrade.refused;
        let failure = if are_programs_missing { last_load_error.clone() } else { None };
        let is_loading = are_programs_missing && failure.is_none();

        // On a plain host, a failure makes the agent unready. In Kubernetes it is only logged and shown in the status.
        // Any Service can ask for IPv6, and must not be able to make the agent unready.
        if state.cluster.is_none() {
            outcome.fail_with(failure);
        } else if failure != state.ipv6_failure {
            if let Some(message) = &failure {
                error!("{message}");
            }
            state.ipv6_failure = failure;
        }
        is_loading
    }

    /// Sets the sysctls that keep the kernel from using or answering for a VIP in ARP on the wrong interface. Failures
    /// are collected in `outcome`.
    fn set_arp_sysctls(&mut self, state: &State, outcome: &mut Outcome) {
        let config = &state.config;
        let uplinks: Vec<_> = config.interfaces().collect();
        let macvlan_parents = macvlan_parents(config);

        // With several uplinks or with macvlans, an ARP request could otherwise carry another interface's address.
        let has_macvlans = !macvlan_parents.is_empty();
        outcome.fail_with(self.sysctls.set_arp_announce(&uplinks, has_macvlans));

        // Other interfaces of this host on an uplink's segment would answer for the VIPs too ("ARP flux").
        if config.vips.records().any(|vip| !vip.is_routed()) {
            self.sources.look_for_arp_flux(&uplinks);
        }
        let answering_interfaces = self.sources.arp_flux.borrow_and_update().clone();
        outcome.fail_with(self.sysctls.set_arp_ignore(&answering_interfaces));

        // For a "confined" VIP, no other interface than its own may answer, whatever its segment.
        if config.features.rules.iter().any(|(vip, rule)| vip.is_ipv4() && rule.is_confined) {
            outcome.fail_with(self.sysctls.confine_arp(&self.sources.links.borrow()));
        }

        // With the nftables data plane, a macvlan's parent must be kept from answering for the macvlan's VIPs.
        let uses_nftables = state.drivers.dataplane.has_rules();
        if uses_nftables {
            outcome.fail_with(self.sysctls.set_arp_ignore(macvlan_parents));
        }
    }

    /// Enables IP forwarding in the kernel if the nftables data plane is in use, and returns the result. Returns `None`
    /// with eBPF, which does not need it.
    fn enable_forwarding(&mut self, state: &State) -> Option<IpForwarding> {
        let uses_nftables = state.drivers.dataplane.has_rules();
        if !uses_nftables {
            return None;
        }

        let uplinks: Vec<_> = state.config.interfaces().collect();
        let needed_ip_versions = plan::forwarded(&state.config);
        Some(self.sysctls.enable_forwarding(needed_ip_versions, &uplinks))
    }

    /// Builds the view, which is the planner's whole input, from the latest observations, the election's results and
    /// what is known of the peers.
    pub(super) fn build_view(
        &mut self,
        state: &State,
        observed: Observed,
        elected: Elected,
    ) -> View {
        let mut view = self.read_sources(state);
        view.hops = observed.hops;
        view.forwards = observed.forwarding;

        // Copy the election's results.
        view.standings = elected.roles;
        view.unready = elected.unready;
        // The seed of the load balancing hash.
        view.secret = elected.seed;
        // Whether this host holds the main Lease.
        view.leads = elected.leads;
        // The removed VIPs that another agent still answers for.
        view.set_departed_vips(self.election.departed_vips());

        // Hosts that have stopped answering ping count as unreachable at once.
        self.peers.mark_dead_hosts(&mut view);

        // Each optional feature adds its own observations, and may ask whether this host holds some Lease.
        let is_serving = self.phase == Phase::Serving;
        for feature in &state.drivers.features {
            feature.observe(&mut view, &|lease| is_serving && self.election.holds(lease));
        }

        // Add the peers' outages, and the changes that they or this host have missed.
        self.peers.update_view(&mut view, &mut self.sources);
        self.keep_inherited_addresses(state, &mut view);

        // Decide whether this host may announce routes, and whether it may reset the connections that it does not know.
        let may_announce_routes = self.update_convergence(state, &view, observed.is_loading_ipv6);
        view.converged = may_announce_routes;
        view.cut_off =
            self.convergence.update_isolation(plan::has_lost_all_peers(&view), Instant::now());
        self.peers.mark_cut_off_and_left_peers(&mut view, state, &self.sources);
        view
    }

    /// Starts a view from the current configuration and the latest observations of the host and its peers. Consumes the
    /// Service ports that have arrived since the last plan, if any.
    fn read_sources(&mut self, state: &State) -> View {
        // IPv6 VIPs are left out until the eBPF programs for them are loaded.
        let config = if state.lacks_ipv6() {
            Arc::new(state.config.of_ipv4())
        } else {
            Arc::clone(&state.config)
        };
        let ports = self.configs.next_ports.take().unwrap_or_else(|| state.view.ports.clone());
        let mut view = View::beginning(config, ports, self.sources.links.borrow().clone());

        view.probes = match self.phase {
            // Do not rebuild tables for peer changes during shutdown.
            Phase::Leaving => state.view.probes.clone(),
            Phase::Preparing | Phase::Serving => self.sources.probes.borrow().clone(),
        };

        // These paths to peers cross a stateful firewall.
        view.set_stateful_paths(&self.sources.stateful_paths.borrow());

        // Copy the backends' health, and the state of this host.
        view.health.clone_from(&self.sources.health.borrow());
        view.set_unreachable(&self.sources.checks.unreachable());
        view.has_service_proxy = *self.sources.has_service_proxy.borrow();
        view.set_drops_input(self.sources.firewall_rules.borrow().drops_input);
        view.fenced = state.is_fenced();
        view.drained = should_withdraw_routes(state);

        // The rest matters only in Kubernetes.
        if let Some(cluster) = &state.cluster {
            // Nothing is forwarded to a new peer until the path to it has been probed.
            view.find_untested_peers(&state.view);

            // Copy the settings for Services.
            view.set_expects_services(self.sources.expects_services);
            view.set_redirects_pods(cluster.options.redirects_pods);
            view.set_datapath(cluster.options.datapath);

            // Copy the host's firewall rules and routes, and the ports that the firewall check leaves to kube-proxy.
            view.set_firewall(&self.sources.firewall_rules.borrow());
            view.set_unrouted_networks(&self.sources.unrouted.borrow().networks);
            view.set_proxy_ports(&self.sources.firewall.borrow().proxy_ports);
        }
        view
    }

    /// Adds to `view` the VIPs that stay assigned until the election names their owner, such as those left by a killed
    /// agent.
    ///
    /// That is safe only while the fence keeps this host from answering ARP and neighbour discovery for them.
    fn keep_inherited_addresses(&mut self, state: &State, view: &mut View) {
        let now = Instant::now();
        let previous_view = &state.view;

        // Under a Raft quorum, this host's own VIPs are kept too, in case their ownership lapses briefly.
        self.inheritance.keep_owned_vips(previous_view, now);

        // The first plan attaches the programs, and with them the fence.
        let will_be_fenced = view.fenced || (!self.planner.has_planned() && state.has_programs());
        // An agent that is shutting down gives up its VIPs, and so keeps none.
        if self.phase == Phase::Leaving || !will_be_fenced {
            self.inheritance.clear();
        }

        self.inheritance.write_into(view, now);
    }

    /// Returns whether this host knows enough to announce routes for its VIPs. The result is also true once routes have
    /// been held back for too long, or have been announced before. `is_loading_ipv6` means that the eBPF programs for
    /// IPv6 are still being loaded.
    fn update_convergence(&mut self, state: &State, view: &View, is_loading_ipv6: bool) -> bool {
        let Some(routing) = &view.config.routing else { return false };

        // Only the eBPF data plane forwards connections to peers, so only it must have listed and probed them all.
        // `view.forwards` is set only with the nftables data plane.
        let uses_ebpf = view.forwards.is_none();
        let awaits_peers = uses_ebpf && (routing.awaits_hosts || has_unprobed_peer(state, view));

        // An address counts as inherited only until the election has named its owner.
        let are_all_owners_known = view.inherited_addresses().is_empty();
        let is_complete = self.planner.has_planned()
            && !is_loading_ipv6
            && !awaits_peers
            && is_api_server_health_known(view)
            && are_all_owners_known;
        self.convergence.evaluate(is_complete, state.has_routes(), Instant::now())
    }
}

/// The interfaces on which some VIP has a macvlan.
fn macvlan_parents(config: &Config) -> BTreeSet<&String> {
    let mut parents = BTreeSet::new();
    for vip in config.vips.records().filter(|vip| vip.macvlan.is_some()) {
        parents.extend(config.interface_for(vip));
    }
    parents
}

/// Whether some address of a peer that is to be probed has no result yet.
pub(super) fn has_unprobed_peer(state: &State, view: &View) -> bool {
    let peers = plan::targets(view, &state.desired.dataplane).peers;
    peers.keys().any(|address| matches!(view.probes.get(address), None | Some(Probe::Pending)))
}

/// Whether the health check of the local API server has a result, or there is no such check.
fn is_api_server_health_known(view: &View) -> bool {
    // Without a check, the server counts as healthy.
    let health_if_known = plan::is_server_up(view);
    health_if_known.is_some()
}

/// Whether this host's routes must be withdrawn: it was drained by its configuration or by a command, or it cannot
/// forward to Pods.
fn should_withdraw_routes(state: &State) -> bool {
    let Some(routing) = &state.config.routing else { return false };

    routing.drained
        || state.is_drained
        || Handover::should_withdraw_for_forwarding_fault(
            &state.config,
            &state.connections.verdicts(),
        )
}

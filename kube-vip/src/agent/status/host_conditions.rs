//! The conditions of the host as a whole. They decide its readiness, and are the status's warnings and notices.

use super::{frontends, peers, quorum, services_not_listed};
use crate::agent::kubernetes::api;
use crate::agent::state::State;
use crate::config::{LoadBalancer, NoticeKind};
use crate::drivers::dataplane::{self, Balancer};
use crate::linux::reverse_path;
use crate::plan;
use crate::status::{AgentHealth, Code, Condition, HOST, Severity, diagnosis, links};

/// The codes that `status` prints as warnings. It has the others in its tables, or as notices.
const WARNINGS: [Code; 11] = [
    Code::BridgePortUnprotected,
    Code::FirewallRuleBypassed,
    Code::DeliveryRulesFailed,
    Code::FlowsEvicted,
    Code::Ipv6Unavailable,
    Code::LinkDown,
    Code::NodesDown,
    Code::NoServiceProxy,
    Code::OtherLinkDown,
    Code::TableNearlyFull,
    Code::VrrpDegraded,
];

#[derive(Default)]
pub(in crate::agent) struct HostConditions {
    conditions: Vec<Condition>,
}

impl HostConditions {
    /// Collects the host's conditions. Their order matters: `/readyz` names the first that blocks readiness.
    pub(in crate::agent) fn of(state: &State) -> Self {
        let mut all = Self::default();
        all.add_configuration(state);
        all.conditions.extend_from_slice(&state.failures);
        all.add_election(state);
        all.add_host(state);

        if !state.has_started {
            all.add(Code::Starting, ["the agent is starting"]);
        }
        all.conditions.extend(services_not_listed(state));
        all.add_data_plane(state);
        all.add_announcements(state);
        all.add_backends(state);
        all.add(Code::StaleView, state.api.as_ref().and_then(api::staleness));
        all
    }

    pub(in crate::agent) fn all(&self) -> &[Condition] {
        &self.conditions
    }

    pub(in crate::agent) fn blocking(&self) -> impl Iterator<Item = &Condition> {
        self.conditions.iter().filter(|condition| condition.code.blocks_readiness())
    }

    pub(super) fn is_ready(&self) -> bool {
        self.blocking().next().is_none()
    }

    /// The result for the health endpoints: why the agent is broken, and why it is not ready. Each is `None` if there
    /// is no such reason.
    pub(in crate::agent) fn health(&self) -> AgentHealth {
        let broken = self.blocking().find(|condition| {
            matches!(condition.code, Code::InterfaceMissing | Code::DataPlaneBroken)
        });
        AgentHealth {
            broken: broken.map(display_text),
            unready: self.blocking().next().map(display_text),
        }
    }

    pub(super) fn warnings(&self) -> Vec<Condition> {
        let warnings = self.conditions.iter().filter(|condition| is_listed_as_warning(condition));
        warnings
            .map(|warning| Condition { message: display_text(warning), ..warning.clone() })
            .collect()
    }

    pub(super) fn notices(&self) -> Vec<String> {
        self.conditions
            .iter()
            .filter(|condition| !WARNINGS.contains(&condition.code))
            .map(display_text)
            .collect()
    }

    fn add(&mut self, code: Code, messages: impl IntoIterator<Item = impl Into<String>>) {
        for message in messages {
            self.conditions.push(code.about(HOST, message));
        }
    }

    /// Adds the configuration's notices, and the HTTP endpoints that could not be bound.
    fn add_configuration(&mut self, state: &State) {
        for notice in &state.config.notices {
            let code = match state.config.kind_of_notice(notice) {
                Some(NoticeKind::UnresolvedBackend) => Code::BackendNameNotFound,
                Some(NoticeKind::UnknownNode) => Code::NodeNotFound,
                _ => Code::ConfigurationNotice,
            };
            self.add(code, [notice]);
        }

        self.add(Code::EndpointNotServed, &state.bind_errors);
    }

    /// Adds the problems of whichever election is in use: a Raft quorum, a Lease or VRRP.
    fn add_election(&mut self, state: &State) {
        if let Some(node) = &state.quorum {
            self.add(Code::NoQuorum, quorum::error(node));
            self.add(Code::WeakFence, missing_fence_notice(state));
        }

        // Only the main Lease counts, so that no Service can make the agent unready.
        if let Some(cluster) = &state.cluster
            && let Some(lease) = &cluster.lease
            && let Some(error) = cluster.server.lease_error(lease)
        {
            self.conditions.push(Code::LeaseUnusable.about(lease, error));
        }

        for group in &state.vrrp {
            for problem in group.problems() {
                self.conditions.push(Code::VrrpDegraded.about(&group.name, problem));
            }
        }
        self.add(Code::ElectionNotice, &state.election_notice);
    }

    /// Adds the problems of the host's own networking: forwarding, interfaces, firewall rules, addresses and reverse
    /// path filtering.
    fn add_host(&mut self, state: &State) {
        let State { config, view, .. } = state;
        self.conditions.extend(state.connections.node_fault());
        self.conditions.extend(links::conditions(config, &view.links));

        self.add(Code::OtherLinkDown, view.dead_links().problems(&view.links));
        self.add(Code::FirewallRuleBypassed, &state.firewall_warnings);
        self.conditions.extend(state.drivers.dataplane.delivery_condition());
        self.add(Code::ForeignAddress, &state.foreign_addresses);
        self.add(Code::StrictReversePath, reverse_path::notices(config.interfaces()));
    }

    /// Adds the problems of the data plane: eBPF is unavailable, the driver reports an error, or nothing balances at
    /// all.
    fn add_data_plane(&mut self, state: &State) {
        let driver = &state.drivers.dataplane;
        if let Some(reason) = &driver.unavailable {
            let condition = diagnosis::no_ebpf(reason, dataplane::remedy().as_deref());
            self.conditions.push(condition.with_severity(Severity::Note));
        }

        self.conditions.extend(driver.conditions());
        self.add(Code::Ipv6Unavailable, &state.ipv6_failure);
        self.conditions.extend(no_service_proxy(state));

        if let Balancer::Nobody(reason) = driver.balancer() {
            self.add_unbalanced_conditions(state, &reason);
        }
    }

    /// Adds what fails because neither eBPF nor nftables can balance on this host, for the given `reason`.
    fn add_unbalanced_conditions(&mut self, state: &State, reason: &str) {
        // The nftables fallback may be active, and yet have failed to install its balancing rules. That breaks its
        // frontends, which come from the configuration. Services are not affected, because it leaves them to
        // kube-proxy.
        let uses_nftables = state.drivers.dataplane.has_rules();
        if uses_nftables && !state.desired.dataplane.frontends.is_empty() {
            self.add(Code::NothingBalances, [format!("nothing balances: {reason}")]);
        }

        // A guarded VIP must drop the traffic to its other ports.
        if state.config.vips.records().any(|vip| vip.guarded) {
            let message = format!("failed to enforce enable_service_security: {reason}");
            self.add(Code::ServiceSecurityOff, [message]);
        }
    }

    /// Adds the reasons why VIPs cannot be announced, as the optional features and the announcers report them.
    fn add_announcements(&mut self, state: &State) {
        let applied = state.applied();
        for feature in &state.drivers.features {
            self.conditions.extend(feature.unready(&applied));
        }

        for announcer in &state.drivers.announcers {
            self.conditions.extend(announcer.condition());
        }
    }

    /// Adds the conditions about backends: nodes without an agent, ports that are not balanced because no backend
    /// accepts connections, and load balancers whose backends are all down.
    fn add_backends(&mut self, state: &State) {
        self.add(Code::NodesWithoutAgent, peers::agentless_nodes_notice(state));
        self.add(Code::NodesDown, peers::agentless_nodes_down_warning(state));

        for balancer in &state.config.load_balancers {
            if plan::is_port_left_to_host(balancer, &state.view) {
                self.conditions.push(unbalanced_port_note(balancer));
            }
        }

        let desired = &state.desired;
        self.add(
            Code::AllBackendsDown,
            desired.dataplane.frontends.iter().filter_map(frontends::all_down_warning),
        );
        self.add(
            Code::AllBackendsDown,
            desired.proxies.iter().filter_map(frontends::proxy_down_warning),
        );
    }
}

/// Reports that a load balancer's port is left to the host, because no backend accepts connections. That is only a
/// note, since a local listener may serve the port.
fn unbalanced_port_note(balancer: &LoadBalancer) -> Condition {
    let name = &balancer.name;
    let message = format!(
        "{name}: no backend accepts connections, so port {} is not balanced; check that \
         `port` is the API servers' port",
        balancer.port
    );
    Condition { severity: Severity::Note, ..Code::AllBackendsDown.about(name, message) }
}

/// Whether `condition` is listed among the status's warnings. That includes the error that all backends are down, which
/// is also listed among the notices, where scripts look for it.
fn is_listed_as_warning(condition: &Condition) -> bool {
    let is_outage =
        condition.code == Code::AllBackendsDown && condition.severity == Severity::Error;
    is_outage || WARNINGS.contains(&condition.code)
}

/// The text to show for a condition: its message, followed by the remedy for those codes that always come with one.
fn display_text(condition: &Condition) -> String {
    match condition.code {
        Code::NotForwarding | Code::FirewallDropsAllPods | Code::NoServiceProxy => {
            condition.summary()
        }
        _ => condition.message.clone(),
    }
}

/// Warns that connections to Services may fail: this node uses nftables, which leaves them to kube-proxy, but no
/// kube-proxy was detected.
fn no_service_proxy(state: &State) -> Option<Condition> {
    let view = &state.view;

    // `view.forwards` is set only with the nftables data plane.
    let uses_ebpf = view.forwards.is_none();
    if uses_ebpf || view.has_service_proxy || view.ports.is_empty() {
        return None;
    }

    let message = "connections to Services may fail, because this node has no eBPF programs and \
                   no kube-proxy was detected";
    let remedy = "run kube-proxy here, or let the agent load its programs";
    Some(Code::NoServiceProxy.condition(HOST, message, remedy).with_severity(Severity::Warning))
}

/// Explains that this quorum member cannot own VIPs; `None` if it has a fence.
fn missing_fence_notice(state: &State) -> Option<String> {
    if state.is_fenced() {
        return None;
    }

    let interface = &state.config.interface;
    let reason = state.drivers.dataplane.nftables_error().map(|reason| format!(" ({reason})"));
    Some(format!(
        "this host votes but cannot own VIPs: {interface} has no fence to end ownership if the \
         agent hangs; fencing requires eBPF (capabilities BPF and PERFMON) or nftables{}",
        reason.unwrap_or_default()
    ))
}

//! Follows a connection from the address to each backend and back, without waiting for a client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::task::spawn_blocking;

use super::network::{MAX_TARGETS, duplicates, segment};
use super::{Running, Subject};
use crate::config::DISCARD_PORT;
use crate::connections::{
    Backend, Fault, Inputs, Packets, Port, Route, Verdict, Verdicts, probe_remotely,
};
use crate::features;
use crate::plan::Frontend;
use crate::sources::duplicates::{self, Segment};
use crate::status::steps::{Outcome, Step};
use crate::status::{
    Code, Condition, HOST, ProxyStatus, Severity, Status, Topic, VipStatus, diagnosis,
};
use crate::text::words::abridge;
use crate::view::Mac;

/// The steps on a backend's host, in the order in which they are probed.
const HOST_STEPS: [&str; 5] = ["forwarding", "route", "listener", "firewall", "reply path"];

// Indices into `HOST_STEPS`.
const FORWARDING_STEP: usize = 0;
const ROUTE_STEP: usize = 1;
const LISTENER_STEP: usize = 2;
const FIREWALL_STEP: usize = 3;
const REPLY_STEP: usize = 4;

const MAX_LISTED: usize = 3;

/// The results of all probes for some frontends.
pub(crate) struct Examination {
    inputs: Arc<Inputs>,
    verdicts: Arc<Verdicts>,
    ports: Vec<Port>,
    /// The backends that this host has probed in place of their own, each with a finding if the probe failed.
    direct_probes: BTreeMap<(Port, SocketAddr), Option<Condition>>,
    /// Who has answered for each address of another host that this one could ask for.
    vip_answers: BTreeMap<IpAddr, Option<Mac>>,
}

/// The results for the backends of one port. The arrays are indexed like [`HOST_STEPS`].
#[derive(Default)]
struct PortResults {
    /// The backends that have passed each step.
    passed: [Vec<String>; 5],
    /// The findings and omissions of each step.
    outcomes: [Vec<Outcome>; 5],
    unprobed: Vec<String>,
    untraced: Vec<String>,
}

/// Probes the VIPs and backends of up to [`MAX_TARGETS`] balanced ports, and returns a finding for each problem.
pub(super) async fn check(subject: &Subject, running: &Running) -> anyhow::Result<Vec<Condition>> {
    let inputs = running.connections.inputs();
    let ports = ports_by_priority(&inputs);

    let mut found = Vec::new();
    if ports.len() > MAX_TARGETS {
        let evidence = format!("probed {MAX_TARGETS} of {} ports", ports.len());
        let remedy = "`kube-vip doctor NAMESPACE/NAME` probes any other";
        found.push(Code::NotChecked.condition(HOST, evidence, remedy).under(Topic::Backend));
    }

    let examination = Examination::run(subject, running, ports).await?;
    for (vip, answering_mac) in &examination.vip_answers {
        if answering_mac.is_none() {
            found.push(no_answer(subject, *vip));
        }
    }

    for port in &examination.ports {
        found.extend(no_backend(&inputs, *port));
        for (backend, _verdict) in examination.verdicts.of(*port) {
            found.extend(examination.finding(*port, backend));
        }
    }

    // Add the failures among the backends that no agent has probed, and that this host has connected to instead.
    found.extend(examination.direct_probes.into_values().flatten());
    Ok(found)
}

/// All ports, with the first of each Service or load balancer ahead of the rest, so that a sample covers the most.
fn ports_by_priority(inputs: &Inputs) -> Vec<Port> {
    let mut seen_names = BTreeSet::new();
    let mut first_ports = Vec::new();
    let mut further_ports = Vec::new();
    for port in inputs.all_ports() {
        let is_first = seen_names.insert(inputs.name(port));
        if is_first {
            first_ports.push(port);
        } else {
            further_ports.push(port);
        }
    }

    first_ports.extend(further_ports);
    first_ports
}

/// The lines of the doctor's report for a userspace proxy: its problems, or else whether it listens. Its backends are
/// not probed, and are judged only by their health checks.
fn proxy_steps(status: &Status, proxy: &ProxyStatus) -> Vec<Step> {
    let findings = diagnosis::proxy(status, proxy);
    let mut outcomes: Vec<_> = findings.into_iter().map(Outcome::Finding).collect();
    if outcomes.is_empty() {
        outcomes.push(if proxy.listening {
            Outcome::Passed("listening".to_owned())
        } else {
            Outcome::Skipped("only the VIP's owner listens".to_owned())
        });
    }

    let port = Port::Tcp((proxy.address, proxy.port).into());
    outcomes.into_iter().map(|outcome| step(&port, "proxy", outcome)).collect()
}

impl Examination {
    /// Runs three kinds of probes for `ports` at the same time. Each agent probes the backends that it is responsible
    /// for. This host probes the backends that no agent covers. It also checks by ARP or NDP that the VIPs of other
    /// hosts are answered. `subject` describes this host, and `running` its agent.
    async fn run(
        subject: &Subject,
        running: &Running,
        mut ports: Vec<Port>,
    ) -> anyhow::Result<Self> {
        // An address that exists only for egress has a placeholder port, behind which nothing listens.
        ports.retain(|port| !is_egress_placeholder(subject, *port));
        ports.truncate(MAX_TARGETS);

        let inputs = running.connections.inputs();
        let Probers { peers, agentless_backends } = Probers::assign(&ports, &inputs, running);

        let segments = segments_of_peer_vips(subject, running, &ports);
        let peer_vips = Vec::from_iter(segments.keys().copied());
        let pending_direct_probes: Vec<_> = agentless_backends
            .iter()
            .map(|(port, backend)| probe_remotely(&inputs, *port, *backend))
            .collect();

        let (verdicts, direct_findings, neighbour_replies) = tokio::join!(
            // The agents' probes.
            running.connections.examine(ports.clone(), peers),
            // This host's direct connections to the other backends.
            join_all(pending_direct_probes),
            // The ARP and NDP probes.
            spawn_blocking(move || duplicates::probe_all(&segments)),
        );

        // A VIP that nobody has answered for gets an entry too, without a MAC address.
        let macs_by_vip = neighbour_replies??;
        let mut vip_answers = BTreeMap::new();
        for vip in peer_vips {
            vip_answers.insert(vip, macs_by_vip.get(&vip).copied());
        }

        let mut direct_probes = BTreeMap::new();
        for ((port, backend), finding) in agentless_backends.iter().zip(direct_findings) {
            direct_probes.insert((*port, backend.address), finding);
        }
        Ok(Self { inputs, verdicts, ports, direct_probes, vip_answers })
    }

    /// Probes the addresses and ports of one Service or load balancer. Also returns a condition for each other host
    /// that answers for those addresses. `subject` describes this host, and `running` its running agent.
    pub(crate) async fn of(
        subject: &Subject,
        running: &Running,
        ports: Vec<Port>,
    ) -> anyhow::Result<(Self, Vec<Condition>)> {
        tokio::try_join!(Self::run(subject, running, ports), duplicates(subject))
    }

    /// What the probes have found wrong with a backend, if anything.
    fn finding(&self, port: Port, backend: SocketAddr) -> Option<Condition> {
        let finding = self.verdicts.finding(&self.inputs, port, backend)?;

        // Without a default route, a backend can reply only to clients on its own link. That is normal in a network
        // without a router, so this finding is dropped if it is only a note.
        let verdict = self.verdicts.verdict(port, backend);
        let lacks_default_route = verdict == Some(&Verdict::OnLinkOnly(Fault::NoDefaultRoute));
        if lacks_default_route && finding.severity == Severity::Note {
            return None;
        }
        Some(finding)
    }

    /// Builds the list of diagnostic steps for the Services, VIPs, ports and proxies in `status`, in the order that a
    /// connection passes them. A VIP's ports are left out if the VIP itself fails.
    ///
    /// `duplicates` has the findings about other hosts that answer for a VIP.
    pub(crate) fn steps(
        &self,
        subject: &Subject,
        running: &Running,
        status: &Status,
        duplicates: &[Condition],
    ) -> Vec<Step> {
        let mut steps = service_steps(status);

        let mut addresses = BTreeSet::from_iter(self.ports.iter().map(|port| port.address().ip()));
        addresses.extend(status.vips.iter().map(|vip| vip.address));
        for address in addresses {
            if let Some(vip) = status.vips.iter().find(|vip| vip.address == address) {
                steps.extend(self.address_steps(subject, status, vip, duplicates));
                let vip_fails = steps.last().is_some_and(Step::fails);
                if vip_fails {
                    continue;
                }
            }
            for port in self.ports.iter().filter(|port| port.address().ip() == address) {
                steps.extend(self.port_steps(running, status, *port));
            }
        }

        for proxy in &status.proxies {
            steps.extend(proxy_steps(status, proxy));
        }
        steps
    }

    /// The lines of the doctor's report for a VIP: whether it has an owner, and if so, whether it is announced.
    /// `duplicates` has the findings about other hosts that answer for a VIP.
    fn address_steps(
        &self,
        subject: &Subject,
        status: &Status,
        vip: &VipStatus,
        duplicates: &[Condition],
    ) -> Vec<Step> {
        let address = vip.address;
        if let Some(finding) = diagnosis::no_owner(status, vip) {
            return vec![step(&address, "owner", Outcome::Finding(finding))];
        }

        let owner = if vip.route.as_ref().is_some_and(|route| route.everyone) {
            Outcome::Passed("any node".to_owned())
        } else if let Some(owner) = &vip.owner {
            Outcome::Passed(owner.clone())
        } else {
            Outcome::Skipped("this election does not tell who it is".to_owned())
        };

        let method = match address {
            _ if vip.route.is_some() => "routing",
            IpAddr::V4(_) => "ARP",
            IpAddr::V6(_) => "NDP",
        };
        let announcement = self.announcement(subject, status, vip, duplicates);
        vec![step(&address, "owner", owner), step(&address, method, announcement)]
    }

    /// Judges whether clients can find a VIP, by its route or by ARP or NDP. A problem with the address itself, such as
    /// a conflict on the link, takes precedence.
    fn announcement(
        &self,
        subject: &Subject,
        status: &Status,
        vip: &VipStatus,
        duplicates: &[Condition],
    ) -> Outcome {
        if let Some(finding) = worst_address_problem(subject, status, vip, duplicates) {
            return Outcome::Finding(finding);
        }
        if let Some(route) = &vip.route {
            return route_outcome(status, route.announced);
        }

        // This host has sent an ARP or NDP probe only for the VIPs that another host on its link owns.
        if let Some(answering_mac) = self.vip_answers.get(&vip.address) {
            return match answering_mac {
                Some(mac) => Outcome::Passed(format!("{mac} answers on {}", vip.interface)),
                None => Outcome::Finding(no_answer(subject, vip.address)),
            };
        }

        if vip.owned {
            Outcome::Passed(format!("no other host answers on {}", vip.interface))
        } else {
            Outcome::Skipped("run this on the owner".to_owned())
        }
    }

    /// The diagnostic steps for one port, such as forwarding, firewall and listener. They combine the probe results of
    /// its backends with their health checks.
    fn port_steps(&self, running: &Running, status: &Status, port: Port) -> Vec<Step> {
        let mut results = PortResults::default();
        for backend in self.inputs.backends(port).into_values() {
            match self.verdicts.verdict(port, backend.address) {
                Some(verdict) => self.add_verdict(&mut results, port, &backend, verdict),
                None => self.add_direct_probe(&mut results, port, &backend),
            }
        }

        for finding in unhealthy_backends(status, port) {
            results.add_finding(LISTENER_STEP, finding);
        }
        if let Some(finding) = no_backend(&self.inputs, port) {
            results.add_finding(LISTENER_STEP, finding);
        }
        if let Some(finding) = running.blocked_replies.get(&port.address().ip()) {
            results.add_finding(REPLY_STEP, finding.clone());
        }
        results.into_steps(port)
    }

    /// Adds an agent's probe result for one backend to `results`. The backend is listed under each of the
    /// [`HOST_STEPS`] that it has passed, and its finding under the step at which it has stopped. If it has stopped
    /// early without a finding, it is listed as not traced.
    fn add_verdict(
        &self,
        results: &mut PortResults,
        port: Port,
        backend: &Backend,
        verdict: &Verdict,
    ) {
        let label = self.label(port, backend);
        // `Route::Proxy` marks a placeholder backend for the NAT rules of kube-proxy or nftables. It has no steps
        // before the firewall.
        let first_step =
            if backend.route == Route::Proxy { FIREWALL_STEP } else { FORWARDING_STEP };
        let stopped_at = first_step_not_passed(port, backend, verdict);

        for step in first_step..stopped_at {
            if step == REPLY_STEP && matches!(verdict, Verdict::OnLinkOnly(_)) {
                results.add_passed(step, format!("{label} (to the link only)"));
            } else {
                results.add_passed(step, label.clone());
            }
        }

        // For UDP, only the steps before the reply can be traced. A backend that has passed those is not "untraced".
        let end_of_traceable_steps = if port.is_udp() { REPLY_STEP } else { HOST_STEPS.len() };
        if let Some(finding) = self.finding(port, backend.address) {
            // A backend that has passed every step can still have a finding, which goes under the last step.
            results.add_finding(stopped_at.min(REPLY_STEP), finding);
        } else if stopped_at < end_of_traceable_steps {
            results.untraced.push(label);
        }
    }

    /// Adds a backend that no agent has probed to `results`. If this host has connected to it instead, that tells only
    /// whether it listens. The rest of its path is then listed as not traced.
    fn add_direct_probe(&self, results: &mut PortResults, port: Port, backend: &Backend) {
        let label = self.label(port, backend);
        let Some(outcome) = self.direct_probes.get(&(port, backend.address)) else {
            results.unprobed.push(label);
            return;
        };

        // A probe without a finding has succeeded.
        if let Some(finding) = outcome {
            results.add_finding(LISTENER_STEP, finding.clone());
        } else {
            results.add_passed(LISTENER_STEP, label.clone());
            results.untraced.push(label);
        }
    }

    /// Names a backend in the doctor's output, by its address and node. If the port is left to the NAT rules of
    /// kube-proxy or nftables, the "backend" only stands for those rules, and is named after them.
    fn label(&self, port: Port, backend: &Backend) -> String {
        match (backend.route, backend.node) {
            (Route::Proxy, _) => {
                format!("the NAT rules on {}", self.inputs.prober(port, backend))
            }
            (_, Some(node)) => format!("{} on {node}", backend.address),
            (_, None) => backend.address.to_string(),
        }
    }
}

/// The most severe warning or error about a VIP's address: another host answers for it (as found in `duplicates` or by
/// the agent), or it lies outside the networks of its interface.
fn worst_address_problem(
    subject: &Subject,
    status: &Status,
    vip: &VipStatus,
    duplicates: &[Condition],
) -> Option<Condition> {
    let address = vip.address.to_string();
    let mut problems: Vec<Condition> =
        duplicates.iter().filter(|finding| finding.subject == address).cloned().collect();
    problems.extend(diagnosis::conflicts(status, vip));
    problems.extend(super::host::outside_network(subject, vip.address));

    // The most severe finding sorts first.
    problems.into_iter().filter(|finding| finding.severity != Severity::Note).min()
}

/// Judges the announcement of a routed VIP: the most severe problem with a router, or else whether this host announces
/// the route.
fn route_outcome(status: &Status, is_announced: bool) -> Outcome {
    match diagnosis::routers(status).into_iter().min() {
        Some(finding) => Outcome::Finding(finding),
        None if is_announced => Outcome::Passed("this host announces a route".to_owned()),
        None => Outcome::Skipped("this host announces no route".to_owned()),
    }
}

/// The findings about the backends of `port` that fail their health checks.
fn unhealthy_backends(status: &Status, port: Port) -> Vec<Condition> {
    let (address, number, protocol) = port.key();

    let mut findings = Vec::new();
    for frontend in &status.frontends {
        if frontend.address == address
            && frontend.port == number
            && frontend.protocol == protocol.name()
        {
            findings.extend(diagnosis::unhealthy(frontend));
        }
    }
    findings
}

/// Whether `port` is the placeholder of an address that exists only for egress, behind which nothing listens.
fn is_egress_placeholder(subject: &Subject, port: Port) -> bool {
    let vip = subject.config.vips.get(&port.address().ip());
    port.address().port() == DISCARD_PORT && vip.is_some_and(|vip| vip.egress)
}

/// Who probes the backends on other hosts.
struct Probers {
    /// The peers whose agents probe their own backends.
    peers: BTreeSet<String>,
    /// The backends that no agent probes, so that this host does it remotely.
    agentless_backends: Vec<(Port, Backend)>,
}

impl Probers {
    /// Decides who probes each backend of `ports`, apart from those that this host's agent probes anyway. Returns the
    /// `peers` to ask, and the `agentless_backends` to which this host must connect itself.
    fn assign(ports: &[Port], inputs: &Inputs, running: &Running) -> Self {
        let mut peers = BTreeSet::new();
        let mut agentless_backends = Vec::new();
        for port in ports {
            for backend in inputs.backends(*port).into_values() {
                let prober = inputs.prober(*port, &backend);
                let is_connected_peer = running.peers.contains(prober);
                if is_connected_peer {
                    peers.insert(prober.to_owned());
                    continue;
                }

                // The responsible host is either this one, whose agent probes the backend anyway, or has no agent to
                // ask. In the latter case this host connects to the backend. But a port that is left to kube-proxy or
                // nftables has only a dummy backend, with `Route::Proxy`, and nothing to connect to.
                let is_on_other_host = prober != inputs.host();
                let stands_for_nat_rules = backend.route == Route::Proxy;
                if is_on_other_host && !stands_for_nat_rules {
                    agentless_backends.push((*port, backend));
                }
            }
        }
        agentless_backends.truncate(MAX_TARGETS);
        Self { peers, agentless_backends }
    }
}

impl PortResults {
    /// Lists a backend under the step with this index in [`HOST_STEPS`].
    fn add_passed(&mut self, step: usize, backend_label: String) {
        self.passed[step].push(backend_label);
    }

    /// Lists a finding under the step with this index in [`HOST_STEPS`].
    fn add_finding(&mut self, step: usize, finding: Condition) {
        self.outcomes[step].push(Outcome::Finding(finding));
    }

    /// Converts the results into lines of the doctor's report. Each of the [`HOST_STEPS`] gets one line for all
    /// backends that have passed it, and one for each finding or omission.
    fn into_steps(mut self, port: Port) -> Vec<Step> {
        if !self.unprobed.is_empty() {
            let omission = format!("no agent has probed {}", list(&self.unprobed));
            self.outcomes[LISTENER_STEP].push(Outcome::Skipped(omission));
        }
        if !self.untraced.is_empty() {
            let omission = format!("not traced for {}", list(&self.untraced));
            self.outcomes[REPLY_STEP].push(Outcome::Skipped(omission));
        }

        let mut steps = Vec::new();
        for (index, mut outcomes) in self.outcomes.into_iter().enumerate() {
            let step_name = HOST_STEPS[index];
            let passed_backends = &self.passed[index];
            if !passed_backends.is_empty() {
                steps.push(step(&port, step_name, Outcome::Passed(list(passed_backends))));
            }

            outcomes.dedup();
            for outcome in outcomes {
                steps.push(step(&port, step_name, outcome));
            }
        }
        steps
    }
}

/// The network segment on which to probe each address among `ports` that another host owns.
fn segments_of_peer_vips(
    subject: &Subject,
    running: &Running,
    ports: &[Port],
) -> BTreeMap<IpAddr, Segment> {
    ports
        .iter()
        .map(|port| port.address().ip())
        .filter(|vip| running.owned_elsewhere.contains(vip))
        .filter_map(|vip| Some((vip, segment(subject, vip)?)))
        .collect()
}

/// The first lines of the doctor's report: the addresses and problems of each Service in `status`, and then the
/// findings of the optional features. Empty if there is no Service.
fn service_steps(status: &Status) -> Vec<Step> {
    let mut steps = Vec::new();
    if status.services.is_empty() {
        return steps;
    }

    let mut names = Vec::new();
    for service in &status.services {
        let name = format!("{}/{}", service.namespace, service.name);
        if !service.addresses.is_empty() {
            steps.push(step(&name, "address", Outcome::Passed(list(&service.addresses))));
        }
        for finding in diagnosis::service(service) {
            steps.push(step(&name, "address", Outcome::Finding(finding)));
        }
        names.push(name);
    }

    let names = list(&names);
    for feature in features::ALL {
        for finding in (feature.diagnose)(status) {
            steps.push(step(&names, feature.name, Outcome::Finding(finding)));
        }
    }
    steps
}

/// Maps a backend's probe result to the index in [`HOST_STEPS`] of the first step that it has not passed, or to the
/// number of steps if it has passed all.
fn first_step_not_passed(port: Port, backend: &Backend, verdict: &Verdict) -> usize {
    let all_passed = HOST_STEPS.len();

    // `Route::Proxy` marks a placeholder backend for the NAT rules of kube-proxy or nftables.
    let stands_for_nat_rules = backend.route == Route::Proxy;

    match verdict {
        // The backend listens, but the probe has not shown that the firewall admits clients. In the last two cases, the
        // firewall has stopped the probe, although it may admit real clients.
        Verdict::Listens | Verdict::AllowList(_) | Verdict::MayBlockProxy(_) => FIREWALL_STEP,
        // Replies are not traced for UDP or through NAT rules.
        Verdict::Works if port.is_udp() || stands_for_nat_rules => REPLY_STEP,
        Verdict::OnLinkOnly(_) if port.is_udp() => REPLY_STEP,
        // Otherwise the reply was traced. It passes even if it reaches only the clients on the link.
        Verdict::Works | Verdict::OnLinkOnly(_) => all_passed,
        // Something has stopped the probe, and `fault` says where.
        Verdict::Restricted(fault) | Verdict::NeedsProxy(fault) | Verdict::Fails(fault) => {
            step_of_fault(fault)
        }
    }
}

/// The index in [`HOST_STEPS`] of the step at which `fault` stops a connection.
fn step_of_fault(fault: &Fault) -> usize {
    match fault {
        Fault::NotForwarding(_) | Fault::NoProxy => FORWARDING_STEP,
        Fault::NoRoute | Fault::NoRouteTo(_) => ROUTE_STEP,
        Fault::Refused | Fault::Silent => LISTENER_STEP,
        Fault::Firewall(rule) if rule.packets == Packets::Replies => REPLY_STEP,
        Fault::NoDefaultRoute
        | Fault::ReversePath(_)
        | Fault::Untranslated(_)
        | Fault::IgnoresVip => REPLY_STEP,
        _ => FIREWALL_STEP,
    }
}

/// The finding for a VIP that no host answers for by ARP or NDP. Without an election, the host that should own it is
/// probably not running.
fn no_answer(subject: &Subject, address: IpAddr) -> Condition {
    let interface = subject.config.interface_of(&address).map_or("", String::as_str);
    if !subject.config.election.fails_over() {
        let fix = "start the agent on the host whose file has startAsLeader";
        return Code::NoOwner.condition(
            address,
            format!("no host answers for {address} on {interface}"),
            fix,
        );
    }

    Code::OwnerSilent.condition(
        address,
        format!("the owner of {address} does not answer for it on {interface}"),
        "check that the owner's agent runs; then put both hosts' interfaces on one link, and let the switch pass ARP \
         and neighbour discovery for the VIP",
    )
}

/// The finding for a balanced port without a ready backend. Unless the port is a Service's, it is only a note if the
/// same load balancer has a ready backend at another address, usually of the other IP family.
fn no_backend(inputs: &Inputs, port: Port) -> Option<Condition> {
    let frontend = inputs.frontends.get(&port.key())?;
    if has_ready_backend(frontend) {
        return None;
    }

    let evidence = format!("{port} of {} has no ready backend", frontend.name);
    if inputs.service(port).is_some() {
        let remedy = "run a Pod of this IP family; a named targetPort needs a container port with that name and protocol";
        return Some(Code::NoBackend.condition(port, evidence, remedy));
    }

    let works_at_other_address = inputs
        .frontends
        .values()
        .any(|other| other.name == frontend.name && has_ready_backend(other));
    if works_at_other_address {
        let remedy = "add one of this IP family, if clients use it";
        let finding = Code::NoBackend.condition(port, evidence, remedy);
        return Some(finding.with_severity(Severity::Note));
    }
    Some(Code::NoBackend.condition(port, evidence, "add one that is not drained"))
}

/// Whether any backend of `frontend` has a positive weight. One that is not ready, such as a terminating Pod, has 0.
fn has_ready_backend(frontend: &Frontend) -> bool {
    frontend.served_by().values().any(|backend| backend.weight > 0)
}

fn step(subject: &impl ToString, name: &str, outcome: Outcome) -> Step {
    Step { subject: subject.to_string(), step: name.to_owned(), outcome }
}

/// Joins up to [`MAX_LISTED`] items with commas, and counts the rest.
fn list(items: &[impl ToString]) -> String {
    abridge(items, MAX_LISTED)
}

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
use crate::view::Mac;

/// The steps on a backend's host, in the order in which they are probed.
const HOST_STEPS: [&str; 5] = ["forwarding", "route", "listener", "firewall", "reply path"];
const FORWARDING: usize = 0;
const ROUTE: usize = 1;
const LISTENER: usize = 2;
const FIREWALL: usize = 3;
const REPLY: usize = 4;

const MAX_LISTED: usize = 3;

/// The results of all probes for some frontends.
pub(crate) struct Examination {
    inputs: Arc<Inputs>,
    verdicts: Arc<Verdicts>,
    ports: Vec<Port>,
    /// The backends that this host has probed in place of their own, each with a finding if the probe failed.
    remote_probes: BTreeMap<(Port, SocketAddr), Option<Condition>>,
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
    for (vip, answer) in &examination.vip_answers {
        if answer.is_none() {
            found.push(no_answer(subject, *vip));
        }
    }

    for port in &examination.ports {
        found.extend(no_backend(&inputs, *port));
        for (backend, _) in examination.verdicts.of(*port) {
            found.extend(examination.finding(*port, backend));
        }
    }
    found.extend(examination.remote_probes.into_values().flatten());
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

/// The diagnostic steps to show for a userspace proxy: its problems, or else whether it listens. Its backends are not
/// probed, and are judged only by their health checks.
fn proxy_steps(status: &Status, proxy: &ProxyStatus) -> Vec<Step> {
    let mut outcomes =
        Vec::from_iter(diagnosis::proxy(status, proxy).into_iter().map(Outcome::Finding));
    if outcomes.is_empty() && proxy.listening {
        outcomes.push(Outcome::Passed("listening".to_owned()));
    } else if outcomes.is_empty() {
        outcomes.push(Outcome::Skipped("only the VIP's owner listens".to_owned()));
    }

    let port = Port::Tcp((proxy.address, proxy.port).into());
    outcomes.into_iter().map(|outcome| step(&port, "proxy", outcome)).collect()
}

impl Examination {
    /// Runs three kinds of probes for `ports` at the same time. Each agent probes the backends that it is responsible
    /// for. This host probes the backends that no agent covers. It also checks by ARP or NDP that the VIPs of other
    /// hosts are answered.
    async fn run(
        subject: &Subject,
        running: &Running,
        mut ports: Vec<Port>,
    ) -> anyhow::Result<Self> {
        // Nothing listens behind the placeholder port of an address that only serves as a source for egress.
        ports.retain(|port| !is_egress_placeholder(subject, *port));
        ports.truncate(MAX_TARGETS);

        let inputs = running.connections.inputs();
        let Probers { peers, remote_backends } = Probers::of(&ports, &inputs, running);

        let segments = segments_of_peer_vips(subject, running, &ports);
        let peer_vips = Vec::from_iter(segments.keys().copied());
        let probes: Vec<_> = remote_backends
            .iter()
            .map(|(port, backend)| probe_remotely(&inputs, *port, *backend))
            .collect();
        let (verdicts, remote_findings, neighbour_replies) = tokio::join!(
            running.connections.examine(ports.clone(), peers),
            join_all(probes),
            spawn_blocking(move || duplicates::probe_all(&segments)),
        );

        let macs_by_vip = neighbour_replies??;
        let mut vip_answers = BTreeMap::new();
        for vip in peer_vips {
            vip_answers.insert(vip, macs_by_vip.get(&vip).copied());
        }

        let mut remote_probes = BTreeMap::new();
        for ((port, backend), finding) in remote_backends.iter().zip(remote_findings) {
            remote_probes.insert((*port, backend.address), finding);
        }
        Ok(Self { inputs, verdicts, ports, remote_probes, vip_answers })
    }

    /// Probes the addresses and ports of one Service or load balancer. Also returns other hosts that answer for them.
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
        // without a router, so it is not worth a mere note.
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
                if steps.last().is_some_and(Step::fails) {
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

    /// The steps for a VIP: whether it has an owner, and if so, whether it is announced.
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

    /// Whether clients can find a VIP, by its route or by ARP or NDP. A conflict on the link takes precedence.
    fn announcement(
        &self,
        subject: &Subject,
        status: &Status,
        vip: &VipStatus,
        duplicates: &[Condition],
    ) -> Outcome {
        let address = vip.address;
        let duplicates =
            duplicates.iter().filter(|finding| finding.subject == address.to_string()).cloned();
        let problems = duplicates
            .chain(diagnosis::conflicts(status, vip))
            .chain(super::host::outside_network(subject, address));
        if let Some(finding) = problems.filter(|finding| finding.severity != Severity::Note).min() {
            return Outcome::Finding(finding);
        }

        if let Some(route) = &vip.route {
            return match diagnosis::routers(status).into_iter().min() {
                Some(finding) => Outcome::Finding(finding),
                None if route.announced => {
                    Outcome::Passed("this host announces a route".to_owned())
                }
                None => Outcome::Skipped("this host announces no route".to_owned()),
            };
        }

        match self.vip_answers.get(&address) {
            Some(Some(mac)) => Outcome::Passed(format!("{mac} answers on {}", vip.interface)),
            Some(None) => Outcome::Finding(no_answer(subject, address)),
            None if vip.owned => {
                Outcome::Passed(format!("no other host answers on {}", vip.interface))
            }
            None => Outcome::Skipped("run this on the owner".to_owned()),
        }
    }

    /// The diagnostic steps for one port, such as forwarding, firewall and listener. They combine the probe results of
    /// its backends with their health checks.
    fn port_steps(&self, running: &Running, status: &Status, port: Port) -> Vec<Step> {
        let mut results = PortResults::default();
        for backend in self.inputs.backends(port).into_values() {
            match self.verdicts.verdict(port, backend.address) {
                Some(verdict) => self.add_verdict(&mut results, port, &backend, verdict),
                None => self.add_remote_probe(&mut results, port, &backend),
            }
        }

        let (address, number, protocol) = port.key();
        let frontends = status.frontends.iter().filter(|frontend| {
            frontend.address == address
                && frontend.port == number
                && frontend.protocol == protocol.name()
        });
        let unhealthy =
            frontends.flat_map(diagnosis::unhealthy).chain(no_backend(&self.inputs, port));
        results.outcomes[LISTENER].extend(unhealthy.map(Outcome::Finding));

        if let Some(finding) = running.blocked_replies.get(&address) {
            results.outcomes[REPLY].push(Outcome::Finding(finding.clone()));
        }
        results.into_steps(port)
    }

    /// Adds an agent's probe result for one backend to `results`. The backend is listed under each of the
    /// [`HOST_STEPS`] that it has passed, and its finding, if any, under the step at which it has stopped.
    fn add_verdict(
        &self,
        results: &mut PortResults,
        port: Port,
        backend: &Backend,
        verdict: &Verdict,
    ) {
        let mut label = self.label(port, backend);
        let stopped_at = first_step_not_passed(port, backend, verdict);
        let first_step = if backend.route == Route::Proxy { FIREWALL } else { FORWARDING };
        for (step, passed) in
            results.passed.iter_mut().enumerate().take(stopped_at).skip(first_step)
        {
            if step == REPLY && matches!(verdict, Verdict::OnLinkOnly(_)) {
                label += " (to the link only)";
            }
            passed.push(label.clone());
        }

        let traceable_steps = if port.is_udp() { REPLY } else { HOST_STEPS.len() };
        if let Some(finding) = self.finding(port, backend.address) {
            // A backend that has passed every step can still have a finding.
            let step = stopped_at.min(REPLY);
            results.outcomes[step].push(Outcome::Finding(finding));
        } else if stopped_at < traceable_steps {
            results.untraced.push(label);
        }
    }

    /// Adds a backend that no agent has probed to `results`. If this host has connected to it instead, that tells only
    /// whether it listens.
    fn add_remote_probe(&self, results: &mut PortResults, port: Port, backend: &Backend) {
        let label = self.label(port, backend);
        // An entry means that this host has probed the backend, and holds a finding if that has failed.
        match self.remote_probes.get(&(port, backend.address)) {
            Some(Some(finding)) => {
                results.outcomes[LISTENER].push(Outcome::Finding(finding.clone()));
            }
            Some(None) => {
                results.passed[LISTENER].push(label.clone());
                results.untraced.push(label);
            }
            None => results.unprobed.push(label),
        }
    }

    /// Names a backend in the doctor's output. One that only stands for a host's NAT rules is named after those.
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
    remote_backends: Vec<(Port, Backend)>,
}

impl Probers {
    /// Decides who probes each backend of `ports`, apart from those that this host's agent probes anyway.
    fn of(ports: &[Port], inputs: &Inputs, running: &Running) -> Self {
        let mut peers = BTreeSet::new();
        let mut remote_backends = Vec::new();
        for port in ports {
            for backend in inputs.backends(*port).into_values() {
                let prober = inputs.prober(*port, &backend);
                if running.peers.contains(prober) {
                    peers.insert(prober.to_owned());
                    continue;
                }

                // No agent can be asked on the responsible host, so this host connects to the backend itself. That is
                // pointless if the "backend" only stands for that host's NAT rules.
                let is_on_other_host = prober != inputs.host();
                let stands_for_nat_rules = backend.route == Route::Proxy;
                if is_on_other_host && !stands_for_nat_rules {
                    remote_backends.push((*port, backend));
                }
            }
        }
        remote_backends.truncate(MAX_TARGETS);
        Self { peers, remote_backends }
    }
}

impl PortResults {
    /// For each of [`HOST_STEPS`], one step for all backends that have passed it, and one for each other outcome.
    fn into_steps(self, port: Port) -> Vec<Step> {
        let Self { passed, mut outcomes, unprobed, untraced } = self;
        if !unprobed.is_empty() {
            outcomes[LISTENER]
                .push(Outcome::Skipped(format!("no agent has probed {}", list(&unprobed))));
        }
        if !untraced.is_empty() {
            outcomes[REPLY].push(Outcome::Skipped(format!("not traced for {}", list(&untraced))));
        }

        let mut steps = Vec::new();
        for ((name, passed), mut outcomes) in HOST_STEPS.into_iter().zip(passed).zip(outcomes) {
            if !passed.is_empty() {
                steps.push(step(&port, name, Outcome::Passed(list(&passed))));
            }
            outcomes.dedup();
            steps.extend(outcomes.into_iter().map(|outcome| step(&port, name, outcome)));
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

/// The steps for the Services' addresses, and for the optional features.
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
/// number of steps if it has passed all. Replies are not traced for UDP.
fn first_step_not_passed(port: Port, backend: &Backend, verdict: &Verdict) -> usize {
    match verdict {
        Verdict::Listens | Verdict::AllowList(_) | Verdict::MayBlockProxy(_) => FIREWALL,
        Verdict::Works if port.is_udp() || backend.route == Route::Proxy => REPLY,
        Verdict::Works => HOST_STEPS.len(),
        Verdict::OnLinkOnly(_) if port.is_udp() => REPLY,
        Verdict::OnLinkOnly(_) => HOST_STEPS.len(),
        Verdict::Restricted(fault) | Verdict::NeedsProxy(fault) | Verdict::Fails(fault) => {
            match fault {
                Fault::NotForwarding(_) | Fault::NoProxy => FORWARDING,
                Fault::NoRoute | Fault::NoRouteTo(_) => ROUTE,
                Fault::Refused | Fault::Silent => LISTENER,
                Fault::Firewall(rule) if rule.packets == Packets::Replies => REPLY,
                Fault::NoDefaultRoute
                | Fault::ReversePath(_)
                | Fault::Untranslated(_)
                | Fault::IgnoresVip => REPLY,
                _ => FIREWALL,
            }
        }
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
        "put both hosts' interfaces on one link, and let the switch pass ARP and neighbour discovery for the VIP",
    )
}

/// The finding for a port without a ready backend. It is only a note if another frontend of that name has one.
fn no_backend(inputs: &Inputs, port: Port) -> Option<Condition> {
    let frontend = inputs.frontends.get(&port.key())?;
    if is_served(frontend) {
        return None;
    }

    let evidence = format!("{port} of {} has no ready backend", frontend.name);
    if inputs.service(port).is_some() {
        let remedy = "run a Pod of this IP family; a named targetPort needs a container port with that name and protocol";
        return Some(Code::NoBackend.condition(port, evidence, remedy));
    }
    if inputs.frontends.values().any(|other| other.name == frontend.name && is_served(other)) {
        let remedy = "add one of this IP family, if clients use it";
        return Some(
            Code::NoBackend.condition(port, evidence, remedy).with_severity(Severity::Note),
        );
    }
    Some(Code::NoBackend.condition(port, evidence, "add one that is not drained"))
}

fn is_served(frontend: &Frontend) -> bool {
    frontend.served_by().values().any(|backend| backend.weight > 0)
}

fn step(subject: &impl ToString, name: &str, outcome: Outcome) -> Step {
    Step { subject: subject.to_string(), step: name.to_owned(), outcome }
}

fn list(items: &[impl ToString]) -> String {
    let listed: Vec<_> = items.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    match items.len() - listed.len() {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

//! The verdicts of all hosts, and their effect on the tables. No I/O: hosts with the same reports agree.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::judgement::{Effect, Judgement, compare_and_exclude, keep_pods_with_sessions};
use super::report::{Report, Target};
use super::{Backend, Fault, Frontends, Inputs, Port, Route, Verdict};
use crate::plan::{self, ForwardingPath, Frontend};
use crate::status::condition::Code;
use crate::status::{Condition, Severity};

/// The results of [`Inputs::backends`] for the frontends that a merge has met so far.
type BackendCache = BTreeMap<Port, BTreeMap<SocketAddr, Backend>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdicts {
    ports: BTreeMap<Port, BTreeMap<SocketAddr, Judgement>>,
    /// The frontends where both clients and a probe fail, each with whether it takes a trace to see the fault.
    failing_ports: BTreeMap<Port, bool>,
    /// The frontends whose backends all refuse, so that their [`Inputs::fallback_backends`] take over.
    all_refusing_ports: BTreeSet<Port>,
    /// The nodes that forward to no Pod.
    pub(crate) faulty_nodes: BTreeMap<String, Fault>,
    /// A peer has shown that it forwards.
    pub(crate) has_working_peer: bool,
    /// This host serves flows whose slots belong to a peer.
    pub(crate) has_returned_flows: bool,
}

impl Verdicts {
    /// Combines the probe reports of all hosts, each given with its host's name, and decides which backends are
    /// excluded from new connections.
    pub(super) fn merge<'a>(
        inputs: &Inputs,
        reports: impl Iterator<Item = (&'a str, &'a Report)>,
    ) -> Self {
        let reports: Vec<_> = reports.collect();
        let mut merged = Self::default();
        let mut backend_cache = BackendCache::new();
        for &(host, report) in &reports {
            merged.add_report(inputs, host, report, &mut backend_cache);
        }

        let pods_without_route = merged.add_unrouted_pods(inputs, &reports);
        merged.decide_effects(inputs, &pods_without_route, &mut backend_cache);
        merged
    }

    /// Merges the `report` of `host`: whether that host forwards to Pods, and its probe results. A result is ignored
    /// unless `host` is responsible for probing that backend.
    fn add_report(
        &mut self,
        inputs: &Inputs,
        host: &str,
        report: &Report,
        backend_cache: &mut BackendCache,
    ) {
        if let Some(fault) = &report.fault {
            self.faulty_nodes.insert(host.to_owned(), fault.clone());
        }
        let can_forward_to_pods = report.forwards;
        self.has_working_peer |= can_forward_to_pods && host != inputs.host();

        for ((port, address), evidence) in &report.verdicts {
            let backends = backend_cache.entry(*port).or_insert_with(|| inputs.backends(*port));
            if let Some(backend) = backends.get(address)
                && inputs.prober(*port, backend) == host
            {
                // A judgement is the reported evidence, plus its effect on balancing, which is decided later.
                let judgement = Judgement::new(*backend, host, evidence.clone());
                // `alarms` lists the frontends where real clients fail too.
                let affects_clients = report.alarms.contains(port);
                self.add(*port, judgement, affects_clients);
            }
        }
    }

    /// Decides for each frontend which backends are excluded, and whether all of them refuse connections.
    ///
    /// `unrouted` are the Pods whose node has no route to some client.
    fn decide_effects(
        &mut self,
        inputs: &Inputs,
        unrouted: &BTreeSet<Target>,
        backend_cache: &mut BackendCache,
    ) {
        for (port, judgements) in &mut self.ports {
            let backend_count =
                backend_cache.entry(*port).or_insert_with(|| inputs.backends(*port)).len();

            // Exclusion needs real clients to fail too, which `failing_ports` records.
            let may_exclude = self.failing_ports.contains_key(port) && inputs.may_exclude(*port);
            // Exclude the failing backends, provided that another one does better. The limit of half keeps an overload
            // from excluding one backend after another.
            let max_exclusions = may_exclude.then_some(backend_count / 2);
            compare_and_exclude(judgements, max_exclusions);
            if inputs.has_session_affinity(*port) {
                keep_pods_with_sessions(judgements);
            }
            // An unrouted Pod that was not excluded gets a milder verdict if the VIP's owner can serve its clients.
            revise_verdicts_of_unrouted_pods(inputs, *port, judgements, unrouted);

            // This mark gets all of the refusing backends excluded, so it too needs `may_exclude`.
            let all_refuse = count_refusing(judgements) == backend_count;
            if may_exclude && all_refuse {
                self.all_refusing_ports.insert(*port);
            }
        }
    }

    /// Stores the `judgement` of one of the port's backends.
    ///
    /// If the backend has a fault and real clients fail too (`affects_clients`), the port is added to `failing_ports`.
    fn add(&mut self, port: Port, judgement: Judgement, affects_clients: bool) {
        if affects_clients && let Some(fault) = judgement.evidence.blocking_fault() {
            let any_fault_needs_trace = self.failing_ports.entry(port).or_default();
            *any_fault_needs_trace |= fault.needs_trace();
        }
        self.ports.entry(port).or_default().insert(judgement.backend.address, judgement);
    }

    /// Marks as failing the Pods whose node has no route to some client, while the VIP's owner has one. Returns those
    /// Pods. Also sets `has_returned_flows` if this host is that owner.
    ///
    /// Such a node sends the client's packets back to the owner. Serving them there costs masquerading, or extra load
    /// on the owner's own Pods, so it is better to exclude the Pod.
    fn add_unrouted_pods(
        &mut self,
        inputs: &Inputs,
        reports: &[(&str, &Report)],
    ) -> BTreeSet<Target> {
        let mut pods = BTreeSet::new();
        for &(host, report) in reports {
            for &(port, client) in &report.unrouted_clients {
                if !owner_has_route(inputs, reports, port, client) {
                    continue;
                }

                self.mark_pods_unrouted(inputs, port, host, &mut pods);

                // The returned packets arrive at the VIP's owner.
                let vip_owner = inputs.vip_owner_or_self(port);
                let is_owner = vip_owner == inputs.host();
                self.has_returned_flows |= is_owner;
            }
        }
        pods
    }

    /// Records that the port's Pods on `host` have no route to some client, and adds them to `marked_pods`. A Pod that
    /// already has another failure keeps that.
    fn mark_pods_unrouted(
        &mut self,
        inputs: &Inputs,
        port: Port,
        host: &str,
        marked_pods: &mut BTreeSet<Target>,
    ) {
        // `Fails` gets a Pod excluded from load balancing, which would end its UDP sessions. So UDP gets a milder
        // verdict, provided that the VIP's owner can serve those clients.
        let verdict = if port.is_udp() {
            verdict_for_unrouted_pod(inputs, port)
        } else {
            Verdict::Fails(Fault::NoDefaultRoute)
        };

        for (address, backend) in inputs.backends(port) {
            let is_on_host = backend.node.as_deref() == Some(host);
            let has_other_fault = self.verdict(port, address).and_then(Verdict::failure).is_some();
            if is_on_host && !has_other_fault {
                let judgement = Judgement::new(backend, host, verdict.clone().into());
                let affects_clients = true;
                self.add(port, judgement, affects_clients);
                marked_pods.insert((port, address));
            }
        }
    }

    /// Keeps a frontend marked as "all backends refuse" if it was so in `previous`, and all backends with a verdict
    /// still refuse.
    ///
    /// A backend that has just joined the frontend has no verdict yet. Without this, it would lift the mark, and the
    /// refusing backends would get connections again.
    pub(super) fn keep_ports_where_all_refuse(mut self, inputs: &Inputs, previous: &Self) -> Self {
        for port in &previous.all_refusing_ports {
            let all_refuse = self
                .of(*port)
                .all(|(_backend, verdict)| *verdict == Verdict::Fails(Fault::Refused));
            // As when the mark was set, real clients must fail too, and excluding backends must be allowed.
            if all_refuse && self.failing_ports.contains_key(port) && inputs.may_exclude(*port) {
                self.all_refusing_ports.insert(*port);
            }
        }
        self
    }

    /// Returns the frontends where both a probe and real clients fail. The flag, `needs_trace`, is true if it takes a
    /// packet trace to see the fault.
    pub(crate) fn alarms(&self) -> impl Iterator<Item = (Port, bool)> {
        self.failing_ports.iter().map(|(port, needs_trace)| (*port, *needs_trace))
    }

    /// The frontends with a Pod whose node has no route to some clients, each with the name of that node.
    ///
    /// The node sends those clients' packets back to the VIP's owner, whose service proxy serves them.
    pub(crate) fn returned_to_proxy(&self) -> Vec<(Port, &str)> {
        let mut ports = Vec::new();
        for (port, judgements) in &self.ports {
            let returning = judgements.values().find(|judgement| {
                judgement.evidence.verdict == Verdict::NeedsProxy(Fault::NoDefaultRoute)
            });
            if let Some(judgement) = returning {
                ports.push((*port, judgement.host.as_str()));
            }
        }
        ports
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = Port> {
        self.ports.keys().copied()
    }

    pub(crate) fn of(&self, port: Port) -> impl Iterator<Item = (SocketAddr, &Verdict)> {
        self.judgements(port).map(|(address, judgement)| (*address, &judgement.evidence.verdict))
    }

    /// Returns the port's probed backends, each with its judgement: the probe's result, and its effect on balancing.
    fn judgements(&self, port: Port) -> impl Iterator<Item = (&SocketAddr, &Judgement)> {
        self.ports.get(&port).into_iter().flatten()
    }

    fn get(&self, port: Port, backend: SocketAddr) -> Option<&Judgement> {
        self.ports.get(&port)?.get(&backend)
    }

    pub(crate) fn verdict(&self, port: Port, backend: SocketAddr) -> Option<&Verdict> {
        self.get(port, backend).map(|judgement| &judgement.evidence.verdict)
    }

    pub(super) fn is_excluded(&self, (port, backend): Target) -> bool {
        self.get(port, backend).is_some_and(|judgement| judgement.effect == Effect::Excluded)
    }

    /// Whether a backend's failure changes where clients are sent.
    pub(super) fn has_effect(&self, (port, backend): Target) -> bool {
        let Some(judgement) = self.get(port, backend) else { return false };
        let affects_backend_selection = judgement.effect != Effect::None;
        let falls_back_to_proxy = matches!(judgement.evidence.verdict, Verdict::NeedsProxy(_));
        let is_on_faulty_node = self.faulty_nodes.contains_key(&judgement.host);
        affects_backend_selection || falls_back_to_proxy || is_on_faulty_node
    }

    /// Returns the frontends where real clients fail, and where a backend fails its probe that did not in `previous`.
    pub(super) fn ports_with_new_failure(&self, previous: &Self) -> Vec<Port> {
        let mut ports = Vec::new();
        for (port, _needs_trace) in self.alarms() {
            let mut backend_verdicts = self.of(port);
            let has_new_failure = backend_verdicts.any(|(backend, verdict)| {
                let old_failure = previous.verdict(port, backend).and_then(Verdict::failure);
                verdict.failure().is_some() && old_failure.is_none()
            });
            if has_new_failure {
                ports.push(port);
            }
        }
        ports
    }

    /// An opaque summary of everything in the verdicts that influences the plan. If two summaries are equal, there is
    /// no need to plan again.
    pub(super) fn effects_on_plan(&self) -> impl PartialEq + use<'_> {
        // Only the backends of frontends with failing clients matter.
        let mut backend_states = Vec::new();
        for port in self.failing_ports.keys() {
            for (address, judgement) in self.judgements(*port) {
                let verdict = &judgement.evidence.verdict;
                let needs_proxy = matches!(verdict, Verdict::NeedsProxy(_));
                backend_states.push((
                    port,
                    address,
                    judgement.effect,
                    verdict.failure(),
                    needs_proxy,
                ));
            }
        }
        // A node that cannot forward gives up its VIPs only if it has a working peer, so that flag counts too.
        (backend_states, &self.all_refusing_ports, &self.faulty_nodes, self.has_working_peer)
    }

    /// Returns the planned frontends as the probe results modify them: failing backends are excluded, and a frontend
    /// whose direct path a firewall blocks is left to the service proxy.
    pub(crate) fn apply(&self, inputs: &Inputs) -> Frontends {
        let mut frontends = inputs.frontends.clone();
        // Only the frontends where both a probe and real clients fail are modified. One that is already left
        // (`delegated`) to the service proxy stays as it is, because kube-vip does not pick its backends.
        for port in self.failing_ports.keys() {
            if let Some(planned) = inputs.frontends.get(&port.key())
                && planned.delegated.is_none()
                && let Some(frontend) = self.apply_to_frontend(inputs, *port, planned)
            {
                frontends.insert(port.key(), Arc::new(frontend));
            }
        }
        frontends
    }

    /// Applies the probe results (judgements) to one planned frontend. Returns `None` to keep it as planned.
    ///
    /// If a firewall requires it, the frontend is left to the service proxy. If all its backends refuse connections, it
    /// falls back on those that a health check has excluded. Otherwise its failing backends are excluded.
    fn apply_to_frontend(
        &self,
        inputs: &Inputs,
        port: Port,
        planned: &Frontend,
    ) -> Option<Frontend> {
        let judgements = self.ports.get(&port)?;
        if let Some(delegated) = delegate_for_firewall(inputs, port, planned, judgements) {
            return Some(delegated);
        }

        let all_backends = planned.served_by();
        let mut backends = all_backends.into_owned();
        let do_all_refuse = self.all_refusing_ports.contains(&port);
        let has_exclusions =
            judgements.values().any(|judgement| judgement.effect == Effect::Excluded);
        if do_all_refuse {
            self.switch_to_fallback_backends(inputs, port, &mut backends);
        } else if has_exclusions {
            for (address, backend) in &mut backends {
                backend.excluded |= self.is_excluded((port, *address));
            }
        } else {
            return None;
        }

        // The plan may have changed since the probes, so make sure that some backend remains that has a weight and is
        // reachable.
        let has_usable_backend = backends
            .values()
            .any(|backend| backend.share() > 0 && !matches!(backend.way, ForwardingPath::None(_)));
        if !has_usable_backend {
            return None;
        }

        // `backends` includes the Service's Pods, so their separate list is dropped. `delegated: None` means that
        // kube-vip balances the frontend itself.
        Some(Frontend { backends, pods: None, delegated: None, ..planned.clone() })
    }

    /// Swaps the excluded and the active `backends` of a frontend whose active ones all refuse connections.
    ///
    /// Every probed backend is excluded. The fallback backends are put back into use: they have failed a TCP health
    /// check, but may have recovered since.
    fn switch_to_fallback_backends(
        &self,
        inputs: &Inputs,
        port: Port,
        backends: &mut BTreeMap<SocketAddr, plan::Backend>,
    ) {
        let fallback_backends = inputs.fallback_backends(port);
        for (address, backend) in backends {
            let was_probed = self.verdict(port, *address).is_some();
            if was_probed {
                backend.excluded = true;
            } else if fallback_backends.contains(address) {
                backend.excluded = false;
            }
        }
    }

    /// Describes what the probes have found wrong with a backend, even if it is harmless to clients.
    pub(crate) fn finding(
        &self,
        inputs: &Inputs,
        port: Port,
        backend: SocketAddr,
    ) -> Option<Condition> {
        self.get(port, backend)?.finding(inputs.name(port), port)
    }

    /// Summarises the failing backends of a Service's `ports` in one status condition, which describes the most severe
    /// failure. Returns its reason code and its message, or `None` if no backend fails its clients.
    pub(crate) fn condition(
        &self,
        inputs: &Inputs,
        ports: impl Iterator<Item = Port>,
    ) -> Option<(&'static str, String)> {
        let mut failures = Vec::new();
        for port in ports {
            for (_, judgement) in self.judgements(port) {
                if judgement.fails_clients()
                    && let Some(finding) = judgement.finding(inputs.name(port), port)
                {
                    let needs_proxy = matches!(judgement.evidence.verdict, Verdict::NeedsProxy(_));
                    // With `NeedsProxy`, only the direct path fails, and clients get through by way of the service
                    // proxy. The finding is an error only if the proxy cannot reach the backend either.
                    let is_proxied = needs_proxy && finding.severity != Severity::Error;
                    failures.push((is_proxied, finding));
                }
            }
        }

        // A real failure takes precedence over a fallback to the service proxy. `Error` is the smallest severity.
        let (is_proxied, finding) = failures
            .into_iter()
            .min_by_key(|(is_proxied, finding)| (*is_proxied, finding.severity))?;
        let code = if is_proxied { Code::ProxyFallback } else { Code::ConnectionsFail };
        Some((code.name(), finding.summary()))
    }

    /// Returns these verdicts with all exclusions of backends cancelled. The probe results themselves stay.
    pub(super) fn without_exclusions(mut self) -> Self {
        self.all_refusing_ports.clear();
        for (_, judgement) in self.ports.values_mut().flatten() {
            judgement.effect = Effect::None;
        }
        self
    }
}

/// Replaces the verdict of each `unrouted` Pod, whose node has no route to some clients, unless the Pod is excluded
/// from new connections.
fn revise_verdicts_of_unrouted_pods(
    inputs: &Inputs,
    port: Port,
    judgements: &mut BTreeMap<SocketAddr, Judgement>,
    unrouted: &BTreeSet<Target>,
) {
    for (address, judgement) in judgements {
        let stays_in_use = judgement.effect != Effect::Excluded;
        if unrouted.contains(&(port, *address)) && stays_in_use {
            judgement.evidence.verdict = verdict_for_unrouted_pod(inputs, port);
        }
    }
}

/// The number of backends that refuse the probe's connection.
fn count_refusing(judgements: &BTreeMap<SocketAddr, Judgement>) -> usize {
    let verdicts = judgements.values().map(|judgement| &judgement.evidence.verdict);
    verdicts.filter(|verdict| **verdict == Verdict::Fails(Fault::Refused)).count()
}

/// Whether the owner of the port's VIP reports that it has a route to `client`.
fn owner_has_route(
    inputs: &Inputs,
    reports: &[(&str, &Report)],
    port: Port,
    client: IpAddr,
) -> bool {
    let owners_report = reports.iter().find(|(host, _)| *host == inputs.vip_owner_or_self(port));
    owners_report.is_some_and(|(_, report)| report.routed_clients.contains(&client))
}

/// Hands a frontend over to the service proxy (kube-proxy), if a firewall lets clients reach a local backend only that
/// way.
///
/// Returns a copy of `planned` that names the firewall rule as the cause, or `None` if there is no such backend.
fn delegate_for_firewall(
    inputs: &Inputs,
    port: Port,
    planned: &Frontend,
    judgements: &BTreeMap<SocketAddr, Judgement>,
) -> Option<Frontend> {
    for Judgement { backend, host, evidence, .. } in judgements.values() {
        if let Verdict::NeedsProxy(fault @ Fault::Firewall(_)) = &evidence.verdict
            && backend.route == Route::Local
        {
            let cause = fault.describe(inputs.name(port), port, backend, host).summary();
            return Some(Frontend {
                delegated: Some(cause.into()),
                ..with_proxy_as_only_backend(inputs, port, planned)
            });
        }
    }
    None
}

/// Returns a copy of the `planned` frontend that sends all new connections to this host's service proxy.
///
/// The real backends stay with weight 0. The proxy is represented by a local backend at the frontend's own address.
fn with_proxy_as_only_backend(inputs: &Inputs, port: Port, planned: &Frontend) -> Frontend {
    let all_backends = planned.served_by();
    let mut backends = all_backends.into_owned();
    for backend in backends.values_mut() {
        backend.weight = 0;
    }

    let weight = 1;
    let proxy = plan::Backend::new(Some(inputs.host().into()), weight, ForwardingPath::Here);
    backends.insert(port.address(), proxy);
    // `backends` includes the Service's Pods, so their separate list is dropped.
    Frontend { backends, pods: None, ..planned.clone() }
}

/// Returns the verdict on a Pod whose node has no route to some clients. The node sends those clients' packets back to
/// the VIP's owner, so the verdict depends on whether the owner can serve them.
fn verdict_for_unrouted_pod(inputs: &Inputs, port: Port) -> Verdict {
    // The owner's service proxy can serve those clients from any Pod.
    if inputs.service(port).is_some() && !inputs.has_local_policy(port) {
        return Verdict::NeedsProxy(Fault::NoDefaultRoute);
    }

    // Otherwise only a backend on the owner itself can serve them.
    let owner = Some(inputs.vip_owner_or_self(port));
    let owner_has_backend =
        inputs.backends(port).values().any(|backend| backend.node.as_deref() == owner);
    if owner_has_backend {
        // This Pod still serves the clients that its node can reach.
        Verdict::OnLinkOnly(Fault::NoDefaultRoute)
    } else {
        Verdict::Fails(Fault::NoDefaultRoute)
    }
}

//! The verdicts of all hosts, and their effect on the tables. No I/O: hosts with the same reports agree.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::judgement::{Effect, Judgement, compare, keep_sessions};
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
    alarms: BTreeMap<Port, bool>,
    /// The frontends whose backends all refuse, so that their [reserves](Inputs::reserves) take over.
    refusing: BTreeSet<Port>,
    /// The nodes that forward to no Pod.
    pub(crate) faulty_nodes: BTreeMap<String, Fault>,
    /// A peer has shown that it forwards.
    pub(crate) has_working_peer: bool,
    /// This host serves flows whose slots belong to a peer.
    pub(crate) has_returned_flows: bool,
}

impl Verdicts {
    /// Takes from each host's report what concerns the backends that it probes, and decides which are excluded.
    pub(super) fn merge<'a>(
        inputs: &Inputs,
        reports: impl Iterator<Item = (&'a str, &'a Report)>,
    ) -> Self {
        let reports: Vec<_> = reports.collect();
        let mut merged = Self::default();
        let mut backends = BackendCache::new();
        for &(host, report) in &reports {
            merged.add_report(inputs, host, report, &mut backends);
        }

        let unrouted = merged.add_unrouted_pods(inputs, &reports);
        merged.decide_effects(inputs, &unrouted, &mut backends);
        merged
    }

    /// Adds what `host` reports about itself, and about the backends that it is the one to probe.
    fn add_report(
        &mut self,
        inputs: &Inputs,
        host: &str,
        report: &Report,
        backends: &mut BackendCache,
    ) {
        if let Some(fault) = &report.fault {
            self.faulty_nodes.insert(host.to_owned(), fault.clone());
        }
        self.has_working_peer |= report.forwards && host != inputs.host();

        for ((port, address), evidence) in &report.verdicts {
            let of_port = backends.entry(*port).or_insert_with(|| inputs.backends(*port));
            if let Some(backend) = of_port.get(address)
                && inputs.prober(*port, backend) == host
            {
                let judgement = Judgement::new(*backend, host, evidence.clone());
                self.add(*port, judgement, report.alarms.contains(port));
            }
        }
    }

    /// Decides for each frontend which backends are excluded, and whether all refuse. `unrouted` are the Pods from
    /// [`Self::add_unrouted_pods`].
    fn decide_effects(
        &mut self,
        inputs: &Inputs,
        unrouted: &BTreeSet<Target>,
        backends: &mut BackendCache,
    ) {
        for (port, judgements) in &mut self.ports {
            let backend_count =
                backends.entry(*port).or_insert_with(|| inputs.backends(*port)).len();
            let may_exclude = self.alarms.contains_key(port) && inputs.may_exclude(*port);
            let max_exclusions = may_exclude.then_some(backend_count / 2);
            compare(judgements, max_exclusions);
            if inputs.has_sticky_pods(*port) {
                keep_sessions(judgements);
            }

            for (address, judgement) in judgements.iter_mut() {
                if unrouted.contains(&(*port, *address)) && judgement.effect != Effect::Excluded {
                    judgement.evidence.verdict = verdict_on_returned_flows(inputs, *port);
                }
            }

            let refusals = judgements
                .values()
                .filter(|judgement| judgement.evidence.verdict == Verdict::Fails(Fault::Refused));
            if may_exclude && refusals.count() == backend_count {
                self.refusing.insert(*port);
            }
        }
    }

    fn add(&mut self, port: Port, judgement: Judgement, affects_clients: bool) {
        if affects_clients && let Some(fault) = judgement.evidence.blocking_fault() {
            *self.alarms.entry(port).or_default() |= fault.needs_trace();
        }
        self.ports.entry(port).or_default().insert(judgement.backend.address, judgement);
    }

    /// Adds and returns the Pods with a client to which only the owner has a route.
    ///
    /// The owner serves such clients, but hides them or gets all their load. So the Pod is excluded if that is possible.
    fn add_unrouted_pods(
        &mut self,
        inputs: &Inputs,
        reports: &[(&str, &Report)],
    ) -> BTreeSet<Target> {
        let mut pods = BTreeSet::new();
        for &(host, report) in reports {
            for &(port, client) in &report.unrouted_clients {
                let of_owner = reports.iter().find(|(name, _)| *name == inputs.entry_host(port));
                let owner_has_route =
                    of_owner.is_some_and(|(_, report)| report.routed_clients.contains(&client));
                if !owner_has_route {
                    continue;
                }

                // An exclusion would end the Pod's UDP sessions.
                let verdict = if port.is_udp() {
                    verdict_on_returned_flows(inputs, port)
                } else {
                    Verdict::Fails(Fault::NoDefaultRoute)
                };

                for (address, backend) in inputs.backends(port) {
                    let has_other_fault =
                        self.verdict(port, address).and_then(Verdict::failure).is_some();
                    if backend.node.as_deref() == Some(host) && !has_other_fault {
                        let evidence = verdict.clone().into();
                        let affects_clients = true;
                        self.add(port, Judgement::new(backend, host, evidence), affects_clients);
                        pods.insert((port, address));
                    }
                }
                self.has_returned_flows |= inputs.entry_host(port) == inputs.host();
            }
        }
        pods
    }

    /// A backend that joins a refusing frontend has no verdict yet. The others must not return meanwhile.
    pub(super) fn following(mut self, inputs: &Inputs, previous: &Self) -> Self {
        for port in &previous.refusing {
            let all_refuse =
                self.of(*port).all(|(_, verdict)| *verdict == Verdict::Fails(Fault::Refused));
            if all_refuse && self.alarms.contains_key(port) && inputs.may_exclude(*port) {
                self.refusing.insert(*port);
            }
        }
        self
    }

    /// The frontends whose clients fail, each with whether the cause lies on the clients' path.
    pub(crate) fn alarms(&self) -> impl Iterator<Item = (Port, bool)> {
        self.alarms.iter().map(|(port, needs_trace)| (*port, *needs_trace))
    }

    /// The frontends whose Pod's node returns some clients to the owner's service proxy, each with that node.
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

    /// Whether a backend's failure changes the tables, or its node's readiness.
    pub(super) fn has_effect(&self, (port, backend): Target) -> bool {
        let Some(judgement) = self.get(port, backend) else { return false };
        judgement.effect != Effect::None
            || matches!(judgement.evidence.verdict, Verdict::NeedsProxy(_))
            || self.faulty_nodes.contains_key(&judgement.host)
    }

    /// The frontends with a backend that fails, and did not in `previous`.
    pub(super) fn newly_failing(&self, previous: &Self) -> Vec<Port> {
        let mut ports = Vec::new();
        for (port, _) in self.alarms() {
            let has_new_failure = self.of(port).any(|(backend, verdict)| {
                let old_failure = previous.verdict(port, backend).and_then(Verdict::failure);
                verdict.failure().is_some() && old_failure.is_none()
            });
            if has_new_failure {
                ports.push(port);
            }
        }
        ports
    }

    /// The part that can change the plan.
    pub(super) fn effects(&self) -> impl PartialEq + use<'_> {
        let mut alarms = Vec::new();
        for port in self.alarms.keys() {
            for (address, judgement) in self.judgements(*port) {
                let verdict = &judgement.evidence.verdict;
                let needs_proxy = matches!(verdict, Verdict::NeedsProxy(_));
                alarms.push((port, address, judgement.effect, verdict.failure(), needs_proxy));
            }
        }
        (alarms, &self.refusing, &self.faulty_nodes, self.has_working_peer)
    }

    /// The planned frontends, without failing backends and paths.
    pub(crate) fn apply(&self, inputs: &Inputs) -> Frontends {
        let mut frontends = inputs.frontends.clone();
        for port in self.alarms.keys() {
            if let Some(planned) = inputs.frontends.get(&port.key())
                && planned.delegated.is_none()
                && let Some(frontend) = self.exclude_faulty_backends(inputs, *port, planned)
            {
                frontends.insert(port.key(), Arc::new(frontend));
            }
        }
        frontends
    }

    /// The frontend as the verdicts change it, or `None` to keep the planned one.
    fn exclude_faulty_backends(
        &self,
        inputs: &Inputs,
        port: Port,
        planned: &Frontend,
    ) -> Option<Frontend> {
        let judgements = self.ports.get(&port)?;
        if let Some(delegated) = delegate_for_firewall(inputs, port, planned, judgements) {
            return Some(delegated);
        }

        let mut backends = planned.served_by().into_owned();
        if self.refusing.contains(&port) {
            // All backends refuse, so those that only a TCP check has kept out take their place.
            let reserves = inputs.reserves(port);
            for (address, backend) in &mut backends {
                if self.verdict(port, *address).is_some() {
                    backend.excluded = true;
                } else if reserves.contains(address) {
                    backend.excluded = false;
                }
            }
        } else if judgements.values().any(|judgement| judgement.effect == Effect::Excluded) {
            for (address, backend) in &mut backends {
                backend.excluded |= self.is_excluded((port, *address));
            }
        } else {
            return None;
        }

        // The plan may be newer than the verdicts.
        let has_usable_backend = backends
            .values()
            .any(|backend| backend.share() > 0 && !matches!(backend.way, ForwardingPath::None(_)));
        if !has_usable_backend {
            return None;
        }
        Some(Frontend { backends, pods: None, delegated: None, ..planned.clone() })
    }

    /// What the probes have found, however harmless.
    pub(crate) fn finding(
        &self,
        inputs: &Inputs,
        port: Port,
        backend: SocketAddr,
    ) -> Option<Condition> {
        self.get(port, backend)?.finding(inputs.name(port), port)
    }

    /// The reason and text of one condition for all ports of a Service.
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
                    let is_proxied = needs_proxy && finding.severity != Severity::Error;
                    failures.push((is_proxied, finding));
                }
            }
        }

        // A real failure takes precedence over a fallback to the service proxy.
        let (is_proxied, finding) = failures
            .into_iter()
            .min_by_key(|(is_proxied, finding)| (*is_proxied, finding.severity))?;
        let code = if is_proxied { Code::ProxyFallback } else { Code::ConnectionsFail };
        Some((code.name(), finding.summary()))
    }

    pub(super) fn without_exclusions(mut self) -> Self {
        self.refusing.clear();
        for (_, judgement) in self.ports.values_mut().flatten() {
            judgement.effect = Effect::None;
        }
        self
    }
}

/// The frontend left to the service proxy, if a firewall admits only the proxy's path to one of its local backends.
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
                ..with_proxy(inputs, port, planned)
            });
        }
    }
    None
}

/// The frontend with the service proxy as the only backend for new connections.
fn with_proxy(inputs: &Inputs, port: Port, planned: &Frontend) -> Frontend {
    let mut backends = planned.served_by().into_owned();
    for backend in backends.values_mut() {
        backend.weight = 0;
    }

    let proxy = plan::Backend::new(Some(inputs.host().into()), 1, ForwardingPath::Here);
    backends.insert(port.address(), proxy);
    Frontend { backends, pods: None, ..planned.clone() }
}

/// The verdict on a Pod whose node returns some clients to the owner.
fn verdict_on_returned_flows(inputs: &Inputs, port: Port) -> Verdict {
    if inputs.service(port).is_some() && !inputs.has_local_policy(port) {
        return Verdict::NeedsProxy(Fault::NoDefaultRoute);
    }

    let owner = Some(inputs.entry_host(port));
    if inputs.backends(port).values().any(|backend| backend.node.as_deref() == owner) {
        Verdict::OnLinkOnly(Fault::NoDefaultRoute)
    } else {
        Verdict::Fails(Fault::NoDefaultRoute)
    }
}

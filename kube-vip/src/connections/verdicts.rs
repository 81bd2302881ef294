//! The verdicts of all hosts, and their effect on the tables. No I/O: hosts with the same reports agree.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::counts::Streak;
use super::report::Report;
use super::{Backend, Fault, Frontends, Inputs, Port, Route, Verdict};
use crate::plan::{self, ForwardingPath, Frontend};
use crate::publish::diagnosis::{CONNECTIONS_FAIL, PROXY_FALLBACK};
use crate::publish::{Finding, Severity, Topic};

/// Fewer failed handshakes in a row are not worth a warning.
const MIN_STREAK: u64 = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdicts {
    ports: BTreeMap<Port, BTreeMap<SocketAddr, Judgement>>,
    alarms: BTreeSet<Port>,
    /// The nodes that forward to no Pod.
    pub(crate) faulty_nodes: BTreeMap<String, Fault>,
    /// A peer has shown that it forwards.
    pub(crate) has_working_peer: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Judgement {
    backend: Backend,
    host: String,
    verdict: Verdict,
    is_excluded: bool,
}

impl Verdicts {
    /// Takes from each host's report what concerns the backends that it probes.
    pub(super) fn merge<'a>(
        inputs: &Inputs,
        reports: impl Iterator<Item = (&'a str, &'a Report)>,
    ) -> Self {
        let (mut merged, mut backends) = (Self::default(), BTreeMap::new());
        for (host, report) in reports {
            merged.faulty_nodes.extend(report.fault.clone().map(|fault| (host.to_owned(), fault)));
            merged.has_working_peer |= report.forwards && host != inputs.host();
            for ((port, address), verdict) in &report.verdicts {
                let backend =
                    backends.entry(*port).or_insert_with(|| inputs.backends(*port)).get(address);
                let Some(&backend) = backend.filter(|it| inputs.prober(*port, it) == host) else {
                    continue;
                };
                if verdict.failure().is_some() && report.alarms.contains(port) {
                    merged.alarms.insert(*port);
                }
                let (host, verdict) = (host.to_owned(), verdict.clone());
                let judgement = Judgement { backend, host, verdict, is_excluded: false };
                merged.ports.entry(*port).or_default().insert(*address, judgement);
            }
        }
        for (port, judgements) in &mut merged.ports {
            if merged.alarms.contains(port) && inputs.may_exclude(*port) {
                exclude(judgements, backends[port].len() / 2);
            }
        }
        merged
    }

    /// The frontends whose clients fail, each with whether the cause lies on the clients' path.
    pub(crate) fn alarms(&self) -> impl Iterator<Item = (Port, bool)> {
        self.alarms.iter().map(|port| {
            (*port, self.of(*port).filter_map(|(_, it)| it.failure()).any(Fault::needs_trace))
        })
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = Port> {
        self.ports.keys().copied()
    }

    pub(crate) fn of(&self, port: Port) -> impl Iterator<Item = (SocketAddr, &Verdict)> {
        self.ports.get(&port).into_iter().flatten().map(|(address, it)| (*address, &it.verdict))
    }

    fn get(&self, port: Port, backend: SocketAddr) -> Option<&Judgement> {
        self.ports.get(&port)?.get(&backend)
    }

    pub(crate) fn verdict(&self, port: Port, backend: SocketAddr) -> Option<&Verdict> {
        self.get(port, backend).map(|judgement| &judgement.verdict)
    }

    /// The part that can change the plan.
    pub(super) fn effects(&self) -> impl PartialEq + use<'_> {
        let alarms = self.alarms.iter().map(|port| (port, self.ports.get(port)));
        (alarms.collect::<Vec<_>>(), &self.faulty_nodes, self.has_working_peer)
    }

    /// The planned frontends, without failing backends and paths.
    pub(crate) fn apply(&self, inputs: &Inputs) -> Frontends {
        let mut frontends = inputs.frontends.clone();
        for port in &self.alarms {
            let planned = inputs.frontends.get(&port.key()).filter(|it| it.delegated.is_none());
            if let Some(frontend) = planned.and_then(|it| self.avoid(inputs, *port, it)) {
                frontends.insert(port.key(), Arc::new(frontend));
            }
        }
        frontends
    }

    fn avoid(&self, inputs: &Inputs, port: Port, planned: &Frontend) -> Option<Frontend> {
        let judgements = self.ports.get(&port)?.values();
        let mut backends = planned.served_by().into_owned();
        let delegated = judgements.clone().find_map(|it| match &it.verdict {
            Verdict::NeedsProxy(fault) if it.backend.route == Route::Local => Some(
                fault.describe(inputs.name(port), port, &it.backend, &it.host).message().into(),
            ),
            _ => None,
        });
        if delegated.is_some() {
            backends.values_mut().for_each(|backend| backend.weight = 0);
            let proxy = plan::Backend::new(Some(inputs.host().into()), 1, ForwardingPath::Here);
            backends.insert(port.address(), proxy);
        } else {
            judgements.clone().find(|judgement| judgement.is_excluded)?;
            for (address, backend) in &mut backends {
                backend.excluded |= self.get(port, *address).is_some_and(|it| it.is_excluded);
            }
            // The plan may be newer than the verdicts.
            backends
                .values()
                .find(|it| it.share() > 0 && !matches!(it.way, ForwardingPath::None(_)))?;
        }
        Some(Frontend { backends, pods: None, delegated, ..planned.clone() })
    }

    /// What the probes have found, however harmless.
    pub(crate) fn finding(
        &self,
        inputs: &Inputs,
        port: Port,
        backend: SocketAddr,
    ) -> Option<Finding> {
        let Judgement { backend, host, verdict, is_excluded } = self.get(port, backend)?;
        let (fault, severity, effect) = match verdict {
            Verdict::Listens | Verdict::Works => return None,
            Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault @ Fault::Policy) => {
                (fault, Severity::Note, "")
            }
            Verdict::Restricted(fault) => (fault, Severity::Warning, ""),
            Verdict::NeedsProxy(fault) => {
                (fault, Severity::Warning, ", so they take the service proxy's path")
            }
            Verdict::Fails(fault @ Fault::NotForwarding(_)) => (fault, Severity::Error, ""),
            Verdict::Fails(fault) if *is_excluded => {
                (fault, Severity::Warning, ", so it gets no new connections")
            }
            Verdict::Fails(fault) => (fault, Severity::Error, ""),
        };
        let finding = fault.describe(inputs.name(port), port, backend, host);
        Some(Finding { severity, evidence: finding.evidence + effect, ..finding })
    }

    /// The reason and text of one condition for all ports of a Service.
    pub(crate) fn condition(
        &self,
        inputs: &Inputs,
        ports: impl Iterator<Item = Port>,
    ) -> Option<(&'static str, String)> {
        let all =
            ports.flat_map(|port| self.of(port).map(move |(backend, it)| (port, backend, it)));
        let failures = all.filter(|(.., verdict)| verdict.failure().is_some());
        let failures = failures.filter_map(|(port, backend, verdict)| {
            Some((matches!(verdict, Verdict::NeedsProxy(_)), self.finding(inputs, port, backend)?))
        });
        let (is_proxied, finding) =
            failures.min_by_key(|(is_proxied, it)| (*is_proxied, it.severity))?;
        Some((if is_proxied { PROXY_FALLBACK } else { CONNECTIONS_FAIL }, finding.message()))
    }

    /// What is wrong with a backend, given the handshakes that have failed on this host.
    pub(super) fn problem(
        &self,
        inputs: &Inputs,
        port: Port,
        backend: SocketAddr,
        streak: Option<Streak>,
    ) -> Option<Finding> {
        let finding = self.finding(inputs, port, backend);
        if finding.as_ref().is_some_and(|finding| finding.severity != Severity::Note) {
            return finding;
        }
        let (streak, name) = (streak?, inputs.name(port));
        if streak.unanswered >= MIN_STREAK {
            let is_explained = matches!(self.verdict(port, backend), Some(Verdict::OnLinkOnly(_)));
            let severity = if is_explained && !streak.is_flood() {
                Severity::Error
            } else {
                Severity::Warning
            };
            let finding = finding.unwrap_or_else(|| {
                Topic::Backend.warning(
                    format!("recent connections to {backend} of {name} got no answer"),
                    "check firewalls and the route back to the clients, which `kube-vip capture` shows",
                )
            });
            return Some(Finding { severity, ..finding });
        }
        (streak.incomplete >= MIN_STREAK).then(|| {
            Topic::Backend.warning(
                format!("{backend} of {name} has answered recent connections, but no client has completed one"),
                "normal for a scan or a SYN flood, otherwise let the network pass this host's packets from the VIP",
            )
        })
    }
}

/// Excludes up to `limit` backends for which another one has passed the same probe.
fn exclude(judgements: &mut BTreeMap<SocketAddr, Judgement>, limit: usize) {
    let verdicts = || judgements.values().map(|judgement| &judgement.verdict);
    let has_listener = verdicts().any(|verdict| !matches!(verdict, Verdict::Fails(_)));
    let has_path = verdicts()
        .any(|it| matches!(it, Verdict::Works | Verdict::OnLinkOnly(_) | Verdict::NeedsProxy(_)));
    let avoidable = judgements.values_mut().filter(|judgement| match &judgement.verdict {
        Verdict::Fails(fault) if fault.needs_trace() => has_path,
        Verdict::Fails(_) => has_listener,
        _ => false,
    });
    avoidable.take(limit).for_each(|judgement| judgement.is_excluded = true);
}

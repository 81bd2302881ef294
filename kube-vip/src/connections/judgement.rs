//! Compares the evidence about the backends of one frontend. No I/O.
//!
//! A policy, a scan or a flood hits all backends alike. What hits only some of them is a fault.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::report::{Amount, Evidence, Traffic};
use super::{Backend, Fault, Port, Verdict};
use crate::status::condition::announce_only_command;
use crate::status::{Code, Condition, Severity};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Judgement {
    pub(super) backend: Backend,
    pub(super) host: String,
    pub(super) evidence: Evidence,
    /// Another backend passes the probe that this one fails, or else serves the clients that this one does not.
    another_does_better: bool,
    pub(super) effect: Effect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    Excluded,
    /// It would be excluded, if half of the backends were not already.
    ExclusionLimitReached,
    /// Its node uses the service proxy, but the other nodes' proxies do not reach it.
    UnreachableByProxies,
}

/// What at least one backend of a frontend achieves.
#[derive(Clone, Copy, Default)]
struct BestResults {
    any_listens: bool,
    any_passes_trace: bool,
    any_admits_all_clients: bool,
    any_serves_clients: bool,
}

impl BestResults {
    /// Merges one backend's `evidence` into these flags, which record the checks that at least one backend of the
    /// frontend passes.
    fn add(&mut self, evidence: &Evidence) {
        // Every verdict but `Fails` implies that the backend accepts connections from its own host.
        let listens = !matches!(evidence.verdict, Verdict::Fails(_));
        // With these verdicts, at least one traced test packet has reached the backend.
        let passes_trace = matches!(
            evidence.verdict,
            Verdict::Works
                | Verdict::OnLinkOnly(_)
                | Verdict::AllowList(_)
                | Verdict::NeedsProxy(_)
        );
        // `AllowList` does not count as better. It only means that the backend happens to have had a client that the
        // firewall admits.
        let admits_all_clients =
            evidence.verdict == Verdict::Works && !evidence.are_clients_turned_away();
        let serves_clients = evidence.traffic == Some(Traffic::Accepted);

        self.any_listens |= listens;
        self.any_passes_trace |= passes_trace;
        self.any_admits_all_clients |= admits_all_clients;
        self.any_serves_clients |= serves_clients;
    }

    /// Whether some backend of the frontend passes the test at which a backend with this `verdict` has failed.
    fn any_backend_does_better_than(self, verdict: &Verdict) -> bool {
        match verdict {
            // It has failed the netfilter trace of a test packet, or else the connection from its own host.
            Verdict::Fails(fault) if fault.needs_trace() => self.any_passes_trace,
            Verdict::Fails(_) => self.any_listens,
            // It is unreachable for clients behind a router, or filtered in a way that may be deliberate.
            Verdict::OnLinkOnly(_) | Verdict::Restricted(_) => self.any_admits_all_clients,
            // No probe has failed outright, so compare whether real clients complete their handshakes.
            _ => self.any_serves_clients,
        }
    }
}

/// Compares the backends of one frontend, revises each verdict accordingly, and decides its effect.
///
/// A failing backend is excluded only if another one does better. `max_exclusions` limits their number, not counting
/// those that refuse connections, and is `None` if exclusion is not allowed at all.
pub(super) fn compare_and_exclude(
    judgements: &mut BTreeMap<SocketAddr, Judgement>,
    max_exclusions: Option<usize>,
) {
    let mut best_results = BestResults::default();
    for judgement in judgements.values() {
        best_results.add(&judgement.evidence);
    }
    let unreachable_pods = pods_unreachable_by_proxies(judgements);

    let mut remaining_exclusions = max_exclusions;
    for (address, judgement) in judgements {
        let another_does_better =
            best_results.any_backend_does_better_than(&judgement.evidence.verdict);
        let unreachable_from = unreachable_pods.get(address);

        judgement.another_does_better = another_does_better;
        judgement.evidence.verdict =
            revised_verdict(&judgement.evidence, another_does_better, unreachable_from);
        judgement.effect = match &judgement.evidence.verdict {
            // Clients can reach the backend only through a service proxy, and some node's proxy cannot reach it either.
            Verdict::NeedsProxy(_) if unreachable_from.is_some() => Effect::UnreachableByProxies,
            Verdict::Fails(fault) if another_does_better => {
                exclude_within_limit(fault, &mut remaining_exclusions)
            }
            _ => Effect::None,
        };
    }
}

/// Returns the Pods from which some node's service proxy gets no answer, each with the name of one such node.
fn pods_unreachable_by_proxies(
    judgements: &BTreeMap<SocketAddr, Judgement>,
) -> BTreeMap<SocketAddr, String> {
    let mut nodes_by_pod = BTreeMap::new();
    for judgement in judgements.values() {
        for pod in &judgement.evidence.unreachable {
            nodes_by_pod.insert(*pod, judgement.host.clone());
        }
    }
    nodes_by_pod
}

/// Decides whether a backend with this `fault` is excluded from new connections, and deducts that from the `remaining`
/// exclusions. With `None`, nothing may be excluded.
fn exclude_within_limit(fault: &Fault, remaining: &mut Option<usize>) -> Effect {
    let Some(remaining) = remaining else { return Effect::None };

    // The limit keeps an overload from excluding one backend after another. A refusal is exempt from it, because an
    // overloaded server does not close its port.
    if *fault == Fault::Refused {
        return Effect::Excluded;
    }
    if *remaining == 0 {
        return Effect::ExclusionLimitReached;
    }
    *remaining -= 1;
    Effect::Excluded
}

/// Corrects the verdict of a backend's probe by what real clients and other nodes have seen. A probe alone cannot tell
/// a fault from a deliberate restriction, such as a NetworkPolicy.
///
/// `another_does_better` means that another backend passes the test that this one fails. `unreachable_from` is a node
/// whose service proxy gets no answer from this backend.
fn revised_verdict(
    evidence: &Evidence,
    another_does_better: bool,
    unreachable_from: Option<&String>,
) -> Verdict {
    let fails_unlike_others = another_does_better && evidence.are_clients_turned_away();
    let has_real_clients =
        matches!(evidence.traffic, Some(Traffic::Unanswered { has_real_clients: true, .. }));

    match (evidence.verdict.clone(), unreachable_from) {
        // The probe was stopped, perhaps on purpose. But a deliberate restriction would affect all backends alike, so
        // this is a fault.
        (Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault), _) if fails_unlike_others => {
            Verdict::Fails(fault)
        }
        // Only clients on the local link get through, and real ones fail. A firewall may intend that, but any other
        // cause is a fault.
        (Verdict::OnLinkOnly(fault), _)
            if has_real_clients && !matches!(fault, Fault::Firewall(_)) =>
        {
            Verdict::Fails(fault)
        }
        // A firewall has stopped the probe. That is a fault if it also blocks another node's service proxy. Otherwise
        // all that is known is that the backend listens.
        (Verdict::MayBlockProxy(fault), Some(_blocked_node)) => Verdict::Fails(fault),
        (Verdict::MayBlockProxy(_), None) => Verdict::Listens,
        // The backend passes its own host's probes, but does not answer another node.
        (Verdict::Listens | Verdict::Works, Some(host)) => {
            Verdict::Restricted(Fault::UnreachableFrom(host.clone()))
        }
        (verdict, _) => verdict,
    }
}

/// Cancels the exclusion of Pods that refuse or ignore the probe. This is for Services with session affinity, where an
/// exclusion would end the sessions of all the Pod's clients.
///
/// Such a Pod may only be reloading, or may have a rate limit or an allow list that stops the probe too.
pub(super) fn keep_pods_with_sessions(judgements: &mut BTreeMap<SocketAddr, Judgement>) {
    for judgement in judgements.values_mut() {
        if matches!(judgement.evidence.verdict, Verdict::Fails(Fault::Refused | Fault::Silent)) {
            judgement.effect = Effect::None;
        }
    }
}

impl Judgement {
    pub(super) fn new(backend: Backend, host: &str, evidence: Evidence) -> Self {
        Self {
            backend,
            host: host.to_owned(),
            evidence,
            another_does_better: false,
            effect: Effect::None,
        }
    }

    /// Whether the backend fails its clients.
    ///
    /// That is so if its probe has failed. For a Pod, it is also so if something that may be deliberate, such as a
    /// NetworkPolicy, stops the probe, and real clients are refused or get no answer.
    pub(super) fn fails_clients(&self) -> bool {
        let Evidence { verdict, traffic, .. } = &self.evidence;
        let do_real_clients_fail = matches!(
            traffic,
            Some(Traffic::Refused | Traffic::Unanswered { has_real_clients: true, .. })
        );
        let is_restricted_pod = self.backend.is_pod && matches!(verdict, Verdict::Restricted(_));
        verdict.failure().is_some() || (is_restricted_pod && do_real_clients_fail)
    }

    /// Describes what is wrong with this backend of the frontend `name`: the fault that its probe has found, or else
    /// its clients' failing handshakes. Returns `None` if nothing is wrong.
    pub(super) fn finding(&self, name: &str, port: Port) -> Option<Condition> {
        let Some((fault, severity, consequence)) = self.fault_with_severity() else {
            return self.handshake_finding(name);
        };
        // Failing handshakes matter more than a harmless fault.
        let is_harmless = severity == Severity::Note;
        if is_harmless && let Some(finding) = self.handshake_finding(name) {
            return Some(finding);
        }

        let mut finding = fault.describe(name, port, &self.backend, &self.host);
        finding.message += consequence;

        // The usual remedy blames the Service's `targetPort`. That cannot be the cause if another Pod listens there.
        let is_refusing_pod = *fault == Fault::Refused && self.backend.is_pod;
        let another_pod_listens = self.another_does_better;
        if is_refusing_pod && another_pod_listens {
            finding.remedy = String::from(
                "other Pods listen there: read this one's log, and add a readiness probe",
            );
        }
        Some(finding.with_severity(severity))
    }

    /// Describes the failed handshakes of the backend's real clients, if there is anything to report. `name` is that of
    /// its frontend.
    fn handshake_finding(&self, name: &str) -> Option<Condition> {
        traffic_finding(
            name,
            self.backend.address,
            self.evidence.traffic?,
            self.another_does_better,
        )
    }

    /// Returns the fault to report, its severity, and a clause about its consequence. Returns `None` if the verdict is
    /// nothing to report.
    ///
    /// The caller appends the clause to the message that describes the fault.
    fn fault_with_severity(&self) -> Option<(&Fault, Severity, &'static str)> {
        let are_clients_turned_away = self.evidence.are_clients_turned_away();
        // No real client is turned away, and no other backend of the frontend does better.
        let is_harmless = !self.another_does_better && !are_clients_turned_away;

        let rated = match &self.evidence.verdict {
            // The probes have found no fault. `MayBlockProxy` is a mere suspicion, which no other node has confirmed.
            Verdict::Listens | Verdict::Works | Verdict::MayBlockProxy(_) => return None,

            // An allow list is worth a warning only while it turns clients away.
            Verdict::AllowList(fault) if are_clients_turned_away => {
                (fault, Severity::Warning, ", except from the clients that it lists")
            }
            Verdict::AllowList(_) => return None,

            // The next three arms are for obstacles that may be deliberate, which are at most a warning. A harmless one
            // is a mere note if it stops only clients behind a router, or is probably a NetworkPolicy.
            Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault @ Fault::Policy)
                if is_harmless =>
            {
                (fault, Severity::Note, "")
            }
            Verdict::Restricted(fault @ Fault::Firewall(_)) => {
                (fault, Severity::Warning, ", unless another rule admits the client")
            }
            Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault) => {
                (fault, Severity::Warning, "")
            }

            // Clients can bypass the fault by way of the service proxy, provided that the proxy reaches the backend.
            Verdict::NeedsProxy(fault) if self.effect == Effect::UnreachableByProxies => {
                (fault, Severity::Error, ", also from other nodes' service proxies")
            }
            Verdict::NeedsProxy(fault) => {
                (fault, Severity::Warning, ", so they take the service proxy's path")
            }

            Verdict::Fails(fault) => {
                let (severity, consequence) = self.severity_and_consequence(fault);
                (fault, severity, consequence)
            }
        };
        Some(rated)
    }

    /// Returns the severity of a `fault` that stops all of the backend's clients, and a clause to append to its
    /// message. It is an error, unless the backend is excluded from new connections.
    fn severity_and_consequence(&self, fault: &Fault) -> (Severity, &'static str) {
        // The Pod's node reports this fault too. Nothing is appended, so that both messages are the same.
        if matches!(fault, Fault::NotForwarding(_)) && self.backend.is_pod {
            return (Severity::Error, "");
        }

        match self.effect {
            Effect::Excluded => (Severity::Warning, ", so it gets no new connections"),
            // At most half of a frontend's backends may be excluded. That limit is reached, so this one stays in use.
            Effect::ExclusionLimitReached => {
                (Severity::Error, ", and no more than half are excluded")
            }
            // The backend is not excluded.
            Effect::None | Effect::UnreachableByProxies => (Severity::Error, ""),
        }
    }
}

/// Describes the unanswered or incomplete handshakes of a `backend` of the frontend `name`, for when no probe explains
/// them. Returns `None` for any other outcome.
///
/// `another_does_better` means that another backend has no failed handshakes. Many failures are then an error.
pub(super) fn traffic_finding(
    name: &str,
    backend: SocketAddr,
    traffic: Traffic,
    another_does_better: bool,
) -> Option<Condition> {
    let (failure_amount, message, remedy) = match traffic {
        Traffic::Accepted | Traffic::Refused => return None,
        // `kube-vip capture` shows the clients' addresses, whose route the operator should check.
        Traffic::Unanswered { amount: failure_amount, .. } => (
            failure_amount,
            format!("recent connections to {backend} of {name} got no answer"),
            "on its host, check the firewall and the gateway back to the clients, whom `kube-vip capture` shows",
        ),
        Traffic::Incomplete(failure_amount) => (
            failure_amount,
            format!(
                "{backend} of {name} has answered recent connections, but no client has completed one"
            ),
            "unless this is a scan or a SYN flood, give its host a route to the clients, and let switches and stateful firewalls pass its replies",
        ),
    };

    // Only a Kubernetes Service has a name of the form `namespace/name`, and can fall back on kube-proxy. Its replies
    // then return through the node that owns the VIP.
    let mut remedy = remedy.to_owned();
    if matches!(traffic, Traffic::Incomplete(_))
        && let Some((namespace, service_name)) = name.split_once('/')
    {
        remedy += ". Or let kube-proxy reply through the owner: ";
        remedy += &announce_only_command(namespace, service_name);
    }

    let is_error = another_does_better && failure_amount != Amount::Few;
    Some(Code::HandshakesFail.condition(backend, message, remedy).error_if(is_error))
}

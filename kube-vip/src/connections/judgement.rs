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
    OverLimit,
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
        self.any_listens |= !matches!(evidence.verdict, Verdict::Fails(_));
        self.any_passes_trace |= matches!(
            evidence.verdict,
            Verdict::Works
                | Verdict::OnLinkOnly(_)
                | Verdict::AllowList(_)
                | Verdict::NeedsProxy(_)
        );

        // A backend behind a firewall's allow list does not count here. Otherwise it would look better than one behind
        // the same list that merely has had no admitted client yet.
        self.any_admits_all_clients |=
            evidence.verdict == Verdict::Works && !evidence.rejects_clients();
        self.any_serves_clients |= evidence.traffic == Some(Traffic::Accepted);
    }

    /// Whether some backend passes the test that a backend with this `verdict` fails.
    ///
    /// For any other verdict, the test is whether real clients complete their handshakes.
    fn are_better_than(self, verdict: &Verdict) -> bool {
        match verdict {
            Verdict::Fails(fault) if fault.needs_trace() => self.any_passes_trace,
            Verdict::Fails(_) => self.any_listens,
            Verdict::OnLinkOnly(_) | Verdict::Restricted(_) => self.any_admits_all_clients,
            _ => self.any_serves_clients,
        }
    }
}

/// Compares the backends of one frontend, revises each verdict accordingly, and decides its effect.
///
/// A failing backend is excluded only if another one does better. `max_exclusions` limits their number, not counting
/// those that refuse connections. It is `None` if exclusion is not allowed at all.
pub(super) fn compare_and_exclude(
    all: &mut BTreeMap<SocketAddr, Judgement>,
    mut max_exclusions: Option<usize>,
) {
    let mut best = BestResults::default();
    // For each Pod, a node whose service proxy gets no answer from it.
    let mut unreachable_from = BTreeMap::new();
    for Judgement { host, evidence, .. } in all.values() {
        best.add(evidence);
        for pod in &evidence.unreachable {
            unreachable_from.insert(*pod, host.clone());
        }
    }

    for (address, Judgement { evidence, another_does_better, effect, .. }) in all {
        *another_does_better = best.are_better_than(&evidence.verdict);
        evidence.verdict =
            revised_verdict(evidence, *another_does_better, unreachable_from.get(address));
        *effect = match &evidence.verdict {
            Verdict::NeedsProxy(_) if unreachable_from.contains_key(address) => {
                Effect::UnreachableByProxies
            }
            Verdict::Fails(fault) if *another_does_better => {
                exclude_within_limit(fault, &mut max_exclusions)
            }
            _ => Effect::None,
        };
    }
}

/// Excludes a failing backend if the `remaining` number of exclusions allows that, and counts it.
fn exclude_within_limit(fault: &Fault, remaining: &mut Option<usize>) -> Effect {
    let Some(remaining) = remaining else { return Effect::None };

    // The limit protects against overload, but an overloaded server does not close its port.
    if *fault == Fault::Refused {
        return Effect::Excluded;
    }
    if *remaining == 0 {
        return Effect::OverLimit;
    }
    *remaining -= 1;
    Effect::Excluded
}

/// Corrects the verdict of a backend's probe by what real clients and other nodes have seen.
///
/// A probe alone cannot tell a fault from a deliberate restriction, such as a NetworkPolicy. `Fails` is a certain
/// fault. `Restricted`, `OnLinkOnly` (only clients on the local link get through) and `MayBlockProxy` are uncertain.
///
/// `another_does_better` means that another backend passes the test that this one fails. `unreachable_from` is a node
/// whose service proxy gets no answer from this backend.
fn revised_verdict(
    evidence: &Evidence,
    another_does_better: bool,
    unreachable_from: Option<&String>,
) -> Verdict {
    let fails_unlike_others = another_does_better && evidence.rejects_clients();
    let has_real_clients =
        matches!(evidence.traffic, Some(Traffic::Unanswered { has_real_clients: true, .. }));

    match (evidence.verdict.clone(), unreachable_from) {
        // A deliberate restriction would affect all backends alike, so this is a fault.
        (Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault), _) if fails_unlike_others => {
            Verdict::Fails(fault)
        }
        // Clients behind a router fail. A firewall may intend that, but any other cause is a fault.
        (Verdict::OnLinkOnly(fault), _)
            if has_real_clients && !matches!(fault, Fault::Firewall(_)) =>
        {
            Verdict::Fails(fault)
        }
        // A firewall has stopped the probe. That matters only if it stops another node's service proxy too.
        (Verdict::MayBlockProxy(fault), Some(_)) => Verdict::Fails(fault),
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
pub(super) fn keep_pods_with_sessions(all: &mut BTreeMap<SocketAddr, Judgement>) {
    for judgement in all.values_mut() {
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

    /// Describes what is wrong with the backend of the frontend `name`; `None` if nothing is.
    ///
    /// The severity ranges from a note, for a harmless fault, to an error if clients fail.
    pub(super) fn finding(&self, name: &str, port: Port) -> Option<Condition> {
        let Some((fault, severity, consequence)) = self.fault_with_severity() else {
            return self.handshake_finding(name);
        };
        // Failing handshakes matter more than a harmless fault.
        if severity == Severity::Note
            && let Some(finding) = self.handshake_finding(name)
        {
            return Some(finding);
        }

        let mut finding = fault.describe(name, port, &self.backend, &self.host);
        if *fault == Fault::Refused && self.backend.is_pod && self.another_does_better {
            finding.remedy = String::from(
                "other Pods listen there: read this one's log, and add a readiness probe",
            );
        }
        finding.message += consequence;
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

    /// The fault to report, its severity, and a clause about its consequence that is appended to the fault's message.
    /// Returns `None` if the verdict is nothing to report.
    fn fault_with_severity(&self) -> Option<(&Fault, Severity, &'static str)> {
        let rejects_clients = self.evidence.rejects_clients();
        let is_harmless = !self.another_does_better && !rejects_clients;

        let rated = match &self.evidence.verdict {
            Verdict::Listens | Verdict::Works | Verdict::MayBlockProxy(_) => return None,

            // An allow list is worth a warning only while it turns clients away.
            Verdict::AllowList(fault) if rejects_clients => {
                (fault, Severity::Warning, ", except from the clients that it lists")
            }
            Verdict::AllowList(_) => return None,

            // These obstacles may be deliberate, so they are at most a warning.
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

            // The service proxy works around the fault, provided that it reaches the backend.
            Verdict::NeedsProxy(fault) if self.effect == Effect::UnreachableByProxies => {
                (fault, Severity::Error, ", also from other nodes' service proxies")
            }
            Verdict::NeedsProxy(fault) => {
                (fault, Severity::Warning, ", so they take the service proxy's path")
            }

            // Nothing is appended here, so that the text equals that of the node's own finding.
            Verdict::Fails(fault @ Fault::NotForwarding(_)) if self.backend.is_pod => {
                (fault, Severity::Error, "")
            }
            // A failure is an error, unless an exclusion keeps the clients away from it.
            Verdict::Fails(fault) => match self.effect {
                Effect::Excluded => (fault, Severity::Warning, ", so it gets no new connections"),
                Effect::OverLimit => {
                    (fault, Severity::Error, ", and no more than half are excluded")
                }
                Effect::None | Effect::UnreachableByProxies => (fault, Severity::Error, ""),
            },
        };
        Some(rated)
    }
}

/// Describes failing handshakes that no probe explains.
///
/// `another_does_better` means that another backend completes all of its handshakes.
pub(super) fn traffic_finding(
    name: &str,
    backend: SocketAddr,
    traffic: Traffic,
    another_does_better: bool,
) -> Option<Condition> {
    let (amount, message, remedy) = match traffic {
        Traffic::Accepted | Traffic::Refused => return None,
        Traffic::Unanswered { amount, .. } => (
            amount,
            format!("recent connections to {backend} of {name} got no answer"),
            "on its host, check the firewall and the gateway back to the clients, whom `kube-vip capture` shows",
        ),
        Traffic::Incomplete(amount) => (
            amount,
            format!(
                "{backend} of {name} has answered recent connections, but no client has completed one"
            ),
            "unless this is a scan or a SYN flood, give its host a route to the clients, and let switches and stateful firewalls pass its replies",
        ),
    };

    let mut remedy = remedy.to_owned();
    if matches!(traffic, Traffic::Incomplete(_))
        && let Some((namespace, name)) = name.split_once('/')
    {
        remedy += ". Or let kube-proxy reply through the owner: ";
        remedy += &announce_only_command(namespace, name);
    }

    let is_error = another_does_better && amount != Amount::Few;
    Some(Code::HandshakesFail.condition(backend, message, remedy).error_if(is_error))
}

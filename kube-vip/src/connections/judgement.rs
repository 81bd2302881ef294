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
    stands_out: bool,
    pub(super) effect: Effect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    Excluded,
    /// It would be excluded, if half of the backends were not already.
    OverLimit,
    /// Its node uses the service proxy, but the other nodes' proxies do not reach it.
    CutOff,
}

/// What at least one backend of a frontend achieves.
#[derive(Clone, Copy, Default)]
struct Baseline {
    has_listener: bool,
    has_path: bool,
    has_open_path: bool,
    has_clients: bool,
}

impl Baseline {
    fn add(&mut self, evidence: &Evidence) {
        self.has_listener |= !matches!(evidence.verdict, Verdict::Fails(_));
        self.has_path |= matches!(
            evidence.verdict,
            Verdict::Works
                | Verdict::OnLinkOnly(_)
                | Verdict::AllowList(_)
                | Verdict::NeedsProxy(_)
        );
        // A node behind the same allow list differs only in having had an admitted client.
        self.has_open_path |= evidence.verdict == Verdict::Works && !evidence.rejects_clients();
        self.has_clients |= evidence.traffic == Some(Traffic::Accepted);
    }

    /// See [`Judgement::stands_out`].
    fn stands_out(self, verdict: &Verdict) -> bool {
        match verdict {
            Verdict::Fails(fault) if fault.needs_trace() => self.has_path,
            Verdict::Fails(_) => self.has_listener,
            Verdict::OnLinkOnly(_) | Verdict::Restricted(_) => self.has_open_path,
            _ => self.has_clients,
        }
    }
}

/// Revises each verdict in the light of the others, and excludes the refusing backends and up to `limit` others.
/// Without a limit, none is excluded.
pub(super) fn compare(all: &mut BTreeMap<SocketAddr, Judgement>, mut limit: Option<usize>) {
    let mut baseline = Baseline::default();
    let mut unreachable = BTreeMap::new();
    for Judgement { host, evidence, .. } in all.values() {
        baseline.add(evidence);
        for pod in &evidence.unreachable {
            unreachable.insert(*pod, host.clone());
        }
    }

    for (address, Judgement { evidence, stands_out, effect, .. }) in all {
        *stands_out = baseline.stands_out(&evidence.verdict);
        evidence.verdict = revised_verdict(evidence, *stands_out, unreachable.get(address));
        *effect = match &evidence.verdict {
            Verdict::NeedsProxy(_) if unreachable.contains_key(address) => Effect::CutOff,
            Verdict::Fails(fault) if *stands_out => take_exclusion(fault, &mut limit),
            _ => Effect::None,
        };
    }
}

/// Excludes a failing backend if the `remaining` number of exclusions allows that, and counts it.
fn take_exclusion(fault: &Fault, remaining: &mut Option<usize>) -> Effect {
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

/// Corrects a probe's verdict by what clients and other nodes have seen.
///
/// `stands_out`: another backend does better.
/// `unreachable_from` is a node whose service proxy gets no answer from the backend.
fn revised_verdict(
    evidence: &Evidence,
    stands_out: bool,
    unreachable_from: Option<&String>,
) -> Verdict {
    let fails_unlike_others = stands_out && evidence.rejects_clients();
    let has_real_clients =
        matches!(evidence.traffic, Some(Traffic::Unanswered { has_real_clients: true, .. }));

    match (evidence.verdict.clone(), unreachable_from) {
        (Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault), _) if fails_unlike_others => {
            Verdict::Fails(fault)
        }
        // Unlike a firewall, a broken route is not meant to keep anyone out.
        (Verdict::OnLinkOnly(fault), _)
            if has_real_clients && !matches!(fault, Fault::Firewall(_)) =>
        {
            Verdict::Fails(fault)
        }
        (Verdict::MayBlockProxy(fault), Some(_)) => Verdict::Fails(fault),
        (Verdict::MayBlockProxy(_), None) => Verdict::Listens,
        (Verdict::Listens | Verdict::Works, Some(host)) => {
            Verdict::Restricted(Fault::UnreachableFrom(host.clone()))
        }
        (verdict, _) => verdict,
    }
}

/// Withdraws the exclusion of Pods that turn connections away themselves, which would cost all their clients a session.
///
/// Such a Pod may be reloading, or may have a rate limit or an allow list that stops the probe too.
pub(super) fn keep_sessions(all: &mut BTreeMap<SocketAddr, Judgement>) {
    for judgement in all.values_mut() {
        if matches!(judgement.evidence.verdict, Verdict::Fails(Fault::Refused | Fault::Silent)) {
            judgement.effect = Effect::None;
        }
    }
}

impl Judgement {
    pub(super) fn new(backend: Backend, host: &str, evidence: Evidence) -> Self {
        Self { backend, host: host.to_owned(), evidence, stands_out: false, effect: Effect::None }
    }

    /// Whether the backend fails, or is a Pod that answers its node but no real client.
    pub(super) fn fails_clients(&self) -> bool {
        let Evidence { verdict, traffic, .. } = &self.evidence;
        let has_real_clients = matches!(
            traffic,
            Some(Traffic::Refused | Traffic::Unanswered { has_real_clients: true, .. })
        );
        let is_restricted = self.backend.is_pod && matches!(verdict, Verdict::Restricted(_));
        verdict.failure().is_some() || is_restricted && has_real_clients
    }

    /// What has been found, however harmless. It is an error if clients fail.
    pub(super) fn finding(&self, name: &str, port: Port) -> Option<Condition> {
        let Some((fault, severity, consequence)) = self.rated_fault() else {
            return self.handshake_finding(name);
        };
        // Failing handshakes matter more than a harmless fault.
        if severity == Severity::Note
            && let Some(finding) = self.handshake_finding(name)
        {
            return Some(finding);
        }

        let mut finding = fault.describe(name, port, &self.backend, &self.host);
        if *fault == Fault::Refused && self.backend.is_pod && self.stands_out {
            "other Pods listen there: read this one's log, and add a readiness probe"
                .clone_into(&mut finding.remedy);
        }
        finding.message += consequence;
        Some(finding.with_severity(severity))
    }

    fn handshake_finding(&self, name: &str) -> Option<Condition> {
        traffic_finding(name, self.backend.address, self.evidence.traffic?, self.stands_out)
    }

    /// The fault to report, its severity, and its consequence as the end of a sentence.
    fn rated_fault(&self) -> Option<(&Fault, Severity, &'static str)> {
        let rejects_clients = self.evidence.rejects_clients();
        let is_harmless = !self.stands_out && !rejects_clients;

        let rated = match (&self.evidence.verdict, self.effect) {
            (Verdict::AllowList(fault), _) if rejects_clients => {
                (fault, Severity::Warning, ", except from the clients that it lists")
            }
            (
                Verdict::Listens
                | Verdict::Works
                | Verdict::AllowList(_)
                | Verdict::MayBlockProxy(_),
                _,
            ) => return None,
            (Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault @ Fault::Policy), _)
                if is_harmless =>
            {
                (fault, Severity::Note, "")
            }
            (Verdict::Restricted(fault @ Fault::Firewall(_)), _) => {
                (fault, Severity::Warning, ", unless another rule admits the client")
            }
            (Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault), _) => {
                (fault, Severity::Warning, "")
            }
            (Verdict::NeedsProxy(fault), Effect::CutOff) => {
                (fault, Severity::Error, ", also from other nodes' service proxies")
            }
            (Verdict::NeedsProxy(fault), _) => {
                (fault, Severity::Warning, ", so they take the service proxy's path")
            }
            // The node's own finding has the same text.
            (Verdict::Fails(fault @ Fault::NotForwarding(_)), _) if self.backend.is_pod => {
                (fault, Severity::Error, "")
            }
            (Verdict::Fails(fault), Effect::Excluded) => {
                (fault, Severity::Warning, ", so it gets no new connections")
            }
            (Verdict::Fails(fault), Effect::OverLimit) => {
                (fault, Severity::Error, ", and no more than half are excluded")
            }
            (Verdict::Fails(fault), _) => (fault, Severity::Error, ""),
        };
        Some(rated)
    }
}

/// Describes failing handshakes that no probe explains. `stands_out`: another backend completes all of its own.
pub(super) fn traffic_finding(
    name: &str,
    backend: SocketAddr,
    traffic: Traffic,
    stands_out: bool,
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

    let is_error = stands_out && amount != Amount::Few;
    Some(Code::HandshakesFail.condition(backend, message, remedy).error_if(is_error))
}

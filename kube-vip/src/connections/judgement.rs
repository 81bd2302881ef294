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

/// Revises each verdict in the light of the others, and excludes the refusing backends and up to `limit` others.
pub(super) fn compare(all: &mut BTreeMap<SocketAddr, Judgement>, mut limit: Option<usize>) {
    let any = |test: fn(&Evidence) -> bool| all.values().any(|it| test(&it.evidence));
    let has_listener = any(|it| !matches!(it.verdict, Verdict::Fails(_)));
    let has_path = any(|it| {
        matches!(
            it.verdict,
            Verdict::Works
                | Verdict::OnLinkOnly(_)
                | Verdict::AllowList(_)
                | Verdict::NeedsProxy(_)
        )
    });
    // A node behind the same allow list differs only in having had an admitted client.
    let has_open_path = any(|it| it.verdict == Verdict::Works && !it.rejects_clients());
    let has_clients = any(|it| it.traffic == Some(Traffic::Accepted));
    let unreachable = all
        .values()
        .flat_map(|it| it.evidence.unreachable.iter().map(|pod| (*pod, it.host.clone())));
    let unreachable: BTreeMap<_, _> = unreachable.collect();

    for (address, Judgement { evidence, stands_out, effect, .. }) in all {
        *stands_out = match &evidence.verdict {
            Verdict::Fails(fault) if fault.needs_trace() => has_path,
            Verdict::Fails(_) => has_listener,
            Verdict::OnLinkOnly(_) | Verdict::Restricted(_) => has_open_path,
            _ => has_clients,
        };
        let is_odd = *stands_out && evidence.rejects_clients();
        let has_real_clients =
            matches!(evidence.traffic, Some(Traffic::Unanswered { has_real_clients: true, .. }));
        evidence.verdict = match (evidence.verdict.clone(), unreachable.get(address)) {
            (Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault), _) if is_odd => {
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
        };
        *effect = match (&evidence.verdict, &mut limit) {
            (Verdict::NeedsProxy(_), _) if unreachable.contains_key(address) => Effect::CutOff,
            // The limit protects against overload, but an overloaded server does not close its port.
            (Verdict::Fails(Fault::Refused), Some(_)) if *stands_out => Effect::Excluded,
            (Verdict::Fails(_), Some(0)) if *stands_out => Effect::OverLimit,
            (Verdict::Fails(_), Some(limit)) if *stands_out => {
                *limit -= 1;
                Effect::Excluded
            }
            _ => Effect::None,
        };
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
        let Self { backend, host, evidence, stands_out, effect } = self;
        let of_traffic = || traffic_finding(name, backend.address, evidence.traffic?, *stands_out);
        let is_harmless = !stands_out && !evidence.rejects_clients();
        let (fault, severity, consequence) = match (&evidence.verdict, effect) {
            (Verdict::AllowList(fault), _) if evidence.rejects_clients() => {
                (fault, Severity::Warning, ", except from the clients that it lists")
            }
            (
                Verdict::Listens
                | Verdict::Works
                | Verdict::AllowList(_)
                | Verdict::MayBlockProxy(_),
                _,
            ) => {
                return of_traffic();
            }
            (Verdict::OnLinkOnly(fault) | Verdict::Restricted(fault @ Fault::Policy), _)
                if is_harmless =>
            {
                if let Some(finding) = of_traffic() {
                    return Some(finding);
                }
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
            (Verdict::Fails(fault @ Fault::NotForwarding(_)), _) if backend.is_pod => {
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
        let mut finding = fault.describe(name, port, backend, host);
        if *fault == Fault::Refused && backend.is_pod && *stands_out {
            "other Pods listen there: read this one's log, and add a readiness probe"
                .clone_into(&mut finding.remedy);
        }
        finding.message += consequence;
        Some(finding.with_severity(severity))
    }
}

/// Describes failing handshakes that no probe explains. `stands_out`: another backend completes all of its own.
pub(super) fn traffic_finding(
    name: &str,
    backend: SocketAddr,
    traffic: Traffic,
    stands_out: bool,
) -> Option<Condition> {
    let (amount, evidence, fix) = match traffic {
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

    let mut fix = fix.to_owned();
    if let (Traffic::Incomplete(_), Some((namespace, name))) = (traffic, name.split_once('/')) {
        fix += ". Or let kube-proxy reply through the owner: ";
        fix += &announce_only_command(namespace, name);
    }

    let is_error = stands_out && amount != Amount::Few;
    Some(Code::HandshakesFail.condition(backend, evidence, fix).error_if(is_error))
}

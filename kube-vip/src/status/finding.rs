//! The problems that `doctor`, `top` and the status page report.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, not_ready};
use crate::text::words::printable;

/// The reasons of the conditions that summarise the problems of a Service's backends.
pub(crate) const CONNECTIONS_FAIL: &str = "ConnectionsFail";
pub(crate) const PROXY_FALLBACK: &str = "ProxyFallback";

pub(super) const SHOW_DETAILS: &str = "kube-vip status -o wide";

/// Findings listed for one check. A fault that affects every Service would otherwise hide all others.
const MAX_PER_CHECK: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Traffic or failover is affected.
    Error,
    /// A fallback is in use, or some setups fail.
    Warning,
    Note,
}

/// What a finding is about. Causes precede their symptoms, and findings are listed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Topic {
    Capabilities,
    Link,
    Configuration,
    Kernel,
    Mounts,
    Api,
    Rbac,
    Agent,
    DuplicateAddress,
    Mtu,
    PeerPort,
    SourceFiltering,
    Peer,
    Bgp,
    Dhcp,
    Wireguard,
    Vrrp,
    Lease,
    Quorum,
    Owner,
    Firewall,
    ReversePath,
    ForeignProgram,
    StrictArp,
    OtherBalancer,
    Certificate,
    Service,
    Backend,
    Capacity,
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    pub severity: Severity,
    pub check: Topic,
    /// What was observed.
    pub evidence: String,
    /// The command or change that fixes it, or else narrows it down.
    pub fix: String,
}

impl Topic {
    pub(crate) fn error(self, evidence: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding {
            severity: Severity::Error,
            check: self,
            evidence: evidence.into(),
            fix: fix.into(),
        }
    }

    pub(crate) fn warning(self, evidence: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding { severity: Severity::Warning, ..self.error(evidence, fix) }
    }

    pub(crate) fn note(self, evidence: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding { severity: Severity::Note, ..self.error(evidence, fix) }
    }
}

impl Severity {
    pub(super) fn label(self, style: Style) -> String {
        let cell = match self {
            Self::Error => not_ready("error  "),
            Self::Warning => Cell::plain("warning"),
            Self::Note => Cell::plain("note   "),
        };
        cell.paint(style)
    }
}

/// Splits a message of the form "problem; remedy".
pub(super) fn split<'a>(message: &'a str, default_fix: &'a str) -> (&'a str, &'a str) {
    message.split_once("; ").unwrap_or((message, default_fix))
}

impl Finding {
    /// A warning about something that a Service has asked for beside its address.
    pub(crate) fn of_service(service: &str, message: &str) -> Self {
        let (evidence, fix) = split(message, SHOW_DETAILS);
        Topic::Service.warning(format!("{service}: {evidence}"), fix)
    }

    /// The text for logs, events and conditions.
    pub(crate) fn message(&self) -> String {
        format!("{}; {}", self.evidence, self.fix)
    }

    /// Sorts by severity and cause, and shortens long runs.
    pub(crate) fn rank(mut findings: Vec<Self>) -> Vec<Self> {
        findings.sort();
        findings.dedup();
        let mut counts = BTreeMap::<Topic, usize>::new();
        findings.retain(|it| {
            *counts.entry(it.check).and_modify(|count| *count += 1).or_insert(1) <= MAX_PER_CHECK
        });
        for (check, _) in counts.into_iter().filter(|(_, count)| *count > MAX_PER_CHECK) {
            findings.push(check.note(
                format!("only the first {MAX_PER_CHECK} are listed"),
                "kube-vip status -o wide",
            ));
        }
        findings
    }

    pub(crate) fn render(&self, style: Style) -> String {
        let check = serde_json::json!(self.check);
        let (check, evidence, fix) =
            (check.as_str().unwrap_or_default(), printable(&self.evidence), printable(&self.fix));
        format!("{}  {check}: {evidence}\n         fix: {fix}\n", self.severity.label(style))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_listed_before_many_symptoms() {
        let mut all: Vec<_> = (0..500).map(|it| Topic::Owner.error(it.to_string(), "")).collect();
        all.extend([Topic::Mounts.warning("no bpffs", ""), Topic::Link.error("down\x1b[2J", "")]);
        let ranked = Finding::rank(all);
        assert_eq!(
            (ranked.len(), ranked[0].check, ranked[11].check),
            (13, Topic::Link, Topic::Mounts)
        );
        assert!(!ranked[0].render(Style::default()).contains('\x1b'));
    }
}

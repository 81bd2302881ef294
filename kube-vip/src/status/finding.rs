//! The problems that `doctor`, `top` and the status page report.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, not_ready};
use crate::text::words::printable;

/// The reasons of the conditions that summarise the problems of a Service's backends.
pub(crate) const CONNECTIONS_FAIL: &str = "ConnectionsFail";
pub(crate) const PROXY_FALLBACK: &str = "ProxyFallback";

pub(super) const SHOW_DETAILS: &str = "kube-vip status -o wide";

pub(crate) fn announce_only_command(namespace: &str, name: &str) -> String {
    format!("kubectl -n {namespace} annotate service {name} kube-vip.io/announce-only=true")
}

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
pub(crate) fn split<'a>(message: &'a str, default_fix: &'a str) -> (&'a str, &'a str) {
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

    /// Sorts by severity and cause, and shortens long runs. A common problem does not displace a rare one.
    pub(crate) fn rank(mut findings: Vec<Self>) -> Vec<Self> {
        findings.sort();
        findings.dedup();
        let (mut kinds, mut checks) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for (index, finding) in findings.iter().enumerate() {
            let count = kinds.entry(finding.kind()).and_modify(|count| *count += 1).or_insert(1);
            checks.entry(finding.check).or_default().push((*count, index));
        }
        let (mut kept, mut notes) = (BTreeSet::new(), Vec::new());
        for (check, mut all) in checks {
            all.sort_unstable();
            kept.extend(all.iter().take(MAX_PER_CHECK).map(|(_, index)| *index));
            if all.len() > MAX_PER_CHECK {
                let evidence = format!("only {MAX_PER_CHECK} are listed, some of each kind");
                notes.push(check.note(evidence, "kube-vip status -o wide"));
            }
        }
        let findings = findings.into_iter().enumerate().filter(|(index, _)| kept.contains(index));
        findings.map(|(_, finding)| finding).chain(notes).collect()
    }

    /// The evidence without numbers, addresses and the names of Services.
    fn kind(&self) -> Vec<&str> {
        let is_name = |word: &str| word.bytes().any(|byte| byte.is_ascii_digit() || byte == b'/');
        self.evidence.split(' ').filter(|word| !is_name(word)).collect()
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
    fn a_rare_problem_is_listed_among_many_common_ones() {
        let common = (0..250).map(|it| Topic::Service.error(format!("a/s{it}: no endpoints"), ""));
        let rare = Topic::Service.warning("z/web: the port is taken", "");
        assert!(Finding::rank(common.chain([rare.clone()]).collect()).contains(&rare));
    }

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

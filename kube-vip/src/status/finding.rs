//! The released form of a [`Condition`](super::Condition), without its code, subject and effect.

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, not_ready};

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

impl Severity {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }

    /// The severity's name for the terminal: padded to the longest name, and red for an error.
    pub(super) fn label(self, style: Style) -> String {
        let text = format!("{:7}", self.name());
        let cell = if self == Self::Error { not_ready(&text) } else { Cell::plain(text) };
        cell.paint(style)
    }
}

//! How the new connections of a backend fare.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, Table};
use super::{Code, Condition, Finding, FrontendStatus};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionStatus {
    /// `None` unless this host has delivered a connection to the backend, or translated one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handshakes: Option<HandshakeStatus>,
    /// Other frontends have this backend too, and add to all of its counters.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Finding>,
    /// The whole of `problem`. Only the agent has this and the next field.
    #[serde(skip)]
    pub(crate) probed: Option<Box<Condition>>,
    /// Why the backend is not ready, unless a probe is the reason.
    #[serde(skip)]
    pub(crate) cause: Option<Code>,
}

/// The outcomes of handshakes since the agent started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeStatus {
    /// Completed handshakes, and UDP flows with a reply.
    pub accepted: u64,
    /// Resets of a SYN, and ICMP errors for an unreachable port or host.
    pub refused: u64,
    /// SYNs without an answer after a second.
    pub unanswered: u64,
    /// Answers that the client had not acknowledged after a second.
    pub incomplete: u64,
    /// Those of `refused` that were dropped, so that the client retried.
    #[serde(default)]
    pub withheld: u64,
}

impl ConnectionStatus {
    /// Whether there is nothing to report: no handshake counts, no problem, and no note that other frontends share the
    /// backend.
    pub(super) fn is_empty(&self) -> bool {
        self.handshakes.is_none() && !self.shared && self.problem.is_none()
    }
}

impl HandshakeStatus {
    /// The number of TCP handshakes with each outcome, by the outcome's name.
    pub(crate) fn outcomes(self) -> [(&'static str, u64); 4] {
        let Self { accepted, refused, unanswered, incomplete, .. } = self;
        [
            ("accepted", accepted),
            ("refused", refused),
            ("unanswered", unanswered),
            ("incomplete", incomplete),
        ]
    }
}

/// Appends the table of TCP handshake outcomes, with a row for each backend that has had a failed one. The wide style
/// lists every backend whose handshakes are counted.
pub(super) fn render(out: &mut String, frontends: &[FrontendStatus], style: Style) {
    let mut table =
        Table::new(&["HANDSHAKES", "ACCEPTED", "REFUSED", "UNANSWERED", "INCOMPLETE", "WITHHELD"]);
    let mut listed = BTreeSet::new();

    for frontend in frontends {
        for backend in &frontend.backends {
            let Some(counts) = backend.connections.handshakes else { continue };
            let name =
                format!("{}/{}", SocketAddr::new(backend.address, backend.port), frontend.protocol);
            let has_failed = counts.refused + counts.unanswered + counts.incomplete > 0;
            if !has_failed && !style.wide {
                continue;
            }

            // Several frontends can share a backend.
            let is_new = listed.insert(name.clone());
            if is_new {
                table.row(handshake_row(&name, counts));
            }
        }
    }
    table.print(out, style);
}

/// A backend's row in the table of handshakes.
fn handshake_row(backend: &str, counts: HandshakeStatus) -> [Cell; 6] {
    [
        Cell::plain(backend),
        Cell::right(&counts.accepted),
        Cell::right(&counts.refused),
        Cell::right(&counts.unanswered),
        Cell::right(&counts.incomplete),
        Cell::right(&counts.withheld),
    ]
}

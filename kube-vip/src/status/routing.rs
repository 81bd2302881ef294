//! BGP and routing table status, and its text rendering.

use std::fmt::Write as _;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, Table, not_ready, ready};

/// How routers learn of VIPs from this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingStatus {
    /// The kernel routing table in use; `None` with BGP.
    pub table: Option<u32>,
    /// This host is drained and announces no routes.
    pub drained: bool,
    /// The BGP peers.
    pub routers: Vec<RouterStatus>,
}

/// The session with a BGP peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterStatus {
    /// The peer's name in the settings.
    pub name: String,
    /// `None` until an unnumbered peer is discovered.
    pub address: Option<IpAddr>,
    /// The port that is dialled or listened at.
    pub port: u16,
    /// The peer's AS number, if known.
    pub asn: Option<u32>,
    pub state: SessionState,
    /// Time since the session entered or left the Established state.
    pub since_seconds: u64,
    /// Why the last attempt or session has failed.
    pub last_error: Option<String>,
    /// `up`, `init`, `down` or `admin-down`; `None` without BFD.
    pub bfd: Option<String>,
    /// Number of routes announced to the peer.
    pub announced: usize,
    /// Problems that prevent announcing some routes or running BFD.
    pub obstacles: Vec<String>,
}

/// The states of RFC 4271 §8.2.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SessionState {
    /// Waiting to retry.
    Idle,
    /// Connecting to the peer.
    Connect,
    /// Waiting for the peer to connect.
    Active,
    /// Waiting for the peer's OPEN.
    OpenSent,
    /// Waiting for the peer's first KEEPALIVE.
    OpenConfirm,
    /// Routes are exchanged.
    Established,
}

impl SessionState {
    pub const ALL: [Self; 6] = [
        Self::Idle,
        Self::Connect,
        Self::Active,
        Self::OpenSent,
        Self::OpenConfirm,
        Self::Established,
    ];

    /// The lowercase name used in the status.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The route to a VIP through this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteStatus {
    /// All hosts answer for the VIP at once, so it has no owner.
    pub everyone: bool,
    pub announced: bool,
    /// Why the route is not announced.
    pub reason: Option<String>,
    /// The route's BGP communities; peer settings may add more.
    pub communities: Vec<String>,
}

impl RouteStatus {
    pub(super) fn cell(&self) -> Cell {
        match &self.reason {
            None => ready("announced"),
            Some(reason) => Cell::plain(format!("not announced: {reason}")),
        }
    }
}

impl RouterStatus {
    /// The BGP session's current problem: the last error if it is down, and otherwise whatever keeps it from announcing
    /// some routes or running BFD.
    pub(super) fn problem(&self) -> Option<String> {
        if self.state != SessionState::Established {
            return self.last_error.clone();
        }
        if self.obstacles.is_empty() {
            return None;
        }
        Some(self.obstacles.join("; "))
    }
}

/// Appends the table of BGP peers to the output of `kube-vip status`, after a line about the kernel routing table if
/// one is used.
pub(super) fn render(out: &mut String, routing: &RoutingStatus, style: Style) {
    if let Some(table) = routing.table {
        let _ = writeln!(out, "routes: in table {table}, for a routing daemon to announce\n");
    }

    let mut table = Table::new(&["ROUTER", "AS", "STATE", "FOR", "BFD", "ROUTES", ""]);
    for router in &routing.routers {
        let state = router.state.name();
        let is_established = router.state == SessionState::Established;
        let state_cell = if is_established { ready(&state) } else { not_ready(&state) };

        table.row([
            Cell::plain(&router.name),
            Cell::right(&router.asn.map_or_else(|| "-".to_owned(), |asn| asn.to_string())),
            state_cell,
            Cell::right(&format!("{} s", router.since_seconds)),
            Cell::plain(router.bfd.as_deref().unwrap_or("-")),
            Cell::right(&router.announced),
            remark_cell(router),
        ]);
    }
    table.print(out, style);
}

/// The last cell of a BGP peer's row: its current problem in red, or else its last error.
fn remark_cell(router: &RouterStatus) -> Cell {
    if let Some(problem) = router.problem() {
        not_ready(&problem)
    } else if let Some(error) = &router.last_error {
        Cell::plain(format!("last error: {error}"))
    } else {
        Cell::plain("")
    }
}

//! BGP and the routing table in the status, and as people read it.

use std::fmt::Write as _;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, Table, not_ready, ready};

/// How routers learn of VIPs from this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingStatus {
    /// The kernel's table that routes are written into; nothing with BGP.
    pub table: Option<u32>,
    /// This host announces nothing, on request.
    pub drained: bool,
    /// Its BGP peers.
    pub routers: Vec<RouterStatus>,
}

/// The session with a BGP peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouterStatus {
    /// As the settings name it.
    pub name: String,
    /// Its address; that of an unnumbered one once it has been found.
    pub address: Option<IpAddr>,
    /// The port that is dialled or listened at.
    pub port: u16,
    /// Its autonomous system, where that is known.
    pub asn: Option<u32>,
    /// How far the session is.
    pub state: SessionState,
    /// For how long it has been established, or has not.
    pub since_seconds: u64,
    /// Why the last attempt or session has failed.
    pub last_error: Option<String>,
    /// `up`, `init`, `down` or `admin-down`, where BFD is on.
    pub bfd: Option<String>,
    /// The number of routes that it has from this host.
    pub announced: usize,
    /// Why it has fewer than this host announces, or BFD does not run.
    pub obstacles: Vec<String>,
}

/// The states of RFC 4271 §8.2.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SessionState {
    /// Between two attempts.
    Idle,
    /// Dialling.
    Connect,
    /// Waiting for the router to dial.
    Active,
    /// Waiting for its OPEN.
    OpenSent,
    /// Waiting for its first KEEPALIVE.
    OpenConfirm,
    /// Routes are exchanged.
    Established,
}

impl SessionState {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::Idle,
        Self::Connect,
        Self::Active,
        Self::OpenSent,
        Self::OpenConfirm,
        Self::Established,
    ];

    /// As in the status.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The route to a VIP by way of this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteStatus {
    /// All hosts answer for the VIP at once, so it has no owner.
    pub everyone: bool,
    /// This host announces it.
    pub announced: bool,
    /// Why it does not.
    pub reason: Option<String>,
    /// Its own BGP communities; a router's entry may add more.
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
    /// What is wrong with it now.
    pub(super) fn trouble(&self) -> Option<String> {
        match self.state {
            SessionState::Established => {
                (!self.obstacles.is_empty()).then(|| self.obstacles.join("; "))
            }
            _ => self.last_error.clone(),
        }
    }
}

pub(super) fn render(out: &mut String, routing: &RoutingStatus, style: Style) {
    if let Some(table) = routing.table {
        let _ = writeln!(out, "routes: in table {table}, for a routing daemon to announce\n");
    }
    let mut table = Table::new(&["ROUTER", "AS", "STATE", "FOR", "BFD", "ROUTES", ""]);
    for router in &routing.routers {
        let paint = if router.state == SessionState::Established { ready } else { not_ready };
        let earlier =
            || router.last_error.as_ref().map(|error| Cell::plain(format!("last error: {error}")));
        table.row([
            Cell::plain(&router.name),
            Cell::right(&router.asn.map_or_else(|| "-".to_owned(), |asn| asn.to_string())),
            paint(&router.state.name()),
            Cell::right(&format!("{} s", router.since_seconds)),
            Cell::plain(router.bfd.as_deref().unwrap_or("-")),
            Cell::right(&router.announced),
            router
                .trouble()
                .map(|it| not_ready(&it))
                .or_else(earlier)
                .unwrap_or_else(|| Cell::plain("")),
        ]);
    }
    table.print(out, style);
}

//! The control socket's requests about a plain host, and what they report of its servers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, Table, not_ready, ready};
use crate::text::quote;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum HostCommand {
    Servers,
    SetMode { servers: ServerFilter, mode: ServerMode },
    Reload,
    Upgrade,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum HostResponse {
    Servers(ServerReport),
    Done,
    Upgraded {
        pid: u32,
        version: String,
    },
    Failed(String),
    /// The agent cannot do this at all.
    Refused(String),
}

/// A client that waits for its response. It may outlive the runtime that accepted it.
pub(crate) struct Responder(pub(super) UnixStream);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ServerMode {
    Enabled,
    /// Only clients with session affinity still get it.
    Drained,
    Disabled,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ServerFilter {
    pub(crate) address: IpAddr,
    pub(crate) port: Option<u16>,
    pub(crate) balancer: Option<String>,
}

/// In `status -o json`, these fields stand beside those of the [`Status`](super::Status).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServerReport {
    pub(crate) servers: Vec<ServerStatus>,
    /// By proxy, the connections or requests that wait for a server.
    pub(crate) queued: BTreeMap<String, u64>,
    pub(crate) lost_log_lines: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerStatus {
    pub(crate) balancer: String,
    pub(crate) address: SocketAddr,
    pub(crate) protocol: String,
    pub(crate) state: ServerState,
    /// In HTTP mode, the requests in progress. `None` if this host cannot count them.
    pub(crate) connections: Option<u64>,
    /// The host that counts the connections instead.
    pub(crate) counted_on: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ServerState {
    Up,
    Down,
    /// A backup that is not needed.
    Standby,
    Draining,
    Disabled,
    /// It has left the file, and still has connections.
    Removed,
}

impl Responder {
    pub(crate) async fn send(self, response: &HostResponse) {
        if let Ok(stream) = tokio::net::UnixStream::from_std(self.0) {
            super::socket::send(stream, response).await;
        }
    }

    pub(crate) async fn refuse(self, reason: &str) {
        self.send(&HostResponse::Refused(reason.to_owned())).await;
    }
}

impl ServerMode {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Enabled => "enabled",
            Self::Drained => "drained",
            Self::Disabled => "disabled",
        }
    }
}

impl ServerFilter {
    pub(crate) fn matches(&self, balancer: &str, server: SocketAddr) -> bool {
        server.ip() == self.address
            && self.port.is_none_or(|port| port == server.port())
            && self.balancer.as_ref().is_none_or(|name| name.eq_ignore_ascii_case(balancer))
    }

    pub(crate) fn describe_no_match(&self) -> String {
        let server = match self.port {
            Some(port) => SocketAddr::new(self.address, port).to_string(),
            None => self.address.to_string(),
        };
        let place =
            self.balancer.as_ref().map(|name| format!(" in {}", quote(name))).unwrap_or_default();
        format!("unknown server {server}{place}; `kube-vip server list` shows them")
    }
}

impl ServerReport {
    pub(crate) fn find(&self, balancer: &str, address: SocketAddr) -> Option<&ServerStatus> {
        self.servers.iter().find(|server| server.address == address && server.balancer == balancer)
    }

    /// Formats the table of backend servers, with the state and the open connections of each.
    pub(crate) fn render(&self, style: Style) -> String {
        let mut table = Table::new(&["BALANCER", "SERVER", "STATE", "OPEN", ""]);
        for server in &self.servers {
            // If connections are forwarded to the server's host, only that host can count them.
            let note = server.counted_on.as_ref().map(|host| format!("counted on {host}"));
            table.row([
                Cell::plain(&server.balancer),
                Cell::plain(format!("{}/{}", server.address, server.protocol)),
                server.state.cell(),
                server.connections_cell(),
                Cell::plain(note.unwrap_or_default()),
            ]);
        }

        let mut text = String::new();
        table.print(&mut text, style);
        format!("{}\n", text.trim_end())
    }
}

impl ServerStatus {
    pub(super) fn connections_cell(&self) -> Cell {
        match self.connections {
            Some(count) => Cell::right(&count),
            None => Cell::right(&"-"),
        }
    }
}

impl ServerState {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Standby => "standby",
            Self::Draining => "draining",
            Self::Disabled => "disabled",
            Self::Removed => "removed",
        }
    }

    pub(super) fn cell(self) -> Cell {
        match self {
            Self::Up | Self::Standby => ready(self.name()),
            _ => not_ready(self.name()),
        }
    }
}

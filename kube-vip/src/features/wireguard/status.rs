//! WireGuard tunnels in the status.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::status::columns::{Cell, Style, Table, duration, optional, state};

/// A tunnel of the Secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelStatus {
    /// Its device.
    pub name: String,
    /// Its VIP.
    pub address: IpAddr,
    /// The hub, once its name has been resolved.
    pub endpoint: Option<SocketAddr>,
    /// The local UDP port.
    pub listen_port: u16,
    /// `connecting`, `up` or `down`; `standby` on other nodes; `unused` if this agent does not serve the VIP.
    pub state: String,
    /// The time since the last handshake.
    pub handshake_seconds: Option<u64>,
    /// Since this node connected.
    pub received_bytes: Option<u64>,
    /// Since this node connected.
    pub sent_bytes: Option<u64>,
    /// Why it is down.
    pub error: Option<String>,
}

pub(super) fn render(out: &mut String, tunnels: &[TunnelStatus], style: Style) {
    let mut table = Table::new(&["WIREGUARD", "VIP", "HUB", "HANDSHAKE", "STATE"]);
    for tunnel in tunnels {
        table.row([
            Cell::plain(&tunnel.name),
            Cell::plain(tunnel.address.to_string()),
            optional(tunnel.endpoint),
            optional(tunnel.handshake_seconds.map(|seconds| duration(seconds) + " ago")),
            state(&tunnel.state, tunnel.error.as_deref()),
        ]);
    }
    table.print(out, style);
}

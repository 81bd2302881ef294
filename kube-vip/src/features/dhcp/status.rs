//! DHCP clients in the status.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::status::columns::{Cell, Style, Table, duration, optional, state};
use crate::status::condition::{Code, Condition};

/// A DHCP client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DhcpStatus {
    /// The client's Services as `NAMESPACE/NAME`; empty for the control plane.
    pub services: Vec<String>,
    /// 4 or 6.
    pub ip_version: u8,
    /// The MAC address that the server knows.
    pub mac: String,
    /// The host name sent to the server.
    pub hostname: Option<String>,
    /// The client's macvlan, or else its uplink.
    pub interface: String,
    /// `selecting`, `requesting`, `probing`, `bound`, `renewing`, `rebinding` or `failed`; `standby` on other nodes.
    pub state: String,
    /// The address in use.
    pub address: Option<IpAddr>,
    /// The server's IPv4 address or DUID.
    pub server: Option<String>,
    /// The remaining lease time.
    pub expires_seconds: Option<u64>,
    /// The last error since a server confirmed the lease.
    pub error: Option<String>,
}

impl DhcpStatus {
    /// The problem to report for this DHCP client, if it has an error. It is only a warning while the client has an
    /// address.
    pub(super) fn finding(&self) -> Option<Condition> {
        let error = self.error.as_ref()?;
        let problem = format!("{} on {}: {error}", self.state, self.interface);
        let fix = format!(
            "check that the DHCP server runs, and that it and the switch port accept the MAC address {}",
            self.mac
        );

        let condition = Code::DHCPFailed.condition(&self.interface, problem, fix);
        Some(condition.error_if(self.address.is_none()))
    }
}

pub(super) fn render(out: &mut String, clients: &[DhcpStatus], style: Style) {
    let mut table = Table::new(&["DHCP CLIENT", "ADDRESS", "MAC", "SERVER", "EXPIRES", "STATE"]);
    for client in clients {
        let name = if client.services.is_empty() {
            "control plane".to_owned()
        } else {
            client.services.join(", ")
        };
        table.row([
            Cell::plain(name),
            optional(client.address),
            Cell::plain(&client.mac),
            optional(client.server.as_ref()),
            optional(client.expires_seconds.map(duration)),
            state(&client.state, client.error.as_deref()),
        ]);
    }
    table.print(out, style);
}

//! DHCP leases and UPnP mappings in the status.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, Table, not_ready, ready};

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

/// A port mapping or pinhole that this host maintains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpnpStatus {
    /// `NAMESPACE/NAME`.
    pub service: String,
    /// The VIP.
    pub address: IpAddr,
    /// The port on both sides of the gateway.
    pub port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// `mapped`, `failed`, or `unsupported` if no gateway has IPv6 pinholes.
    pub state: String,
    /// The gateway's address on the link.
    pub gateway: Option<IpAddr>,
    /// The gateway's external IPv4 address.
    pub external_address: Option<IpAddr>,
    /// The remaining lease time.
    pub expires_seconds: Option<u64>,
    pub error: Option<String>,
}

pub(super) fn render(out: &mut String, dhcp: &[DhcpStatus], upnp: &[UpnpStatus], style: Style) {
    let mut table = Table::new(&["DHCP CLIENT", "ADDRESS", "MAC", "SERVER", "EXPIRES", "STATE"]);
    for it in dhcp {
        table.row([
            Cell::plain(if it.services.is_empty() {
                "control plane".to_owned()
            } else {
                it.services.join(", ")
            }),
            optional(it.address),
            Cell::plain(&it.mac),
            optional(it.server.as_ref()),
            optional(it.expires_seconds.map(duration)),
            state(&it.state, it.error.as_deref()),
        ]);
    }
    table.print(out, style);
    let mut table =
        Table::new(&["UPNP MAPPING", "SERVICE", "EXTERNAL", "GATEWAY", "EXPIRES", "STATE"]);
    for it in upnp {
        table.row([
            Cell::plain(format!("{}/{}", SocketAddr::new(it.address, it.port), it.protocol)),
            Cell::plain(&it.service),
            optional(it.external_address),
            optional(it.gateway),
            optional(it.expires_seconds.map(duration)),
            state(&it.state, it.error.as_deref()),
        ]);
    }
    table.print(out, style);
}

pub(super) fn optional(value: Option<impl ToString>) -> Cell {
    Cell::plain(value.map_or_else(|| "-".to_owned(), |it| it.to_string()))
}

pub(super) fn duration(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

pub(super) fn state(state: &str, error: Option<&str>) -> Cell {
    match (state, error) {
        (_, Some(error)) => not_ready(&format!("{state}: {error}")),
        ("bound" | "mapped" | "up", None) => ready(state),
        _ => Cell::plain(state),
    }
}

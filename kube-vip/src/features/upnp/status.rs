//! UPnP mappings in the status.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::status::columns::{Cell, Style, Table, duration, optional, state};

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
    /// `mapped`, `failed`, `closing` until the gateway confirms a deletion, or `unsupported` if no gateway has IPv6 pinholes.
    pub state: String,
    /// The gateway's address on the link.
    pub gateway: Option<IpAddr>,
    /// The gateway's external IPv4 address.
    pub external_address: Option<IpAddr>,
    /// The remaining lease time.
    pub expires_seconds: Option<u64>,
    pub error: Option<String>,
}

pub(super) fn render(out: &mut String, mappings: &[UpnpStatus], style: Style) {
    let mut table =
        Table::new(&["UPNP MAPPING", "SERVICE", "EXTERNAL", "GATEWAY", "EXPIRES", "STATE"]);
    for mapping in mappings {
        let target = SocketAddr::new(mapping.address, mapping.port);
        table.row([
            Cell::plain(format!("{target}/{}", mapping.protocol)),
            Cell::plain(&mapping.service),
            optional(mapping.external_address),
            optional(mapping.gateway),
            optional(mapping.expires_seconds.map(duration)),
            state(&mapping.state, mapping.error.as_deref()),
        ]);
    }
    table.print(out, style);
}

//! Egress status and its table.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::status::columns::{Cell, Style, Table, not_ready, ready};

/// One source address of a Service, as this node handles it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressStatus {
    /// `NAMESPACE/NAME`.
    pub service: String,
    /// The VIP.
    pub address: IpAddr,
    /// The local Pods that use the VIP as their source address.
    pub pods: Vec<IpAddr>,
    /// The number of source ports that the Pods share for each destination.
    pub ports: usize,
    /// The error that prevents egress on this node.
    pub error: Option<String>,
}

pub(super) fn render(out: &mut String, all: &[EgressStatus], style: Style) {
    let mut table = Table::new(&["EGRESS", "SOURCE", "LOCAL PODS", "PORTS", "STATE"]);
    for source in all {
        let state = match &source.error {
            Some(error) => not_ready(error),
            None if source.pods.is_empty() => Cell::plain("idle"),
            None => ready("active"),
        };
        table.row([
            Cell::plain(&source.service),
            Cell::plain(source.address.to_string()),
            Cell::plain(source.pods.len().to_string()),
            Cell::plain(source.ports.to_string()),
            state,
        ]);
    }
    table.print(out, style);
}

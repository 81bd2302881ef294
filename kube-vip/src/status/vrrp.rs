//! VRRP groups in the status.

use std::fmt::Write as _;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::columns::{Cell, Style, Table, not_ready, optional, ready};

/// This host's view of a VRRP group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VrrpStatus {
    pub name: String,
    pub id: u8,
    pub version: u8,
    pub interface: String,
    /// `init`, `backup`, `master`, `fault` or `stop`.
    pub state: String,
    /// Includes the trackers' weights.
    pub priority: u8,
    /// The source address of the master's advertisements.
    pub master: Option<IpAddr>,
    pub vips: Vec<IpAddr>,
    pub track: Vec<TrackerStatus>,
    /// Why this host cannot be master.
    pub fault: Option<String>,
    /// A recent problem with advertisements, such as a wrong password.
    pub warning: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackerStatus {
    pub name: String,
    pub weight: i16,
    /// `None` until the first check has finished.
    pub passing: Option<bool>,
    pub error: Option<String>,
}

impl VrrpStatus {
    /// The fault, the warning, and the failing trackers that lower the priority.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let weighted = self.track.iter().filter(|it| it.weight != 0);
        let failing =
            weighted.filter_map(|it| Some(format!("{} failed: {}", it.name, it.error.as_ref()?)));
        self.fault
            .iter()
            .chain(&self.warning)
            .cloned()
            .chain(failing)
            .map(|it| format!("VRRP group {}: {it}", self.name))
    }
}

pub(super) fn render(out: &mut String, groups: &[VrrpStatus], style: Style) {
    if groups.is_empty() {
        return;
    }
    let _ = writeln!(out, "VRRP has no quorum: a network partition gives two owners");
    let mut table =
        Table::new(&["GROUP", "ID", "VERSION", "INTERFACE", "STATE", "PRIORITY", "MASTER"]);
    for it in groups {
        table.row([
            Cell::plain(&it.name),
            Cell::right(&it.id),
            Cell::right(&it.version),
            Cell::plain(&it.interface),
            if it.fault.is_some() { not_ready(&it.state) } else { ready(&it.state) },
            Cell::right(&it.priority),
            optional(it.master),
        ]);
    }
    table.print(out, style);
}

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
    /// A message for each problem of this VRRP group: its fault, its warning, and each failing tracker that has a
    /// weight, and thus changes the priority.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let weighted_trackers = self.track.iter().filter(|tracker| tracker.weight != 0);
        let tracker_failures = weighted_trackers.filter_map(|tracker| {
            let error = tracker.error.as_ref()?;
            Some(format!("{} failed: {error}", tracker.name))
        });

        let fault_and_warning = self.fault.iter().chain(&self.warning).cloned();
        let problems = fault_and_warning.chain(tracker_failures);
        problems.map(|problem| format!("VRRP group {}: {problem}", self.name))
    }
}

/// Appends the table of VRRP groups to the output of `kube-vip status`, after a warning about network partitions.
/// Appends nothing if there are no groups.
pub(super) fn render(out: &mut String, groups: &[VrrpStatus], style: Style) {
    if groups.is_empty() {
        return;
    }
    let _ = writeln!(out, "VRRP has no quorum: a network partition gives two owners");

    let mut table =
        Table::new(&["GROUP", "ID", "VERSION", "INTERFACE", "STATE", "PRIORITY", "MASTER"]);
    for group in groups {
        table.row([
            Cell::plain(&group.name),
            Cell::right(&group.id),
            Cell::right(&group.version),
            Cell::plain(&group.interface),
            if group.fault.is_some() { not_ready(&group.state) } else { ready(&group.state) },
            Cell::right(&group.priority),
            optional(group.master),
        ]);
    }
    table.print(out, style);
}

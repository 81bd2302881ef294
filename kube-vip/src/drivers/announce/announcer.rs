//! The trait that the ARP/NDP, BGP and routing-table announcers implement.

use std::net::IpAddr;

use futures_util::future::BoxFuture;

use super::bgp::SessionReport;
use crate::config::Config;
use crate::plan::Announcements;
use crate::status::condition::{Code, Condition, HOST};

/// A mechanism that advertises VIPs to the network.
pub(crate) trait Announcer: Send + Sync {
    /// Precedes each [`Self::apply`].
    fn configure(&mut self, _config: &Config) {}

    /// Replaces the current announcements with this announcer's part of `desired`. Does not block.
    fn apply(&mut self, desired: &Announcements);

    /// The error that currently blocks announcements, shown in the status.
    fn trouble(&self) -> Option<String>;

    /// Whether announcements can reach the network. If not, the host is not ready.
    fn is_heard(&self) -> bool {
        true
    }

    /// The state of each router session; empty for protocols without sessions.
    fn sessions(&self) -> Vec<SessionReport> {
        Vec::new()
    }

    /// Re-announces `address` after another host has claimed it (ARP/NDP only).
    fn defend(&self, _address: IpAddr) {}

    /// Starts shutdown: steers routers away from this host while the data plane still forwards.
    fn leave(&mut self, _keeps_data_plane: bool) {}

    /// Withdraws everything; nothing is sent afterwards.
    fn stop(&mut self) -> BoxFuture<'_, ()>;
}

impl dyn Announcer + '_ {
    /// The status condition for the announcer's current error; `None` if it has none.
    pub(crate) fn condition(&self) -> Option<Condition> {
        let can_still_announce = self.is_heard();
        let code = if can_still_announce { Code::AnnouncementFailed } else { Code::NotAnnouncing };
        let error = self.trouble()?;
        Some(code.about(HOST, error))
    }
}

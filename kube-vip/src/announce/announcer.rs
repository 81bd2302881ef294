//! What all announcers have in common.

use std::net::IpAddr;

use futures_util::future::BoxFuture;

use super::bgp::SessionReport;
use crate::plan::Announcements;

/// One way in which the network learns of VIPs.
pub trait Announcer: Send + Sync {
    /// Announces exactly its part of `desired` from now on. Does not wait for the network.
    fn apply(&mut self, desired: &Announcements);

    /// What keeps announcements from reaching the network, for the status.
    fn trouble(&self) -> Option<String>;

    /// Whether routes get out at all; a host that nobody hears is not ready.
    fn is_heard(&self) -> bool {
        true
    }

    /// The sessions with routers, where the protocol has any.
    fn sessions(&self) -> Vec<SessionReport> {
        Vec::new()
    }

    /// Answers a foreign claim to an announced address, where the protocol has such claims.
    fn defend(&self, _address: IpAddr) {}

    /// The agent is about to end: routers are to move away while the data plane still serves.
    fn leave(&mut self, _keeps_data_plane: bool) {}

    /// Withdraws everything; nothing is sent afterwards.
    fn stop(&mut self) -> BoxFuture<'_, ()>;
}

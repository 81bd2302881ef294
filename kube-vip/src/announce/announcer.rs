//! What all announcers have in common.

use std::net::IpAddr;

use futures_util::future::BoxFuture;

use crate::plan::Announcements;

/// One way in which the network learns of VIPs.
pub trait Announcer: Send + Sync {
    /// Announces exactly its part of `desired` from now on. Does not wait for the network.
    fn apply(&mut self, desired: &Announcements);

    /// What keeps announcements from reaching the network, for the status.
    fn trouble(&self) -> Option<String>;

    /// Answers a foreign claim to an announced address, where the protocol has such claims.
    fn defend(&self, _address: IpAddr) {}

    /// Withdraws everything; nothing is sent afterwards.
    fn stop(&mut self) -> BoxFuture<'_, ()>;
}

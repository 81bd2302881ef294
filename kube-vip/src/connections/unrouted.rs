//! Remembers the clients that the programs have returned to the owner, because this host has no route to them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::Port;

/// An excluded Pod gets no client that would show whether the route is still needed.
const LIFETIME: Duration = Duration::from_mins(10);

/// More would crowd the verdicts out of a report.
const MAX_PORTS: usize = 128;

#[derive(Default)]
pub(super) struct UnroutedClients {
    /// The latest such client of each frontend, and when it expires.
    by_port: BTreeMap<Port, (IpAddr, Instant)>,
}

impl UnroutedClients {
    pub(super) fn is_empty(&self) -> bool {
        self.by_port.is_empty()
    }

    /// Remembers `client` for [`LIFETIME`] as the latest client of `port` to which this host has no route. A new port
    /// is ignored if the table is full.
    pub(super) fn add(&mut self, port: Port, client: IpAddr, now: Instant) {
        if self.by_port.len() < MAX_PORTS || self.by_port.contains_key(&port) {
            self.by_port.insert(port, (client, now + LIFETIME));
        }
    }

    /// Forgets the unrouted clients whose entry has expired, or which the caller reports as `is_obsolete`.
    pub(super) fn prune(&mut self, is_obsolete: impl Fn(Port, IpAddr) -> bool, now: Instant) {
        self.by_port
            .retain(|port, (client, expires)| now < *expires && !is_obsolete(*port, *client));
    }

    /// Returns each frontend with its latest client to which this host has no route.
    pub(super) fn list(&self) -> Vec<(Port, IpAddr)> {
        self.by_port.iter().map(|(port, (client, _expires))| (*port, *client)).collect()
    }
}

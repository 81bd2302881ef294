//! Finds the balanced ports that have connections in this host's kernel all the same. A move would end those.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use kube_vip_base::CowMap;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::Instant;
use tracing::debug;

use crate::config::{Protocol, TransportAddr};
use crate::linux::netfilter::{Connection, Filter};
use crate::linux::socket_table;
use crate::plan::{DataPlane, Frontend};

/// The pause after a scan of conntrack, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 200;

type Ports = BTreeSet<TransportAddr>;

#[derive(Default)]
pub(super) struct LocalConnections {
    frontends: CowMap<TransportAddr, Arc<Frontend>>,
    /// The ports that this agent has taken back from the service proxy, which may still have connections to them.
    formerly_proxied: Ports,
    scan: Option<JoinHandle<(Ports, Duration)>>,
    next_scan: Option<Instant>,
}

impl LocalConnections {
    /// Remembers the ports that the previous plan left ("delegated") to the service proxy, such as kube-proxy, and that
    /// `dataplane` balances itself. Their older connections still pass through that proxy.
    ///
    /// Call this for every plan, because a port may be delegated only briefly.
    pub(super) fn record(&mut self, dataplane: &DataPlane) {
        let before = std::mem::replace(&mut self.frontends, dataplane.frontends.clone());
        for change in before.changes(&dataplane.frontends) {
            let was_delegated = change.old.is_some_and(|old| old.delegated.is_some());
            let is_balanced = change.new.is_some_and(|new| new.delegated.is_none());
            if was_delegated && is_balanced {
                self.formerly_proxied.insert(*change.key);
                // A running scan of conntrack does not cover this port, so a new one must start.
                self.scan = None;
                self.next_scan = None;
            }
        }
    }

    /// Returns the balanced ports of this host's VIPs that may have connections which exist only in its kernel: those
    /// through the service proxy, and those of local UDP clients.
    ///
    /// Also forgets the ports that no longer qualify, and advances the background scan of conntrack.
    pub(super) fn refresh_ports(&mut self, dataplane: &DataPlane) -> Ports {
        self.formerly_proxied.retain(|port @ (vip, ..)| {
            is_assigned_here(dataplane, vip) && dataplane.frontends.contains_key(port)
        });
        self.apply_finished_scan();
        self.start_scan_if_due();

        &self.formerly_proxied | &ports_with_udp_clients(dataplane)
    }

    /// If the background scan of conntrack has finished, forgets the ports for which it has found no connection
    /// through the service proxy, and schedules the next scan.
    fn apply_finished_scan(&mut self) {
        let Some(scan) = self.scan.take_if(|scan| scan.is_finished()) else { return };
        let Some(Ok((used_ports, scan_time))) = scan.now_or_never() else { return };

        self.formerly_proxied.retain(|port| used_ports.contains(port));
        self.next_scan = Some(Instant::now() + scan_time * PAUSE_FACTOR);
    }

    /// Starts a background scan of conntrack for connections that still pass through the service proxy, if one is due
    /// and some port may have any.
    fn start_scan_if_due(&mut self) {
        let is_due = self.next_scan.is_none_or(|time| time <= Instant::now());
        if !is_due || self.scan.is_some() || self.formerly_proxied.is_empty() {
            return;
        }

        let ports = self.formerly_proxied.clone();
        self.scan = Some(spawn_blocking(move || {
            let start = Instant::now();
            (ports_in_conntrack(&ports), start.elapsed())
        }));
    }
}

fn is_assigned_here(dataplane: &DataPlane, address: &IpAddr) -> bool {
    dataplane.vips.get(address).is_some_and(|vip| vip.held)
}

/// The UDP ports of the VIPs assigned to this host that may have a local client. Such a client's socket has the VIP as
/// its source address.
fn ports_with_udp_clients(dataplane: &DataPlane) -> Ports {
    let mut ports = Ports::new();
    for port @ (address, _, protocol) in dataplane.frontends.keys() {
        if *protocol == Protocol::Udp && is_assigned_here(dataplane, address) {
            ports.insert(*port);
        }
    }

    if !ports.is_empty() {
        let addresses = socket_table::addresses_with_udp_clients();
        ports.retain(|(address, ..)| addresses.contains(address));
    }
    ports
}

/// Those of `ports` for which conntrack has an open connection through the service proxy, such as kube-proxy. Returns
/// all of them if conntrack cannot be read.
fn ports_in_conntrack(ports: &Ports) -> Ports {
    let mut used = Ports::new();
    let result = Filter::open().and_then(|filter| {
        filter.connections(|connection| {
            if let Some(port) = destination_before_dnat(&connection)
                && ports.contains(&port)
            {
                used.insert(port);
            }
        })
    });

    if let Err(error) = result {
        debug!(%error, "failed to list conntrack entries");
        return ports.clone();
    }
    used
}

/// The original destination of a conntrack entry, if the connection is open and NAT has changed that destination, as a
/// service proxy does.
fn destination_before_dnat(connection: &Connection) -> Option<TransportAddr> {
    let original = connection.target;
    let after_dnat = connection.server;
    let is_translated = after_dnat != original;
    if connection.is_closed || !is_translated {
        return None;
    }

    let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp]
        .into_iter()
        .find(|protocol| *protocol as u8 == connection.protocol)?;
    Some((original.ip(), original.port(), protocol))
}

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
use crate::linux::netfilter::Filter;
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
            if was_delegated && change.new.is_some_and(|new| new.delegated.is_none()) {
                self.formerly_proxied.insert(*change.key);
                // A running scan does not cover this port, so a new one must start.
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
        self.formerly_proxied
            .retain(|port| is_held(dataplane, &port.0) && dataplane.frontends.contains_key(port));
        self.poll_scan();
        &self.formerly_proxied | &ports_with_udp_clients(dataplane)
    }

    /// Forgets the ports for which a finished conntrack scan found no connection, and starts the next scan when due.
    fn poll_scan(&mut self) {
        let finished = self.scan.take_if(|scan| scan.is_finished());
        if let Some(scan) = finished
            && let Some(Ok((used, duration))) = scan.now_or_never()
        {
            self.formerly_proxied.retain(|port| used.contains(port));
            self.next_scan = Some(Instant::now() + duration * PAUSE_FACTOR);
        }

        let is_due = self.next_scan.is_none_or(|time| time <= Instant::now());
        if is_due && self.scan.is_none() && !self.formerly_proxied.is_empty() {
            let ports = self.formerly_proxied.clone();
            self.scan = Some(spawn_blocking(move || {
                let start = Instant::now();
                (ports_in_conntrack(&ports), start.elapsed())
            }));
        }
    }
}

fn is_held(dataplane: &DataPlane, address: &IpAddr) -> bool {
    dataplane.vips.get(address).is_some_and(|vip| vip.held)
}

/// The UDP ports of the VIPs assigned to this host that may have a local client. Such a client's socket has the VIP as
/// its source address.
fn ports_with_udp_clients(dataplane: &DataPlane) -> Ports {
    let mut ports = Ports::new();
    for port @ (address, _, protocol) in dataplane.frontends.keys() {
        if *protocol == Protocol::Udp && is_held(dataplane, address) {
            ports.insert(*port);
        }
    }

    if !ports.is_empty() {
        let addresses = socket_table::addresses_with_udp_clients();
        ports.retain(|(address, ..)| addresses.contains(address));
    }
    ports
}

/// Those of `ports` that may have an open connection through the service proxy.
fn ports_in_conntrack(ports: &Ports) -> Ports {
    let mut used = Ports::new();
    let result = Filter::open().and_then(|filter| {
        filter.connections(|connection| {
            let target = connection.target;
            let is_translated = connection.server != target;
            if connection.is_closed || !is_translated {
                return;
            }

            for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
                let port = (target.ip(), target.port(), protocol);
                if protocol as u8 == connection.protocol && ports.contains(&port) {
                    used.insert(port);
                }
            }
        })
    });

    if let Err(error) = result {
        debug!(%error, "failed to list conntrack entries");
        return ports.clone();
    }
    used
}

//! Keeps the TCP connections of a port that a plain host no longer balances, because its file has dropped the port
//! or given it to the proxy.
//!
//! The port stays in the maps until `drainTimeout`. The owner cannot tell when its last connection ends, since it
//! records none that it forwards.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use crate::config::{Affinity, Protocol, TransportAddr};
use crate::plan::{Backend, DataPlane, ForwardingPath, Frontend, Vip};

#[derive(Default)]
pub(super) struct RetiredPorts {
    last_plan: DataPlane,
    ports: BTreeMap<TransportAddr, RetiredPort>,
}

struct RetiredPort {
    frontend: Arc<Frontend>,
    since: Instant,
    /// A host's own address leaves the plan with its last port.
    host_address: Option<Vip>,
}

impl RetiredPorts {
    /// Adds the ports that have left the plan, and drops those that have returned, expired or lost their VIP.
    pub(super) fn follow(&mut self, desired: &DataPlane, now: Instant) {
        self.retire_missing(desired, now);

        self.ports.retain(|port, retired| {
            let (address, ..) = port;
            let has_address = retired.host_address.is_some() || desired.vips.contains_key(address);
            let is_expired =
                desired.drain_timeout.is_some_and(|limit| now >= retired.since + limit);
            has_address && !is_expired && !desired.frontends.contains_key(port)
        });

        // Retired ports keep the old NAT port range, without which the programs ignore replies to the host's address.
        let old_nat_ports = self.last_plan.nat_ports;
        self.last_plan = desired.clone();
        if desired.nat_ports.is_empty() && !self.ports.is_empty() {
            self.last_plan.nat_ports = old_nat_ports;
        }
    }

    /// Adds the TCP ports that the last plan had, and `desired` lacks.
    fn retire_missing(&mut self, desired: &DataPlane, now: Instant) {
        for change in self.last_plan.frontends.changes(&desired.frontends) {
            let (address, _, protocol) = change.key;
            if *protocol != Protocol::Tcp || change.new.is_some() {
                continue;
            }
            let Some(frontend) = change.old else { continue };

            let host_address = self.last_plan.vips.get(address).filter(|vip| vip.host_address);
            let retired = RetiredPort {
                frontend: Arc::clone(frontend),
                since: now,
                host_address: host_address.cloned(),
            };
            self.ports.insert(*change.key, retired);
        }
    }

    /// Puts the retired ports back into the plan, with the host addresses and NAT ports that their connections need.
    pub(super) fn add_to(&self, plan: &mut Cow<'_, DataPlane>) {
        if self.ports.is_empty() {
            return;
        }
        let Some(local_id) = plan.local().map(|(id, _)| id.clone()) else { return };

        let extended = plan.to_mut();
        extended.nat_ports = self.last_plan.nat_ports;
        for (port, retired) in &self.ports {
            let (address, number, _) = *port;
            if let Some(vip) = &retired.host_address
                && !extended.vips.contains_key(&address)
            {
                extended.vips.insert(address, vip.clone());
            }

            let frontend = if is_entry(extended, address) {
                left_to_kernel(&retired.frontend, SocketAddr::new(address, number), &local_id)
            } else {
                with_local_backends(&retired.frontend)
            };
            extended.frontends.insert(*port, Arc::new(frontend));
        }
    }

    pub(super) fn ports(&self) -> BTreeSet<TransportAddr> {
        self.ports.keys().copied().collect()
    }

    pub(super) fn clear(&mut self) {
        self.ports.clear();
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let oldest = self.ports.values().map(|retired| retired.since).min()?;
        Some(oldest + self.last_plan.drain_timeout?)
    }
}

/// Whether the clients of an address send to this host.
fn is_entry(plan: &DataPlane, address: IpAddr) -> bool {
    plan.vips.get(&address).is_some_and(|vip| vip.held || vip.grant.is_some())
}

/// Gives new connections to the kernel unchanged, as for a service proxy. It refuses them unless something listens.
fn left_to_kernel(old: &Frontend, address: SocketAddr, local_id: &str) -> Frontend {
    let kernel = Backend::new(Some(local_id.into()), 1, ForwardingPath::Here);
    Frontend {
        backends: BTreeMap::from([(address, kernel)]),
        delegated: Some("the kernel no longer balances this port".into()),
        affinity: Affinity::None,
        rate_limit: None,
        sources: None,
        all_down: false,
        ..old.clone()
    }
}

/// The owner may still have the old file, and forward new connections.
fn with_local_backends(old: &Frontend) -> Frontend {
    let mut frontend = old.clone();
    frontend.backends.retain(|_, backend| backend.way == ForwardingPath::Here);
    frontend
}

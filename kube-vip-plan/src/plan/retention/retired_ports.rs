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
    saved_address_entry: Option<Vip>,
}

impl RetiredPorts {
    /// Compares `desired` with the last plan. Starts to keep the ports that have left it, and stops keeping those that
    /// have returned, expired or lost their VIP.
    pub(super) fn track_changes(&mut self, desired: &DataPlane, now: Instant) {
        self.retire_missing(desired, now);

        self.ports.retain(|port, retired| {
            let (address, ..) = port;
            // A port on a VIP needs that VIP to remain in the plan. A port on a host's own address does not depend on
            // the plan.
            let has_address =
                retired.saved_address_entry.is_some() || desired.vips.contains_key(address);
            let is_expired =
                desired.drain_timeout.is_some_and(|limit| now >= retired.since + limit);
            has_address && !is_expired && !desired.frontends.contains_key(port)
        });

        // The eBPF programs reverse NAT only for replies to a port in `nat_ports`. If the new plan has no such range,
        // the connections of the retired ports still need the old one. `add_to` copies it from `last_plan` into the
        // plan.
        let needs_old_range = desired.nat_ports.is_empty() && !self.ports.is_empty();
        let nat_ports = if needs_old_range { self.last_plan.nat_ports } else { desired.nat_ports };
        self.last_plan = DataPlane { nat_ports, ..desired.clone() };
    }

    /// Starts to keep each TCP port that the last plan had and `desired` lacks, so that its connections can finish.
    fn retire_missing(&mut self, desired: &DataPlane, now: Instant) {
        for change in self.last_plan.frontends.changes(&desired.frontends) {
            let (address, _, protocol) = change.key;
            if *protocol != Protocol::Tcp || change.new.is_some() {
                continue;
            }
            let Some(frontend) = change.old else { continue };

            // A port can be on a host's own address instead of a VIP. `vips` lists that address only while it has
            // ports, so save a copy of the entry.
            let address_entry = self.last_plan.vips.get(address).filter(|vip| vip.host_address);
            let retired = RetiredPort {
                frontend: Arc::clone(frontend),
                since: now,
                saved_address_entry: address_entry.cloned(),
            };
            self.ports.insert(*change.key, retired);
        }
    }

    /// Puts the retired ports back into the plan, with the host addresses and NAT ports that their connections need. A
    /// port is retired if it was removed from the configuration, but may still have open connections.
    pub(super) fn add_to(&self, plan: &mut Cow<'_, DataPlane>) {
        if self.ports.is_empty() {
            return;
        }
        let Some(local_id) = plan.local().map(|(id, _)| id.clone()) else { return };

        let extended = plan.to_mut();
        extended.nat_ports = self.last_plan.nat_ports;
        for (port, retired) in &self.ports {
            let (address, port_number, _) = *port;
            // `vips` lists a host's own address only while it has ports. If the entry is gone, restore the saved copy.
            if let Some(entry) = &retired.saved_address_entry
                && !extended.vips.contains_key(&address)
            {
                extended.vips.insert(address, entry.clone());
            }

            // If this host receives the clients' packets directly, their new connections go to its TCP stack, which
            // refuses them unless a process listens. Otherwise this host still serves the connections that are
            // forwarded to it.
            let frontend = if receives_clients(extended, address) {
                let socket_address = SocketAddr::new(address, port_number);
                passing_to_tcp_stack(&retired.frontend, socket_address, &local_id)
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

/// Whether the clients' packets for `address` arrive at this host: it has the address on an interface, or has won its
/// election.
fn receives_clients(plan: &DataPlane, address: IpAddr) -> bool {
    plan.vips.get(&address).is_some_and(|vip| {
        let is_on_interface = vip.held;
        let is_owner = vip.grant.is_some();
        is_on_interface || is_owner
    })
}

/// A copy of the frontend that no longer balances new connections, but passes them unchanged to the host's TCP stack.
/// That refuses them unless a process listens on the port.
fn passing_to_tcp_stack(old: &Frontend, address: SocketAddr, local_id: &str) -> Frontend {
    // A local backend at the frontend's own address needs no translation, so its packets simply go up the stack.
    let weight = 1;
    let tcp_stack = Backend::new(Some(local_id.into()), weight, ForwardingPath::Here);

    Frontend {
        backends: BTreeMap::from([(address, tcp_stack)]),
        // This is the reason that users see for an unbalanced port. "The kernel" refers to the eBPF programs here.
        delegated: Some("the kernel no longer balances this port".into()),
        affinity: Affinity::None,
        rate_limit: None,
        sources: None,
        all_down: false,
        ..old.clone()
    }
}

/// A copy of the frontend with only this host's own backends. The VIP's owner may not have the new configuration yet,
/// so connections that it still forwards here must be served.
fn with_local_backends(old: &Frontend) -> Frontend {
    let mut frontend = old.clone();
    frontend.backends.retain(|_, backend| backend.way == ForwardingPath::Here);
    frontend
}

//! Deletes the conntrack entries of draining and failed backends.
//!
//! TCP connections close on their own, or are ended after `drainTimeout` or with their host. UDP flows never close, so
//! a client with a fixed source port would stay on a failed backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use kube_vip_common::frontend::Protocol;

use crate::config::TransportAddr;
use crate::linux::netfilter::{Filter, NetfilterError};
use crate::plan::{Backend, DataPlane, ForwardingPath};

/// A frontend and one of its backends.
type FrontendBackend = (TransportAddr, SocketAddr);

/// Tracks draining backends between reconciliations.
#[derive(Default)]
pub(crate) struct DrainingBackends {
    /// The usable UDP backends; `None` before the first call.
    usable_udp: Option<BTreeSet<FrontendBackend>>,
    /// All backends of the last plan.
    previously_planned: BTreeSet<FrontendBackend>,
    /// The backends that are routed to only for their open connections, as those of a silent host are.
    on_silent_hosts: BTreeSet<FrontendBackend>,
    /// The VIPs at which this agent's own rules have balanced. The service proxy's sessions outlast their Service.
    balanced_vips: BTreeSet<IpAddr>,
    /// When each backend began to drain; `None` once its connections have been ended.
    draining_since: BTreeMap<FrontendBackend, Option<Instant>>,
}

impl DrainingBackends {
    /// Deletes the conntrack entries that would keep clients on a useless backend: those of backends whose drain has
    /// timed out or whose host has died, of unusable UDP backends, and of UDP flows to removed VIPs.
    pub(crate) fn delete_stale_flows(&mut self, desired: &DataPlane) -> Result<(), NetfilterError> {
        let usable_udp = select_backends(desired, is_usable_udp_backend);
        let mut to_disconnect = self.track_and_find_timed_out_drains(desired);
        to_disconnect.extend(self.track_and_find_backends_on_dead_hosts(desired));
        let removed_vips = self.track_and_find_removed_vips(desired);

        // Scanning the conntrack table is costly, so do that only after a relevant change.
        let has_changed = !to_disconnect.is_empty()
            || !removed_vips.is_empty()
            || self.has_udp_changed(&usable_udp);
        if has_changed {
            delete_flows(desired, &to_disconnect, &removed_vips, &usable_udp)?;

            self.balanced_vips.retain(|vip| !removed_vips.contains(vip));
            for backend in to_disconnect {
                // `None` marks the backend as disconnected. Removing the entry would let a new drain begin and time
                // out.
                self.draining_since.insert(backend, None);
            }
        }

        self.usable_udp = Some(usable_udp);
        Ok(())
    }

    /// Remembers the VIPs that have a frontend, and returns those of the remembered ones that have left the plan.
    fn track_and_find_removed_vips(&mut self, desired: &DataPlane) -> BTreeSet<IpAddr> {
        self.balanced_vips.extend(desired.frontends.keys().map(|(vip, ..)| vip));
        self.balanced_vips.iter().copied().filter(|vip| !desired.vips.contains_key(vip)).collect()
    }

    fn has_udp_changed(&self, usable_udp: &BTreeSet<FrontendBackend>) -> bool {
        match &self.usable_udp {
            Some(previous) => previous != usable_udp,
            // At first any backend counts as a change, so that a previous agent's UDP flows are checked too.
            None => !usable_udp.is_empty(),
        }
    }

    /// Returns the backends whose host has just been declared dead, so that their connections can be ended.
    ///
    /// The plan handles an unresponsive host in two stages. While it is "silent", its backends have weight 0, but keep
    /// their path for open connections. Once it is dead, they lose their path, and get their configured weight back.
    fn track_and_find_backends_on_dead_hosts(
        &mut self,
        desired: &DataPlane,
    ) -> Vec<FrontendBackend> {
        let weighted_without_path =
            select_backends(desired, |_, backend| backend.weight > 0 && !has_path(backend));
        let on_dead_hosts =
            self.on_silent_hosts.intersection(&weighted_without_path).copied().collect();

        // Remember the backends whose host counts as silent, for the next call.
        self.on_silent_hosts = select_backends(desired, |_, backend| {
            backend.weight == 0 && matches!(backend.way, ForwardingPath::Kernel(_))
        });
        on_dead_hosts
    }

    /// Records in `draining_since` when each backend began to drain, and returns those whose drain has timed out. A
    /// backend drains if it has weight 0 or has left the plan.
    ///
    /// The caller replaces a backend's start time with `None` once it has ended its connections.
    fn track_and_find_timed_out_drains(
        &mut self,
        desired: &DataPlane,
    ) -> BTreeSet<FrontendBackend> {
        let serving = select_backends(desired, |_, backend| backend.weight > 0);
        let planned = select_backends(desired, |_, _| true);

        let now = Instant::now();
        for backend in self.previously_planned.union(&planned) {
            if serving.contains(backend) {
                self.draining_since.remove(backend);
            } else {
                self.draining_since.entry(*backend).or_insert(Some(now));
            }
        }

        // Forget the backends that have left the plan, unless their connections have yet to be ended by a timeout.
        self.draining_since.retain(|backend, start| {
            let awaits_timeout = start.is_some() && desired.drain_timeout.is_some();
            planned.contains(backend) || awaits_timeout
        });
        self.previously_planned = planned;

        match desired.drain_timeout {
            Some(timeout) => self.timed_out_drains(timeout, now),
            None => BTreeSet::new(),
        }
    }

    /// The backends that have been draining for at least `timeout`, and whose connections have not been ended yet.
    fn timed_out_drains(&self, timeout: Duration, now: Instant) -> BTreeSet<FrontendBackend> {
        let mut timed_out = BTreeSet::new();
        for (backend, start) in &self.draining_since {
            if start.is_some_and(|start| now - start >= timeout) {
                timed_out.insert(*backend);
            }
        }
        timed_out
    }
}

fn is_usable_udp_backend(protocol: Protocol, backend: &Backend) -> bool {
    protocol == Protocol::Udp && !backend.excluded && has_path(backend)
}

fn has_path(backend: &Backend) -> bool {
    !matches!(backend.way, ForwardingPath::None(_))
}

/// The backends of all frontends that `is_wanted` selects.
fn select_backends(
    desired: &DataPlane,
    is_wanted: fn(Protocol, &Backend) -> bool,
) -> BTreeSet<FrontendBackend> {
    let mut selected = BTreeSet::new();
    for (port, frontend) in desired.frontends.iter() {
        let (_, _, protocol) = *port;
        for (address, backend) in &frontend.backends {
            if is_wanted(protocol, backend) {
                selected.insert((*port, *address));
            }
        }
    }
    selected
}

/// Deletes two kinds of conntrack entries. The first are all those to the backends in `to_disconnect`. The second are
/// the UDP flows that this host has balanced, for a frontend or one of the `removed_vips`, to a backend that is not in
/// `usable_udp`.
fn delete_flows(
    desired: &DataPlane,
    to_disconnect: &BTreeSet<FrontendBackend>,
    removed_vips: &BTreeSet<IpAddr>,
    usable_udp: &BTreeSet<FrontendBackend>,
) -> Result<(), NetfilterError> {
    Filter::open()?.delete_connections(|connection| {
        let Some(protocol) = protocol_from_number(connection.protocol) else { return false };

        // `target` is the connection's destination before NAT, and `server` the one after it.
        let vip = connection.target.ip();
        let frontend = (vip, connection.target.port(), protocol);
        let backend = (frontend, connection.server);
        if to_disconnect.contains(&backend) {
            return true;
        }

        let is_for_frontend =
            desired.frontends.contains_key(&frontend) || removed_vips.contains(&vip);
        // A flow without DNAT was not balanced here. It goes to another host that owns the VIP.
        let has_dnat = connection.server != connection.target;
        protocol == Protocol::Udp && is_for_frontend && has_dnat && !usable_udp.contains(&backend)
    })?;
    Ok(())
}

fn protocol_from_number(number: u8) -> Option<Protocol> {
    let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    protocols.into_iter().find(|protocol| *protocol as u8 == number)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::plan::Frontend;

    const PORT: TransportAddr =
        (IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9)), 80, Protocol::Tcp);

    fn server(number: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 1, number], 80))
    }

    fn plan_with_server(number: u8, drain_timeout: Option<Duration>) -> DataPlane {
        let backend = Backend::new(None, 1, ForwardingPath::Kernel("a".to_owned()));
        let frontend =
            Frontend { backends: [(server(number), backend)].into(), ..Frontend::default() };

        let mut plan = DataPlane { drain_timeout, ..DataPlane::default() };
        plan.frontends.insert(PORT, Arc::new(frontend));
        plan
    }

    #[test]
    fn removed_backends_are_forgotten_without_a_drain_timeout() {
        let mut draining = DrainingBackends::default();
        for number in 0..100 {
            draining.track_and_find_timed_out_drains(&plan_with_server(number, None));
        }
        assert!(draining.draining_since.is_empty());
    }

    #[test]
    fn a_removed_backend_is_forgotten_once_its_connections_have_been_ended() {
        let mut draining = DrainingBackends::default();
        draining.track_and_find_timed_out_drains(&plan_with_server(1, Some(Duration::ZERO)));

        let plan = plan_with_server(2, Some(Duration::ZERO));
        let removed = (PORT, server(1));
        assert_eq!(draining.track_and_find_timed_out_drains(&plan), [removed].into());
        // The deletion may have failed.
        assert_eq!(draining.track_and_find_timed_out_drains(&plan), [removed].into());

        draining.draining_since.insert(removed, None);
        assert!(draining.track_and_find_timed_out_drains(&plan).is_empty());
        assert!(draining.draining_since.is_empty());
    }
}

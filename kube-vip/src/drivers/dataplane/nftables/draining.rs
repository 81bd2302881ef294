//! Deletes the conntrack entries of draining and failed backends.
//!
//! TCP connections close on their own, or are ended after `drainTimeout` or with their host. UDP flows never close, so
//! a client with a fixed source port would stay on a failed backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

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
    vips: BTreeSet<IpAddr>,
    /// When each backend began to drain; `None` once its connections have been ended.
    draining_since: BTreeMap<FrontendBackend, Option<Instant>>,
}

impl DrainingBackends {
    /// Deletes the conntrack entries that would keep clients on a useless backend: those of backends whose drain has
    /// timed out or whose host has died, of unusable UDP backends, and of UDP flows to removed VIPs.
    pub(crate) fn delete_stale_flows(&mut self, desired: &DataPlane) -> Result<(), NetfilterError> {
        let usable_udp = select_backends(desired, |protocol, backend| {
            protocol == Protocol::Udp && !backend.excluded && has_path(backend)
        });
        let mut ended = self.track_drains(desired);
        ended.extend(self.track_silent_hosts(desired));

        self.vips.extend(desired.frontends.keys().map(|(vip, ..)| vip));
        let removed_vips: BTreeSet<IpAddr> =
            self.vips.iter().copied().filter(|vip| !desired.vips.contains_key(vip)).collect();

        let has_udp_changed = match &self.usable_udp {
            Some(previous) => *previous != usable_udp,
            // The first call also scans for a previous agent's UDP flows.
            None => !usable_udp.is_empty(),
        };
        let may_have_stale_flows = !ended.is_empty() || !removed_vips.is_empty() || has_udp_changed;
        if may_have_stale_flows {
            delete_flows(desired, &ended, &removed_vips, &usable_udp)?;
            self.vips.retain(|vip| !removed_vips.contains(vip));
            // `None` records that these backends' connections have been ended, so that their drain does not time out
            // again.
            self.draining_since.extend(ended.into_iter().map(|member| (member, None)));
        }

        self.usable_udp = Some(usable_udp);
        Ok(())
    }

    /// Returns the backends whose host has just been declared dead, so that their connections can be ended.
    ///
    /// A host that stops answering first counts as silent: its backends get weight 0, but the kernel still routes their
    /// open connections. When it counts as dead, they have their weight again, but no path.
    fn track_silent_hosts(&mut self, desired: &DataPlane) -> Vec<FrontendBackend> {
        let unreachable =
            select_backends(desired, |_, backend| backend.weight > 0 && !has_path(backend));
        let on_dead_hosts = self.on_silent_hosts.intersection(&unreachable).copied().collect();

        // Remember the backends that are in the first stage now, for the next call.
        self.on_silent_hosts = select_backends(desired, |_, backend| {
            backend.weight == 0 && matches!(backend.way, ForwardingPath::Kernel(_))
        });
        on_dead_hosts
    }

    /// Records when each backend began to drain, and returns those whose drain has timed out. A backend drains if it
    /// has weight 0 or has left the plan.
    ///
    /// In `draining_since`, the caller replaces the start time with `None` once it has ended the backend's connections.
    fn track_drains(&mut self, desired: &DataPlane) -> BTreeSet<FrontendBackend> {
        let serving = select_backends(desired, |_, backend| backend.weight > 0);
        let now_planned = select_backends(desired, |_, _| true);

        let now = Instant::now();
        for member in self.previously_planned.union(&now_planned) {
            if serving.contains(member) {
                self.draining_since.remove(member);
            } else {
                self.draining_since.entry(*member).or_insert(Some(now));
            }
        }

        // A removed backend is remembered only while its connections have yet to be ended.
        self.draining_since.retain(|member, since| {
            let awaits_timeout = since.is_some() && desired.drain_timeout.is_some();
            now_planned.contains(member) || awaits_timeout
        });
        self.previously_planned = now_planned;

        let Some(timeout) = desired.drain_timeout else { return BTreeSet::new() };
        self.draining_since
            .iter()
            .filter(|(_, since)| since.is_some_and(|since| now - since >= timeout))
            .map(|(member, _)| *member)
            .collect()
    }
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

/// Deletes conntrack entries: all those to the `ended` backends, and those of the UDP flows that this host has
/// translated, for a frontend or one of the `removed_vips`, to a backend that is not in `usable_udp`.
fn delete_flows(
    desired: &DataPlane,
    ended: &BTreeSet<FrontendBackend>,
    removed_vips: &BTreeSet<IpAddr>,
    usable_udp: &BTreeSet<FrontendBackend>,
) -> Result<(), NetfilterError> {
    Filter::open()?.delete_connections(|connection| {
        let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
        let protocol = protocols.into_iter().find(|known| *known as u8 == connection.protocol);
        let Some(protocol) = protocol else { return false };

        let vip = connection.target.ip();
        let port = (vip, connection.target.port(), protocol);
        let backend = (port, connection.server);

        let is_balanced = desired.frontends.contains_key(&port) || removed_vips.contains(&vip);
        // A flow without DNAT goes to another host that owns the VIP.
        let is_translated_here = is_balanced && connection.server != connection.target;
        let is_stale_udp =
            protocol == Protocol::Udp && is_translated_here && !usable_udp.contains(&backend);
        ended.contains(&backend) || is_stale_udp
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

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
            draining.track_drains(&plan_with_server(number, None));
        }
        assert!(draining.draining_since.is_empty());
    }

    #[test]
    fn a_removed_backend_is_forgotten_once_its_connections_have_been_ended() {
        let mut draining = DrainingBackends::default();
        draining.track_drains(&plan_with_server(1, Some(Duration::ZERO)));

        let plan = plan_with_server(2, Some(Duration::ZERO));
        let removed = (PORT, server(1));
        assert_eq!(draining.track_drains(&plan), [removed].into());
        // The deletion may have failed.
        assert_eq!(draining.track_drains(&plan), [removed].into());

        draining.draining_since.insert(removed, None);
        assert!(draining.track_drains(&plan).is_empty());
        assert!(draining.draining_since.is_empty());
    }
}

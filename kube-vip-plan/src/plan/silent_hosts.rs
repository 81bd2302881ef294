//! Keeps the connections of a host that has stopped answering, until it counts as dead.
//!
//! Its backends leave the tables, but its next hop stays. Segments of its connections thus still get their second
//! chance there, and are lost on the way instead of being reset.

use std::borrow::Cow;
use std::net::IpAddr;

use super::backend_paths::Topology;
use super::{Backend, ForwardingPath, Frontend, frontends, peers};
use crate::config::{Affinity, Forwarding, LoadBalancer, Peer};
use crate::view::{Silence, SilentHost, View};

/// The view from which the next hops to hosts are planned: silent hosts keep their last hops, and dead ones lose them.
pub(super) fn with_last_hops(view: &View) -> Cow<'_, View> {
    let mut result = Cow::Borrowed(view);
    for host in view.silent_hosts().values() {
        if host.keeps_connections() {
            result.to_mut().hops.extend(host.hops.clone());
            result.to_mut().probes.extend(host.probes.clone());
        } else if host.silence == Silence::Dead {
            // A router, or a switch that answers ARP for it, would keep the next hop alive.
            for address in host.hops.keys() {
                if !view.is_unresolved(address) {
                    result.to_mut().hops.remove(address);
                }
            }
        }
    }
    result
}

/// The silent host of a backend, if this host has forwarded to it until then.
pub(super) fn former_peer<'a>(
    topology: &Topology<'a>,
    balancer: &LoadBalancer,
    backend: &Backend,
    vip: IpAddr,
) -> Option<(&'a Peer, Silence)> {
    let host = host_of(topology.view, backend)?;
    let peer = topology.view.config.remote_peer(backend.node.as_deref()?)?;
    let v4 = vip.is_ipv4();

    let is_firewalled = topology.blocked_peers.reason(topology.view, balancer, peer, v4).is_some();
    if is_firewalled {
        return None;
    }

    // The host is judged by its last probe results from before the silence.
    let obstacle = peers::obstacle(topology.seed, &host.probes, peer, v4);
    let was_usable = host.had_data_plane() && obstacle.is_none();
    was_usable.then_some((peer, host.silence))
}

/// Gives backends on silent hosts a path where a frontend still needs one, and makes the frontend drop rather than
/// refuse connections (`silent`) while clients should wait for such a host.
pub(super) fn restore_paths(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    vip: IpAddr,
    frontend: &mut Frontend,
) {
    let view = topology.view;
    if view.silent_hosts().is_empty() {
        return;
    }
    if balancer.forwarding == Forwarding::Local || view.config.wireguard.is_some() {
        return;
    }

    let mut backends = frontend.served_by().into_owned();
    let has_usable_backend = backends.values().any(Backend::is_usable);
    let uses_nftables = frontends::by_nftables(view);
    // With session affinity, a client that is sent elsewhere loses its session.
    let can_wait = !has_usable_backend || balancer.affinity == Affinity::ClientIp;
    if !can_wait && !uses_nftables {
        return;
    }

    let port = Port { topology, balancer, vip, has_usable_backend, uses_nftables };
    let is_service = !view.config.load_balancers.contains(balancer);
    let mut has_changed = false;
    for backend in backends.values_mut() {
        let Some(host) = host_of(view, backend) else { continue };
        if !matches!(backend.way, ForwardingPath::None(_)) {
            continue;
        }

        let is_awaited = host.keeps_connections() && (is_service || !host.has_lost_api_server);
        let must_drop = if is_awaited {
            has_changed = true;
            port.restore_path(backend)
        } else {
            // A refusal helps only a client that can go elsewhere.
            !has_usable_backend && backend.weight > 0 && host.silence != Silence::Rebooted
        };
        frontend.silent |= must_drop;
    }

    if has_changed {
        frontend.backends = backends;
        frontend.pods = None;
    }
}

/// A load balancer on one VIP, as it is before any path is restored.
struct Port<'a, 'view> {
    topology: &'a Topology<'view>,
    balancer: &'a LoadBalancer,
    vip: IpAddr,
    has_usable_backend: bool,
    uses_nftables: bool,
}

impl Port<'_, '_> {
    /// Gives a path, if possible, to a backend whose silent host may come back. Returns whether the frontend must drop
    /// rather than refuse connections.
    fn restore_path(&self, backend: &mut Backend) -> bool {
        let Self { topology, balancer, vip, has_usable_backend, uses_nftables } = *self;
        if uses_nftables {
            // nftables ends the UDP flows of a backend without a path.
            backend.way = ForwardingPath::Kernel(topology.view.config.local_peer.id.clone());
            if has_usable_backend {
                backend.weight = 0;
            }
            return false;
        }

        let is_direct = matches!(balancer.forwarding, Forwarding::Auto | Forwarding::DirectRoute);
        if is_direct
            && let Some((peer, Silence::Brief)) = former_peer(topology, balancer, backend, vip)
        {
            backend.way = topology.to_peer(peer, vip);
            // Datagrams of other backends' clients must not look for their session there.
            return has_usable_backend;
        }

        // A retransmitted SYN may find the host back.
        !has_usable_backend
    }
}

fn host_of<'a>(view: &'a View, backend: &Backend) -> Option<&'a SilentHost> {
    view.silent_hosts().get(backend.node.as_deref()?)
}

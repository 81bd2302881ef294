//! Keeps the connections of a host that has stopped answering, until it counts as dead.
//!
//! Its backends leave the tables, but its next hop stays. Segments of its connections thus still get their second
//! chance there, and are lost on the way instead of being reset.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::backend_paths::Topology;
use super::{Backend, ForwardingPath, Frontend, peers};
use crate::config::{Affinity, Forwarding, LoadBalancer, Peer};
use crate::view::{Silence, SilentHost, View};

/// Returns the view from which the next hops to hosts are planned.
///
/// When a host stops answering, it keeps its previous next hops and probe results for a while, so that its connections
/// survive a short outage. Once it is declared dead, it has no usable next hop.
pub(super) fn with_last_known_next_hops(view: &View) -> Cow<'_, View> {
    let mut result = Cow::Borrowed(view);
    for host in view.silent_hosts().values() {
        if host.keeps_connections() {
            result.to_mut().hops.extend(host.hops.clone());
            result.to_mut().probes.extend(host.probes.clone());
        } else if host.silence == Silence::Dead {
            // The next hop of a dead host can still look resolved: it may be a router, or a switch may answer ARP for
            // the host. Such a next hop is removed. An unresolved one stays, since it already says that the host does
            // not answer.
            for address in host.hops.keys() {
                if !view.is_unresolved(address) {
                    result.to_mut().hops.remove(address);
                }
            }
        }
    }
    result
}

/// If a backend's host has stopped answering, and could take forwarded packets before that, returns that peer. The
/// [`Silence`] says whether the outage is still brief or prolonged, or whether the peer is dead or has rebooted.
pub(super) fn formerly_usable_peer<'a>(
    topology: &Topology<'a>,
    balancer: &LoadBalancer,
    backend: &Backend,
    vip: IpAddr,
) -> Option<(&'a Peer, Silence)> {
    let outage = silent_host_of(topology.view, backend)?;
    let peer = topology.view.config.remote_peer(backend.node.as_deref()?)?;
    let v4 = vip.is_ipv4();

    let is_firewalled = topology
        .blocked_peers
        .describe_blocking_firewall(topology.view, balancer, peer, v4)
        .is_some();
    if is_firewalled {
        return None;
    }

    // The peer is judged by its last probe results from before the outage. One condition is that it has this host's
    // hash seed, since it would otherwise choose other backends.
    let obstacle = peers::probe_obstacle(topology.seed, &outage.probes, peer, v4);
    let was_usable = outage.had_data_plane() && obstacle.is_none();
    was_usable.then_some((peer, outage.silence))
}

/// Adjusts a frontend whose backends have no path because their host has stopped answering probes.
///
/// While such a host may come back, packets can be sent to its backends again. If clients should retry, the frontend is
/// also made to drop their packets instead of refusing them.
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
    // There is nothing to restore if only local backends are used, or in WireGuard mode. No packets are forwarded to a
    // peer's load balancer then.
    if balancer.forwarding == Forwarding::Local || view.config.wireguard.is_some() {
        return;
    }

    // Clients should wait for such a host if there is no other backend, or if session affinity ties them to it. The
    // nftables data plane always needs the paths, because it ends the UDP flows of a backend without one.
    let mut backends: BTreeMap<SocketAddr, Backend> = frontend.served_by().into_owned();
    let has_usable_backend = backends.values().any(Backend::is_usable);
    let clients_should_wait = !has_usable_backend || balancer.affinity == Affinity::ClientIp;
    if !clients_should_wait && !view.uses_nftables() {
        return;
    }

    let restorer = PathRestorer { topology, balancer, vip, has_usable_backend };
    let outcome = restorer.restore_all(&mut backends);
    if outcome.must_drop {
        // This flag makes the frontend drop what it would otherwise refuse.
        frontend.silent = true;
    }
    if outcome.has_changed_backends {
        frontend.replace_backends(backends);
    }
}

/// Restores the paths of one load balancer on one VIP to its backends on silent hosts.
struct PathRestorer<'a, 'view> {
    topology: &'a Topology<'view>,
    balancer: &'a LoadBalancer,
    vip: IpAddr,
    /// Some backend was usable before any path was restored.
    has_usable_backend: bool,
}

/// What follows for a frontend from its backends on silent hosts.
#[derive(Default)]
struct Outcome {
    has_changed_backends: bool,
    /// New connections must be dropped instead of refused.
    must_drop: bool,
}

/// The path that a backend on a silent host has been given.
#[derive(Clone, Copy)]
enum RestoredPath {
    ThroughKernel,
    ToPeer,
    None,
}

impl PathRestorer<'_, '_> {
    /// Visits each backend that has no path and whose host has stopped answering, and tries to give it one if that host
    /// may come back. The result also tells whether the frontend must discard packets that it has no backend for,
    /// instead of refusing them.
    fn restore_all(&self, backends: &mut BTreeMap<SocketAddr, Backend>) -> Outcome {
        let view = self.topology.view;
        let is_service = view.is_service_port(self.balancer);

        let mut outcome = Outcome::default();
        for backend in backends.values_mut() {
            let Some(host) = silent_host_of(view, backend) else { continue };
            let has_path = !matches!(backend.way, ForwardingPath::None(_));
            if has_path {
                continue;
            }

            // The host may come back until it counts as dead or rebooted. For the control plane, that hope also ends
            // once its API server is known to be gone.
            let may_come_back =
                host.keeps_connections() && (is_service || !host.has_lost_api_server);
            if may_come_back {
                let restored_path = self.restore_path(backend);
                outcome.has_changed_backends = true;
                outcome.must_drop |= self.needs_silent_flag(restored_path);
            } else {
                // Refusing a client helps if it can go to another backend, or if a reboot has ended its connection
                // anyway. Otherwise its packets are dropped. A backend with weight 0 would get no new clients, so it
                // does not count.
                let would_refusal_help =
                    self.has_usable_backend || host.silence == Silence::Rebooted;
                outcome.must_drop |= backend.weight > 0 && !would_refusal_help;
            }
        }
        outcome
    }

    /// Gives a path, if possible, to a backend whose host has stopped answering but may come back. Returns the kind of
    /// path that it got.
    fn restore_path(&self, backend: &mut Backend) -> RestoredPath {
        let Self { topology, balancer, vip, has_usable_backend } = *self;
        if topology.view.uses_nftables() {
            // nftables ends the UDP flows of a backend that has no path. So let this host's kernel route the backend's
            // packets. New flows go to the other backends, if there are any.
            backend.way = ForwardingPath::Kernel(topology.view.config.local_peer.id.clone());
            if has_usable_backend {
                backend.weight = 0;
            }
            return RestoredPath::ThroughKernel;
        }

        // With eBPF, the path is restored only while the host's silence is brief.
        let is_direct = matches!(balancer.forwarding, Forwarding::Auto | Forwarding::DirectRoute);
        if is_direct
            && let Some((peer, Silence::Brief)) =
                formerly_usable_peer(topology, balancer, backend, vip)
        {
            backend.way = topology.path_to_peer(peer, vip);
            return RestoredPath::ToPeer;
        }
        RestoredPath::None
    }

    /// Whether the frontend's flag `silent` must be set. `restored_path` is the path, if any, that was given back to a
    /// backend whose host has stopped answering.
    ///
    /// The flag has two effects, and each arm below needs at most one. Packets without a backend are dropped instead of
    /// refused. And with session affinity, other hosts are not searched for a UDP datagram's session.
    fn needs_silent_flag(&self, restored_path: RestoredPath) -> bool {
        match restored_path {
            // With nftables, the backend has a path again, so its clients are not refused.
            RestoredPath::ThroughKernel => false,
            // Prevent the search if other backends are usable. It could end at the host that does not answer, and so
            // lose their datagrams.
            RestoredPath::ToPeer => self.has_usable_backend,
            // Drop if there is no backend at all. The client then retries, and the host may have returned by then.
            RestoredPath::None => !self.has_usable_backend,
        }
    }
}

fn silent_host_of<'a>(view: &'a View, backend: &Backend) -> Option<&'a SilentHost> {
    view.silent_hosts().get(backend.node.as_deref()?)
}

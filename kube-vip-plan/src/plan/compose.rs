//! Entry points for full and incremental planning.

use std::sync::Arc;

use super::backend_paths::Topology;
use super::changes::Changes;
use super::frontends::Frontends;
use super::vips::Vips;
use super::{
    BackendNetworks, Clients, DataPlane, Desired, PreviousPlan, alternate_paths, features,
    frontends, mss, nat, nodes, ownership, proxies, reply_devices, routes, seed, silent_hosts,
    stranded, uplinks,
};
use crate::config::{ChangedPorts, Config, Election, ServicePorts};
use crate::view::View;

/// The most addresses whose lifetimes can be refreshed cheaply every few seconds.
const MAX_EXPIRING_ADDRESSES: usize = 256;

/// Computes this host's desired state from scratch.
pub fn plan(view: &View) -> Desired {
    replan(view, None)
}

/// Computes the state that this host should be in, given the configuration and observations in `view`. The result
/// equals that of [`plan`], but the unchanged parts of the `last` plan are reused.
pub fn replan(view: &View, last: Option<PreviousPlan<'_>>) -> Desired {
    // `changes` is `None` if there is no last plan, or if too much has changed to update it.
    let changes = last.as_ref().and_then(|last| Changes::since(last, view));
    let ownership = match (&last, &changes) {
        (Some(last), Some(changes)) => ownership::replan(view, last, changes),
        _ => ownership::plan(view),
    };
    let backend_networks = match &last {
        Some(last) => last.desired.networks.updated(&last.view.ports, &view.ports),
        None => BackendNetworks::default().updated(&ServicePorts::new(), &view.ports),
    };

    let proxies = proxies::plan(view, &ownership.vips);
    // The data plane gives the assigned addresses a finite lifetime only if they are few.
    let address_count = ownership.addresses.len();
    let dataplane = plan_dataplane(view, ownership.vips, address_count, last, changes.as_ref());

    let mut desired = Desired {
        proxies,
        dataplane,
        addresses: ownership.addresses,
        announcements: ownership.announcements,
        statuses: ownership.statuses,
        // `news` holds the Services for which this host emits Kubernetes events.
        news: ownership.event_services,
        networks: backend_networks,
        ..Desired::default()
    };

    // Each optional feature adds its part to the otherwise complete plan.
    for feature in features::ALL {
        feature.plan(view, &mut desired);
    }
    desired
}

/// Plans what the data plane (the eBPF programs or nftables) is configured with: the next hops to all hosts, the
/// load-balanced ports (frontends), and the settings. `address_count` is the number of addresses that this host assigns
/// to its interfaces.
fn plan_dataplane(
    view: &View,
    vips: Vips,
    address_count: usize,
    last: Option<PreviousPlan<'_>>,
    changes: Option<&Changes<'_>>,
) -> DataPlane {
    // Peers that have stopped answering keep their last known next hops, for their open connections. That applies only
    // to the paths to hosts. Everything else is planned from the current `view`.
    let view_with_last_known_hops = silent_hosts::with_last_known_next_hops(view);
    let nodes = nodes::plan(&view_with_last_known_hops);
    let alternate_paths = alternate_paths::plan(&view_with_last_known_hops, &nodes);

    let topology = Topology::new(view, &nodes, &alternate_paths, &vips);
    let (frontends, nat_hops) = frontends::plan(&topology, last, changes);

    DataPlane {
        clients: plan_local_clients(view, &frontends, &vips),
        uplinks: uplinks::plan(view),
        reply_devices: reply_devices::plan(view),
        // Identifies the host that has sent a frame.
        senders: nodes::hosts_by_mac(&view_with_last_known_hops),
        service_proxy_ports: frontends::service_proxy_ports(view, &vips, last),
        hop_sources: nat::plan_source_addresses(view),
        mss: mss::plan(view, &nodes, &alternate_paths),
        // A host passes a TCP segment of an unknown connection on to peers that may know it. These peers are skipped,
        // because they have lost their eBPF programs, and would reset the connection.
        stopped: frontends::paths_to_peers_without_programs(view, &alternate_paths),
        vips,
        frontends,
        hops: nat_hops,
        nodes,
        // The paths to peers besides the default ones: forced tunnels, and other links.
        detours: alternate_paths,
        ..dataplane_settings(view, address_count)
    }
}

/// Returns a data plane that has only its scalar settings, such as timeouts and flags, and no tables. `address_count`
/// is the number of addresses that this host assigns to its interfaces.
fn dataplane_settings(view: &View, address_count: usize) -> DataPlane {
    let config = &view.config;
    // With a Lease or VRRP, a host that is not in the list of peers can win a VIP's election.
    let may_have_unknown_owners = config.election.is_by_lease() || config.election.vrrp().is_some();
    let has_peers = !config.remote_peers.is_empty();
    let has_service_ports = !view.ports.is_empty();

    DataPlane {
        unlisted_owners: may_have_unknown_owners,
        nat_ports: config.nat_ports.unwrap_or_default(),
        logging: config.log_data_plane,
        udp_idle: config.udp_idle,
        // The eBPF programs stop handling traffic after this long without an agent.
        abandoned_after: config.abandoned_after,
        addresses_expire: addresses_expire(config, address_count),
        routes_expire: may_stop_balancing_without_agent(view),
        // This host may be partitioned from its peers.
        cut_off: view.cut_off,
        drain_timeout: config.drain_timeout,
        probe_port: if has_peers { config.local_peer.port } else { 0 },
        // Hosts compute the same tables only if they have the same hash seed. They compare this value to check that.
        digest: seed::from_view(view),
        // Whether the connection table is copied to the peers.
        replicates: replicates_flows(config, has_service_ports),
        ..DataPlane::default()
    }
}

/// Plans socket load balancing, which redirects the connections of this host's own processes to backends.
fn plan_local_clients(view: &View, frontends: &Frontends, vips: &Vips) -> Clients {
    let config = &view.config;
    Clients {
        // Selects the processes whose sockets are redirected.
        whose: config.local_clients,
        // Leave UDP to the service proxy, if there is one. A redirected, connected UDP socket would stick to a deleted
        // Pod, whereas the proxy moves its flow.
        leaves_udp: view.has_service_proxy,
        cgroup: config.cgroup_root.clone(),
        // No local process listens on these ports, so local clients can reach them only through redirection.
        ports: frontends::ports_without_listener(config, frontends, vips),
    }
}

/// Whether the VIPs are assigned with a finite lifetime, so that the kernel removes them if the agent dies. That
/// matters only if another host can take them over. The agent must refresh each one, so they must also be few.
fn addresses_expire(config: &Config, address_count: usize) -> bool {
    // During a graceful restart, routers keep sending traffic, so addresses must not expire.
    config.election.fails_over()
        && address_count <= MAX_EXPIRING_ADDRESSES
        && !config.awaits_restart()
}

/// Whether the eBPF programs may stop balancing routed VIPs some time after the agent was killed.
fn may_stop_balancing_without_agent(view: &View) -> bool {
    let Some(routing) = &view.config.routing else { return false };

    // BGP routes end with the agent's sessions. Routes in a kernel table outlive the agent and keep attracting traffic,
    // so the programs may then stop only if a service proxy takes over.
    let routes_end_with_agent = routing.table.is_none();
    routes_end_with_agent || view.has_service_proxy
}

/// Updates the plan in `desired` after only the endpoints of the `changed` Service ports have changed. This is much
/// cheaper than planning again.
///
/// Returns false, leaving `desired` untouched, if other parts of the plan would be affected.
pub fn follow(view: &View, desired: &mut Desired, changed: &ChangedPorts) -> bool {
    let affects_features = features::ALL.iter().any(|feature| feature.depends_on_endpoints(view));
    if affects_features || routes::may_change(view, changed) {
        return false;
    }

    // A port is "stranded" if this host owns its VIP but can reach none of its Pods. That needs a full plan too.
    if let Some(obstacles) = stranded::ForwardingObstacles::of(view)
        && changed.iter().any(|(port, new)| obstacles.is_stranded(&desired.dataplane, port, new))
    {
        return false;
    }

    if !try_update_frontends(view, desired, changed) {
        return false;
    }

    // `view` still has each port's old load balancer.
    for (port, new) in changed {
        let old = view.ports.get(port);
        let backend_counts_by_subnet = &mut desired.networks;
        backend_counts_by_subnet.replace_balancer(old, Some(new));
    }
    true
}

/// Replans the frontends of the Service ports whose endpoints have `changed`. Returns false, leaving `desired`
/// untouched, if that takes a full plan.
fn try_update_frontends(view: &View, desired: &mut Desired, changed: &ChangedPorts) -> bool {
    let dataplane = &desired.dataplane;
    if view.uses_nftables() {
        // These frontends are never updated in part, so this succeeds only if there is nothing to update.
        return !affects_nftables_frontend(view, dataplane, changed);
    }

    let topology = Topology::new(view, &dataplane.nodes, &dataplane.detours, &dataplane.vips);
    let mut replanned = Vec::with_capacity(changed.len());
    for (port, balancer) in changed {
        let (vip, ..) = *port;
        if !dataplane.vips.contains_key(&vip) {
            continue;
        }

        let Some(old) = dataplane.frontends.get(port) else { return false };
        let new = frontends::plan_service_frontend(&topology, balancer, vip);
        // All ports share one list of NAT next hops, which only a full plan computes.
        if old.has_nat_backend() || new.has_nat_backend() {
            return false;
        }
        replanned.push((*port, Arc::new(new)));
    }

    desired.dataplane.frontends.extend(replanned);
    true
}

/// Whether any of the `changed` Service ports has or needs a frontend in the nftables data plane. That data plane
/// leaves Services to the service proxy, and takes a port over only if some of its Pods are on an offline node.
fn affects_nftables_frontend(view: &View, dataplane: &DataPlane, changed: &ChangedPorts) -> bool {
    let offline_nodes = frontends::OfflineNodes::of(view);
    changed.iter().any(|(port, balancer)| {
        let (vip, ..) = *port;
        dataplane.frontends.contains_key(port) || offline_nodes.require_takeover(balancer, vip)
    })
}

/// Whether this host copies its connection table to its peers, so that connections survive a failover.
fn replicates_flows(config: &Config, has_service_ports: bool) -> bool {
    let has_load_balancers = !config.load_balancers.is_empty();
    match &config.election {
        Election::Quorum(_) => !config.single_node,
        // Without load balancing, there are no connections to copy, and the peers are not even known.
        Election::Lease { .. } => has_service_ports || has_load_balancers,
        // With VRRP, configuring a shared secret turns replication on. In Kubernetes, where the peers are `discovered`
        // from the Nodes, having a load balancer is enough.
        Election::Vrrp(vrrp) => vrrp.secret.is_some() || (vrrp.discovered && has_load_balancers),
        // The configuration file names a fixed owner, so there is no failover.
        Election::File => false,
    }
}

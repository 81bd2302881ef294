//! Entry points for full and incremental planning.

use std::sync::Arc;

use super::backend_paths::Topology;
use super::changes::Changes;
use super::vips::Vips;
use super::{
    BackendNetworks, Clients, DataPlane, Desired, PreviousPlan, alternate_paths, features,
    frontends, mss, nodes, ownership, proxies, reply_devices, routes, seed, silent_hosts, stranded,
    uplinks,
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
    let changes = last.as_ref().and_then(|last| Changes::since(last, view));
    let ownership = match (&last, &changes) {
        (Some(last), Some(changes)) => ownership::replan(view, last, changes),
        _ => ownership::plan(view),
    };
    let networks = match &last {
        Some(last) => last.desired.networks.updated(&last.view.ports, &view.ports),
        None => BackendNetworks::default().updated(&ServicePorts::new(), &view.ports),
    };

    let mut desired = Desired {
        proxies: proxies::plan(view, &ownership.vips),
        dataplane: plan_dataplane(
            view,
            ownership.vips,
            ownership.addresses.len(),
            last,
            changes.as_ref(),
        ),
        addresses: ownership.addresses,
        announcements: ownership.announcements,
        statuses: ownership.statuses,
        news: ownership.event_services,
        networks,
        ..Desired::default()
    };

    for feature in features::ALL {
        feature.plan(view, &mut desired);
    }
    desired
}

/// Plans the data plane's paths, frontends and settings. `address_count` is the number of addresses to assign.
fn plan_dataplane(
    view: &View,
    vips: Vips,
    address_count: usize,
    last: Option<PreviousPlan<'_>>,
    changes: Option<&Changes<'_>>,
) -> DataPlane {
    let config = &view.config;
    // Peers that have stopped answering keep their last known next hops.
    let with_last_hops = silent_hosts::with_last_hops(view);
    let nodes = nodes::plan(&with_last_hops);
    let alternate_paths = alternate_paths::plan(&with_last_hops, &nodes);

    let topology = Topology::new(view, &nodes, &alternate_paths, &vips);
    let (frontends, hops) = frontends::plan(&topology, last, changes);

    let clients = Clients {
        whose: config.local_clients,
        leaves_udp: view.has_service_proxy,
        cgroup: config.cgroup_root.clone(),
        ports: frontends::without_listener(config, &frontends, &vips),
    };

    DataPlane {
        uplinks: uplinks::plan(view),
        reply_devices: reply_devices::plan(view),
        senders: nodes::senders(&with_last_hops),
        service_proxy_ports: frontends::service_proxy_ports(view, &vips, last),
        vips,
        unlisted_owners: config.election.is_by_lease() || config.election.vrrp().is_some(),
        hops,
        hop_sources: super::nat::sources(view),
        nat_ports: config.nat_ports.unwrap_or_default(),
        frontends,
        clients,
        logging: config.log_data_plane,
        udp_idle: config.udp_idle,
        abandoned_after: config.abandoned_after,
        addresses_expire: addresses_expire(config, address_count),
        routes_expire: routes_expire(view),
        cut_off: view.cut_off,
        mss: mss::of(view, &nodes, &alternate_paths),
        stopped: frontends::stopped(view, &alternate_paths),
        nodes,
        detours: alternate_paths,
        drain_timeout: config.drain_timeout,
        probe_port: if config.remote_peers.is_empty() { 0 } else { config.local_peer.port },
        digest: seed::of(view),
        replicates: replicates(config, !view.ports.is_empty()),
        ..DataPlane::default()
    }
}

fn addresses_expire(config: &Config, count: usize) -> bool {
    // During a graceful restart, routers keep sending traffic, so addresses must not expire.
    config.election.fails_over() && count <= MAX_EXPIRING_ADDRESSES && !config.awaits_restart()
}

/// Whether the eBPF programs may stop balancing routed VIPs some time after the agent was killed.
fn routes_expire(view: &View) -> bool {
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

    // A port whose Pods this host cannot reach ("stranded") also affects other parts of the plan.
    if let Some(obstacles) = stranded::Obstacles::of(view)
        && changed.iter().any(|(port, new)| obstacles.is_stranded(&desired.dataplane, port, new))
    {
        return false;
    }
    if !update_frontends(view, desired, changed) {
        return false;
    }

    for (port, new) in changed {
        desired.networks.replace_balancer(view.ports.get(port), Some(new));
    }
    true
}

/// Brings the frontends of the `changed` Service ports up to date. Returns false, changing nothing, if that takes a
/// full plan.
fn update_frontends(view: &View, desired: &mut Desired, changed: &ChangedPorts) -> bool {
    let dataplane = &desired.dataplane;
    if view.uses_nftables() {
        // nftables leaves Service ports to the service proxy, and has a frontend only for a port that it takes over
        // because a node is offline. There is nothing to update unless a port has or needs such a frontend.
        let offline = frontends::OfflineNodes::of(view);
        let needs_full_plan = changed.iter().any(|(port, balancer)| {
            let (vip, ..) = *port;
            dataplane.frontends.contains_key(port) || offline.require_takeover(balancer, vip)
        });
        return !needs_full_plan;
    }

    let topology = Topology::new(view, &dataplane.nodes, &dataplane.detours, &dataplane.vips);
    let mut frontends = Vec::with_capacity(changed.len());
    for (port, balancer) in changed {
        let (vip, ..) = *port;
        if !dataplane.vips.contains_key(&vip) {
            continue;
        }

        let Some(old) = dataplane.frontends.get(port) else { return false };
        let new = frontends::of_service(&topology, balancer, vip);
        // All ports share one list of NAT next hops, which only a full plan computes.
        if old.has_nat_backend() || new.has_nat_backend() {
            return false;
        }
        frontends.push((*port, Arc::new(new)));
    }

    desired.dataplane.frontends.extend(frontends);
    true
}

/// Whether this host copies its connection table to its peers, so that connections survive a failover. `has_ports`
/// tells whether there is any Service port.
///
/// With Lease election, peers are known only if there is load balancing.
fn replicates(config: &Config, has_ports: bool) -> bool {
    match &config.election {
        Election::Quorum(_) => !config.single_node,
        Election::Lease { .. } => has_ports || !config.load_balancers.is_empty(),
        Election::Vrrp(vrrp) => {
            vrrp.secret.is_some() || (vrrp.discovered && !config.load_balancers.is_empty())
        }
        Election::File => false,
    }
}

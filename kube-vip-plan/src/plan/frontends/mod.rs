//! Plans frontends and their backends.

mod delegation;
mod offline_nodes;
pub(super) mod side_networks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::{CowMap, reuse};

pub(super) use self::delegation::stopped;
pub(super) use self::offline_nodes::OfflineNodes;
use super::backend_paths::Topology;
use super::changes::Changes;
use super::vips::{Vips, host_addresses, is_owned};
use super::{
    Backend, DataPlane, ForwardingPath, Frontend, NextHop, NodePaths, Pods, PreviousPlan, backups,
    checks, nat, silent_hosts,
};
use crate::config::{self, AllDown, Config, Forwarding, LoadBalancer, NoBackend, TransportAddr};
use crate::view::{Health, View};

pub(super) type Frontends = CowMap<TransportAddr, Arc<Frontend>>;

/// A subset of the frontends.
type Part = BTreeMap<TransportAddr, Arc<Frontend>>;

/// NAT next hops by name.
type Hops = BTreeMap<String, NextHop>;

/// Plans all frontends and NAT next hops.
pub(super) fn plan(
    topology: &Topology<'_>,
    last: Option<PreviousPlan<'_>>,
    changes: Option<&Changes<'_>>,
) -> (Frontends, Hops) {
    let view = topology.view;
    let reusable = last.filter(|last| has_valid_paths(last, topology));
    let planner = PortPlanner { topology, last, reusable };

    // Like Go kube-vip, WireGuard mode needs no service proxy.
    let proxy_serves_services = by_nftables(view) && view.config.wireguard.is_none();

    // While the paths are unchanged, only the affected ports are planned again.
    if !proxy_serves_services
        && let Some(last) = reusable
        && let Some(changes) = changes
        && let Some(changed) = changes.affected_ports(&last, view)
    {
        let mut replanned: Part =
            changed.iter().filter_map(|port| planner.plan(port, view.ports.get(port)?)).collect();
        replanned.extend(of_config(topology));
        return replan(topology, &last, changed, &replanned);
    }

    let mut frontends = if proxy_serves_services {
        offline_nodes::plan(topology)
    } else {
        // Building the map in bulk from sorted input is faster than inserting.
        view.ports.iter().filter_map(|(port, balancer)| planner.plan(port, balancer)).collect()
    };
    frontends.extend(of_config(topology));

    let hops = nat::hops(&frontends, topology);
    (frontends, hops)
}

/// Whether the last plan's paths to backends still hold.
fn has_valid_paths(last: &PreviousPlan<'_>, topology: &Topology<'_>) -> bool {
    last.view.has_service_proxy == topology.view.has_service_proxy
        && last.has_same_paths(topology)
        && !last.moves_backend(topology)
}

/// Plans the frontends of Service ports. Unchanged ones keep their `Arc`.
struct PortPlanner<'a, 'view> {
    topology: &'a Topology<'view>,
    last: Option<PreviousPlan<'a>>,
    /// The last plan, if its paths to backends are still valid.
    reusable: Option<PreviousPlan<'a>>,
}

impl PortPlanner<'_, '_> {
    /// Returns the port's entry in [`Frontends`], if it needs one.
    fn plan(
        &self,
        port: &TransportAddr,
        balancer: &Arc<LoadBalancer>,
    ) -> Option<(TransportAddr, Arc<Frontend>)> {
        let (vip, ..) = *port;
        if !self.topology.vips.contains_key(&vip) || balancer.lacks_frontend() {
            return None;
        }

        let previous = self.last.and_then(|last| last.frontend(port));
        let is_unchanged = self.reusable.is_some_and(|last| last.has_same_pods(port, balancer));
        let frontend = match previous {
            Some(previous) if is_unchanged => Arc::clone(previous),
            _ => reuse(previous, of_service(self.topology, balancer, vip)),
        };

        if by_nftables(self.topology.view) && frontend.delegated.is_some() {
            return None;
        }
        Some((*port, frontend))
    }
}

/// Updates the last plan's frontends: inserts those in `replanned`, and removes the other `changed` ones.
fn replan(
    topology: &Topology<'_>,
    last: &PreviousPlan<'_>,
    mut changed: BTreeSet<TransportAddr>,
    replanned: &Part,
) -> (Frontends, Hops) {
    let DataPlane { frontends: old_frontends, hops: old_hops, .. } = &last.desired.dataplane;
    let config = &topology.view.config;

    changed.extend(replanned.keys());
    // A port that the TCP proxy can also serve gains or loses its frontend as paths change, so all ports are checked.
    if !config.features.host.balancers.is_empty() {
        changed.extend(old_frontends.keys());
    }
    // With `AllDown::Local`, backend health adds and removes frontends.
    for balancer in &config.load_balancers {
        if balancer.all_down == AllDown::Local {
            changed.extend(balancer.on(&config.vips).map(|vip| port_on(balancer, *vip)));
        }
    }

    // Only a host with Service ports keeps NAT next hops to all nodes without an agent.
    let mut has_same_hops = last.view.ports.is_empty() == topology.view.ports.is_empty();
    let mut frontends = old_frontends.clone();
    for port in &changed {
        let old = old_frontends.get(port);
        let new = replanned.get(port);
        if old != new && old.into_iter().chain(new).any(|frontend| frontend.has_hops()) {
            has_same_hops = false;
        }
        frontends.set(port, new.cloned());
    }

    let hops = if has_same_hops { old_hops.clone() } else { nat::hops(&frontends, topology) };
    (frontends, hops)
}

fn port_on(balancer: &LoadBalancer, address: IpAddr) -> TransportAddr {
    (address, balancer.port, balancer.protocol)
}

/// The backends of the same IP family as `vip`.
pub(super) fn backends_for(
    balancer: &LoadBalancer,
    vip: IpAddr,
) -> impl Iterator<Item = &config::Backend> + Clone {
    balancer.backends.iter().filter(move |backend| backend.address.is_ipv4() == vip.is_ipv4())
}

fn is_balanced(balancer: &LoadBalancer) -> bool {
    balancer.forwarding != Forwarding::Bypass
}

/// The configured ports on owned VIPs that have no local backend on the same port number.
pub(super) fn without_listener(
    config: &Config,
    frontends: &Frontends,
    vips: &Vips,
) -> BTreeSet<TransportAddr> {
    let mut ports = BTreeSet::new();
    for balancer in &config.load_balancers {
        if !balancer.bind_to_vip || !is_balanced(balancer) {
            continue;
        }

        let options = config.options_of(&balancer.name);
        for vip in balancer.on(&config.vips) {
            let port = port_on(balancer, *vip);
            if is_owned(vips, vip) && !options.covers(*vip) && !has_listener(frontends, &port) {
                ports.insert(port);
            }
        }
    }
    ports
}

fn has_listener(frontends: &Frontends, port: &TransportAddr) -> bool {
    let Some(frontend) = frontends.get(port) else { return false };

    let (_, number, _) = *port;
    frontend
        .backends
        .iter()
        .any(|(address, backend)| backend.way == ForwardingPath::Here && address.port() == number)
}

/// The frontends of configured load balancers, excluding Services.
fn of_config(topology: &Topology<'_>) -> Part {
    let view = topology.view;
    let mut frontends = Part::new();
    for balancer in &view.config.load_balancers {
        if !is_balanced(balancer) || checks::is_port_left_to_host(balancer, view) {
            continue;
        }

        if balancer.bind_to_vip {
            for vip in balancer.on(&view.config.vips) {
                let frontend = frontend(topology, balancer, *vip);
                frontends.insert(port_on(balancer, *vip), Arc::new(frontend));
            }
        } else {
            add_host_frontends(topology, balancer, &mut frontends);
        }
    }

    frontends.retain(|(address, ..), frontend| !is_left_to_proxy(view, *address, frontend));
    frontends
}

/// Adds the frontends of a load balancer with `bindToVip: false`.
fn add_host_frontends(topology: &Topology<'_>, balancer: &LoadBalancer, frontends: &mut Part) {
    let config = &topology.view.config;

    // Include the peers' addresses, to deliver the packets that they forward.
    for address in config.peers().flat_map(|peer| &peer.addresses) {
        let frontend = frontend(topology, balancer, *address);
        frontends.insert(port_on(balancer, *address), Arc::new(frontend));
    }

    for address in host_addresses(topology.view) {
        if !topology.hosts.contains(&address) {
            let frontend = local_frontend(topology, balancer, address);
            frontends.insert(port_on(balancer, address), Arc::new(frontend));
        }
    }
}

/// Plans a frontend on an address that no peer knows, which this host must serve alone.
fn local_frontend(topology: &Topology<'_>, balancer: &LoadBalancer, address: IpAddr) -> Frontend {
    let config = &topology.view.config;
    let mut frontend = frontend(topology, balancer, address);
    if config.remote_peers.is_empty() {
        return frontend;
    }

    // Without backends, the address is left to the TCP proxy that listens there.
    if config.options_of(&balancer.name).covers(address) {
        frontend.backends.clear();
    } else {
        frontend.backends.retain(|_, backend| backend.way == ForwardingPath::Here);
        let owns_address = true;
        exclude_unhealthy(&mut frontend, balancer.all_down, owns_address);
    }
    frontend
}

/// Whether the TCP proxy must serve an address, because only it can reach the backends, or nobody may.
fn is_left_to_proxy(view: &View, address: IpAddr, frontend: &Frontend) -> bool {
    let options = view.config.options_of(&frontend.name);
    if options.covers(address) {
        frontend.backends.values().all(|backend| matches!(backend.way, ForwardingPath::None(_)))
    } else {
        frontend.host_address && !options.listen.is_empty()
    }
}

/// Whether the nftables data plane is in use. Services are then left to kube-proxy, whose rules are equivalent.
pub(super) fn by_nftables(view: &View) -> bool {
    view.forwards.is_some()
}

/// The Service ports that are never balanced here; see [`DataPlane::service_proxy_ports`].
pub(super) fn service_proxy_ports(
    view: &View,
    vips: &Vips,
    last: Option<PreviousPlan<'_>>,
) -> BTreeSet<TransportAddr> {
    if by_nftables(view) {
        let is_guarded = |address: &IpAddr| vips.get(address).is_some_and(|vip| vip.guarded);
        return view.ports.keys().copied().filter(|(address, ..)| is_guarded(address)).collect();
    }

    // A set that was planned for nftables has other ports, so it cannot be updated.
    let Some(last) = last.filter(|last| !by_nftables(last.view)) else {
        let bypassed = view.ports.iter().filter(|(_, balancer)| !is_balanced(balancer));
        return bypassed.map(|(port, _)| *port).collect();
    };

    // The last plan's set only needs the changes.
    let mut ports = last.desired.dataplane.service_proxy_ports.clone();
    for change in last.view.ports.changes(&view.ports) {
        if change.new.is_some_and(|balancer| !is_balanced(balancer)) {
            ports.insert(*change.key);
        } else {
            ports.remove(change.key);
        }
    }
    ports
}

/// Plans the frontend of a Service port on one VIP.
pub(super) fn of_service(
    topology: &Topology<'_>,
    balancer: &Arc<LoadBalancer>,
    vip: IpAddr,
) -> Frontend {
    let mut frontend = with_pods(topology, balancer, vip);
    // A port without ready Pods may still have connections on a peer.
    frontend.silent |= topology.view.cut_off;
    delegation::apply(topology, balancer, vip, &mut frontend);
    frontend
}

/// A Service port with this host's own paths to its Pods.
fn with_pods(topology: &Topology<'_>, balancer: &Arc<LoadBalancer>, vip: IpAddr) -> Frontend {
    let paths = topology.node_paths(balancer, vip);
    // The compact form shares the balancer's list of Pods instead of planning each one.
    let is_compact = uses_node_paths(topology.view, balancer, vip)
        && backends_for(balancer, vip)
            .all(|backend| is_pod_on_known_node(topology, &paths, backend));
    if is_compact {
        let pods = Pods { balancer: Arc::clone(balancer), v4: vip.is_ipv4(), ways: paths };
        let mut frontend =
            Frontend { pods: Some(pods), ..without_backends(topology, balancer, vip) };
        silent_hosts::restore_paths(topology, balancer, vip, &mut frontend);
        return frontend;
    }

    let mut frontend = frontend(topology, balancer, vip);
    // VIPs as backends could form a forwarding loop.
    for (address, backend) in &mut frontend.backends {
        if topology.is_virtual(&address.ip()) {
            backend.way = ForwardingPath::None(format!("{} is a virtual IP itself", address.ip()));
        }
    }
    frontend
}

/// Whether a port reaches the Pods of each node in the same way as other ports.
fn uses_node_paths(view: &View, balancer: &LoadBalancer, vip: IpAddr) -> bool {
    let is_plain = matches!(balancer.forwarding, Forwarding::Auto | Forwarding::Bypass)
        && balancer.health_check.is_none()
        && view.config.wireguard.is_none()
        && !nat::is_from_node(balancer);

    let port = port_on(balancer, vip);
    let has_own_paths = view.outdated_ports().values().any(|ports| ports.contains(&port));

    is_plain && !has_own_paths
}

fn is_pod_on_known_node(
    topology: &Topology<'_>,
    paths: &NodePaths,
    backend: &config::Backend,
) -> bool {
    let is_known = backend.node.as_deref().is_some_and(|node| paths.contains_key(node));
    is_known && !topology.hosts.contains(&backend.address) && !topology.is_virtual(&backend.address)
}

/// Plans a load balancer's frontend on one address.
fn frontend(topology: &Topology<'_>, balancer: &LoadBalancer, address: IpAddr) -> Frontend {
    let view = topology.view;
    let backends = backends_for(balancer, address).map(|backend| {
        let planned = plan_backend(topology, balancer, backend, address);
        (SocketAddr::new(backend.address, backend.port), planned)
    });
    let mut frontend =
        Frontend { backends: backends.collect(), ..without_backends(topology, balancer, address) };
    silent_hosts::restore_paths(topology, balancer, address, &mut frontend);

    let owns_address = if balancer.bind_to_vip {
        is_owned(topology.vips, &address)
    } else {
        host_addresses(view).any(|own| own == address)
    };
    exclude_unhealthy(&mut frontend, balancer.all_down, owns_address);
    disable_standby_backups(view, balancer, &mut frontend);

    frontend
}

/// Plans a backend's path and health.
fn plan_backend(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    backend: &config::Backend,
    vip: IpAddr,
) -> Backend {
    let view = topology.view;
    let mut planned = topology.locate(balancer, backend, vip);
    let Some(check) = checks::of(&view.config, balancer, backend) else { return planned };

    planned.health = view.health.get(&check).cloned().map(Box::new);
    if let Some(unready) = &view.unready {
        // `is_empty` avoids formatting the key in the common case.
        planned.agreed = Some(unready.is_empty() || !unready.contains(&check.question()));
    }
    planned
}

/// Sets the weight of backups to 0 while a backend of an earlier tier is available.
fn disable_standby_backups(view: &View, balancer: &LoadBalancer, frontend: &mut Frontend) {
    let options = view.config.options_of(&balancer.name);
    let available = frontend
        .backends
        .iter()
        .filter(|(_, backend)| backend.is_usable() && !backend.excluded)
        .map(|(address, _)| *address);

    for address in backups::on_standby(options, available) {
        if let Some(backend) = frontend.backends.get_mut(&address) {
            backend.weight = 0;
        }
    }
}

/// Plans a frontend without its backends.
fn without_backends(topology: &Topology<'_>, balancer: &LoadBalancer, address: IpAddr) -> Frontend {
    let routed = topology.vips.get(&address).is_some_and(|vip| vip.routed)
        || topology.view.config.is_also_anycast(&address);
    // A reply to a routed VIP might come to any host, so NAT must use this host's address as the source.
    let replies_may_stray = routed && topology.view.config.wireguard.is_none();

    Frontend {
        name: Arc::clone(&balancer.name),
        size: balancer.table_size,
        affinity: balancer.affinity,
        affinity_timeout: balancer.affinity_timeout,
        seed: topology.seed,
        host_address: !balancer.bind_to_vip,
        routed,
        from_node: replies_may_stray || nat::is_from_node(balancer),
        // When a partition heals, clients of the other side's owner may reach this host before it finds their backends.
        silent: balancer.no_backend == NoBackend::Drop || topology.is_cut_off(address.is_ipv4()),
        rate_limit: balancer.rate_limit,
        sources: source_ranges(balancer, address),
        ..Frontend::default()
    }
}

/// The allowed client networks of the same IP family as `address`.
fn source_ranges(balancer: &LoadBalancer, address: IpAddr) -> Option<BTreeSet<IpNet>> {
    let ranges = balancer.source_ranges.as_ref()?;
    let same_family = ranges.iter().filter(|range| range.addr().is_ipv4() == address.is_ipv4());
    Some(same_family.copied().collect())
}

/// Excludes unhealthy backends, unless all are down and the policy fails open.
fn exclude_unhealthy(frontend: &mut Frontend, all_down: AllDown, owns_address: bool) {
    let mut usable = frontend.backends.values().filter(|backend| backend.is_usable()).peekable();
    let has_usable = usable.peek().is_some();
    let all_failed = usable.all(|backend| {
        let is_pending = backend.health.as_deref().is_some_and(Health::is_pending);
        backend.is_down(owns_address) && !is_pending
    });
    let fails_open = has_usable && all_failed && all_down != AllDown::Refuse;

    frontend.all_down = fails_open;
    for backend in frontend.backends.values_mut() {
        backend.excluded = backend.is_down(owns_address) && !fails_open;
    }
}

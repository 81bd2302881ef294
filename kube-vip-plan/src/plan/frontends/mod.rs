//! Plans frontends and their backends.

mod delegation;
mod offline_nodes;
pub(super) mod side_networks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::{CowMap, reuse};

pub(super) use self::delegation::paths_to_peers_without_programs;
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
type FrontendsByPort = BTreeMap<TransportAddr, Arc<Frontend>>;

/// NAT next hops by name.
type Hops = BTreeMap<String, NextHop>;

/// Plans the frontends of all Service ports and configured load balancers, and the next hops of their NAT backends. It
/// reuses what it can of the `last` plan.
pub(super) fn plan(
    topology: &Topology<'_>,
    last: Option<PreviousPlan<'_>>,
    changes: Option<&Changes<'_>>,
) -> (Frontends, Hops) {
    let view = topology.view;
    let last_with_valid_paths = last.filter(|last| has_valid_paths(last, topology));
    let planner = PortPlanner { topology, last, last_with_valid_paths };

    // With nftables, Services are left to the service proxy. The exception is WireGuard mode, which must work without
    // one, as it does in Go kube-vip.
    let proxy_serves_services = view.uses_nftables() && view.config.wireguard.is_none();

    // While the paths to backends are unchanged, only the affected Service ports are planned again.
    if !proxy_serves_services
        && let Some(last) = last_with_valid_paths
        && let Some(changes) = changes
        && let Some(affected_ports) = changes.affected_ports(&last, view)
    {
        let mut replanned = planner.plan_ports(&affected_ports);
        replanned.extend(configured_frontends(topology));
        return merge_into_last_plan(topology, &last, affected_ports, &replanned);
    }

    let mut frontends = if proxy_serves_services {
        // The only ports to take over are those for which the proxy would keep using Pods on an offline node.
        offline_nodes::plan(topology)
    } else {
        planner.plan_all_ports()
    };
    frontends.extend(configured_frontends(topology));

    let nat_hops = nat::plan_hops(&frontends, topology);
    (frontends, nat_hops)
}

/// Whether the forwarding paths to backends that the `last` plan chose are still right, so that they can be reused.
fn has_valid_paths(last: &PreviousPlan<'_>, topology: &Topology<'_>) -> bool {
    last.view.has_service_proxy == topology.view.has_service_proxy
        && last.has_same_paths(topology)
        // A backend has no path while its address is a VIP.
        && !last.is_backend_address_among_changed_vips(topology)
}

/// Plans the frontends of Service ports. Unchanged ones keep their `Arc`.
struct PortPlanner<'a, 'view> {
    topology: &'a Topology<'view>,
    last: Option<PreviousPlan<'a>>,
    /// The last plan, if its paths to backends are still valid.
    last_with_valid_paths: Option<PreviousPlan<'a>>,
}

impl PortPlanner<'_, '_> {
    /// Plans the frontends of all Service ports.
    fn plan_all_ports(&self) -> Frontends {
        // Building the map in bulk from sorted input is faster than inserting.
        let ports = self.topology.view.ports.iter();
        ports.filter_map(|(port, balancer)| self.plan_port(port, balancer)).collect()
    }

    /// Plans the frontends of those of `ports` that are still Service ports.
    fn plan_ports(&self, ports: &BTreeSet<TransportAddr>) -> FrontendsByPort {
        let balancers = &self.topology.view.ports;
        ports.iter().filter_map(|port| self.plan_port(port, balancers.get(port)?)).collect()
    }

    /// Plans a Service port's frontend, and returns it with its key. An unchanged frontend keeps the `Arc` that it had
    /// in the last plan.
    ///
    /// Returns `None` if the port's address is not a VIP, or if the service proxy gets its packets without a frontend.
    fn plan_port(
        &self,
        port: &TransportAddr,
        balancer: &Arc<LoadBalancer>,
    ) -> Option<(TransportAddr, Arc<Frontend>)> {
        let (vip, ..) = *port;
        // A port can be configured to have no frontend, and thus to be left to the service proxy for good.
        if !self.topology.vips.contains_key(&vip) || balancer.lacks_frontend() {
            return None;
        }

        let last_frontend = self.last.and_then(|last| last.frontend(port));
        // The last frontend needs no replanning if neither its Pods nor the forwarding paths to their nodes have
        // changed.
        let last_if_paths_unchanged = self.last_with_valid_paths;
        let has_same_inputs =
            last_if_paths_unchanged.is_some_and(|last| last.has_same_pods(port, balancer));
        let frontend = match last_frontend {
            Some(last_frontend) if has_same_inputs => Arc::clone(last_frontend),
            _ => {
                // The result may still equal the last frontend, whose `Arc` is then kept.
                let replanned = plan_service_frontend(self.topology, balancer, vip);
                reuse(last_frontend, replanned)
            }
        };

        // Planning can also leave a port to the service proxy for now, as when some Pod is out of reach. With nftables,
        // that needs no frontend either.
        let is_left_to_service_proxy = frontend.delegated.is_some();
        if self.topology.view.uses_nftables() && is_left_to_service_proxy {
            return None;
        }
        Some((*port, frontend))
    }
}

/// Returns the last plan's frontends and NAT next hops, updated with the `replanned` frontends. A port in
/// `ports_to_update` that has no entry in `replanned` loses its frontend.
fn merge_into_last_plan(
    topology: &Topology<'_>,
    last: &PreviousPlan<'_>,
    mut ports_to_update: BTreeSet<TransportAddr>,
    replanned: &FrontendsByPort,
) -> (Frontends, Hops) {
    let DataPlane { frontends: old_frontends, hops: old_hops, .. } = &last.desired.dataplane;

    ports_to_update.extend(replanned.keys());
    add_ports_that_may_lose_frontend(&topology.view.config, old_frontends, &mut ports_to_update);

    let mut frontends = old_frontends.clone();
    let mut has_nat_change = false;
    for port in &ports_to_update {
        let old = old_frontends.get(port);
        let new = replanned.get(port);
        if old != new && (uses_nat(old) || uses_nat(new)) {
            has_nat_change = true;
        }
        frontends.set(port, new.cloned());
    }

    // Some NAT next hops exist only while there is any Service port, so the first and the last port change them too.
    let had_service_ports = !last.view.ports.is_empty();
    let has_service_ports = !topology.view.ports.is_empty();
    let hops = if has_nat_change || had_service_ports != has_service_ports {
        nat::plan_hops(&frontends, topology)
    } else {
        old_hops.clone()
    };
    (frontends, hops)
}

fn uses_nat(frontend: Option<&Arc<Frontend>>) -> bool {
    frontend.is_some_and(|frontend| frontend.has_nat_backend())
}

/// Adds to `ports` those whose frontend can disappear although their configuration has not changed.
fn add_ports_that_may_lose_frontend(
    config: &Config,
    old_frontends: &Frontends,
    ports: &mut BTreeSet<TransportAddr>,
) {
    // A user-space TCP proxy takes over its load balancer's port when no backend has a path. Such a proxy is among a
    // load balancer's extra options. If any load balancer has those, all ports are added to be safe.
    let has_balancer_options = !config.features.host.balancers.is_empty();
    if has_balancer_options {
        ports.extend(old_frontends.keys());
    }

    // With `AllDown::Local`, a port has no frontend while all its backends are unreachable.
    for balancer in &config.load_balancers {
        if balancer.all_down == AllDown::Local {
            let balancer_vips = balancer.on(&config.vips);
            ports.extend(balancer_vips.map(|vip| frontend_key(balancer, *vip)));
        }
    }
}

fn frontend_key(balancer: &LoadBalancer, address: IpAddr) -> TransportAddr {
    (address, balancer.port, balancer.protocol)
}

/// The backends of the same IP family as `vip`.
pub(super) fn backends_of_same_family(
    balancer: &LoadBalancer,
    vip: IpAddr,
) -> impl Iterator<Item = &config::Backend> + Clone {
    balancer.backends.iter().filter(move |backend| backend.address.is_ipv4() == vip.is_ipv4())
}

fn is_balanced(balancer: &LoadBalancer) -> bool {
    balancer.forwarding != Forwarding::Bypass
}

/// The ports of configured load balancers, on VIPs that this host owns, at which no local process listens: neither the
/// TCP proxy, nor a local backend with the same port number.
pub(super) fn ports_without_listener(
    config: &Config,
    frontends: &Frontends,
    vips: &Vips,
) -> BTreeSet<TransportAddr> {
    let mut ports = BTreeSet::new();
    for balancer in &config.load_balancers {
        // Skip the load balancers on host addresses, and those whose packets bypass kube-vip.
        if !balancer.bind_to_vip || !is_balanced(balancer) {
            continue;
        }

        let options = config.options_of(&balancer.name);
        let balancer_vips = balancer.on(&config.vips);
        for vip in balancer_vips.filter(|vip| is_owned(vips, vip)) {
            let port = frontend_key(balancer, *vip);
            // The TCP proxy listens at this VIP if it is bound to a wildcard address that covers it.
            let tcp_proxy_listens = options.covers(*vip);
            if !tcp_proxy_listens && !has_local_backend_on_same_port(frontends, &port) {
                ports.insert(port);
            }
        }
    }
    ports
}

fn has_local_backend_on_same_port(frontends: &Frontends, port: &TransportAddr) -> bool {
    let Some(frontend) = frontends.get(port) else { return false };

    let (_, number, _) = *port;
    frontend
        .backends
        .iter()
        .any(|(address, backend)| backend.way == ForwardingPath::Here && address.port() == number)
}

/// Plans the frontends of the load balancers in the configuration, as opposed to those of Services. A load balancer
/// gets one on each of its VIPs or, with `bindToVip: false`, on each host's own addresses.
///
/// Ports that are left to the host's network stack or to the TCP proxy get none.
fn configured_frontends(topology: &Topology<'_>) -> FrontendsByPort {
    let view = topology.view;
    let mut frontends = FrontendsByPort::new();
    for balancer in &view.config.load_balancers {
        if !is_balanced(balancer) || checks::is_port_left_to_host(balancer, view) {
            continue;
        }

        if balancer.bind_to_vip {
            for vip in balancer.on(&view.config.vips) {
                let frontend = plan_frontend(topology, balancer, *vip);
                frontends.insert(frontend_key(balancer, *vip), Arc::new(frontend));
            }
        } else {
            add_host_frontends(topology, balancer, &mut frontends);
        }
    }

    frontends
        .retain(|(address, ..), frontend| !is_ruled_out_by_tcp_proxy(view, *address, frontend));
    frontends
}

/// Adds the frontends of a load balancer with `bindToVip: false`, which listens on the hosts' own addresses instead of
/// a VIP.
fn add_host_frontends(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    frontends: &mut FrontendsByPort,
) {
    let config = &topology.view.config;

    // First the configured addresses of all hosts, including this one. The peers' addresses need frontends too, so that
    // this host delivers the packets that the peers forward.
    for address in config.peers().flat_map(|peer| &peer.addresses) {
        let frontend = plan_frontend(topology, balancer, *address);
        frontends.insert(frontend_key(balancer, *address), Arc::new(frontend));
    }

    // Then the addresses that this host has on its uplinks, but that are not in the configuration.
    let configured_addresses = &topology.host_addresses;
    let own_addresses = host_addresses(topology.view);
    for address in own_addresses {
        let is_known_to_peers = configured_addresses.contains(&address);
        if !is_known_to_peers {
            let frontend = plan_local_only_frontend(topology, balancer, address);
            frontends.insert(frontend_key(balancer, address), Arc::new(frontend));
        }
    }
}

/// Plans a frontend on one of this host's addresses that its peers do not know. They would not accept packets forwarded
/// for it, so only local backends are used.
fn plan_local_only_frontend(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    address: IpAddr,
) -> Frontend {
    let config = &topology.view.config;
    let mut frontend = plan_frontend(topology, balancer, address);
    if config.remote_peers.is_empty() {
        return frontend;
    }

    // The load balancer's TCP proxy listens here if one of its wildcard addresses covers this address.
    let tcp_proxy_listens = config.options_of(&balancer.name).covers(address);
    if tcp_proxy_listens {
        // Removing the backends makes the caller drop this frontend, which leaves the address to the TCP proxy.
        frontend.backends.clear();
    } else {
        frontend.backends.retain(|_, backend| backend.way == ForwardingPath::Here);
        // Whether all backends are down must be judged again among the remaining ones.
        let owns_address = true;
        exclude_unhealthy(&mut frontend, balancer.all_down, owns_address);
    }
    frontend
}

/// Whether the settings of a load balancer's user-space TCP proxy forbid a frontend at `address`. They do if the proxy
/// takes over the port there, or if the port is limited to other addresses.
fn is_ruled_out_by_tcp_proxy(view: &View, address: IpAddr, frontend: &Frontend) -> bool {
    let options = view.config.options_of(&frontend.name);
    // `covers` tests whether the proxy listens on `0.0.0.0` or `::`, and thus on this address too.
    let proxy_listens_on_wildcard = options.covers(address);
    if proxy_listens_on_wildcard {
        // The proxy takes over if the data plane has no path to any backend.
        frontend.backends.values().all(|backend| matches!(backend.way, ForwardingPath::None(_)))
    } else {
        // If the proxy has a list of addresses, the host's other addresses must not serve the port at all.
        let is_on_host_address = frontend.host_address;
        is_on_host_address && !options.listen.is_empty()
    }
}

/// The Service ports that the data plane must let through to the service proxy.
///
/// With eBPF, these are the ports that kube-vip does not balance (it bypasses them). nftables leaves all Services to
/// the proxy, and needs to know only the ports of guarded VIPs, on which it drops all other traffic.
pub(super) fn service_proxy_ports(
    view: &View,
    vips: &Vips,
    last: Option<PreviousPlan<'_>>,
) -> BTreeSet<TransportAddr> {
    if view.uses_nftables() {
        return ports_of_guarded_vips(view, vips);
    }

    // The last plan's set can be updated only if it was also planned for eBPF.
    match last {
        Some(last) if last.view.uses_ebpf() => updated_bypassed_ports(view, &last),
        _ => bypassed_ports(view),
    }
}

/// The Service ports on the VIPs that drop all traffic to other ports.
fn ports_of_guarded_vips(view: &View, vips: &Vips) -> BTreeSet<TransportAddr> {
    let ports = view.ports.keys().copied();
    ports.filter(|(address, ..)| vips.get(address).is_some_and(|vip| vip.guarded)).collect()
}

/// The Service ports that kube-vip does not balance.
fn bypassed_ports(view: &View) -> BTreeSet<TransportAddr> {
    let bypassed = view.ports.iter().filter(|(_, balancer)| !is_balanced(balancer));
    bypassed.map(|(port, _)| *port).collect()
}

/// The Service ports that kube-vip does not balance, computed from the `last` plan's set and the ports that have
/// changed since.
fn updated_bypassed_ports(view: &View, last: &PreviousPlan<'_>) -> BTreeSet<TransportAddr> {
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

/// Plans the frontend of a Service port on one VIP: the paths to its Pods, and whether the port is left to the node's
/// service proxy instead.
pub(super) fn plan_service_frontend(
    topology: &Topology<'_>,
    balancer: &Arc<LoadBalancer>,
    vip: IpAddr,
) -> Frontend {
    let mut frontend = frontend_with_pods(topology, balancer, vip);
    // A host that is cut off from its peers does not know their connections, which may exist even if the port has no
    // ready Pods. It must drop packets silently instead of refusing them.
    if topology.view.cut_off {
        frontend.silent = true;
    }
    delegation::delegate_if_needed(topology, balancer, vip, &mut frontend);
    frontend
}

/// Plans a Service port's frontend with the path from this host to each Pod. Whether the port is left to the service
/// proxy is decided later.
fn frontend_with_pods(
    topology: &Topology<'_>,
    balancer: &Arc<LoadBalancer>,
    vip: IpAddr,
) -> Frontend {
    let paths = topology.node_paths(balancer, vip);
    // If a Pod's path depends only on its node, the frontend holds just the balancer's list of Pods and a path per
    // node. That saves planning a backend for each Pod. This requires default settings, and that no backend has a
    // host's address or a VIP.
    let has_one_path_per_node = can_use_shared_node_paths(topology.view, balancer, vip)
        && backends_of_same_family(balancer, vip)
            .all(|backend| is_pod_on_known_node(topology, &paths, backend));
    if has_one_path_per_node {
        let pods = Pods { balancer: Arc::clone(balancer), v4: vip.is_ipv4(), ways: paths };
        let mut frontend =
            Frontend { pods: Some(pods), ..frontend_without_backends(topology, balancer, vip) };
        // Pods on nodes that have just stopped answering may keep their paths for a while.
        silent_hosts::restore_paths(topology, balancer, vip, &mut frontend);
        return frontend;
    }

    // Otherwise each backend is planned by itself. `plan_frontend` restores the paths to silent nodes too.
    let mut frontend = plan_frontend(topology, balancer, vip);
    // A backend whose address is itself a VIP could form a forwarding loop, so it gets no path.
    for (address, backend) in &mut frontend.backends {
        if topology.is_vip(&address.ip()) {
            backend.way = ForwardingPath::None(format!("{} is a virtual IP itself", address.ip()));
        }
    }
    frontend
}

/// Whether the port can reach each Pod over the default path to its node, which other ports use too. Its backends then
/// need not be planned one by one.
fn can_use_shared_node_paths(view: &View, balancer: &LoadBalancer, vip: IpAddr) -> bool {
    let has_default_settings = matches!(balancer.forwarding, Forwarding::Auto | Forwarding::Bypass)
        && balancer.health_check.is_none()
        && view.config.wireguard.is_none()
        && !nat::uses_host_address_as_source(balancer);

    // If a peer's agent is down and has missed a change of this port, the port must avoid that peer. Other ports need
    // not, so the paths differ.
    let port = frontend_key(balancer, vip);
    let is_outdated_on_peer = view.outdated_ports().values().any(|ports| ports.contains(&port));

    has_default_settings && !is_outdated_on_peer
}

/// Whether a backend is an ordinary Pod on a node that has an entry in `paths`. A backend at a host's address or at a
/// VIP is not.
fn is_pod_on_known_node(
    topology: &Topology<'_>,
    paths: &NodePaths,
    backend: &config::Backend,
) -> bool {
    let is_known = backend.node.as_deref().is_some_and(|node| paths.contains_key(node));
    is_known
        && !topology.host_addresses.contains(&backend.address)
        && !topology.is_vip(&backend.address)
}

/// Plans a load balancer's frontend on one address: its settings, the path to each backend, and which backends get no
/// new connections because they are unhealthy or only backups.
fn plan_frontend(topology: &Topology<'_>, balancer: &LoadBalancer, address: IpAddr) -> Frontend {
    let view = topology.view;
    let backends = backends_of_same_family(balancer, address).map(|backend| {
        let planned = plan_backend(topology, balancer, backend, address);
        (SocketAddr::new(backend.address, backend.port), planned)
    });
    let mut frontend = Frontend {
        backends: backends.collect(),
        ..frontend_without_backends(topology, balancer, address)
    };

    // Backends on hosts that have just stopped answering may keep their paths for a while.
    silent_hosts::restore_paths(topology, balancer, address, &mut frontend);

    // Only the address's owner reaches backends by NAT, so its own failed check of such a backend overrules the
    // cluster's verdict.
    let owns_address = if balancer.bind_to_vip {
        is_owned(topology.vips, &address)
    } else {
        host_addresses(view).any(|own| own == address)
    };
    exclude_unhealthy(&mut frontend, balancer.all_down, owns_address);
    disable_standby_backups(view, balancer, &mut frontend);

    frontend
}

/// Plans a backend's path, and adds the result of this host's health check and the cluster's verdict on its health.
fn plan_backend(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    backend: &config::Backend,
    vip: IpAddr,
) -> Backend {
    let view = topology.view;
    let mut planned = topology.locate_backend(balancer, backend, vip);
    let Some(check) = checks::l4_check(&view.config, balancer, backend) else { return planned };

    planned.health = view.health.get(&check).cloned().map(Box::new);
    // The hosts may vote on the backends' health.
    let checks_failed_by_vote = &view.unready;
    if let Some(failed_checks) = checks_failed_by_vote {
        // `question` builds the check's key in that set. The test for an empty set avoids that work in the usual case.
        let is_up = failed_checks.is_empty() || !failed_checks.contains(&check.question());
        // `agreed` holds the cluster's verdict: true means up.
        planned.agreed = Some(is_up);
    }
    planned
}

/// Sets the weight of backup backends to 0 while a regular backend, or a backup of a better rank, is available.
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

/// Builds a load balancer's frontend on `address` with all its settings. The caller adds the backends.
fn frontend_without_backends(
    topology: &Topology<'_>,
    balancer: &LoadBalancer,
    address: IpAddr,
) -> Frontend {
    let config = &topology.view.config;
    let routed = topology.vips.get(&address).is_some_and(|vip| vip.routed)
        || config.is_also_anycast(&address);

    // A reply to a routed VIP might come to any host, so NAT must then use this host's address as the source. WireGuard
    // is an exception, because only the owner has the VIP's tunnel.
    let replies_may_stray = routed && config.wireguard.is_none();
    let uses_host_address_for_nat = replies_may_stray || nat::uses_host_address_as_source(balancer);

    // Packets for which there is no backend are either refused or dropped. An isolated host must drop them: when the
    // partition heals, the clients of the other side may reach this host before it has found their backends.
    let drops_without_backend =
        balancer.no_backend == NoBackend::Drop || topology.is_cut_off(address.is_ipv4());

    Frontend {
        name: Arc::clone(&balancer.name),
        size: balancer.table_size,
        affinity: balancer.affinity,
        affinity_timeout: balancer.affinity_timeout,
        seed: topology.seed,
        // The frontend listens on a host's own address, not on a VIP.
        host_address: !balancer.bind_to_vip,
        routed,
        from_node: uses_host_address_for_nat,
        silent: drops_without_backend,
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

/// Marks a frontend's unhealthy backends as excluded from new connections.
///
/// If all usable backends have failed their health checks, none is excluded (the frontend fails open), unless
/// `all_down_policy` says to refuse.
///
/// `owns_address` tells whether this host owns the frontend's address. Only the owner reaches backends by NAT, so its
/// own failed check of such a backend overrules the cluster's verdict.
fn exclude_unhealthy(frontend: &mut Frontend, all_down_policy: AllDown, owns_address: bool) {
    let mut usable = frontend.backends.values().filter(|backend| backend.is_usable()).peekable();
    let has_usable = usable.peek().is_some();
    let all_failed = usable.all(|backend| {
        let is_pending = backend.health.as_deref().is_some_and(Health::is_pending);
        backend.is_down(owns_address) && !is_pending
    });
    let fails_open = has_usable && all_failed && all_down_policy != AllDown::Refuse;

    frontend.all_down = fails_open;
    for backend in frontend.backends.values_mut() {
        backend.excluded = backend.is_down(owns_address) && !fails_open;
    }
}

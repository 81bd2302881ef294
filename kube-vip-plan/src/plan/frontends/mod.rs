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
    Backend, DataPlane, ForwardingPath, Frontend, NextHop, Pods, PreviousPlan, backups, checks,
    nat, silent_hosts,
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
    let same = last.filter(|last| {
        last.view.has_service_proxy == view.has_service_proxy
            && last.has_same_paths(topology)
            && !last.moves_backend(topology)
    });
    let of_service = |(address, balancer): (&TransportAddr, &Arc<LoadBalancer>)| {
        let is_served = topology.vips.contains_key(&address.0) && !balancer.lacks_frontend();
        let known = last.and_then(|last| last.frontend(address));
        let frontend = || match known {
            Some(known) if same.is_some_and(|it| it.has_same_pods(address, balancer)) => {
                Arc::clone(known)
            }
            known => reuse(known, of_service(topology, balancer, address.0)),
        };
        is_served
            .then(|| (*address, frontend()))
            .filter(|(_, it)| !by_nftables(view) || it.delegated.is_none())
    };
    // Like Go kube-vip, WireGuard mode needs no service proxy.
    let is_left_to_proxy = by_nftables(view) && view.config.wireguard.is_none();
    if !is_left_to_proxy
        && let (Some(last), Some(changes)) = (same, changes)
        && let Some(changed) = changes.affected_ports(&last, view)
    {
        let ports = changed.iter().filter_map(|address| Some((address, view.ports.get(address)?)));
        let mut now: Part = ports.filter_map(of_service).collect();
        now.extend(of_config(topology));
        return replan(topology, &last, changed, &now);
    }
    let mut frontends = match is_left_to_proxy {
        true => offline_nodes::plan(topology),
        // Building the map in bulk from sorted input is faster than inserting.
        false => view.ports.iter().filter_map(of_service).collect(),
    };
    frontends.extend(of_config(topology));
    let hops = nat::hops(&frontends, view, topology.seed);
    (frontends, hops)
}

/// Updates the last plan's frontends: inserts those in `now`, and removes the other `changed` ones.
fn replan(
    topology: &Topology<'_>,
    last: &PreviousPlan<'_>,
    mut changed: BTreeSet<TransportAddr>,
    now: &Part,
) -> (Frontends, Hops) {
    let DataPlane { frontends: known, hops, .. } = &last.desired.dataplane;
    let mut frontends = known.clone();
    let mut has_same_hops = last.view.ports.is_empty() == topology.view.ports.is_empty();
    changed.extend(now.keys());
    let config = &topology.view.config;
    // Paths add and remove the frontends that the TCP proxy can serve too.
    if !config.features.host.balancers.is_empty() {
        changed.extend(known.keys());
    }
    // With `AllDown::Local`, so does backend health.
    for it in config.load_balancers.iter().filter(|it| it.all_down == AllDown::Local) {
        changed.extend(it.on(&config.vips).map(|vip| (*vip, it.port, it.protocol)));
    }
    for address in &changed {
        let (old, new) = (known.get(address), now.get(address));
        has_same_hops &= old == new || old.into_iter().chain(new).all(|it| !it.has_hops());
        frontends.set(address, new.cloned());
    }
    let hops = if has_same_hops {
        hops.clone()
    } else {
        nat::hops(&frontends, topology.view, topology.seed)
    };
    (frontends, hops)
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
    let on_vips = config.load_balancers.iter().filter(|it| it.bind_to_vip && is_balanced(it));
    let ports = on_vips.flat_map(|balancer| {
        let owned = balancer
            .on(&config.vips)
            .filter(|vip| is_owned(vips, vip) && !config.options_of(&balancer.name).covers(**vip));
        owned.map(|vip| (*vip, balancer.port, balancer.protocol))
    });
    let has_listener = |port: &TransportAddr| {
        let backends = frontends.get(port).into_iter().flat_map(|it| &it.backends);
        backends.into_iter().any(|(at, it)| it.way == ForwardingPath::Here && at.port() == port.1)
    };
    ports.filter(|port| !has_listener(port)).collect()
}

/// The frontends of configured load balancers, excluding Services.
fn of_config(topology: &Topology<'_>) -> Part {
    let (view, config) = (topology.view, &topology.view.config);
    let mut frontends = Part::new();
    let whole = |balancer: &LoadBalancer, address: &IpAddr| {
        Arc::new(frontend(topology, balancer, *address))
    };
    for balancer in config.load_balancers.iter().filter(|it| is_balanced(it)) {
        if checks::is_left_to_host(balancer, &view.health) {
            continue;
        }
        let key = |address| (address, balancer.port, balancer.protocol);
        if balancer.bind_to_vip {
            let vips = balancer.on(&config.vips);
            frontends.extend(vips.map(|address| (key(*address), whole(balancer, address))));
            continue;
        }
        // Include the peers' addresses, to deliver the packets that they forward.
        let known = config.peers().flat_map(|peer| &peer.addresses);
        frontends.extend(known.map(|address| (key(*address), whole(balancer, address))));
        // An address that no peer knows is served by this host alone.
        let own =
            host_addresses(view).filter(|own| config.peers().all(|p| !p.addresses.contains(own)));
        frontends.extend(own.map(|address| {
            let mut frontend = frontend(topology, balancer, address);
            match (
                config.remote_peers.is_empty(),
                config.options_of(&balancer.name).covers(address),
            ) {
                (true, _) => {}
                (false, true) => frontend.backends.clear(),
                (false, false) => {
                    frontend.backends.retain(|_, backend| backend.way == ForwardingPath::Here);
                    exclude(&mut frontend, balancer.all_down, true);
                }
            }
            (key(address), Arc::new(frontend))
        }));
    }
    frontends.retain(|(address, ..), frontend| !is_left_to_proxy(view, *address, frontend));
    frontends
}

/// Whether the TCP proxy must serve an address, because only it can reach the backends, or nobody may.
fn is_left_to_proxy(view: &View, address: IpAddr, frontend: &Frontend) -> bool {
    let options = view.config.options_of(&frontend.name);
    match options.covers(address) {
        true => frontend.backends.values().all(|it| matches!(it.way, ForwardingPath::None(_))),
        false => frontend.host_address && !options.listen.is_empty(),
    }
}

/// Whether the nftables data plane is in use. Services are then left to kube-proxy, whose rules are equivalent.
pub(super) fn by_nftables(view: &View) -> bool {
    view.forwards.is_some()
}

/// See [`DataPlane::service_proxy_ports`].
pub(super) fn service_proxy_ports(view: &View, vips: &Vips) -> BTreeSet<TransportAddr> {
    let mut ports = BTreeSet::new();
    for (port, balancer) in view.ports.iter() {
        let is_listed = if by_nftables(view) {
            vips.get(&port.0).is_some_and(|vip| vip.guarded)
        } else {
            !is_balanced(balancer)
        };
        if is_listed {
            ports.insert(*port);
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
    let (v4, paths) = (vip.is_ipv4(), topology.node_paths(balancer, vip));
    let is_usual = |it: &config::Backend| {
        let is_known = it.node.as_deref().is_some_and(|node| paths.contains_key(node));
        is_known && !topology.hosts.contains(&it.address) && !topology.is_virtual(&it.address)
    };
    let mut backends = balancer.backends.iter().filter(|it| it.address.is_ipv4() == v4);
    let is_plain = matches!(balancer.forwarding, Forwarding::Auto | Forwarding::Bypass)
        && balancer.health_check.is_none()
        && topology.view.config.wireguard.is_none()
        && !nat::is_from_node(balancer);
    let port = (vip, balancer.port, balancer.protocol);
    let mut outdated = topology.view.outdated_ports().values();
    let has_own_paths =
        outdated.any(|ports| ports.contains(&port) || super::peers::outlasts_agents(balancer));
    if !is_plain || has_own_paths || !backends.all(is_usual) {
        let mut frontend = frontend(topology, balancer, vip);
        // VIPs as backends could form a forwarding loop.
        for (address, backend) in &mut frontend.backends {
            if topology.is_virtual(&address.ip()) {
                backend.way =
                    ForwardingPath::None(format!("{} is a virtual IP itself", address.ip()));
            }
        }
        return frontend;
    }
    let pods = Pods { balancer: Arc::clone(balancer), v4, ways: paths };
    let mut frontend = Frontend { pods: Some(pods), ..unserved(topology, balancer, vip) };
    silent_hosts::restore_paths(topology, balancer, vip, &mut frontend);
    frontend
}

/// Plans a load balancer's frontend on one address.
fn frontend(topology: &Topology<'_>, balancer: &LoadBalancer, address: IpAddr) -> Frontend {
    let view = topology.view;
    let unready = view.unready.as_ref();
    let is_same = |it: &&config::Backend| it.address.is_ipv4() == address.is_ipv4();
    let backends = balancer.backends.iter().filter(is_same);
    let mut frontend = Frontend {
        backends: backends
            .map(|backend| {
                let identity = SocketAddr::new(backend.address, backend.port);
                let check = checks::of(&view.config, balancer, backend);
                let agreed = unready.zip(check.as_ref()).map(|(unready, check)| {
                    // Avoids formatting the key in the common case.
                    unready.is_empty() || !unready.contains(&check.question())
                });
                let health = check.and_then(|check| view.health.get(&check)).cloned().map(Box::new);
                (identity, Backend { health, agreed, ..topology.of(balancer, backend, address) })
            })
            .collect(),
        ..unserved(topology, balancer, address)
    };
    silent_hosts::restore_paths(topology, balancer, address, &mut frontend);

    let owned = match balancer.bind_to_vip {
        true => is_owned(topology.vips, &address),
        false => host_addresses(view).any(|own| own == address),
    };
    exclude(&mut frontend, balancer.all_down, owned);
    let available = frontend.backends.iter().filter(|(_, it)| it.is_usable() && !it.excluded);
    for standby in
        backups::on_standby(view.config.options_of(&balancer.name), available.map(|it| *it.0))
    {
        frontend.backends.entry(standby).and_modify(|it| it.weight = 0);
    }
    frontend
}

/// Plans a frontend without its backends.
fn unserved(topology: &Topology<'_>, balancer: &LoadBalancer, address: IpAddr) -> Frontend {
    let of_version = |range: &IpNet| range.addr().is_ipv4() == address.is_ipv4();
    let sources = |ranges: &Vec<IpNet>| ranges.iter().copied().filter(of_version).collect();
    let routed = topology.vips.get(&address).is_some_and(|vip| vip.routed)
        || topology.view.config.is_also_anycast(&address);
    Frontend {
        name: Arc::clone(&balancer.name),
        size: balancer.table_size,
        affinity: balancer.affinity,
        affinity_timeout: balancer.affinity_timeout,
        seed: topology.seed,
        host_address: !balancer.bind_to_vip,
        routed,
        // A reply to a routed VIP might come to any host.
        from_node: routed && topology.view.config.wireguard.is_none()
            || nat::is_from_node(balancer),
        // When a partition heals, clients of the other side's owner may reach this host before it finds their backends.
        silent: balancer.no_backend == NoBackend::Drop || topology.is_cut_off(address.is_ipv4()),
        rate_limit: balancer.rate_limit,
        sources: balancer.source_ranges.as_ref().map(sources),
        ..Frontend::default()
    }
}

/// Excludes unhealthy backends, unless all are down and the policy fails open.
fn exclude(frontend: &mut Frontend, all_down: AllDown, owned: bool) {
    let mut usable = frontend.backends.values().filter(|backend| backend.is_usable()).peekable();
    let some = usable.peek().is_some();
    let has_failed =
        |it: &Backend| it.is_down(owned) && !it.health.as_deref().is_some_and(Health::is_pending);
    frontend.all_down = some && all_down != AllDown::Refuse && usable.all(has_failed);
    for backend in frontend.backends.values_mut() {
        backend.excluded = backend.is_down(owned) && !frontend.all_down;
    }
}

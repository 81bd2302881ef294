//! Balanced ports and the ways to their backends.

mod delegation;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::{CowMap, reuse};

pub(super) use self::delegation::{needs_frontend, stopped};
use super::backend_paths::Places;
use super::changes::Changes;
use super::vips::{Vips, host_addresses, is_owned};
use super::{Backend, DataPlane, Frontend, Last, NextHop, Pods, Way, checks, nat};
use crate::config::{
    self, AllDown, Config, Forwarding, LoadBalancer, NoBackend, ServicePorts, TransportAddr,
};
use crate::view::View;

pub(super) type Frontends = CowMap<TransportAddr, Arc<Frontend>>;

/// Some of them.
type Part = BTreeMap<TransportAddr, Arc<Frontend>>;

/// Where packets go next that are translated, by a name for each.
type Hops = BTreeMap<String, NextHop>;

/// All balanced ports, and the next hops of translated packets.
pub(super) fn plan(
    places: &Places<'_>,
    last: Option<Last<'_>>,
    changes: Option<&Changes<'_>>,
) -> (Frontends, Hops) {
    let view = places.view;
    let same = last.filter(|last| {
        last.view.has_service_proxy == view.has_service_proxy
            && last.has_same_ways(places)
            && !last.moves_backend(places)
    });
    let of_service = |(place, balancer): (&TransportAddr, &Arc<LoadBalancer>)| {
        let is_served =
            needs_frontend(places.vips, balancer, &place.0) && places.vips.contains_key(&place.0);
        let known = last.and_then(|last| last.frontend(place));
        let frontend = || match known {
            Some(known) if same.is_some_and(|it| it.has_same_pods(place, balancer)) => {
                Arc::clone(known)
            }
            known => reuse(known, of_service(places, balancer, place.0)),
        };
        is_served
            .then(|| (*place, frontend()))
            .filter(|(_, it)| !by_rules(view) || it.delegated.is_none())
    };
    // Like Go kube-vip, WireGuard mode needs no service proxy.
    let is_left_to_proxy = by_rules(view) && view.config.wireguard.is_none();
    let services = if is_left_to_proxy { &ServicePorts::default() } else { &view.ports };
    if let (Some(last), Some(changes)) = (same, changes)
        && let Some(changed) = changes.places(&last, view)
    {
        let ports = changed.iter().filter_map(|place| Some((place, services.get(place)?)));
        let mut now: Part = ports.filter_map(of_service).collect();
        now.extend(of_config(places));
        return replan(places, &last, changed, &now);
    }
    // They are in order, and a map that is made of them at once is made sooner.
    let mut frontends: Frontends = services.iter().filter_map(of_service).collect();
    frontends.extend(of_config(places));
    let hops = nat::hops(&frontends, view, places.seed);
    (frontends, hops)
}

/// The same where only these are different: `changed`, as `now` has them, and whatever else is there.
fn replan(
    places: &Places<'_>,
    last: &Last<'_>,
    mut changed: BTreeSet<TransportAddr>,
    now: &Part,
) -> (Frontends, Hops) {
    let DataPlane { frontends: known, hops, .. } = &last.desired.dataplane;
    let mut frontends = known.clone();
    let mut has_same_hops = last.view.ports.is_empty() == places.view.ports.is_empty();
    changed.extend(now.keys());
    let config = &places.view.config;
    // Their frontends come and go with the backends' health.
    for it in config.load_balancers.iter().filter(|it| it.all_down == AllDown::Local) {
        changed.extend(it.on(&config.vips).map(|vip| (*vip, it.port, it.protocol)));
    }
    for place in &changed {
        let (old, new) = (known.get(place), now.get(place));
        has_same_hops &= old == new || old.into_iter().chain(new).all(|it| !it.has_hops());
        frontends.set(place, new.cloned());
    }
    let hops =
        if has_same_hops { hops.clone() } else { nat::hops(&frontends, places.view, places.seed) };
    (frontends, hops)
}

fn is_balanced(balancer: &LoadBalancer) -> bool {
    balancer.forwarding != Forwarding::Bypass
}

/// Ports that the configuration names, on VIPs that this host owns, where no backend here listens at the same number.
pub(super) fn unheard(
    config: &Config,
    frontends: &Frontends,
    vips: &Vips,
) -> BTreeSet<TransportAddr> {
    let on_vips = config.load_balancers.iter().filter(|it| it.bind_to_vip && is_balanced(it));
    let ports = on_vips.flat_map(|balancer| {
        let owned = balancer.on(&config.vips).filter(|vip| is_owned(vips, vip));
        owned.map(|vip| (*vip, balancer.port, balancer.protocol))
    });
    let is_heard = |port: &TransportAddr| {
        let backends = frontends.get(port).into_iter().flat_map(|it| &it.backends);
        backends.into_iter().any(|(at, it)| it.way == Way::Here && at.port() == port.1)
    };
    ports.filter(|port| !is_heard(port)).collect()
}

/// Ports that the configuration names.
fn of_config(places: &Places<'_>) -> Part {
    let (view, config) = (places.view, &places.view.config);
    let mut frontends = Part::new();
    let whole =
        |balancer: &LoadBalancer, address: &IpAddr| Arc::new(frontend(places, balancer, *address));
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
        // Each host's known addresses: a peer must know them too, to deliver what is sent on.
        let known = config.peers().flat_map(|peer| &peer.addresses);
        frontends.extend(known.map(|address| (key(*address), whole(balancer, address))));
        // An address that no peer knows is served by this host alone.
        let own =
            host_addresses(view).filter(|own| config.peers().all(|p| !p.addresses.contains(own)));
        frontends.extend(own.map(|address| {
            let mut frontend = frontend(places, balancer, address);
            frontend.backends.retain(|_, backend| backend.way == Way::Here);
            exclude(&mut frontend, balancer.all_down, true);
            (key(address), Arc::new(frontend))
        }));
    }
    frontends
}

/// Whether rules of the packet filter balance. What kube-proxy serves is left to it then: its rules are as
/// good.
pub(super) fn by_rules(view: &View) -> bool {
    view.forwards.is_some()
}

/// See [`DataPlane::service_proxy_ports`].
pub(super) fn service_proxy_ports(view: &View, vips: &Vips) -> BTreeSet<TransportAddr> {
    let ports = by_rules(view).then(|| view.ports.keys()).into_iter().flatten();
    ports.filter(|port| vips.get(&port.0).is_some_and(|vip| vip.guarded)).copied().collect()
}

/// A port of a Service on an address.
pub(super) fn of_service(
    places: &Places<'_>,
    balancer: &Arc<LoadBalancer>,
    vip: IpAddr,
) -> Frontend {
    let mut frontend = with_pods(places, balancer, vip);
    delegation::apply(places, balancer, vip, &mut frontend);
    frontend
}

/// A Service port with this host's own paths to its Pods.
fn with_pods(places: &Places<'_>, balancer: &Arc<LoadBalancer>, vip: IpAddr) -> Frontend {
    let (v4, ways) = (vip.is_ipv4(), places.ways(balancer, vip));
    let is_usual = |it: &config::Backend| {
        let is_known = it.node.as_deref().is_some_and(|node| ways.contains_key(node));
        is_known && !places.hosts.contains(&it.address) && !places.is_virtual(&it.address)
    };
    let mut backends = balancer.backends.iter().filter(|it| it.address.is_ipv4() == v4);
    let is_plain = matches!(balancer.forwarding, Forwarding::Auto | Forwarding::Bypass)
        && balancer.health_check.is_none()
        && places.view.config.wireguard.is_none()
        && !nat::is_from_node(balancer);
    if !is_plain || !backends.all(is_usual) {
        let mut frontend = frontend(places, balancer, vip);
        // Two that led to each other would send packets round and round.
        for (place, backend) in &mut frontend.backends {
            if places.is_virtual(&place.ip()) {
                backend.way = Way::None(format!("{} is a virtual IP itself", place.ip()));
            }
        }
        return frontend;
    }
    let pods = Pods { balancer: Arc::clone(balancer), v4, ways };
    Frontend { pods: Some(pods), ..unserved(places, balancer, vip) }
}

/// A port on an address.
fn frontend(places: &Places<'_>, balancer: &LoadBalancer, address: IpAddr) -> Frontend {
    let view = places.view;
    let unready = view.unready.as_ref();
    let is_same = |it: &&config::Backend| it.address.is_ipv4() == address.is_ipv4();
    let backends = balancer.backends.iter().filter(is_same);
    let mut frontend = Frontend {
        backends: backends
            .map(|backend| {
                let identity = SocketAddr::new(backend.address, backend.port);
                let check = checks::of(balancer, backend);
                let agreed = unready.zip(check.as_ref()).map(|(unready, check)| {
                    // Mostly there is none.
                    unready.is_empty() || !unready.contains(&check.question())
                });
                let health = check.and_then(|check| view.health.get(&check)).cloned().map(Box::new);
                (identity, Backend { health, agreed, ..places.of(balancer, backend, address) })
            })
            .collect(),
        ..unserved(places, balancer, address)
    };
    let owned = match balancer.bind_to_vip {
        true => is_owned(places.vips, &address),
        false => host_addresses(view).any(|own| own == address),
    };
    exclude(&mut frontend, balancer.all_down, owned);
    frontend
}

/// The same without backends.
fn unserved(places: &Places<'_>, balancer: &LoadBalancer, address: IpAddr) -> Frontend {
    let of_version = |range: &IpNet| range.addr().is_ipv4() == address.is_ipv4();
    let sources = |ranges: &Vec<IpNet>| ranges.iter().copied().filter(of_version).collect();
    let routed = places.vips.get(&address).is_some_and(|vip| vip.routed);
    Frontend {
        name: Arc::clone(&balancer.name),
        size: balancer.table_size,
        affinity: balancer.affinity,
        affinity_timeout: balancer.affinity_timeout,
        seed: places.seed,
        host_address: !balancer.bind_to_vip,
        routed,
        // A reply to a routed VIP might come to any host.
        from_node: routed && places.view.config.wireguard.is_none() || nat::is_from_node(balancer),
        silent: balancer.no_backend == NoBackend::Drop,
        rate_limit: balancer.rate_limit,
        sources: balancer.source_ranges.as_ref().map(sources),
        ..Frontend::default()
    }
}

/// Leaves out what is down, unless that would leave nothing.
fn exclude(frontend: &mut Frontend, all_down: AllDown, owned: bool) {
    let mut usable = frontend.backends.values().filter(|backend| backend.is_usable()).peekable();
    let some = usable.peek().is_some();
    frontend.all_down =
        some && all_down != AllDown::Refuse && usable.all(|backend| backend.is_down(owned));
    for backend in frontend.backends.values_mut() {
        backend.excluded = backend.is_down(owned) && !frontend.all_down;
    }
}

//! Plans the routes that this host announces, and the devices that routed VIPs are assigned to.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, reuse};
use kube_vip_bgp::{Aggregates, Community, Routes};

use super::vips::Vips;
use super::{PreviousPlan, checks, nat, pace};
use crate::config::{
    self, AddressRule, AllDown, Announce, ChangedPorts, Holding, LoadBalancer, Owner, Peering,
    Protocol, Reaches, Router, RoutingTable,
};
use crate::view::{Hop, View};

/// The desired BGP sessions and routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    pub peerings: Vec<Peering>,
    /// The routes to advertise by BGP.
    pub bgp: Arc<Routes>,
    pub table: Option<RoutingTable>,
    /// Kernel routes as VIP and interface index, sorted.
    pub table_routes: Arc<Vec<(IpAddr, u32)>>,
    /// While false, nothing is announced or withdrawn: see [`View::converged`].
    pub converged: bool,
    /// The routes are to be withdrawn, though this host could serve them.
    pub drained: bool,
}

impl Routing {
    /// Whether this host could serve any VIP.
    pub fn has_routes(&self) -> bool {
        !self.bgp.is_empty() || !self.table_routes.is_empty()
    }
}

/// Why this host does not announce a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withheld {
    /// This host is not the owner of an elected VIP, or a rule leaves it no router.
    NotOwner,
    /// This host lacks the VIP's interface.
    NoInterface,
    /// [`Config::local_server`](config::Config::local_server) has not passed its check.
    ServerDown,
    /// The VIP's Services have no endpoint of its IP family.
    NoEndpoint,
    /// The VIP's Services have `externalTrafficPolicy: Local` and no local endpoint.
    NoLocalEndpoint,
    /// The VIP is not assigned locally yet.
    NotHeld,
    /// See [`Routing::drained`].
    Drained,
    /// See [`View::converged`].
    Converging,
}

impl Withheld {
    /// The human-readable reason.
    pub fn words(self) -> &'static str {
        match self {
            Self::NotOwner => "only its owner announces it",
            Self::NoInterface => "this node lacks its interface",
            Self::ServerDown => "this node's API server fails its health check",
            Self::NoEndpoint => "it has no endpoint of this IP version",
            Self::NoLocalEndpoint => "no endpoint on this node (externalTrafficPolicy: Local)",
            Self::NotHeld => "the address is not on this node yet",
            Self::Drained => "this node is drained",
            Self::Converging => "this node is still learning its peers",
        }
    }
}

pub(super) fn plan(view: &View, vips: &Vips, last: Option<&PreviousPlan<'_>>) -> Option<Routing> {
    let routing = view.config.routing.as_ref()?;
    let has_route = |(address, vip): &(&IpAddr, &config::Vip)| {
        vip.is_routed() || view.config.routes_of(address).is_some()
    };
    let served = view.config.vips.iter().filter(has_route);
    let served =
        served.filter(|(address, vip)| withhold_reason(view, vips, address, vip).is_none());
    let (mut bgp, mut table) = (Vec::new(), Vec::new());
    for (address, vip) in served {
        match vip.announce {
            Announce::Routers | Announce::Link => bgp.push((*address, vip.attributes.clone())),
            Announce::Table => table.extend(route_link(view, address).map(|it| (*address, it))),
            Announce::WireGuard => {}
        }
    }
    let last = last.and_then(|last| last.desired.announcements.routing.as_ref());
    Some(Routing {
        peerings: routing.peerings.clone(),
        bgp: reuse(last.map(|it| &it.bgp), bgp.into_iter().collect()),
        table: routing.table.clone(),
        table_routes: reuse(last.map(|it| &it.table_routes), table),
        converged: view.converged,
        drained: view.drained,
    })
}

/// The part of `all` that one router gets, with its attributes there.
#[doc(hidden)]
pub fn routes_for(
    router: &Router,
    all: &Arc<Routes>,
    rules: &CowMap<IpAddr, Arc<AddressRule>>,
) -> Arc<Routes> {
    if rules.is_empty() {
        return Arc::clone(all);
    }
    let key = (router.address.clone(), router.port);
    let selected = all.iter().filter_map(|(address, own)| {
        let Some(routes) = rules.get(address).and_then(|rule| rule.routes.as_ref()) else {
            return Some((*address, own.clone()));
        };
        // The pool's attributes come from the administrator, so they win over a tenant's.
        let limit = &routes.iter().find(|route| route.router == key)?.attributes;
        let mut merged = limit.over(own);
        if merged.communities.len() > Community::MOST {
            merged.communities = limit.communities.iter().take(Community::MOST).copied().collect();
        }
        Some((*address, merged))
    });
    Arc::new(selected.collect())
}

/// The aggregates that one router gets for the addresses in `all`.
pub fn aggregates_for(router: &Router, all: &Routes, reaches: &Reaches) -> Aggregates {
    let key = (router.address.clone(), router.port);

    let mut aggregates = Aggregates::new();
    for (_, reach) in reaches.iter().filter(|(address, _)| all.contains_key(address)) {
        for (prefix, route) in reach.aggregates.iter().filter(|(_, route)| route.router == key) {
            let merged = aggregates.entry(*prefix).or_default();
            *merged = merged.over(&route.attributes);
            merged.communities.truncate(Community::MOST);
        }
    }
    aggregates
}

/// Why a routed VIP is not announced; `None` if it is.
pub fn withheld(view: &View, vips: &Vips, address: &IpAddr) -> Option<Withheld> {
    let vip = view.config.vips.get(address)?;
    let drained = view.drained.then_some(Withheld::Drained);
    let converging =
        (!view.converged && view.config.wireguard.is_none()).then_some(Withheld::Converging);
    drained.or_else(|| withhold_reason(view, vips, address, vip)).or(converging)
}

fn withhold_reason(
    view: &View,
    vips: &Vips,
    address: &IpAddr,
    vip: &config::Vip,
) -> Option<Withheld> {
    let planned = vips.get(address);
    let owns = planned.is_some_and(|it| it.grant.is_some());
    let is_anycast = vip.owner == Owner::Everyone || view.config.is_also_anycast(address);
    if !owns && !is_anycast || view.config.lacks_router_for(address) {
        return Some(Withheld::NotOwner);
    }
    if view.config.interface_of(address).is_none() {
        return Some(Withheld::NoInterface);
    }
    if vip.needs_local_server && is_server_up(view) != Some(true) {
        return Some(Withheld::ServerDown);
    }
    if vip.is_routed() && vip.holding != Holding::Nowhere && !planned.is_some_and(|it| it.held) {
        return Some(Withheld::NotHeld);
    }
    // Services may share an address: one that can be served here is enough.
    let ports = view.ports.starting_at(&(*address, 0, Protocol::Tcp));
    let ports = ports.take_while(|(port, _)| port.0 == *address);
    let ports: Vec<_> = ports.collect();

    // A port without a frontend reaches the service proxy only where the address is assigned.
    if !owns && !vip.is_routed() && ports.iter().any(|(_, balancer)| balancer.lacks_frontend()) {
        return Some(Withheld::NotOwner);
    }

    let mut lacks =
        ports.into_iter().map(|(_, balancer)| missing_endpoint_reason(view, balancer, address));
    let first = lacks.next()??;
    lacks.all(|it| it.is_some()).then_some(first)
}

/// Checks that a port has a usable endpoint. Terminating Pods count while they serve, so rolling updates keep a
/// route.
fn missing_endpoint_reason(view: &View, balancer: &LoadBalancer, vip: &IpAddr) -> Option<Withheld> {
    let has_endpoints = balancer.serving_endpoints().next().is_some();
    // Pods may need egress to become ready.
    if !has_endpoints && view.config.vips.get(vip).is_some_and(|it| it.egress) {
        return None;
    }
    if !has_endpoints && balancer.all_down == AllDown::Refuse {
        return Some(Withheld::NoEndpoint);
    }

    let own = Some(view.config.local_peer.id.as_str());
    let mut backends =
        balancer.serving_endpoints().filter(|it| it.address.is_ipv4() == vip.is_ipv4());
    if nat::preserves_client_ip(balancer) {
        return (!backends.any(|it| it.node.as_deref() == own))
            .then_some(Withheld::NoLocalEndpoint);
    }
    // A Service without endpoints only gets here if it opted in to being announced.
    (has_endpoints && backends.next().is_none()).then_some(Withheld::NoEndpoint)
}

/// Whether the `changed` ports' new endpoints may change the announced routes.
pub(super) fn may_change(view: &View, changed: &ChangedPorts) -> bool {
    view.config.routing.is_some()
        && changed.iter().any(|(port, new)| {
            view.ports.get(port).map(|old| missing_endpoint_reason(view, old, &port.0))
                != Some(missing_endpoint_reason(view, new, &port.0))
        })
}

/// The device to assign a routed VIP to. `None` while the local server is down, so that local clients are routed to a
/// healthy host.
pub(super) fn device<'a>(
    view: &'a View,
    address: &IpAddr,
    vip: &'a config::Vip,
    owns: bool,
) -> Option<&'a str> {
    let is_down = vip.needs_local_server && is_server_up(view) == Some(false);
    let is_here =
        owns || vip.owner == Owner::Everyone || view.inherited_addresses().contains(address);
    match &vip.holding {
        _ if is_down || !is_here => None,
        _ if vip.announce == Announce::WireGuard => {
            Some(super::features::wireguard::link(view, address)?.0)
        }
        Holding::Interface => view.config.interface_of(address).map(String::as_str),
        Holding::Device(name) => Some(name.as_str()),
        Holding::Nowhere => None,
    }
}

/// The local server's health; `None` until the check has a result.
pub fn is_server_up(view: &View) -> Option<bool> {
    let Some(check) = checks::local_server(&view.config) else { return Some(true) };
    view.health.get(&check).filter(|health| health.sure).map(|health| health.up)
}

fn route_link(view: &View, address: &IpAddr) -> Option<u32> {
    let device = view.config.routing.as_ref()?.table.as_ref()?.device.as_ref();
    Some(view.links.get(device.or_else(|| view.config.interface_of(address))?)?.index)
}

/// Whether this host can reach none of its peers. False with a single peer, or for an owner on a link: the others may
/// have died, and their clients should get resets.
pub fn has_lost_all_peers(view: &View) -> bool {
    let is_lost = |hop: &Hop| {
        matches!(hop, Hop::Unresolved { .. } | Hop::Routed { mac: None, .. } | Hop::Unreachable)
    };
    let peers = view.config.probed_peers();
    let mut hops =
        peers.clone().flat_map(|peer| &peer.addresses).filter_map(|it| view.hops.get(it));
    peers.count() > 1 && hops.all(is_lost) && (view.config.routing.is_some() || is_standby(view))
}

/// Whether only other hosts send this one packets to balance.
fn is_standby(view: &View) -> bool {
    !pace::is_entry(view) && view.config.load_balancers.iter().all(|balancer| balancer.bind_to_vip)
}

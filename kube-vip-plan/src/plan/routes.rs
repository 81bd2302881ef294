//! Plans the routes that this host announces, and the devices that routed VIPs are assigned to.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, reuse};
use kube_vip_bgp::{Aggregates, Attributes, Community, Routes};

use super::features::wireguard;
use super::vips::{Vips, ports_at};
use super::{PreviousPlan, checks, nat, nodes, pace};
use crate::config::{
    self, AddressRule, AllDown, Announce, ChangedPorts, Holding, LoadBalancer, Owner, Peering,
    Reaches, Router, RoutingTable,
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
    /// Whether there is any route to announce, by BGP or in the kernel's routing table.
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

/// Plans the BGP and kernel routes of the VIPs that this host can serve. Returns `None` unless routing is configured.
pub(super) fn plan(view: &View, vips: &Vips, last: Option<&PreviousPlan<'_>>) -> Option<Routing> {
    let routing = view.config.routing.as_ref()?;

    let mut bgp_routes = Vec::new();
    let mut table_routes = Vec::new();
    for (address, vip) in view.config.vips.iter() {
        // An address pool can add BGP routes even to a VIP that is announced on a link.
        let has_route = vip.is_routed() || view.config.routes_of(address).is_some();
        if !has_route || vip_specific_obstacle(view, vips, address, vip).is_some() {
            continue;
        }

        match vip.announce {
            Announce::Routers | Announce::Link => {
                bgp_routes.push((*address, vip.attributes.clone()));
            }
            Announce::Table => {
                if let Some(interface) = table_route_interface(view, address) {
                    table_routes.push((*address, interface));
                }
            }
            Announce::WireGuard => {}
        }
    }

    // `reuse` keeps the last plan's `Arc` if the routes are unchanged, so that drivers can skip them.
    let old = last.and_then(|last| last.desired.announcements.routing.as_ref());
    Some(Routing {
        peerings: routing.peerings.clone(),
        bgp: reuse(old.map(|old| &old.bgp), bgp_routes.into_iter().collect()),
        table: routing.table.clone(),
        table_routes: reuse(old.map(|old| &old.table_routes), table_routes),
        converged: view.converged,
        drained: view.drained,
    })
}

/// Selects the BGP routes to advertise to one `router`, out of `all` that this host announces.
///
/// An address pool's entry in `rules` can limit an address to certain routers, and add path attributes for each. An
/// address without such a rule goes to every router unchanged.
pub fn routes_for(
    router: &Router,
    all: &Arc<Routes>,
    rules: &CowMap<IpAddr, Arc<AddressRule>>,
) -> Arc<Routes> {
    if rules.is_empty() {
        return Arc::clone(all);
    }

    let this_router = (router.address.clone(), router.port);
    let mut selected = Vec::new();
    for (address, vip_attributes) in all.iter() {
        let Some(pool_routes) = rules.get(address).and_then(|rule| rule.routes.as_ref()) else {
            selected.push((*address, vip_attributes.clone()));
            continue;
        };

        if let Some(route) = pool_routes.iter().find(|route| route.router == this_router) {
            selected.push((*address, merge_attributes(&route.attributes, vip_attributes)));
        }
    }
    Arc::new(Routes::from_iter(selected))
}

/// Combines the BGP path attributes of an address pool with those of a VIP. The pool's come from the administrator, so
/// they win over a tenant's. If there are too many communities in all, only the pool's are kept.
fn merge_attributes(pool: &Attributes, vip: &Attributes) -> Attributes {
    let mut merged = pool.over(vip);
    if merged.communities.len() > Community::MOST {
        merged.communities = pool.communities.iter().take(Community::MOST).copied().collect();
    }
    merged
}

/// The aggregate routes to advertise to one router, with their merged attributes. `requests` maps each address to the
/// aggregates that it asks for. Only the addresses in `announced` count.
pub fn aggregates_for(router: &Router, announced: &Routes, requests: &Reaches) -> Aggregates {
    let this_router = (router.address.clone(), router.port);

    let mut aggregates = Aggregates::new();
    for (address, request) in requests.iter() {
        if !announced.contains_key(address) {
            continue;
        }

        for (prefix, route) in &request.aggregates {
            if route.router != this_router {
                continue;
            }

            // Addresses may share a prefix. `over` combines their communities, and otherwise prefers the attributes
            // that are there already.
            let attributes = aggregates.entry(*prefix).or_default();
            *attributes = attributes.over(&route.attributes);
            let max_communities = Community::MOST;
            attributes.communities.truncate(max_communities);
        }
    }
    aggregates
}

/// The reason why this host does not announce the route of a VIP. Returns `None` if it does, or if the address is not a
/// VIP.
pub fn withheld(view: &View, vips: &Vips, address: &IpAddr) -> Option<Withheld> {
    let vip = view.config.vips.get(address)?;

    if view.drained {
        return Some(Withheld::Drained);
    }
    if let Some(reason) = vip_specific_obstacle(view, vips, address, vip) {
        return Some(reason);
    }
    // A host that is still learning its peers cannot forward to them as the others do. In WireGuard mode, no host
    // forwards to a peer's load balancer.
    if !view.converged && view.config.wireguard.is_none() {
        return Some(Withheld::Converging);
    }
    None
}

/// The reason why this host must not announce a route for this particular VIP, or `None` if it may. `vip` is the
/// address's configuration, and `planned_vips` has its state in the data plane. The caller checks the reasons that
/// apply to the whole host: being drained, or still learning its peers.
fn vip_specific_obstacle(
    view: &View,
    planned_vips: &Vips,
    address: &IpAddr,
    vip: &config::Vip,
) -> Option<Withheld> {
    let planned = planned_vips.get(address);
    let is_owner = planned.is_some_and(|planned| planned.grant.is_some());
    let is_anycast = vip.owner == Owner::Everyone || view.config.is_also_anycast(address);
    // `NotOwner` stands for every case in which announcing the VIP is left to other hosts.
    if (!is_owner && !is_anycast) || view.config.lacks_router_for(address) {
        return Some(Withheld::NotOwner);
    }

    if view.config.interface_of(address).is_none() {
        return Some(Withheld::NoInterface);
    }
    // A local server whose health check has no result yet counts as down.
    if vip.needs_local_server && is_server_up(view) != Some(true) {
        return Some(Withheld::ServerDown);
    }

    // A routed VIP is announced only after it has been assigned to its device, if it has one. `NotHeld` means "not
    // assigned".
    let must_be_on_interface = vip.is_routed() && vip.holding != Holding::Nowhere;
    let is_on_interface = planned.is_some_and(|planned| planned.held);
    if must_be_on_interface && !is_on_interface {
        return Some(Withheld::NotHeld);
    }

    // The service proxy gets its packets only where the address is assigned. A VIP that is announced on a link is
    // assigned only at its owner.
    let is_assigned_elsewhere = !is_owner && !vip.is_routed();
    if is_assigned_elsewhere && has_port_left_to_proxy(view, address) {
        return Some(Withheld::NotOwner);
    }

    reason_if_no_port_has_endpoints(view, address)
}

/// Whether any Service port on a VIP has no frontend, and is left entirely to the service proxy.
fn has_port_left_to_proxy(view: &View, vip: &IpAddr) -> bool {
    ports_at(&view.ports, *vip).any(|(_, balancer)| balancer.lacks_frontend())
}

/// Explains why this host can serve none of the Service ports on a VIP, by returning the first port's reason. Returns
/// `None` if it can serve at least one, which is enough to announce the route.
fn reason_if_no_port_has_endpoints(view: &View, vip: &IpAddr) -> Option<Withheld> {
    let mut first_reason = None;
    for (_, balancer) in ports_at(&view.ports, *vip) {
        // The `?` returns `None` at the first port that can be served here.
        let reason = missing_endpoint_reason(view, balancer, vip)?;
        first_reason.get_or_insert(reason);
    }
    first_reason
}

/// Why the endpoints of a Service port do not justify a route for `vip` to this host; `None` if they do. Terminating
/// Pods count while they serve, so that a rolling update keeps the route.
fn missing_endpoint_reason(view: &View, balancer: &LoadBalancer, vip: &IpAddr) -> Option<Withheld> {
    let has_endpoints = balancer.serving_endpoints().next().is_some();
    if !has_endpoints {
        // An egress VIP keeps its route. Its Pods connect from it, and may not become ready until they can.
        let is_egress_vip = view.config.vips.get(vip).is_some_and(|record| record.egress);
        if is_egress_vip {
            return None;
        }

        // A Service can opt in to being announced without endpoints. Only `externalTrafficPolicy: Local` then matters.
        let requires_endpoints = balancer.all_down == AllDown::Refuse;
        if requires_endpoints {
            return Some(Withheld::NoEndpoint);
        }
    }

    let mut pods_of_family =
        balancer.serving_endpoints().filter(|pod| pod.address.is_ipv4() == vip.is_ipv4());
    // A Service preserves the client's address if it has `externalTrafficPolicy: Local`.
    let has_policy_local = nat::preserves_client_ip(balancer);
    if has_policy_local {
        let has_local_pod = pods_of_family.any(|pod| view.is_local_pod(pod));
        return if has_local_pod { None } else { Some(Withheld::NoLocalEndpoint) };
    }

    let has_only_other_family = has_endpoints && pods_of_family.next().is_none();
    has_only_other_family.then_some(Withheld::NoEndpoint)
}

/// Whether the `changed` ports' new endpoints may change the announced routes.
pub(super) fn may_change(view: &View, changed: &ChangedPorts) -> bool {
    if view.config.routing.is_none() {
        return false;
    }

    changed.iter().any(|(port, new)| {
        let Some(old) = view.ports.get(port) else { return true };
        let (vip, ..) = port;
        missing_endpoint_reason(view, old, vip) != missing_endpoint_reason(view, new, vip)
    })
}

/// The name of the device to which this host should assign a routed VIP, or `None` if it should not have the address.
/// `is_owner` tells whether this host has won the VIP's election.
///
/// The control plane's VIP can depend on this node's API server (the "local server"). It is then not assigned while
/// that server is down, so that local clients are routed to a healthy host.
pub(super) fn device_to_assign<'a>(
    view: &'a View,
    address: &IpAddr,
    vip: &'a config::Vip,
    is_owner: bool,
) -> Option<&'a str> {
    let is_server_down = vip.needs_local_server && is_server_up(view) == Some(false);
    let is_anycast = vip.owner == Owner::Everyone;
    // A former owner keeps the address until the election names the next one.
    let awaits_next_owner = view.inherited_addresses().contains(address);
    let belongs_here = is_owner || is_anycast || awaits_next_owner;
    if is_server_down || !belongs_here {
        return None;
    }

    if vip.announce == Announce::WireGuard {
        let (name, _) = wireguard::owned_tunnel_link(view, address)?;
        return Some(name);
    }

    match &vip.holding {
        Holding::Interface => view.config.interface_of(address).map(String::as_str),
        Holding::Device(name) => Some(name.as_str()),
        Holding::Nowhere => None,
    }
}

/// Whether this node's API server passes its health check. Returns `None` until enough probes have completed (`sure`),
/// and `Some(true)` if no such check is configured.
pub fn is_server_up(view: &View) -> Option<bool> {
    let Some(check) = checks::local_server(&view.config) else { return Some(true) };
    view.health.get(&check).filter(|health| health.sure).map(|health| health.up)
}

/// The index of the interface for a VIP's route in the kernel's routing table: the device configured for that table, or
/// else the VIP's own interface.
fn table_route_interface(view: &View, address: &IpAddr) -> Option<u32> {
    let routing = view.config.routing.as_ref()?;
    let table = routing.table.as_ref()?;

    let device = table.device.as_ref().or_else(|| view.config.interface_of(address))?;
    view.links.get(device).map(|link| link.index)
}

/// Whether this host should assume that it is cut off, because it can reach none of its peers.
///
/// A host that is cut off resets no connections. That is wrong if it is the peers that have died, because their clients
/// need resets. So the result is false in two doubtful cases: if there is only one peer, or if clients send directly to
/// this host and VIPs are not routed.
pub fn has_lost_all_peers(view: &View) -> bool {
    if view.config.probed_peers().count() <= 1 {
        return false;
    }

    let addresses = nodes::remote_addresses(&view.config);
    let mut hops = addresses.filter_map(|address| view.hops.get(&address));
    let has_routed_vips = view.config.routing.is_some();
    hops.all(is_out_of_reach) && (has_routed_vips || !has_direct_clients(view))
}

/// Whether there is no route, or the next hop does not answer ARP or NDP.
fn is_out_of_reach(hop: &Hop) -> bool {
    matches!(hop, Hop::Unresolved { .. } | Hop::Routed { mac: None, .. } | Hop::Unreachable)
}

/// Whether clients send their packets to this host directly: to a VIP that it owns or announces by a route, or to a
/// load balancer on its own addresses.
fn has_direct_clients(view: &View) -> bool {
    let receives_vip_traffic = pace::is_entry(view);
    receives_vip_traffic || view.config.load_balancers.iter().any(|balancer| !balancer.bind_to_vip)
}

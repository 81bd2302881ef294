//! This node's sessions with MetalLB's peers, and each address's routes at its routers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_bgp::bfd::Timers;
use kube_vip_bgp::{ANY_EXTERNAL_AS, Attributes, Community};
use kube_vip_kubernetes::nodes::EXCLUDED;
use kube_vip_kubernetes::pools::policy::{Advertisement, BgpPeer, Kind, Policy, Selector};

use super::super::routers::default_router_id;
use super::{Exposure, Pools};
use crate::config::{
    Announce, Config, Password, Peer, Peering, Route, Router, RouterAddress, ServiceCondition,
    Speaker,
};
use crate::settings::Manager;

/// FRR's default, which MetalLB does not change.
const RESTART_TIME: Duration = Duration::from_secs(120);

/// RFC 1997.
const NO_EXPORT: Community = Community::Standard(0xffff, 0xff01);

pub(in super::super) fn peerings(policy: &Policy, local: &Peer) -> Vec<Peering> {
    if policy.metallb.as_ref().is_none_or(|metallb| metallb.holds_sessions_of(&local.id)) {
        return Vec::new();
    }
    peers(policy, &local.id).map(|(_, peer)| peering(peer, local)).collect()
}

fn peers<'a>(policy: &'a Policy, node: &str) -> impl Iterator<Item = (&'a String, &'a BgpPeer)> {
    enabled_peers(policy).filter(|(_, peer)| selects(policy, &peer.nodes, node))
}

fn enabled_peers(policy: &Policy) -> impl Iterator<Item = (&String, &BgpPeer)> {
    policy.definitions.peers.iter().filter(|(_, peer)| !peer.is_disabled)
}

pub(super) fn selects(policy: &Policy, selector: &Selector, node: &str) -> bool {
    policy.matches(selector, Kind::Node, node) == Some(true)
}

fn address_of(peer: &BgpPeer) -> RouterAddress {
    match peer.address {
        Some(address) => RouterAddress::Numbered(address),
        None => RouterAddress::Unnumbered(peer.interface.clone()),
    }
}

fn peering(peer: &BgpPeer, local: &Peer) -> Peering {
    let speaker = Speaker {
        local_as: peer.local_as,
        router_id: peer.router_id.unwrap_or_else(|| default_router_id(peer.source_address, local)),
        hold_time: Duration::from_secs(peer.hold_seconds.into()),
        keepalive: Duration::from_secs(peer.keepalive_seconds.into()),
        restart_time: peer.graceful_restart.then_some(RESTART_TIME),
        source_address: peer.source_address,
        source_interface: None,
    };

    // MetalLB's native speaker reaches distant peers without `ebgpMultiHop`.
    let is_multihop = peer.multihop || (peer.bfd.is_none() && peer.address.is_some());
    let router = Router {
        port: peer.port,
        password: Password::new(&peer.password).ok().flatten(),
        ttl: is_multihop.then_some(u8::MAX),
        bfd: peer.bfd.map(|(receive, transmit, multiplier)| Timers {
            receive: Duration::from_millis(receive.into()),
            transmit: Duration::from_millis(transmit.into()),
            multiplier,
        }),
        ..Router::new(address_of(peer), peer.remote_as.or(Some(ANY_EXTERNAL_AS)))
    };

    Peering { speaker, router }
}

fn selects_router(
    advertisement: &Advertisement,
    name: Option<&String>,
    address: &RouterAddress,
) -> bool {
    let routers = &advertisement.routers;
    routers.is_empty()
        || name.is_some_and(|name| routers.contains(name))
        || routers.contains(&address.to_string())
}

fn supports_family(peer: &BgpPeer, address: IpAddr) -> bool {
    peer.dual_stack || peer.address.is_none_or(|router| router.is_ipv4() == address.is_ipv4())
}

/// Whether any node can have a router for this advertisement, and if given, for this address's IP version.
pub(super) fn has_router(
    policy: &Policy,
    manager: &Manager,
    advertisement: &Advertisement,
    address: Option<IpAddr>,
) -> bool {
    for (name, peer) in enabled_peers(policy) {
        if address.is_none_or(|address| supports_family(peer, address))
            && selects_router(advertisement, Some(name), &address_of(peer))
            && have_common_node(policy, peer, advertisement)
        {
            return true;
        }
    }

    let Some(bgp) = &manager.bgp else { return false };
    let has_dynamic_routers = bgp.secret.is_some() || bgp.annotations.is_some();
    has_dynamic_routers
        || bgp.routers.iter().any(|router| selects_router(advertisement, None, &router.address))
}

fn have_common_node(policy: &Policy, peer: &BgpPeer, advertisement: &Advertisement) -> bool {
    if peer.nodes.is_empty() {
        return true;
    }

    let Some(nodes) = policy.labels.get(&Kind::Node) else { return false };
    nodes.values().any(|labels| peer.nodes.matches(labels) && advertisement.nodes.matches(labels))
}

/// The nodes that an advertisement selects, and that have one of its routers.
pub(super) fn nodes(policy: &Policy, manager: &Manager, advertisement: &Advertisement) -> Selector {
    let mut selectors = Vec::new();
    if manager.bgp.is_none() {
        for (name, peer) in enabled_peers(policy) {
            if selects_router(advertisement, Some(name), &address_of(peer)) {
                selectors.push(&peer.nodes);
            }
        }
    }

    Selector::union(selectors).and(&advertisement.nodes)
}

pub(super) struct Request<'a> {
    pub(super) address: IpAddr,
    pub(super) advertisements: &'a [&'a Advertisement],
    /// The Service's own selector.
    pub(super) nodes: &'a Selector,
    pub(super) is_metallb: bool,
}

/// Sets this node's routes for an address, unless they are the usual ones.
pub(super) fn add(
    pools: Pools<'_>,
    request: &Request<'_>,
    config: &Config,
    exposure: &mut Exposure,
) {
    let Request { address, advertisements, nodes, is_metallb } = *request;
    let policy = pools.policy;
    let node = &config.local_peer.id;
    exposure.warnings.extend(oversized_aggregate(policy, request));

    let mut local_advertisements = advertisements.to_vec();
    local_advertisements.retain(|advertisement| selects(policy, &advertisement.nodes, node));
    let is_excluded_by_metallb = is_metallb && (pools.lacks_network || is_excluded(policy, node));
    if local_advertisements.is_empty() || is_excluded_by_metallb || !selects(policy, nodes, node) {
        // An empty list means that this node announces no route.
        exposure.rule.routes = Some(Vec::new());
        return;
    }
    if matches!(exposure.announce, Announce::Table | Announce::WireGuard) {
        return;
    }

    let peerings = config.routing.as_ref().map_or(&[][..], |routing| &routing.peerings);
    let mut host_routes = Vec::new();
    for Peering { router, .. } in peerings {
        let prefixes = prefixes_for_router(policy, node, router, &local_advertisements, address);
        for (prefix, attributes) in prefixes {
            let route = Route { router: (router.address.clone(), router.port), attributes };
            if prefix == address.into() {
                host_routes.push(route);
            } else {
                exposure.reach.aggregates.push((prefix, route));
            }
        }
    }

    // `None` stands for the usual case: a plain host route to every router.
    let is_usual = exposure.announce == Announce::Routers
        && host_routes.len() == peerings.len().max(1)
        && host_routes.iter().all(|route| route.attributes == Attributes::default());
    exposure.rule.routes = if is_usual { None } else { Some(host_routes) };
}

/// What `node` announces to one router for an address.
fn prefixes_for_router(
    policy: &Policy,
    node: &str,
    router: &Router,
    advertisements: &[&Advertisement],
    address: IpAddr,
) -> BTreeMap<IpNet, Attributes> {
    let peer = peers(policy, node)
        .find(|(_, peer)| address_of(peer) == router.address && peer.port == router.port);
    if let Some((_, peer)) = peer
        && !supports_family(peer, address)
    {
        return BTreeMap::new();
    }

    let name = peer.map(|(name, _)| name);
    let matching = advertisements
        .iter()
        .copied()
        .filter(|advertisement| selects_router(advertisement, name, &router.address));
    prefixes(policy, matching, address)
}

/// Merges the advertisements by prefix. A host route stands in for an oversized aggregate, and stays in the router's AS.
fn prefixes<'a>(
    policy: &Policy,
    advertisements: impl Iterator<Item = &'a Advertisement>,
    address: IpAddr,
) -> BTreeMap<IpNet, Attributes> {
    let mut by_prefix: BTreeMap<IpNet, Attributes> = BTreeMap::new();
    let mut oversized: Option<Attributes> = None;
    for advertisement in advertisements {
        let communities = advertisement.communities.0.clone();
        let own = Attributes { communities, local_pref: advertisement.local_pref, med: None };
        let merged = match policy.prefix(advertisement, address) {
            Some(prefix) => by_prefix.entry(prefix).or_default(),
            None => oversized.get_or_insert_default(),
        };
        *merged = merged.over(&own);
    }

    if let Some(attributes) = oversized {
        let no_export = Attributes { communities: vec![NO_EXPORT], ..Attributes::default() };
        by_prefix.entry(address.into()).or_insert(attributes.over(&no_export));
    }
    by_prefix
}

fn oversized_aggregate(policy: &Policy, request: &Request<'_>) -> Option<ServiceCondition> {
    let address = request.address;
    let all_fit = request
        .advertisements
        .iter()
        .all(|advertisement| policy.prefix(advertisement, address).is_some());
    if all_fit {
        return None;
    }

    let text = format!(
        "{address} gets a host route marked no-export, because its aggregate is larger than its \
         range in the pool; raise the BGPAdvertisement's aggregationLength"
    );
    Some(ServiceCondition::new("FieldNotApplied", text))
}

/// If all nodes are excluded, MetalLB must have run with `--ignore-exclude-lb`.
fn is_excluded(policy: &Policy, node: &str) -> bool {
    let Some(nodes) = policy.labels.get(&Kind::Node) else { return false };
    let Some(own_labels) = nodes.get(node) else { return false };
    own_labels.contains_key(EXCLUDED) && !nodes.values().all(|labels| labels.contains_key(EXCLUDED))
}

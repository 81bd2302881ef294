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
use super::{Announcement, Pools};
use crate::config::{
    Announce, Config, Password, Peer, Peering, Route, Router, RouterAddress, ServiceCondition,
    Speaker,
};
use crate::settings::Manager;

/// FRR's default, which MetalLB does not change.
const RESTART_TIME: Duration = Duration::from_secs(120);

/// RFC 1997.
const NO_EXPORT: Community = Community::Standard(0xffff, 0xff01);

/// Returns the BGP sessions (peerings) that the `local` node opens, one for each of MetalLB's `BGPPeer` resources that
/// applies to it.
///
/// The list is empty if kube-vip does not replace MetalLB. It is also empty while MetalLB's speaker still has this
/// node's sessions.
pub(in super::super) fn peerings(policy: &Policy, local: &Peer) -> Vec<Peering> {
    if policy.metallb.as_ref().is_none_or(|metallb| metallb.holds_sessions_of(&local.id)) {
        return Vec::new();
    }
    peers(policy, &local.id).map(|(_, peer)| peering(peer, local)).collect()
}

fn peers<'a>(policy: &'a Policy, node: &str) -> impl Iterator<Item = (&'a String, &'a BgpPeer)> {
    enabled_peers(policy).filter(|(_, peer)| selects_node(policy, &peer.nodes, node))
}

fn enabled_peers(policy: &Policy) -> impl Iterator<Item = (&String, &BgpPeer)> {
    policy.definitions.peers.iter().filter(|(_, peer)| !peer.is_disabled)
}

pub(super) fn selects_node(policy: &Policy, selector: &Selector, node: &str) -> bool {
    policy.matches(selector, Kind::Node, node) == Some(true)
}

fn address_of(peer: &BgpPeer) -> RouterAddress {
    match peer.address {
        Some(address) => RouterAddress::Numbered(address),
        None => RouterAddress::Unnumbered(peer.interface.clone()),
    }
}

/// Converts one of MetalLB's `BGPPeer` resources into the settings of a BGP session for the `local` node.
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

    // MetalLB's native BGP speaker reaches distant routers even without `ebgpMultiHop`, so do the same for any peer
    // that it supports. It supports peers that have an address and no BFD; the others need FRR.
    let suits_native_speaker = peer.bfd.is_none() && peer.address.is_some();
    let is_multihop = peer.multihop || suits_native_speaker;
    let router = Router {
        port: peer.port,
        // An empty password gives `None`. One that is too long was refused when the resource was read.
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

/// Whether a BGP advertisement applies to a router. It does if it lists no routers, or lists this one by `name` or by
/// `address`.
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

/// Whether some node may have a BGP router to which `advertisement` applies: one of MetalLB's `BGPPeer` resources, or
/// one from kube-vip's settings. With an `address`, a `BGPPeer` must also support its IP version.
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
    // Routers from a Secret or from Node annotations can appear at any time.
    let has_dynamic_routers = bgp.secret.is_some() || bgp.annotations.is_some();
    has_dynamic_routers
        || bgp.routers.iter().any(|router| selects_router(advertisement, None, &router.address))
}

/// Whether some node matches the node selectors of both a BGP `peer` and an `advertisement`. True if the peer has no
/// selector.
fn have_common_node(policy: &Policy, peer: &BgpPeer, advertisement: &Advertisement) -> bool {
    if peer.nodes.is_empty() {
        return true;
    }

    let Some(nodes) = policy.labels.get(&Kind::Node) else { return false };
    nodes.values().any(|labels| peer.nodes.matches(labels) && advertisement.nodes.matches(labels))
}

/// Returns a selector for the nodes that `advertisement` selects, and that have a session with one of its BGP routers.
pub(super) fn nodes_with_router(
    policy: &Policy,
    manager: &Manager,
    advertisement: &Advertisement,
) -> Selector {
    let mut selectors = Vec::new();
    // MetalLB's peers limit the nodes only if kube-vip's own settings have no BGP. Otherwise any node may have a
    // router.
    if manager.bgp.is_none() {
        for (name, peer) in enabled_peers(policy) {
            if selects_router(advertisement, Some(name), &address_of(peer)) {
                selectors.push(&peer.nodes);
            }
        }
    }

    // Without any selectors, `union` returns the empty selector, which matches all nodes.
    Selector::union(selectors).and(&advertisement.nodes)
}

pub(super) struct Request<'a> {
    pub(super) address: IpAddr,
    pub(super) advertisements: &'a [&'a Advertisement],
    /// The Service's own selector.
    pub(super) nodes: &'a Selector,
    pub(super) is_metallb: bool,
}

/// Computes the BGP routes that this node announces for a pool's address, and stores them in `announcement`, which says
/// how the address is announced.
///
/// Host routes (/32 or /128) go into `announcement.rule.routes`. There, `None` is the default of a plain route to every
/// router, and an empty list means no route at all. Shorter prefixes go into `announcement.reach.aggregates`.
pub(super) fn add(
    pools: Pools<'_>,
    request: &Request<'_>,
    config: &Config,
    announcement: &mut Announcement,
) {
    let address = request.address;
    let policy = pools.policy;
    let node = &config.local_peer.id;
    announcement.warnings.extend(oversized_aggregate(policy, request));

    let advertisements = advertisements_of_node(pools, request, node);
    if advertisements.is_empty() {
        // This node announces nothing.
        announcement.rule.routes = Some(Vec::new());
        return;
    }
    // The kernel routing table and WireGuard use no BGP routers, so the default stays.
    if matches!(announcement.announce, Announce::Table | Announce::WireGuard) {
        return;
    }

    // A router may get a host route for the address, and aggregates that contain it.
    let peerings = config.routing.as_ref().map_or(&[][..], |routing| &routing.peerings);
    let mut host_routes = Vec::new();
    for Peering { router, .. } in peerings {
        let prefixes = prefixes_for_router(policy, node, router, &advertisements, address);
        for (prefix, attributes) in prefixes {
            let route = Route { router: (router.address.clone(), router.port), attributes };
            if prefix == address.into() {
                host_routes.push(route);
            } else {
                announcement.reach.aggregates.push((prefix, route));
            }
        }
    }

    let reaches_every_router = !peerings.is_empty() && host_routes.len() == peerings.len();
    let is_plain_route_to_every_router = announcement.announce == Announce::Routers
        && reaches_every_router
        && host_routes.iter().all(|route| route.attributes == Attributes::default());
    announcement.rule.routes =
        if is_plain_route_to_every_router { None } else { Some(host_routes) };
}

/// Returns the advertisements of the `request` that select the local node, whose name is `node`. There are none if the
/// Service's own selector excludes the node, or if MetalLB would not announce its pool from there.
fn advertisements_of_node<'a>(
    pools: Pools<'_>,
    request: &Request<'a>,
    node: &str,
) -> Vec<&'a Advertisement> {
    let policy = pools.policy;
    let mut advertisements = request.advertisements.to_vec();
    advertisements.retain(|advertisement| selects_node(policy, &advertisement.nodes, node));

    // MetalLB skips a node that has the condition `NetworkUnavailable` (`lacks_network`), or the exclusion label.
    let is_excluded_by_metallb =
        request.is_metallb && (pools.lacks_network || has_exclusion_label(policy, node));
    if advertisements.is_empty()
        || is_excluded_by_metallb
        || !selects_node(policy, request.nodes, node)
    {
        return Vec::new();
    }
    advertisements
}

/// Returns the prefixes that `node` announces to one BGP `router` for `address`, with their attributes. Only the
/// advertisements that select this router count.
fn prefixes_for_router(
    policy: &Policy,
    node: &str,
    router: &Router,
    advertisements: &[&Advertisement],
    address: IpAddr,
) -> BTreeMap<IpNet, Attributes> {
    // If the router comes from a `BGPPeer` resource, that gives its name and its IP versions.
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

/// Returns the prefixes to announce for `address`, each with the merged BGP attributes of its advertisements.
///
/// If an advertisement asks for an aggregate that is larger than the address's range in the pool, a host route is
/// announced instead. It has the `NO_EXPORT` community so that it stays in the router's AS.
fn prefixes<'a>(
    policy: &Policy,
    advertisements: impl Iterator<Item = &'a Advertisement>,
    address: IpAddr,
) -> BTreeMap<IpNet, Attributes> {
    let mut by_prefix: BTreeMap<IpNet, Attributes> = BTreeMap::new();
    let mut oversized: Option<Attributes> = None;
    for advertisement in advertisements {
        let communities = advertisement.communities.0.clone();
        let attributes =
            Attributes { communities, local_pref: advertisement.local_pref, med: None };

        // There is no prefix if the aggregate is too large.
        let merged = match policy.prefix(advertisement, address) {
            Some(prefix) => by_prefix.entry(prefix).or_default(),
            None => oversized.get_or_insert_default(),
        };
        // `a.over(b)` has the communities of both. For other attributes, `a` wins.
        *merged = merged.over(&attributes);
    }

    if let Some(attributes) = oversized {
        let no_export = Attributes { communities: vec![NO_EXPORT], ..Attributes::default() };
        // If another advertisement asks for the host route anyway, its attributes stay as they are.
        by_prefix.entry(address.into()).or_insert(attributes.over(&no_export));
    }
    by_prefix
}

/// Returns a warning if an advertisement aggregates the address into a prefix that is larger than its range in the
/// pool.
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

/// Whether `node` has the label that excludes it from external load balancers. The label is ignored if all nodes have
/// it, because MetalLB must then have run with `--ignore-exclude-lb`.
fn has_exclusion_label(policy: &Policy, node: &str) -> bool {
    let Some(nodes) = policy.labels.get(&Kind::Node) else { return false };
    let Some(own_labels) = nodes.get(node) else { return false };
    own_labels.contains_key(EXCLUDED) && !nodes.values().all(|labels| labels.contains_key(EXCLUDED))
}

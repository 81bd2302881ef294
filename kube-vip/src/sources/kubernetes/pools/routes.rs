//! This node's sessions with MetalLB's peers, and each address's routes at its routers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_bgp::bfd::Timers;
use kube_vip_bgp::{ANY_EXTERNAL_AS, Attributes, Community};
use kube_vip_kubernetes::nodes::EXCLUDED;
use kube_vip_kubernetes::pools::policy::{Advertisement, BgpPeer, Kind, Labels, Policy, Selector};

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
    if policy.metallb.as_ref().is_none_or(|it| it.holds_sessions_of(&local.id)) {
        return Vec::new();
    }
    peers(policy, &local.id).map(|(_, peer)| peering(peer, local)).collect()
}

fn peers<'a>(policy: &'a Policy, node: &str) -> impl Iterator<Item = (&'a String, &'a BgpPeer)> {
    policy
        .definitions
        .peers
        .iter()
        .filter(|(_, peer)| !peer.is_disabled && selects(policy, &peer.nodes, node))
}

pub(super) fn selects(policy: &Policy, selector: &Selector, node: &str) -> bool {
    policy.matches(selector, Kind::Node, node) == Some(true)
}

fn address_of(peer: &BgpPeer) -> RouterAddress {
    peer.address
        .map_or_else(|| RouterAddress::Unnumbered(peer.interface.clone()), RouterAddress::Numbered)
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
    let router = Router {
        port: peer.port,
        password: Password::new(&peer.password).ok().flatten(),
        // MetalLB's native speaker reaches distant peers without `ebgpMultiHop`.
        ttl: (peer.multihop || peer.bfd.is_none() && peer.address.is_some()).then_some(u8::MAX),
        bfd: peer.bfd.map(|(receive, transmit, multiplier)| Timers {
            receive: Duration::from_millis(receive.into()),
            transmit: Duration::from_millis(transmit.into()),
            multiplier,
        }),
        ..Router::new(address_of(peer), peer.remote_as.or(Some(ANY_EXTERNAL_AS)))
    };
    Peering { speaker, router }
}

fn names(advertisement: &Advertisement, name: Option<&String>, address: &RouterAddress) -> bool {
    let all = &advertisement.routers;
    all.is_empty() || name.is_some_and(|it| all.contains(it)) || all.contains(&address.to_string())
}

fn carries(peer: &BgpPeer, address: IpAddr) -> bool {
    peer.dual_stack || peer.address.is_none_or(|it| it.is_ipv4() == address.is_ipv4())
}

/// Whether any node can have a router for this advertisement, and if given, for this address's IP version.
pub(super) fn has_router(
    policy: &Policy,
    manager: &Manager,
    advertisement: &Advertisement,
    address: Option<IpAddr>,
) -> bool {
    let has_node = |peer: &BgpPeer| {
        let mut nodes = policy.labels.get(&Kind::Node).into_iter().flatten();
        peer.nodes.is_empty()
            || nodes.any(|(_, it)| peer.nodes.matches(it) && advertisement.nodes.matches(it))
    };
    let mut peers = policy
        .definitions
        .peers
        .iter()
        .filter(|(_, peer)| !peer.is_disabled && address.is_none_or(|it| carries(peer, it)));
    peers.any(|(name, peer)| names(advertisement, Some(name), &address_of(peer)) && has_node(peer))
        || manager.bgp.as_ref().is_some_and(|bgp| {
            bgp.secret.is_some()
                || bgp.annotations.is_some()
                || bgp.routers.iter().any(|router| names(advertisement, None, &router.address))
        })
}

/// The nodes that an advertisement selects, and that have one of its routers.
pub(super) fn nodes(policy: &Policy, manager: &Manager, advertisement: &Advertisement) -> Selector {
    let peers = policy.definitions.peers.iter().filter(|(name, peer)| {
        manager.bgp.is_none()
            && !peer.is_disabled
            && names(advertisement, Some(name), &address_of(peer))
    });
    Selector::union(peers.map(|(_, peer)| &peer.nodes)).and(&advertisement.nodes)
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

    let mut here = advertisements.to_vec();
    here.retain(|advertisement| selects(policy, &advertisement.nodes, node));
    let is_unfit = is_metallb && (pools.lacks_network || is_excluded(policy, node));
    if here.is_empty() || is_unfit || !selects(policy, nodes, node) {
        exposure.rule.routes = Some(Vec::new());
        return;
    }
    if matches!(exposure.announce, Announce::Table | Announce::WireGuard) {
        return;
    }

    let peerings = config.routing.as_ref().map_or(&[][..], |routing| &routing.peerings);
    let mut routes = Vec::new();
    for Peering { router, .. } in peerings {
        let key = (router.address.clone(), router.port);
        let (name, peer) =
            peers(policy, node).find(|(_, it)| (address_of(it), it.port) == key).unzip();
        if peer.is_some_and(|peer| !carries(peer, address)) {
            continue;
        }

        let matching = here.iter().copied().filter(|it| names(it, name, &router.address));
        for (prefix, attributes) in prefixes(policy, matching, address) {
            let route = Route { router: key.clone(), attributes };
            if prefix == address.into() {
                routes.push(route);
            } else {
                exposure.reach.aggregates.push((prefix, route));
            }
        }
    }

    let is_usual = exposure.announce == Announce::Routers
        && routes.len() == peerings.len().max(1)
        && routes.iter().all(|route| route.attributes == Attributes::default());
    exposure.rule.routes = (!is_usual).then_some(routes);
}

/// What one router gets for an address. A host route stands in for an oversized aggregate, and stays in the router's AS.
fn prefixes<'a>(
    policy: &Policy,
    advertisements: impl Iterator<Item = &'a Advertisement>,
    address: IpAddr,
) -> BTreeMap<IpNet, Attributes> {
    let mut all = BTreeMap::new();
    for advertisement in advertisements {
        let communities = advertisement.communities.0.clone();
        let own = Attributes { communities, local_pref: advertisement.local_pref, med: None };
        let merged: &mut Attributes = all.entry(policy.prefix(advertisement, address)).or_default();
        *merged = merged.over(&own);
    }

    if let Some(attributes) = all.remove(&None) {
        let confined = Attributes { communities: vec![NO_EXPORT], ..Attributes::default() };
        all.entry(Some(address.into())).or_insert(attributes.over(&confined));
    }
    all.into_iter().filter_map(|(prefix, attributes)| Some((prefix?, attributes))).collect()
}

fn oversized_aggregate(policy: &Policy, request: &Request<'_>) -> Option<ServiceCondition> {
    let address = request.address;
    request.advertisements.iter().find(|it| policy.prefix(it, address).is_none())?;

    let text = format!(
        "{address} gets a host route marked no-export, because its aggregate is larger than its \
         range in the pool; raise the BGPAdvertisement's aggregationLength"
    );
    Some(ServiceCondition::new("FieldNotApplied", text))
}

/// If all nodes are excluded, MetalLB must have run with `--ignore-exclude-lb`.
fn is_excluded(policy: &Policy, node: &str) -> bool {
    let has_label = |labels: &Labels| labels.contains_key(EXCLUDED);
    policy
        .labels
        .get(&Kind::Node)
        .is_some_and(|all| all.get(node).is_some_and(has_label) && !all.values().all(has_label))
}

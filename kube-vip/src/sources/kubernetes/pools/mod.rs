//! Applies a named pool's policy, and a Service's own node rules, to an address.

pub(super) mod annotations;
mod interface;
mod node_address;
pub(super) mod routes;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::pools::policy::{
    Advertisement, Kind, Method, NamedPool, Policy, Selector, Sources,
};
use kube_vip_kubernetes::services::{Name, Service, Slice};
use kube_vip_kubernetes::store::POOLS_STORE;

pub(super) use self::annotations::selects_nodes;
use super::placement::own_lease;
use super::{lease_name, placement};
use crate::config::{
    AddressRule, Announce, Config, NodeRule, Reach, ServiceCondition, VipInterface,
};
use crate::settings::{Lease, Manager, Mode, Services};
use crate::sources::links::Links;

pub(super) fn sources(rules: &Services) -> Sources {
    let record = Lease { namespace: None, name: POOLS_STORE.to_owned(), ..rules.lease.clone() };
    Sources {
        config_map: rules.pools.clone(),
        metallb: rules.metallb.clone(),
        record: lease_name(&record).ok().filter(|_| rules.pools.is_some()),
    }
}

/// The policy, and the facts of this agent that it is applied to.
#[derive(Clone, Copy)]
pub(super) struct Pools<'a> {
    pub(super) policy: &'a Policy,
    pub(super) manager: &'a Manager,
    pub(super) rules: &'a Services,
    pub(super) links: &'a Links,
    /// The namespace of the pools' Leases.
    pub(super) namespace: &'a str,
    /// This node reports `NetworkUnavailable`.
    pub(super) lacks_network: bool,
}

/// How an address is offered to the network.
pub(super) struct Exposure {
    pub(super) announce: Announce,
    pub(super) is_elected: bool,
    /// Replaces the shared Lease, which any node may hold.
    pub(super) lease: Option<LeaseName>,
    pub(super) interface: Option<VipInterface>,
    pub(super) rule: AddressRule,
    pub(super) reach: Reach,
    /// The nodes that may announce its route.
    pub(super) routing_nodes: Selector,
    pub(super) warnings: Vec<ServiceCondition>,
}

impl Exposure {
    pub(super) fn needs_local_pod(&self, service: &Service) -> bool {
        service.policy == "Local" && !self.routing_nodes.is_empty()
    }

    /// As the settings have it.
    pub(super) fn from_settings(rules: &Services, service: &Service) -> Self {
        Self {
            announce: rules.announce,
            is_elected: rules.elected,
            lease: None,
            interface: placement::interface(rules, service),
            rule: AddressRule::default(),
            reach: Reach::default(),
            routing_nodes: Selector::default(),
            warnings: Vec::new(),
        }
    }
}

type Pool<'a> = (&'a str, &'a NamedPool);

impl<'a> Pools<'a> {
    /// Refuses an address from another namespace's pool.
    pub(super) fn admit(self, namespace: &str, address: IpAddr) -> Result<(), ServiceCondition> {
        let Some((name, pool)) = self.policy.pool_of(address) else { return Ok(()) };
        if self.policy.admits(pool, namespace).ok_or_else(|| awaits_labels(Kind::Namespace))? {
            return Ok(());
        }
        let text = format!(
            "{address} is in pool {name}, which is reserved for other namespaces; use another address"
        );
        Err(ServiceCondition::new("AddressRefused", text))
    }

    /// # Errors
    /// No node announces the address.
    pub(super) fn expose(
        self,
        (name, service): (&Name, &Service),
        address: IpAddr,
        config: &Config,
    ) -> Result<Exposure, ServiceCondition> {
        let mut exposure = Exposure::from_settings(self.rules, service);
        let (pool, unlimited) =
            (self.pool(address, &mut exposure.warnings), Advertisement::default());
        let all = match pool {
            Some(pool) => self.advertisements(pool, name, &mut exposure.warnings)?,
            None if self.policy.metallb.is_some()
                && !service.has_own_addresses()
                && !self.policy.has_lost_pools() =>
            {
                return Err(not_announced(format!(
                    "{address} is in no valid IPAddressPool; add it to one"
                )));
            }
            None if selects_nodes(service) => vec![&unlimited],
            None => return Ok(exposure),
        };
        let (on_link, routed): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| self.method(it) == Announce::Link);
        let leading = if on_link.is_empty() { &routed } else { &on_link };
        exposure.announce = leading.first().map_or(exposure.announce, |it| self.method(it));
        let is_metallb = pool.is_some_and(|(_, pool)| pool.is_metallb);

        let own = annotations::node_rule(service, &mut exposure.warnings)?;
        let mut nodes = node_rule(leading, &own);
        self.check_nodes(&nodes.eligible)?;
        let unmatched = nodes.preferred.iter().filter_map(|(_, it)| self.check_nodes(it).err());
        let unmatched = unmatched.filter(|it| !it.waits);
        exposure
            .warnings
            .extend(unmatched.map(|it| ServiceCondition { reason: "FieldNotApplied", ..it }));
        exposure.is_elected = !on_link.is_empty()
            || !nodes.preferred.is_empty()
            || self.rules.elected && exposure.announce == self.rules.announce;
        if !routed.is_empty() {
            let request = routes::Request {
                address,
                advertisements: &routed,
                nodes: &own.eligible,
                is_metallb,
            };
            routes::add(self, &request, config, &mut exposure);
        }
        let routing =
            Vec::from_iter(routed.iter().map(|it| routes::nodes(self.policy, self.manager, it)));
        if !routed.is_empty() {
            let eligible = if on_link.is_empty() { &nodes.eligible } else { &own.eligible };
            exposure.routing_nodes = Selector::union(&routing).and(eligible);
            exposure.warnings.extend(self.unroutable(address, &routed, &exposure));

            // Only the owner announces the route of an elected address, unless that is on a link too.
            let needs_owner = on_link.is_empty() || service.annotations.is_on("egress");
            if needs_owner && exposure.routing_nodes != nodes.eligible {
                nodes.preferred.push((ROUTING_WEIGHT, exposure.routing_nodes.clone()));
                nodes.failback = nodes.failback.or(is_metallb.then_some(Duration::ZERO));
            }
        }
        if pool.is_some() && !on_link.is_empty() {
            let mut here = on_link.clone();
            here.retain(|it| routes::selects(self.policy, &it.nodes, &config.local_peer.id));
            interface::choose(
                &mut exposure,
                address,
                &interface::allowed(&here),
                (self.links, &config.interface),
            );
        }
        if is_metallb {
            self.defer_to_speakers(&exposure)?;
        }

        // Without preferred nodes the annotation has no effect, and is no reason to move to another Lease.
        if own.failback.is_some() && nodes.preferred.is_empty() {
            nodes.failback = None;
        }

        let has_rule = nodes != NodeRule::default();
        let is_limited = has_rule || on_link.iter().any(|it| !it.interfaces.is_empty());
        // With policy Local, the service proxy serves only on a node with a Pod.
        let is_individual = selects_nodes(service) && has_rule
            || (is_limited || is_metallb || !on_link.is_empty() && !routed.is_empty())
                && service.policy == "Local"
            || is_limited && on_link.iter().chain(&routed).any(|it| !it.services.is_empty());
        exposure.is_elected |= own_lease(self.rules, name, service).is_some();
        exposure.rule.nodes = (has_rule && exposure.is_elected).then_some(nodes);
        exposure.lease = match pool {
            _ if is_individual => Some(LeaseName::of_service(name)),
            Some((pool, _)) if is_limited => Some(LeaseName {
                namespace: self.namespace.to_owned(),
                name: format!("{}{POOL_INFIX}{pool}", self.rules.lease.name),
            }),
            _ => None,
        };
        Ok(exposure)
    }

    /// The pool whose rules apply to an address.
    fn pool(self, address: IpAddr, warnings: &mut Vec<ServiceCondition>) -> Option<Pool<'a>> {
        self.policy.pool_of(address).or_else(|| {
            let former @ (name, _) = self.policy.former_pool_of(address)?;
            let text = format!("{address} is no longer in pool {name}, whose last rules still apply; add it to a pool");
            warnings.push(ServiceCondition::new("AddressOutsidePool", text));
            Some(former)
        })
    }

    /// Why no node can announce an address's route.
    fn unroutable(
        self,
        address: IpAddr,
        routed: &[&Advertisement],
        exposure: &Exposure,
    ) -> Option<ServiceCondition> {
        let has_router =
            |it: &&Advertisement| routes::has_router(self.policy, self.manager, it, Some(address));
        let text = if exposure.announce == Announce::Routers && !routed.iter().any(has_router) {
            format!(
                "no BGPPeer has the IP version of {address}; add one, or set dualStackAddressFamily"
            )
        } else {
            self.check_nodes(&exposure.routing_nodes).err().filter(|it| !it.waits)?;
            format!(
                "{address} gets no route, because no node that may hold it has a router for it; make the node selectors overlap"
            )
        };
        Some(not_announced(text))
    }

    /// With policy Local, only a node with a Pod announces a route.
    pub(super) fn lacks_local_pod(
        self,
        exposure: &Exposure,
        slices: &[Arc<Slice>],
    ) -> Option<ServiceCondition> {
        let nodes = &exposure.routing_nodes;
        let serving = slices.iter().filter(|slice| slice.serves());
        let mut hosts = serving.flat_map(|it| &*it.backends).filter_map(|it| it.node.as_deref());
        (!hosts.any(|node| routes::selects(self.policy, nodes, node))).then(|| {
            not_announced(format!("it gets no route, because no Pod runs on a node with the labels {nodes}; run one there, or set externalTrafficPolicy to Cluster"))
        })
    }

    fn method(self, advertisement: &Advertisement) -> Announce {
        match advertisement.method {
            None => self.rules.announce,
            Some(Method::Arp) => Announce::Link,
            Some(Method::Bgp) => Announce::Routers,
        }
    }

    /// The pool's advertisements that apply to a Service, and that this agent can make. There is at least one.
    fn advertisements(
        self,
        pool @ (name, definition): Pool<'a>,
        service: &Name,
        warnings: &mut Vec<ServiceCondition>,
    ) -> Result<Vec<&'a Advertisement>, ServiceCondition> {
        let mut usable = Vec::new();
        for advertisement in self.policy.advertisements(pool) {
            let is_selected =
                self.policy.matches(&advertisement.services, Kind::Service, &service.to_string());
            if !is_selected.ok_or_else(|| awaits_labels(Kind::Service))? {
                continue;
            }
            let obstacle = match self.method(advertisement) {
                Announce::Link if self.manager.mode != Mode::Arp => "ARP; set vip_arp",
                Announce::Routers
                    if !routes::has_router(self.policy, self.manager, advertisement, None) =>
                {
                    match definition.is_metallb {
                        true => {
                            "BGP, but no node has a usable BGPPeer; create one, or check its nodeSelectors"
                        }
                        false => {
                            "BGP, but has no router; set bgp_enable, and list the pool's routers in bgp_peers"
                        }
                    }
                }
                _ => {
                    usable.push(advertisement);
                    continue;
                }
            };
            warnings.push(not_announced(format!("pool {name} is to be announced by {obstacle}")));
        }
        if !usable.is_empty() {
            return Ok(usable);
        }
        Err(warnings.pop().unwrap_or_else(|| match definition.is_metallb {
            true => not_announced(format!(
                "no L2Advertisement or BGPAdvertisement covers it in pool {name}; create one, unless \
                 another program announces the pool"
            )),
            false => ServiceCondition {
                reason: "AllocatedOnly",
                text: format!("pool {name} leaves announcing to another program; otherwise change its field announce"),
                waits: true,
            },
        }))
    }

    fn defer_to_speakers(self, exposure: &Exposure) -> Result<(), ServiceCondition> {
        let metallb = self.policy.metallb.as_ref();
        if !metallb.is_some_and(|it| {
            if exposure.announce == Announce::Link { it.holds_link() } else { it.holds_routes() }
        }) {
            return Ok(());
        }
        if let Some(ServiceCondition { reason, text, .. }) = exposure.warnings.first() {
            return Err(ServiceCondition::new(
                reason,
                format!("once MetalLB's speakers are gone, {text}"),
            ));
        }
        let text =
            "MetalLB's speakers announce it; delete their DaemonSet to let kube-vip take over";
        Err(ServiceCondition { reason: "LeftToMetalLB", text: text.to_owned(), waits: true })
    }

    fn check_nodes(self, eligible: &Selector) -> Result<(), ServiceCondition> {
        let nodes = || self.policy.labels.get(&Kind::Node).ok_or_else(|| awaits_labels(Kind::Node));
        if eligible.is_empty() || nodes()?.values().any(|labels| eligible.matches(labels)) {
            return Ok(());
        }
        let text = format!("no Node has the labels {eligible}; label one, or change the selector");
        Err(ServiceCondition::new("NoEligibleNode", text))
    }
}

/// Separates `svc_leasename` from a pool's name, in the name of that pool's Lease.
pub(super) const POOL_INFIX: &str = "-pool-";

/// Outweighs any sum of preferences.
const ROUTING_WEIGHT: u32 = 1 << 20;

/// A Service can narrow its pool's eligible nodes, and replace its preference.
fn node_rule(advertisements: &[&Advertisement], own: &NodeRule) -> NodeRule {
    let all = || advertisements.iter();
    let failback = all().filter_map(|it| it.failback_seconds).min();
    NodeRule {
        eligible: Selector::union(all().map(|it| &it.nodes)).and(&own.eligible),
        preferred: match own.preferred.is_empty() {
            true => all().flat_map(|it| it.preferred.clone()).collect(),
            false => own.preferred.clone(),
        },
        failback: own.failback.or(failback.map(|seconds| Duration::from_secs(seconds.into()))),
    }
}

fn not_announced(text: String) -> ServiceCondition {
    ServiceCondition::new("NotAnnounced", text)
}

fn awaits_labels(kind: Kind) -> ServiceCondition {
    let text = format!("waiting for the API server to list {} labels", kind.name());
    ServiceCondition { reason: "AddressPending", text, waits: true }
}

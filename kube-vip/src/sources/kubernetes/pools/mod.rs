//! Applies a named pool's policy, and a Service's own node rules, to an address.

pub(super) mod annotations;
mod interface;
mod node_address;
pub(super) mod routes;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::Installation;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::pools::policy::{
    Advertisement, Kind, Method, NamedPool, Policy, Selector, Sources,
};
use kube_vip_kubernetes::services::{Name, Service, Slice};
use kube_vip_kubernetes::store::POOLS_STORE;

pub(super) use self::annotations::selects_nodes;
use super::placement::has_own_election;
use super::{lease_name, placement};
use crate::config::{
    AddressRule, Announce, Config, NodeRule, Reach, ServiceCondition, VipInterface,
};
use crate::settings::{Lease, Manager, Mode, Services as ServiceSettings};
use crate::sources::links::Links;

/// Returns where the address pools are defined: a ConfigMap, MetalLB's resources, and the Lease in which the agents
/// store the last valid pool definitions.
pub(super) fn sources(rules: &ServiceSettings, installation: &Installation) -> Sources {
    let store_lease_name = installation.store(POOLS_STORE);
    let lease = Lease { namespace: None, name: store_lease_name, ..rules.lease.clone() };
    let record = if rules.pools.is_some() { lease_name(&lease).ok() } else { None };
    Sources { config_map: rules.pools.clone(), metallb: rules.metallb.clone(), record }
}

/// The policy, and the facts of this agent that it is applied to.
#[derive(Clone, Copy)]
pub(super) struct Pools<'a> {
    pub(super) policy: &'a Policy,
    pub(super) manager: &'a Manager,
    pub(super) rules: &'a ServiceSettings,
    pub(super) links: &'a Links,
    /// The namespace of the pools' Leases.
    pub(super) namespace: &'a str,
    /// This node reports `NetworkUnavailable`.
    pub(super) lacks_network: bool,
}

/// How an address is offered to the network.
pub(super) struct Announcement {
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

impl Announcement {
    /// Whether the address is reachable only if one of the Service's Pods runs on certain nodes. That is so with
    /// `externalTrafficPolicy: Local`, if a selector limits the nodes that may announce the route.
    pub(super) fn needs_local_pod(&self, service: &Service) -> bool {
        service.policy == "Local" && !self.routing_nodes.is_empty()
    }

    /// Returns how a Service's address is announced by default, when no pool or node annotation applies to it.
    pub(super) fn from_settings(rules: &ServiceSettings, service: &Service) -> Self {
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

/// An address of a Service, with the pool and the advertisements that apply to it.
struct AdvertisedAddress<'a> {
    name: &'a Name,
    service: &'a Service,
    address: IpAddr,
    pool: Option<Pool<'a>>,
    on_link: Vec<&'a Advertisement>,
    routed: Vec<&'a Advertisement>,
}

impl AdvertisedAddress<'_> {
    fn is_on_link(&self) -> bool {
        !self.on_link.is_empty()
    }

    fn is_routed(&self) -> bool {
        !self.routed.is_empty()
    }

    fn is_metallb(&self) -> bool {
        self.pool.is_some_and(|(_, pool)| pool.is_metallb)
    }

    /// Returns the advertisements that decide how the address is announced, and which nodes may hold it. These are the
    /// ARP or NDP advertisements if there are any, and otherwise those for routes.
    fn arp_or_else_routed(&self) -> &[&Advertisement] {
        if self.is_on_link() { &self.on_link } else { &self.routed }
    }

    fn selects_interfaces(&self) -> bool {
        self.on_link.iter().any(|advertisement| !advertisement.interfaces.is_empty())
    }

    fn selects_services(&self) -> bool {
        let mut all = self.on_link.iter().chain(&self.routed);
        all.any(|advertisement| !advertisement.services.is_empty())
    }

    /// Makes the election of the address's owner prefer the `routing_nodes`, which are those that can announce its
    /// route. That matters only if no node but the owner announces the route.
    fn prefer_routing_nodes(&self, node_rule: &mut NodeRule, routing_nodes: &Selector) {
        // The owner alone announces the route, except if the address is also announced by ARP ("on link") and is not
        // used for egress.
        let is_routed_only_by_owner =
            !self.is_on_link() || self.service.annotations.is_on("egress");
        let can_every_eligible_node_route = *routing_nodes == node_rule.eligible;
        if !is_routed_only_by_owner || can_every_eligible_node_route {
            return;
        }

        node_rule.preferred.push((ROUTING_WEIGHT, routing_nodes.clone()));
        // In a pool from MetalLB, the address by default returns to a preferred node at once.
        if self.is_metallb() {
            node_rule.failback.get_or_insert(Duration::ZERO);
        }
    }
}

impl<'a> Pools<'a> {
    /// Fails if `address` is in a pool that is reserved for namespaces other than `namespace`. Also fails, as pending,
    /// while the Namespaces' labels are needed to decide that but not yet known.
    pub(super) fn admit(self, namespace: &str, address: IpAddr) -> Result<(), ServiceCondition> {
        let Some((name, pool)) = self.policy.pool_of(address) else { return Ok(()) };
        let is_admitted = self
            .policy
            .admits(pool, namespace)
            .ok_or_else(|| labels_pending_condition(Kind::Namespace))?;
        if is_admitted {
            return Ok(());
        }

        let text = format!(
            "{address} is in pool {name}, which is reserved for other namespaces; use another \
             address"
        );
        Err(ServiceCondition::new("AddressRefused", text))
    }

    /// Decides how one `address` of a Service is announced: by ARP or routes, from which nodes, and on which interface.
    /// That follows from the address's pool and the Service's node annotations, or else from the settings.
    ///
    /// # Errors
    /// No node announces the address.
    pub(super) fn announcement_of(
        self,
        name: &Name,
        service: &Service,
        address: IpAddr,
        config: &Config,
    ) -> Result<Announcement, ServiceCondition> {
        let mut announcement = Announcement::from_settings(self.rules, service);
        let pool = self.governing_pool(address, &mut announcement.warnings);

        // An advertisement says by which method, and from which nodes, a pool is announced. An address outside any pool
        // gets an unrestricted one, if the Service has node annotations to apply.
        let unrestricted = Advertisement::default();
        let advertisements = match pool {
            Some(pool) => self.usable_advertisements(pool, name, &mut announcement.warnings)?,
            None if self.requires_pool(service) => {
                let text = format!("{address} is in no valid IPAddressPool; add it to one");
                return Err(not_announced(text));
            }
            None if selects_nodes(service) => vec![&unrestricted],
            None => return Ok(announcement),
        };

        let (on_link, routed) = advertisements
            .into_iter()
            .partition(|advertisement| self.announce_method(advertisement) == Announce::Link);
        let advertised = AdvertisedAddress { name, service, address, pool, on_link, routed };
        self.apply_advertisements(&mut announcement, &advertised, config)?;
        Ok(announcement)
    }

    /// Whether the Service's address may be announced only if it is in a pool, as with MetalLB. That applies while
    /// kube-vip replaces MetalLB, with two exceptions. The Service has its own addresses, in the annotation
    /// `kube-vip.io/loadbalancerIPs`. Or MetalLB's pools were deleted before any agent saw them.
    fn requires_pool(self, service: &Service) -> bool {
        self.policy.metallb.is_some()
            && !service.has_own_addresses()
            && !self.policy.has_lost_pools()
    }

    /// Fills in `announcement`, which says how one address is announced, from its pool's advertisements and the
    /// Service's annotations: by ARP or by routes, from which nodes, on which interface, and under which Lease.
    fn apply_advertisements(
        self,
        announcement: &mut Announcement,
        advertised: &AdvertisedAddress<'_>,
        config: &Config,
    ) -> Result<(), ServiceCondition> {
        // ARP advertisements decide the method if there are any. Otherwise the route advertisements do.
        if let Some(first) = advertised.arp_or_else_routed().first() {
            announcement.announce = self.announce_method(first);
        }

        // Decide which nodes may hold the address, and whether one of them must be elected. `service_rule` comes from
        // the Service's annotations, and `node_rule` adds the restrictions of the advertisements.
        let service_rule = annotations::node_rule(advertised.service, &mut announcement.warnings)?;
        let mut node_rule = combine_node_rules(advertised.arp_or_else_routed(), &service_rule);
        self.check_node_rule(&node_rule, &mut announcement.warnings)?;
        announcement.is_elected =
            self.needs_election(advertised, &node_rule, announcement.announce);

        if advertised.is_routed() {
            self.add_routes(announcement, advertised, &service_rule, &node_rule, config);
            advertised.prefer_routing_nodes(&mut node_rule, &announcement.routing_nodes);
        }
        // Only a pool's ARP advertisements can name interfaces.
        if advertised.pool.is_some() && advertised.is_on_link() {
            self.choose_interface(announcement, advertised, config);
        }
        // MetalLB may still be announcing an address from one of its pools.
        if advertised.is_metallb() {
            self.check_metallb_speakers_are_gone(announcement)?;
        }

        // `node_rule` has inherited the Service's `failback-seconds`, which has no effect without preferred nodes.
        // Clear it, so that it alone does not give the address a Lease of its own below.
        if service_rule.failback.is_some() && node_rule.preferred.is_empty() {
            node_rule.failback = None;
        }

        // An address with its own rule for nodes cannot use the Lease that all Services share.
        let has_node_rule = node_rule != NodeRule::default();
        if has_node_rule && announcement.is_elected {
            announcement.rule.nodes = Some(node_rule);
        }
        announcement.lease = self.dedicated_lease(advertised, has_node_rule);
        Ok(())
    }

    /// Fails if no node matches the selector of eligible nodes in `rule`. Adds a warning for each selector of preferred
    /// nodes that matches none.
    fn check_node_rule(
        self,
        rule: &NodeRule,
        warnings: &mut Vec<ServiceCondition>,
    ) -> Result<(), ServiceCondition> {
        self.check_some_node_matches(&rule.eligible)?;

        for (_, selector) in &rule.preferred {
            // The error has `waits` set if the nodes' labels have not been listed yet. That deserves no warning.
            if let Err(condition) = self.check_some_node_matches(selector)
                && !condition.waits
            {
                warnings.push(ServiceCondition { reason: "FieldNotApplied", ..condition });
            }
        }
        Ok(())
    }

    /// Whether one elected node must hold the address, as opposed to every node announcing a route to it. `announce` is
    /// the method by which it is announced.
    fn needs_election(
        self,
        advertised: &AdvertisedAddress<'_>,
        node_rule: &NodeRule,
        announce: Announce,
    ) -> bool {
        // `self.rules` are the agent's settings. Their choice of an election holds only for their own method of
        // announcing.
        let is_elected_by_default = self.rules.elected && announce == self.rules.announce;
        advertised.is_on_link()
            || !node_rule.preferred.is_empty()
            || is_elected_by_default
            || has_own_election(self.rules, advertised.service)
    }

    /// Stores in `announcement` the routes that this node announces for an address, and a selector for all nodes that
    /// can announce one. Warns if there is no such node.
    ///
    /// `service_rule` has the Service's own restrictions on nodes, and `combined_rule` also those of its pool.
    fn add_routes(
        self,
        announcement: &mut Announcement,
        advertised: &AdvertisedAddress<'_>,
        service_rule: &NodeRule,
        combined_rule: &NodeRule,
        config: &Config,
    ) {
        let address = advertised.address;
        let route_advertisements = &advertised.routed;
        // First compute this node's routes. Each advertisement has its own node selector, so pass only the Service's.
        let request = routes::Request {
            address,
            advertisements: route_advertisements,
            nodes: &service_rule.eligible,
            is_metallb: advertised.is_metallb(),
        };
        routes::add(self, &request, config, announcement);

        // Then select all nodes that can announce a route.
        let nodes_with_router: Vec<Selector> = route_advertisements
            .iter()
            .map(|advertisement| {
                routes::nodes_with_router(self.policy, self.manager, advertisement)
            })
            .collect();
        // If the address is also announced by ARP ("on link"), `combined_rule` selects the nodes for ARP, and must not
        // limit routes.
        let eligible =
            if advertised.is_on_link() { &service_rule.eligible } else { &combined_rule.eligible };
        announcement.routing_nodes = Selector::union(&nodes_with_router).and(eligible);

        if let Some(warning) =
            self.missing_route_warning(address, route_advertisements, announcement)
        {
            announcement.warnings.push(warning);
        }
    }

    /// Chooses the interface on which this node announces an address, among those that the pool's layer 2
    /// advertisements allow for this node. Stores it in `announcement`.
    fn choose_interface(
        self,
        announcement: &mut Announcement,
        advertised: &AdvertisedAddress<'_>,
        config: &Config,
    ) {
        let node = &config.local_peer.id;
        let mut local = advertised.on_link.clone();
        local.retain(|advertisement| routes::selects_node(self.policy, &advertisement.nodes, node));

        let allowed = interface::allowed(&local);
        interface::choose(
            announcement,
            advertised.address,
            &allowed,
            self.links,
            &config.interface,
        );
    }

    /// Returns the Lease with which the address's owner is elected, or `None` for the one that all Services share.
    /// `has_node_rule` says that some nodes are required or preferred.
    ///
    /// All addresses under a Lease move together. So an address that is restricted to certain nodes or interfaces gets
    /// its pool's Lease if the whole pool has the same restrictions, and otherwise the Service's own. With
    /// `externalTrafficPolicy: Local`, an address also gets the Service's own Lease if it is restricted, comes from
    /// MetalLB, or is announced by both ARP and routes.
    fn dedicated_lease(
        self,
        advertised: &AdvertisedAddress<'_>,
        has_node_rule: bool,
    ) -> Option<LeaseName> {
        let service = advertised.service;
        let is_restricted = has_node_rule || advertised.selects_interfaces();
        let uses_arp_and_routes = advertised.is_on_link() && advertised.is_routed();

        // The Service's own annotations select nodes.
        let has_own_rule = has_node_rule && selects_nodes(service);
        // Its own Lease lets the address move to a node with one of the Service's Pods.
        let follows_pods = service.policy == "Local"
            && (is_restricted || advertised.is_metallb() || uses_arp_and_routes);
        // The advertisements select only some Services, so others in the pool may have different restrictions.
        let differs_within_pool = is_restricted && advertised.selects_services();
        if has_own_rule || follows_pods || differs_within_pool {
            return Some(LeaseName::of_service(advertised.name));
        }

        if !is_restricted {
            return None;
        }
        // An address outside all pools stays under the shared Lease.
        let (pool, _) = advertised.pool?;
        Some(LeaseName {
            namespace: self.namespace.to_owned(),
            name: format!("{}{POOL_INFIX}{pool}", self.rules.lease.name),
        })
    }

    /// Returns the pool whose rules apply to `address`, with its name. If the address has been removed from its pool,
    /// that pool's last rules still apply, and a warning is added.
    fn governing_pool(
        self,
        address: IpAddr,
        warnings: &mut Vec<ServiceCondition>,
    ) -> Option<Pool<'a>> {
        if let Some(pool) = self.policy.pool_of(address) {
            return Some(pool);
        }

        let (name, pool) = self.policy.former_pool_of(address)?;
        let text = format!(
            "{address} is no longer in pool {name}, whose last rules still apply; add it to a pool"
        );
        warnings.push(ServiceCondition::new("AddressOutsidePool", text));
        Some((name, pool))
    }

    /// Returns a warning if no node can announce a route to `address`: no BGP peer of the `routed` advertisements has
    /// its IP version, or no eligible node has such a peer.
    fn missing_route_warning(
        self,
        address: IpAddr,
        routed: &[&Advertisement],
        announcement: &Announcement,
    ) -> Option<ServiceCondition> {
        // `Routers` is BGP, the only method that has peers.
        if announcement.announce == Announce::Routers {
            let has_router = routed.iter().any(|advertisement| {
                routes::has_router(self.policy, self.manager, advertisement, Some(address))
            });
            if !has_router {
                return Some(not_announced(format!(
                    "no BGPPeer has the IP version of {address}; add one, or set \
                     dualStackAddressFamily"
                )));
            }
        }

        // The error has `waits` set if the nodes' labels have not been listed yet. That deserves no warning.
        match self.check_some_node_matches(&announcement.routing_nodes) {
            Err(condition) if !condition.waits => Some(not_announced(format!(
                "{address} gets no route, because no node that may hold it has a router for it; \
                 make the node selectors overlap"
            ))),
            _ => None,
        }
    }

    /// Returns a warning if none of the nodes that may announce the address's route runs a serving Pod. With
    /// `externalTrafficPolicy: Local`, only a node with such a Pod announces the route.
    pub(super) fn local_pod_warning(
        self,
        announcement: &Announcement,
        slices: &[Arc<Slice>],
    ) -> Option<ServiceCondition> {
        let nodes = &announcement.routing_nodes;
        let has_pod = slices
            .iter()
            .filter(|slice| slice.serves())
            .flat_map(|slice| slice.backends.iter())
            .filter_map(|backend| backend.node.as_deref())
            .any(|node| routes::selects_node(self.policy, nodes, node));
        if has_pod {
            return None;
        }

        Some(not_announced(format!(
            "it gets no route, because no Pod runs on a node with the labels {nodes}; run one \
             there, or set externalTrafficPolicy to Cluster"
        )))
    }

    /// Returns how an advertisement is announced: on the link by ARP, to routers by BGP, or by default as the settings
    /// say.
    fn announce_method(self, advertisement: &Advertisement) -> Announce {
        match advertisement.method {
            None => self.rules.announce,
            Some(Method::Arp) => Announce::Link,
            Some(Method::Bgp) => Announce::Routers,
        }
    }

    /// Returns the advertisements of `pool` that select a Service, and that this agent can carry out. Those that it
    /// cannot, for example for lack of a BGP router, become `warnings`. Fails if none remains.
    fn usable_advertisements(
        self,
        pool: Pool<'a>,
        service: &Name,
        warnings: &mut Vec<ServiceCondition>,
    ) -> Result<Vec<&'a Advertisement>, ServiceCondition> {
        let (name, definition) = pool;

        let mut usable = Vec::new();
        let mut problems = Vec::new();
        for advertisement in self.policy.advertisements(pool) {
            // `matches` returns `None` while the Services' labels are needed but not listed yet.
            let is_selected = self
                .policy
                .matches(&advertisement.services, Kind::Service, &service.to_string())
                .ok_or_else(|| labels_pending_condition(Kind::Service))?;
            if !is_selected {
                continue;
            }

            if let Some(method_and_remedy) = self.why_unusable(advertisement, definition) {
                // For example "ARP; set vip_arp".
                let text = format!("pool {name} is to be announced by {method_and_remedy}");
                problems.push(not_announced(text));
            } else {
                usable.push(advertisement);
            }
        }

        if usable.is_empty() {
            return Err(problems.pop().unwrap_or_else(|| no_advertisement(name, definition)));
        }
        warnings.append(&mut problems);
        Ok(usable)
    }

    /// Returns why this agent cannot carry out an advertisement, or `None` if it can. The text completes the message
    /// "pool X is to be announced by ...".
    fn why_unusable(self, advertisement: &Advertisement, pool: &NamedPool) -> Option<&'static str> {
        let method = self.announce_method(advertisement);
        if method == Announce::Link && self.manager.mode != Mode::Arp {
            return Some("ARP; set vip_arp");
        }

        let any_address = None;
        let lacks_router = method == Announce::Routers
            && !routes::has_router(self.policy, self.manager, advertisement, any_address);
        if !lacks_router {
            return None;
        }

        if pool.is_metallb {
            Some("BGP, but no node has a usable BGPPeer; create one, or check its nodeSelectors")
        } else {
            Some("BGP, but has no router; set bgp_enable, and list the pool's routers in bgp_peers")
        }
    }

    /// Fails while MetalLB's speakers still announce the address by the same method as `announcement` would, so that it
    /// is not announced twice.
    fn check_metallb_speakers_are_gone(
        self,
        announcement: &Announcement,
    ) -> Result<(), ServiceCondition> {
        let Some(metallb) = &self.policy.metallb else { return Ok(()) };
        // `Link` is ARP or NDP, and the other methods use routes. The `holds_` methods tell whether MetalLB still does
        // the same.
        let is_announced_by_metallb = match announcement.announce {
            Announce::Link => metallb.holds_link(),
            _ => metallb.holds_routes(),
        };
        if !is_announced_by_metallb {
            return Ok(());
        }

        // If the address has a warning, put that into the error, so that the user can fix it before kube-vip takes
        // over.
        if let Some(warning) = announcement.warnings.first() {
            let text = format!("once MetalLB's speakers are gone, {}", warning.text);
            return Err(ServiceCondition::new(warning.reason, text));
        }

        let text =
            "MetalLB's speakers announce it; delete their DaemonSet to let kube-vip take over";
        // This is a normal state, so `waits` suppresses the warning in the log.
        Err(ServiceCondition { reason: "LeftToMetalLB", text: text.to_owned(), waits: true })
    }

    /// Fails unless some Node has labels that match `eligible`. An empty selector matches all.
    fn check_some_node_matches(self, eligible: &Selector) -> Result<(), ServiceCondition> {
        if eligible.is_empty() {
            return Ok(());
        }

        let nodes = self
            .policy
            .labels
            .get(&Kind::Node)
            .ok_or_else(|| labels_pending_condition(Kind::Node))?;
        if nodes.values().any(|labels| eligible.matches(labels)) {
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

/// Combines the node selection of a pool's `advertisements` with that of one Service. The Service can narrow the
/// eligible nodes, and replace the preferred nodes and the failback delay.
fn combine_node_rules(advertisements: &[&Advertisement], service_rule: &NodeRule) -> NodeRule {
    let pool_nodes =
        Selector::union(advertisements.iter().map(|advertisement| &advertisement.nodes));
    let pool_failback = advertisements
        .iter()
        .filter_map(|advertisement| advertisement.failback_seconds)
        .min()
        .map(|seconds| Duration::from_secs(seconds.into()));

    let preferred = if service_rule.preferred.is_empty() {
        advertisements.iter().flat_map(|advertisement| advertisement.preferred.clone()).collect()
    } else {
        service_rule.preferred.clone()
    };

    NodeRule {
        eligible: pool_nodes.and(&service_rule.eligible),
        preferred,
        failback: service_rule.failback.or(pool_failback),
    }
}

/// Builds the condition for a Service in a pool that has no advertisement for it. That is an error in a pool from
/// MetalLB, but in kube-vip's own pools it is a deliberate setting.
fn no_advertisement(pool_name: &str, pool: &NamedPool) -> ServiceCondition {
    if pool.is_metallb {
        return not_announced(format!(
            "no L2Advertisement or BGPAdvertisement covers it in pool {pool_name}; create one, \
             unless another program announces the pool"
        ));
    }

    let text = format!(
        "pool {pool_name} leaves announcing to another program; otherwise change its field announce"
    );
    // `waits` suppresses the warning in the log.
    ServiceCondition { reason: "AllocatedOnly", text, waits: true }
}

fn not_announced(text: String) -> ServiceCondition {
    ServiceCondition::new("NotAnnounced", text)
}

fn labels_pending_condition(kind: Kind) -> ServiceCondition {
    let text = format!("waiting for the API server to list {} labels", kind.name());
    ServiceCondition { reason: "AddressPending", text, waits: true }
}

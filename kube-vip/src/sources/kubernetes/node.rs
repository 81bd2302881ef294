//! Builds this node's configuration from the settings and the cluster state, and keeps it up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::Context as _;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::{LeaseName, Shards};
use kube_vip_kubernetes::nodes::{self, Nodes};
use kube_vip_kubernetes::pools::policy::{Kind, PolicyWatch};
use kube_vip_kubernetes::services::Services;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::catalog::{Catalog, EvaluationInputs};
use super::claims::{AdmissionInputs, Claims};
use super::control_plane::{self, Host, NAME};
use super::feature_steps::{FeatureSteps, Publisher};
use super::link_addresses::{self, LinkAddresses};
use super::node_addresses::LocalNode;
use super::pools::Pools;
use super::reserved::Reserved;
use super::routing::{self, SecretRouters};
use super::throttle::Throttle;
use super::uplink::{self, Uplinks};
use super::watches::{ClusterWatches, Delta, Snapshot};
use super::{agentless, capacity, lease_name, network, node_name, own_links, services, wireguard};
use crate::config::{
    Config, ConfigError, DhcpBindings, FeatureData, Limits, Mirror, ServicePorts, VipInterface,
    is_link_local, is_network,
};
use crate::plan::features::Inputs;
use crate::settings::{Manager, Mode};
use crate::sources::dns::{Names, Wanted};
use crate::sources::links::{self, Links};
use crate::sources::preflight;
use crate::sources::{Change, Source};
use crate::view::{Link, Mac};

/// Watches shared with other parts of the agent, so that each resource is watched only once.
pub struct Watches {
    /// `None` if the settings do not need Nodes.
    pub nodes: Option<watch::Receiver<Option<Nodes>>>,
    /// `None` if Services are disabled.
    pub services: Option<watch::Receiver<Option<Services>>>,
    /// The addresses that no pool may give out.
    pub reserved: Reserved,
    /// This node's addresses on additional interfaces, at startup.
    pub link_addresses: Vec<IpAddr>,
    /// Updates to `link_addresses`.
    pub link_address_updates: watch::Receiver<Vec<IpAddr>>,
}

/// Starts the Kubernetes source. With a control-plane VIP it does not require the API server, which may itself depend
/// on that VIP. `leases` are the Leases that Service addresses are sharded over.
///
/// # Errors
/// The settings are invalid for this host.
pub async fn follow(
    manager: Manager,
    server: &Access,
    leases: Option<&Shards>,
) -> anyhow::Result<(Source, Watches)> {
    follow_with_dhcp(manager, server, leases, watch::channel(None).1).await
}

/// Like [`follow`], with the leases from [`Dhcp::bindings`](crate::features::dhcp::Dhcp::bindings).
///
/// # Errors
/// The settings are invalid for this host.
pub async fn follow_with_dhcp(
    manager: Manager,
    server: &Access,
    leases: Option<&Shards>,
    bindings: watch::Receiver<Option<DhcpBindings>>,
) -> anyhow::Result<(Source, Watches)> {
    let publisher = Publisher::default();
    publisher.publish(bindings);
    follow_with_features(manager, server, leases, &publisher)
        .await
        .map(|(source, watches, _)| (source, watches))
}

pub(crate) async fn follow_with_features(
    mut manager: Manager,
    server: &Access,
    leases: Option<&Shards>,
    publisher: &Publisher,
) -> anyhow::Result<(Source, Watches, PolicyWatch)> {
    let all = links::follow().await.context("cannot read this host's interfaces")?;
    if manager.mode == Mode::WireGuard {
        // Go kube-vip's manifests name a tunnel here.
        let links = all.borrow();
        manager.interface.take_if(|name| {
            links
                .get(preflight::primary_name(name, &links).unwrap_or(name))
                .is_none_or(|it| it.mac == Mac::default())
        });
    }
    let Uplinks { first: interface, device, default_route } =
        uplink::find(&manager, &all.borrow().clone()).await?;
    if manager.mode == Mode::Arp {
        uplink::wait_for_addresses(&manager, &interface, all.clone()).await;
    }
    let links = own_links::follow(all);
    if let Some(VipInterface::Named(name)) =
        manager.services.as_mut().and_then(|it| it.interface.as_mut())
        && let Some(first) = preflight::primary_name(name, &links.borrow())
    {
        first.clone_into(name);
    }
    if let Some(services) = &mut manager.services {
        if manager.mode.is_routed() {
            services.interface.take_if(|it| uplink::is_address_only_device(it, &links.borrow()));
        } else if let Some(VipInterface::Named(name)) = &services.interface
            && uplink::is_local_device(name, &links.borrow())
        {
            warn!(
                "vip_servicesinterface: {name} is a loopback or dummy interface; using \
             {interface} for Services"
            );
            services.interface = None;
        }
    }

    let local = LocalNode {
        name: manager.node.clone(),
        interface: interface.clone(),
        links: links.clone(),
    };
    let mut following = ClusterWatches::start(server, &manager, local);
    let mut node = Node {
        claims: Claims::start(server, &manager, following.nodes()),
        server: server.clone(),
        leases: leases.map(|leases| keys(&manager, leases)).unwrap_or_default(),
        lease_namespace: manager
            .services
            .as_ref()
            .and_then(|it| Some(lease_name(&it.lease).ok()?.namespace))
            .unwrap_or_default(),
        manager,
        interface,
        device,
        default_route,
        secret_routers: SecretRouters::default(),
        links,
        published: publisher.subscribe(),
        feature_steps: Mutex::default(),
        wireguard: wireguard::Input::default(),
        map_limits: OnceLock::new(),
        catalog: Mutex::default(),
    };
    let saved_tunnels = wireguard::saved(server, &node.manager);
    // The Services that an earlier agent's data plane serves must be in the first configuration.
    node.claims.listed(server, &mut following).await;
    let networks = wireguard::Networks {
        links: node.links.clone(),
        nodes: following.nodes(),
        facts: node.claims.cluster_state(),
    };
    let mut tunnels = wireguard::follow(server, &node.manager, networks, saved_tunnels).await;
    node.wireguard = tunnels.borrow_and_update().clone();
    following.fetch_labels().await;
    let names = following.evaluate(|known, _| node.names(known));
    following.find(names);
    following.found().await;
    let (mut config, mut ports) = node.evaluate(&mut following, &BTreeMap::new())?;
    if node.claims.wait_for_lookups().await {
        (config, ports) = node.evaluate(&mut following, &BTreeMap::new())?;
    }
    let link_address_updates =
        link_addresses::watch_own(config.local_peer.clone(), node.links.clone());
    let link_addresses = link_address_updates.borrow().clone();
    let watches = Watches {
        nodes: following.nodes(),
        services: following.services(),
        reserved: Reserved {
            manager: node.manager.clone(),
            names: following.names(),
            links: node.links.clone(),
            facts: node.claims.cluster_state(),
        },
        link_addresses,
        link_address_updates,
    };
    let policy = following.pools.clone();
    let (sender, changes) = mpsc::channel(1);
    tokio::spawn(node.follow((config.clone(), ports.clone()), following, tunnels, sender));
    Ok((Source { name: NAME.to_owned(), config, ports, changes }, watches, policy))
}

/// The minimum map sizes for these settings, regardless of the cluster's size.
pub fn least_limits(manager: &Manager) -> Limits {
    let balances = manager.control_plane.as_ref().is_some_and(|it| it.balancer.is_some());
    match manager.services {
        Some(_) => capacity::default_limits(&Limits::default()),
        None => capacity::of_api_servers(&Limits::default(), balances),
    }
}

/// The Lease of each shard; `None` means the agent's default Lease.
fn keys(manager: &Manager, leases: &Shards) -> Vec<Option<LeaseName>> {
    let is_for_all = |name: &LeaseName| manager.control_plane.is_none() && *name == leases.first;
    leases.names().map(|name| (!is_for_all(&name)).then_some(name)).collect()
}

/// The addresses from outside the cluster; `None` until they have been read.
fn bindings(published: &FeatureData) -> Option<&DhcpBindings> {
    published.get::<Option<_>>()?.as_ref()
}

/// The state from which this node's configuration is built.
struct Node {
    manager: Manager,
    /// The Leases that Service addresses are sharded over; `None` means the agent's default Lease.
    leases: Vec<Option<LeaseName>>,
    lease_namespace: String,
    interface: String,
    /// See [`Uplinks::device`].
    device: Option<String>,
    default_route: Option<String>,
    secret_routers: SecretRouters,
    /// This node's interfaces, with VIPs filtered out.
    links: watch::Receiver<Links>,
    published: watch::Receiver<FeatureData>,
    wireguard: wireguard::Input,
    /// The map sizes, fixed by the first evaluation.
    map_limits: OnceLock<Limits>,
    /// The state of the last Service evaluation.
    catalog: Mutex<Catalog>,
    feature_steps: Mutex<FeatureSteps>,
    claims: Claims,
    server: Access,
}

impl Node {
    async fn follow(
        mut self,
        mut current: (Config, ServicePorts),
        mut following: ClusterWatches,
        mut tunnels: watch::Receiver<wireguard::Input>,
        changes: mpsc::Sender<Result<Change, ConfigError>>,
    ) {
        let (mut pace, mut ended) = (Throttle::default(), Instant::now());
        let mut updates = self.claims.subscribe();
        let (mut links, mut published) = (self.links.clone(), self.published.clone());
        let has_leased_name = self.manager.control_plane.as_ref().is_some_and(|plane| plane.ddns);
        let mut leases = None;
        loop {
            // Covers a Service that arrived just before the last snapshot.
            following.fetch_labels().await;
            let mut affects_features = false;
            let affects_all = tokio::select! {
                () = changes.closed() => return,
                () = following.changed() => false,
                all = self.claims.changed(&mut updates) => all,
                Ok(()) = tunnels.changed() => {
                    self.wireguard = tunnels.borrow_and_update().clone();
                    true
                }
                Ok(()) = links.changed() => true,
                Ok(()) = published.changed() => {
                    affects_features = true;
                    let new = bindings(&published.borrow()).filter(|_| has_leased_name).cloned();
                    std::mem::replace(&mut leases, new) != leases
                }
            };
            following.fetch_labels().await;
            let started = Instant::now();
            let few = following.evaluate(|known, since| {
                self.evaluate_incremental(
                    known,
                    since.filter(|_| !affects_all)?,
                    affects_features,
                    &current,
                )
            });
            let change = few.map(Ok).unwrap_or_else(|| {
                let (config, ports) = self.evaluate(&mut following, &current.0.link_addresses)?;
                Ok(Change::All(Box::new(config), ports))
            });
            let is_changed = match &change {
                Ok(Change::Ports(ports)) => {
                    current.1.extend(ports.iter().cloned());
                    !ports.is_empty()
                }
                Ok(Change::All(config, ports)) => {
                    let new = (Config::clone(config), ports.clone());
                    std::mem::replace(&mut current, new) != current
                }
                Err(_) => true,
            };
            if is_changed && changes.send(change).await.is_err() {
                return;
            }

            // The runtime may have shut down during a long evaluation, and a timer would then panic. Yielding lets it
            // cancel this task instead.
            tokio::task::yield_now().await;

            // Changes that arrive during the pause are batched.
            let pause = pace.pause(started - ended, started.elapsed());
            ended = Instant::now();
            sleep(pause).await;
        }
    }

    /// Evaluates the full configuration and starts resolving new DNS names. `published` holds the extra addresses
    /// that other nodes have published so far.
    fn evaluate(
        &self,
        following: &mut ClusterWatches,
        published: &LinkAddresses,
    ) -> Result<(Config, ServicePorts), ConfigError> {
        self.catalog().invalidate();
        let (names, config) =
            following.evaluate_all(|known| (self.names(known), self.config(known, published)));
        following.find(names);
        config
    }

    /// Updates `current` incrementally for changed Services or endpoints. `None` if a full evaluation is needed.
    fn evaluate_incremental(
        &self,
        known: &Snapshot<'_>,
        since: Delta<'_>,
        affects_features: bool,
        current: &(Config, ServicePorts),
    ) -> Option<Change> {
        let (services, slices) = known.services?;
        let (mut catalog, dirty_addresses) = (self.catalog(), self.claims.take_dirty_addresses());
        if dirty_addresses.is_empty()
            && !affects_features
            && since.services == *services
            && let Some(ports) = catalog.apply_endpoint_changes(slices, &since.slices)
        {
            return Some(Change::Ports(ports));
        }
        let (links, vips) = (self.links.borrow().clone(), self.control_plane(known.names));
        let published = link_addresses::published(known.nodes, &current.0.link_addresses);
        let terms = self.evaluation_inputs(known, (&links, &published), &vips)?;
        let (before, base) = self.feature_steps().last.take()?;
        let since = Delta { services: before, ..since };
        let (mut config, ports) = self.add_services(services, &terms, |services| {
            catalog.evaluate_incrementally(
                &(base, current.1.clone()),
                &terms,
                (services, slices),
                &since,
                &dirty_addresses,
            )
        })?;
        self.complete(&mut config, known, &links, &published);
        Some(Change::All(Box::new(config), ports))
    }

    /// Runs the catalog's `evaluate` between the steps of the optional features.
    fn add_services(
        &self,
        services: &Services,
        terms: &EvaluationInputs<'_>,
        evaluate: impl FnOnce(&Services) -> Option<(Config, ServicePorts)>,
    ) -> Option<(Config, ServicePorts)> {
        let AdmissionInputs { rules, nodes, interface, control_plane, links, .. } =
            terms.admission_inputs;
        let published = &self.published.borrow().clone();
        let context = network::Context {
            rules,
            dhcp: self.manager.dhcp,
            nodes,
            interface,
            leases: &self.leases,
            bindings: bindings(published),
        };
        let facts = self.claims.cluster_state();
        let control_planes: Vec<_> =
            facts.borrow().control_planes.keys().chain(control_plane).copied().collect();
        let api_server = env::var("KUBERNETES_SERVICE_HOST").ok().and_then(|it| it.parse().ok());
        let inputs =
            Inputs { settings: rules, published, control_planes: &control_planes, api_server };
        let resolved =
            self.feature_steps().resolve(services, context, inputs, links, &self.lease_namespace);
        self.claims.set_leased(resolved.leased());
        let (mut config, ports) = evaluate(&resolved.services)?;
        self.feature_steps().apply(&mut config, resolved, context, inputs);
        Some((config, ports))
    }

    fn feature_steps(&self) -> MutexGuard<'_, FeatureSteps> {
        self.feature_steps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn catalog(&self) -> MutexGuard<'_, Catalog> {
        self.catalog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The inputs for evaluating Services; `None` if Services are disabled.
    fn evaluation_inputs<'a>(
        &'a self,
        known: &Snapshot<'a>,
        (links, published): (&'a Links, &'a LinkAddresses),
        control_plane: &'a [IpAddr],
    ) -> Option<EvaluationInputs<'a>> {
        let (manager, namespace) = (&self.manager, &self.lease_namespace);
        let rules = manager.services.as_ref()?;
        let lacks_network = known.nodes.get(&manager.node).is_some_and(nodes::Node::lacks_network);
        let admission_inputs = AdmissionInputs {
            rules,
            pools: Some(Pools {
                policy: known.policy,
                manager,
                rules,
                links,
                namespace,
                lacks_network,
            }),
            nodes: known.nodes,
            published,
            links,
            interface: &self.interface,
            control_plane,
            server: self.server.server(),
            names: known.names,
            wireguard: self.wireguard.wireguard.as_deref(),
        };
        let holding = routing::service_vip_device(&self.manager, self.device.as_ref());
        Some(EvaluationInputs {
            claims: &self.claims,
            admission_inputs,
            holding,
            leases: &self.leases,
        })
    }

    /// The virtual IPs of the control plane.
    fn control_plane(&self, names: &Names) -> Vec<IpAddr> {
        let plane = self.manager.control_plane.as_ref();
        let mut vips = plane.map(|plane| plane.vips.clone()).unwrap_or_default();
        let mut named = control_plane::resolved_vips(&self.manager, names);
        if plane.is_some_and(|plane| plane.ddns) {
            let clients = network::control_plane_clients(
                &self.manager,
                names,
                bindings(&self.published.borrow()),
            );
            named = clients.iter().filter_map(|(_, client)| client.address).collect();
        }
        named.retain(|vip| !vips.contains(vip));
        vips.extend(named);
        vips
    }

    /// The DNS names to resolve to VIPs.
    fn names(&self, known: &Snapshot<'_>) -> Wanted {
        let services = self.manager.services.iter().zip(known.services);
        let mut wanted: Wanted =
            services.flat_map(|(rules, (all, _))| services::names(all, rules)).collect();
        let plane = self.manager.control_plane.iter().flat_map(|plane| plane.names.clone());
        wanted.extend(plane.map(|name| (name, None)));
        wanted
    }

    fn config(
        &self,
        known: &Snapshot<'_>,
        published: &LinkAddresses,
    ) -> Result<(Config, ServicePorts), ConfigError> {
        let (nodes, vips) = (known.nodes, self.control_plane(known.names));
        let links = &self.links.borrow().clone();
        let addresses = self.addresses(links, nodes, &vips);
        let host =
            Host { interface: self.interface.clone(), addresses, device: self.device.clone() };
        let mut config = control_plane::config(&self.manager, &vips, &host, nodes)?;
        config.notices.extend(node_name::error(&self.manager.node, nodes, &host.addresses));
        let unknown = self
            .manager
            .preferred_node
            .iter()
            .filter(|it| !nodes.is_empty() && !nodes.contains_key(&it.name));
        config.notices.extend(unknown.map(|it| {
            format!("cp_preferred_node is {}, but no such Node has joined; check the name", it.name)
        }));
        self.wireguard.apply(&mut config);
        let features = Arc::make_mut(&mut config.features);
        features.preferred_node.clone_from(&self.manager.preferred_node);
        features.node_labels =
            Arc::new(known.policy.labels.get(&Kind::Node).cloned().unwrap_or_default());
        let device = self.device.as_ref();
        routing::add(&mut config, &self.manager, device, (known, links), &self.secret_routers)?;
        let mut ports = ServicePorts::default();
        let published = link_addresses::published(nodes, published);
        let agentless = agentless::nodes(&self.manager.node, nodes, &published);
        Arc::make_mut(&mut config.features).agentless_nodes = Arc::new(agentless);
        if let Some(terms) = self.evaluation_inputs(known, (links, &published), &vips) {
            services::prepare(&mut config);
            config.mirror = self.mirror();
            let map_limits = || capacity::of(&config.limits, known.services);
            config.limits = self.map_limits.get_or_init(map_limits).clone();
            if let Some((services, slices)) =
                known.services.filter(|_| !self.wireguard.is_pending())
            {
                let added = self.add_services(services, &terms, |services| {
                    let mut config = config.clone();
                    let ports = self.catalog().add_all(&mut config, &terms, (services, slices));
                    Some((config, ports))
                });
                (config, ports) = added.unwrap_or((config, ports));
            }
        } else {
            config.limits =
                capacity::of_api_servers(&config.limits, !config.load_balancers.is_empty());
        }
        self.complete(&mut config, known, links, &published);
        Ok((config, ports))
    }

    fn complete(
        &self,
        config: &mut Config,
        known: &Snapshot<'_>,
        links: &Links,
        published: &LinkAddresses,
    ) {
        // Loading the IPv6 programs later would delay a takeover from MetalLB.
        config.limits.ipv6 = config.vips.has_ipv6() || known.policy.has_ipv6();
        let ddns = network::control_plane_clients(
            &self.manager,
            known.names,
            bindings(&self.published.borrow()),
        );
        Arc::make_mut(&mut config.network).dhcp.extend(ddns);
        let uplinks = self.node_interface(links, config).into_iter().chain(self.of_services(links));
        let routed = uplink::router_interfaces(config, links).chain(self.default_route.clone());
        let routed = routed.filter(|name| *name != self.interface && links.contains_key(name));
        let uplinks: BTreeSet<_> = uplinks.chain(routed).collect();
        config.uplinks.extend(uplinks);
        for reach in config.features.reaches().values() {
            for name in &reach.interfaces {
                if config.interfaces().all(|uplink| uplink != name) {
                    config.uplinks.push(name.clone());
                }
            }
        }
        // Peers must be known on a link before the first Service uses it.
        config.link_addresses = link_addresses::on_link_peer_addresses(config, links, published);
    }

    fn mirror(&self) -> Option<Mirror> {
        let services = self.manager.services.as_ref()?;
        let source = match &services.interface {
            Some(VipInterface::Named(name)) => name,
            _ => &self.interface,
        };
        Some(Mirror { source: source.clone(), target: services.mirror.clone()? })
    }

    /// The interface with this node's address, if it has peers and that is not the VIP interface.
    fn node_interface(&self, links: &Links, config: &Config) -> Option<String> {
        let known_by =
            config.local_peer.addresses.first().filter(|_| !config.remote_peers.is_empty())?;
        let is_there = |link: &Link| {
            link.mac != Mac::default() && link.addresses.iter().any(|net| net.addr() == *known_by)
        };
        let (name, _) = links.iter().find(|(_, link)| is_there(link))?;
        Some(name.clone()).filter(|name| *name != self.interface)
    }

    /// `vip_servicesinterface`, if it exists and is not the first uplink. It is always an uplink, because packets may
    /// arrive there as soon as another node sees a Service.
    fn of_services(&self, links: &Links) -> Option<String> {
        let named = match &self.manager.services.as_ref()?.interface {
            Some(VipInterface::Named(name)) if *name != self.interface => name,
            _ => return None,
        };
        let link = links.get(named).filter(|link| link.mac != Mac::default());
        link.map(|_| named.clone())
    }

    /// This node's address in each family: from its Node object, or else the first on its uplink.
    fn addresses(&self, links: &Links, nodes: &Nodes, vips: &[IpAddr]) -> Vec<IpAddr> {
        let on = |link: &Link| link.addresses.iter().map(ipnet::IpNet::addr).collect::<Vec<_>>();
        let here: Vec<IpAddr> = links.values().flat_map(on).collect();
        let mut uplink =
            links.get(&self.interface).map(|it| it.addresses.clone()).unwrap_or_default();
        // A Service's address has no subnet, and IPv6 lists the newest address first.
        uplink.sort_by_key(|address| !is_network(address));
        let uplink = uplink.iter().map(ipnet::IpNet::addr);
        let known = nodes.get(&self.manager.node).map(|node| node.addresses.clone());
        let known = known.unwrap_or_default().into_iter().filter(|ip| here.contains(ip));
        let fit = |ip: &IpAddr| !vips.contains(ip) && !is_link_local(*ip);
        let mut candidates: Vec<IpAddr> = known.chain(uplink).filter(fit).collect();
        if candidates.is_empty() && self.manager.mode.is_routed() {
            // Behind unnumbered links a node has its address on lo.
            candidates.extend(here.iter().filter(|ip| fit(ip) && !ip.is_loopback()));
        }
        let first = |v4| candidates.iter().find(move |ip| ip.is_ipv4() == v4).copied();
        [first(true), first(false)].into_iter().flatten().collect()
    }
}

//! Builds this node's configuration from the settings and the cluster state, and keeps it up to date.

mod digest;
mod evaluate;
mod interfaces;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::{LeaseName, Shards};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::policy::PolicyWatch;
use kube_vip_kubernetes::services::Services;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use self::interfaces::select_interfaces;
use super::balancers::{Identity, TakenLeases};
use super::catalog::Catalog;
use super::claims::{Claims, Subscription};
use super::control_plane::NAME;
use super::feature_steps::{FeatureSteps, Publisher};
use super::link_addresses;
use super::node_addresses::LocalNode;
use super::reserved::Reserved;
use super::routing::SecretRouters;
use super::throttle::Throttle;
use super::watches::ClusterWatches;
use super::{capacity, channels, lease_name, wireguard};
use crate::config::{Config, ConfigError, DhcpBindings, FeatureData, Limits, ServicePorts};
use crate::linux::cpu_time;
use crate::settings::{Manager, ManagerOptions};
use crate::sources::links::Links;
use crate::sources::routes::next_hops::{self, NextHops};
use crate::sources::{Change, Source, routes};
use crate::view::LastOwned;

/// Watches shared with other parts of the agent, so that each resource is watched only once.
pub(crate) struct Watches {
    /// `None` if the settings do not need Nodes.
    pub nodes: Option<watch::Receiver<Option<Nodes>>>,
    /// `None` if Services are disabled.
    pub services: Option<watch::Receiver<Option<Services>>>,
    /// The addresses that no pool may give out.
    pub reserved: Reserved,
    pub own_networks: watch::Receiver<link_addresses::OwnNetworks>,
}

/// The further watches that the allocator needs.
pub(crate) struct PoolWatches {
    pub(crate) policy: PolicyWatch,
    pub(crate) taken_leases: watch::Receiver<TakenLeases>,
}

/// Starts the Kubernetes configuration source: builds this node's first configuration, and spawns the task that keeps
/// it up to date. Also returns the watches that other parts of the agent share. With a control-plane VIP it does not
/// require the API server, which may itself depend on that VIP.
///
/// `shards` are the Leases that Service addresses are sharded over. Optional features, such as DHCP, pass their data in
/// through `publisher`.
pub(crate) async fn follow_with_features(
    mut manager: Manager,
    options: &ManagerOptions,
    server: &Access,
    shards: Option<&Shards>,
    publisher: &Publisher,
) -> anyhow::Result<(Source, Watches, PoolWatches)> {
    let (uplinks, links) = select_interfaces(&mut manager).await?;
    let local = LocalNode {
        name: manager.node.clone(),
        interface: uplinks.main.clone(),
        links: links.clone(),
    };
    let identity = Identity::new(&manager, options)?;
    let mut cluster = ClusterWatches::start(server, &manager, identity, local);
    let next_hops = match manager.services {
        Some(_) => routes::follow(next_hops::read).await?,
        None => channels::constant(NextHops::default()),
    };

    let mut node = Node {
        claims: Claims::start(server, &manager, cluster.nodes()),
        server: server.clone(),
        shards: shards.cloned(),
        leases: Vec::new(),
        taken_leases: TakenLeases::default(),
        lease_namespace: lease_namespace(&manager).unwrap_or_default(),
        manager,
        interface: uplinks.main,
        device: uplinks.address_device,
        default_route: uplinks.default_route,
        secret_routers: SecretRouters::default(),
        links,
        next_hops,
        feature_data: publisher.subscribe(),
        feature_steps: Mutex::default(),
        wireguard: wireguard::Input::default(),
        map_limits: OnceLock::new(),
        last_owned: OnceLock::new(),
        max_flows: options.max_flows,
        catalog: Mutex::default(),
        nodes_digest: AtomicU64::default(),
    };
    // Wait for the first lists, and for the watch of WireGuard tunnels. Then fill in `node.leases`, avoiding a Lease
    // that another load balancer has taken.
    let tunnel_watch = node.wait_for_inputs(&mut cluster).await;
    node.choose_leases(*cluster.taken_leases.borrow_and_update());

    let config_and_ports = node.evaluate_at_startup(&mut cluster).await?;
    let (config, ports) = config_and_ports.clone();

    let watches = node.shared_watches(&cluster, &config);
    let pool_watches =
        PoolWatches { policy: cluster.pools.clone(), taken_leases: cluster.taken_leases.clone() };
    let (sender, changes) = mpsc::channel(1);
    tokio::spawn(node.follow(config_and_ports, cluster, tunnel_watch, sender));

    let source = Source { name: NAME.to_owned(), config, ports, changes };
    Ok((source, watches, pool_watches))
}

fn lease_namespace(manager: &Manager) -> Option<String> {
    let services = manager.services.as_ref()?;
    let lease = lease_name(&services.lease).ok()?;
    Some(lease.namespace)
}

/// The minimum map sizes for these settings, regardless of the cluster's size.
pub(crate) fn least_limits(manager: &Manager) -> Limits {
    let has_load_balancer =
        manager.control_plane.as_ref().is_some_and(|plane| plane.balancer.is_some());
    match manager.services {
        Some(_) => capacity::default_limits(&Limits::default()),
        None => capacity::limits_without_services(&Limits::default(), has_load_balancer),
    }
}

/// Returns the Lease of each shard. The Services' addresses are spread over the shards.
///
/// A `None` entry means the agent's default Lease. That is the control plane's if there is one, and otherwise the first
/// shard's.
fn shard_leases(manager: &Manager, shards: &Shards) -> Vec<Option<LeaseName>> {
    let mut leases = Vec::new();
    for name in shards.names() {
        let is_default = manager.control_plane.is_none() && name == shards.first;
        leases.push(if is_default { None } else { Some(name) });
    }
    leases
}

/// Returns the recorded DHCP leases, or `None` until they have been read.
fn dhcp_leases(feature_data: &FeatureData) -> Option<&DhcpBindings> {
    feature_data.get::<Option<DhcpBindings>>()?.as_ref()
}

/// The state from which this node's configuration is built.
struct Node {
    manager: Manager,
    /// The Leases for Services that the settings name.
    shards: Option<Shards>,
    taken_leases: TakenLeases,
    /// The Leases that Service addresses are sharded over; `None` means the agent's default Lease.
    leases: Vec<Option<LeaseName>>,
    lease_namespace: String,
    interface: String,
    /// See [`Uplinks::address_device`](super::uplink::Uplinks::address_device).
    device: Option<String>,
    default_route: Option<String>,
    secret_routers: SecretRouters,
    /// This node's interfaces, with VIPs filtered out.
    links: watch::Receiver<Links>,
    next_hops: watch::Receiver<NextHops>,
    feature_data: watch::Receiver<FeatureData>,
    wireguard: wireguard::Input,
    /// The map sizes, fixed by the first evaluation.
    map_limits: OnceLock<Limits>,
    max_flows: u32,
    last_owned: OnceLock<LastOwned>,
    /// The state of the last Service evaluation.
    catalog: Mutex<Catalog>,
    /// The [`digest`] at the last full evaluation.
    nodes_digest: AtomicU64,
    feature_steps: Mutex<FeatureSteps>,
    claims: Claims,
    server: Access,
}

/// What a change may affect.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    /// Whatever the cluster's watches and the claims report as changed.
    Changed,
    /// Also the Services that use an optional feature.
    Features,
    All,
}

/// The inputs besides the cluster's watches whose changes start an evaluation.
struct Triggers {
    claims: Subscription,
    tunnels: watch::Receiver<wireguard::Input>,
    links: watch::Receiver<Links>,
    next_hops: watch::Receiver<NextHops>,
    feature_data: watch::Receiver<FeatureData>,
    taken_leases: watch::Receiver<TakenLeases>,
    /// What [`Node::ddns_bindings`] returned at the last change of `feature_data`.
    ddns_bindings: Option<DhcpBindings>,
}

impl Node {
    /// Waits at startup for everything that the first configuration depends on: the cluster's objects, the WireGuard
    /// tunnels, the Node labels that Services select, and DNS names. Returns the watch of the tunnels.
    async fn wait_for_inputs(
        &mut self,
        cluster: &mut ClusterWatches,
    ) -> watch::Receiver<wireguard::Input> {
        let saved_tunnels = wireguard::register_saved_tunnels(&self.server, &self.manager);

        // The first configuration needs all Services, or it would remove those that an earlier agent's data plane
        // serves.
        self.claims.wait_for_lists(&self.server, cluster).await;
        cluster.wait_for_other_balancers().await;

        let networks = wireguard::Networks {
            links: self.links.clone(),
            nodes: cluster.nodes(),
            cluster: self.claims.cluster_state(),
        };
        let mut tunnels =
            wireguard::follow(&self.server, &self.manager, networks, saved_tunnels).await;
        self.wireguard = tunnels.borrow_and_update().clone();

        cluster.fetch_labels().await;
        let names = cluster.evaluate(|snapshot, _| self.dns_names_to_resolve(snapshot));
        cluster.resolve_names(names);
        cluster.wait_for_names().await;

        tunnels
    }

    /// Builds the first configuration. If that requests duplicate address detection or lookups of Leases, waits briefly
    /// for their results and builds it again.
    async fn evaluate_at_startup(
        &mut self,
        cluster: &mut ClusterWatches,
    ) -> Result<(Config, ServicePorts), ConfigError> {
        // This evaluation covers all changes so far, so they need not trigger another.
        self.links.mark_unchanged();
        self.next_hops.mark_unchanged();
        self.claims.mark_seen();

        let known_peer_addresses = BTreeMap::new();
        let mut current = self.evaluate(cluster, &known_peer_addresses)?;
        let had_lookups = self.claims.wait_for_lookups().await;
        if had_lookups {
            current = self.evaluate(cluster, &known_peer_addresses)?;
        }
        Ok(current)
    }

    /// Chooses the Leases over which the Services' addresses are spread. Normally each configured shard has one. While
    /// another load balancer has `taken` the Lease for Services, all addresses share a single replacement Lease, whose
    /// name is specific to this installation.
    fn choose_leases(&mut self, taken: TakenLeases) {
        self.taken_leases = taken;
        let is_services_lease_taken = taken.services;

        self.leases = match &self.shards {
            Some(shards) if is_services_lease_taken => {
                let name = self.server.installation().services_lease();
                vec![Some(LeaseName { name, ..shards.first.clone() })]
            }
            Some(shards) => shard_leases(&self.manager, shards),
            None => Vec::new(),
        };
    }

    /// Collects the watches that other parts of the agent need too, so that each resource is watched only once.
    fn shared_watches(&self, cluster: &ClusterWatches, config: &Config) -> Watches {
        let own_networks = link_addresses::watch_own(
            config.local_peer.clone(),
            self.links.clone(),
            self.next_hops.clone(),
        );
        // These watches tell the allocator which addresses no pool may give out.
        let reserved = Reserved {
            server: self.server.clone(),
            manager: self.manager.clone(),
            // The results of DNS lookups.
            names: cluster.names(),
            links: self.links.clone(),
            next_hops: self.next_hops.clone(),
            cluster: self.claims.cluster_state(),
        };

        Watches { nodes: cluster.nodes(), services: cluster.services(), reserved, own_networks }
    }

    /// Rebuilds the configuration whenever one of its inputs changes, and sends each difference from `current` to
    /// `changes`, until that channel closes. Pauses after each evaluation to limit the CPU load.
    async fn follow(
        mut self,
        mut current: (Config, ServicePorts),
        mut cluster: ClusterWatches,
        tunnels: watch::Receiver<wireguard::Input>,
        changes: mpsc::Sender<Result<Change, ConfigError>>,
    ) {
        let mut throttle = Throttle::default();
        let mut last_ended = Instant::now();
        let mut triggers = self.subscribe_to_triggers(&cluster, tunnels);

        loop {
            // The Nodes' labels are fetched only once a Service selects by them. The first call covers the Services
            // that arrived just before the last evaluation, and the second those that arrive during the wait.
            cluster.fetch_labels().await;
            let Some(mut scope) = self.wait_for_change(&mut cluster, &mut triggers, &changes).await
            else {
                return;
            };
            cluster.fetch_labels().await;

            // If another load balancer has taken or released the usual Lease, all Services move to a different one.
            let taken = *triggers.taken_leases.borrow_and_update();
            if taken != self.taken_leases {
                self.choose_leases(taken);
                scope = Scope::All;
            }

            let started = Instant::now();
            let cpu_before = cpu_time::of_process();
            let change = self.evaluate_change(&mut cluster, scope, &current);
            let must_send = match &change {
                Ok(change) => apply_change(&mut current, change),
                Err(_) => true,
            };
            if must_send && changes.send(change).await.is_err() {
                return;
            }

            // The runtime may have shut down during a long evaluation, and a timer would then panic. Yielding lets it
            // cancel this task instead.
            tokio::task::yield_now().await;

            // Changes that arrive during the pause are batched.
            let cpu = cpu_time::of_process().saturating_sub(cpu_before);
            let idle = started - last_ended;
            let pause = throttle.pause(idle, started.elapsed(), cpu);
            last_ended = Instant::now();
            sleep(pause).await;
        }
    }

    /// Subscribes to the inputs, besides the cluster's objects, whose changes require a new evaluation.
    fn subscribe_to_triggers(
        &self,
        cluster: &ClusterWatches,
        tunnels: watch::Receiver<wireguard::Input>,
    ) -> Triggers {
        Triggers {
            claims: self.claims.subscribe(),
            tunnels,
            links: self.links.clone(),
            next_hops: self.next_hops.clone(),
            feature_data: self.feature_data.clone(),
            taken_leases: cluster.taken_leases.clone(),
            ddns_bindings: None,
        }
    }

    /// Waits until an input of the configuration changes, and returns how much must be evaluated again. New WireGuard
    /// tunnels and DHCP leases are stored on the way. Returns `None` once `changes` has no receiver.
    async fn wait_for_change(
        &mut self,
        cluster: &mut ClusterWatches,
        triggers: &mut Triggers,
        changes: &mpsc::Sender<Result<Change, ConfigError>>,
    ) -> Option<Scope> {
        let scope = tokio::select! {
            () = changes.closed() => return None,
            () = cluster.changed() => Scope::Changed,
            affects_all = self.claims.changed(&mut triggers.claims) => {
                if affects_all { Scope::All } else { Scope::Changed }
            }
            Ok(()) = triggers.tunnels.changed() => {
                self.wireguard = triggers.tunnels.borrow_and_update().clone();
                Scope::All
            }
            Ok(()) = triggers.links.changed() => Scope::All,
            Ok(()) = triggers.next_hops.changed() => Scope::All,
            Ok(()) = triggers.taken_leases.changed() => Scope::All,
            Ok(()) = triggers.feature_data.changed() => {
                // With dynamic DNS, the DHCP leases determine the control plane's VIPs, which affect everything.
                let old = std::mem::replace(&mut triggers.ddns_bindings, self.ddns_bindings());
                if old == triggers.ddns_bindings { Scope::Features } else { Scope::All }
            }
        };
        Some(scope)
    }

    fn has_ddns(&self) -> bool {
        self.manager.control_plane.as_ref().is_some_and(|plane| plane.ddns)
    }

    /// The DHCP leases, if the control plane's VIPs depend on them.
    fn ddns_bindings(&self) -> Option<DhcpBindings> {
        if !self.has_ddns() {
            return None;
        }
        dhcp_leases(&self.feature_data.borrow()).cloned()
    }
}

/// Applies `change` to `current`, and returns whether that made a difference.
fn apply_change(current: &mut (Config, ServicePorts), change: &Change) -> bool {
    match change {
        Change::Ports(changed) => {
            let (_, ports) = current;
            ports.extend(changed.iter().cloned());
            !changed.is_empty()
        }
        Change::All(config, ports) => {
            let new = (Config::clone(config), ports.clone());
            let is_changed = *current != new;
            *current = new;
            is_changed
        }
    }
}

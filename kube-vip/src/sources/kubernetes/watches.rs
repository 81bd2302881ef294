//! Combines the watches of Nodes, Services, endpoint slices, pools, the BGP Secret and DNS names into snapshots.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use kube_vip_kubernetes::client::{Access, own_namespace};
use kube_vip_kubernetes::nodes::{self, NodeFilter, Nodes};
use kube_vip_kubernetes::own_node::{self, OwnNode};
use kube_vip_kubernetes::pools::policy::{Policy, PolicyWatch, Sources};
use kube_vip_kubernetes::saved::STARTUP_TIMEOUT;
use kube_vip_kubernetes::secrets::{self, Values};
use kube_vip_kubernetes::services::{self, Name, Services, Slices};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::timeout;
use tracing::{info, warn};

use super::balancers::{self, Identity, TakenLeases};
use super::channels::send_if_changed;
use super::node_addresses::{self, LocalNode};
use super::pools::{self, Pools};
use super::routing;
use crate::settings::{DnsMode, Manager};
use crate::sources::dns::{self, Names, Resolution, Wanted};

/// The additional time for lists from an API server that answers. A large cluster would otherwise be evaluated twice
/// at every start.
const SLOW_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// So many Nodes and Services are evaluated within milliseconds, which is not worth another thread.
const MAX_QUICK_OBJECTS: usize = 256;

static NO_NODES: Nodes = Nodes::new();
static NO_POLICY: LazyLock<Policy> = LazyLock::new(Policy::default);

/// A watch, or `None` if the settings do not need it. Its value is `None` until the initial list.
type OptionalWatch<T> = Option<watch::Receiver<Option<T>>>;

/// All watches that the configuration depends on.
pub(super) struct ClusterWatches {
    nodes: OptionalWatch<Nodes>,
    /// The Nodes before [`node_addresses`] has corrected them.
    reported_nodes: OptionalWatch<Nodes>,
    services: OptionalWatch<Services>,
    /// The Services before [`balancers`] has marked those of others.
    listed_services: OptionalWatch<Services>,
    pub(super) taken_leases: watch::Receiver<TakenLeases>,
    slices: OptionalWatch<Slices>,
    own_node: OptionalWatch<Option<OwnNode>>,
    /// The Secret that names BGP routers.
    secret: OptionalWatch<Option<Values>>,
    pub(super) pools: PolicyWatch,
    /// Services wait for the first policy, which may limit how they are announced.
    needs_policy: bool,
    /// The Services that have been searched for node selectors.
    scanned_for_selectors: Services,
    /// The Services and the slice change counter at the last snapshot.
    last_snapshot: Option<(Services, u64)>,
    names: watch::Receiver<Names>,
    /// The DNS names to resolve.
    dns_requests: watch::Sender<Wanted>,
    /// Whether this agent starts without lists: it has no Services, or a VIP on which the API server may depend.
    may_start_without_lists: bool,
}

/// The current state of all watches.
pub(super) struct Snapshot<'a> {
    /// Empty if Nodes are not watched or not listed yet.
    pub(super) nodes: &'a Nodes,
    /// `None` until both Services and endpoint slices are listed.
    pub(super) services: Option<(&'a Services, &'a Slices)>,
    /// DNS results.
    pub(super) names: &'a Names,
    /// Whether a Node watch is still waiting for its initial list.
    pub(super) awaits_nodes: bool,
    /// Whether a Node has changed since the last snapshot.
    pub(super) has_changed_nodes: bool,
    /// This node's object; watched only in routed modes.
    pub(super) own_node: Option<&'a OwnNode>,
    /// The Secret with BGP routers: `None` until listed, `Some(None)` if it does not exist.
    pub(super) secret: Option<Option<&'a Values>>,
    pub(super) policy: &'a Policy,
    /// Set only for the evaluation of Services.
    pub(super) pools: Option<Pools<'a>>,
    /// The Services that keep their addresses for open connections, although no endpoint serves.
    pub(super) draining: BTreeSet<Name>,
}

/// The changes since the last snapshot, if only Nodes, Services and endpoint slices changed.
pub(super) struct Delta<'a> {
    /// The Services in the last snapshot.
    pub(super) previous_services: Services,
    /// The Services whose endpoint slices changed.
    pub(super) services_with_changed_slices: Vec<&'a Name>,
}

impl<'a> Delta<'a> {
    /// Describes the changes since the last snapshot. `previous` has that snapshot's Services, and the value of its
    /// EndpointSlice change counter. Returns `None` if the changes cannot be determined.
    fn since(previous: Option<(Services, u64)>, slices: Option<&'a Slices>) -> Option<Self> {
        let (previous_services, counter) = previous?;
        let changed = slices?.changed_since(counter)?;
        Some(Self { previous_services, services_with_changed_slices: changed.collect() })
    }
}

impl<'a> Snapshot<'a> {
    /// A snapshot without routing state.
    pub(super) fn new(
        nodes: &'a Nodes,
        services: Option<(&'a Services, &'a Slices)>,
        names: &'a Names,
    ) -> Self {
        Self {
            nodes,
            services,
            names,
            awaits_nodes: false,
            has_changed_nodes: false,
            own_node: None,
            secret: None,
            policy: &NO_POLICY,
            pools: None,
            draining: BTreeSet::new(),
        }
    }
}

/// A copy of a [`Snapshot`] that borrows from no watch.
struct OwnedSnapshot {
    nodes: Nodes,
    services: Option<(Services, Slices)>,
    names: Names,
    awaits_nodes: bool,
    own_node: Option<OwnNode>,
    secret: Option<Option<Values>>,
    policy: Policy,
}

impl OwnedSnapshot {
    fn new(snapshot: &Snapshot<'_>) -> Self {
        Self {
            nodes: snapshot.nodes.clone(),
            services: snapshot.services.map(|(all, slices)| (all.clone(), slices.clone())),
            names: snapshot.names.clone(),
            awaits_nodes: snapshot.awaits_nodes,
            own_node: snapshot.own_node.cloned(),
            secret: snapshot.secret.map(Option::<&Values>::cloned),
            policy: snapshot.policy.clone(),
        }
    }

    fn as_snapshot(&self) -> Snapshot<'_> {
        let services = self.services.as_ref().map(|(all, slices)| (all, slices));
        Snapshot {
            awaits_nodes: self.awaits_nodes,
            own_node: self.own_node.as_ref(),
            secret: self.secret.as_ref().map(Option::as_ref),
            policy: &self.policy,
            ..Snapshot::new(&self.nodes, services, &self.names)
        }
    }
}

impl ClusterWatches {
    /// Starts the watches of Nodes, Services, EndpointSlices, address pools, the BGP Secret and DNS names, as far as
    /// the settings need them. Given this installation's `identity`, it also starts the detection of other load
    /// balancers.
    pub(super) fn start(
        server: &Access,
        manager: &Manager,
        identity: Option<Identity>,
        local: LocalNode,
    ) -> Self {
        let reported_nodes =
            node_filter(manager).map(|filter| nodes::follow(server.clone(), filter));
        let pool_sources = manager
            .services
            .as_ref()
            .map(|rules| pools::sources(rules, server.installation()))
            .unwrap_or_default();

        let (listed_services, slices) = follow_services(server, manager, &pool_sources);

        // `services` is a copy of the API server's `listed_services`, with a mark on those of other load balancers.
        let mut services = listed_services.clone();
        // `taken_leases` reports which of our usual Leases another load balancer uses.
        let (taken_sender, taken_leases) = watch::channel(TakenLeases::default());
        if let Some(identity) = identity
            && let Some(listed) = listed_services.clone()
            && let Some(nodes) = reported_nodes.clone()
        {
            let inputs = balancers::Inputs { services: listed, nodes, links: local.links.clone() };
            services = Some(balancers::follow(server, identity, inputs, taken_sender));
        }

        // `nodes` is a copy of the `reported_nodes`, in which no Service's VIP is mistaken for a node's address.
        let nodes = match (reported_nodes.clone(), &listed_services) {
            (Some(nodes), Some(services)) => {
                Some(node_addresses::follow(nodes, services.clone(), local))
            }
            (nodes, _) => nodes,
        };

        let secret = follow_bgp_secret(server, manager);
        let own_node = follow_own_node(server, manager);
        let (dns_requests, to_resolve) = watch::channel(Wanted::new());

        Self {
            nodes,
            reported_nodes,
            services,
            listed_services,
            taken_leases,
            slices,
            own_node,
            secret,
            // With address pools, Services must wait until the pools are known.
            needs_policy: pool_sources.config_map.is_some(),
            pools: PolicyWatch::start(server.clone(), pool_sources),
            scanned_for_selectors: Services::new(),
            last_snapshot: None,
            names: dns::follow(dns_mode(manager), to_resolve),
            dns_requests,
            // A control-plane VIP cannot wait for the API server, which may be reachable only through that VIP. An
            // agent without Services has no Services to wait for.
            may_start_without_lists: manager.control_plane.is_some() || manager.services.is_none(),
        }
    }

    pub(super) fn nodes(&self) -> OptionalWatch<Nodes> {
        self.nodes.clone()
    }

    pub(super) fn services(&self) -> OptionalWatch<Services> {
        self.services.clone()
    }

    pub(super) fn names(&self) -> watch::Receiver<Names> {
        self.names.clone()
    }

    /// Sets the DNS names to resolve.
    pub(super) fn resolve_names(&self, names: Wanted) {
        send_if_changed(&self.dns_requests, names);
    }

    /// Waits briefly for the first result of each DNS name.
    pub(super) async fn wait_for_names(&mut self) {
        let wanted = self.dns_requests.borrow().clone();
        let resolved =
            self.names.wait_for(|names| wanted.keys().all(|name| has_result(names, name)));
        let _ = timeout(STARTUP_TIMEOUT, resolved).await;
    }

    /// Waits at startup for the API server to list the watched objects, if Services are enabled or an earlier agent has
    /// saved state. If the lists are late, falls back on that saved state.
    ///
    /// Without usable saved state, an agent with a control-plane VIP proceeds anyway, since the API server may depend
    /// on that VIP. Others keep waiting: the previous agent's data plane serves meanwhile, whereas an empty
    /// configuration would remove its Services.
    pub(super) async fn wait_for_lists(&mut self, server: &Access) {
        if self.services.is_none() && !server.saved().exists() {
            return;
        }

        let is_listed = self.wait_for_lists_with_timeout(server).await;
        if !is_listed {
            let is_restored = server.saved().restore().await;
            // Restoring fills the watches from disk. Proceed if the Services were restored, or if this agent can start
            // without them.
            if is_restored && (self.may_start_without_lists || self.has_listed_services()) {
                self.wait_for_restored_state(server).await;
                return;
            }
            if !self.may_start_without_lists {
                warn!("waiting for the API server; any existing data plane keeps serving");
                self.wait_until_all_listed().await;
            }
        }

        if let Some(receiver) = &self.listed_services
            && let Some(services) = &*receiver.borrow()
        {
            info!(services = services.len(), "the API server has listed Services");
        }
    }

    /// Waits a limited time for the API server to list the watched objects, and returns whether it has.
    async fn wait_for_lists_with_timeout(&mut self, server: &Access) -> bool {
        if timeout(STARTUP_TIMEOUT, self.wait_until_all_listed()).await.is_ok() {
            return true;
        }

        // If the agent needs the lists, an API server that does answer gets more time: a large cluster is slow to list.
        if self.may_start_without_lists || !server.requests().has_succeeded() {
            return false;
        }
        timeout(SLOW_LIST_TIMEOUT, self.wait_until_all_listed()).await.is_ok()
    }

    /// Waits until it is known which of the listed Services belong to other load balancers.
    pub(super) async fn wait_for_other_balancers(&mut self) {
        // `services` is the copy of `listed_services` in which those of other load balancers are marked. It cannot get
        // a value before `listed_services` has one.
        if has_value(&self.listed_services) {
            wait_until_listed(&mut self.services).await;
        }
    }

    /// After saved state has been restored from disk, waits until the watches that are derived from it have a value:
    /// the Nodes (with any VIPs removed from their addresses), and the address pools' policy.
    async fn wait_for_restored_state(&mut self, server: &Access) {
        // `nodes` is derived from `reported_nodes`, so it gets a value only if that has one.
        if has_value(&self.reported_nodes) {
            wait_until_listed(&mut self.nodes).await;
        }

        // Earlier versions saved no policy, so it cannot be required while the agent runs from their state.
        let has_policy = timeout(STARTUP_TIMEOUT, self.wait_for_policy()).await.is_ok();
        if !has_policy && server.saved().is_in_use() {
            self.needs_policy = false;
        }

        // An agent that may not start without its lists goes on waiting, this time without a timeout. The call returns
        // at once if `needs_policy` is false.
        if !self.may_start_without_lists {
            self.wait_for_policy().await;
        }
    }

    /// Waits until the Nodes, Services, EndpointSlices and address pools have been listed, as far as they are watched.
    /// An agent without Services also waits for its own Node and the BGP Secret.
    async fn wait_until_all_listed(&mut self) {
        // `listed_services` come straight from the API server. `services` are a filtered copy, which may come later.
        tokio::join!(
            wait_until_listed(&mut self.nodes),
            wait_until_listed(&mut self.listed_services),
            wait_until_listed(&mut self.slices)
        );
        self.wait_for_policy().await;
        if self.services.is_none() {
            tokio::join!(
                wait_until_listed(&mut self.own_node),
                wait_until_listed(&mut self.secret)
            );
        }
    }

    async fn wait_for_policy(&self) {
        let mut receiver = self.pools.policy.clone();
        let _ = receiver.wait_for(|policy| policy.is_some() || !self.needs_policy).await;
    }

    /// Starts tracking the Nodes' labels, and waits for them, if a Service that has changed since the last call selects
    /// nodes by their labels.
    pub(super) async fn fetch_labels(&mut self) {
        let Some(services) = &self.services else { return };
        let new = services.borrow().clone().unwrap_or_default();
        let old = std::mem::replace(&mut self.scanned_for_selectors, new.clone());

        let needs_labels = old
            .changes(&new)
            .filter_map(|change| change.new)
            .any(|service| pools::selects_nodes(service));
        if needs_labels {
            self.pools.include_nodes().await;
        }
    }

    fn has_listed_services(&self) -> bool {
        has_value(&self.listed_services) && has_value(&self.slices)
    }

    /// Waits until any watch changes. The change stays flagged, so that the next snapshot sees it.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            () = changed(&mut self.nodes) => {}
            () = changed(&mut self.services) => {}
            () = changed(&mut self.slices) => {}
            () = changed(&mut self.own_node) => {}
            () = changed(&mut self.secret) => {}
            Ok(()) = self.pools.policy.changed() => self.pools.policy.mark_changed(),
            Ok(()) = self.names.changed() => self.names.mark_changed(),
        }
    }

    /// Calls `evaluate` with a snapshot of all watches, and marks them as seen. It also gets the changes since the last
    /// snapshot, unless they require a full evaluation. The watches stay locked during the call.
    pub(super) fn evaluate<T>(
        &mut self,
        evaluate: impl FnOnce(&Snapshot<'_>, Option<Delta<'_>>) -> T,
    ) -> T {
        let nodes = self.nodes.as_mut().map(watch::Receiver::borrow_and_update);
        let services = self.services.as_mut().map(watch::Receiver::borrow_and_update);
        let slices = self.slices.as_mut().map(watch::Receiver::borrow_and_update);
        let dns_names = self.names.borrow_and_update();
        let own_node = self.own_node.as_mut().map(watch::Receiver::borrow_and_update);
        let secret = self.secret.as_mut().map(watch::Receiver::borrow_and_update);
        let policy = self.pools.policy.borrow_and_update();

        // Services are withheld until the address pools are known, because those may limit how they are announced.
        let awaits_policy = self.needs_policy && policy.is_none();
        let services_and_slices =
            if awaits_policy { None } else { listed_value(&services).zip(listed_value(&slices)) };

        // Remember the Services and the EndpointSlices' change counter, to find the next changes.
        let current =
            services_and_slices.map(|(services, slices)| (services.clone(), slices.changes()));
        let previous = std::mem::replace(&mut self.last_snapshot, current);

        // Only changes of Nodes, Services and EndpointSlices can be evaluated incrementally.
        let affects_all = dns_names.has_changed()
            || policy.has_changed()
            || has_changed(&own_node)
            || has_changed(&secret);
        let delta = if affects_all { None } else { Delta::since(previous, listed_value(&slices)) };

        let snapshot = Snapshot {
            // Routes also wait for this node's own Node object. Otherwise a drained node would announce them briefly
            // after each start.
            awaits_nodes: awaits_list(&nodes) || awaits_list(&own_node),
            has_changed_nodes: has_changed(&nodes),
            // `own_node` is `None` if the Node is missing or not listed yet. `secret` tells those apart, and is
            // `Some(None)` if the Secret is missing.
            own_node: listed_value(&own_node).and_then(Option::as_ref),
            secret: listed_value(&secret).map(Option::as_ref),
            policy: policy.as_ref().unwrap_or(&NO_POLICY),
            ..Snapshot::new(
                listed_value(&nodes).unwrap_or(&NO_NODES),
                services_and_slices,
                &dns_names,
            )
        };
        evaluate(&snapshot, delta)
    }

    /// Calls `evaluate` with a copy of the current snapshot, for work that grows with the cluster.
    ///
    /// Unlike [`Self::evaluate`], this releases the watches' locks before the call. For a large cluster, it also hands
    /// this thread's other tasks to another worker. Otherwise a watch event would block the runtime's other thread, and
    /// with it the elections.
    pub(super) fn evaluate_all<T>(&mut self, evaluate: impl FnOnce(&Snapshot<'_>) -> T) -> T {
        let owned = self.evaluate(|snapshot, _| OwnedSnapshot::new(snapshot));
        let snapshot = owned.as_snapshot();

        let services = snapshot.services.map_or(0, |(services, _)| services.len());
        let is_large = snapshot.nodes.len() + services > MAX_QUICK_OBJECTS;
        if is_large && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
            block_in_place(|| evaluate(&snapshot))
        } else {
            evaluate(&snapshot)
        }
    }
}

/// The Nodes to watch, if any.
fn node_filter(manager: &Manager) -> Option<NodeFilter> {
    if manager.services.is_some() {
        return Some(NodeFilter::All);
    }

    let plane = manager.control_plane.as_ref()?;
    if plane.balancer.is_some() { Some(NodeFilter::ControlPlane) } else { None }
}

/// Starts watching the Services and their EndpointSlices, if Services are enabled.
fn follow_services(
    server: &Access,
    manager: &Manager,
    pool_sources: &Sources,
) -> (OptionalWatch<Services>, OptionalWatch<Slices>) {
    let Some(rules) = &manager.services else { return (None, None) };
    let namespace = rules.namespace.as_deref();

    // With MetalLB's pools, `spec.loadBalancerIP` is only a request to the allocator.
    let reads_spec_address = pool_sources.metallb.is_none();
    let services = services::follow_with(server.clone(), namespace, reads_spec_address);
    let slices = services::follow_slices(server.clone(), namespace, services.clone());
    (Some(services), Some(slices))
}

/// Starts watching the Secret that lists BGP routers, if one is configured. Its name may have the form
/// `NAMESPACE/NAME`.
fn follow_bgp_secret(server: &Access, manager: &Manager) -> OptionalWatch<Option<Values>> {
    let bgp = manager.bgp.as_ref()?;
    let secret = bgp.secret.as_ref()?;

    let default_namespace = own_namespace().unwrap_or_else(|| "kube-system".to_owned());
    let (namespace, name) = secret.split_once('/').unwrap_or((&default_namespace, secret));
    Some(secrets::follow(server.clone(), namespace, name))
}

/// Watches this node's own Node object, whose annotations can configure BGP and withdraw its routes. Returns `None` if
/// the agent never announces routes, and so does not need it.
fn follow_own_node(server: &Access, manager: &Manager) -> OptionalWatch<Option<OwnNode>> {
    if !routing::may_route(manager) {
        return None;
    }
    Some(own_node::follow(server.clone(), &manager.node))
}

fn has_result(names: &Names, name: &str) -> bool {
    names.get(name).is_some_and(|resolution| *resolution != Resolution::default())
}

/// Returns which addresses of a DNS name to use.
fn dns_mode(manager: &Manager) -> DnsMode {
    let serves_only_control_plane = manager.services.is_none();
    let gets_address_by_dhcp = manager.control_plane.as_ref().is_some_and(|plane| plane.ddns);

    // With `ddns`, the control plane leases its addresses by DHCP. An agent without Services may have no record of
    // those leases, and reads the addresses from DNS instead. With DHCPv6, it needs the answers of both IP versions.
    if serves_only_control_plane && gets_address_by_dhcp && manager.dhcp.families.ipv6 {
        return DnsMode::Dual;
    }
    manager.dns_mode
}

/// Waits until the watch changes, and leaves it marked as changed. Never returns if there is no watch, or it has
/// closed.
async fn changed<T>(receiver: &mut OptionalWatch<T>) {
    if let Some(receiver) = receiver
        && receiver.changed().await.is_ok()
    {
        // Leave the change flagged for the next snapshot.
        receiver.mark_changed();
        return;
    }
    std::future::pending::<()>().await;
}

fn has_value<T>(receiver: &OptionalWatch<T>) -> bool {
    receiver.as_ref().is_some_and(|receiver| receiver.borrow().is_some())
}

/// Waits until the watch has its initial list. Returns at once if there is no watch.
async fn wait_until_listed<T>(receiver: &mut OptionalWatch<T>) {
    if let Some(receiver) = receiver {
        let _ = receiver.wait_for(Option::is_some).await;
    }
}

/// The borrowed value of an [`OptionalWatch`].
type OptionalRef<'a, T> = Option<watch::Ref<'a, Option<T>>>;

/// Returns the content of a watch, or `None` if the watch is disabled or has not listed its objects yet.
fn listed_value<'a, T>(borrowed: &'a OptionalRef<'_, T>) -> Option<&'a T> {
    borrowed.as_ref()?.as_ref()
}

fn has_changed<T>(borrowed: &OptionalRef<'_, T>) -> bool {
    borrowed.as_ref().is_some_and(watch::Ref::has_changed)
}

/// Whether a watch is enabled (the outer option), but has not listed its objects yet (the inner one).
fn awaits_list<T>(borrowed: &OptionalRef<'_, T>) -> bool {
    borrowed.as_ref().is_some_and(|value| value.is_none())
}

//! Combines the watches of Nodes, Services, endpoint slices, pools, the BGP Secret and DNS names into snapshots.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use kube_vip_kubernetes::client::{Access, own_namespace};
use kube_vip_kubernetes::nodes::{self, NodeFilter, Nodes};
use kube_vip_kubernetes::own_node::{self, OwnNode};
use kube_vip_kubernetes::pools::policy::{Policy, PolicyWatch};
use kube_vip_kubernetes::saved::STARTUP_TIMEOUT;
use kube_vip_kubernetes::secrets::{self, Values};
use kube_vip_kubernetes::services::{self, Name, Services, Slices};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::timeout;
use tracing::{info, warn};

use super::node_addresses::{self, LocalNode};
use super::pools::{self, Pools};
use super::routing;
use crate::settings::{ControlPlane, DnsMode, Manager};
use crate::sources::dns::{self, Names, Resolution, Wanted};

/// The additional time for lists from an API server that answers. A large cluster would otherwise be evaluated twice
/// at every start.
const SLOW_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// So many Nodes and Services are evaluated within milliseconds, which is not worth another thread.
const MAX_QUICK_OBJECTS: usize = 256;

static NO_POLICY: LazyLock<Policy> = LazyLock::new(Policy::default);

/// A watch, or `None` if the settings do not need it. Its value is `None` until the initial list.
type OptionalWatch<T> = Option<watch::Receiver<Option<T>>>;

/// All watches that the configuration depends on.
pub(super) struct ClusterWatches {
    nodes: OptionalWatch<Nodes>,
    /// The Nodes before [`node_addresses`] has corrected them.
    reported_nodes: OptionalWatch<Nodes>,
    services: OptionalWatch<Services>,
    slices: OptionalWatch<Slices>,
    own_node: OptionalWatch<Option<OwnNode>>,
    /// The Secret that names BGP routers.
    secret: OptionalWatch<Option<Values>>,
    pub(super) pools: PolicyWatch,
    /// Services wait for the first policy, which may limit how they are announced.
    needs_policy: bool,
    /// The Services that have been searched for node selectors.
    scanned: Services,
    /// The Services and the slice change counter at the last snapshot.
    seen: Option<(Services, u64)>,
    names: watch::Receiver<Names>,
    wanted: watch::Sender<Wanted>,
    /// Whether this agent starts without lists: it has no Services, or a VIP on which the API server may depend.
    is_needed: bool,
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

/// The changes since the last snapshot, if only Services and endpoint slices changed.
pub(super) struct Delta<'a> {
    /// The Services in the last snapshot.
    pub(super) services: Services,
    /// The Services whose endpoint slices changed.
    pub(super) slices: Vec<&'a Name>,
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
            own_node: None,
            secret: None,
            policy: &NO_POLICY,
            pools: None,
            draining: BTreeSet::new(),
        }
    }
}

impl ClusterWatches {
    /// Starts the watches that the settings need.
    pub(super) fn start(server: &Access, manager: &Manager, local: LocalNode) -> Self {
        let balances = |plane: &ControlPlane| plane.balancer.is_some();
        let which = match (&manager.services, &manager.control_plane) {
            (Some(_), _) => Some(NodeFilter::All),
            (None, Some(plane)) if balances(plane) => Some(NodeFilter::ControlPlane),
            _ => None,
        };
        let services = manager.services.as_ref().map(|services| services.namespace.as_deref());
        let (wanted, to_find) = watch::channel(Wanted::new());
        let reported_nodes = which.map(|which| nodes::follow(server.clone(), which));
        let sources = manager.services.as_ref().map(pools::sources).unwrap_or_default();
        let followed = services.map(|namespace| {
            let services =
                services::follow_with(server.clone(), namespace, sources.metallb.is_none());
            let slices = services::follow_slices(server.clone(), namespace, services.clone());
            (services, slices)
        });
        let (services, slices) = followed.unzip();
        let nodes = match (reported_nodes.clone(), &services) {
            (Some(nodes), Some(services)) => {
                Some(node_addresses::follow(nodes, services.clone(), local))
            }
            (nodes, _) => nodes,
        };
        let secret = manager.bgp.as_ref().and_then(|bgp| bgp.secret.as_ref()).map(|text| {
            let own = own_namespace().unwrap_or_else(|| "kube-system".to_owned());
            let (namespace, name) = text.split_once('/').unwrap_or((&own, text));
            secrets::follow(server.clone(), namespace, name)
        });
        Self {
            nodes,
            reported_nodes,
            services,
            slices,
            own_node: routing::may_route(manager)
                .then(|| own_node::follow(server.clone(), &manager.node)),
            secret,
            needs_policy: sources.config_map.is_some(),
            pools: PolicyWatch::start(server.clone(), sources),
            scanned: Services::new(),
            seen: None,
            names: dns::follow(dns_mode(manager), to_find),
            wanted,
            is_needed: manager.control_plane.is_some() || manager.services.is_none(),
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
    pub(super) fn find(&self, names: Wanted) {
        self.wanted.send_if_modified(|wanted| {
            let changed = *wanted != names;
            *wanted = names;
            changed
        });
    }

    /// Waits briefly for the first result of each DNS name.
    pub(super) async fn found(&mut self) {
        let wanted = self.wanted.borrow().clone();
        let is_found =
            |names: &Names, name| names.get(name).is_some_and(|it| *it != Resolution::default());
        let all = self.names.wait_for(|names| wanted.keys().all(|name| is_found(names, name)));
        let _ = timeout(STARTUP_TIMEOUT, all).await;
    }

    /// Waits for the initial lists if Services are enabled or state was saved, and restores that state if they are
    /// late. Without it, an agent with a control-plane VIP proceeds, since the API server may depend on it. Others keep
    /// waiting: the previous agent's data plane serves meanwhile, whereas an empty configuration would remove its
    /// Services.
    pub(super) async fn listed(&mut self, server: &Access) {
        if self.services.is_none() && !server.saved().exists() {
            return;
        }
        let mut is_listed = timeout(STARTUP_TIMEOUT, self.lists()).await.is_ok();
        if !is_listed && !self.is_needed && server.requests().has_succeeded() {
            is_listed = timeout(SLOW_LIST_TIMEOUT, self.lists()).await.is_ok();
        }
        if !is_listed {
            if server.saved().restore().await && (self.is_needed || self.has_services()) {
                if self.reported_nodes.as_ref().is_some_and(|nodes| nodes.borrow().is_some()) {
                    listed(&mut self.nodes).await;
                }

                // Earlier versions saved no policy.
                self.needs_policy &= timeout(STARTUP_TIMEOUT, self.policy_listed()).await.is_ok()
                    || !server.saved().is_in_use();
                if !self.is_needed {
                    self.policy_listed().await;
                }
                return;
            }
            if !self.is_needed {
                warn!("waiting for the API server; any existing data plane keeps serving");
                self.lists().await;
            }
        }
        let services = self.services.as_ref().map(watch::Receiver::borrow);
        if let Some(services) = services.as_ref().and_then(|it| it.as_ref()) {
            info!(services = services.len(), "the API server has listed Services");
        }
    }

    async fn lists(&mut self) {
        tokio::join!(listed(&mut self.nodes), listed(&mut self.services), listed(&mut self.slices));
        self.policy_listed().await;
        if self.services.is_none() {
            tokio::join!(listed(&mut self.own_node), listed(&mut self.secret));
        }
    }

    async fn policy_listed(&self) {
        let _ = self.pools.policy.clone().wait_for(|it| it.is_some() || !self.needs_policy).await;
    }

    /// Fetches the Nodes' labels before the first Service that selects by them is evaluated.
    pub(super) async fn fetch_labels(&mut self) {
        let new = self.services.as_ref().and_then(|it| it.borrow().clone()).unwrap_or_default();
        let old = std::mem::replace(&mut self.scanned, new.clone());
        if old.changes(&new).any(|change| change.new.is_some_and(|it| pools::selects_nodes(it))) {
            self.pools.include_nodes().await;
        }
    }

    fn has_services(&self) -> bool {
        has_value(&self.services) && has_value(&self.slices)
    }

    /// Waits until any watch changes.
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

    /// Calls the closure with a snapshot and, if an incremental update is possible, the changes since the last one.
    pub(super) fn evaluate<T>(
        &mut self,
        evaluate: impl FnOnce(&Snapshot<'_>, Option<Delta<'_>>) -> T,
    ) -> T {
        static NONE: Nodes = Nodes::new();
        let nodes = self.nodes.as_mut().map(watch::Receiver::borrow_and_update);
        let services = self.services.as_mut().map(watch::Receiver::borrow_and_update);
        let slices = self.slices.as_mut().map(watch::Receiver::borrow_and_update);
        let names = self.names.borrow_and_update();
        let own_node = self.own_node.as_mut().map(watch::Receiver::borrow_and_update);
        let secret = self.secret.as_mut().map(watch::Receiver::borrow_and_update);
        let policy = self.pools.policy.borrow_and_update();
        let has_same_rest = !names.has_changed()
            && !policy.has_changed()
            && !nodes.as_ref().is_some_and(watch::Ref::has_changed)
            && !own_node.as_ref().is_some_and(watch::Ref::has_changed)
            && !secret.as_ref().is_some_and(watch::Ref::has_changed);
        let services = services.as_ref().and_then(|services| services.as_ref());
        let services = services.filter(|_| policy.is_some() || !self.needs_policy);
        let slices = slices.as_ref().and_then(|slices| slices.as_ref());
        let now = services.zip(slices).map(|(all, slices)| (all.clone(), slices.changes()));
        let before = std::mem::replace(&mut self.seen, now).filter(|_| has_same_rest);
        let since = before.and_then(|(services, changes)| {
            Some(Delta { services, slices: slices?.changed_since(changes)?.collect() })
        });
        let listed = nodes.as_ref().and_then(|nodes| nodes.as_ref());
        let known = Snapshot {
            awaits_nodes: nodes.is_some() && listed.is_none()
                // A drained node must not announce for a moment after each start.
                || own_node.as_ref().is_some_and(|node| node.is_none()),
            own_node: own_node.as_ref().and_then(|node| node.as_ref()?.as_ref()),
            secret: secret.as_ref().and_then(|secret| Some(secret.as_ref()?.as_ref())),
            policy: policy.as_ref().unwrap_or(&NO_POLICY),
            ..Snapshot::new(listed.unwrap_or(&NONE), services.zip(slices), &names)
        };
        evaluate(&known, since)
    }

    /// Like [`Self::evaluate`], for work that grows with the cluster. Meanwhile it holds no watch's lock and no thread
    /// of the runtime: a watch event would block the other thread, and with it the elections.
    pub(super) fn evaluate_all<T>(&mut self, evaluate: impl FnOnce(&Snapshot<'_>) -> T) -> T {
        let (nodes, services, names, policy, routing) = self.evaluate(|known, _| {
            let services = known.services.map(|(all, slices)| (all.clone(), slices.clone()));
            let secret = known.secret.map(Option::<&Values>::cloned);
            let routing = (known.awaits_nodes, known.own_node.cloned(), secret);
            (known.nodes.clone(), services, known.names.clone(), known.policy.clone(), routing)
        });
        let (awaits_nodes, own_node, secret) = routing;
        let services = services.as_ref().map(|(all, slices)| (all, slices));
        let known = Snapshot {
            awaits_nodes,
            own_node: own_node.as_ref(),
            secret: secret.as_ref().map(Option::as_ref),
            policy: &policy,
            ..Snapshot::new(&nodes, services, &names)
        };
        let is_large = nodes.len() + services.map_or(0, |(all, _)| all.len()) > MAX_QUICK_OBJECTS;
        if is_large && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
            block_in_place(|| evaluate(&known))
        } else {
            evaluate(&known)
        }
    }
}

/// With `vip_ddns`, a node without a record must find each leased address in DNS.
fn dns_mode(manager: &Manager) -> DnsMode {
    let has_ddns = manager.control_plane.as_ref().is_some_and(|plane| plane.ddns);
    if has_ddns && manager.services.is_none() && manager.dhcp.families.ipv6 {
        DnsMode::Dual
    } else {
        manager.dns_mode
    }
}

async fn changed<T>(followed: &mut OptionalWatch<T>) {
    if let Some(followed) = followed
        && followed.changed().await.is_ok()
    {
        // Leave the change flagged for the next snapshot.
        followed.mark_changed();
        return;
    }
    std::future::pending::<()>().await;
}

fn has_value<T>(followed: &OptionalWatch<T>) -> bool {
    followed.as_ref().is_some_and(|it| it.borrow().is_some())
}

async fn listed<T>(followed: &mut OptionalWatch<T>) {
    if let Some(followed) = followed {
        let _ = followed.wait_for(Option::is_some).await;
    }
}

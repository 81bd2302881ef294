//! Keeps the policy up to date. Labels and Secrets are watched only once something refers to them.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use kube::api::{ApiResource, GroupVersionKind, ListParams};
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::warn;

use super::listing::{AnyObject, Kind, Listings, Scope};
use super::{Definitions, Policy, accept, record};
use crate::client::{Access, LazyClient};
use crate::lease::LeaseName;
use crate::saved::{Part, STARTUP_TIMEOUT};
use crate::services::Name;

/// An uninstallation deletes MetalLB's objects one after the other, in any order.
const DELETION_DELAY: Duration = Duration::from_secs(2);

/// After the CRDs were gone, the objects come back one after the other too, perhaps by hand.
const RESTORATION_TIME: Duration = Duration::from_secs(600);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Where a policy comes from.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    pub config_map: Option<Name>,
    /// MetalLB's namespace.
    pub metallb: Option<String>,
    /// The object that records the last valid definitions.
    pub record: Option<LeaseName>,
}

impl Sources {
    /// The namespace and field selector with which objects of `kind` are watched.
    fn scope_of(&self, kind: Kind) -> Scope {
        let mut scope = Scope { kind, namespace: self.metallb.clone(), fields: String::new() };
        match (kind, &self.config_map) {
            // RBAC may allow listing only this ConfigMap.
            (Kind::ConfigMap, Some(config_map)) => {
                scope.namespace = Some(config_map.namespace.to_string());
                scope.fields = format!("metadata.name={}", config_map.name);
            }
            (Kind::Secret, _) => scope.fields = "type=kubernetes.io/basic-auth".to_owned(),
            (Kind::Node | Kind::Namespace | Kind::Service, _) => scope.namespace = None,
            // Any other kind is watched in all of MetalLB's namespace.
            _ => {}
        }
        scope
    }
}

impl fmt::Display for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.metallb, &self.config_map) {
            (Some(namespace), _) => write!(f, "IPAddressPools in {namespace}"),
            (None, Some(name)) => write!(f, "ConfigMap {name}"),
            (None, None) => f.write_str("no pools"),
        }
    }
}

#[derive(Clone, Debug)]
pub struct PolicyWatch {
    /// `None` until all sources have been listed, or saved state is restored.
    pub policy: watch::Receiver<Option<Policy>>,
    pub(in crate::pools) sources: Sources,
    needs_nodes: watch::Sender<bool>,
}

impl PolicyWatch {
    /// Spawns the task that watches `sources` and derives the address pools and announcements from
    /// them. It runs until all clones of the result are dropped.
    pub fn start(server: Access, sources: Sources) -> Self {
        // A `Part` is a watch channel whose value is also saved on disk for restarts.
        let output = Part::optional(server.saved(), "pool-policy");

        // Callers set this flag to make the task watch the Nodes' labels too.
        let (needs_nodes, needs_nodes_receiver) = watch::channel(false);
        let policy_watch =
            Self { policy: output.subscribe(), sources: sources.clone(), needs_nodes };

        let task = Task {
            server,
            sources,
            listings: watch::Sender::default(),
            started: BTreeSet::new(),
            watches: JoinSet::new(),
        };
        tokio::spawn(async move {
            tokio::select! {
                () = output.closed() => {}
                () = task.run(&output, needs_nodes_receiver) => {}
            }
        });
        policy_watch
    }

    /// Adds the Nodes' labels to the policy. The first call waits briefly for them.
    pub async fn include_nodes(&self) {
        let is_first_call =
            self.needs_nodes.send_if_modified(|needed| !std::mem::replace(needed, true));
        if is_first_call {
            let _ = timeout(STARTUP_TIMEOUT, self.policy.clone().wait_for(has_node_labels)).await;
        }
    }
}

fn has_node_labels(policy: &Option<Policy>) -> bool {
    policy.as_ref().is_some_and(|policy| policy.labels.contains_key(&Kind::Node))
}

/// Delays forgetting deleted objects, which may be part of an uninstallation.
struct DeletionTimer {
    /// When the deleted objects are forgotten; `None` if there are none.
    due: Option<Instant>,
    delay: Duration,
}

impl DeletionTimer {
    /// Creates a timer that has already expired, so that objects which were deleted before the agent started are
    /// forgotten at once. `delay` applies to later deletions.
    fn expired() -> Self {
        Self { due: Some(Instant::now()), delay: DELETION_DELAY }
    }

    fn is_due(&self) -> bool {
        self.due.is_some_and(|at| at <= Instant::now())
    }

    /// Starts or continues the delay before deleted MetalLB objects are forgotten. Clears the delay if `policy` has no
    /// deleted objects. `last` is the previous policy.
    fn update(&mut self, policy: &Policy, last: &Policy, listings: &Listings) {
        let now = Instant::now();

        // After MetalLB's CRDs have been missing, a user may restore its objects one by one. Meanwhile the others look
        // deleted, so use a longer delay. Return to the normal one when the timer is idle (`due` is `None`) and the
        // last policy had all pools.
        if policy.metallb.as_ref().is_some_and(|metallb| metallb.lacks_crds) {
            self.delay = RESTORATION_TIME;
        } else if self.due.is_none() && last.has_all_pools {
            self.delay = DELETION_DELAY;
        }

        // A running timer continues. An idle or expired one starts anew.
        let due = match self.due {
            Some(running_until) if running_until > now => running_until,
            _ => now + self.delay,
        };
        let has_deletions = !deleted_kinds(&policy.definitions, listings).is_empty();
        self.due = has_deletions.then_some(due);
    }
}

struct Task {
    server: Access,
    sources: Sources,
    listings: watch::Sender<Listings>,
    started: BTreeSet<Kind>,
    watches: JoinSet<()>,
}

impl Task {
    /// Recomputes the address pools and announcements (the policy) whenever a watched object
    /// changes, and publishes them in `output` once every watch has a result. Starts further watches
    /// as the policy needs them. Deleted objects are forgotten only after a delay, since they may
    /// be part of an uninstallation of MetalLB.
    async fn run(mut self, output: &Part<Policy>, mut needs_nodes: watch::Receiver<bool>) {
        let mut listing_updates = self.listings.subscribe();
        self.watch_sources();

        // The first policy builds on the last valid definitions, which the allocating host has stored in a Lease.
        let definitions = record::read(&self.server, self.sources.record.clone()).await;
        let initial_policy = Policy { definitions, ..Policy::default() };
        let mut deletion_timer = DeletionTimer::expired();

        loop {
            let listings = listing_updates.borrow_and_update().clone();
            let mut last_policy = output.get().unwrap_or_else(|| initial_policy.clone());
            if self.has_all_results(&listings) && deletion_timer.is_due() {
                self.apply_deletions(&mut last_policy.definitions, &listings).await;
            }

            let policy = accept::next(&last_policy, &listings, self.sources.metallb.as_deref());
            self.watch_referenced(&policy, &listings, &mut needs_nodes);

            // Check again, since a watch that was just started has no result yet.
            let mut deletion_due = None;
            if self.has_all_results(&listings) {
                deletion_timer.update(&policy, &last_policy, &listings);
                deletion_due = deletion_timer.due;

                log_new_problems(&policy, &last_policy);
                output.set(policy);
            }

            tokio::select! {
                _ = listing_updates.changed() => {}
                Ok(()) = needs_nodes.changed() => {}
                () = sleep_until(deletion_due.unwrap_or_else(Instant::now)), if deletion_due.is_some() => {}
            }
        }
    }

    /// Starts the watches of the configured sources: the ConfigMap, and MetalLB's objects and Pods.
    fn watch_sources(&mut self) {
        if self.sources.config_map.is_some() {
            self.start_watches([Kind::ConfigMap]);
        }
        if self.sources.metallb.is_some() {
            self.start_watches(Kind::METALLB.into_iter().chain([Kind::Pod]));
        }
    }

    /// Starts the watches that are needed only on demand: Nodes, Namespaces and Services if their
    /// labels are used, and Secrets if a BGP peer refers to one.
    fn watch_referenced(
        &mut self,
        policy: &Policy,
        listings: &Listings,
        needs_nodes: &mut watch::Receiver<bool>,
    ) {
        self.start_watches(policy.definitions.selected_kinds());
        if *needs_nodes.borrow_and_update() {
            self.start_watches([Kind::Node]);
        }
        if refers_to_secrets(listings) {
            self.start_watches([Kind::Secret]);
        }
    }

    /// Whether any watch was started, and the API server has answered each with a list or a refusal.
    fn has_all_results(&self, listings: &Listings) -> bool {
        !self.started.is_empty() && listings.0.keys().eq(&self.started)
    }

    /// Starts a watch for each of `kinds` that has none yet.
    fn start_watches(&mut self, kinds: impl IntoIterator<Item = Kind>) {
        for kind in kinds {
            let is_new = self.started.insert(kind);
            if is_new {
                let scope = self.sources.scope_of(kind);
                self.watches.spawn(scope.follow(self.server.clone(), self.listings.clone()));
            }
        }
    }

    /// Removes the MetalLB objects that are missing from the API server's `listings` from the `definitions` in force.
    ///
    /// Uninstalling MetalLB deletes its objects too, but kube-vip must go on using them. So objects of a kind are
    /// removed only if the API server confirms that their CRD and namespace remain.
    async fn apply_deletions(&self, definitions: &mut Definitions, listings: &Listings) {
        let Some(namespace) = &self.sources.metallb else { return };
        let mut server = LazyClient::new(self.server.clone());
        for kind in deleted_kinds(definitions, listings) {
            let check =
                async { is_being_uninstalled(server.client().await?, kind, namespace).await };
            // A timeout or an error confirms nothing.
            let is_still_installed = matches!(timeout(REQUEST_TIMEOUT, check).await, Ok(Ok(false)));
            if is_still_installed {
                definitions.forget_deleted(kind, listings);
            }
        }
    }
}

fn log_new_problems(policy: &Policy, last_policy: &Policy) {
    for problem in policy.problems.difference(&last_policy.problems) {
        warn!("{problem}");
    }
}

fn refers_to_secrets(listings: &Listings) -> bool {
    listings.of(Kind::BgpPeer).any(|(_, peer)| peer.content["passwordSecret"]["name"].is_string())
}

/// Returns the MetalLB kinds with an object that is still in `definitions`, but was deleted from the cluster.
///
/// Returns none if all pools have vanished, as after an uninstallation, so that the last known objects stay in force.
fn deleted_kinds(definitions: &Definitions, listings: &Listings) -> Vec<Kind> {
    let have_all_pools_vanished = !listings.has_any(Kind::AddressPool)
        && definitions.pools.values().any(|pool| pool.is_metallb);
    if have_all_pools_vanished {
        return Vec::new();
    }

    // `forget_deleted` removes the deleted objects, and returns whether there were any. Only that answer is needed
    // here, so work on a copy.
    let mut remaining = definitions.clone();
    let mut kinds = Vec::new();
    for kind in Kind::METALLB {
        if remaining.forget_deleted(kind, listings) {
            kinds.push(kind);
        }
    }
    kinds
}

/// Whether the CRD of one of MetalLB's kinds, or MetalLB's `namespace`, is gone or being deleted.
async fn is_being_uninstalled(client: Client, kind: Kind, namespace: &str) -> kube::Result<bool> {
    let crd_kind = GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
    let crd_name = format!("{}.metallb.io", kind.resource().plural);
    if is_gone_or_terminating(&client, &ApiResource::from_gvk(&crd_kind), &crd_name).await? {
        return Ok(true);
    }

    is_gone_or_terminating(&client, &Kind::Namespace.resource(), namespace).await
}

/// Whether the cluster-scoped object `name` is gone or being deleted. False if RBAC forbids listing it.
async fn is_gone_or_terminating(
    client: &Client,
    resource: &ApiResource,
    name: &str,
) -> kube::Result<bool> {
    let api = Api::<AnyObject>::all_with(client.clone(), resource);
    let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
    let found = match api.list(&by_name).await {
        Ok(found) => found,
        Err(error) if crate::error::is_forbidden(&error) => return Ok(false),
        Err(error) => return Err(error),
    };

    let is_intact = found.iter().any(|object| object.metadata.deletion_timestamp.is_none());
    Ok(!is_intact)
}

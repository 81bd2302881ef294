//! The `service-provided.kube-vip.io/NAME.NAMESPACE` labels of the Nodes that serve a Service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt as _};
pub use kube_vip_types::service_labels::{Managed, Provided};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::client::{Access, LazyClient};
use crate::error::{self, LastError};
use crate::label;
use crate::objects::Node;
use crate::services::{Name, Services};

const PREFIX: &str = "service-provided.kube-vip.io/";
/// Kubernetes' limit for the rest of a key.
const MAX_NAME: usize = 63;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Batches changes, since every update of a Node goes to all its watchers.
const MIN_INTERVAL: Duration = Duration::from_millis(250);

/// Labels to set or remove.
type Changes = BTreeMap<String, Option<String>>;

/// Maintains the labels in the background.
#[derive(Debug)]
pub struct ServiceLabels {
    managed: watch::Sender<Option<Managed>>,
    task: JoinHandle<()>,
}

impl ServiceLabels {
    /// Spawns the task that labels the Node `node` with the Services that it serves.
    ///
    /// The task also removes the labels of deleted Services. To recognise those, it needs `services` to be complete:
    /// all Services of any class in `namespace`, or in all namespaces if that is `None`.
    pub fn start(
        server: Access,
        node: &str,
        namespace: Option<String>,
        services: watch::Receiver<Option<Services>>,
    ) -> Self {
        // Through this channel, the agent reports its Services and which of them this node serves.
        let (managed, updates) = watch::channel(None);
        let writer = Writer {
            server: LazyClient::new(server),
            node: node.to_owned(),
            namespace,
            services,
            updates,
            labelled_services: BTreeSet::new(),
        };
        Self { managed, task: tokio::spawn(writer.run()) }
    }

    /// Sets the Services that this agent manages, and which of them this node serves. Wakes the labelling task if that
    /// has changed.
    pub fn set(&self, managed: Managed) {
        self.managed.send_if_modified(|current| {
            let previous = current.replace(managed);
            previous != *current
        });
    }

    /// Removes this node's labels, waiting at most `limit`.
    pub async fn stop(self, limit: Duration) {
        // With no Services left, the task removes all labels.
        self.set(Managed::new());
        let Self { managed, mut task } = self;
        // Closing the channel tells the task to finish.
        drop(managed);
        if timeout(limit, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Writer {
    server: LazyClient,
    node: String,
    namespace: Option<String>,
    services: watch::Receiver<Option<Services>>,
    updates: watch::Receiver<Option<Managed>>,
    /// Services whose labels this agent has set, or tried to.
    labelled_services: BTreeSet<Name>,
}

impl Writer {
    /// Writes the labels after each change of the desired state, and retries failures.
    async fn run(mut self) {
        let mut last_error = LastError::default();
        // Only a complete list tells which labels belong to deleted Services.
        let _ = self.services.wait_for(Option::is_some).await;

        while self.updates.changed().await.is_ok() {
            let managed = self.updates.borrow_and_update().clone().unwrap_or_default();
            let error = self.write(&managed).await.err();
            last_error.note(
                error.as_ref().map(error::of_request),
                |error| warn!(%error, "failed to update the {PREFIX} node labels"),
                || info!("updated the {PREFIX} node labels"),
            );

            if error.is_some() {
                // Make the loop run again, with a new client.
                self.server.renew();
                self.updates.mark_changed();
            }
            sleep(if error.is_some() { RETRY_INTERVAL } else { MIN_INTERVAL }).await;
        }
    }

    /// Gives this Node a label for each Service in `managed` that it serves, and removes its outdated ones. If it
    /// serves a Service exclusively, that label is also removed from other Nodes.
    async fn write(&mut self, managed: &Managed) -> kube::Result<()> {
        // Note these Services before writing, so that their labels can be removed later even if this call fails midway.
        self.remember_services(managed);

        let api: Api<Node> = Api::all(self.server.client().await?);
        let mut selection = ListParams::default();
        // Only an exclusive Service can make another Node's label outdated.
        if !served_services(managed).any(|(_, service)| service.exclusive) {
            selection = selection.fields(&format!("metadata.name={}", self.node));
        }

        for node in api.list(&selection).await? {
            let name = node.name_any();
            if name == self.node {
                let changes = self.own_changes(node.labels(), managed);
                self.patch_labels(&api, &name, &changes, /* version */ None).await?;
                continue;
            }

            // `managed` is the last value from `self.updates`. If there is a newer one, the other Node's labels may be
            // correct by now.
            let is_managed_outdated = self.updates.has_changed().unwrap_or(true);
            if !is_managed_outdated {
                let removals = superseded_labels(node.labels(), managed);
                // With the version, this cannot remove a label that the other Node's agent has set since the list.
                self.patch_labels(&api, &name, &removals, node.resource_version()).await?;
            }
        }

        self.labelled_services = served_services(managed).map(|(name, _)| name.clone()).collect();
        Ok(())
    }

    /// Applies `changes`, if there are any, to the labels of `node`. If a `version` is given and the Node has changed
    /// since then, nothing is written and another pass is scheduled.
    async fn patch_labels(
        &mut self,
        api: &Api<Node>,
        node: &str,
        changes: &Changes,
        version: Option<String>,
    ) -> kube::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }

        let patch = json!({ "metadata": { "labels": changes, "resourceVersion": version } });
        match api.patch(node, &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {
                self.updates.mark_changed();
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Remembers the Services that this node serves, each of which gets a label on the Node. Warns once about each
    /// Service whose name is too long for a label.
    fn remember_services(&mut self, managed: &Managed) {
        for (name, _) in served_services(managed) {
            let is_new = self.labelled_services.insert(name.clone());
            if is_new && label_key(name).is_none() {
                warn!(
                    "no node label for Service {name}: NAME.NAMESPACE exceeds {MAX_NAME} characters"
                );
            }
        }
    }

    /// The changes to this Node's `labels` that leave one label for each Service in `managed` that it serves. `None`
    /// removes a label. Labels that belong to another instance of kube-vip are left alone.
    fn own_changes(&self, labels: &BTreeMap<String, String>, managed: &Managed) -> Changes {
        let existing_services = self.services.borrow();

        // Start by removing all of this agent's labels, then set the wanted ones, and keep only what differs.
        let mut changes = Changes::new();
        for key in labels.keys() {
            if let Some(name) = service_of_label(key)
                && self.owns_label_of(&name, managed, existing_services.as_ref())
            {
                changes.insert(key.clone(), None);
            }
        }

        for (name, service) in served_services(managed) {
            if let Some(key) = label_key(name) {
                changes.insert(key, Some(label::value(service.address)));
            }
        }

        changes.retain(|key, value| labels.get(key) != value.as_ref());
        changes
    }

    /// Whether this agent is responsible for the label of the Service `name`: it manages that Service, has set the
    /// label before, or knows that the Service was deleted.
    fn owns_label_of(
        &self,
        name: &Name,
        managed: &Managed,
        existing_services: Option<&Services>,
    ) -> bool {
        let is_watched =
            self.namespace.as_deref().is_none_or(|namespace| *namespace == *name.namespace);
        let is_deleted =
            is_watched && existing_services.is_some_and(|services| !services.contains_key(name));
        is_deleted || managed.contains_key(name) || self.labelled_services.contains(name)
    }
}

/// Returns the Services that this node serves, each with how it is served. In `managed`, the other Services have the
/// value `None`.
fn served_services(managed: &Managed) -> impl Iterator<Item = (&Name, Provided)> {
    managed.iter().filter_map(|(name, provided)| Some((name, (*provided)?)))
}

/// Finds the outdated `labels` of another Node, and returns the changes that remove them. A label is outdated if this
/// node serves its Service exclusively. The previous owner may have failed, and so cannot remove it itself.
fn superseded_labels(labels: &BTreeMap<String, String>, managed: &Managed) -> Changes {
    let mut removals = Changes::new();
    for (key, value) in labels {
        let Some(name) = service_of_label(key) else { continue };
        // `managed` has all of this agent's Services, with `None` for those that this node does not serve.
        let Some(Some(served)) = managed.get(&name) else { continue };
        if served.exclusive && label::value(served.address) == *value {
            removals.insert(key.clone(), None);
        }
    }
    removals
}

/// Returns the key of the Node label for a Service, or `None` if its name is too long for a label.
fn label_key(Name { namespace, name }: &Name) -> Option<String> {
    // The limit applies only to the part after the prefix.
    let length = name.len() + ".".len() + namespace.len();
    (length <= MAX_NAME).then(|| format!("{PREFIX}{name}.{namespace}"))
}

fn service_of_label(key: &str) -> Option<Name> {
    let (name, namespace) = key.strip_prefix(PREFIX)?.split_once('.')?;
    Some(Name { namespace: namespace.into(), name: name.into() })
}

//! Publishes the policy from the allocating host: its problems as events, and its definitions in a Lease object.
//!
//! From that record, an agent that starts later learns the last valid version of an invalid or deleted object.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::{Definitions, Kind, ObjectProblem, PolicyWatch, Sources};
use crate::client::{Access, LazyClient};
use crate::error::{self, LastError};
use crate::events;
use crate::lease::LeaseName;
use crate::store::Store;

/// The annotation with format 1: [`Definitions`] as JSON.
const KEY: &str = "kube-vip.io/pools";

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Objects that refer to each other are applied within this time, and get no event meanwhile.
const SETTLE_TIME: Duration = Duration::from_secs(1);

const READ_TIMEOUT: Duration = Duration::from_secs(10);
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reads the last valid pool definitions, which the allocating host stores in the Lease `name`.
/// Retries until the API server answers. They are empty if the Lease is missing, invalid or
/// forbidden.
pub(super) async fn read(server: &Access, name: Option<LeaseName>) -> Definitions {
    let Some(name) = name else { return Definitions::default() };

    loop {
        match timeout(READ_TIMEOUT, Store::new(server.clone(), name.clone()).read(KEY)).await {
            Ok(Ok(text)) => return decode(text.as_deref(), &name),
            // An API server that is starting denies everything. So believe a denial only once some request of this
            // process has succeeded.
            Ok(Err(error)) if error::is_forbidden(&error) && server.requests().has_succeeded() => {
                return Definitions::default();
            }
            Ok(Err(_)) | Err(_) => sleep(READ_RETRY_DELAY).await,
        }
    }
}

/// Parses the definitions from the Lease `name`. They are empty if `text` is missing, or invalid, which is logged.
fn decode(text: Option<&str>, name: &LeaseName) -> Definitions {
    match serde_json::from_str(text.unwrap_or("{}")) {
        Ok(definitions) => definitions,
        Err(error) => {
            warn!(%error, "ignoring Lease {name}");
            Definitions::default()
        }
    }
}

/// Encodes the definitions as JSON for storage in a Lease; `None` if they are empty. BGP peers with
/// a password are left out, because more accounts may read Leases than Secrets.
pub(super) fn encode(definitions: &Definitions) -> Option<String> {
    let mut public = definitions.clone();
    public.peers.retain(|_, peer| peer.password.is_empty());

    if public == Definitions::default() {
        return None;
    }
    serde_json::to_string(&public).ok()
}

/// Stores the valid pool definitions in a Lease whenever they change, for agents that start later,
/// and writes an event for each new configuration problem. Runs until it is dropped.
pub(in crate::pools) async fn publish(server: &Access, node: &str, mut watch: PolicyWatch) {
    let mut recorder = watch.sources.record.clone().map(|lease| Recorder::new(server, lease));
    let mut reported = BTreeSet::new();

    loop {
        sleep(SETTLE_TIME).await;
        let snapshot = match &*watch.policy.borrow_and_update() {
            Some(policy) if policy.is_current => {
                Some((encode(&policy.definitions), policy.problems.clone()))
            }
            // The policy is unknown, or only restored from saved state.
            _ => None,
        };

        if let Some((encoded_definitions, problems)) = snapshot {
            if let Some(recorder) = &mut recorder {
                recorder.write_if_changed(encoded_definitions).await;
            }
            report_new(server, node, &watch.sources, problems, &mut reported).await;
        }

        // The timeout makes the loop retry failed writes.
        let _ = timeout(RETRY_INTERVAL, watch.policy.changed()).await;
    }
}

/// Keeps the pool definitions in a Lease up to date.
struct Recorder {
    store: Store,
    /// The annotation after the last write. The outer option is `None` unless that write has succeeded.
    last_written: Option<Option<String>>,
    last_error: LastError,
}

impl Recorder {
    fn new(server: &Access, lease: LeaseName) -> Self {
        Self {
            store: Store::new(server.clone(), lease),
            last_written: None,
            last_error: LastError::default(),
        }
    }

    /// Stores `text` in the Lease unless the last write has done so, and logs each new error. `None` removes it.
    async fn write_if_changed(&mut self, text: Option<String>) {
        // `last_written` is `None` unless the last write has succeeded, and `Some(None)` after a removal.
        if self.last_written.as_ref() == Some(&text) {
            return;
        }

        let error = write(&mut self.store, text.as_deref()).await.err();
        self.last_written = error.is_none().then_some(text);
        // Warn if the error differs from the last one. A recovery is not logged.
        self.last_error.note(error, warn_not_recorded, /* recovered */ || ());
    }
}

fn warn_not_recorded(error: &str) {
    warn!("{error}; an agent that starts will not know the last valid pools");
}

/// Sets the Lease annotation with the pool definitions to `text`, or removes it.
async fn write(store: &mut Store, text: Option<&str>) -> Result<(), String> {
    let update = store.update(|annotations| {
        annotations.remove(KEY);
        if let Some(text) = text {
            annotations.insert(KEY.to_owned(), text.to_owned());
        }
    });
    update.await
}

/// Writes an event for each of the `problems` that concerns an existing object and is not in `reported` yet, and adds
/// it there. Problems that have gone are removed from `reported`.
async fn report_new(
    server: &Access,
    node: &str,
    sources: &Sources,
    problems: BTreeSet<ObjectProblem>,
    reported: &mut BTreeSet<ObjectProblem>,
) {
    reported.retain(|problem| problems.contains(problem));

    for problem in problems {
        let object_exists = !problem.uid.is_empty();
        if !object_exists || reported.contains(&problem) {
            continue;
        }

        match report(server, node, sources, &problem).await {
            Err(error) if !error::is_forbidden(&error) => {
                debug!(%error, "failed to write an event");
            }
            // An RBAC denial counts as reported, since a retry would be denied too.
            _ => {
                reported.insert(problem);
            }
        }
    }
}

/// Writes a Warning event about the ConfigMap or MetalLB object that has the `problem`.
async fn report(
    server: &Access,
    node: &str,
    sources: &Sources,
    problem: &ObjectProblem,
) -> kube::Result<()> {
    let ObjectProblem { kind, name, uid, is_refused, text } = problem.clone();
    let regarding = ObjectReference {
        api_version: Some(kind.resource().api_version),
        kind: Some(kind.name().to_owned()),
        name: Some(name),
        namespace: match kind {
            Kind::ConfigMap => {
                sources.config_map.as_ref().map(|config_map| config_map.namespace.to_string())
            }
            _ => sources.metallb.clone(),
        },
        uid: Some(uid),
        ..ObjectReference::default()
    };
    let reason = if is_refused { "InvalidConfiguration" } else { "FieldNotApplied" };

    let client = LazyClient::new(server.clone()).client().await?;
    events::warn_about(client, node, regarding, reason, text).await
}

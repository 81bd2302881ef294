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

/// Reads the last valid pool definitions, which the allocating host stores in the Lease `name`.
/// Retries until the API server answers. They are empty if the Lease is missing, invalid or
/// forbidden.
pub(super) async fn read(server: &Access, name: Option<LeaseName>) -> Definitions {
    let Some(name) = name else { return Definitions::default() };
    loop {
        match timeout(RETRY_INTERVAL, Store::new(server.clone(), name.clone()).read(KEY)).await {
            Ok(Ok(text)) => {
                let parsed = serde_json::from_str(text.as_deref().unwrap_or("{}"));
                return parsed
                    .inspect_err(|error| warn!(%error, "ignoring Lease {name}"))
                    .unwrap_or_default();
            }
            // Before its first success, a refusal may come from an API server that is starting.
            Ok(Err(error)) if error::is_forbidden(&error) && server.requests().has_succeeded() => {
                return Definitions::default();
            }
            _ => sleep(SETTLE_TIME).await,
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
    let mut store = watch.sources.record.clone().map(|name| Store::new(server.clone(), name));
    let mut last_written = None;
    let mut last_error = LastError::default();
    let mut reported = BTreeSet::new();

    loop {
        sleep(SETTLE_TIME).await;
        let current = match &*watch.policy.borrow_and_update() {
            Some(policy) if policy.is_current => {
                Some((encode(&policy.definitions), policy.problems.clone()))
            }
            _ => None,
        };

        if let Some((text, problems)) = current {
            if let Some(store) = &mut store
                && last_written.as_ref() != Some(&text)
            {
                let error = write(store, text.as_deref()).await.err();
                last_written = error.is_none().then_some(text);
                last_error.note(error, warn_not_recorded, || ());
            }
            report_new(server, node, &watch.sources, problems, &mut reported).await;
        }

        let _ = timeout(RETRY_INTERVAL, watch.policy.changed()).await;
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

/// Writes an event for each problem of an existing object that is not in `reported` yet.
async fn report_new(
    server: &Access,
    node: &str,
    sources: &Sources,
    problems: BTreeSet<ObjectProblem>,
    reported: &mut BTreeSet<ObjectProblem>,
) {
    reported.retain(|problem| problems.contains(problem));

    for problem in problems {
        if problem.uid.is_empty() || reported.contains(&problem) {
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

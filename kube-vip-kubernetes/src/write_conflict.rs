//! Services that somebody else changes back each time. They are written seldom then, and an event says who it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::Request;
use kube::Client;
use serde::Deserialize;
use tracing::{debug, warn};

use crate::client::{Access, MANAGER};
use crate::events::{Event, Events, Subject};
use crate::metadata::or_default;
use crate::services::Name;

/// So many are told of at a time: each is asked for.
const AT_ONCE: usize = 8;

/// So many others are named.
const MOST: usize = 4;

/// Those that were told of.
#[derive(Debug)]
pub(crate) struct Contests {
    events: Events,
    /// What others change, in words.
    what: &'static str,
    told: BTreeSet<Name>,
}

/// As much as is read of an object.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    #[serde(deserialize_with = "or_default")]
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    #[serde(deserialize_with = "or_default")]
    managed_fields: Vec<Manager>,
}

/// Somebody who has written some of an object's fields.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Manager {
    #[serde(deserialize_with = "or_default")]
    manager: String,
    /// When he did last, as the API server writes it: the later, the greater.
    #[serde(deserialize_with = "or_default")]
    time: String,
}

impl Contests {
    /// Nobody has been told of; this node tells.
    pub(crate) fn start(server: Access, node: &str, what: &'static str) -> Self {
        Self { events: Events::start(server, node), what, told: BTreeSet::new() }
    }

    /// Tells of those that have not been told of, each with its `uid`. Of the others nobody has to be told any more.
    pub(crate) async fn tell(&mut self, client: &Client, contested: &BTreeMap<Name, Arc<str>>) {
        self.told.retain(|name| contested.contains_key(name));
        let new = contested.iter().filter(|(name, _)| !self.told.contains(name));
        let new: Vec<_> = new.take(AT_ONCE).collect();
        for (name, uid) in new {
            let others = match find(client, name).await {
                Ok(others) => others,
                Err(error) => {
                    debug!("who changes Service {name} is not known: {error}");
                    continue;
                }
            };
            // Who takes something out leaves no trace there, so it may be any of them.
            let others = match others.is_empty() {
                true => "nobody else says that he has written it".to_owned(),
                false => format!("besides it has been written by {}", others.join(", ")),
            };
            let what = self.what;
            let note = format!(
                "{what} is changed back again and again, and so written less often; {others}. Have whoever it is leave \
                 that alone"
            );
            warn!("Service {name}: {note}");
            let about = Subject::Service { name: name.clone(), uid: Arc::clone(uid) };
            let (reason, action) = ("ChangedByOthers", "Write");
            if self.events.tell(Event { about, warning: true, reason, action, note }) {
                self.told.insert(name.clone());
            }
        }
    }
}

/// Who else has written a Service, the last one first.
async fn find(client: &Client, name: &Name) -> kube::Result<Vec<String>> {
    let Name { namespace, name } = name;
    let path = format!("/api/v1/namespaces/{namespace}/services/{name}");
    let request = Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
    Ok(others(client.request(request).await?))
}

fn others(object: Object) -> Vec<String> {
    let mut managers = object.metadata.managed_fields;
    managers.retain(|it| it.manager != MANAGER && !it.manager.is_empty());
    managers.sort_by(|one, other| other.time.cmp(&one.time));
    let mut names: Vec<String> = managers.into_iter().map(|it| it.manager).collect();
    names.dedup();
    names.truncate(MOST);
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn whoever_else_wrote_is_named() {
        let object =
            |fields| serde_json::from_value(json!({ "metadata": { "managedFields": fields } }));
        let fields = json!([
            { "manager": "kubectl", "time": "2026-11-01T00:00:00Z", "fieldsV1": { "f:spec": {} } },
            { "manager": "gitops", "time": "2026-11-02T00:00:00Z" },
            { "manager": "kube-vip", "time": "2026-11-03T00:00:00Z" },
            { "manager": null, "time": null },
        ]);
        assert_eq!(others(object(fields).unwrap()), ["gitops", "kubectl"]);
        assert!(others(object(json!(null)).unwrap()).is_empty());
    }
}

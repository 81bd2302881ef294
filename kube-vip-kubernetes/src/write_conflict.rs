//! Reports Services whose fields another controller keeps reverting, with an event that names the suspects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::Request;
use kube::Client;
use serde::Deserialize;
use tracing::{debug, warn};

use crate::client::Access;
use crate::events::{Event, Events, Subject};
use crate::metadata::or_default;
use crate::services::Name;

/// Services reported per call. Each costs an API request.
const MAX_REPORTS: usize = 8;

/// The maximum number of field managers named in an event.
const MAX_MANAGERS: usize = 4;

/// Reports each write conflict once.
#[derive(Debug)]
pub(crate) struct ConflictReporter {
    events: Events,
    /// Describes the reverted field in messages.
    reverted_field: &'static str,
    own_manager: String,
    reported: BTreeSet<Name>,
}

/// The part of an object that lists its field managers.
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

/// An entry of `managedFields`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Manager {
    #[serde(deserialize_with = "or_default")]
    manager: String,
    /// The time of the last write, in RFC 3339 UTC, which sorts chronologically.
    #[serde(deserialize_with = "or_default")]
    time: String,
}

impl ConflictReporter {
    /// Starts a reporter that warns, by Kubernetes events from `node`, when another controller keeps reverting our
    /// writes. `reverted_field` describes the affected field in those messages.
    pub(crate) fn start(server: Access, node: &str, reverted_field: &'static str) -> Self {
        let own_manager = server.installation().field_manager();
        Self {
            events: Events::start(server, node),
            reverted_field,
            own_manager,
            reported: BTreeSet::new(),
        }
    }

    /// Logs a warning and writes an event for each `contested` Service that has not been reported yet, up to
    /// [`MAX_REPORTS`] per call. `contested` maps the Services whose fields another controller keeps reverting to their
    /// UIDs. A Service that leaves it is reported again if it returns.
    pub(crate) async fn report(&mut self, client: &Client, contested: &BTreeMap<Name, Arc<str>>) {
        self.reported.retain(|name| contested.contains_key(name));
        let unreported = contested.iter().filter(|(name, _)| !self.reported.contains(name));
        let unreported: Vec<_> = unreported.take(MAX_REPORTS).collect();

        for (name, uid) in unreported {
            let others = match read_other_managers(client, name, &self.own_manager).await {
                Ok(others) => others,
                Err(error) => {
                    debug!(service = %name, %error, "failed to read the Service's field managers");
                    continue;
                }
            };

            let note = self.describe(&others);
            warn!(service = %name, "write conflict on Service: {note}");

            let about = Subject::Service { name: name.clone(), uid: Arc::clone(uid) };
            let event =
                Event { about, warning: true, reason: "ChangedByOthers", action: "Write", note };
            let is_queued = self.events.tell(event);
            if is_queued {
                self.reported.insert(name.clone());
            }
        }
    }

    /// The message about a write conflict, with the other field `managers` as suspects. The culprit cannot be singled
    /// out, because removing a field leaves no trace in `managedFields`.
    fn describe(&self, managers: &[String]) -> String {
        let others = if managers.is_empty() {
            "no other field manager is recorded".to_owned()
        } else {
            format!("other field managers: {}", managers.join(", "))
        };

        let reverted_field = self.reverted_field;
        format!(
            "another controller keeps reverting {reverted_field}, so updates are rate-limited \
             ({others}); configure that controller to ignore it"
        )
    }
}

/// The Service's other field managers, most recent first.
async fn read_other_managers(client: &Client, name: &Name, own: &str) -> kube::Result<Vec<String>> {
    let Name { namespace, name } = name;
    let path = format!("/api/v1/namespaces/{namespace}/services/{name}");
    let request = Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
    Ok(other_managers(client.request(request).await?, own))
}

/// The distinct names of the object's field managers other than `own`, most recent first, and at
/// most `MAX_MANAGERS`.
fn other_managers(object: Object, own: &str) -> Vec<String> {
    let mut managers = object.metadata.managed_fields;
    managers.retain(|entry| entry.manager != own && !entry.manager.is_empty());
    managers.sort_by(|one, other| other.time.cmp(&one.time));

    // A manager has an entry for each operation and subresource.
    let mut names = Vec::new();
    for entry in managers {
        if !names.contains(&entry.manager) {
            names.push(entry.manager);
        }
    }
    names.truncate(MAX_MANAGERS);
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_other_writer_is_named() {
        let object =
            |fields| serde_json::from_value(json!({ "metadata": { "managedFields": fields } }));
        let fields = json!([
            { "manager": "kubectl", "time": "2026-11-01T00:00:00Z", "fieldsV1": { "f:spec": {} } },
            { "manager": "gitops", "time": "2026-11-02T00:00:00Z" },
            { "manager": "kube-vip:main", "time": "2026-11-03T00:00:00Z" },
            { "manager": "gitops", "time": "2026-10-01T00:00:00Z", "subresource": "status" },
            { "manager": null, "time": null },
        ]);
        assert_eq!(other_managers(object(fields).unwrap(), "kube-vip:main"), ["gitops", "kubectl"]);
        assert!(other_managers(object(json!(null)).unwrap(), "kube-vip").is_empty());
    }
}

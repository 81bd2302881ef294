//! Reads the Leases and Pods by which other load balancers can be recognised.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::core::Request;
use kube::{Client, Error, ResourceExt as _, Result};
use serde::Deserialize as _;
use serde_json::Value;

use crate::cache::Cached;
use crate::client::{Access, LazyClient};
use crate::error;
use crate::inspect::{self, Query, items, text};
use crate::lease::{LeaseName, Snapshot};
use crate::nodes::{Node, Nodes};
use crate::objects;
use crate::services::{Service, Services, Time};

/// A few Pods show that a DaemonSet runs, and how it is configured.
const MAX_PODS: u32 = 32;

/// A claim outlasts the restart of an installation's only agent.
const MAX_CLAIM_AGE: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default)]
pub struct Lease {
    pub snapshot: Snapshot,
    pub created: Option<Time>,
    pub annotations: BTreeMap<String, String>,
    /// The field manager that has renewed it last.
    pub manager: String,
}

impl Lease {
    pub fn has_existed_for(&self, duration: Duration) -> bool {
        let Some(Time(created)) = self.created else { return false };
        Timestamp::now().duration_since(created).as_secs_f64() > duration.as_secs_f64()
    }
}

/// An entry of the address registry.
#[derive(Clone, Debug)]
pub struct Claim {
    pub lease: LeaseName,
    pub addresses: BTreeSet<IpAddr>,
    pub(crate) uid: String,
    pub(crate) epoch: u64,
}

impl Claim {
    /// Whether this entry of the address registry is still in force: its writer holds `lease`, and keeps renewing it.
    /// False for an entry that a removed installation has left behind.
    pub fn is_current(&self, lease: &Snapshot) -> bool {
        // A Lease in the legacy format was last written by an agent that does not use the registry.
        lease.uid == self.uid
            && u64::from(lease.record.transitions) == self.epoch
            && !lease.is_legacy
            && lease.age < MAX_CLAIM_AGE
    }
}

/// A client on the connection that the agent's watches share.
pub async fn client(server: &Access) -> Result<Client> {
    LazyClient::new(server.clone()).client().await
}

/// Lists Leases in one or all namespaces. The result is empty if RBAC forbids that.
pub async fn leases(
    client: &Client,
    namespace: Option<&str>,
    query: Query<'_>,
) -> Result<BTreeMap<LeaseName, Lease>> {
    let path = format!("/apis/coordination.k8s.io/v1/{}leases", scope(namespace));
    let objects = match inspect::list(client, &path, query).await {
        Err(error) if error::is_forbidden(&error) => Vec::new(),
        result => result?,
    };
    Ok(objects.iter().filter_map(read_lease).collect())
}

/// Lists the first Pods that have these labels, and have not ended.
pub async fn pods(client: &Client, namespace: Option<&str>, labels: &str) -> Result<Vec<Value>> {
    let params = ListParams::default()
        .labels(labels)
        .fields("status.phase!=Succeeded,status.phase!=Failed")
        .limit(MAX_PODS);
    let request = Request::new(format!("/api/v1/{}pods", scope(namespace))).list(&params);

    let list: Value = client.request(request.map_err(Error::BuildRequest)?).await?;
    Ok(items(&list["items"]).cloned().collect())
}

/// The part of an API path that selects a namespace.
pub fn scope(namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("namespaces/{namespace}/"),
        None => String::new(),
    }
}

/// Listed Services, as an agent's watch would show them.
pub fn services(objects: &[Value]) -> Services {
    objects.iter().filter_map(parse_cache_entry::<Arc<Service>>).collect()
}

pub fn nodes(objects: &[Value]) -> Nodes {
    objects.iter().filter_map(parse_cache_entry::<Node>).collect()
}

/// The cause of a failed request, in one line.
pub fn describe(cause: &Error) -> String {
    error::of_request(cause)
}

/// Parses an API object from JSON into the key and value that a cache would store. Returns `None` if it is invalid or
/// irrelevant.
fn parse_cache_entry<K: Cached>(json: &Value) -> Option<(K::Name, K)> {
    let object = K::Object::deserialize(json).ok()?;
    Some((K::name(&object), K::read(&object)?))
}

/// Parses a Lease from JSON, along with the field manager that has renewed it.
fn read_lease(json: &Value) -> Option<(LeaseName, Lease)> {
    let object = objects::Lease::deserialize(json).ok()?;
    let name = LeaseName { namespace: object.namespace()?, name: object.name_any() };

    let renewer = items(&json["metadata"]["managedFields"])
        .find(|entry| entry["fieldsV1"]["f:spec"]["f:renewTime"].is_object());
    let lease = Lease {
        snapshot: Snapshot::of(&object),
        created: object.metadata.creation_timestamp,
        annotations: object.metadata.annotations.unwrap_or_default(),
        manager: renewer.map(|entry| text(&entry["manager"]).to_owned()).unwrap_or_default(),
    };
    Some((name, lease))
}

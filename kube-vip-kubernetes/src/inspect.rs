//! Read-only queries for `kube-vip doctor`. They use untyped JSON, which keeps the binary small.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::{fmt, iter};

use k8s_openapi::jiff::Timestamp;
use kube::api::{GetParams, ListParams, PostParams};
use kube::core::Request;
use kube::{Client, Error, Result};
use serde_json::{Value, json};

use crate::pools::policy::Selector;
use crate::survey;

const PAGE_SIZE: u32 = 100;
/// `renewTime` comes from the holder's clock.
const MAX_SKEW_SECONDS: i64 = 60;

/// Which objects [`list`] returns.
#[derive(Clone, Copy, Debug)]
pub enum Query<'a> {
    All,
    Labels(&'a str),
    Name(&'a str),
}

/// Describes an error and its causes on one line. An answer of the API server is reduced to its message, because
/// `kube` would print all its fields.
pub fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let mut parts = Vec::new();
    for cause in iter::successors(Some(error), |error| error.source()) {
        if let Some(Error::Api(status)) = cause.downcast_ref() {
            let detail = if status.message.is_empty() { &status.reason } else { &status.message };
            parts.push(format!("{detail} ({})", status.code));
            break;
        }
        parts.push(cause.to_string());
    }
    parts.join(": ")
}

/// Whether the API server refused a request for lack of a permission.
pub fn is_forbidden(error: &(dyn std::error::Error + 'static)) -> bool {
    iter::successors(Some(error), |error| error.source())
        .filter_map(|cause| cause.downcast_ref())
        .any(crate::error::is_forbidden)
}

/// An action that RBAC may allow.
pub struct Permission {
    pub verb: &'static str,
    pub group: &'static str,
    /// `RESOURCE` or `RESOURCE/SUBRESOURCE`.
    pub resource: &'static str,
    /// `None` for all namespaces.
    pub namespace: Option<String>,
    pub name: Option<String>,
}

impl Permission {
    /// Asks the API server whether the client has this permission. It uses a
    /// `SelfSubjectAccessReview`, which every user may create and which is not stored.
    pub async fn is_granted(&self, client: &Client) -> Result<bool> {
        let (resource, subresource) = self.resource.split_once('/').unwrap_or((self.resource, ""));
        let review = json!({ "spec": { "resourceAttributes": {
            "verb": self.verb, "group": self.group, "resource": resource, "subresource": subresource,
            "namespace": self.namespace, "name": self.name,
        } } });

        let request = Request::new("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
            .create(&PostParams::default(), review.to_string().into_bytes());
        let answer: Value = client.request(request.map_err(Error::BuildRequest)?).await?;
        Ok(answer["status"]["allowed"] == true)
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.verb, self.resource)?;
        if let Some(namespace) = &self.namespace {
            write!(f, " in {namespace}")?;
        }
        Ok(())
    }
}

/// Whether a Lease exists without a holder that renews it.
pub async fn is_vacant(client: &Client, namespace: &str, name: &str) -> Result<bool> {
    let request =
        Request::new(format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"))
            .get(name, &GetParams::default());
    match client.request::<Value>(request.map_err(Error::BuildRequest)?).await {
        Ok(lease) => Ok(lacks_holder(&lease["spec"], Timestamp::now())),
        Err(Error::Api(status)) if status.code == 404 => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether a Lease's `spec` names no holder, or has expired even allowing for clock skew.
fn lacks_holder(lease: &Value, now: Timestamp) -> bool {
    let age = text(&lease["renewTime"])
        .parse()
        .map_or(0, |renewed: Timestamp| now.as_second() - renewed.as_second());
    let duration = lease["leaseDurationSeconds"].as_i64().unwrap_or(0);
    text(&lease["holderIdentity"]).is_empty() || age - MAX_SKEW_SECONDS > duration
}

/// Finds other controllers that write `status.loadBalancer` of kube-vip's Services. Returns each
/// one's field manager, with the `NAMESPACE/NAME` of one such Service. `serves` tells whether
/// kube-vip serves a `loadBalancerClass`.
pub async fn other_status_writers(
    client: &Client,
    namespace: Option<&str>,
    serves: impl Fn(Option<&str>) -> bool,
) -> Result<BTreeMap<String, String>> {
    let scope = survey::scope(namespace);
    let mut page = ListParams::default().limit(PAGE_SIZE);

    let mut writers = BTreeMap::new();
    loop {
        let request = Request::new(format!("/api/v1/{scope}services")).list(&page);
        let list: Value = client.request(request.map_err(Error::BuildRequest)?).await?;

        for service in items(&list["items"]) {
            if !is_kube_vip_service(service, &serves) {
                continue;
            }

            let metadata = &service["metadata"];
            for manager in foreign_status_managers(metadata) {
                let name = format!("{}/{}", text(&metadata["namespace"]), text(&metadata["name"]));
                writers.insert(manager.to_owned(), name);
            }
        }

        match text(&list["metadata"]["continue"]) {
            "" => return Ok(writers),
            token => page = page.continue_token(token),
        }
    }
}

/// Whether a Service is a load balancer of a class that `serves` accepts, and is not annotated to be ignored.
fn is_kube_vip_service(service: &Value, serves: impl Fn(Option<&str>) -> bool) -> bool {
    let spec = &service["spec"];
    spec["type"] == "LoadBalancer"
        && serves(spec["loadBalancerClass"].as_str())
        && service["metadata"]["annotations"]["kube-vip.io/ignore"] != "true"
}

/// The field managers of a Service's `status.loadBalancer`, other than kube-vip.
fn foreign_status_managers(metadata: &Value) -> impl Iterator<Item = &str> {
    items(&metadata["managedFields"])
        .filter(|entry| entry["fieldsV1"]["f:status"]["f:loadBalancer"].is_object())
        .map(|entry| text(&entry["manager"]))
        .filter(|manager| !manager.starts_with("kube-vip"))
}

/// All objects at an API path that match `query`. Empty if the kind is unknown.
pub async fn list(client: &Client, path: &str, query: Query<'_>) -> Result<Vec<Value>> {
    let page = ListParams::default().limit(PAGE_SIZE);
    let mut page = match query {
        Query::All => page,
        Query::Labels(selector) => page.labels(selector),
        Query::Name(name) => page.fields(&format!("metadata.name={name}")),
    };

    let mut objects = Vec::new();
    loop {
        let request = Request::new(path).list(&page).map_err(Error::BuildRequest)?;
        let list: Value = match client.request(request).await {
            Err(Error::Api(status)) if status.code == 404 => return Ok(objects),
            result => result?,
        };

        objects.extend(items(&list["items"]).cloned());
        match text(&list["metadata"]["continue"]) {
            "" => return Ok(objects),
            token => page = page.continue_token(token),
        }
    }
}

/// Whether an object's labels match a `LabelSelector`.
pub fn selects(selector: &Value, labels: &Value) -> bool {
    let labels = serde_json::from_value(labels.clone()).unwrap_or_default();
    let selector = serde_json::from_value(selector.clone()).unwrap_or_default();
    Selector::from_api("selector", vec![selector]).is_ok_and(|selector| selector.matches(&labels))
}

/// The name and each `InternalIP` of the control plane's Nodes. Empty without permission to list Nodes.
pub async fn control_plane_addresses(client: &Client) -> Result<Vec<(String, IpAddr)>> {
    let page =
        ListParams::default().labels("node-role.kubernetes.io/control-plane").limit(PAGE_SIZE);
    let request = Request::new("/api/v1/nodes").list(&page);
    let list: Value = match client.request(request.map_err(Error::BuildRequest)?).await {
        Err(Error::Api(status)) if status.code == 403 => return Ok(Vec::new()),
        result => result?,
    };

    let mut addresses = Vec::new();
    for node in items(&list["items"]) {
        let name = text(&node["metadata"]["name"]);
        for entry in items(&node["status"]["addresses"]) {
            if entry["type"] == "InternalIP"
                && let Ok(address) = text(&entry["address"]).parse()
            {
                addresses.push((name.to_owned(), address));
            }
        }
    }
    Ok(addresses)
}

/// The elements of an array, which may be absent.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A string, which is empty if absent.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_that_stopped_renewing_does_not_count() {
        let lease = json!({ "holderIdentity": "n1", "leaseDurationSeconds": 15, "renewTime": "2030-01-01T00:00:00.000000Z" });
        assert!(!lacks_holder(&lease, "2030-01-01T00:01:00Z".parse().unwrap()));
        assert!(lacks_holder(&lease, "2030-01-01T00:02:00Z".parse().unwrap()));
    }
}

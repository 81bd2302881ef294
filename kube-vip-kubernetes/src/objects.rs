//! Partial API types with only the fields that the agent reads. Updates must use [`FullService`] or [`Lease`], since the
//! other types drop unknown fields.
//!
//! One undecodable object would fail its whole list, and so affect every Service. Fields therefore accept everything
//! that the API server does, and the caches validate each object separately.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::coordination::v1::{Lease as WrittenLease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::metadata::{self, or_default};
use crate::services;

/// Implements `kube::Resource` for a partial type.
macro_rules! resource {
    ($object:ident is $kind:literal, $scope:ty, $group:literal, $version:literal, $plural:literal) => {
        impl kube::Resource for $object {
            type DynamicType = ();
            type Scope = $scope;

            fn kind((): &()) -> Cow<'_, str> {
                $kind.into()
            }

            fn group((): &()) -> Cow<'_, str> {
                $group.into()
            }

            fn version((): &()) -> Cow<'_, str> {
                $version.into()
            }

            fn plural((): &()) -> Cow<'_, str> {
                $plural.into()
            }

            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

resource!(Node is "Node", ClusterResourceScope, "", "v1", "nodes");
resource!(Service is "Service", NamespaceResourceScope, "", "v1", "services");
resource!(FullService is "Service", NamespaceResourceScope, "", "v1", "services");
resource!(
    EndpointSlice is "EndpointSlice",
    NamespaceResourceScope,
    "discovery.k8s.io",
    "v1",
    "endpointslices"
);
resource!(Endpoints is "Endpoints", NamespaceResourceScope, "", "v1", "endpoints");
resource!(Pod is "Pod", NamespaceResourceScope, "", "v1", "pods");
resource!(ConfigMap is "ConfigMap", NamespaceResourceScope, "", "v1", "configmaps");
resource!(Lease is "Lease", NamespaceResourceScope, "coordination.k8s.io", "v1", "leases");

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Node {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    #[serde(deserialize_with = "or_default")]
    pub(crate) spec: NodeSpec,
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: NodeStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    #[serde(rename = "podCIDR")]
    pub(crate) pod_cidr: Option<String>,
    #[serde(rename = "podCIDRs", deserialize_with = "or_default")]
    pub(crate) pod_cidrs: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) unschedulable: bool,
    #[serde(deserialize_with = "or_default")]
    pub(crate) taints: Vec<Taint>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Taint {
    #[serde(deserialize_with = "or_default")]
    pub(crate) key: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) effect: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) addresses: Vec<NodeAddress>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) conditions: Vec<NodeCondition>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeAddress {
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub(crate) kind: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) address: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeCondition {
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub(crate) kind: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    #[serde(deserialize_with = "metadata::read_service")]
    pub(crate) metadata: ObjectMeta,
    #[serde(deserialize_with = "or_default")]
    pub(crate) spec: ServiceSpec,
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: ServiceStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub(crate) kind: String,
    #[serde(deserialize_with = "or_default")]
    pub(crate) selector: BTreeMap<String, String>,
    pub(crate) load_balancer_class: Option<String>,
    #[serde(rename = "loadBalancerIP")]
    pub(crate) load_balancer_ip: Option<String>,
    #[serde(rename = "clusterIPs", deserialize_with = "or_default")]
    pub(crate) cluster_ips: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) load_balancer_source_ranges: Vec<String>,
    pub(crate) session_affinity: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) session_affinity_config: SessionAffinityConfig,
    pub(crate) external_traffic_policy: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) ip_families: Vec<String>,
    pub(crate) ip_family_policy: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) ports: Vec<Port>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct SessionAffinityConfig {
    #[serde(rename = "clientIP", deserialize_with = "or_default")]
    pub(crate) client_ip: ClientIpConfig,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClientIpConfig {
    pub(crate) timeout_seconds: Option<i64>,
}

/// A port of a Service, of its status or of a slice.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Port {
    pub(crate) name: Option<String>,
    pub(crate) protocol: Option<String>,
    /// May be out of range: the API server does not validate it in EndpointSlices.
    pub(crate) port: Option<i64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) load_balancer: LoadBalancerStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct LoadBalancerStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) ingress: Vec<LoadBalancerIngress>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct LoadBalancerIngress {
    pub(crate) ip: Option<String>,
    pub(crate) hostname: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) ports: Vec<Port>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EndpointSlice {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    pub(crate) address_type: Option<String>,
    /// `null` in an empty slice.
    pub(crate) endpoints: Option<Vec<Endpoint>>,
    pub(crate) ports: Option<Vec<Port>>,
    /// The slice's Service, if it is of type LoadBalancer. Filled in by the slice watch.
    #[serde(skip)]
    pub(crate) service: Option<Arc<services::Service>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Endpoint {
    #[serde(deserialize_with = "or_default")]
    pub(crate) addresses: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) conditions: EndpointConditions,
    pub(crate) node_name: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointConditions {
    pub(crate) ready: Option<bool>,
    pub(crate) serving: Option<bool>,
    pub(crate) terminating: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Endpoints {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    #[serde(deserialize_with = "or_default")]
    pub(crate) subsets: Vec<EndpointSubset>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointSubset {
    #[serde(deserialize_with = "or_default")]
    pub(crate) addresses: Vec<EndpointAddress>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) ports: Vec<Port>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EndpointAddress {
    #[serde(deserialize_with = "or_default")]
    pub(crate) ip: String,
    pub(crate) node_name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConfigMap {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    #[serde(deserialize_with = "or_default")]
    pub(crate) data: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Pod {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    #[serde(deserialize_with = "or_default")]
    pub(crate) spec: PodSpec,
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: PodStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) host_network: bool,
    pub(crate) node_name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) node_selector: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) containers: Vec<Container>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Container {
    pub(crate) command: Vec<String>,
    pub(crate) args: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub(crate) phase: String,
    #[serde(rename = "podIPs")]
    pub(crate) pod_ips: Vec<PodIp>,
    pub(crate) container_statuses: Vec<ContainerStatus>,
    pub(crate) init_container_statuses: Vec<ContainerStatus>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodIp {
    pub(crate) ip: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerStatus {
    pub(crate) restart_count: i32,
}

/// A complete Lease, safe to write back.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, into = "WrittenLease")]
pub(crate) struct Lease {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    #[serde(deserialize_with = "lease_spec")]
    pub(crate) spec: Option<LeaseSpec>,
}

impl From<Lease> for WrittenLease {
    fn from(Lease { metadata, spec }: Lease) -> Self {
        Self { metadata, spec }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ReadLeaseSpec {
    acquire_time: Option<String>,
    holder_identity: Option<String>,
    lease_duration_seconds: Option<i32>,
    lease_transitions: Option<i32>,
    preferred_holder: Option<String>,
    renew_time: Option<String>,
    strategy: Option<String>,
}

/// Deserializes a Lease's `spec`, turning an unparsable timestamp into `None`. The holder stays
/// valid then, since expiry is measured by the local clock.
fn lease_spec<'de, D: Deserializer<'de>>(spec: D) -> Result<Option<LeaseSpec>, D::Error> {
    let Some(spec) = Option::<ReadLeaseSpec>::deserialize(spec)? else { return Ok(None) };
    Ok(Some(LeaseSpec {
        acquire_time: spec.acquire_time.as_deref().and_then(parse_micro_time),
        holder_identity: spec.holder_identity,
        lease_duration_seconds: spec.lease_duration_seconds,
        lease_transitions: spec.lease_transitions,
        preferred_holder: spec.preferred_holder,
        renew_time: spec.renew_time.as_deref().and_then(parse_micro_time),
        strategy: spec.strategy,
    }))
}

fn parse_micro_time(text: &str) -> Option<MicroTime> {
    text.parse().ok().map(MicroTime)
}

/// A complete Service, safe to write back.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct FullService {
    #[serde(deserialize_with = "metadata::read")]
    pub(crate) metadata: ObjectMeta,
    #[serde(flatten)]
    pub(crate) data: Map<String, Value>,
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;

    /// Replaces each value of `object` in turn with edge cases, and asserts that a list containing it still decodes.
    fn survives<T: DeserializeOwned>(object: &Value) {
        let others = |value: &Value| match value {
            Value::Number(_) => vec![json!(i32::MIN), json!(0), json!(i32::MAX), Value::Null],
            Value::String(_) => {
                vec![json!(""), json!("\u{0}\u{fffd}"), json!("9".repeat(70_000)), Value::Null]
            }
            Value::Array(_) => vec![json!([]), Value::Null],
            Value::Object(_) => vec![json!({}), Value::Null],
            Value::Bool(_) | Value::Null => vec![Value::Null],
        };
        let mut places = vec![String::new()];
        while let Some(place) = places.pop() {
            let value = object.pointer(&place).unwrap();
            let below: Vec<String> = match value {
                Value::Object(fields) => fields.keys().map(|key| key.replace('/', "~1")).collect(),
                Value::Array(all) => (0..all.len()).map(|index| index.to_string()).collect(),
                _ => Vec::new(),
            };
            // The object itself, list entries and string map values are never null.
            let is_entry = place.rsplit('/').next().is_some_and(|it| it.parse::<u8>().is_ok());
            let is_text =
                ["/labels/", "/annotations/", "/data/"].iter().any(|it| place.contains(it));
            for other in others(value) {
                if place.is_empty() || other.is_null() && (is_entry || is_text) {
                    continue;
                }
                let mut odd = object.clone();
                *odd.pointer_mut(&place).unwrap() = other.clone();
                let list =
                    json!({ "metadata": { "resourceVersion": "1" }, "items": [odd, object] });
                let read =
                    serde_json::from_str::<kube::core::ObjectList<Guard<T>>>(&list.to_string());
                assert!(read.is_ok(), "{place} is {other}: {:?}", read.err());
            }
            places.extend(below.into_iter().map(|it| format!("{place}/{it}")));
        }
    }

    /// Satisfies the `Clone` bound of `ObjectList`.
    #[derive(Deserialize)]
    struct Guard<T>(T);

    impl<T> Clone for Guard<T> {
        fn clone(&self) -> Self {
            unreachable!("never cloned")
        }
    }

    fn metadata() -> Value {
        json!({
            "name": "a", "namespace": "b", "uid": "1-2", "resourceVersion": "7", "generation": 3,
            "creationTimestamp": "2026-01-02T03:04:05Z", "deletionTimestamp": "2026-01-02T03:04:05Z",
            "deletionGracePeriodSeconds": 30, "labels": { "a/b": "c" }, "annotations": { "a/b": "c" },
            "finalizers": ["a/b"],
            "ownerReferences": [{ "apiVersion": "v1", "kind": "A", "name": "b", "uid": "3", "controller": true }],
            "managedFields": [{ "manager": "a", "operation": "Update", "apiVersion": "v1",
                "time": "2026-01-02T03:04:05Z", "fieldsType": "FieldsV1", "fieldsV1": { "f:a": { ".": {} } } }],
        })
    }

    #[test]
    fn any_value_that_the_api_accepts_deserialises() {
        let port = json!({ "name": "a", "protocol": "TCP", "port": 80, "appProtocol": "a" });
        survives::<Service>(&json!({
            "metadata": metadata(),
            "spec": {
                "type": "LoadBalancer", "loadBalancerClass": "a/b", "loadBalancerIP": "10.0.0.1",
                "clusterIPs": ["10.96.0.9"],
                "loadBalancerSourceRanges": ["10.0.0.0/8"], "sessionAffinity": "ClientIP",
                "externalTrafficPolicy": "Local", "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack",
                "ports": [port], "healthCheckNodePort": 30_000,
            },
            "status": { "loadBalancer": { "ingress": [{ "ip": "10.0.0.1", "hostname": "a", "ports": [port] }] } },
        }));
        let endpoint = json!({
            "addresses": ["10.1.1.1"], "nodeName": "a", "zone": "a",
            "conditions": { "ready": true, "serving": true, "terminating": false },
        });
        survives::<EndpointSlice>(&json!({
            "metadata": metadata(), "addressType": "IPv4", "ports": [port], "endpoints": [endpoint],
        }));
        survives::<Node>(&json!({
            "metadata": metadata(),
            "spec": { "podCIDR": "10.1.0.0/24", "podCIDRs": ["10.1.0.0/24"], "unschedulable": true,
                "taints": [{ "key": "a", "effect": "NoExecute", "timeAdded": "2026-01-02T03:04:05Z" }] },
            "status": {
                "addresses": [{ "type": "InternalIP", "address": "10.0.0.1" }],
                "conditions": [{ "type": "Ready", "status": "True" }],
            },
        }));
        survives::<ConfigMap>(
            &json!({ "metadata": metadata(), "data": { "cidr-a": "10.0.0.0/24" } }),
        );
        survives::<Lease>(&json!({ "metadata": metadata(), "spec": {
            "holderIdentity": "a", "leaseDurationSeconds": 15, "leaseTransitions": 1,
            "acquireTime": "2026-01-02T03:04:05.000006Z", "renewTime": "2026-01-02T03:04:05.000006Z",
        } }));
        survives::<FullService>(&json!({ "metadata": metadata(), "spec": { "ports": [port] } }));
    }

    #[test]
    fn a_lease_round_trips_without_its_managed_fields() {
        let mut lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata(),
            "spec": { "holderIdentity": "a", "renewTime": "2026-01-02T03:04:05.000006Z" } });
        let read: Lease = serde_json::from_value(lease.clone()).unwrap();
        lease["metadata"].as_object_mut().unwrap().remove("managedFields");
        assert_eq!(serde_json::to_value(&read).unwrap(), lease);
    }
}

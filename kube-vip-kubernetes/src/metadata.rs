//! Lenient deserialization of object metadata, so that one object cannot fail a whole list.
//!
//! Tenants control most metadata. `managedFields` can hold arbitrarily deep structures and unparsable dates, such as
//! the year 10000, so only the manager of a Service's status is read.
//! Every other field has the API server's own type, or is read as a string.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    ManagedFieldsEntry, ObjectMeta, OwnerReference, Time,
};
use k8s_openapi::jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata<Fields: Default> {
    name: Option<String>,
    generate_name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    generation: Option<i64>,
    creation_timestamp: Option<String>,
    deletion_timestamp: Option<String>,
    deletion_grace_period_seconds: Option<i64>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<OwnerReference>>,
    managed_fields: Fields,
}

/// An entry of `managedFields`. The API server keeps only entries whose fields are nested maps.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manager {
    manager: Option<String>,
    subresource: Option<String>,
    fields_v1: Option<ServiceFields>,
}

#[derive(Deserialize)]
struct ServiceFields {
    #[serde(rename = "f:status")]
    status: Option<StatusFields>,
}

#[derive(Deserialize)]
struct StatusFields {
    #[serde(rename = "f:loadBalancer")]
    load_balancer: Option<IgnoredAny>,
}

impl Manager {
    /// Whether this `managedFields` entry records a write of `status.loadBalancer`. A status is written through a
    /// subresource, so other entries do not count.
    fn owns_load_balancer_status(&self) -> bool {
        let status = self.fields_v1.as_ref().and_then(|fields| fields.status.as_ref());
        self.subresource.is_some() && status.is_some_and(|status| status.load_balancer.is_some())
    }
}

/// Deserializes `ObjectMeta` leniently, for `deserialize_with`.
pub(crate) fn read<'de, D: Deserializer<'de>>(object: D) -> Result<ObjectMeta, D::Error> {
    let metadata: Metadata<IgnoredAny> = or_default(object)?;
    Ok(metadata.into())
}

/// Deserializes a Service's metadata leniently, like [`read`]. Of `managedFields`, it keeps only
/// the name of the last field manager that owns `status.loadBalancer`.
pub(crate) fn read_service<'de, D: Deserializer<'de>>(object: D) -> Result<ObjectMeta, D::Error> {
    let mut metadata: Metadata<Option<Vec<Manager>>> = or_default(object)?;

    let managers = metadata.managed_fields.take().unwrap_or_default();
    let writer = managers.into_iter().rfind(Manager::owns_load_balancer_status);
    let entry = writer.map(|writer| ManagedFieldsEntry {
        manager: writer.manager,
        ..ManagedFieldsEntry::default()
    });

    Ok(ObjectMeta { managed_fields: entry.map(|entry| vec![entry]), ..metadata.into() })
}

impl<Fields: Default> From<Metadata<Fields>> for ObjectMeta {
    fn from(metadata: Metadata<Fields>) -> Self {
        Self {
            name: metadata.name,
            generate_name: metadata.generate_name,
            namespace: metadata.namespace,
            uid: metadata.uid,
            resource_version: metadata.resource_version,
            generation: metadata.generation,
            creation_timestamp: metadata.creation_timestamp.as_deref().map(parse_timestamp),
            deletion_timestamp: metadata.deletion_timestamp.as_deref().map(parse_timestamp),
            deletion_grace_period_seconds: metadata.deletion_grace_period_seconds,
            labels: metadata.labels,
            annotations: metadata.annotations,
            finalizers: metadata.finalizers,
            owner_references: metadata.owner_references,
            // Omitting `managedFields` from an update leaves them unchanged.
            managed_fields: None,
            ..Self::default()
        }
    }
}

/// Parses a creation or deletion timestamp. The API server sets those, so they should be valid; an invalid one sorts
/// last.
fn parse_timestamp(text: &str) -> Time {
    Time(text.parse().unwrap_or(Timestamp::MAX))
}

/// Deserializes `null`, which Go writes for empty values, as the default.
pub(crate) fn or_default<'de, D, T>(value: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Option::deserialize(value).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn malformed_metadata_does_not_prevent_reading() {
        let mut deep = json!({});
        for _ in 0..100 {
            deep = json!({ "f:a": deep });
        }
        let text = json!({
            "name": "web", "labels": null, "annotations": { "a": "b" },
            "creationTimestamp": "10000-01-01T11:59:59Z",
            "managedFields": [{ "time": "10000-01-01T11:59:59Z", "fieldsV1": deep }, 5],
        })
        .to_string();
        // Exceeds serde_json's recursion limit.
        let text = text.replace("{}", &format!("{}{}", "[".repeat(500), "]".repeat(500)));
        let read = read(&mut serde_json::Deserializer::from_str(&text)).unwrap();
        assert_eq!((read.name.as_deref(), read.managed_fields), (Some("web"), None));
        assert_eq!(read.annotations.unwrap().len(), 1);
        assert_eq!(read.creation_timestamp, Some(Time(Timestamp::MAX)));
    }
}

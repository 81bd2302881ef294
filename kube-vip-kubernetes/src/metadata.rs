//! Lenient deserialization of object metadata, so that one object cannot fail a whole list.
//!
//! Tenants control most metadata. `managedFields` can hold arbitrarily deep structures and unparsable dates, such as
//! the year 10000, so it is skipped. Every other field has the API server's own type, or is read as a string.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Deserializer};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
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
}

/// Deserializes `ObjectMeta` leniently, for `deserialize_with`.
pub(crate) fn read<'de, D: Deserializer<'de>>(object: D) -> Result<ObjectMeta, D::Error> {
    let it: Metadata = or_default(object)?;
    // The API server sets both timestamps. An unparsable one sorts last.
    let time = |text: String| Time(text.parse().unwrap_or(Timestamp::MAX));
    Ok(ObjectMeta {
        name: it.name,
        generate_name: it.generate_name,
        namespace: it.namespace,
        uid: it.uid,
        resource_version: it.resource_version,
        generation: it.generation,
        creation_timestamp: it.creation_timestamp.map(time),
        deletion_timestamp: it.deletion_timestamp.map(time),
        deletion_grace_period_seconds: it.deletion_grace_period_seconds,
        labels: it.labels,
        annotations: it.annotations,
        finalizers: it.finalizers,
        owner_references: it.owner_references,
        // Omitting `managedFields` from an update leaves them unchanged.
        managed_fields: None,
        ..ObjectMeta::default()
    })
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

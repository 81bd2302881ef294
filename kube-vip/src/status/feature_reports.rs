//! The parts of the status whose types the optional features define.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// JSON fields by name. A client keeps those of a newer agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeatureReports(BTreeMap<String, Value>);

pub(crate) trait Report: Default + Serialize + DeserializeOwned {
    /// Its field below `kubernetes` in `status -o json`.
    const FIELD: &str;

    /// Reads the report from a status; the default if the agent reports none.
    fn of(status: &super::Status) -> Self {
        let Some(kubernetes) = &status.kubernetes else { return Self::default() };
        let FeatureReports(fields) = &kubernetes.features;
        fields.get(Self::FIELD).and_then(|value| Self::deserialize(value).ok()).unwrap_or_default()
    }

    /// Stores this report as JSON in the status's Kubernetes part, under [`Self::FIELD`]. Does nothing outside
    /// Kubernetes, and only logs a failure to serialize.
    fn add_to(&self, status: &mut super::Status) {
        let value = match serde_json::to_value(self) {
            Ok(value) => value,
            Err(error) => {
                tracing::warn!(%error, field = Self::FIELD, "failed to add a feature's report to the status");
                return;
            }
        };

        if let Some(kubernetes) = &mut status.kubernetes {
            let FeatureReports(fields) = &mut kubernetes.features;
            fields.insert(Self::FIELD.to_owned(), value);
        }
    }
}

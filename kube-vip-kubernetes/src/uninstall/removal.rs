//! The steps that work without the DaemonSet.

use std::collections::BTreeMap;

use kube::api::{DeleteParams, PostParams};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::cluster::{Cluster, name_of};
use super::pods::Pods;
use super::{Outcomes, Result, Target, UninstallError, leftovers, nodes};

/// Outlasts the log of a hook.
const UNCLEANED: &str = "kube-vip.io/uncleaned-nodes";

/// A removal that is recorded in the cluster.
pub struct Removal<'a> {
    cluster: &'a Cluster,
    /// The API path of the record's collection.
    records_path: String,
    record: Value,
}

impl<'a> Removal<'a> {
    /// Starts an uninstallation by storing the `targets` of one DaemonSet in the cluster, as a
    /// `PodTemplate` (the record). With it, a later run can finish the work after the DaemonSet is
    /// gone. Also deletes the cleanup Pods of an earlier run.
    ///
    /// # Errors
    ///
    /// A request fails, or the cluster would not admit the Pods.
    pub async fn begin(cluster: &'a Cluster, targets: &[Target]) -> Result<Self> {
        let target = targets.first().ok_or(UninstallError::UnknownInstance)?;

        // Check the node selector, and with a dry run that cleanup Pods are admitted, while the agents still run.
        nodes::list(cluster, target).await?;
        let mut pod = target.template.clone();
        pod["metadata"]["generateName"] = json!(target.record_name());
        let dry_run = PostParams { dry_run: true, ..PostParams::default() };
        cluster.create(&target.pods_path(), &pod, &dry_run).await?;

        let identities: Vec<_> = targets.iter().map(|target| &target.identity).collect();
        let records_path = target.records_path();
        let record = cluster.write(&records_path, &target.record(&identities)).await?;

        Pods { cluster, target, owner: &record }.delete_all().await?;
        Ok(Self { cluster, records_path, record })
    }

    /// Runs a cleanup Pod on each node once its agent has stopped. Deletes those Pods afterwards, unless the API server
    /// is unreachable.
    ///
    /// # Errors
    ///
    /// A request fails, or the DaemonSet is created again.
    pub async fn clean_nodes(&self, target: &Target, deadline: Instant) -> Result<Outcomes> {
        let pods = Pods { cluster: self.cluster, target, owner: &self.record };
        let outcomes = nodes::clean(&pods, deadline).await;

        if !matches!(outcomes, Err(UninstallError::Unreachable { .. })) {
            pods.delete_all().await?;
        }
        outcomes
    }

    /// Deletes the Node annotations and Leases that no other agent uses. Returns a line about each Lease.
    ///
    /// # Errors
    ///
    /// A request fails, or the DaemonSet is created again.
    pub async fn remove_leftovers(
        &self,
        target: &Target,
        outcomes: &Outcomes,
    ) -> Result<Vec<String>> {
        leftovers::remove(self.cluster, target, outcomes).await
    }

    /// Deletes the `PodTemplate` that records this uninstallation. If some nodes have `failures`,
    /// it is kept for another run instead, and annotated with their names.
    ///
    /// # Errors
    ///
    /// The request fails.
    pub async fn finish(self, failures: &BTreeMap<String, String>) -> Result<()> {
        let name = name_of(&self.record);
        if failures.is_empty() {
            return self
                .cluster
                .delete(&self.records_path, name, &DeleteParams::background())
                .await;
        }

        let nodes: Vec<_> = failures.keys().map(String::as_str).collect();
        let change = json!({ "metadata": { "annotations": { UNCLEANED: nodes.join(",") } } });
        self.cluster.merge(&self.records_path, name, &change).await
    }
}

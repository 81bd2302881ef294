//! Cleans up every node, since nothing records which ones have run an agent.

use std::collections::BTreeMap;

use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::agents::Agent;
use super::cluster::{Cluster, NODES, POLL_INTERVAL, name_of};
use super::pods::{Pods, State};
use super::{Result, Target, UninstallError, daemon_set};
use crate::inspect::items;

/// A Pod may expire while its image is pulled, or meet an agent that is still exiting.
const MAX_ATTEMPTS: i64 = 4;

/// The time in which a node's first Pod must start: too short for a reinstallation and its upgrade.
const START_SECONDS: i64 = 15;

/// All versions of `kube-vip cleanup` refuse a running instance with these words.
const ALREADY_RUNNING_MESSAGE: &str = "is already running on this host";

/// The result for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Cleaned,
    /// This other agent has the same instance name, so the state is its own.
    InUse(String),
    /// With the reason.
    Failed(String),
}

/// By node name.
pub type Outcomes = BTreeMap<String, Outcome>;

/// The Nodes to clean up: all that match the user's selector, except those that run Windows. A
/// selector that matches none is an error.
pub(super) async fn list(cluster: &Cluster, target: &Target) -> Result<Vec<Value>> {
    let selection = ListParams::default().labels(&target.node_selector);
    let mut nodes = cluster.list(NODES, selection).await?;
    nodes.retain(|node| node["metadata"]["labels"]["kubernetes.io/os"] != "windows");

    if nodes.is_empty() && !target.node_selector.is_empty() {
        return Err(UninstallError::NoNodes(target.node_selector.clone()));
    }
    Ok(nodes)
}

/// Whether the Node's kubelet still reports, so that it can run a cleanup Pod.
pub(super) fn is_reachable(node: &Value) -> bool {
    // A kubelet that reports `False`, as without a network plugin, still runs Pods on the host's network.
    !items(&node["status"]["conditions"])
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown")
}

/// Runs a cleanup Pod on every node, with retries, until all have finished or the deadline has
/// passed. Fails if the DaemonSet exists again.
pub(super) async fn clean(pods: &Pods<'_>, deadline: Instant) -> Result<Outcomes> {
    let mut cleanups: Vec<_> =
        list(pods.cluster, pods.target).await?.iter().map(Cleanup::new).collect();

    loop {
        if daemon_set::is_installed(pods.cluster, pods.target).await? {
            return Err(UninstallError::Installed);
        }

        start_missing_pods(&mut cleanups, pods, deadline).await?;

        sleep(POLL_INTERVAL).await;
        let states = pods.states().await?;
        for cleanup in &mut cleanups {
            cleanup.update_outcome(&states);
        }

        if cleanups.iter().all(|cleanup| cleanup.is_finished) || Instant::now() >= deadline {
            return Ok(cleanups
                .into_iter()
                .map(|cleanup| (cleanup.node, cleanup.outcome))
                .collect());
        }
    }
}

/// Tries to start a cleanup Pod on each unfinished node that has none.
async fn start_missing_pods(
    cleanups: &mut [Cleanup],
    pods: &Pods<'_>,
    deadline: Instant,
) -> Result<()> {
    if !cleanups.iter().any(Cleanup::needs_pod) {
        return Ok(());
    }

    let agents = Agent::list(pods.cluster).await?;
    for cleanup in cleanups {
        if cleanup.needs_pod() {
            cleanup.try_start_pod(pods, &agents, deadline).await?;
        }
    }
    Ok(())
}

/// The progress of one node.
struct Cleanup {
    node: String,
    /// The result if the time ran out now.
    outcome: Outcome,
    is_finished: bool,
    pod: Option<String>,
    attempts: i64,
    /// When the last Pod failed, by the node's clock.
    failed_at: Option<Timestamp>,
}

impl Cleanup {
    /// Starts tracking the cleanup of a Node. An unreachable one is finished at once; for any
    /// other, later steps replace the initial outcome.
    fn new(node: &Value) -> Self {
        Self {
            node: name_of(node).to_owned(),
            outcome: Outcome::Failed("the node is unreachable".to_owned()),
            is_finished: !is_reachable(node),
            pod: None,
            attempts: 0,
            failed_at: None,
        }
    }

    fn needs_pod(&self) -> bool {
        !self.is_finished && self.pod.is_none()
    }

    /// Creates this node's cleanup Pod. It waits for a later call if the uninstalled agent still
    /// runs there, and skips the node if another agent uses the same instance name, and so the same
    /// state.
    async fn try_start_pod(
        &mut self,
        pods: &Pods<'_>,
        agents: &[Agent],
        deadline: Instant,
    ) -> Result<()> {
        let agents: Vec<_> = agents.iter().filter(|agent| agent.node() == self.node).collect();
        if let Some(own) = agents.iter().find(|agent| agent.belongs_to(pods.target)) {
            // This outcome is provisional: `is_finished` stays false, so a later call tries again.
            self.outcome = Outcome::Failed(format!("{} has not stopped", own.describe()));
            return Ok(());
        }

        // Do not rely on the other agent's lock file to stop the cleanup. The lock is free while that agent restarts,
        // and the cleanup would then remove its data plane.
        if let Some(other) = agents.iter().find(|agent| agent.shares_instance_with(pods.target)) {
            self.outcome = Outcome::InUse(other.describe());
            self.is_finished = true;
            return Ok(());
        }

        self.attempts += 1;
        let pod = self.pod_manifest(pods, deadline);
        match pods.create(&pod).await {
            Ok(name) => self.pod = Some(name),
            Err(UninstallError::Rejected { message, .. }) => {
                self.record_failed_attempt(Outcome::Failed(message));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Builds the cleanup Pod for the current attempt. The Pod has an expiry time, after which it refuses to clean up,
    /// because by then the agents may have been installed again. Each attempt allows more time.
    fn pod_manifest(&self, pods: &Pods<'_>, deadline: Instant) -> Value {
        // The node checks the expiry by its own clock, which may be ahead of ours. `failed_at` is when the last Pod
        // failed by that clock, so use it if it is later.
        let node_time = Timestamp::now().max(self.failed_at.unwrap_or_default());
        let expiry = node_time.as_second() + START_SECONDS * self.attempts;
        let mut pod = pods.expiring_manifest(&self.node, expiry);

        // In case the image does not support the expiry, the kubelet also stops the Pod at the deadline, or after an
        // hour at the latest.
        let remaining = deadline.saturating_duration_since(Instant::now());
        pod["spec"]["activeDeadlineSeconds"] = json!(remaining.as_secs().clamp(1, 3600));
        pod
    }

    /// Updates the outcome from the state of this node's Pod. An unfinished Pod counts as failed,
    /// in case the time runs out.
    fn update_outcome(&mut self, states: &BTreeMap<String, State>) {
        let Some(pod) = &self.pod else { return };
        match states.get(pod) {
            Some(State::Pending { reason }) => self.outcome = Outcome::Failed(reason.clone()),
            Some(State::Running) => {
                self.outcome = Outcome::Failed("the cleanup did not finish".to_owned());
            }
            Some(State::Succeeded) => {
                self.outcome = Outcome::Cleaned;
                self.is_finished = true;
                self.pod = None;
            }
            Some(State::Failed { reason, time }) => {
                self.failed_at = *time;
                // At first, a running agent may be one of ours that is still exiting. If it is still there at the last
                // attempt, it must be another one.
                if reason.contains(ALREADY_RUNNING_MESSAGE) && self.attempts == MAX_ATTEMPTS {
                    self.record_failed_attempt(Outcome::InUse(
                        "an agent outside the DaemonSet".to_owned(),
                    ));
                } else {
                    self.record_failed_attempt(Outcome::Failed(reason.clone()));
                }
            }
            None => self
                .record_failed_attempt(Outcome::Failed("the cleanup Pod was deleted".to_owned())),
        }
    }

    /// Records a failed attempt, so that another Pod is started. `outcome` is final if no attempt
    /// is left.
    fn record_failed_attempt(&mut self, outcome: Outcome) {
        self.outcome = outcome;
        self.is_finished = self.attempts == MAX_ATTEMPTS;
        self.pod = None;
    }
}

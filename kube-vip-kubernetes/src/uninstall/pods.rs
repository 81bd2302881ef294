//! The Pods that run `kube-vip cleanup`. Each is bound to a node, and runs once.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, PostParams};
use serde_json::{Value, json};

use super::cluster::{Cluster, name_of};
use super::{Result, Target};
use crate::inspect::{items, text};

/// The Unix time after which `kube-vip cleanup` refuses to start. Older images would reject a flag.
pub const EXPIRY_VARIABLE: &str = "KUBE_VIP_CLEANUP_EXPIRES";

/// How long a deleted standby Pod may wait for its agent, whose own grace period is 30 s.
pub const STANDBY_GRACE_PERIOD: Duration = Duration::from_secs(45);

/// The label with the owner's UID.
const OWNER: &str = "kube-vip.io/cleanup-of";

/// The Pods that are deleted with one owner.
pub(super) struct Pods<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) target: &'a Target,
    pub(super) owner: &'a Value,
}

impl Pods<'_> {
    /// A Pod on `node` that runs `kube-vip cleanup` with `flags`, and is deleted with the owner.
    pub(super) fn manifest(&self, node: &str, flags: &[&str]) -> Value {
        let uid = &self.owner["metadata"]["uid"];
        let mut pod = self.target.template.clone();
        pod["metadata"]["generateName"] = json!(format!("{}-", self.target.record_name()));
        pod["metadata"]["labels"][OWNER] = uid.clone();
        pod["metadata"]["ownerReferences"] = json!([{
            "apiVersion": self.owner["apiVersion"],
            "kind": self.owner["kind"],
            "name": name_of(self.owner),
            "uid": uid,
        }]);

        let command = ["cleanup", "--instance", self.target.instance()];
        pod["spec"]["containers"][0]["args"] = json!([&command, flags].concat());
        pod["spec"]["nodeName"] = json!(node);
        pod
    }

    /// A Pod that cleans up at once, unless it starts after the Unix time `expiry`.
    pub(super) fn expiring_manifest(&self, node: &str, expiry: i64) -> Value {
        let mut pod = self.manifest(node, &[]);
        let variable = json!({ "name": EXPIRY_VARIABLE, "value": expiry.to_string() });
        let variables = &mut pod["spec"]["containers"][0]["env"];
        *variables = items(variables).cloned().chain([variable]).collect();
        pod
    }

    /// Returns the Pod's name.
    pub(super) async fn create(&self, pod: &Value) -> Result<String> {
        let created =
            self.cluster.create(&self.target.pods_path(), pod, &PostParams::default()).await?;
        Ok(name_of(&created).to_owned())
    }

    /// The state of each Pod, by its name.
    pub(super) async fn states(&self) -> Result<BTreeMap<String, State>> {
        let label = format!("{OWNER}={}", text(&self.owner["metadata"]["uid"]));
        let selection = ListParams::default().labels(&label);
        let pods = self.cluster.list(&self.target.pods_path(), selection).await?;
        Ok(pods.iter().map(|pod| (name_of(pod).to_owned(), State::new(&pod["status"]))).collect())
    }

    /// Does not wait for the kubelet, which may be dead.
    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        let at_once = DeleteParams::default().grace_period(0);
        self.cluster.delete(&self.target.pods_path(), name, &at_once).await
    }

    pub(super) async fn delete_all(&self) -> Result<()> {
        for name in self.states().await?.keys() {
            self.delete(name).await?;
        }
        Ok(())
    }
}

pub(super) enum State {
    Pending {
        reason: String,
    },
    Running,
    Succeeded,
    Failed {
        reason: String,
        /// By the node's clock.
        time: Option<Timestamp>,
    },
}

impl State {
    /// Derives a cleanup Pod's state from its `status`.
    fn new(status: &Value) -> Self {
        let container_state = &status["containerStatuses"][0]["state"];
        if let Some(termination) = container_state.get("terminated") {
            if termination["exitCode"] == 0 {
                return Self::Succeeded;
            }
            let time = text(&termination["finishedAt"]).parse().ok();
            return Self::Failed { reason: explanation(termination), time };
        }

        if status["phase"] == "Failed" {
            return Self::Failed { reason: explanation(status), time: None };
        }
        if container_state.get("running").is_some() {
            return Self::Running;
        }

        let reason = match container_state.get("waiting") {
            Some(waiting) => format!("the cleanup Pod did not start: {}", explanation(waiting)),
            None => "the kubelet did not start the cleanup Pod".to_owned(),
        };
        Self::Pending { reason }
    }
}

/// A status's message on one line, or else its reason.
fn explanation(status: &Value) -> String {
    let message = status["message"].as_str().unwrap_or(text(&status["reason"]));
    message.split_whitespace().collect::<Vec<_>>().join(" ")
}

//! Removes a DaemonSet of agents together with their state on the nodes.
//!
//! An agent cannot tell its removal from an update, and so leaves its data plane running. Its Pods are therefore first
//! replaced by ones that run `kube-vip cleanup`, which also covers an agent that keeps crashing, and then an agent that
//! keeps nothing. That agent holds the control plane's VIP until the DaemonSet is deleted.

use std::time::Duration;

use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::{Api, Config, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::Access;
use crate::error;
use crate::services::boolean;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const CLEANUP: &str = "cleanup";
const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io";

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UninstallError {
    #[error("failed to find a cluster: {0}; set KUBECONFIG")]
    Config(String),
    #[error("failed to {0} the DaemonSet: {1}")]
    Request(&'static str, String),
    #[error("it has no container named kube-vip; `kubectl get daemonsets -A` lists the others")]
    Foreign,
}

/// A DaemonSet of agents.
pub struct DaemonSet {
    api: Api<DynamicObject>,
    object: DynamicObject,
    container: Value,
}

impl DaemonSet {
    /// Reads it with kubectl's configuration, or the Pod's service account. `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// It cannot be read, or runs another program.
    pub async fn find(namespace: &str, name: &str) -> Result<Option<Self>, UninstallError> {
        let config =
            Config::infer().await.map_err(|error| UninstallError::Config(error.to_string()))?;
        let client = Access::default().client(config).map_err(failed("read"))?;
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", "DaemonSet"));
        let api = Api::<DynamicObject>::namespaced_with(client, namespace, &kind);

        let Some(object) = api.get_opt(name).await.map_err(failed("read"))? else {
            return Ok(None);
        };
        let containers = &object.data["spec"]["template"]["spec"]["containers"];
        let container = named(containers, "kube-vip").ok_or(UninstallError::Foreign)?.clone();
        Ok(Some(Self { api, object, container }))
    }

    pub fn helm_release(&self) -> Option<&str> {
        self.object.annotations().get("meta.helm.sh/release-name").map(String::as_str)
    }

    /// Whether the kubelets, and this process, may reach the API server through these agents.
    pub fn may_hold_control_plane(&self) -> bool {
        let mut arguments = items(&self.container["args"]).filter_map(Value::as_str);
        match named(&self.container["env"], "cp_enable") {
            Some(variable) => variable["value"].as_str().and_then(boolean) != Some(false),
            None if self.container.get("envFrom").is_some() => true,
            None => arguments.any(|argument| argument.starts_with("--controlplane")),
        }
    }

    /// Replaces the Pods, and returns the number of nodes where that has not happened by the deadline.
    ///
    /// # Errors
    ///
    /// The DaemonSet cannot be changed.
    pub async fn clean_nodes(&self, deadline: Instant) -> Result<u64, UninstallError> {
        let name = self.object.name_any();
        let patch = Patch::Strategic(self.cleanup_patch());
        let patched = self.api.patch(&name, &PatchParams::default(), &patch).await;

        let mut pending = pending_nodes(&patched.map_err(failed("change"))?);
        while pending > 0 && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;

            // Requests fail while the control plane's VIP moves.
            if let Ok(Ok(current)) = timeout_at(deadline, self.api.get(&name)).await {
                pending = pending_nodes(&current);
            }
        }
        Ok(pending)
    }

    /// Deletes it, and waits until its Pods are gone, the API server is, or the deadline has passed.
    ///
    /// # Errors
    ///
    /// The DaemonSet cannot be deleted.
    pub async fn delete(self, deadline: Instant) -> Result<(), UninstallError> {
        let name = self.object.name_any();
        self.api.delete(&name, &DeleteParams::foreground()).await.map_err(failed("delete"))?;

        while let Ok(Ok(_)) = timeout_at(deadline, self.api.get(&name)).await {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn cleanup_patch(&self) -> Value {
        let keep_nothing = json!({ "name": "vip_keeponexit", "value": "false", "valueFrom": null });
        let mut template =
            json!({ "spec": { "containers": [{ "name": "kube-vip", "env": [keep_nothing] }] } });

        if let Some(cleanup) = self.cleanup_container() {
            template["spec"]["initContainers"] = json!([cleanup]);

            let annotations = &self.object.data["spec"]["template"]["metadata"]["annotations"];
            let profile = &annotations[format!("{APP_ARMOR}/kube-vip")];
            template["metadata"]["annotations"][format!("{APP_ARMOR}/{CLEANUP}")] = profile.clone();
        }

        let pace = json!({ "maxSurge": 0, "maxUnavailable": self.max_unavailable() });
        let strategy = json!({ "type": "RollingUpdate", "rollingUpdate": pace });
        json!({ "spec": { "minReadySeconds": 2, "template": template, "updateStrategy": strategy } })
    }

    /// The control plane's agents are replaced one at a time. Dead nodes count against that limit too.
    fn max_unavailable(&self) -> Value {
        if !self.may_hold_control_plane() {
            return json!("100%");
        }

        let status = &self.object.data["status"];
        let desired = status["desiredNumberScheduled"].as_u64().unwrap_or(0);
        let ready = status["numberReady"].as_u64().unwrap_or(0);
        json!(desired.saturating_sub(ready) + 1)
    }

    /// `None` for a manifest of Go kube-vip, whose agents pin nothing. Ours name the instance in their liveness probe.
    fn cleanup_container(&self) -> Option<Value> {
        let probe = items(&self.container["livenessProbe"]["exec"]["command"]);
        let instance = probe.skip_while(|word| *word != "--instance").nth(1)?;

        let mut cleanup = json!({ "name": CLEANUP, "args": ["cleanup", "--instance", instance] });
        for key in
            ["env", "image", "imagePullPolicy", "resources", "securityContext", "volumeMounts"]
        {
            if let Some(value) = self.container.get(key) {
                cleanup[key] = value.clone();
            }
        }
        Some(cleanup)
    }
}

/// The nodes that run no available Pod of the current template.
fn pending_nodes(object: &DynamicObject) -> u64 {
    let status = &object.data["status"];
    let [desired, updated, available] =
        ["desiredNumberScheduled", "updatedNumberScheduled", "numberAvailable"]
            .map(|field| status[field].as_u64().unwrap_or(0));

    if status["observedGeneration"].as_i64() < object.metadata.generation {
        return desired.max(1);
    }
    desired.saturating_sub(updated.min(available))
}

fn failed(operation: &'static str) -> impl Fn(kube::Error) -> UninstallError {
    move |cause| UninstallError::Request(operation, error::of_request(&cause))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn named<'a>(list: &'a Value, name: &str) -> Option<&'a Value> {
    items(list).find(|item| item["name"] == name)
}

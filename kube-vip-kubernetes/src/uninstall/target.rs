//! What to clean up, and how. It comes from the DaemonSet, from an earlier run's record, or from the name alone.

use std::path::Path;

use kube::api::ListParams;
use kube_vip_types::Installation;
use serde_json::{Value, json};

use super::agents::{
    CONTAINER, CONTROL_PLANE_INSTANCE, Identity, SERVICES_INSTANCE, instance_in_liveness_probe,
};
use super::cluster::{Cluster, named, namespace_of};
use super::daemon_set::{ALL_DAEMON_SETS, agent_container};
use super::{Result, UninstallError};
use crate::inspect::{items, text};

pub(super) const CLEANUP: &str = "cleanup";
pub(super) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io";

const IDENTITY: &str = "kube-vip.io/agents";

const BPFFS: &str = "/sys/fs/bpf";
const RUN_DIR: &str = "/run/kube-vip";

/// What the user says about the agents.
#[derive(Debug, Default)]
pub struct Overrides {
    pub instance: Option<String>,
    pub image: Option<String>,
    pub pull_secrets: Vec<String>,
    /// A label selector.
    pub nodes: Option<String>,
}

/// The agents to remove.
#[derive(Clone)]
pub struct Target {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) identity: Identity,
    /// For the Pods that clean up.
    pub(super) template: Value,
    pub(super) node_selector: String,
}

impl Target {
    /// Describes what to clean up for the DaemonSet `name`. `agent_template` is its Pod template, and
    /// `container` the agent's container in that.
    pub(super) fn new(
        namespace: &str,
        name: &str,
        agent_template: &Value,
        container: &Value,
    ) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            identity: Identity::from_container(container),
            template: cleanup_template(agent_template, container),
            node_selector: String::new(),
        }
    }

    /// Works out what to clean up for a DaemonSet that is gone: from the record of an earlier run, the user's
    /// `--instance`, or else the DaemonSet's name.
    ///
    /// A name such as `kube-vip-ds` does not tell whether the agents were for the control plane or for Services. The
    /// result then has a target for each.
    ///
    /// # Errors
    ///
    /// A request fails, or the instance name cannot be determined.
    pub async fn for_deleted(
        cluster: &Cluster,
        namespace: &str,
        name: &str,
        default_image: &str,
        overrides: &Overrides,
    ) -> Result<Vec<Self>> {
        // Start from the standard manifests, since the DaemonSet's own template is gone.
        let agent_template = standard_agent_template(default_image);
        let container = &agent_template["spec"]["containers"][0];
        let mut target = Self::new(namespace, name, &agent_template, container);

        let recorded_identities = target.load_record(cluster).await?;
        let identities = match (recorded_identities, &overrides.instance) {
            (Some(recorded), _) => recorded,
            (None, Some(instance)) => vec![Identity::from_instance(instance)],
            (None, None) => {
                // Before guessing, make sure that the user has not just named the wrong namespace.
                check_other_namespaces(cluster, name).await?;
                implied_instances(name)?.into_iter().map(Identity::from_instance).collect()
            }
        };

        let mut targets = Vec::new();
        for identity in identities {
            target.identity = identity;
            target.apply(overrides);
            targets.push(target.clone());
        }
        Ok(targets)
    }

    /// Reads the record that an earlier run has stored in the cluster, if there is one. Takes over its template for the
    /// cleanup Pods, and returns the agents' identities if they are valid.
    async fn load_record(&mut self, cluster: &Cluster) -> Result<Option<Vec<Identity>>> {
        let Some(record) = cluster.get(&self.records_path(), &self.record_name()).await? else {
            return Ok(None);
        };
        let Some(identities) = record["metadata"]["annotations"][IDENTITY].as_str() else {
            return Ok(None);
        };

        self.template = record["template"].clone();
        Ok(serde_json::from_str(identities).ok())
    }

    /// Replaces the instance name, node selector, image and pull secrets with those that the user
    /// has given.
    pub(super) fn apply(&mut self, overrides: &Overrides) {
        if let Some(instance) = &overrides.instance {
            self.identity.instance.clone_from(instance);
        }
        if let Some(selector) = &overrides.nodes {
            self.node_selector.clone_from(selector);
        }

        let spec = &mut self.template["spec"];
        if let Some(image) = &overrides.image {
            spec["containers"][0]["image"] = json!(image);
        }
        if !overrides.pull_secrets.is_empty() {
            spec["imagePullSecrets"] = pull_secret_references(&overrides.pull_secrets);
        }
    }

    pub fn instance(&self) -> &str {
        &self.identity.instance
    }

    pub fn image(&self) -> &str {
        text(&self.template["spec"]["containers"][0]["image"])
    }

    /// The object that stores the cleanup Pods' template and the agents' `identities` for a later
    /// run.
    ///
    /// It is a `PodTemplate`, which runs nothing. Unlike a ConfigMap, only administrators may write
    /// it, so that no one else can choose what the next run starts on the nodes.
    pub(super) fn record(&self, identities: &[&Identity]) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "PodTemplate",
            "metadata": {
                "name": self.record_name(),
                "annotations": { IDENTITY: json!(identities).to_string() },
            },
            "template": self.template,
        })
    }

    pub(super) fn record_name(&self) -> String {
        format!("{}-cleanup", self.name)
    }

    /// Returns the API path of the Pod templates in which `uninstall` records its target, so that a later run can
    /// continue after the DaemonSet is gone.
    pub(super) fn records_path(&self) -> String {
        format!("/api/v1/namespaces/{}/podtemplates", self.namespace)
    }

    pub(super) fn pods_path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.namespace)
    }
}

/// Converts the `names` of Secrets into the value of a Pod's `imagePullSecrets`.
pub(super) fn pull_secret_references(names: &[String]) -> Value {
    names.iter().map(|name| json!({ "name": name })).collect()
}

/// Fails if some namespace has a DaemonSet of our agents with this name, because a forgotten
/// `--namespace` must not look like a success.
async fn check_other_namespaces(cluster: &Cluster, name: &str) -> Result<()> {
    let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
    for daemon_set in cluster.list(ALL_DAEMON_SETS, by_name).await? {
        let has_our_liveness_probe =
            agent_container(&daemon_set).and_then(instance_in_liveness_probe).is_some();
        if has_our_liveness_probe {
            return Err(UninstallError::OtherNamespace(namespace_of(&daemon_set).to_owned()));
        }
    }
    Ok(())
}

/// Guesses the agents' instance names from a DaemonSet's name, following the naming of the printed
/// manifests, the kustomize bases and the Helm chart.
fn implied_instances(name: &str) -> Result<Vec<&str>> {
    if name == "kube-vip-ds" || name == "kube-vip" || name.ends_with("-kube-vip") {
        return Ok(vec![SERVICES_INSTANCE, CONTROL_PLANE_INSTANCE]);
    }

    match name.strip_prefix("kube-vip-") {
        Some("services" | "ds-services") => Ok(vec![SERVICES_INSTANCE]),
        Some("ds-control-plane") => Ok(vec![CONTROL_PLANE_INSTANCE]),
        Some(name) if !name.is_empty() && Installation::new(name).is_ok() => Ok(vec![name]),
        _ => Err(UninstallError::UnknownInstance),
    }
}

/// A stand-in for the Pod template of a deleted DaemonSet, with the parts of our standard manifests
/// that [`cleanup_template`] reads.
fn standard_agent_template(image: &str) -> Value {
    json!({
        "metadata": { "annotations": { format!("{APP_ARMOR}/{CONTAINER}"): "unconfined" } },
        "spec": {
            "containers": [{
                "image": image,
                "imagePullPolicy": "IfNotPresent",
                "securityContext": {
                    // A server that does not know this field drops it, and reads the annotation.
                    "appArmorProfile": { "type": "Unconfined" },
                    "capabilities": {
                        "add": ["NET_ADMIN", "NET_RAW", "BPF", "PERFMON"],
                        "drop": ["ALL"],
                    },
                    "readOnlyRootFilesystem": true,
                    "seLinuxOptions": { "level": "s0", "type": "spc_t" },
                },
                "volumeMounts": [
                    { "name": "bpffs", "mountPath": BPFFS },
                    { "name": "run", "mountPath": RUN_DIR },
                ],
            }],
            "volumes": [
                { "name": "bpffs", "hostPath": { "path": BPFFS } },
                { "name": "run", "hostPath": { "path": RUN_DIR, "type": "DirectoryOrCreate" } },
            ],
        },
    })
}

/// Derives the template of the cleanup Pods from the agents' Pod template and their `container` in it. It has the
/// agents' image and privileges, but not their service account and settings, which may be deleted by now.
fn cleanup_template(agent_template: &Value, container: &Value) -> Value {
    let agent_spec = &agent_template["spec"];
    let cleanup = cleanup_container(container);

    let mut volumes: Vec<_> = items(&cleanup["volumeMounts"])
        .filter_map(|mount| named(&agent_spec["volumes"], text(&mount["name"])))
        .collect();
    volumes.dedup();

    let mut template = json!({
        "metadata": { "labels": { "app.kubernetes.io/name": "kube-vip-cleanup" } },
        "spec": {
            "automountServiceAccountToken": false,
            "containers": [cleanup],
            "enableServiceLinks": false,
            "hostNetwork": true,
            "restartPolicy": "Never",
            "tolerations": [{ "operator": "Exists" }],
            "volumes": volumes,
        },
    });
    copy_fields(agent_spec, &mut template["spec"], &["imagePullSecrets", "securityContext"]);

    // The annotation with the AppArmor profile has the container's name in its key.
    let agent_annotations = &agent_template["metadata"]["annotations"];
    if let Some(profile) = agent_annotations.get(format!("{APP_ARMOR}/{CONTAINER}")) {
        template["metadata"]["annotations"][format!("{APP_ARMOR}/{CLEANUP}")] = profile.clone();
    }
    template
}

/// The container of a cleanup Pod. It has the image and privileges of the agent's container, and those of its mounts
/// that hold the agent's state.
fn cleanup_container(agent_container: &Value) -> Value {
    let run_dir_variable = named(&agent_container["env"], "KUBE_VIP_RUN_DIR");
    let run_dir = run_dir_variable.map_or(RUN_DIR, |variable| text(&variable["value"]));

    let mut cleanup = json!({
        "name": CLEANUP,
        "env": Vec::from_iter(run_dir_variable),
        // A full node admits only a Pod that requests nothing.
        "resources": { "requests": { "cpu": "0", "memory": "0" }, "limits": { "memory": "256Mi" } },
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": state_mounts(agent_container, run_dir),
    });
    copy_fields(agent_container, &mut cleanup, &["image", "imagePullPolicy", "securityContext"]);
    cleanup
}

/// The container's mounts that contain the BPF file system or the run directory.
fn state_mounts<'a>(container: &'a Value, run_dir: &str) -> Vec<&'a Value> {
    let mut mounts = Vec::new();
    for mount in items(&container["volumeMounts"]) {
        let path = text(&mount["mountPath"]);
        if Path::new(BPFFS).starts_with(path) || Path::new(run_dir).starts_with(path) {
            mounts.push(mount);
        }
    }
    mounts
}

pub(super) fn copy_fields(from: &Value, to: &mut Value, keys: &[&str]) {
    for key in keys {
        if let Some(value) = from.get(key) {
            to[key] = value.clone();
        }
    }
}

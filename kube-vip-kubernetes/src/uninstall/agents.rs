//! Recognises agents, ours and Go kube-vip's, by their Pods.

use kube::api::ListParams;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::cluster::{Cluster, name_of, named, namespace_of};
use super::{Result, Target, UninstallError};
use crate::inspect::{items, text};
use crate::services::boolean;

pub(super) const CONTAINER: &str = "kube-vip";

pub(super) const SERVICES_INSTANCE: &str = "default";
pub(super) const CONTROL_PLANE_INSTANCE: &str = "control-plane";

/// Agents with the same role share their Leases and their Node annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    ControlPlane,
    Services,
    Installation(String),
}

/// What tells an agent's state from that of others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) instance: String,
    pub(super) role: Role,
}

impl Identity {
    /// The identity of agents with this instance name. Any name but the two standard ones stands
    /// for a named installation.
    pub(super) fn from_instance(instance: &str) -> Self {
        let role = match instance {
            SERVICES_INSTANCE => Role::Services,
            CONTROL_PLANE_INSTANCE => Role::ControlPlane,
            name => Role::Installation(name.to_owned()),
        };
        Self { instance: instance.to_owned(), role }
    }

    /// Derives an agent's identity from its container's settings and liveness probe: its role
    /// (control plane, Services, or a named installation), and the instance name under which it
    /// keeps its state on the node.
    pub(super) fn from_container(container: &Value) -> Self {
        // If `svc_enable` cannot be read, the instance name in the liveness probe tells whether Services are enabled.
        let instance_in_probe = instance_in_liveness_probe(container);
        let serves_services = is_enabled(container, "svc_enable", "services")
            .unwrap_or(instance_in_probe != Some(CONTROL_PLANE_INSTANCE));

        // Choose the role. Each role has a default instance name, from which `from_instance` builds the identity.
        let mut identity = match setting(container, "svc_installation", "installation") {
            Some(name) => Self::from_instance(name),
            None if serves_services => Self::from_instance(SERVICES_INSTANCE),
            None => Self::from_instance(CONTROL_PLANE_INSTANCE),
        };

        // An explicit instance name replaces the role's default one. Its environment variable has two spellings.
        let explicit_instance = instance_in_probe
            .or_else(|| setting(container, "instance_name", "instanceName"))
            .or_else(|| setting(container, "INSTANCE_NAME", "instanceName"));
        if let Some(name) = explicit_instance {
            identity.instance = normalize_instance(name);
        }
        identity
    }
}

/// Normalizes an instance name as the agent does for its file names.
fn normalize_instance(name: &str) -> String {
    const MAX_LENGTH: usize = 32;

    let mut normalized =
        name.to_lowercase().replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    normalized.truncate(MAX_LENGTH);
    normalized
}

/// A Pod that runs an agent, or is about to.
pub(super) struct Agent {
    pub(super) pod: Value,
    pub(super) identity: Identity,
    /// Without our liveness probe, it may be Go kube-vip.
    pub(super) has_our_liveness_probe: bool,
}

impl Agent {
    /// Lists the Pods of Rust and Go kube-vip in all namespaces, including static Pods.
    pub(super) async fn list(cluster: &Cluster) -> Result<Vec<Self>> {
        const PODS: &str = "/api/v1/pods";

        let on_hosts = ListParams::default().fields("spec.hostNetwork=true");
        let pods = match cluster.list(PODS, on_hosts).await {
            // Old API servers reject that field selector.
            Err(UninstallError::Rejected { code: 400, .. }) => {
                cluster.list(PODS, ListParams::default()).await?
            }
            other => other?,
        };
        Ok(pods.into_iter().filter_map(Self::from_pod).collect())
    }

    /// Recognises an unfinished Pod as an agent by its container's name or its liveness probe. Only
    /// the probe proves that it is not Go kube-vip.
    fn from_pod(pod: Value) -> Option<Self> {
        if matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed") {
            return None;
        }

        let container = items(&pod["spec"]["containers"]).find(|container| {
            container["name"] == CONTAINER || instance_in_liveness_probe(container).is_some()
        })?;
        let identity = Identity::from_container(container);
        let has_our_liveness_probe = instance_in_liveness_probe(container).is_some();
        Some(Self { pod, identity, has_our_liveness_probe })
    }

    /// The name of the node that the Pod runs on, or is meant for; empty if unknown.
    pub(super) fn node(&self) -> &str {
        // Until it is scheduled, a DaemonSet's Pod names its node only here.
        const AFFINITY: &str = "/spec/affinity/nodeAffinity/\
            requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms/0/matchFields/0/values/0";

        self.pod.pointer("/spec/nodeName").or(self.pod.pointer(AFFINITY)).map_or("", text)
    }

    /// Whether the Pod is owned by the DaemonSet that is being uninstalled.
    pub(super) fn belongs_to(&self, target: &Target) -> bool {
        let mut owners = items(&self.pod["metadata"]["ownerReferences"]);
        namespace_of(&self.pod) == target.namespace
            && owners.any(|owner| owner["kind"] == "DaemonSet" && owner["name"] == target.name)
    }

    /// Whether this agent is not part of the DaemonSet being uninstalled (the `target`), but keeps its state on the
    /// node under the same instance name. Only agents that certainly run this program count.
    pub(super) fn shares_instance_with(&self, target: &Target) -> bool {
        self.has_our_liveness_probe
            && self.identity.instance == target.instance()
            && !self.belongs_to(target)
    }

    pub(super) fn describe(&self) -> String {
        format!("the Pod {}/{}", namespace_of(&self.pod), name_of(&self.pod))
    }
}

/// The value of `--instance` in the container's liveness probe, if that runs `kube-vip` as in our
/// manifests.
pub(super) fn instance_in_liveness_probe(container: &Value) -> Option<&str> {
    let probe: Vec<_> = items(&container["livenessProbe"]["exec"]["command"]).map(text).collect();
    if !probe.first()?.ends_with("kube-vip") {
        return None;
    }
    probe.into_iter().skip_while(|word| *word != "--instance").nth(1)
}

/// The value of a boolean setting in a container's environment `variable` or command-line `flag`,
/// which is false if unset. `None` if it is invalid, or may come from a ConfigMap or Secret.
pub(super) fn is_enabled(container: &Value, variable: &str, flag: &str) -> Option<bool> {
    if let Some(value) = setting(container, variable, flag) {
        return boolean(value);
    }

    let is_external = match named(&container["env"], variable) {
        Some(entry) => entry.get("valueFrom").is_some(),
        None => container.get("envFrom").is_some(),
    };
    if is_external { None } else { Some(false) }
}

/// The value of a container's environment `variable`, or else of its command-line `flag` (given
/// without dashes).
pub(super) fn setting<'a>(container: &'a Value, variable: &str, flag: &str) -> Option<&'a str> {
    let value = named(&container["env"], variable).map_or("", |entry| text(&entry["value"]));
    if !value.is_empty() {
        return Some(value);
    }

    let flag = format!("--{flag}");
    let mut arguments = items(&container["args"]).map(text);
    while let Some(argument) = arguments.next() {
        if argument == flag {
            return match arguments.next() {
                Some(value) if !value.starts_with('-') => Some(value),
                // A flag without a value is a boolean.
                _ => Some("true"),
            };
        }
        if let Some((name, value)) = argument.split_once('=')
            && name == flag
        {
            return Some(value);
        }
    }
    None
}

//! Generates the DaemonSet manifest.

use serde_json::{Value, json};

use super::pod::{Options, add_apparmor_annotation, pod_spec};
use super::{namespace, object_name};
use crate::settings::Settings;

/// Builds the agents' DaemonSet. With `control_plane_only`, it runs only on control plane nodes, and tolerates their
/// taints.
///
/// # Errors
/// The image name is invalid.
pub fn daemonset(
    settings: &Settings,
    options: &Options,
    control_plane_only: bool,
) -> anyhow::Result<Value> {
    let name = object_name(settings, "kube-vip-ds");
    let labels = json!({
        "app.kubernetes.io/name": name,
        "app.kubernetes.io/version": env!("CARGO_PKG_VERSION"),
    });

    let mut spec = pod_spec(settings, options)?;
    if options.bpf {
        // Keeps a node that is short of memory from evicting an address's owner. A Pod without eBPF keeps the default
        // priority.
        spec["priorityClassName"] = json!("system-node-critical");
    }
    if control_plane_only {
        spec["tolerations"] = tolerations_for_all_taints();
        spec["affinity"] = json!({ "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [node_role_term("master"), node_role_term("control-plane")],
            },
        }});
    }

    let mut pod_metadata = json!({ "labels": labels });
    add_apparmor_annotation(&mut pod_metadata, options);

    Ok(json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": { "labels": labels, "name": name, "namespace": namespace(settings) },
        "spec": {
            "selector": { "matchLabels": { "app.kubernetes.io/name": name } },
            "template": { "metadata": pod_metadata, "spec": spec },
            "updateStrategy": {},
        },
    }))
}

/// The node selector term for the nodes that have this role.
fn node_role_term(role: &str) -> Value {
    let key = format!("node-role.kubernetes.io/{role}");
    json!({ "matchExpressions": [{ "key": key, "operator": "Exists" }] })
}

/// The tolerations that let a Pod run on a node with any `NoSchedule` or `NoExecute` taint.
pub(super) fn tolerations_for_all_taints() -> Value {
    json!(
        ["NoSchedule", "NoExecute"].map(|effect| json!({ "effect": effect, "operator": "Exists" }))
    )
}

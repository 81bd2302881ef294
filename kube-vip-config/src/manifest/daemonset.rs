//! Generates the DaemonSet manifest.

use serde_json::{Value, json};

use super::pod::{Options, annotate, spec};
use super::{namespace, object_name};
use crate::settings::Settings;

/// Builds the DaemonSet. With `taint`, it runs only on control plane nodes and tolerates their taints.
///
/// # Errors
/// The image name is invalid.
pub fn daemonset(settings: &Settings, options: &Options, taint: bool) -> anyhow::Result<Value> {
    let name = object_name(settings, "kube-vip-ds");
    let labels = json!({
        "app.kubernetes.io/name": name,
        "app.kubernetes.io/version": env!("CARGO_PKG_VERSION"),
    });

    let mut spec = spec(settings, options)?;
    if options.bpf {
        // Avoids eviction under node pressure. Static Pods are critical by default.
        spec["priorityClassName"] = json!("system-node-critical");
    }
    if taint {
        spec["tolerations"] = all_taints();
        spec["affinity"] = json!({ "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [has_role("master"), has_role("control-plane")],
            },
        }});
    }

    let mut metadata = json!({ "labels": labels });
    annotate(&mut metadata, options);
    Ok(json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": { "labels": labels, "name": name, "namespace": namespace(settings) },
        "spec": {
            "selector": { "matchLabels": { "app.kubernetes.io/name": name } },
            "template": { "metadata": metadata, "spec": spec },
            "updateStrategy": {},
        },
    }))
}

/// A node selector term.
fn has_role(name: &str) -> Value {
    let key = format!("node-role.kubernetes.io/{name}");
    json!({ "matchExpressions": [{ "key": key, "operator": "Exists" }] })
}

/// The tolerations that let a Pod run on a node with any `NoSchedule` or `NoExecute` taint.
pub(super) fn all_taints() -> Value {
    json!(
        ["NoSchedule", "NoExecute"].map(|effect| json!({ "effect": effect, "operator": "Exists" }))
    )
}

//! A DaemonSet of such Pods.

use serde_json::{Value, json};

use super::namespace;
use super::pod::{Options, annotate, spec};
use crate::settings::Settings;

/// The DaemonSet; with `taint` only on control plane nodes, whatever they are tainted with.
///
/// # Errors
/// The image's name is none.
pub fn daemonset(settings: &Settings, options: &Options, taint: bool) -> anyhow::Result<Value> {
    const NAME: &str = "kube-vip-ds";
    let labels = json!({
        "app.kubernetes.io/name": NAME,
        "app.kubernetes.io/version": env!("CARGO_PKG_VERSION"),
    });
    let mut spec = spec(settings, options)?;
    if options.bpf {
        // A node that is short of something ends others first. Kubelets treat static Pods so by themselves.
        spec["priorityClassName"] = json!("system-node-critical");
    }
    if taint {
        let tolerate = |effect| json!({ "effect": effect, "operator": "Exists" });
        spec["tolerations"] = json!([tolerate("NoSchedule"), tolerate("NoExecute")]);
        let role = |name| {
            let key = format!("node-role.kubernetes.io/{name}");
            json!({ "matchExpressions": [{ "key": key, "operator": "Exists" }] })
        };
        spec["affinity"] = json!({ "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [role("master"), role("control-plane")],
            },
        }});
    }
    let mut metadata = json!({ "labels": labels });
    annotate(&mut metadata, options);
    Ok(json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": { "labels": labels, "name": NAME, "namespace": namespace(settings) },
        "spec": {
            "selector": { "matchLabels": { "app.kubernetes.io/name": NAME } },
            "template": { "metadata": metadata, "spec": spec },
            "updateStrategy": {},
        },
    }))
}

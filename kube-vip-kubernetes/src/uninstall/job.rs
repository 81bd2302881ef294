//! A Job that runs `kube-vip uninstall`, for clusters that are changed only through Git.

use serde_json::{Value, json};

use super::Overrides;
use super::target::references;

const RBAC: &str = "rbac.authorization.k8s.io";

/// The manifests of a Job that runs `kube-vip uninstall` once the DaemonSet is deleted, and of its
/// permissions. The Job may not delete the DaemonSet itself, so that it is harmless beside a
/// reinstallation.
pub fn job(
    namespace: &str,
    daemon_set: &str,
    default_image: &str,
    timeout_seconds: u32,
    overrides: &Overrides,
) -> Vec<Value> {
    let image = overrides.image.as_deref().unwrap_or(default_image);
    let arguments = arguments(namespace, daemon_set, image, timeout_seconds, overrides);

    // The DaemonSet's name is cut so that the result fits in 63 characters.
    let name = format!("{daemon_set:.53}-uninstall");
    let pod = pod_spec(&name, image, &arguments, overrides);

    // The Job has no time to live, because Flux would create it again after each expiry.
    let mut documents = permissions(namespace, &name);
    documents.push(json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": { "name": name, "namespace": namespace },
        "spec": { "backoffLimit": 2, "template": { "spec": pod } },
    }));
    documents
}

/// The command line of the Job's container.
fn arguments(
    namespace: &str,
    daemon_set: &str,
    image: &str,
    timeout_seconds: u32,
    overrides: &Overrides,
) -> Vec<String> {
    let mut arguments = vec![
        "uninstall".to_owned(),
        daemon_set.to_owned(),
        "--wait-for-deletion".to_owned(),
        format!("--namespace={namespace}"),
        format!("--timeout={timeout_seconds}"),
        format!("--image={image}"),
    ];
    if let Some(instance) = &overrides.instance {
        arguments.push(format!("--instance={instance}"));
    }
    if let Some(selector) = &overrides.nodes {
        arguments.push(format!("--nodes={selector}"));
    }
    for secret in &overrides.pull_secrets {
        arguments.push(format!("--image-pull-secret={secret}"));
    }
    arguments
}

/// The spec of the Job's unprivileged Pod.
fn pod_spec(
    service_account: &str,
    image: &str,
    arguments: &[String],
    overrides: &Overrides,
) -> Value {
    json!({
        "containers": [{
            "name": "uninstall",
            "image": image,
            "imagePullPolicy": "IfNotPresent",
            "args": arguments,
            "resources": {
                "requests": { "cpu": "10m", "memory": "32Mi" },
                "limits": { "memory": "1Gi" },
            },
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "capabilities": { "drop": ["ALL"] },
                "readOnlyRootFilesystem": true,
                "runAsNonRoot": true,
                "runAsUser": 65534,
            },
        }],
        "hostNetwork": true,
        "imagePullSecrets": references(&overrides.pull_secrets),
        "nodeSelector": { "kubernetes.io/os": "linux" },
        "restartPolicy": "Never",
        "serviceAccountName": service_account,
        "tolerations": [
            { "key": "node-role.kubernetes.io/control-plane", "operator": "Exists" },
            { "key": "CriticalAddonsOnly", "operator": "Exists" },
        ],
    })
}

/// The Job's ServiceAccount, and its Role and ClusterRole with their bindings.
fn permissions(namespace: &str, name: &str) -> Vec<Value> {
    let local = json!({ "name": name, "namespace": namespace });
    let local_rules = vec![
        rule("", "pods", &["create", "delete"]),
        rule("", "podtemplates", &["get", "create", "update", "patch", "delete"]),
    ];

    let global = json!({ "name": format!("{namespace}-{name}") });
    let global_rules = vec![
        rule("", "nodes", &["list", "patch"]),
        rule("", "pods", &["list"]),
        rule("apps", "daemonsets", &["get", "list"]),
        rule("coordination.k8s.io", "leases", &["list", "delete"]),
    ];

    let version = format!("{RBAC}/v1");
    let mut documents =
        vec![json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": local })];
    for (kind, metadata, rules) in
        [("Role", local, local_rules), ("ClusterRole", global, global_rules)]
    {
        documents.push(
            json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "rules": rules }),
        );
        documents.push(json!({
            "apiVersion": version,
            "kind": format!("{kind}Binding"),
            "metadata": metadata,
            "roleRef": { "apiGroup": RBAC, "kind": kind, "name": metadata["name"] },
            "subjects": [{ "kind": "ServiceAccount", "name": name, "namespace": namespace }],
        }));
    }
    documents
}

fn rule(group: &str, resource: &str, verbs: &[&str]) -> Value {
    json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs })
}

//! A Job that runs `kube-vip uninstall`, for clusters that are changed only through Git.

use serde_json::{Value, json};

use super::Overrides;
use super::target::pull_secret_references;

const RBAC: &str = "rbac.authorization.k8s.io";

/// The manifests of a Job that runs `kube-vip uninstall` once the DaemonSet is deleted, and of its permissions. The Job
/// has no permission to delete the DaemonSet, so it does no harm if kube-vip has been installed again.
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

    // The Job sets no `ttlSecondsAfterFinished`, because Flux would create it again after each expiry.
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
        "imagePullSecrets": pull_secret_references(&overrides.pull_secrets),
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
    let metadata = json!({ "name": name, "namespace": namespace });
    let account = json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata });
    let subject = json!({ "kind": "ServiceAccount", "name": name, "namespace": namespace });

    let namespace_rules = [
        rule("", "pods", &["create", "delete"]),
        rule("", "podtemplates", &["get", "create", "update", "patch", "delete"]),
    ];
    let cluster_metadata = json!({ "name": format!("{namespace}-{name}") });
    let cluster_rules = [
        rule("", "nodes", &["list", "patch"]),
        rule("", "pods", &["list"]),
        rule("apps", "daemonsets", &["get", "list"]),
        rule("coordination.k8s.io", "leases", &["list", "delete"]),
    ];

    let mut documents = vec![account];
    documents.extend(role_with_binding("Role", &metadata, &namespace_rules, &subject));
    documents.extend(role_with_binding("ClusterRole", &cluster_metadata, &cluster_rules, &subject));
    documents
}

/// A Role or ClusterRole with these `rules`, followed by the binding that grants it to `subject`.
fn role_with_binding(kind: &str, metadata: &Value, rules: &[Value], subject: &Value) -> [Value; 2] {
    let version = format!("{RBAC}/v1");
    let role = json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "rules": rules });
    let binding = json!({
        "apiVersion": version,
        "kind": format!("{kind}Binding"),
        "metadata": metadata,
        "roleRef": { "apiGroup": RBAC, "kind": kind, "name": metadata["name"] },
        "subjects": [subject],
    });
    [role, binding]
}

fn rule(group: &str, resource: &str, verbs: &[&str]) -> Value {
    json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs })
}

//! Generates the RBAC manifests.

use serde_json::{Value, json};

use super::namespace;
use super::permissions::{self, rule};
use crate::settings::Settings;

const API: &str = "rbac.authorization.k8s.io";

/// The scope and features of the generated RBAC objects.
#[derive(Clone, Debug, Default)]
pub struct Rbac {
    /// A Role, for one namespace, instead of a ClusterRole.
    pub role: bool,
    /// A RoleBinding, for one namespace, instead of a ClusterRoleBinding.
    pub role_binding: bool,
    pub features: Vec<Feature>,
    /// Grant the permissions that Go kube-vip needs.
    pub of_old: bool,
}

/// An optional feature that needs additional RBAC permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Feature {
    /// Write events about Services and virtual IPs
    Events,
    /// Allocate Service IPs from pools
    Pools,
    /// Read Pods, for Services with kube-vip.io/egress
    Egress,
    /// Read the Raft shared secret from a Kubernetes Secret
    Raft,
}

/// Builds the service account, its role and binding, and additional Roles for Leases and Secrets.
pub fn rbac(settings: &Settings, rbac: &Rbac) -> Vec<Value> {
    let mut features = rbac.features.clone();
    let reads_secret = super::is_raft(settings) && !settings.text("vip_secretname").is_empty();
    let reads_metallb = settings.is_on("metallb_enable");
    for (feature, is_implied) in [
        (Feature::Pools, settings.allocates()),
        (Feature::Raft, reads_secret),
        (Feature::Events, reads_metallb),
        // For its Pods.
        (Feature::Egress, reads_metallb),
    ] {
        features.extend(Some(feature).filter(|it| is_implied && !rbac.features.contains(it)));
    }
    let rbac = &Rbac { features, ..*rbac };
    let namespace = namespace(settings);
    let account = json!({
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": { "name": "kube-vip", "namespace": namespace },
    });
    let (kind, name) =
        if rbac.role { ("Role", "kube-vip") } else { ("ClusterRole", "system:kube-vip-role") };
    let api = format!("{API}/v1");
    let mut rules = if rbac.of_old {
        permissions::go_kube_vip_rules(rbac.role)
    } else {
        permissions::rules(settings, rbac.role)
    };
    rules.extend(permissions::of_features(settings, &rbac.features));
    let mut role = json!({
        "apiVersion": api,
        "kind": kind,
        "metadata": { "name": name },
        "rules": rules,
    });
    let mut subject = json!({ "kind": "ServiceAccount", "name": "kube-vip" });
    let mut binding = json!({
        "apiVersion": api,
        "roleRef": { "apiGroup": API, "kind": kind, "name": name },
    });
    if rbac.role {
        role["metadata"]["namespace"] = json!(namespace);
    }
    // A Role cannot be bound for the whole cluster.
    if rbac.role || rbac.role_binding {
        binding["kind"] = json!("RoleBinding");
        binding["metadata"] = json!({ "name": "kube-vip", "namespace": namespace });
    } else {
        binding["kind"] = json!("ClusterRoleBinding");
        binding["metadata"] = json!({ "name": "system:kube-vip-binding" });
        subject["namespace"] = json!(namespace);
    }
    binding["subjects"] = json!([subject]);
    let mut documents = vec![account, role, binding];
    if !rbac.role && !rbac.of_old {
        for (place, rules) in permissions::leases(settings, &rbac.features) {
            documents.extend(granted(settings, "kube-vip-leases", &place, &rules));
        }
    }
    if rbac.features.contains(&Feature::Raft) {
        let name = Some(settings.text("vip_secretname")).filter(|name| !name.is_empty());
        documents.extend(secret(settings, "kube-vip-secret", name.unwrap_or("kube-vip"), &["get"]));
    }
    if let name = settings.text("bgp_secretname")
        && !name.is_empty()
    {
        documents.extend(secret(settings, "kube-vip-routers", name, &["list", "watch"]));
    }
    if reads_metallb {
        let passwords = [rule(&[""], &["secrets"], &["list", "watch"])];
        documents.extend(granted(
            settings,
            "kube-vip-metallb",
            settings.text("metallb_namespace"),
            &passwords,
        ));
    }
    if settings.is_on("vip_wireguard") {
        let name = format!("{}/{}", settings.text("cp_namespace"), crate::wireguard::SECRET);
        documents.extend(secret(settings, "kube-vip-wireguard", &name, &["get"]));
    }
    documents
}

/// A Role to read one Secret, which `text` names as `NAME` or `NAMESPACE/NAME`.
fn secret(settings: &Settings, role: &str, text: &str, verbs: &[&str]) -> [Value; 2] {
    let (place, secret) = text.split_once('/').unwrap_or((namespace(settings), text));
    let mut read = rule(&[""], &["secrets"], verbs);
    read["resourceNames"] = json!([secret]);
    granted(settings, role, place, &[read])
}

/// Builds a Role in namespace `place` and binds it to the service account.
fn granted(settings: &Settings, name: &str, place: &str, rules: &[Value]) -> [Value; 2] {
    let api = format!("{API}/v1");
    let metadata = json!({ "name": name, "namespace": place });
    let role = json!({ "apiVersion": api, "kind": "Role", "metadata": metadata, "rules": rules });
    let account = json!({
        "kind": "ServiceAccount",
        "name": "kube-vip",
        "namespace": namespace(settings),
    });
    let binding = json!({
        "apiVersion": api,
        "kind": "RoleBinding",
        "metadata": metadata,
        "roleRef": { "apiGroup": API, "kind": "Role", "name": name },
        "subjects": [account],
    });
    [role, binding]
}

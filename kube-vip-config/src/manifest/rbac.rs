//! Generates the RBAC manifests.

use serde_json::{Value, json};

use super::permissions::{self, CORE_API, PermissionSet, rule};
use super::{namespace, object_name};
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
    account_with_roles(&object_name(settings, "kube-vip"), settings, rbac, PermissionSet::Usual)
}

/// Builds the service account `name`, and its roles and bindings, which are named after it.
///
/// `rbac` can ask for the permissions of Go kube-vip (`of_old`), and for a Role instead of a ClusterRole (`role`).
pub(super) fn account_with_roles(
    name: &str,
    settings: &Settings,
    rbac: &Rbac,
    permission_set: PermissionSet<'_>,
) -> Vec<Value> {
    let account = Account { name, namespace: namespace(settings) };
    let features = with_implied_features(settings, &rbac.features);

    let is_for_go_kube_vip = rbac.of_old;
    let is_namespaced = rbac.role;
    let mut rules = if is_for_go_kube_vip {
        permissions::go_kube_vip_rules(is_namespaced)
    } else {
        permissions::main_role_rules(settings, is_namespaced, permission_set)
    };
    rules.extend(permissions::feature_rules(settings, &features));

    let mut documents = vec![account.object()];
    documents.extend(account.main_role(rbac, &rules));
    // A namespaced role and Go kube-vip's role include the rules for Leases. Otherwise those get Roles of their own.
    if !is_namespaced && !is_for_go_kube_vip {
        let lease_rules =
            permissions::lease_rules_by_namespace(settings, &features, permission_set);
        for (namespace, rules) in lease_rules {
            documents.extend(account.extra_role("leases", &namespace, &rules));
        }
    }
    documents.extend(secret_roles(&account, settings, &features));
    documents
}

/// Returns the `requested` RBAC features, plus those that the settings need anyway.
fn with_implied_features(settings: &Settings, requested: &[Feature]) -> Vec<Feature> {
    let reads_secret = super::is_raft(settings) && !settings.text("vip_secretname").is_empty();
    let reads_metallb = settings.is_on("metallb_enable");
    let allocates_service_addresses = settings.allocates();

    let mut features = requested.to_vec();
    for (feature, is_implied) in [
        (Feature::Pools, allocates_service_addresses),
        (Feature::Raft, reads_secret),
        // Events report the fields of MetalLB's objects that kube-vip cannot honour.
        (Feature::Events, reads_metallb),
        // This feature allows watching Pods, which is needed for MetalLB's Pods too.
        (Feature::Egress, reads_metallb),
    ] {
        if is_implied && !features.contains(&feature) {
            features.push(feature);
        }
    }
    features
}

/// A Role with its binding for each use of Secrets: Raft, BGP peers, MetalLB's passwords and WireGuard.
fn secret_roles(account: &Account<'_>, settings: &Settings, features: &[Feature]) -> Vec<Value> {
    let mut documents = Vec::new();
    if features.contains(&Feature::Raft) {
        let name = match settings.text("vip_secretname") {
            "" => "kube-vip",
            name => name,
        };
        documents.extend(account.secret_role("secret", name, &["get"]));
    }

    let bgp_secret = settings.text("bgp_secretname");
    if !bgp_secret.is_empty() {
        documents.extend(account.secret_role("routers", bgp_secret, &["list", "watch"]));
    }

    if settings.is_on("metallb_enable") {
        let read_secrets = [rule(CORE_API, &["secrets"], &["list", "watch"])];
        documents.extend(account.extra_role(
            "metallb",
            settings.text("metallb_namespace"),
            &read_secrets,
        ));
    }

    if settings.is_on("vip_wireguard") {
        let name = format!("{}/{}", settings.text("cp_namespace"), crate::wireguard::SECRET);
        documents.extend(account.secret_role("wireguard", &name, &["get"]));
    }
    documents
}

/// The agents' service account. Each of its roles comes with a binding.
struct Account<'a> {
    name: &'a str,
    namespace: &'a str,
}

impl Account<'_> {
    fn object(&self) -> Value {
        json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": self.metadata() })
    }

    fn metadata(&self) -> Value {
        json!({ "name": self.name, "namespace": self.namespace })
    }

    fn subject(&self) -> Value {
        json!({ "kind": "ServiceAccount", "name": self.name, "namespace": self.namespace })
    }

    /// Builds the account's main role and its binding. Both are cluster-wide, unless `rbac` asks for a namespaced Role
    /// or only for a RoleBinding.
    fn main_role(&self, rbac: &Rbac, rules: &[Value]) -> [Value; 2] {
        let is_namespaced = rbac.role;
        let role = if is_namespaced {
            role_object("Role", &self.metadata(), rules)
        } else {
            let metadata = json!({ "name": format!("system:{}-role", self.name) });
            role_object("ClusterRole", &metadata, rules)
        };

        // A Role cannot be bound for the whole cluster.
        let binding = if is_namespaced || rbac.role_binding {
            let subject = json!({ "kind": "ServiceAccount", "name": self.name });
            binding_object("RoleBinding", &self.metadata(), &role, &subject)
        } else {
            let metadata = json!({ "name": format!("system:{}-binding", self.name) });
            binding_object("ClusterRoleBinding", &metadata, &role, &self.subject())
        };
        [role, binding]
    }

    /// Builds a Role named `ACCOUNT-SUFFIX` in `namespace`, and the RoleBinding that grants it to this account.
    fn extra_role(&self, suffix: &str, namespace: &str, rules: &[Value]) -> [Value; 2] {
        let metadata = json!({ "name": format!("{}-{suffix}", self.name), "namespace": namespace });
        let role = role_object("Role", &metadata, rules);
        let binding = binding_object("RoleBinding", &metadata, &role, &self.subject());
        [role, binding]
    }

    /// Builds a Role named `ACCOUNT-SUFFIX` that allows `verbs` on one Secret, and its RoleBinding. `secret` is
    /// `NAMESPACE/NAME`, or a `NAME` in the account's namespace.
    fn secret_role(&self, suffix: &str, secret: &str, verbs: &[&str]) -> [Value; 2] {
        let (namespace, name) = secret.split_once('/').unwrap_or((self.namespace, secret));
        let mut read = rule(CORE_API, &["secrets"], verbs);
        read["resourceNames"] = json!([name]);
        self.extra_role(suffix, namespace, &[read])
    }
}

fn role_object(kind: &str, metadata: &Value, rules: &[Value]) -> Value {
    json!({ "apiVersion": format!("{API}/v1"), "kind": kind, "metadata": metadata, "rules": rules })
}

fn binding_object(kind: &str, metadata: &Value, role: &Value, subject: &Value) -> Value {
    json!({
        "apiVersion": format!("{API}/v1"),
        "kind": kind,
        "metadata": metadata,
        "roleRef": { "apiGroup": API, "kind": role["kind"], "name": role["metadata"]["name"] },
        "subjects": [subject],
    })
}

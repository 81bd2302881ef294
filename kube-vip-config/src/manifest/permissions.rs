//! Least-privilege RBAC rules for the agent. A test compares them with the requests that an API server receives.

use std::collections::BTreeMap;

use kube_vip_types::pools::METALLB_RESOURCES;
use kube_vip_types::store::{DHCP_STORE, EGRESS_STORE, POOLS_STORE, REGISTRY, SERVICE_STORES};
use serde_json::{Value, json};

use super::rbac::Feature;
use super::{is_raft, namespace};
use crate::settings::{Settings, Takeover};

/// The Lease that the unnamed installation's allocator shares with kube-vip-cloud-provider.
const POOLS_LEASE: &str = "kube-system/kube-vip-cloud-controller";

/// With any of these, Services have Leases of their own, whose names no role can list.
pub(super) const PER_SERVICE_LEASES: [&str; 4] =
    ["svc_election", "per_service_election_on_demand", "metallb_enable", "vip_wireguard"];

/// Whether roles include what agents can do without.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PermissionSet<'a> {
    Usual,
    /// No Pods. Each of the `pools` may have a Lease, for its node rules.
    Narrow {
        pools: &'a [&'a str],
    },
}

/// The agent's functions that need RBAC permissions. Without `cp_enable` or `svc_enable`, both uses are assumed.
struct Requirements {
    services: bool,
    /// The agent discovers peers from Nodes, and annotates its own.
    discovers_peers: bool,
    labels_node: bool,
    /// The agent looks for the Pods of other load balancers at every start.
    looks_for_pods: bool,
    /// The agent reads its drain state and BGP peers from its Node.
    announces_routes: bool,
    /// Services have Leases of their own, in their namespaces.
    has_per_service_leases: bool,
}

impl Requirements {
    /// Works out from the settings which of the agent's activities need RBAC permissions.
    fn of(settings: &Settings) -> Self {
        let is_on = |name| settings.is_on(name);
        // If the settings enable neither the control plane's VIP nor Services, the roles must allow both.
        let is_use_unknown = !is_on("cp_enable") && !is_on("svc_enable");
        Self {
            services: is_use_unknown || is_on("svc_enable"),
            discovers_peers: is_use_unknown
                || is_on("svc_enable")
                || is_on("lb_enable")
                || is_on("vip_wireguard")
                || is_raft(settings),
            announces_routes: is_on("bgp_enable") || is_on("vip_routingtable"),
            looks_for_pods: is_use_unknown || settings.takeover() != Takeover::Implied,
            labels_node: is_use_unknown || is_on("enable_node_labeling"),
            has_per_service_leases: is_use_unknown
                || (is_on("svc_enable") && PER_SERVICE_LEASES.into_iter().any(is_on)),
        }
    }
}

/// The RBAC rules of the agent's main role: for Services, cluster-wide resources and Leases. With `is_namespaced`, they
/// are for a Role, and omit cluster-scoped resources.
pub(super) fn rules(
    settings: &Settings,
    is_namespaced: bool,
    permission_set: PermissionSet<'_>,
) -> Vec<Value> {
    let needs = Requirements::of(settings);
    let mut rules = Vec::new();
    if needs.services {
        rules.extend([
            rule(&[""], &["services"], &["get", "list", "watch"]),
            rule(&[""], &["services/status"], &["update"]),
            rule(&["discovery.k8s.io"], &["endpointslices"], &["list", "watch"]),
        ]);
    }

    if !is_namespaced {
        rules.extend(cluster_rules(settings, &needs, permission_set));
    }

    if needs.has_per_service_leases || is_namespaced {
        rules.push(rule(LEASES, &["leases"], &["get", "list", "watch", "create", "update"]));
    } else if needs.services {
        // Other agents, with `svc_election`, may still hold a Service's own Lease, so those must be readable. The API
        // server gives the priority of leader election only to `get` requests.
        rules.push(rule(LEASES, &["leases"], &["get", "list"]));
    }
    rules
}

/// The rules that only a ClusterRole can grant.
fn cluster_rules(
    settings: &Settings,
    needs: &Requirements,
    permission_set: PermissionSet<'_>,
) -> Vec<Value> {
    let mut rules = Vec::new();
    if needs.discovers_peers || needs.labels_node || needs.announces_routes {
        let mut verbs = vec!["list"];
        if needs.discovers_peers || needs.labels_node {
            verbs.push("patch");
        }
        if needs.discovers_peers || needs.announces_routes {
            verbs.push("watch");
        }
        rules.push(rule(&[""], &["nodes"], &verbs));
    }

    if needs.services {
        rules.push(rule(&[""], &["namespaces"], &["list", "watch"]));
        rules.push(rule(&["networking.k8s.io"], &["servicecidrs"], &["list", "watch"]));
        if needs.looks_for_pods && permission_set == PermissionSet::Usual {
            rules.push(rule(&[""], &["pods"], &["list"]));
        }
    }

    let may_serve_control_plane = settings.is_on("cp_enable") || !settings.is_on("svc_enable");
    if settings.is_on("vip_wireguard") && may_serve_control_plane {
        let mut api_servers = rule(&["discovery.k8s.io"], &["endpointslices"], &["get"]);
        api_servers["resourceNames"] = json!(["kubernetes"]);
        rules.push(api_servers);
    }
    rules
}

/// The additional RBAC rules for optional features, and for reading MetalLB's resources.
pub(super) fn of_features(settings: &Settings, features: &[Feature]) -> Vec<Value> {
    let mut rules = Vec::new();
    for feature in features {
        match feature {
            Feature::Events => {
                rules.push(rule(&["events.k8s.io"], &["events"], &["create", "patch"]));
            }
            Feature::Egress => rules.push(rule(&[""], &["pods"], &["list", "watch"])),
            Feature::Pools => {
                let mut read = rule(&[""], &["configmaps"], &["list", "watch"]);
                read["resourceNames"] = json!([settings.text("KUBEVIP_CONFIG_MAP")]);
                rules.extend([read, rule(&[""], &["services"], &["patch"])]);
            }
            // Granted by a separate Role.
            Feature::Raft => {}
        }
    }

    if settings.is_on("metallb_enable") {
        // These rules are not in a Role in MetalLB's namespace. That would be deleted with the namespace, and the
        // agents could then not notice that MetalLB's speakers have gone.
        let mut crds = rule(&["apiextensions.k8s.io"], &["customresourcedefinitions"], &["list"]);
        crds["resourceNames"] =
            json!(METALLB_RESOURCES.map(|resource| format!("{resource}.metallb.io")));
        rules.extend([
            rule(&["metallb.io"], &METALLB_RESOURCES, &["list", "watch"]),
            rule(&["metallb.io"], &["ipaddresspools/status"], &["patch"]),
            crds,
        ]);
    }
    rules
}

const LEASES: &[&str] = &["coordination.k8s.io"];

/// Rules by namespace that allow updating only the named Leases. Write access to all Leases would include those of
/// controllers and nodes.
pub(super) fn leases(
    settings: &Settings,
    features: &[Feature],
    permission_set: PermissionSet<'_>,
) -> BTreeMap<String, Vec<Value>> {
    // The main role then allows all Leases already.
    if Requirements::of(settings).has_per_service_leases {
        return BTreeMap::new();
    }

    let leases = lease_names(settings, features, permission_set);
    let mut by_namespace: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for lease in &leases {
        let (namespace, name) = lease.split_once('/').unwrap_or((namespace(settings), lease));
        by_namespace.entry(namespace).or_default().push(name);
    }

    let mut rules = BTreeMap::new();
    for (namespace, names) in by_namespace {
        // RBAC cannot limit `create` by name.
        let read = rule(LEASES, &["leases"], &["get", "list", "watch", "create"]);
        let mut update = rule(LEASES, &["leases"], &["update"]);
        update["resourceNames"] = json!(names);
        rules.insert(namespace.to_owned(), vec![read, update]);
    }
    rules
}

/// The Leases that agents write with these settings, as `NAME` or `NAMESPACE/NAME`. Some serve for leader election, and
/// the "stores" hold state that the agents share.
fn lease_names(
    settings: &Settings,
    features: &[Feature],
    permission_set: PermissionSet<'_>,
) -> Vec<String> {
    let installation = settings.installation();
    let is_unnamed = installation.name().is_none();
    let has_services = settings.is_on("svc_enable");

    let mut names = Vec::new();
    if settings.is_on("cp_enable") && !is_raft(settings) {
        names.push(settings.text("vip_leasename").to_owned());
    }

    if has_services {
        names.extend(service_leases(settings.text("svc_leasename"), settings, permission_set));
        if is_unnamed {
            names.extend(service_leases(&installation.services_lease(), settings, permission_set));
        }
        names.push(installation.store(REGISTRY));
        names.extend(SERVICE_STORES.iter().map(|(store, _)| installation.store(store)));
    }

    if has_services || (settings.is_on("vip_ddns") && !is_raft(settings)) {
        names.push(installation.store(DHCP_STORE));
    }
    if features.contains(&Feature::Egress) {
        names.push(installation.store(EGRESS_STORE));
    }

    if features.contains(&Feature::Pools) {
        if is_unnamed {
            names.push(POOLS_LEASE.to_owned());
        }
        names.push(format!("kube-system/{}", installation.allocator_lease()));
        names.push(installation.store(POOLS_STORE));
    }
    names
}

/// The names of the Leases that elect the owners of Service VIPs: `first`, the numbered ones if `svc_leases` asks for
/// several, and for narrow roles one per address pool.
fn service_leases(
    first: &str,
    settings: &Settings,
    permission_set: PermissionSet<'_>,
) -> Vec<String> {
    let count: u32 = settings.number("svc_leases");

    let mut names = vec![first.to_owned()];
    names.extend((2..=count).map(|index| format!("{first}-{index}-of-{count}")));
    if let PermissionSet::Narrow { pools } = permission_set {
        names.extend(pools.iter().map(|pool| format!("{first}-pool-{pool}")));
    }
    names
}

pub(super) fn rule(groups: &[&str], resources: &[&str], verbs: &[&str]) -> Value {
    json!({ "apiGroups": groups, "resources": resources, "verbs": verbs })
}

/// Go kube-vip's RBAC rules, most of which this agent does not need.
pub(super) fn go_kube_vip_rules(is_namespaced: bool) -> Vec<Value> {
    let change = ["list", "get", "watch", "update"];
    let mut rules = vec![
        rule(&[""], &["services/status"], &["update"]),
        rule(&[""], &["services", "endpoints"], &change),
        rule(&[""], &["nodes"], &["list", "get", "watch", "update", "patch"]),
        rule(LEASES, &["leases"], &["list", "get", "watch", "update", "create"]),
        rule(&["discovery.k8s.io"], &["endpointslices"], &change),
        rule(&[""], &["pods"], &["list"]),
    ];
    if !is_namespaced {
        // `ServiceCIDR` objects are cluster-scoped.
        rules.push(rule(&["networking.k8s.io"], &["servicecidrs"], &["list", "get", "watch"]));
    }
    rules
}

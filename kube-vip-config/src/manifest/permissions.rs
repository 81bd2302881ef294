//! Least-privilege RBAC rules for the agent. A test compares them with the requests that an API server receives.

use std::collections::BTreeMap;

use kube_vip_types::pools::METALLB_RESOURCES;
use kube_vip_types::store::{DHCP_STORE, EGRESS_STORE, POOLS_STORE, REGISTRY, SERVICE_STORES};
use serde_json::{Value, json};

use super::rbac::Feature;
use super::{is_raft, namespace};
use crate::settings::{Settings, Takeover};

/// The `apiGroups` of a rule for core resources, such as Services, Nodes and Pods.
pub(super) const CORE_API: &[&str] = &[""];
/// The `apiGroups` of a rule for Leases.
const COORDINATION_API: &[&str] = &["coordination.k8s.io"];

/// The Lease that the unnamed installation's allocator shares with kube-vip-cloud-provider.
const CLOUD_PROVIDER_LEASE: &str = "kube-system/kube-vip-cloud-controller";

/// With any of these, Services have Leases of their own, whose names no role can list.
pub(super) const PER_SERVICE_LEASE_SETTINGS: [&str; 4] =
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
    serves_services: bool,
    /// The agent discovers peers from Nodes, and annotates its own.
    discovers_peers: bool,
    labels_node: bool,
    /// The agent looks for the Pods of other load balancers at every start.
    looks_for_other_balancers: bool,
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

        let discovers_peers = is_on("svc_enable")
            || is_on("lb_enable")
            || is_on("vip_wireguard")
            || is_raft(settings);
        // An agent lists Pods at every start to find other load balancers. It skips that if it may be replacing Go
        // kube-vip, because it may then have only Go kube-vip's permissions.
        let may_replace_go_kube_vip = settings.takeover() == Takeover::Implied;
        let looks_for_other_balancers = !may_replace_go_kube_vip;
        let has_per_service_leases =
            is_on("svc_enable") && PER_SERVICE_LEASE_SETTINGS.into_iter().any(is_on);

        Self {
            serves_services: is_use_unknown || is_on("svc_enable"),
            discovers_peers: is_use_unknown || discovers_peers,
            // For an unknown use, `discovers_peers` already grants all that this needs.
            announces_routes: is_on("bgp_enable") || is_on("vip_routingtable"),
            looks_for_other_balancers: is_use_unknown || looks_for_other_balancers,
            labels_node: is_use_unknown || is_on("enable_node_labeling"),
            has_per_service_leases: is_use_unknown || has_per_service_leases,
        }
    }
}

/// The RBAC rules of the agent's main role: for Services, cluster-wide resources and Leases. With `is_namespaced`, they
/// are for a Role, and omit cluster-scoped resources.
pub(super) fn main_role_rules(
    settings: &Settings,
    is_namespaced: bool,
    permission_set: PermissionSet<'_>,
) -> Vec<Value> {
    let needs = Requirements::of(settings);
    let mut rules = Vec::new();
    if needs.serves_services {
        rules.extend([
            rule(CORE_API, &["services"], &["get", "list", "watch"]),
            rule(CORE_API, &["services/status"], &["update"]),
            rule(&["discovery.k8s.io"], &["endpointslices"], &["list", "watch"]),
        ]);
    }

    if !is_namespaced {
        rules.extend(cluster_rules(settings, &needs, permission_set));
    }

    if needs.has_per_service_leases || is_namespaced {
        rules.push(rule(
            COORDINATION_API,
            &["leases"],
            &["get", "list", "watch", "create", "update"],
        ));
    } else if needs.serves_services {
        // Other agents may run with `svc_election` and hold a Lease for each Service, so all Leases must be readable.
        // `list` is not enough: the API server gives its high priority for leader election only to `get` requests.
        rules.push(rule(COORDINATION_API, &["leases"], &["get", "list"]));
    }
    rules
}

/// The RBAC rules that only a ClusterRole can grant: for Nodes, Namespaces, Service CIDRs, the Pods of all namespaces,
/// and the API servers' endpoints. Each is included only if the agent `needs` it.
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
        rules.push(rule(CORE_API, &["nodes"], &verbs));
    }

    if needs.serves_services {
        rules.push(rule(CORE_API, &["namespaces"], &["list", "watch"]));
        rules.push(rule(&["networking.k8s.io"], &["servicecidrs"], &["list", "watch"]));
        // The narrow set leaves out what agents can do without, such as listing all Pods.
        if needs.looks_for_other_balancers && permission_set == PermissionSet::Usual {
            rules.push(rule(CORE_API, &["pods"], &["list"]));
        }
    }

    // With neither setting on, the agent's use is unknown, so the role must allow both.
    let may_serve_control_plane = settings.is_on("cp_enable") || !settings.is_on("svc_enable");
    if settings.is_on("vip_wireguard") && may_serve_control_plane {
        // The EndpointSlice `kubernetes` lists the API servers.
        let mut api_servers = rule(&["discovery.k8s.io"], &["endpointslices"], &["get"]);
        api_servers["resourceNames"] = json!(["kubernetes"]);
        rules.push(api_servers);
    }
    rules
}

/// The additional RBAC rules for optional features, and for MetalLB's resources if the agent reads those.
pub(super) fn feature_rules(settings: &Settings, features: &[Feature]) -> Vec<Value> {
    let mut rules = Vec::new();
    for feature in features {
        match feature {
            Feature::Events => {
                rules.push(rule(&["events.k8s.io"], &["events"], &["create", "patch"]));
            }
            Feature::Egress => rules.push(rule(CORE_API, &["pods"], &["list", "watch"])),
            Feature::Pools => {
                let mut read_pools = rule(CORE_API, &["configmaps"], &["list", "watch"]);
                read_pools["resourceNames"] = json!([settings.text("KUBEVIP_CONFIG_MAP")]);
                rules.extend([read_pools, rule(CORE_API, &["services"], &["patch"])]);
            }
            // A separate Role lets the agent read Raft's Secret.
            Feature::Raft => {}
        }
    }

    if settings.is_on("metallb_enable") {
        // A Role in MetalLB's namespace would not do. It would be deleted with that namespace, and the agents could
        // then not notice that MetalLB's speakers have gone.
        rules.extend(metallb_rules());
    }
    rules
}

/// The RBAC rules for reading MetalLB's resources and their definitions, and for writing the status of its pools.
fn metallb_rules() -> [Value; 3] {
    let mut list_crds = rule(&["apiextensions.k8s.io"], &["customresourcedefinitions"], &["list"]);
    list_crds["resourceNames"] =
        json!(METALLB_RESOURCES.map(|resource| format!("{resource}.metallb.io")));
    [
        rule(&["metallb.io"], &METALLB_RESOURCES, &["list", "watch"]),
        rule(&["metallb.io"], &["ipaddresspools/status"], &["patch"]),
        list_crds,
    ]
}

/// The RBAC rules for the agents' Leases, by namespace. They allow updating only the Leases that kube-vip uses, because
/// write access to all would include those of controllers and nodes.
pub(super) fn lease_rules_by_namespace(
    settings: &Settings,
    features: &[Feature],
    permission_set: PermissionSet<'_>,
) -> BTreeMap<String, Vec<Value>> {
    // If Services have Leases of their own, the agent's main role allows all Leases already.
    if Requirements::of(settings).has_per_service_leases {
        return BTreeMap::new();
    }

    let default_namespace = namespace(settings);
    let leases = lease_names(settings, features, permission_set);
    let mut names_by_namespace: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for lease in &leases {
        let (namespace, name) = lease.split_once('/').unwrap_or((default_namespace, lease));
        names_by_namespace.entry(namespace).or_default().push(name);
    }

    let mut rules = BTreeMap::new();
    for (namespace, names) in names_by_namespace {
        // RBAC cannot limit `create` by name.
        let read_and_create =
            rule(COORDINATION_API, &["leases"], &["get", "list", "watch", "create"]);
        let mut update = rule(COORDINATION_API, &["leases"], &["update"]);
        update["resourceNames"] = json!(names);
        rules.insert(namespace.to_owned(), vec![read_and_create, update]);
    }
    rules
}

/// The Leases that agents write with these settings, as `NAME` or `NAMESPACE/NAME`. Some serve for leader election. The
/// others are stores, in which the agents keep shared records.
fn lease_names(
    settings: &Settings,
    features: &[Feature],
    permission_set: PermissionSet<'_>,
) -> Vec<String> {
    let installation = settings.installation();
    let has_services = settings.is_on("svc_enable");

    let mut names = Vec::new();
    if settings.is_on("cp_enable") && !is_raft(settings) {
        names.push(settings.text("vip_leasename").to_owned());
    }
    if has_services {
        names.extend(service_lease_names(settings, permission_set));
    }

    let stores_dhcp_leases = has_services || (settings.is_on("vip_ddns") && !is_raft(settings));
    if stores_dhcp_leases {
        names.push(installation.store(DHCP_STORE));
    }
    if features.contains(&Feature::Egress) {
        names.push(installation.store(EGRESS_STORE));
    }

    if features.contains(&Feature::Pools) {
        // Without `svc_installation`, the address allocator shares its election with kube-vip-cloud-provider.
        if installation.name().is_none() {
            names.push(CLOUD_PROVIDER_LEASE.to_owned());
        }
        names.push(format!("kube-system/{}", installation.allocator_lease()));
        names.push(installation.store(POOLS_STORE));
    }
    names
}

/// The Leases that every agent for Services may write: those that elect the owners of VIPs, the registry of addresses,
/// and the other stores of shared records.
fn service_lease_names(settings: &Settings, permission_set: PermissionSet<'_>) -> Vec<String> {
    let installation = settings.installation();

    let mut names = election_lease_names(settings.text("svc_leasename"), settings, permission_set);
    // An installation without a name moves to a Lease of its own while another load balancer holds the usual one. A
    // named installation has its own Lease as the default of `svc_leasename`.
    if installation.name().is_none() {
        names.extend(election_lease_names(
            &installation.services_lease(),
            settings,
            permission_set,
        ));
    }

    names.push(installation.store(REGISTRY));
    names.extend(SERVICE_STORES.iter().map(|(store, _)| installation.store(store)));
    names
}

/// The names of the Leases that elect the owners of Service VIPs: `main_lease`, the numbered ones if `svc_leases` asks
/// for several, and one per address pool if the roles are to be narrow.
fn election_lease_names(
    main_lease: &str,
    settings: &Settings,
    permission_set: PermissionSet<'_>,
) -> Vec<String> {
    let count: u32 = settings.number("svc_leases");

    let mut names = vec![main_lease.to_owned()];
    names.extend((2..=count).map(|index| format!("{main_lease}-{index}-of-{count}")));
    if let PermissionSet::Narrow { pools } = permission_set {
        names.extend(pools.iter().map(|pool| format!("{main_lease}-pool-{pool}")));
    }
    names
}

pub(super) fn rule(groups: &[&str], resources: &[&str], verbs: &[&str]) -> Value {
    json!({ "apiGroups": groups, "resources": resources, "verbs": verbs })
}

/// Go kube-vip's RBAC rules, most of which this agent does not need.
pub(super) fn go_kube_vip_rules(is_namespaced: bool) -> Vec<Value> {
    let read_and_update = ["list", "get", "watch", "update"];
    let mut rules = vec![
        rule(CORE_API, &["services/status"], &["update"]),
        rule(CORE_API, &["services", "endpoints"], &read_and_update),
        rule(CORE_API, &["nodes"], &["list", "get", "watch", "update", "patch"]),
        rule(COORDINATION_API, &["leases"], &["list", "get", "watch", "update", "create"]),
        rule(&["discovery.k8s.io"], &["endpointslices"], &read_and_update),
        rule(CORE_API, &["pods"], &["list"]),
    ];
    if !is_namespaced {
        // `ServiceCIDR` objects are cluster-scoped.
        rules.push(rule(&["networking.k8s.io"], &["servicecidrs"], &["list", "get", "watch"]));
    }
    rules
}

//! The container's variables. Which are there, and in which order, is as in the old program.

use serde_json::{Value, json};

use super::{Options, is_raft, namespace};
use crate::settings::{Origin, Settings};
use crate::text::words;

/// Where an agent for Services alone tells metrics unless told otherwise: one for the control plane is
/// usual beside it on the host, and has the usual port.
const METRICS_OF_SERVICES: &str = ":2113";

/// The variables that say what the settings say; without `bpf` those that the old program would write.
pub(super) fn environment(settings: &Settings, options: &Options) -> Vec<Value> {
    let of_old = !options.bpf;
    let mut list = List { settings, variables: Vec::new() };
    list.always(&["vip_arp", "port"]);
    list.variables.push(json!({
        "name": "vip_nodename",
        "valueFrom": { "fieldRef": { "fieldPath": "spec.nodeName" } },
    }));
    list.changed(&["instance_name", "vip_interface"]);
    if !settings.text("vip_interface").is_empty() {
        list.changed(&["vip_interfaceloglobal"]);
    }
    list.changed(&["vip_servicesinterface", "vip_allow_interface_not_up"]);
    if let Some(lengths) = prefix_lengths(settings) {
        list.push("vip_subnet", &lengths);
    }
    list.always(&["dns_mode", "dhcp_mode"]);
    list.changed(&["dhcp_backoff_attempts"]);
    if settings.is_on("cp_enable") {
        list.always(&["cp_enable", "cp_namespace"]);
        list.changed(&["vip_ddns", "cp_detect"]);
    } else if settings.is_on("vip_wireguard") {
        list.changed(&["cp_namespace"]);
    }
    if settings.is_on("svc_enable") {
        list.always(&["svc_enable", "svc_leasename"]);
        list.changed(&["svc_election", "svc_leases", "lb_class_only", "enable_service_security"]);
        list.changed(&["svc_namespace", "svc_allowed_networks", "svc_allowed_interfaces"]);
        list.changed(&["svc_announce_only"]);
        list.changed(&["pools_enable", "KUBEVIP_CONFIG_MAP", "KUBEVIP_NAMESPACE"]);
    }
    if settings.is_on("vip_leaderelection") {
        list.always(&["vip_leaderelection", "vip_leasename", "vip_leaseduration"]);
        list.always(&["vip_renewdeadline", "vip_retryperiod"]);
    }
    if is_raft(settings) {
        list.changed(&["vip_leaderelectiontype", "vip_startleader", "vip_peers", "vip_peerport"]);
        list.changed(&["vip_statedir"]);
        match secret_object(settings).filter(|_| options.in_cluster) {
            Some(name) => list.variables.push(json!({
                "name": "vip_secret",
                "valueFrom": { "secretKeyRef": { "key": "secret", "name": name } },
            })),
            None => list.changed(&["vip_secretname", "vip_secret"]),
        }
    }
    if settings.is_on("vip_loseleadership") {
        list.always(&["vip_loseleadership", "vip_loseleadership_timeout_seconds"]);
    }
    list.changed(&["enable_node_labeling", "annotation", "vip_wireguard", "vip_routingtable"]);
    if settings.is_on("bgp_enable") {
        list.bgp();
    }
    if settings.is_on("vip_routingtable") {
        list.changed(&["vip_routingtableid", "vip_routingtabletype", "vip_routingprotocol"]);
        list.changed(&["vip_cleanroutingtable", "vip_routingtablereassert"]);
    }
    list.health_check();
    if settings.is_on("lb_enable") {
        list.always(&["lb_enable", "lb_port", "lb_fwdmethod"]);
        if !is_raft(settings) {
            list.changed(&["vip_peerport"]);
        }
    }
    let address = if settings.text("address").is_empty() { "vip_address" } else { "address" };
    list.always(&[address]);
    let alone = settings.is_on("svc_enable") && !settings.is_on("cp_enable");
    let is_said = settings.value("prometheus_server").origin != Origin::Default;
    if alone && !of_old && !is_said {
        list.push("prometheus_server", METRICS_OF_SERVICES);
    } else {
        list.always(&["prometheus_server"]);
    }
    list.changed(&["enable_endpoints", "disable_service_updates", "mirror_dest_interface"]);
    list.changed(&[
        "egress_podcidr",
        "egress_servicecidr",
        "egress_enableinternalsnat",
        "egress_clean",
    ]);
    list.changed(&["prometheus_details", "health_check_port"]);
    list.changed(&["vip_preserve_on_leadership_loss", "debounce_time"]);
    list.changed(&["vip_cgrouproot", "vip_xdpmode"]);
    list.variables
}

/// The Secret that the kubelet can take the nodes' secret from: one in the Pod's own namespace. Static Pods may name
/// none, so there the agent asks the API server itself.
fn secret_object(settings: &Settings) -> Option<&str> {
    let name = settings.text("vip_secretname");
    let name = match name.split_once('/') {
        Some((place, name)) => Some(name).filter(|_| place == namespace(settings)),
        None => Some(name),
    };
    name.filter(|name| !name.is_empty() && settings.text("vip_secret").is_empty())
}

struct List<'a> {
    settings: &'a Settings,
    variables: Vec<Value>,
}

impl List<'_> {
    fn push(&mut self, name: &str, text: &str) {
        // Kubernetes leaves out what is empty.
        self.variables.push(match text {
            "" => json!({ "name": name }),
            text => json!({ "name": name, "value": text }),
        });
    }

    fn always(&mut self, names: &[&str]) {
        for name in names {
            self.push(name, self.settings.text(name));
        }
    }

    /// Those that say something else than what holds without them.
    fn changed(&mut self, names: &[&str]) {
        for name in names {
            if self.settings.value(name).is_changed() {
                self.always(&[name]);
            }
        }
    }

    fn bgp(&mut self) {
        self.always(&["bgp_enable"]);
        self.changed(&["bgp_attach_ip_to_interface"]);
        self.always(&["bgp_routerid", "bgp_as", "bgp_peeraddress", "bgp_peerpass", "bgp_peeras"]);
        self.changed(&["bgp_sourceif", "bgp_sourceip", "bgp_peers"]);
        self.changed(&[
            "bgp_routerinterface",
            "bgp_multihop",
            "bgp_hold_time",
            "bgp_keepalive_interval",
        ]);
        self.changed(&["bgp_secretname", "bgp_graceful_restart_time"]);
        self.changed(&["mpbgp_nexthop", "mpbgp_ipv4", "mpbgp_ipv6"]);
    }

    fn health_check(&mut self) {
        if !self.settings.text("control_plane_health_check_address").is_empty() {
            self.always(&[
                "control_plane_health_check_address",
                "control_plane_health_check_period_seconds",
                "control_plane_health_check_timeout_seconds",
                "control_plane_health_check_failure_threshold",
            ]);
            self.changed(&["control_plane_health_check_ca_path"]);
        }
    }
}

/// What is said, else the lengths of whole addresses: `32`, `128` or `32,128`. Those of a name are
/// found where it is looked up.
fn prefix_lengths(settings: &Settings) -> Option<String> {
    let said = settings.text("vip_subnet");
    if !said.is_empty() {
        return Some(said.to_owned());
    }
    let length = |word: &str| word.parse().ok().map(|it: std::net::IpAddr| it.is_ipv4());
    let families: Option<Vec<bool>> = words::list(settings.text("address")).map(length).collect();
    match (families.as_ref()?.contains(&true), families.as_ref()?.contains(&false)) {
        (true, true) => Some("32,128".to_owned()),
        (true, false) => Some("32".to_owned()),
        (false, true) => Some("128".to_owned()),
        (false, false) => None,
    }
}

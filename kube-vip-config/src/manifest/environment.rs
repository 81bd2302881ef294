//! Generates the container's arguments and environment. Go kube-vip's variables come first, in its order.

use serde_json::{Value, json};

use super::{Options, is_raft, namespace};
use crate::settings::{Empty, Origin, Settings};
use crate::text::words;

/// Default metrics address of a Services-only agent. A control plane agent on the same host often uses 2112.
const METRICS_OF_SERVICES: &str = ":2113";

/// The command, and flags for the given settings that no variable can express.
pub(super) fn arguments(settings: &Settings) -> Vec<String> {
    let mut arguments = vec!["manager".to_owned()];
    for value in settings.values() {
        let Some(flag) = value.setting.flag else { continue };
        let is_ignored = value.text.is_empty() && value.setting.empty == Empty::ButForVariable;
        let needs_flag = is_ignored || value.setting.variable.is_none();

        if needs_flag && value.origin != Origin::Default {
            arguments.push(format!("--{flag}={}", value.text));
        }
    }
    arguments
}

/// Converts the settings to variables.
pub(super) fn environment(settings: &Settings, options: &Options) -> Vec<Value> {
    let of_old = !options.bpf;
    let mut list = List { settings, variables: Vec::new() };
    list.always(&["vip_arp", "port"]);
    list.variables.push(node_name(options));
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
        list.changed(&["vip_ddns", "cp_detect", "cp_preferred_node", "cp_failback_seconds"]);
    } else if settings.is_on("vip_wireguard") {
        list.changed(&["cp_namespace"]);
    }
    if settings.is_on("svc_enable") {
        list.always(&["svc_enable", "svc_leasename"]);
        list.changed(&["svc_election", "svc_leases", "lb_class_only", "enable_service_security"]);
        list.changed(&["svc_namespace", "svc_allowed_networks", "svc_allowed_interfaces"]);
        list.changed(&["svc_announce_only", "svc_redirect_pods", "svc_allow_without_endpoints"]);
        list.changed(&["pools_enable", "KUBEVIP_CONFIG_MAP", "KUBEVIP_NAMESPACE"]);
        list.changed(&["metallb_enable", "metallb_namespace"]);
    }
    if settings.is_on("vip_leaderelection") {
        list.always(&["vip_leaderelection", "vip_leasename", "vip_leaseduration"]);
        list.always(&["vip_renewdeadline", "vip_retryperiod"]);
    }
    if settings.text("vip_leaderelectiontype") == "vrrp" {
        list.always(&["vip_leaderelectiontype", "vrrp_id"]);
        list.changed(&["vrrp_priority", "vrrp_interval", "vrrp_version"]);
        list.changed(&["vrrp_password", "vrrp_preempt", "vrrp_peers"]);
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
    let is_explicit = settings.value("prometheus_server").origin != Origin::Default;
    if alone && !of_old && !is_explicit {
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
    list.changed(&["vip_failoverdelay"]);
    list.changed(&["vip_strictlease", "vip_preserve_on_leadership_loss", "debounce_time"]);
    list.changed(&["vip_cgrouproot", "vip_xdpmode", "vip_datapath", "vip_outlierdetection"]);
    list.changed(&["vip_maxflows"]);

    if options.bpf && settings.value("vip_keeponexit").origin == Origin::Default {
        list.push("vip_keeponexit", "true");
    }
    list.remaining(options);
    list.variables
}

fn node_name(options: &Options) -> Value {
    let mut field = json!({ "fieldPath": "spec.nodeName" });
    if options.bpf {
        // Without this default, which Go kube-vip omits, a server-side apply conflicts with an earlier client-side one.
        field["apiVersion"] = json!("v1");
    }
    json!({ "name": "vip_nodename", "valueFrom": { "fieldRef": field } })
}

/// The Raft Secret's name, if it is in the Pod's namespace and so usable in `secretKeyRef`. Static Pods cannot
/// reference Secrets; their agent reads it from the API server.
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
        // Kubernetes omits empty values.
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

    /// Adds the settings that differ from their defaults.
    fn changed(&mut self, names: &[&str]) {
        for name in names {
            if self.settings.value(name).is_changed() {
                self.always(&[name]);
            }
        }
    }

    /// Adds all other given settings. One that equals its default counts too, since some differ from being unset.
    fn remaining(&mut self, options: &Options) {
        for value in self.settings.values() {
            let Some(name) = value.setting.variable else { continue };
            let is_covered = match name {
                // The file's settings are written one by one.
                "config_file" => true,
                // The kubeconfig is mounted at the default path.
                "k8s_config_file" => !options.in_cluster,
                "vip_secretname" => self.contains(name) || self.contains("vip_secret"),
                _ => self.contains(name),
            };

            if value.origin != Origin::Default && !is_covered {
                self.push(name, &value.text);
            }
        }
    }

    fn contains(&self, name: &str) -> bool {
        self.variables.iter().any(|variable| variable["name"] == name)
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

/// `vip_subnet` if set, otherwise `32`, `128` or `32,128` by the VIPs' families. `None` for a DNS name.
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

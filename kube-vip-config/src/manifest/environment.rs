//! Generates the container's arguments and environment. Go kube-vip's variables come first, in its order.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::{Options, is_raft, namespace};
use crate::settings::{self, Empty, Origin, Settings};
use crate::text::words;

/// Default metrics address of a Services-only agent. A control plane agent on the same host often uses 2112.
const SERVICES_METRICS_ADDRESS: &str = ":2113";

/// The container's `args`: the `manager` command, and a flag for each setting that the user gave and that cannot be
/// passed as an environment variable.
pub(super) fn arguments(settings: &Settings) -> Vec<String> {
    let mut arguments = vec!["manager".to_owned()];
    for value in settings.values() {
        if let Some(flag) = value.setting.flag
            && value.origin != Origin::Default
            && !fits_in_variable(value)
        {
            arguments.push(format!("--{flag}={}", escape(&value.text)));
        }
    }
    arguments
}

/// A kubelet expands `$(NAME)` in arguments and variables, and reduces `$$` to `$`.
fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

/// Whether an environment variable can pass a setting's value to the agent.
fn fits_in_variable(value: &settings::Value) -> bool {
    // For some settings an empty flag is a valid value, but an empty variable counts as unset.
    let is_empty_valid_except_in_variable = value.setting.empty == Empty::ButForVariable;
    let would_be_ignored = value.text.is_empty() && is_empty_valid_except_in_variable;
    value.setting.variable.is_some() && !would_be_ignored
}

/// The container's `env` list, which passes the settings to the agent as environment variables.
pub(super) fn environment(settings: &Settings, options: &Options) -> Vec<Value> {
    let mut list = EnvList { settings, variables: Vec::new() };
    list.add_node(options);
    list.add_control_plane();
    list.add_services();
    list.add_election(options);
    list.add_routing();
    list.add_health_check();
    list.add_balancer();
    list.add_address();
    list.add_metrics_address(options);
    list.add_tuning(options);
    list.add_remaining(options);
    list.variables
}

/// The variable `vip_nodename`, which Kubernetes sets to the name of the Pod's node.
fn node_name_variable(options: &Options) -> Value {
    let mut field_ref = json!({ "fieldPath": "spec.nodeName" });
    // Spelling out the default `apiVersion` keeps a server-side apply from conflicting with an earlier client-side one.
    // A manifest without eBPF imitates that of Go kube-vip, which omits the field.
    if options.bpf {
        field_ref["apiVersion"] = json!("v1");
    }
    json!({ "name": "vip_nodename", "valueFrom": { "fieldRef": field_ref } })
}

/// The name of the Kubernetes Secret that holds Raft's shared secret, if a `secretKeyRef` should refer to it. `None` if
/// no Secret is named, it is outside the Pod's namespace, or `vip_secret` gives the shared secret directly.
fn referable_secret_name(settings: &Settings) -> Option<&str> {
    let pod_namespace = namespace(settings);
    let reference = settings.text("vip_secretname");
    let (secret_namespace, name) = reference.split_once('/').unwrap_or((pod_namespace, reference));

    let is_given_directly = !settings.text("vip_secret").is_empty();
    if name.is_empty() || secret_namespace != pod_namespace || is_given_directly {
        return None;
    }
    Some(name)
}

/// A container's `env` list under construction.
struct EnvList<'a> {
    settings: &'a Settings,
    variables: Vec<Value>,
}

impl EnvList<'_> {
    fn push(&mut self, name: &str, text: &str) {
        // Kubernetes omits empty values.
        self.variables.push(match text {
            "" => json!({ "name": name }),
            text => json!({ "name": name, "value": escape(text) }),
        });
    }

    /// Adds an environment variable for each of these settings, even if it has its default value.
    fn add_always(&mut self, names: &[&str]) {
        for name in names {
            self.push(name, self.settings.text(name));
        }
    }

    /// Adds an environment variable for each of these settings that the user has set to something other than its
    /// default.
    fn add_if_changed(&mut self, names: &[&str]) {
        for name in names {
            if self.settings.value(name).is_changed() {
                self.add_always(&[name]);
            }
        }
    }

    /// Adds an environment variable for each setting that the user gave and that the Pod does not get yet. A value that
    /// equals the default is added too, because some settings behave differently when they are unset.
    fn add_remaining(&mut self, options: &Options) {
        for value in self.settings.values() {
            if let Some(name) = value.setting.variable
                && value.origin != Origin::Default
                && !self.is_redundant(name, options)
            {
                self.push(name, &value.text);
            }
        }
    }

    /// Whether the variable `name` is in the list already, or the Pod gets its setting in another way.
    fn is_redundant(&self, name: &str, options: &Options) -> bool {
        match name {
            // Each setting in the configuration file is passed on its own, so the Pod needs no file.
            "config_file" => true,
            // A Pod that uses the host's kubeconfig has it mounted at the default path.
            "k8s_config_file" => !options.in_cluster,
            // With the shared secret itself, the agent need not know which Secret holds it.
            "vip_secretname" => self.contains(name) || self.contains("vip_secret"),
            _ => self.contains(name),
        }
    }

    fn contains(&self, name: &str) -> bool {
        self.variables.iter().any(|variable| variable["name"] == name)
    }

    /// Adds the environment variables for the node's name, interfaces and address handling.
    fn add_node(&mut self, options: &Options) {
        self.add_always(&["vip_arp", "port"]);
        self.variables.push(node_name_variable(options));

        self.add_if_changed(&["instance_name", "vip_interface"]);
        if !self.settings.text("vip_interface").is_empty() {
            self.add_if_changed(&["vip_interfaceloglobal"]);
        }
        self.add_if_changed(&["vip_servicesinterface", "vip_allow_interface_not_up"]);

        if let Some(lengths) = prefix_lengths(self.settings) {
            self.push("vip_subnet", &lengths);
        }
        self.add_always(&["dns_mode", "dhcp_mode"]);
        self.add_if_changed(&["dhcp_backoff_attempts"]);
    }

    /// Adds the environment variables for the control plane's VIP. WireGuard mode needs `cp_namespace` even without
    /// that VIP, because the Secret with the tunnels is in that namespace.
    fn add_control_plane(&mut self) {
        if self.settings.is_on("cp_enable") {
            self.add_always(&["cp_enable", "cp_namespace"]);
            self.add_if_changed(&[
                "vip_ddns",
                "cp_detect",
                "cp_preferred_node",
                "cp_failback_seconds",
            ]);
        } else if self.settings.is_on("vip_wireguard") {
            self.add_if_changed(&["cp_namespace"]);
        }
    }

    /// Adds the environment variables for LoadBalancer Services, if those are enabled.
    fn add_services(&mut self) {
        if !self.settings.is_on("svc_enable") {
            return;
        }

        self.add_always(&["svc_enable", "svc_leasename"]);
        self.add_if_changed(&[
            "svc_election",
            "svc_leases",
            "lb_class_only",
            "enable_service_security",
            "svc_namespace",
            "svc_allowed_networks",
            "svc_allowed_interfaces",
            "svc_announce_only",
            "svc_redirect_pods",
            "svc_allow_without_endpoints",
            "pools_enable",
            "KUBEVIP_CONFIG_MAP",
            "KUBEVIP_NAMESPACE",
            "metallb_enable",
            "metallb_namespace",
        ]);
    }

    /// Adds the environment variables for the chosen kind of leader election (Leases, VRRP or Raft), and for how long
    /// an owner keeps its VIP when the interface goes down.
    fn add_election(&mut self, options: &Options) {
        if self.settings.is_on("vip_leaderelection") {
            self.add_always(&["vip_leaderelection", "vip_leasename", "vip_leaseduration"]);
            self.add_always(&["vip_renewdeadline", "vip_retryperiod"]);
        }

        if self.settings.text("vip_leaderelectiontype") == "vrrp" {
            self.add_always(&["vip_leaderelectiontype", "vrrp_id"]);
            self.add_if_changed(&["vrrp_priority", "vrrp_interval", "vrrp_version"]);
            self.add_if_changed(&["vrrp_password", "vrrp_preempt", "vrrp_peers"]);
        }
        if is_raft(self.settings) {
            self.add_raft(options);
        }

        if self.settings.is_on("vip_loseleadership") {
            self.add_always(&["vip_loseleadership", "vip_loseleadership_timeout_seconds"]);
        }
    }

    /// Adds the environment variables for Raft. The shared secret comes by `secretKeyRef` if the Pod can refer to the
    /// Kubernetes Secret that holds it.
    fn add_raft(&mut self, options: &Options) {
        self.add_if_changed(&[
            "vip_leaderelectiontype",
            "vip_startleader",
            "vip_peers",
            "vip_peerport",
            "vip_statedir",
        ]);

        // A static Pod cannot refer to Secrets. Its agent gets the Secret's name, and reads it from the API server.
        if options.in_cluster
            && let Some(name) = referable_secret_name(self.settings)
        {
            self.variables.push(json!({
                "name": "vip_secret",
                "valueFrom": { "secretKeyRef": { "key": "secret", "name": name } },
            }));
        } else {
            self.add_if_changed(&["vip_secretname", "vip_secret"]);
        }
    }

    /// Adds the environment variables for node labels, and for announcing VIPs by BGP, a routing table or WireGuard.
    fn add_routing(&mut self) {
        self.add_if_changed(&[
            "enable_node_labeling",
            "annotation",
            "vip_wireguard",
            "vip_routingtable",
        ]);

        if self.settings.is_on("bgp_enable") {
            self.add_bgp();
        }
        if self.settings.is_on("vip_routingtable") {
            self.add_if_changed(&[
                "vip_routingtableid",
                "vip_routingtabletype",
                "vip_routingprotocol",
            ]);
            self.add_if_changed(&["vip_cleanroutingtable", "vip_routingtablereassert"]);
        }
    }

    /// Adds the environment variables for BGP. The basic ones are always written, and the others only if changed.
    fn add_bgp(&mut self) {
        self.add_always(&["bgp_enable"]);
        self.add_if_changed(&["bgp_attach_ip_to_interface"]);
        self.add_always(&[
            "bgp_routerid",
            "bgp_as",
            "bgp_peeraddress",
            "bgp_peerpass",
            "bgp_peeras",
        ]);
        self.add_if_changed(&["bgp_sourceif", "bgp_sourceip", "bgp_peers"]);
        self.add_if_changed(&[
            "bgp_routerinterface",
            "bgp_multihop",
            "bgp_hold_time",
            "bgp_keepalive_interval",
        ]);
        self.add_if_changed(&["bgp_secretname", "bgp_graceful_restart_time"]);
        self.add_if_changed(&["mpbgp_nexthop", "mpbgp_ipv4", "mpbgp_ipv6"]);
    }

    /// Adds the environment variables for the API server's health check, if that has a URL.
    fn add_health_check(&mut self) {
        if !self.settings.text("control_plane_health_check_address").is_empty() {
            self.add_always(&[
                "control_plane_health_check_address",
                "control_plane_health_check_period_seconds",
                "control_plane_health_check_timeout_seconds",
                "control_plane_health_check_failure_threshold",
            ]);
            self.add_if_changed(&["control_plane_health_check_ca_path"]);
        }
    }

    /// Adds the environment variables for the control plane's load balancer, if it is enabled.
    fn add_balancer(&mut self) {
        if self.settings.is_on("lb_enable") {
            self.add_always(&["lb_enable", "lb_port", "lb_fwdmethod"]);
            // With Raft, `add_raft` has added the port for traffic between agents already.
            if !is_raft(self.settings) {
                self.add_if_changed(&["vip_peerport"]);
            }
        }
    }

    fn add_address(&mut self) {
        let name = if self.settings.text("address").is_empty() { "vip_address" } else { "address" };
        self.add_always(&[name]);
    }

    /// Adds the variable `prometheus_server`, the address of the metrics endpoint. Unless the user has set it, an eBPF
    /// agent that handles only Services gets another port than the default, which a control plane agent on the same
    /// host may be using.
    fn add_metrics_address(&mut self, options: &Options) {
        let is_services_only =
            self.settings.is_on("svc_enable") && !self.settings.is_on("cp_enable");
        let is_explicit = self.settings.value("prometheus_server").origin != Origin::Default;
        if is_services_only && options.bpf && !is_explicit {
            self.push("prometheus_server", SERVICES_METRICS_ADDRESS);
        } else {
            self.add_always(&["prometheus_server"]);
        }
    }

    /// Adds the environment variables for optional settings that were changed. With eBPF, `vip_keeponexit` is turned on
    /// unless the user has set it, so that connections survive a restart of the Pod.
    fn add_tuning(&mut self, options: &Options) {
        self.add_if_changed(&[
            "enable_endpoints",
            "disable_service_updates",
            "mirror_dest_interface",
            "egress_podcidr",
            "egress_servicecidr",
            "egress_enableinternalsnat",
            "egress_clean",
            "prometheus_details",
            "health_check_port",
            "vip_failoverdelay",
            "vip_strictlease",
            "vip_preserve_on_leadership_loss",
            "debounce_time",
            "vip_cgrouproot",
            "vip_xdpmode",
            "vip_datapath",
            "vip_outlierdetection",
            "vip_maxflows",
        ]);

        if options.bpf && self.settings.value("vip_keeponexit").origin == Origin::Default {
            self.push("vip_keeponexit", "true");
        }
    }
}

/// The value for the variable `vip_subnet`: that setting if it is set, and otherwise `32`, `128` or `32,128`, by the IP
/// families of the VIPs in `address`. `None` if `address` is empty or has a DNS name.
fn prefix_lengths(settings: &Settings) -> Option<String> {
    let subnet = settings.text("vip_subnet");
    if !subnet.is_empty() {
        return Some(subnet.to_owned());
    }

    let mut has_ipv4 = false;
    let mut has_ipv6 = false;
    for word in words::list(settings.text("address")) {
        match word.parse::<IpAddr>().ok()? {
            IpAddr::V4(_) => has_ipv4 = true,
            IpAddr::V6(_) => has_ipv6 = true,
        }
    }

    match (has_ipv4, has_ipv6) {
        (true, true) => Some("32,128".to_owned()),
        (true, false) => Some("32".to_owned()),
        (false, true) => Some("128".to_owned()),
        (false, false) => None,
    }
}

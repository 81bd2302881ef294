//! Generates the container's arguments and environment. Go kube-vip's variables come first, in its order.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::{Options, is_raft, namespace};
use crate::settings::{Empty, Origin, Settings};
use crate::text::words;

/// Default metrics address of a Services-only agent. A control plane agent on the same host often uses 2112.
const METRICS_OF_SERVICES: &str = ":2113";

/// The container's `args`: the `manager` command, and a flag for each given setting that cannot be passed as an
/// environment variable.
pub(super) fn arguments(settings: &Settings) -> Vec<String> {
    let mut arguments = vec!["manager".to_owned()];
    for value in settings.values() {
        let Some(flag) = value.setting.flag else { continue };
        // For some settings an empty flag is a valid value, but an empty variable counts as unset.
        let only_flag_can_be_empty = value.setting.empty == Empty::ButForVariable;
        let is_ignored_as_variable = value.text.is_empty() && only_flag_can_be_empty;
        let needs_flag = is_ignored_as_variable || value.setting.variable.is_none();

        if needs_flag && value.origin != Origin::Default {
            arguments.push(format!("--{flag}={}", value.text));
        }
    }
    arguments
}

/// The container's `env` list, which passes the settings to the agent as environment variables.
pub(super) fn environment(settings: &Settings, options: &Options) -> Vec<Value> {
    let mut list = List { settings, variables: Vec::new() };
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
fn node_name(options: &Options) -> Value {
    let mut field = json!({ "fieldPath": "spec.nodeName" });
    // Spelling out the default `apiVersion` keeps a server-side apply from conflicting with an earlier client-side one.
    // A manifest without eBPF imitates that of Go kube-vip, which omits the field.
    let imitates_go_manifest = !options.bpf;
    if !imitates_go_manifest {
        field["apiVersion"] = json!("v1");
    }
    json!({ "name": "vip_nodename", "valueFrom": { "fieldRef": field } })
}

/// The name of the Secret that holds Raft's shared secret, if a `secretKeyRef` can refer to it. For that, it must be in
/// the Pod's namespace, and the secret must not be given directly.
///
/// Static Pods cannot reference Secrets at all; their agent reads it from the API server.
fn secret_object(settings: &Settings) -> Option<&str> {
    let name = settings.text("vip_secretname");
    let name = match name.split_once('/') {
        Some((secret_namespace, _)) if secret_namespace != namespace(settings) => return None,
        Some((_, name)) => name,
        None => name,
    };
    (!name.is_empty() && settings.text("vip_secret").is_empty()).then_some(name)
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

    /// Adds an environment variable for each of these settings, even if it has its default value.
    fn add(&mut self, names: &[&str]) {
        for name in names {
            self.push(name, self.settings.text(name));
        }
    }

    /// Adds the settings that differ from their defaults.
    fn add_changed(&mut self, names: &[&str]) {
        for name in names {
            if self.settings.value(name).is_changed() {
                self.add(&[name]);
            }
        }
    }

    /// Adds an environment variable for each setting that the user gave and that is not yet in the list. One that
    /// equals its default counts too, since that can differ from being unset.
    fn add_remaining(&mut self, options: &Options) {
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

    /// Adds the environment variables for the node's name, interfaces and address handling.
    fn add_node(&mut self, options: &Options) {
        self.add(&["vip_arp", "port"]);
        self.variables.push(node_name(options));

        self.add_changed(&["instance_name", "vip_interface"]);
        if !self.settings.text("vip_interface").is_empty() {
            self.add_changed(&["vip_interfaceloglobal"]);
        }
        self.add_changed(&["vip_servicesinterface", "vip_allow_interface_not_up"]);

        if let Some(lengths) = prefix_lengths(self.settings) {
            self.push("vip_subnet", &lengths);
        }
        self.add(&["dns_mode", "dhcp_mode"]);
        self.add_changed(&["dhcp_backoff_attempts"]);
    }

    /// Adds the environment variables for the control plane's VIP. WireGuard mode needs `cp_namespace` even without
    /// that VIP, because its Secret is there.
    fn add_control_plane(&mut self) {
        if self.settings.is_on("cp_enable") {
            self.add(&["cp_enable", "cp_namespace"]);
            self.add_changed(&[
                "vip_ddns",
                "cp_detect",
                "cp_preferred_node",
                "cp_failback_seconds",
            ]);
        } else if self.settings.is_on("vip_wireguard") {
            self.add_changed(&["cp_namespace"]);
        }
    }

    /// Adds the environment variables for LoadBalancer Services, if those are enabled.
    fn add_services(&mut self) {
        if !self.settings.is_on("svc_enable") {
            return;
        }

        self.add(&["svc_enable", "svc_leasename"]);
        self.add_changed(&[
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

    /// Adds the environment variables for the chosen kind of leader election: Leases, VRRP or Raft.
    fn add_election(&mut self, options: &Options) {
        if self.settings.is_on("vip_leaderelection") {
            self.add(&["vip_leaderelection", "vip_leasename", "vip_leaseduration"]);
            self.add(&["vip_renewdeadline", "vip_retryperiod"]);
        }

        if self.settings.text("vip_leaderelectiontype") == "vrrp" {
            self.add(&["vip_leaderelectiontype", "vrrp_id"]);
            self.add_changed(&["vrrp_priority", "vrrp_interval", "vrrp_version"]);
            self.add_changed(&["vrrp_password", "vrrp_preempt", "vrrp_peers"]);
        }
        if is_raft(self.settings) {
            self.add_raft(options);
        }

        if self.settings.is_on("vip_loseleadership") {
            self.add(&["vip_loseleadership", "vip_loseleadership_timeout_seconds"]);
        }
    }

    /// Adds the Raft settings. The secret comes by `secretKeyRef` if the Pod can reference its Secret.
    fn add_raft(&mut self, options: &Options) {
        self.add_changed(&[
            "vip_leaderelectiontype",
            "vip_startleader",
            "vip_peers",
            "vip_peerport",
            "vip_statedir",
        ]);

        if options.in_cluster
            && let Some(name) = secret_object(self.settings)
        {
            self.variables.push(json!({
                "name": "vip_secret",
                "valueFrom": { "secretKeyRef": { "key": "secret", "name": name } },
            }));
        } else {
            self.add_changed(&["vip_secretname", "vip_secret"]);
        }
    }

    /// Adds the environment variables for node labels, and for announcing VIPs by BGP, a routing table or WireGuard.
    fn add_routing(&mut self) {
        self.add_changed(&[
            "enable_node_labeling",
            "annotation",
            "vip_wireguard",
            "vip_routingtable",
        ]);

        if self.settings.is_on("bgp_enable") {
            self.add_bgp();
        }
        if self.settings.is_on("vip_routingtable") {
            self.add_changed(&[
                "vip_routingtableid",
                "vip_routingtabletype",
                "vip_routingprotocol",
            ]);
            self.add_changed(&["vip_cleanroutingtable", "vip_routingtablereassert"]);
        }
    }

    /// Adds the environment variables for BGP. The basic ones are always written, and the others only if changed.
    fn add_bgp(&mut self) {
        self.add(&["bgp_enable"]);
        self.add_changed(&["bgp_attach_ip_to_interface"]);
        self.add(&["bgp_routerid", "bgp_as", "bgp_peeraddress", "bgp_peerpass", "bgp_peeras"]);
        self.add_changed(&["bgp_sourceif", "bgp_sourceip", "bgp_peers"]);
        self.add_changed(&[
            "bgp_routerinterface",
            "bgp_multihop",
            "bgp_hold_time",
            "bgp_keepalive_interval",
        ]);
        self.add_changed(&["bgp_secretname", "bgp_graceful_restart_time"]);
        self.add_changed(&["mpbgp_nexthop", "mpbgp_ipv4", "mpbgp_ipv6"]);
    }

    fn add_health_check(&mut self) {
        if !self.settings.text("control_plane_health_check_address").is_empty() {
            self.add(&[
                "control_plane_health_check_address",
                "control_plane_health_check_period_seconds",
                "control_plane_health_check_timeout_seconds",
                "control_plane_health_check_failure_threshold",
            ]);
            self.add_changed(&["control_plane_health_check_ca_path"]);
        }
    }

    /// Adds the environment variables for the control plane's load balancer, if it is enabled. With Raft, the peer port
    /// has been added already.
    fn add_balancer(&mut self) {
        if self.settings.is_on("lb_enable") {
            self.add(&["lb_enable", "lb_port", "lb_fwdmethod"]);
            if !is_raft(self.settings) {
                self.add_changed(&["vip_peerport"]);
            }
        }
    }

    fn add_address(&mut self) {
        let name = if self.settings.text("address").is_empty() { "vip_address" } else { "address" };
        self.add(&[name]);
    }

    /// Adds the variable `prometheus_server`. Unless the user has set it, an eBPF agent that handles only Services gets
    /// its own default, so that it can run beside the control plane's agent.
    fn add_metrics_address(&mut self, options: &Options) {
        let is_services_only =
            self.settings.is_on("svc_enable") && !self.settings.is_on("cp_enable");
        let is_explicit = self.settings.value("prometheus_server").origin != Origin::Default;
        if is_services_only && options.bpf && !is_explicit {
            self.push("prometheus_server", METRICS_OF_SERVICES);
        } else {
            self.add(&["prometheus_server"]);
        }
    }

    /// Adds the environment variables for optional settings that were changed. With eBPF, `vip_keeponexit` is turned on
    /// unless the user has set it.
    fn add_tuning(&mut self, options: &Options) {
        self.add_changed(&[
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

/// `vip_subnet` if set, otherwise `32`, `128` or `32,128` by the VIPs' families. `None` for a DNS name.
fn prefix_lengths(settings: &Settings) -> Option<String> {
    let subnet = settings.text("vip_subnet");
    if !subnet.is_empty() {
        return Some(subnet.to_owned());
    }

    let vips: Vec<IpAddr> = words::list(settings.text("address"))
        .map(|word| word.parse().ok())
        .collect::<Option<_>>()?;
    let has_ipv4 = vips.iter().any(IpAddr::is_ipv4);
    let has_ipv6 = vips.iter().any(IpAddr::is_ipv6);
    match (has_ipv4, has_ipv6) {
        (true, true) => Some("32,128".to_owned()),
        (true, false) => Some("32".to_owned()),
        (false, true) => Some("128".to_owned()),
        (false, false) => None,
    }
}

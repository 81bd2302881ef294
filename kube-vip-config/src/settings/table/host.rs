//! Node identity, Kubernetes API access, monitoring and data plane settings.

use crate::settings::setting::{Empty, Group, Kind, setting, switch, text};

pub(super) const HOST: Group = Group {
    title: "This node",
    about: "Identity, Kubernetes API access, monitoring and the data plane.",
    settings: &[
        text("config_file")
            .flag("config-file")
            .does("YAML or JSON settings file; flags and variables override it"),
        text("vip_nodename")
            .flag("nodeName")
            .key("nodeName")
            .does("Node name for elections, lowercased; defaults to the hostname"),
        text("instance_name")
            .also(&["INSTANCE_NAME"])
            .flag("instanceName")
            .key("instanceName")
            .does("Name that separates agents on one host: letters, digits and . - _"),
        text("k8s_config_file")
            .default("/etc/kubernetes/admin.conf")
            .flag("k8sConfigPath")
            .key("k8sConfigFile")
            .does("Kubeconfig path; if missing, the Pod's service account is used"),
        text("kubernetes_addr")
            .key("kubernetesAddr")
            .does("API server address; overrides the kubeconfig"),
        switch("cp_detect")
            .flag("autodetectcp")
            .key("detectControlPlane")
            .does("Reach the local API server at localhost, instead of by the name `kubernetes`"),
        switch("enable_node_labeling")
            .flag("enableNodeLabeling")
            .key("enableNodeLabeling")
            .does("Label Nodes with the VIP and the Services that they serve"),
        setting("vip_loglevel", Kind::Number(i32::MIN as i64, i32::MAX as i64), "0")
            .flag("log")
            .key("logging")
            .does("Log level: -4 debug, 0 info, 8 error")
            .history("4 still means info, as before v0.8.10"),
        text("prometheus_server")
            .default(":2112")
            .flag("prometheusHTTPServer")
            .key("prometheusHTTPServer")
            .does("Listen address for metrics and health endpoints; an empty flag disables them")
            .empty(Empty::ButForVariable),
        setting("prometheus_details", Kind::Bool, "false")
            .flag("prometheusDetails")
            .key("prometheusDetails")
            .does("Expose detailed metrics (names, addresses, backends) to remote clients"),
        setting("health_check_port", Kind::Number(0, 65535), "0")
            .flag("healthCheckPort")
            .key("healthCheckPort")
            .does("Port of /healthz and /readyz, 1024 or higher; 0 disables it"),
        switch("vip_keeponexit")
            .flag("keepOnExit")
            .key("keepOnExit")
            .does("Keep eBPF programs and connections on SIGTERM; if unset, on in a Pod that mounts bpffs"),
        setting("vip_xdpmode", Kind::Word(&["auto", "native", "tc", "generic", "none"]), "auto")
            .flag("xdpMode")
            .key("xdpMode")
            .does("eBPF ingress hook: auto (native XDP where safe, else TC), native, tc, generic, none"),
        setting("vip_datapath", Kind::Word(&["auto", "fast", "netfilter"]), "auto")
            .flag("datapath")
            .key("datapath")
            .does("Delivery to local backends: auto (as the host's firewall needs), fast, netfilter"),
        setting("vip_maxflows", Kind::Number(0, 1 << 23), "0")
            .flag("maxFlows")
            .key("maxFlows")
            .does("Connections that a node tracks per IP version, if more than its memory suggests"),
        text("vip_cgrouproot")
            .flag("cgroupRoot")
            .key("cgroupRoot")
            .does("Mount point of the host's cgroup2 hierarchy; detected by default"),
        text("mirror_dest_interface")
            .flag("mirrorDestInterface")
            .key("mirrorDestInterface")
            .does("Interface to mirror the Service interface's traffic to")
            .option_of("svc_enable"),
    ],
};

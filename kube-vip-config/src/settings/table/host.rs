//! This node, the way to the API, and what shows how it goes.

use crate::settings::setting::{Empty, Group, Kind, setting, switch, text};

pub(super) const HOST: Group = Group {
    title: "This node",
    about: "Who it is, how it reaches the Kubernetes API, and what it tells about itself.",
    settings: &[
        text("config_file")
            .flag("config-file")
            .does("A YAML or JSON file with settings; flags and variables count more than it"),
        text("vip_nodename")
            .flag("nodeName")
            .key("nodeName")
            .does("Name of this node in elections, in small letters; the host's unless said"),
        text("instance_name")
            .also(&["INSTANCE_NAME"])
            .flag("instanceName")
            .key("instanceName")
            .does("Tells several agents on one host apart: letters, digits, and any of . - _"),
        text("k8s_config_file")
            .default("/etc/kubernetes/admin.conf")
            .flag("k8sConfigPath")
            .key("k8sConfigFile")
            .does("The kubeconfig; where there is none, the Pod's service account is used"),
        text("kubernetes_addr")
            .key("kubernetesAddr")
            .does("Where the Kubernetes API is, instead of what the kubeconfig says"),
        switch("cp_detect")
            .flag("autodetectcp")
            .key("detectControlPlane")
            .does("Find the API server of this node by the addresses in its certificate"),
        switch("enable_node_labeling")
            .flag("enableNodeLabeling")
            .key("enableNodeLabeling")
            .does("Label Nodes with the VIP and the Services that they serve"),
        setting("vip_loglevel", Kind::Number(i32::MIN as i64, i32::MAX as i64), "0")
            .flag("log")
            .key("logging")
            .does("How much is logged: -4 debug, 0 information, 8 errors only")
            .history("before v0.8.10 4 was information, and it still shows it"),
        text("prometheus_server")
            .default(":2112")
            .flag("prometheusHTTPServer")
            .key("prometheusHTTPServer")
            .does("Where metrics and health are told over HTTP; an empty flag is nowhere")
            .empty(Empty::ButForVariable),
        setting("prometheus_details", Kind::Bool, "false")
            .flag("prometheusDetails")
            .key("prometheusDetails")
            .does("Tell others than this node more there than the Go program did: names, addresses, backends"),
        setting("health_check_port", Kind::Number(0, 65535), "0")
            .flag("healthCheckPort")
            .key("healthCheckPort")
            .does("Port of /healthz and /readyz, from 1024; 0 is none"),
        switch("vip_keeponexit")
            .flag("keepOnExit")
            .key("keepOnExit")
            .does("SIGTERM leaves kernel programs and connections to the next agent, for upgrades"),
        setting("vip_xdpmode", Kind::Word(&["auto", "native", "tc", "generic", "none"]), "auto")
            .flag("xdpMode")
            .key("xdpMode")
            .does("Hook for arriving packets: auto (native XDP where safe, else TC), native, tc, generic, none"),
        text("vip_cgrouproot")
            .flag("cgroupRoot")
            .key("cgroupRoot")
            .does("Where the host's cgroup2 hierarchy is mounted, if that is not to be found"),
        text("mirror_dest_interface")
            .flag("mirrorDestInterface")
            .key("mirrorDestInterface")
            .does("Copy the traffic of the Services' interface to this one")
            .of("svc_enable"),
    ],
};

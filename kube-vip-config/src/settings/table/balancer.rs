//! What the virtual IP of the control plane leads to, and whether that is well.

use crate::settings::setting::{Group, Kind, number, setting, switch, text};

pub(super) const BALANCER: Group = Group {
    title: "Load balancer of the control plane",
    about: "Without it the owner of the virtual IP serves all connections itself.",
    settings: &[
        switch("lb_enable")
            .flag("enableLoadBalancer")
            .key("enableLoadBalancer")
            .does("Spread connections over the API servers of all control plane nodes"),
        setting("lb_port", Kind::Number(1, 65535), "6443")
            .flag("lbPort")
            .key("loadBalancerPort")
            .does("Port of the virtual IP that is balanced"),
        text("lb_fwdmethod")
            .default("local")
            .flag("lbForwardingMethod")
            .key("loadBalancerForwardingMethod")
            .does("Way to other nodes: local (the best), masquerade, tunnel, directroute, bypass"),
        number("backend_health_check_interval", "5")
            .key("backendHealthCheckInterval")
            .does("Seconds between two looks at an API server; 0 is 5"),
    ],
};

const CHECK: &str = "control_plane_health_check_address";

pub(super) const HEALTH: Group = Group {
    title: "Health check of the control plane",
    about: "Where every node announces the virtual IP, one whose API server fails it stops.",
    settings: &[
        text("control_plane_health_check_address")
            .flag("controlPlaneHealthCheckAddress")
            .key("controlPlaneHealthCheck.address")
            .does("URL that answers with status 200 while this node's API server is well"),
        number("control_plane_health_check_period_seconds", "5")
            .flag("controlPlaneHealthCheckPeriodSeconds")
            .key("controlPlaneHealthCheck.periodSeconds")
            .does("Seconds between two checks")
            .of(CHECK),
        number("control_plane_health_check_timeout_seconds", "3")
            .flag("controlPlaneHealthCheckTimeoutSeconds")
            .key("controlPlaneHealthCheck.timeoutSeconds")
            .does("Seconds until a check without answer has failed")
            .of(CHECK),
        number("control_plane_health_check_failure_threshold", "3")
            .flag("controlPlaneHealthCheckFailureThreshold")
            .key("controlPlaneHealthCheck.failureThreshold")
            .does("Failures in a row after which the API server counts as down")
            .of(CHECK),
        text("control_plane_health_check_ca_path")
            .flag("controlPlaneHealthCheckCAPath")
            .key("controlPlaneHealthCheck.caPath")
            .does("File with certificates that are trusted besides the system's")
            .of(CHECK),
    ],
};

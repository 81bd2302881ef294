//! Settings of the control plane's load balancer and health check.

use crate::settings::setting::{Group, Kind, number, setting, switch, text};

pub(super) const BALANCER: Group = Group {
    title: "Control plane load balancer",
    about: "Without it, the VIP's owner serves all connections itself.",
    settings: &[
        switch("lb_enable")
            .flag("enableLoadBalancer")
            .key("enableLoadBalancer")
            .does("Balance connections across all API servers; no effect with etcd election"),
        setting("lb_port", Kind::Number(1, 65535), "6443")
            .flag("lbPort")
            .key("loadBalancerPort")
            .does("VIP port to load-balance"),
        text("lb_fwdmethod")
            .default("local")
            .flag("lbForwardingMethod")
            .key("loadBalancerForwardingMethod")
            .does("Forwarding method: local (automatic), masquerade, tunnel, directroute, bypass"),
        number("backend_health_check_interval", "5")
            .key("backendHealthCheckInterval")
            .does("API server health check interval in seconds; 0 means 5"),
    ],
};

const CHECK: &str = "control_plane_health_check_address";

pub(super) const HEALTH: Group = Group {
    title: "Control plane health check",
    about: "A node that fails the check withdraws its route or, without lb_enable, releases the Lease.",
    settings: &[
        text("control_plane_health_check_address")
            .flag("controlPlaneHealthCheckAddress")
            .key("controlPlaneHealthCheck.address")
            .does("Health check URL of the local API server; must return 200"),
        number("control_plane_health_check_period_seconds", "5")
            .flag("controlPlaneHealthCheckPeriodSeconds")
            .key("controlPlaneHealthCheck.periodSeconds")
            .does("Health check interval in seconds")
            .option_of(CHECK),
        number("control_plane_health_check_timeout_seconds", "3")
            .flag("controlPlaneHealthCheckTimeoutSeconds")
            .key("controlPlaneHealthCheck.timeoutSeconds")
            .does("Health check timeout in seconds")
            .option_of(CHECK),
        number("control_plane_health_check_failure_threshold", "3")
            .flag("controlPlaneHealthCheckFailureThreshold")
            .key("controlPlaneHealthCheck.failureThreshold")
            .does("Consecutive failures before the API server is marked down")
            .option_of(CHECK),
        text("control_plane_health_check_ca_path")
            .flag("controlPlaneHealthCheckCAPath")
            .key("controlPlaneHealthCheck.caPath")
            .does("CA bundle to trust in addition to the system's")
            .option_of(CHECK),
    ],
};

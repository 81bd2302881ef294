//! Explains what a valid Service is waiting for.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::Slice;

use crate::config::ServiceCondition;
use crate::settings::Services;

pub(super) fn no_address(rules: &Services) -> ServiceCondition {
    let text = match &rules.pools {
        Some(config_map) => format!(
            "it has no address yet: the ConfigMap {config_map} has no free one for it; add or \
             extend a pool there, or set the annotation kube-vip.io/loadbalancerIPs"
        ),
        None => "it has no address yet, and pools_enable is off; set the annotation \
                 kube-vip.io/loadbalancerIPs, or enable address pools"
            .to_owned(),
    };
    ServiceCondition { reason: "NoAddress", text, waits: true }
}

pub(super) fn no_endpoints(vips: &[IpAddr], slices: &[Arc<Slice>]) -> ServiceCondition {
    // Without Pods, the EndpointSlice controller writes a placeholder that has no ports.
    let (cause, remedy) = match slices.iter().all(|slice| slice.ports.is_empty()) {
        true => (
            "the selector matches no Pod that runs and has the target port",
            "compare it with `kubectl get pods --show-labels`",
        ),
        false => ("its Pods are not ready", "check their readiness probes"),
    };
    let vips: Vec<String> = vips.iter().map(ToString::to_string).collect();
    let text = format!(
        "no ready endpoints, so not announcing {}: {cause}; {remedy}, or to announce anyway set \
         the annotation kube-vip.io/allow-reconcile-without-endpoints: \"true\"",
        vips.join(", ")
    );
    ServiceCondition { reason: "NoEndpoints", text, waits: true }
}

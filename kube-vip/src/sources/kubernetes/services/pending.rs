//! Explains what a valid Service is waiting for.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::{Name, Service, Slice};

use crate::config::{self, ServiceCondition};
use crate::settings::{Class, Services};
use crate::sources::kubernetes::balancers;
use crate::text::{nearest, quote};

/// Builds the condition for a Service that has no address yet, with advice that suits the configured address pools.
pub(super) fn no_address(rules: &Services) -> ServiceCondition {
    let text = match &rules.pools {
        Some(_) if rules.metallb.is_some() => {
            "it has no address yet from an IPAddressPool; see its other events".to_owned()
        }
        Some(config_map) => format!(
            "it has no address yet from the pools in the ConfigMap {config_map}; add or extend \
             one, or set the annotation kube-vip.io/loadbalancerIPs"
        ),
        None => "it has no address yet, and pools_enable is off; set the annotation \
                 kube-vip.io/loadbalancerIPs, or enable address pools"
            .to_owned(),
    };
    ServiceCondition { reason: "NoAddress", text, waits: true }
}

/// Builds the condition for a Service without ready endpoints, with advice on the likely cause. `is_draining` means
/// that its `vips` are still announced for the sake of open connections.
pub(super) fn no_endpoints(
    vips: &[IpAddr],
    slices: &[Arc<Slice>],
    is_draining: bool,
) -> ServiceCondition {
    let has_no_pods =
        slices.iter().all(|slice| slice.ports.is_empty() || slice.backends.is_empty());
    let advice = if has_no_pods {
        "the selector matches no Pod that runs and has the target port; compare it with \
         `kubectl get pods --show-labels`"
    } else {
        "its Pods are not ready; check their readiness probes"
    };

    let vips: Vec<String> = vips.iter().map(ToString::to_string).collect();
    let vips = vips.join(", ");

    let text = if is_draining {
        format!("no ready endpoints, so only open connections continue at {vips}: {advice}")
    } else {
        format!(
            "no ready endpoints, so not announcing {vips}: {advice}, or to announce anyway \
             set the annotation kube-vip.io/allow-reconcile-without-endpoints: \"true\""
        )
    };
    // Waiting for endpoints is normal, so `waits` suppresses the warning in the log.
    ServiceCondition { reason: "NoEndpoints", text, waits: true }
}

/// If a Service is left to another load balancer, returns a configuration entry that only says why.
pub(super) fn left_to_other_balancer(
    name: &Name,
    service: &Service,
) -> Option<Arc<config::Service>> {
    let troubles = vec![balancers::condition(service)?];
    Some(Arc::new(config::Service { troubles, ..super::without_addresses(name, service) }))
}

/// Detects a probable typo in a Service's `loadBalancerClass`: this agent does not serve the class, but it resembles
/// kube-vip's, and no other load balancer has taken the Service.
///
/// Returns a configuration entry without addresses or ports, whose only purpose is to report the typo.
pub(super) fn wrong_class(
    name: &Name,
    service: &Service,
    own_class: &Class,
) -> Option<Arc<config::Service>> {
    let class = service.class.as_deref()?;
    if own_class.serves(Some(class)) {
        return None;
    }

    let is_similar = class.to_lowercase().replace('-', "").contains("kubevip")
        || nearest(class, &[&own_class.name]).is_some();
    let is_served_by_other = !service.ingress.is_empty();
    if !is_similar || is_served_by_other || service.annotations.is_on("ignore") {
        return None;
    }

    let remedy = match own_class.name.as_str() {
        "" => "without a class".to_owned(),
        name => format!("with the class {name}"),
    };
    let text = format!(
        "this agent does not serve the loadBalancerClass {}; recreate the Service {remedy}, or \
         set lb_class_name",
        quote(class)
    );

    let mut unserved = super::without_addresses(name, service);
    // `troubles` lists the entry's conditions. `waits` keeps this one from being logged as a warning.
    unserved.troubles = vec![ServiceCondition { reason: "ClassNotServed", text, waits: true }];
    Some(Arc::new(unserved))
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::services::Port;

    use super::*;

    #[test]
    fn an_empty_slice_with_ports_is_not_blamed_on_readiness() {
        let slice = Slice { ports: vec![Port::default()], ..Slice::default() };
        let condition = no_endpoints(&[], &[Arc::new(slice)], false);
        assert!(condition.text.contains("matches no Pod"), "{}", condition.text);
    }
}

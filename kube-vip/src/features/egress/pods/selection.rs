//! Decides which Services select each local Pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_kubernetes::pods::{Endpoints, Pod, Pods};
use kube_vip_kubernetes::services::Name;

use crate::config::{Egress, EgressService};
use crate::view::EgressPod;

/// Lists the Pods that belong to a Service with egress. Each Pod comes with its Services, of which the oldest is first.
/// With `includes_unselected`, or while one of them has no address, the other Pods are listed too, so that they do not
/// wait as unknown. The MAC addresses are filled in later.
pub(super) fn select(
    egress: &Egress,
    pods: &Pods,
    slices: &BTreeMap<Name, Endpoints>,
    includes_unselected: bool,
) -> Vec<EgressPod> {
    let mut services_oldest_first: Vec<_> = egress.services.iter().collect();
    services_oldest_first.sort_by_key(|(_, service)| &service.created);

    let mut selected = Vec::new();
    for (pod_name, pod) in pods {
        let mut services = Vec::new();
        for &(name, service) in &services_oldest_first {
            if name.namespace == pod_name.namespace && selects(name, service, pod, slices) {
                services.push(name.clone());
            }
        }

        // A Pod's status can be stale, and show an address that another Pod has by now.
        let own_addresses = pod.addresses.iter().filter(|address| owns_address(pod, address, pods));
        selected.push(EgressPod {
            // This pair changes whenever the Pod gets a new network namespace.
            sandbox: (pod.uid.clone(), pod.restarts),
            services,
            addresses: own_addresses.map(|address| (*address, None)).collect(),
        });
    }

    if !includes_unselected && !selected.iter().any(EgressPod::awaits_address) {
        selected.retain(|pod| !pod.services.is_empty());
    }
    selected
}

/// Whether a Service selects a Pod: by its labels or, without a selector, by the Service's EndpointSlices.
fn selects(
    name: &Name,
    service: &EgressService,
    pod: &Pod,
    slices: &BTreeMap<Name, Endpoints>,
) -> bool {
    if service.selector.is_empty() {
        return slices.values().any(|slice| {
            slice.service == *name
                && pod.addresses.iter().any(|address| slice.addresses.contains(address))
        });
    }
    service.selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
}

/// Whether an address that `pod` reports really is that Pod's.
///
/// If several Pods report one address, some of their statuses are stale. The address then counts only for a Pod that is
/// not terminating while all the others are.
fn owns_address(pod: &Pod, address: &IpAddr, pods: &Pods) -> bool {
    let mut other_users =
        pods.values().filter(|other| other.uid != pod.uid && other.addresses.contains(address));
    if pod.is_terminating {
        return other_users.next().is_none();
    }
    other_users.all(|other| other.is_terminating)
}

//! Finds load balancers that take Services which these agents already serve, for `kube-vip doctor`.
//!
//! That happens when one is installed later, or again after a takeover. Agents do not look for it while at rest.

use std::collections::BTreeMap;

use anyhow::Result;
use kube_vip_kubernetes::inspect::{Query, list};
use kube_vip_kubernetes::services::Name;
use kube_vip_kubernetes::{Client, Installation, survey};

use super::balancer::{Balancer, class_of};
use super::pods::BalancerPod;
use super::survey::list_pods;
use crate::config::Config;
use crate::status::condition::{Code, Condition};

/// Finds the load balancers that also handle Services which these agents already serve, typically because they were
/// installed later. Returns a condition for each load balancer whose Pods serve the same `loadBalancerClass` as such a
/// Service.
pub(crate) async fn find_competing_balancers(
    client: &Client,
    installation: &Installation,
    config: &Config,
) -> Result<Vec<Condition>> {
    // Agents that run from a manifest of Go kube-vip, the older implementation, may lack permission to list Pods.
    let mut pods = list_pods(client).await.unwrap_or_default();

    // The Pods of an installation without a name look like Go kube-vip's (`Balancer::KubeVip`), so ignore those. A real
    // Go kube-vip is still noticed, because it uses the same Leases.
    if installation.name().is_none() {
        pods.retain(|pod| pod.balancer != Balancer::KubeVip);
    }
    // MetalLB's controller announces nothing, and may be the address allocator that these agents rely on.
    pods.retain(|pod| !pod.only_allocates);
    if pods.is_empty() {
        return Ok(Vec::new());
    }

    let services = survey::services(&list(client, "/api/v1/services", Query::All).await?);

    // One served Service of each class suffices as an example.
    let mut served_by_class = BTreeMap::new();
    for (name, service) in services.iter() {
        let is_served = config.services.get(name).is_some_and(|served| !served.vips.is_empty());
        if is_served {
            served_by_class.entry(class_of(service)).or_insert(name);
        }
    }

    let mut conditions = BTreeMap::new();
    for pod in &pods {
        let contested = pod.classes.iter().find_map(|class| served_by_class.get(class.as_str()));
        let Some(service) = contested else { continue };
        conditions.insert(&pod.balancer, conflict_condition(pod, service));
    }
    Ok(conditions.into_values().collect())
}

/// Builds the `kube-vip doctor` finding for another load balancer's `pod`, which also handles a `service` that kube-vip
/// serves.
fn conflict_condition(pod: &BalancerPod, service: &Name) -> Condition {
    let balancer = &pod.balancer;
    let message = format!(
        "{balancer} runs as the Pod {}, and also takes Services that kube-vip serves, such as \
         {service}",
        pod.name
    );
    let remedy = format!(
        "remove {balancer}, or give it a loadBalancerClass; to go back to it, run `kube-vip \
         uninstall`"
    );
    Code::OtherLoadBalancer.condition(balancer, message, remedy)
}

//! Keeps the allocator away from the Services and the Lease of another load balancer.

use std::collections::HashSet;
use std::sync::Arc;

use tokio::sync::watch;

use crate::services::Services;

/// The Lease in `kube-system` that Go kube-vip's cloud provider holds while it allocates addresses.
pub const CLOUD_PROVIDER_LEASE: &str = "kube-vip-cloud-controller";

#[derive(Clone, Debug)]
pub struct Scope {
    /// The Services that the agent has judged. Those of other load balancers appear as ignored.
    pub services: watch::Receiver<Option<Services>>,
    /// The agent judges only this namespace, while the allocator serves all.
    pub namespace: Option<String>,
    /// The name of the Lease to campaign for; `None` until it is known.
    pub lease: watch::Receiver<Option<String>>,
}

/// Returns the UIDs of the Services without the `ignore` annotation. Users can set it, and the agent adds it to its own
/// copy of each Service that it leaves to another load balancer.
pub(super) fn admitted(services: &Services) -> HashSet<Arc<str>> {
    let admitted = services.values().filter(|service| !service.annotations.is_on("ignore"));
    admitted.map(|service| Arc::clone(&service.uid)).collect()
}

//! Resolves a configured Lease name, whose namespace defaults to the Pod's.

use kube_vip_kubernetes::client;
use kube_vip_kubernetes::lease::LeaseName;

use crate::settings::Lease;

/// Resolves a configured Lease to its namespace and name. The namespace defaults to that of the agent's Pod, and then
/// to the setting's fallback.
pub(crate) fn lease_name(lease: &Lease) -> anyhow::Result<LeaseName> {
    let name = match &lease.namespace {
        Some(namespace) => format!("{namespace}/{}", lease.name),
        None => lease.name.clone(),
    };

    let pod_namespace = client::own_namespace();
    Ok(LeaseName::new(&name, pod_namespace.as_deref(), &lease.fallback_namespace)?)
}

//! Estimates the size of a cluster with one small request.

use kube::Api;
use kube::api::ListParams;

use super::{Service, api};
use crate::cache::Cached as _;
use crate::client::{Access, LazyClient};
use crate::objects;

const SAMPLE_SIZE: u32 = 32;

/// Extrapolates the ports of all Services of type LoadBalancer from the first Services. `None` if there is no sample.
#[doc(hidden)]
pub async fn estimate_ports(server: &Access, namespace: Option<&str>) -> Option<usize> {
    let client = LazyClient::new(server.clone()).client().await.ok()?;
    let services: Api<objects::Service> = api(namespace)(client);
    let sample = services.list(&ListParams::default().limit(SAMPLE_SIZE)).await.ok()?;

    let ports: usize =
        sample.iter().filter_map(Service::read).map(|service| service.ports.len()).sum();
    let remaining = usize::try_from(sample.metadata.remaining_item_count.unwrap_or(0)).ok()?;
    Some(ports + ports.checked_mul(remaining)?.checked_div(sample.items.len())?)
}

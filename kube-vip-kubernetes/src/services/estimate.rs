//! Estimates the size of a cluster with one small request.

use kube::Api;
use kube::api::ListParams;

use super::{Service, api};
use crate::cache::Cached as _;
use crate::client::{Access, LazyClient};
use crate::objects;

const SAMPLE_SIZE: u32 = 32;

/// Estimates the total number of ports of all LoadBalancer Services from one small page of
/// Services. `None` if the request fails or there are no Services.
pub async fn estimate_ports(server: &Access, namespace: Option<&str>) -> Option<usize> {
    let client = LazyClient::new(server.clone()).client().await.ok()?;
    let services: Api<objects::Service> = api(namespace)(client);
    let sample = services.list(&ListParams::default().limit(SAMPLE_SIZE)).await.ok()?;

    let ports: usize =
        sample.iter().filter_map(Service::read).map(|service| service.ports.len()).sum();
    extrapolate(ports, sample.items.len(), sample.metadata.remaining_item_count.unwrap_or(0))
}

/// Estimates the number of ports of all Services, from a sample of `sampled` Services with `ports` ports. `remaining`
/// is the number of other Services. Returns `None` for an empty sample or an invalid count.
fn extrapolate(ports: usize, sampled: usize, remaining: i64) -> Option<usize> {
    let remaining = usize::try_from(remaining).ok()?;
    let remaining_ports = ports.checked_mul(remaining)?.checked_div(sampled)?;
    remaining_ports.checked_add(ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_services_are_taken_to_be_like_the_sample() {
        assert_eq!(extrapolate(16, 32, 9968), Some(5000));
        assert_eq!(extrapolate(16, 32, 0), Some(16));
    }

    #[test]
    fn an_empty_sample_or_an_invalid_count_gives_no_estimate() {
        assert_eq!(extrapolate(0, 0, 0), None);
        assert_eq!(extrapolate(16, 32, -1), None);
        assert_eq!(extrapolate(16, 32, i64::MAX), None);
    }
}

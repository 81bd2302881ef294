//! Indexes the subnets of Service backends, to rule out that a new VIP is a backend's address without scanning all
//! backends.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::CowMap;

use crate::config::{LoadBalancer, ServicePorts};

/// The number of backends in each /16 or /64.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendNetworks(CowMap<IpNet, usize>);

impl BackendNetworks {
    /// Returns a copy of these counts of backends per subnet, adjusted for the Service ports that differ between
    /// `before` and `now`.
    pub(super) fn updated(&self, before: &ServicePorts, now: &ServicePorts) -> Self {
        let mut networks = self.clone();
        for change in before.changes(now) {
            networks.replace_balancer(change.old, change.new);
        }
        networks
    }

    /// Updates the number of backends per subnet for a changed Service port: adds the backends of `new`, and subtracts
    /// those of `old`. A subnet without backends is removed.
    pub(super) fn replace_balancer(
        &mut self,
        old: Option<&Arc<LoadBalancer>>,
        new: Option<&Arc<LoadBalancer>>,
    ) {
        let Self(counts) = self;

        if let Some(new) = new {
            for (network, added) in subnet_counts(new) {
                match counts.get_mut(&network) {
                    Some(count) => *count += added,
                    None => counts.insert(network, added),
                }
            }
        }

        if let Some(old) = old {
            for (network, removed) in subnet_counts(old) {
                let count = counts.get(&network).copied().unwrap_or(0);
                let remaining = count.saturating_sub(removed);
                counts.set(&network, (remaining > 0).then_some(remaining));
            }
        }
    }

    /// Whether `address` may be a backend's. Only the number of backends per subnet is known, so this is true if any
    /// backend is in the same /16 or /64.
    pub(super) fn may_be_backend_address(&self, address: IpAddr) -> bool {
        self.0.contains_key(&bucket_of(address))
    }
}

/// Yields each subnet of a load balancer's backends, with the number of backends in it. Only adjacent backends are
/// counted together, which is efficient because they are sorted.
fn subnet_counts(balancer: &LoadBalancer) -> impl Iterator<Item = (IpNet, usize)> {
    let runs =
        balancer.backends.chunk_by(|one, next| bucket_of(one.address) == bucket_of(next.address));
    runs.map(|run| (bucket_of(run[0].address), run.len()))
}

/// The /16 or /64 under which `address` is counted. That is only a coarse key for the index, not the real subnet.
fn bucket_of(address: IpAddr) -> IpNet {
    let prefix_len = if address.is_ipv4() { 16 } else { 64 };
    IpNet::new_assert(address, prefix_len).trunc()
}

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
    /// Returns the index updated from the ports `before` to `now`.
    pub(super) fn updated(&self, before: &ServicePorts, now: &ServicePorts) -> Self {
        let mut networks = self.clone();
        before.changes(now).for_each(|change| networks.replace_balancer(change.old, change.new));
        networks
    }

    /// Replaces the counts of `old`'s backends with those of `new`'s.
    pub(super) fn replace_balancer(
        &mut self,
        old: Option<&Arc<LoadBalancer>>,
        new: Option<&Arc<LoadBalancer>>,
    ) {
        let counts = &mut self.0;
        for (network, count) in new.into_iter().flat_map(|it| subnet_counts(it)) {
            counts.insert(network, counts.get(&network).map_or(count, |it| it + count));
        }
        for (network, count) in old.into_iter().flat_map(|it| subnet_counts(it)) {
            let left = counts.get(&network).map(|it| it.saturating_sub(count));
            counts.set(&network, left.filter(|it| *it > 0));
        }
    }

    /// Whether an address may be a backend's.
    pub(super) fn may_have(&self, address: IpAddr) -> bool {
        self.0.contains_key(&network(address))
    }
}

/// Counts consecutive backends per subnet; they are sorted, so runs are long.
fn subnet_counts(balancer: &LoadBalancer) -> impl Iterator<Item = (IpNet, usize)> {
    let runs =
        balancer.backends.chunk_by(|one, next| network(one.address) == network(next.address));
    runs.map(|run| (network(run[0].address), run.len()))
}

fn network(address: IpAddr) -> IpNet {
    IpNet::new_assert(address, if address.is_ipv4() { 16 } else { 64 }).trunc()
}

//! Adds an unchanged Service from its cache entry, if it still fits.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::Name;

use super::Builder;
use crate::config::{LoadBalancer, TransportAddr};
use crate::sources::kubernetes::cache::CacheEntry;
use crate::sources::kubernetes::capacity::{self, MAX_EXTRA_SLOTS};

impl<'a> Builder<'a, '_> {
    /// Adds an unchanged Service from its cache entry. Returns false, and adds nothing, if it must be evaluated afresh:
    /// its result was not cached, or it has warnings, depends on where its Pods run, no longer fits into the eBPF maps,
    /// or conflicts with another Service.
    pub(super) fn add_cached(&mut self, name: &'a Name, entry: &CacheEntry) -> bool {
        let CacheEntry { service, balancers, .. } = entry;
        let Some(evaluated) = &entry.evaluated else { return false };
        let vips = &evaluated.vips;

        // An announcement says how one address is announced. It depends on the pools, so it is not cached.
        let Ok(announcements) = self.announcements(name, service, vips) else { return false };
        for (_, announcement) in &announcements {
            if !announcement.warnings.is_empty() || announcement.needs_local_pod(service) {
                return false;
            }
        }

        // The last test also reserves the backends, which is then confirmed or undone.
        let fits = self.has_room_for(vips, balancers)
            && !self.has_conflict(name, vips, balancers)
            && self.reserve_backends(balancers);
        self.backends.commit_or_roll_back(fits);
        if !fits {
            return false;
        }

        for address in transport_addresses(vips, balancers) {
            self.port_owners.insert(address, name);
        }
        self.register_ports(balancers);
        self.add_or_update_vips(name, service, announcements);
        self.evaluated.push(Arc::clone(evaluated));
        true
    }

    /// Whether a Service with these `vips` and `balancers` fits into the limits on addresses, Maglev table slots and
    /// frontends.
    fn has_room_for(&self, vips: &[IpAddr], balancers: &[Arc<LoadBalancer>]) -> bool {
        // Only the slots beyond each table's default size are limited.
        let extra_slots: usize =
            balancers.iter().map(|balancer| capacity::extra_slots_of_port(balancer)).sum();
        let frontends = vips.len() * balancers.len();

        self.has_room_for_vips(vips)
            && self.extra_slots + extra_slots <= MAX_EXTRA_SLOTS
            && self.frontends() + frontends <= self.config.limits.frontends as usize
    }

    /// Whether a node has one of the addresses, or another Service one of the ports.
    fn has_conflict(&self, name: &Name, vips: &[IpAddr], balancers: &[Arc<LoadBalancer>]) -> bool {
        // A Node may report an address as its own, or a pool may declare it to be a node's.
        if vips.iter().any(|vip| self.node_by_address.contains_key(vip)) {
            return true;
        }
        if self.pools.is_some_and(|pools| pools.has_node_address(vips)) {
            return true;
        }

        transport_addresses(vips, balancers)
            .any(|address| self.conflicting_service(&address, name).is_some())
    }

    /// Returns false at the first load balancer whose backends do not fit.
    fn reserve_backends(&mut self, balancers: &[Arc<LoadBalancer>]) -> bool {
        let capacity = capacity::max_pod_backends(&self.config.limits);
        balancers.iter().all(|balancer| self.backends.reserve(balancer, &self.ports, capacity))
    }
}

/// Each load balancer's port on each of `vips`.
fn transport_addresses(
    vips: &[IpAddr],
    balancers: &[Arc<LoadBalancer>],
) -> impl Iterator<Item = TransportAddr> {
    balancers
        .iter()
        .flat_map(|balancer| vips.iter().map(|vip| (*vip, balancer.port, balancer.protocol)))
}

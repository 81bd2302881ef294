//! Shares capacity fairly between namespaces when not all Services fit.
//!
//! Services of the namespace with the largest share are dropped first. The order depends only on the current
//! Services, so all nodes agree on it.

use std::collections::HashMap;
use std::sync::Arc;

use kube_vip_common::lease::LEASES;
use kube_vip_common::source::RANGES;
use kube_vip_kubernetes::services::{Name, Service, Slice};

use super::capacity::{self, MAX_EXTRA_SLOTS};
use super::ports::table_size;
use crate::config::Limits;

/// A Service's demand for each resource, in millionths of the capacity.
pub(super) type Shares = [u64; 5];

/// Counts of addresses, ports, backends, source ranges and extra Maglev slots.
pub(super) type Amounts = [usize; 5];

/// The index of addresses in [`Amounts`].
pub(super) const ADDRESSES: usize = 0;

/// The index of backends in [`Amounts`].
pub(super) const BACKENDS: usize = 2;

/// Returns the capacity of each limited resource: addresses, frontends, backends, source ranges, and Maglev table slots
/// beyond the default size.
pub(super) fn totals(limits: &Limits) -> Amounts {
    let max_addresses = LEASES;
    let max_frontends = limits.frontends as usize;
    let max_source_ranges = RANGES;
    [
        max_addresses,
        max_frontends,
        capacity::max_pod_backends(limits),
        max_source_ranges,
        MAX_EXTRA_SLOTS,
    ]
}

/// Returns the share of each limited resource, such as ports and backends, that a Service with `vip_count` addresses
/// needs. The unit is millionths of the resource's capacity.
pub(super) fn required_share(
    service: &Service,
    vip_count: usize,
    slices: &[Arc<Slice>],
    limits: &Limits,
) -> Shares {
    let demand = demand(service, vip_count, slices);
    let capacity = totals(limits);
    std::array::from_fn(|resource| {
        demand[resource] as u64 * 1_000_000 / capacity[resource].max(1) as u64
    })
}

/// Returns an upper bound on the limited resources that a Service with `vip_count` addresses uses: VIPs, frontends,
/// backends, source ranges, and Maglev table slots beyond the default size.
pub(super) fn demand(service: &Service, vip_count: usize, slices: &[Arc<Slice>]) -> Amounts {
    // A port's backends are shared by all of the Service's addresses, so they count only once.
    let mut backends = 0;
    for slice in slices {
        let served_ports = service.ports.iter().filter(|port| slice.has(port)).count();
        backends += served_ports * slice.backends.len();
    }

    let (table_size, _parse_error) = table_size(service);
    let frontends = vip_count * service.ports.len();
    let source_ranges = frontends * service.source_ranges.len();
    let extra_slots = frontends * capacity::extra_slots(table_size);
    [vip_count, frontends, backends, source_ranges, extra_slots]
}

/// Returns the order in which Services get capacity, so that namespaces share it fairly (dominant resource fairness).
/// `need` gives the share of each resource that a Service needs.
///
/// A Service's rank is the largest share of any resource that its namespace has used up to and including it. The order
/// within a namespace is preserved.
pub(super) fn fair_order<'a>(
    services: &[(&'a Name, &'a Arc<Service>)],
    need: impl Fn(&Name, &Service) -> Shares,
) -> Vec<(&'a Name, &'a Arc<Service>)> {
    let mut by_namespace: HashMap<&str, Shares> = HashMap::new();
    let mut ranked = Vec::with_capacity(services.len());
    for &(name, service) in services {
        let shares = by_namespace.entry(&name.namespace).or_default();
        for (share, needed) in shares.iter_mut().zip(need(name, service)) {
            *share = share.saturating_add(needed);
        }

        let dominant_share = shares.iter().copied().max();
        ranked.push((dominant_share, name, service));
    }

    ranked.sort_by_key(|(dominant_share, ..)| *dominant_share);
    ranked.into_iter().map(|(_, name, service)| (name, service)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_user_is_cut_first() {
        let service = Arc::new(Service::default());
        // (namespace, address share, backend share), oldest first.
        let all =
            [("big", 90, 0), ("a", 10, 0), ("b", 0, 30), ("a", 10, 10), ("big", 1, 0), ("b", 5, 1)];
        let names = all.iter().enumerate().map(|(number, (namespace, ..))| Name {
            namespace: (*namespace).into(),
            name: number.to_string().into(),
        });
        let names: Vec<Name> = names.collect();
        let ours: Vec<_> = names.iter().map(|name| (name, &service)).collect();
        let need = |name: &Name, _: &Service| {
            let (_, one, other) = all[name.name.parse::<usize>().unwrap()];
            [one, 0, other, 0, 0]
        };
        let turns = fair_order(&ours, need);
        let turns: Vec<&str> = turns.iter().map(|(name, _)| &*name.name).collect();
        assert_eq!(turns, ["1", "3", "2", "5", "0", "4"]);
    }
}

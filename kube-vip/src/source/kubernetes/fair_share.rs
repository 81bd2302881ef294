//! Who goes without where there is not room for all Services.
//!
//! As long as there is room everybody gets what he asks for. Where there is not, room is given to one namespace as to
//! another, so those go without first whose namespace has most before them. What a Service is to a namespace follows from
//! the Services alone, so all nodes come to the same, whatever they knew before.

use std::collections::HashMap;
use std::sync::Arc;

use kube_vip_common::lease::LEASES;
use kube_vip_common::source::RANGES;
use kube_vip_kubernetes::services::{Name, Service, Slice};

use super::capacity::{self, SLOTS};
use super::ports::table_size;
use crate::config::Limits;

/// What a Service asks for of each kind of room, in millionths of what there is.
pub(super) type Need = [u64; 5];

/// Addresses, ports, backends, source ranges and slots of larger tables.
pub(super) type Amounts = [usize; 5];

/// The place of backends among those.
pub(super) const BACKENDS: usize = 2;

/// The room that there is.
pub(super) fn room(limits: &Limits) -> Amounts {
    [LEASES, limits.frontends as usize, capacity::for_pods(limits), RANGES, SLOTS]
}

/// The share of it that a Service with so many addresses asks for.
pub(super) fn need(service: &Service, vips: usize, slices: &[Arc<Slice>], limits: &Limits) -> Need {
    let (asked, all) = (demand(service, vips, slices), room(limits));
    std::array::from_fn(|kind| asked[kind] as u64 * 1_000_000 / all[kind].max(1) as u64)
}

/// The most that a Service with so many addresses takes.
pub(super) fn demand(service: &Service, vips: usize, slices: &[Arc<Slice>]) -> Amounts {
    let ports = vips * service.ports.len();
    let serving = |slice: &Arc<Slice>| {
        let served = service.ports.iter().filter(|port| slice.has(port));
        served.count() * slice.backends.len()
    };
    let slots = capacity::larger(table_size(service).0);
    let backends = slices.iter().map(serving).sum();
    [vips, ports, backends, ports * service.source_ranges.len(), ports * slots]
}

/// The same Services in the order in which they get room: by how much their namespace has once they have theirs, of
/// whatever it has most. Within a namespace the order stays.
pub(super) fn in_turn<'a>(
    ours: &[(&'a Name, &'a Arc<Service>)],
    need: impl Fn(&Name, &Service) -> Need,
) -> Vec<(&'a Name, &'a Arc<Service>)> {
    let mut had: HashMap<&str, Need> = HashMap::new();
    let mut all: Vec<_> = ours
        .iter()
        .map(|(name, service)| {
            let has = had.entry(&name.namespace).or_default();
            for (has, more) in has.iter_mut().zip(need(name, service)) {
                *has = has.saturating_add(more);
            }
            (has.iter().copied().max(), (*name, *service))
        })
        .collect();
    all.sort_by_key(|(most, _)| *most);
    all.into_iter().map(|(_, service)| service).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_most_goes_without_first() {
        let service = Arc::new(Service::default());
        // Each with the part of one kind of room that it needs, the oldest first.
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
        let turns = in_turn(&ours, need);
        let turns: Vec<&str> = turns.iter().map(|(name, _)| &*name.name).collect();
        assert_eq!(turns, ["1", "3", "2", "5", "0", "4"]);
    }
}

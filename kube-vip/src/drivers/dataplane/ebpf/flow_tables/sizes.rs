//! The tables of each group, and their sizes.

use aya::util::online_cpus;
use kube_vip_common::fragment::FRAGMENTS;
use kube_vip_common::growth::Group;

use crate::config::Limits;

/// Tables grow by this factor, when more than this fraction of them is in use.
const FACTOR: u32 = 4;

/// Clients of rate-limited frontends.
const RATES: u32 = 16384;

#[derive(Clone, Copy)]
pub(crate) struct Spec {
    pub name: &'static str,
    /// The array through which the programs reach the table.
    pub outer: &'static str,
    pub entries_per_flow: u32,
}

pub(crate) fn tables(group: Group) -> &'static [Spec] {
    macro_rules! specs {
        ($($name:literal: $entries:literal),+) => {
            &[$(Spec { name: $name, outer: concat!($name, "_REF"), entries_per_flow: $entries }),+]
        };
    }
    match group {
        Group::Flows4 => specs!("FLOWS4": 1, "REVERSE4": 1, "HALF4": 2),
        Group::Flows6 => specs!("FLOWS6": 1, "REVERSE6": 1, "HALF6": 2),
        Group::Nat4 => specs!("NAT4": 2),
        Group::Nat6 => specs!("NAT6": 2),
        Group::Strays4 => specs!("STRAYS4": 1),
        Group::Strays6 => specs!("STRAYS6": 1),
        Group::Clients => specs!("CLIENTS": 1),
        Group::Rates => specs!("RATES": 1),
        Group::Fragments => specs!("FRAGS": 1),
    }
}

pub(crate) fn all() -> impl DoubleEndedIterator<Item = (Group, Spec)> {
    Group::ALL.into_iter().flat_map(|group| tables(group).iter().map(move |spec| (group, *spec)))
}

/// The number of entries that a table has when its group holds `flows`.
pub(crate) fn entries(group: Group, spec: Spec, limits: &Limits, flows: u32) -> u32 {
    let limit = match group {
        Group::Flows6 | Group::Nat6 | Group::Strays6 if !limits.ipv6 => return 1,
        Group::Flows4 | Group::Flows6 if spec.entries_per_flow == 2 => limits.half_open,
        Group::Flows4 | Group::Flows6 | Group::Strays4 | Group::Strays6 | Group::Clients => {
            limits.flows
        }
        Group::Nat4 | Group::Nat6 => limits.nat,
        Group::Rates => RATES,
        Group::Fragments => FRAGMENTS as u32,
    };
    let mut capacity = if limits.grows { initial(group) } else { limit };
    while capacity < limit && flows > capacity / FACTOR {
        capacity = capacity.saturating_mul(FACTOR);
    }
    capacity.min(limit).saturating_mul(spec.entries_per_flow)
}

/// Each CPU reserves up to 128 free entries (Linux `kernel/bpf/bpf_lru_list.c`, `LOCAL_FREE_TARGET`), so a table that
/// is small for the machine would evict long before it is full.
fn initial(group: Group) -> u32 {
    let cpus = online_cpus().map_or(64, |cpus| cpus.len() as u32).next_power_of_two().max(4);
    match group {
        Group::Strays4 | Group::Strays6 | Group::Rates | Group::Fragments => 256 * cpus,
        _ => 1024 * cpus,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_at_most_a_quarter_full_until_its_limit() {
        let limits = Limits { grows: true, nat: 3_000_000, ..Limits::default() };
        let size = |limits, flows| entries(Group::Nat4, tables(Group::Nat4)[0], limits, flows) / 2;
        let first = size(&limits, 0);
        assert_eq!(
            [first / 4, first / 4 + 1, u32::MAX].map(|flows| size(&limits, flows)),
            [first, 4 * first, limits.nat]
        );
        let fixed = Limits { grows: false, ..limits };
        assert_eq!(size(&fixed, 0), limits.nat);
    }
}

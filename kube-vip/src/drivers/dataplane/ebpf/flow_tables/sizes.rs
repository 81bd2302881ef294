//! The tables of each group, and their sizes.

use std::path::Path;
use std::sync::LazyLock;

use aya::util::online_cpus;
use kube_vip_common::fragment::FRAGMENTS;
use kube_vip_common::growth::Group;

use crate::config::Limits;
use crate::linux::memory;

/// Up to this capacity, a table needs most of its room for the flows that begin while it grows.
const SMALL_CAPACITY: u32 = 16384;

/// Flows that are never confirmed enlarge the tables of established flows only as this many would.
const SYN_FLOOD_ALLOWANCE: u32 = SMALL_CAPACITY / 4;

/// A large half-open table has room for at least one in this many of all flows, which gives it half the capacity of the
/// other tables. A smaller one would have the agent check all tables more often.
const HALF_OPEN_DIVISOR: u32 = 3;

/// Clients of rate-limited frontends.
const MAX_RATE_LIMITED_CLIENTS: u32 = 16384;

/// The memory that justifies the default `limits.flows` once more. Full tables take a fifth of it.
const MEMORY_PER_FACTOR: u64 = 256 << 20;

/// A flood grows the tables to their limit at once, and new flows are dropped while they are allocated.
const MAX_MEMORY_FACTOR: u64 = 4;

/// Without a tighter limit, the agent assumes that one part in this many of the host's memory is its own.
const HOST_MEMORY_DIVISOR: u64 = 4;

#[derive(Clone, Copy)]
pub(crate) struct Spec {
    pub name: &'static str,
    /// The array through which the programs reach the table.
    pub outer_name: &'static str,
    pub entries_per_flow: u32,
}

/// The eBPF maps in a group of flow tables, each with the number of entries that one flow takes in it. A table that
/// holds both directions of a flow needs two.
///
/// The programs reach each table through an array of maps, named `<table>_REF`, so that it can be replaced.
pub(crate) fn tables(group: Group) -> &'static [Spec] {
    macro_rules! specs {
        ($($name:literal: $entries:literal),+) => {
            &[$(Spec { name: $name, outer_name: concat!($name, "_REF"), entries_per_flow: $entries }),+]
        };
    }
    match group {
        // Flows to local backends: the established ones, their replies, and the half-open ones.
        Group::Flows4 => specs!("FLOWS4": 1, "REVERSE4": 1, "HALF4": 2),
        Group::Flows6 => specs!("FLOWS6": 1, "REVERSE6": 1, "HALF6": 2),
        Group::Nat4 => specs!("NAT4": 2),
        Group::Nat6 => specs!("NAT6": 2),
        // Flows that live on a peer.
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

/// The size in map entries that the table `spec` needs when its group holds `flows`. A table starts small and grows in
/// steps up to its limit. A flow may take more than one entry.
pub(crate) fn entries(group: Group, spec: Spec, limits: &Limits, flows: u32) -> u32 {
    let is_for_ipv6 = matches!(group, Group::Flows6 | Group::Nat6 | Group::Strays6);
    if is_for_ipv6 && !limits.ipv6 {
        // The table is unused, but a map needs at least one entry.
        return 1;
    }

    // Capacities count flows.
    let max_capacity = max_capacity(group, spec, limits);
    let mut capacity = if limits.grows { initial_capacity(group) } else { max_capacity };
    while capacity < max_capacity && flows > max_load(capacity) {
        let growth_factor = if capacity < SMALL_CAPACITY { 4 } else { 2 };
        capacity = capacity.saturating_mul(growth_factor);
    }
    capacity.min(max_capacity).saturating_mul(spec.entries_per_flow)
}

/// The size in map entries beyond which the table `spec` never grows.
pub(crate) fn full_size(group: Group, spec: Spec, limits: &Limits) -> u32 {
    entries(group, spec, limits, u32::MAX)
}

/// The most flows that the configuration allows in the table `spec`. Strays are records of flows that live on a peer.
fn max_capacity(group: Group, spec: Spec, limits: &Limits) -> u32 {
    if is_half_open(group, spec) {
        return limits.half_open;
    }

    match group {
        Group::Flows4 | Group::Flows6 | Group::Strays4 | Group::Strays6 | Group::Clients => {
            max_flows(limits)
        }
        Group::Nat4 | Group::Nat6 => limits.nat,
        Group::Rates => MAX_RATE_LIMITED_CLIENTS,
        Group::Fragments => FRAGMENTS as u32,
    }
}

/// The number of flows above which a table grows: three eighths of its capacity, or a quarter for a small table. The
/// rest is for the flows that begin while it grows, and those weigh more in a small table.
pub(super) fn max_load(capacity: u32) -> u32 {
    if capacity <= SMALL_CAPACITY { capacity / 4 } else { capacity / 8 * 3 }
}

/// The flows for which a group's tables need room.
#[derive(Clone, Copy)]
pub(super) struct Demand {
    /// Those in the tables, without half-open ones.
    pub(super) stored: u32,
    /// Those that began lately, or [`Self::OVERRUN`].
    pub(super) recent: u32,
    /// At most this many of the recent ones are still half-open.
    pub(super) unconfirmed: u32,
}

impl Demand {
    /// The value of `recent` if flows have begun faster than the agent could make room for them.
    pub(super) const OVERRUN: u32 = u32::MAX;

    /// Adds flows that the agent itself is about to store. They are added to all three counts (stored, recently begun,
    /// and possibly half-open), so that each table gets room for them.
    pub(super) fn plus_incoming(self, incoming: u32) -> Self {
        Self {
            stored: self.stored.saturating_add(incoming),
            recent: self.recent.saturating_add(incoming),
            unconfirmed: self.unconfirmed.saturating_add(incoming),
        }
    }

    /// The number of flows that need room: those in the tables, or those that began recently if they are more. The two
    /// sets overlap, so they are not added.
    pub(super) fn needed_flows(self) -> u32 {
        self.stored.max(self.recent)
    }

    /// The number of flows for which the table `spec` needs room, given its present `capacity`.
    ///
    /// Most tables need room for all stored or recently begun flows. But recent flows may be a SYN flood, so the tables
    /// of established flows get room for at most [`SYN_FLOOD_ALLOWANCE`] of them. The table of half-open flows has a
    /// rule of its own.
    pub(super) fn for_table(self, group: Group, spec: Spec, capacity: u32) -> u32 {
        if is_half_open(group, spec) {
            return self.for_half_open_table();
        }

        let holds_only_established_flows = matches!(group, Group::Flows4 | Group::Flows6);
        // `OVERRUN` means that flows begin faster than the agent can make room. Only completed handshakes are stored,
        // so a table that is over half full shows that this burst is no SYN flood.
        let is_burst_of_connections = self.recent == Self::OVERRUN && self.stored > capacity / 2;
        if !holds_only_established_flows || is_burst_of_connections {
            return self.needed_flows();
        }
        self.stored.max(self.recent.min(SYN_FLOOD_ALLOWANCE))
    }

    /// The number of flows for which the table of half-open flows needs room. Completed handshakes leave that table, so
    /// it usually needs room for only a part of all flows.
    fn for_half_open_table(self) -> u32 {
        let total = self.needed_flows();
        let are_flows_few = total <= SYN_FLOOD_ALLOWANCE;
        let has_run_out_of_room = self.recent == Self::OVERRUN;
        if are_flows_few || has_run_out_of_room {
            return total;
        }
        let half_open_flows = self.unconfirmed;
        let minimum = (total / HALF_OPEN_DIVISOR).max(SYN_FLOOD_ALLOWANCE);
        half_open_flows.max(minimum)
    }
}

/// Whether `spec` is the table of half-open flows. Of the three tables for local flows, only that one holds both
/// directions, and so has two entries per flow.
pub(super) fn is_half_open(group: Group, spec: Spec) -> bool {
    matches!(group, Group::Flows4 | Group::Flows6) && spec.entries_per_flow == 2
}

/// The most established flows that a table may hold: the configured limit, or more if the table grows on demand and the
/// host has enough memory.
pub(super) fn max_flows(limits: &Limits) -> u32 {
    static MEMORY_FACTOR: LazyLock<u32> = LazyLock::new(|| memory_factor(Path::new("/")));
    if !limits.grows {
        return limits.flows;
    }

    // The memory suffices for 1, 2 or 4 times the default limit. So multiply at most that default, even if a higher
    // limit is configured.
    let base_limit = limits.flows.min(Limits::default().flows);
    let limit_by_memory = base_limit * *MEMORY_FACTOR;
    limits.flows.max(limit_by_memory)
}

/// The factor by which the available memory allows raising the limit of flows: 1, 2 or 4. `root` is the directory that
/// contains `proc` and `sys`.
fn memory_factor(root: &Path) -> u32 {
    let share = memory::total(root).unwrap_or(0) / HOST_MEMORY_DIVISOR;
    let available = share.min(memory::cgroup_limit(root).unwrap_or(u64::MAX));
    let factor = (available / MEMORY_PER_FACTOR).clamp(1, MAX_MEMORY_FACTOR);
    // Round down to a power of two, because a hash map's bucket count is always a power of two.
    1 << factor.ilog2()
}

static CPUS: LazyLock<u32> = LazyLock::new(|| online_cpus().map_or(64, |cpus| cpus.len() as u32));

/// How many of an LRU map's `entries` can be filled before the kernel may begin to evict. The kernel sets free entries
/// aside for each CPU, and may evict while other CPUs still have theirs.
pub(super) fn usable_entries(entries: u32) -> u32 {
    /// `LOCAL_FREE_TARGET` in Linux `kernel/bpf/bpf_lru_list.c`.
    const FREE_ENTRIES_PER_CPU: u32 = 128;

    let safety_margin = FREE_ENTRIES_PER_CPU + entries / 32;
    let reserve = FREE_ENTRIES_PER_CPU * *CPUS + safety_margin;
    entries - reserve.min(entries / 2)
}

/// The number of flows for which a group's tables have room at first.
///
/// It scales with the CPUs. Each reserves up to 128 free entries (Linux `kernel/bpf/bpf_lru_list.c`,
/// `LOCAL_FREE_TARGET`), so a table that is small for the machine would evict long before it is full.
fn initial_capacity(group: Group) -> u32 {
    let cpus = CPUS.next_power_of_two().max(4);
    match group {
        Group::Strays4 | Group::Strays6 | Group::Rates | Group::Fragments => 256 * cpus,
        _ => 1024 * cpus,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn the_flow_limit_follows_the_memory_of_the_host_or_container() {
        let root = TempDir::new();
        assert_eq!(memory_factor(root.path()), 1);
        let after_writing = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            memory_factor(root.path())
        };
        assert_eq!(after_writing("proc/meminfo", "MemTotal:     950000 kB\n"), 1);
        assert_eq!(after_writing("proc/meminfo", "MemTotal:    3900000 kB\n"), 2);
        assert_eq!(after_writing("proc/meminfo", "MemTotal:  128000000 kB\n"), 4);
        assert_eq!(after_writing("proc/self/cgroup", "4:memory:/old\n0::/pod/agent\n"), 4);
        assert_eq!(after_writing("sys/fs/cgroup/pod/agent/memory.max", "max\n"), 4);
        assert_eq!(after_writing("sys/fs/cgroup/pod/memory.max", "536870912\n"), 2);
        assert_eq!(after_writing("sys/fs/cgroup/memory/memory.limit_in_bytes", "67108864\n"), 1);

        let limits = Limits { flows: 1000, grows: false, ..Limits::default() };
        assert_eq!(max_flows(&limits), 1000);
        let growing = Limits { grows: true, ..limits };
        let entries = entries(Group::Flows4, tables(Group::Flows4)[0], &growing, u32::MAX);
        assert_eq!(entries, 1000 * memory_factor(Path::new("/")));
    }

    #[test]
    fn only_confirmed_flows_make_the_established_tables_large() {
        let [established, _, half_open] = tables(Group::Flows4) else { unreachable!() };
        let parts = |stored, recent| {
            let demand = Demand { stored, recent, unconfirmed: recent };
            [established, half_open]
                .map(|spec| demand.for_table(Group::Flows4, *spec, SMALL_CAPACITY))
        };

        assert_eq!(parts(100, u32::MAX), [SYN_FLOOD_ALLOWANCE, u32::MAX]);
        assert_eq!(parts(5000, 50_000), [5000, 50_000]);
        assert_eq!(parts(12_000, u32::MAX), [u32::MAX, u32::MAX]);
    }

    #[test]
    fn the_half_open_table_grows_less_for_connections_than_for_a_flood() {
        let limits = Limits { grows: true, ..Limits::default() };
        let spec = tables(Group::Flows4)[2];
        let size = |flows| entries(Group::Flows4, spec, &limits, flows);
        let size_for = |stored, recent, unconfirmed| {
            let demand = Demand { stored, recent, unconfirmed };
            size(demand.for_table(Group::Flows4, spec, SMALL_CAPACITY))
        };

        assert_eq!(size_for(10_000, 10_000, 50), size(SYN_FLOOD_ALLOWANCE));
        assert_eq!(size_for(0, 10_000, 10_000), size(10_000));
        assert_eq!(size_for(10_000, Demand::OVERRUN, 50), size(u32::MAX));
        // A small table needs its room for the flows that begin while it grows.
        assert_eq!(size_for(2000, 2000, 0), size(2000));
    }

    #[test]
    fn a_table_grows_early_until_its_limit() {
        let limits = Limits { grows: true, nat: 3_000_000, ..Limits::default() };
        let size = |limits, flows| entries(Group::Nat4, tables(Group::Nat4)[0], limits, flows) / 2;
        let first = size(&limits, 0);
        assert_eq!(size(&limits, max_load(first)), first);
        assert!(size(&limits, max_load(first) + 1) >= 2 * first);
        assert_eq!(size(&limits, 100_000), 1 << 19);
        assert_eq!(size(&limits, u32::MAX), limits.nat);

        let fixed = Limits { grows: false, ..limits };
        assert_eq!(size(&fixed, 0), limits.nat);
    }
}

//! Sizes the eBPF maps for Services and accounts for their capacity, which is fixed at startup.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::services::{Services, Slices, estimate_ports};
use tokio::time::timeout;

use super::ports::TABLE_SIZE;
use crate::config::{Backend, Limits, LoadBalancer, Protocol, TableSize, TransportAddr};
use crate::settings::Manager;

/// Default map capacities, used unless the settings need more or Services fill three quarters at startup. Other sizes
/// require loading and verifying the programs again, and a counter map takes 2 µs per backend to create.
const DEFAULT_FRONTENDS: u32 = 4096;
const DEFAULT_BACKENDS: u32 = 16384;

/// Caps one namespace's contribution to the map sizes, so that a tenant cannot exhaust every node's memory.
const MAX_FRONTENDS_PER_NAMESPACE: usize = 1 << 15;
const MAX_BACKENDS_PER_NAMESPACE: usize = 1 << 17;

/// Services may share backends, so the sum over all ports may exceed the backend capacity by this factor.
const MAX_SHARING_FACTOR: usize = 16;

/// Limit of each flow table when only API servers are balanced. It fits a few connections from each of 5,000 nodes on
/// a single server, and halves the memory that a flood can take.
const CONTROL_PLANE_FLOWS: u32 = 32768;

/// Every limit of an agent that balances nothing. `VIPS` has twice as many entries.
const MINIMAL_MAP_SIZE: u32 = 128;

/// The remedy included in capacity errors.
pub(super) const CAPACITY_HINT: &str =
    "to balance it, restart the agents, which then size their maps for twice the current usage";

/// Total budget for Maglev slots beyond the default table size. Each slot takes 8 bytes of kernel memory on every
/// node.
pub(super) const MAX_EXTRA_SLOTS: usize = 1 << 24;

/// The slots by which one table exceeds the default size.
pub(super) fn extra_slots(size: TableSize) -> usize {
    size.slots().saturating_sub(TABLE_SIZE.slots()) as usize
}

/// Returns how many Maglev table slots a port needs beyond the default table size, summed over all its addresses.
pub(super) fn extra_slots_of_port(balancer: &LoadBalancer) -> usize {
    extra_slots(balancer.table_size) * balancer.vips.as_ref().map_or(0, Vec::len)
}

/// Raises the sizes of the eBPF maps in `limits` to the defaults for an agent that serves Services. Each frontend gets
/// one extra backend entry, which is reserved for the service proxy.
pub(super) fn default_limits(limits: &Limits) -> Limits {
    Limits {
        frontends: limits.frontends.max(DEFAULT_FRONTENDS),
        backends: limits.backends.max(DEFAULT_BACKENDS + DEFAULT_FRONTENDS),
        grows: true,
        ..limits.clone()
    }
}

/// Returns how many entries of the eBPF backend map are available for Pods. The rest is one entry for each frontend (a
/// port on one address), so that the port can always be forwarded to the service proxy.
pub(super) fn max_pod_backends(limits: &Limits) -> usize {
    limits.backends.saturating_sub(limits.frontends) as usize
}

/// Returns small eBPF map sizes for an agent that serves no Services. Unless it has a load balancer for the API
/// servers, its maps are hardly used.
pub(super) fn limits_without_services(limits: &Limits, has_load_balancer: bool) -> Limits {
    let flows = if has_load_balancer { CONTROL_PLANE_FLOWS } else { MINIMAL_MAP_SIZE };
    let limits = Limits { flows, half_open: flows, nat: flows, grows: true, ..limits.clone() };
    if has_load_balancer {
        return limits;
    }

    Limits { frontends: MINIMAL_MAP_SIZE, backends: MINIMAL_MAP_SIZE, ..limits }
}

/// Raises the sizes of the flow and NAT tables to `max_flows`, the setting `vip_maxflows`. It never lowers them.
pub(crate) fn with_max_flows(limits: &Limits, max_flows: u32) -> Limits {
    Limits { flows: limits.flows.max(max_flows), nat: limits.nat.max(max_flows), ..limits.clone() }
}

/// Returns the eBPF map sizes for an agent that serves Services. It raises the `configured` sizes to at least the
/// defaults. If the `known` Services need more than 75% of a map, that map gets twice what they need, rounded up to
/// a power of two.
pub(super) fn limits_for_services(
    configured: &Limits,
    known: Option<(&Services, &Slices)>,
) -> Limits {
    let limits = default_limits(configured);
    let Some((services, slices)) = known else { return limits };

    let demand = total_demand(services, slices);
    let frontends = map_size(limits.frontends, demand.frontends);
    let default_pod_backends = max_pod_backends(&limits) as u32;
    let pod_backends = map_size(default_pod_backends, demand.backends);

    // Each frontend has one more backend entry, for the service proxy.
    Limits { frontends, backends: pod_backends.saturating_add(frontends), ..limits }
}

/// Predicts whether the cluster has so many Service ports that [`limits_for_services`] will enlarge the eBPF maps
/// beyond their default sizes. It uses a quick estimate, long before all Services are listed. Returns false if the
/// estimate times out.
pub(crate) async fn exceeds_least_limits(manager: &Manager, server: &Access) -> bool {
    const TIMEOUT: Duration = Duration::from_millis(300);

    let Some(rules) = &manager.services else { return false };
    // With a control-plane VIP, the agent may start before the Services are listed, and then uses the default sizes.
    if manager.control_plane.is_some() {
        return false;
    }

    let estimate = timeout(TIMEOUT, estimate_ports(server, rules.namespace.as_deref())).await;
    let Ok(Some(ports)) = estimate else { return false };

    // Assume dual-stack.
    let frontends = 2 * ports;
    map_size(DEFAULT_FRONTENDS, frontends) > DEFAULT_FRONTENDS
}

#[derive(Default)]
struct Demand {
    frontends: usize,
    backends: usize,
}

/// The map entries that the Services need, with each namespace's contribution capped.
fn total_demand(services: &Services, slices: &Slices) -> Demand {
    let mut by_namespace: HashMap<&str, Demand> = HashMap::new();
    for (name, service) in services.iter() {
        let demand = by_namespace.entry(&name.namespace).or_default();
        // Assume dual-stack.
        demand.frontends += 2 * service.ports.len();
        for slice in slices.of(name) {
            demand.backends += slice.ports.len() * slice.backends.len();
        }
    }

    let mut total = Demand::default();
    for demand in by_namespace.values() {
        total.frontends += demand.frontends.min(MAX_FRONTENDS_PER_NAMESPACE);
        total.backends += demand.backends.min(MAX_BACKENDS_PER_NAMESPACE);
    }
    total
}

/// Returns the size of an eBPF map for `needed` entries: the `default` if they fill at most three quarters of it, and
/// otherwise twice their number, rounded up to a power of two.
fn map_size(default: u32, needed: usize) -> u32 {
    let threshold = default as usize / 4 * 3;
    if needed <= threshold {
        return default;
    }

    let size = (2 * needed).next_power_of_two();
    u32::try_from(size).unwrap_or(u32::MAX)
}

/// Counts the backends in use. Shared backends are deduplicated only once the plain sum reaches the capacity.
#[derive(Default)]
pub(super) struct Backends {
    /// The sum over all ports, including duplicates.
    count_with_duplicates: usize,
    deduplicated: Option<HashSet<BackendKey>>,
    /// The current Service's additions, for rollback.
    pending: Pending,
}

type BackendKey = (Protocol, SocketAddr);

#[derive(Default)]
struct Pending {
    count_with_duplicates: usize,
    ports: Vec<(Protocol, Arc<[Backend]>)>,
    added_keys: Vec<BackendKey>,
}

fn backend_keys(protocol: Protocol, all: &[Backend]) -> impl Iterator<Item = BackendKey> + '_ {
    all.iter().map(move |backend| (protocol, SocketAddr::new(backend.address, backend.port)))
}

impl Backends {
    /// Returns a lower bound on the number of backends that still fit into an eBPF map with `capacity` entries.
    pub(super) fn spare(&self, capacity: usize) -> usize {
        // Backends are deduplicated only after their plain count has reached the capacity. The count must stay below
        // `capacity`, hence the `+ 1`.
        if self.deduplicated.is_some() {
            0
        } else {
            capacity.saturating_sub(self.count_with_duplicates + 1)
        }
    }

    /// Reserves room for a port's backends in an eBPF map with `capacity` entries. Returns false if they do not fit.
    /// The reservation is pending until [`Self::commit_or_roll_back`].
    ///
    /// A backend that several ports share needs only one entry. `committed_ports` are those of the Services added
    /// before.
    pub(super) fn reserve(
        &mut self,
        port: &LoadBalancer,
        committed_ports: &BTreeMap<TransportAddr, Arc<LoadBalancer>>,
        capacity: usize,
    ) -> bool {
        let count = port.backends.len();
        let new_count = self.count_with_duplicates + count;

        // Finding the shared backends is costly. Skip that for as long as the backends fit even with their duplicates.
        let fits_without_sharing = self.deduplicated.is_none() && new_count < capacity;
        if fits_without_sharing {
            self.pending.ports.push((port.protocol, Arc::clone(&port.backends)));
        } else {
            // The count with duplicates has its own, higher limit.
            let fits = new_count < MAX_SHARING_FACTOR * capacity
                && self.reserve_distinct(port, committed_ports, capacity);
            if !fits {
                return false;
            }
        }

        self.count_with_duplicates = new_count;
        self.pending.count_with_duplicates += count;
        true
    }

    /// Reserves eBPF map entries for those backends of `port` that no other port uses. Returns false unless the number
    /// of entries stays below `capacity`. The first call builds the set of all backends in use, from `committed_ports`
    /// and the pending ports.
    fn reserve_distinct(
        &mut self,
        port: &LoadBalancer,
        committed_ports: &BTreeMap<TransportAddr, Arc<LoadBalancer>>,
        capacity: usize,
    ) -> bool {
        let deduplicated = self
            .deduplicated
            .get_or_insert_with(|| self.pending.collect_backends_in_use(committed_ports));
        let added: Vec<BackendKey> = backend_keys(port.protocol, &port.backends)
            .filter(|key| !deduplicated.contains(key))
            .collect();
        if deduplicated.len() + added.len() >= capacity {
            return false;
        }

        // Also remember this Service's additions, for a rollback.
        deduplicated.extend(&added);
        self.pending.added_keys.extend(added);
        true
    }

    /// Ends the reservation of backends for one Service. If `commit`, they stay counted as in use, and otherwise their
    /// room is freed.
    pub(super) fn commit_or_roll_back(&mut self, commit: bool) {
        let pending = std::mem::take(&mut self.pending);
        if commit {
            return;
        }

        self.count_with_duplicates -= pending.count_with_duplicates;
        // This set is built only when room becomes scarce.
        if let Some(deduplicated) = &mut self.deduplicated {
            for key in &pending.added_keys {
                deduplicated.remove(key);
            }
        }
    }
}

impl Pending {
    /// Returns the set of all backends in use: those of the `committed_ports`, and those of `self.ports`, which belong
    /// to the Service that is being added.
    ///
    /// Backends that no committed port uses are also added to `self.added_keys`, so that they can be rolled back.
    fn collect_backends_in_use(
        &mut self,
        committed_ports: &BTreeMap<TransportAddr, Arc<LoadBalancer>>,
    ) -> HashSet<BackendKey> {
        let mut in_use = HashSet::new();
        for port in committed_ports.values() {
            // A port without a frontend is left to the service proxy, and has no entries in the eBPF maps.
            if !port.lacks_frontend() {
                in_use.extend(backend_keys(port.protocol, &port.backends));
            }
        }

        for (protocol, backends) in &self.ports {
            for key in backend_keys(*protocol, backends) {
                if in_use.insert(key) {
                    self.added_keys.push(key);
                }
            }
        }
        in_use
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kube_vip_kubernetes::services::{Name, Port, Service};

    use super::*;
    use crate::config::Config;

    #[test]
    fn capacity_has_a_minimum_and_is_twice_the_service_count() {
        let limits = Limits::default();
        let port = Port { port: 80, ..Port::default() };
        let services = |count: usize| -> Services {
            let name = |it: usize| Name { namespace: "".into(), name: it.to_string().into() };
            let service = Service { ports: vec![port.clone()], ..Service::default() };
            (0..count).map(|it| (name(it), Arc::new(service.clone()))).collect()
        };
        let frontends = |count| {
            limits_for_services(&limits, Some((&services(count), &Slices::default()))).frontends
        };
        assert_eq!(limits_for_services(&limits, None), default_limits(&limits));
        assert_eq!(
            [10, 1536, 1537].map(frontends),
            [DEFAULT_FRONTENDS, DEFAULT_FRONTENDS, 2 * DEFAULT_FRONTENDS]
        );
        assert_eq!([10_000, 100_000].map(frontends), [65_536, 65_536], "they are one namespace's");
    }

    #[test]
    fn backend_sharing_between_services_is_bounded() {
        let backend = |number: u32| Backend {
            address: std::net::Ipv4Addr::from(number).into(),
            port: 80,
            weight: 1,
            node: None,
        };
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.9\n\
                    loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.2}]}]\n";
        let mut balancer = Config::parse(text, "test", "a").unwrap().load_balancers[0].clone();
        balancer.backends = (0..50).map(backend).collect();
        let mut backends = Backends::default();
        let mut others = BTreeMap::new();
        let capacity = 100;
        let mut count = 0;
        while backends.reserve(&balancer, &others, capacity) {
            count += 1;
            let vip = std::net::Ipv4Addr::from(count).into();
            others.insert((vip, 80, Protocol::Tcp), Arc::new(balancer.clone()));
        }
        assert_eq!(count as usize, MAX_SHARING_FACTOR * capacity / 50 - 1);
    }

    #[test]
    fn an_agent_that_balances_nothing_has_minimal_limits() {
        let [idle, balancing] =
            [false, true].map(|it| limits_without_services(&Limits::default(), it));
        let sizes = |it: &Limits| [it.frontends, it.backends, it.flows, it.half_open, it.nat];
        assert_eq!(sizes(&idle), [MINIMAL_MAP_SIZE; 5]);
        assert!(sizes(&balancing).iter().all(|size| *size >= 1024));
        // Otherwise the tables without a limit, such as that of fragments, start at their full size.
        assert!(idle.grows);
    }
}

//! Evaluates Services into a configuration, either in full or incrementally.
//!
//! Services affect each other only through shared addresses and capacity limits. While capacity is certain to
//! suffice, a changed Service is re-evaluated only with those that share its addresses, by the same code as a full
//! evaluation.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::CowSet;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::{Ingress, Name, Service, Services, Slices};

use super::cache::Cache;
use super::claims::{AdmissionInputs, Claims};
use super::fair_share::{self, ADDRESSES, Amounts, BACKENDS};
use super::watches::{Delta, Snapshot};
use super::{addresses, services};
use crate::config::{Config, Holding, LoadBalancer, Protocol, ServicePorts, TransportAddr};
use crate::sources::dns::Names;

/// Above this many changed Services, a full evaluation is faster.
const MAX_INCREMENTAL_CHANGES: usize = 1024;

/// The inputs of an evaluation, other than Services and endpoint slices.
pub(super) struct EvaluationInputs<'a> {
    pub(super) claims: &'a Claims,
    pub(super) admission_inputs: AdmissionInputs<'a>,
    /// The device to which routed VIPs are assigned.
    pub(super) vip_device: Holding,
    /// The Leases that addresses are spread over.
    pub(super) leases: &'a [Option<LeaseName>],
}

/// The state of the last evaluation.
#[derive(Default)]
pub(super) struct Catalog {
    cache: Cache,
    /// `None` forces a full evaluation.
    index: Option<Index>,
}

struct Index {
    /// The configuration without Services.
    base: Config,
    /// Each address that a Service asks for or has in its status.
    services_by_address: CowSet<(IpAddr, Name)>,
    /// An upper bound on the capacity that Services use. It only grows until the next full evaluation.
    demand: Amounts,
}

/// A set of Services that shares no address with any Service outside it.
#[derive(Default)]
struct Group {
    names: BTreeSet<Name>,
    addresses: BTreeSet<IpAddr>,
}

impl Catalog {
    /// Forces the next evaluation to be a full one.
    pub(super) fn invalidate(&mut self) {
        self.index = None;
    }

    /// Evaluates all Services and adds them to `config`, which must have none yet. Returns their ports. Also rebuilds
    /// the index that later incremental evaluations need.
    pub(super) fn add_all(
        &mut self,
        config: &mut Config,
        inputs: &EvaluationInputs<'_>,
        (all, slices): (&Services, &Slices),
    ) -> ServicePorts {
        // Incremental evaluation is correct only while all Services are certain to fit into the eBPF maps.
        let index = Index::new(config, all, slices, inputs.admission_inputs.dns_names);
        self.index = index.services_fit_in_maps().then_some(index);

        // Clear the list of addresses that need re-evaluation, because this evaluation covers them all.
        inputs.claims.take_dirty_addresses();

        let only_addresses = None;
        let ports = inputs.evaluate(config, (all, slices), &mut self.cache, only_addresses);
        inputs.claims.record_services(config);
        ports
    }

    /// Updates the backends of the `changed` Services from their EndpointSlices, and returns the affected ports.
    /// Returns `None` if more than the backends has changed, so that the Services must be evaluated again.
    pub(super) fn apply_endpoint_changes(
        &mut self,
        slices: &Slices,
        changed: &[&Name],
    ) -> Option<Vec<(TransportAddr, Arc<LoadBalancer>)>> {
        let mut ports = Vec::new();
        for name in changed {
            let changed_ports = self.cache.apply_slices(name, slices.of(name))?;
            ports.extend(changed_ports);
        }

        // Add the new backends to `index.demand`, the estimate of how many eBPF map entries are in use. It is only an
        // upper bound, so the replaced backends need not be subtracted.
        if let Some(index) = &mut self.index {
            let backends: usize = ports.iter().map(|(_, balancer)| balancer.backends.len()).sum();
            index.demand[BACKENDS] = index.demand[BACKENDS].saturating_add(backends);
        }
        Some(ports)
    }

    /// Updates the last configuration and ports by evaluating only some Services again: those that `delta` shows to
    /// have changed, those at the `dirty_addresses`, and all that share an address with them. An address is dirty if a
    /// port reservation or the result of duplicate address detection has changed for it.
    ///
    /// Returns `None` if all Services must be evaluated instead.
    pub(super) fn evaluate_incrementally(
        &mut self,
        (config, ports): &(Config, ServicePorts),
        inputs: &EvaluationInputs<'_>,
        (all_services, slices): (&Services, &Slices),
        delta: &Delta<'_>,
        dirty_addresses: &[IpAddr],
    ) -> Option<(Config, ServicePorts)> {
        // The index maps addresses to Services. An early return drops it, and the full evaluation builds a new one.
        let mut index = self.index.take()?;
        let dns_names = inputs.admission_inputs.dns_names;

        // Find the affected group of Services, and make sure that the eBPF maps cannot overflow. `demand` counts the
        // map entries that the group needs.
        let group = index.apply_changes(all_services, delta, dirty_addresses, dns_names)?;
        let members = group.members(all_services);
        let group_demand = demand(&members, slices, dns_names);
        index.add_demand(group_demand);
        if !index.services_fit_in_maps() {
            return None;
        }

        // Evaluate the group as if there were no other Services. `index.base` is the configuration without any.
        let mut group_config = index.base.clone();
        let mut group_cache = self.cache.split_off(group.names.iter());
        let group_ports = inputs.evaluate(
            &mut group_config,
            (&members, slices),
            &mut group_cache,
            Some(&group.addresses),
        );
        // Put the group's cache entries back. The cache keeps its own count of free backend entries, for endpoint
        // updates.
        self.cache.merge(group_cache, group_demand[BACKENDS]);
        self.index = Some(index);

        // Replace the group's part of the last result.
        let config = group.merge_config(config, &group_config);
        let ports = group.merge_ports(ports, &group_ports);
        inputs.claims.record_services(&config);
        Some((config, ports))
    }
}

impl Group {
    /// The group's Services that still exist.
    fn members(&self, all: &Services) -> Services {
        self.names
            .iter()
            .filter_map(|name| {
                let service = all.get(name)?;
                Some((name.clone(), Arc::clone(service)))
            })
            .collect()
    }

    /// Returns a copy of the full configuration `old`, in which the entries for this group's Services and addresses are
    /// replaced with those of `new`. An entry that `new` lacks is removed.
    fn merge_config(&self, old: &Config, new: &Config) -> Config {
        let mut merged = old.clone();
        for name in &self.names {
            merged.services.set(name, new.services.get(name).cloned());
        }

        // Besides its VIP settings, an address may have restrictions on nodes and routes (`rules`), and further
        // interfaces and aggregate routes (`reaches`). `reaches()` returns a copy, which must be stored again.
        let features = Arc::make_mut(&mut merged.features);
        let mut reaches = old.features.reaches();
        for address in &self.addresses {
            reaches.set(address, new.features.reaches().get(address).cloned());
            merged.vips.set(*address, new.vips.get(address));
            features.rules.set(address, new.features.rules.get(address).cloned());
        }
        features.set_reaches(reaches);

        merged
    }

    /// A copy of `old` in which the ports at the group's addresses are as in `new`.
    fn merge_ports(&self, old: &ServicePorts, new: &ServicePorts) -> ServicePorts {
        let mut merged = old.clone();
        for &address in &self.addresses {
            for port in ports_at(old, address).chain(ports_at(new, address)) {
                merged.set(port, new.get(port).cloned());
            }
        }
        merged
    }
}

impl EvaluationInputs<'_> {
    /// Checks which addresses and ports the `candidates` may use, adds those Services to `config`, and returns their
    /// ports.
    ///
    /// A full evaluation passes all Services, and `None` as `only_addresses`. An incremental one passes just the
    /// Services that use `only_addresses`.
    fn evaluate(
        &self,
        config: &mut Config,
        (candidates, slices): (&Services, &Slices),
        cache: &mut Cache,
        only_addresses: Option<&BTreeSet<IpAddr>>,
    ) -> ServicePorts {
        let AdmissionInputs { rules, nodes, dns_names, pools, .. } = self.admission_inputs;
        let admitted =
            self.claims.admit(candidates, slices, &self.admission_inputs, only_addresses);

        let admitted_services = admitted.services(candidates);
        let snapshot = Snapshot {
            pools,
            draining: admitted.draining.clone(),
            ..Snapshot::new(nodes, Some((admitted_services, slices)), dns_names)
        };

        let ports = services::add(config, (rules, self.vip_device), self.leases, &snapshot, cache);

        // Also add the refused Services, and the errors that the checks have found.
        admitted.apply_to(config);
        ports
    }
}

impl Index {
    /// Indexes all Services by the addresses that they refer to, and sums up the capacity that they need. `base` is the
    /// configuration without Services.
    fn new(base: &Config, all: &Services, slices: &Slices, dns_names: &Names) -> Self {
        let services_by_address = all
            .iter()
            .flat_map(|(name, service)| {
                referenced_addresses(service, dns_names).map(|address| (address, name.clone()))
            })
            .collect();
        let mut index =
            Self { base: base.clone(), services_by_address, demand: Amounts::default() };

        // The control plane's VIPs count against the same limit as the Services' addresses.
        index.demand[ADDRESSES] = base.vips.len();
        index.add_demand(demand(all, slices, dns_names));
        index
    }

    /// Updates the index, which maps addresses to Services. It compares `all` current Services with the previous ones
    /// in `delta`.
    ///
    /// Returns the group of Services to evaluate again: the changed ones, those at `dirty_addresses`, and all that
    /// share an address with them.
    ///
    /// Returns `None` if all Services must be evaluated instead.
    fn apply_changes(
        &mut self,
        all: &Services,
        delta: &Delta<'_>,
        dirty_addresses: &[IpAddr],
        dns_names: &Names,
    ) -> Option<Group> {
        let mut changed_services = delta.services_with_changed_slices.clone();
        let old_services = &delta.previous_services;
        // Only old addresses are added to this list. `connected_group` finds the new ones from the changed Services.
        let mut affected_addresses = dirty_addresses.to_vec();

        for change in old_services.changes(all) {
            let are_too_many = changed_services.len() > MAX_INCREMENTAL_CHANGES;
            if are_too_many || change.values().any(|service| needs_full_evaluation(service)) {
                return None;
            }

            if let Some(old) = change.old {
                for address in referenced_addresses(old, dns_names) {
                    self.services_by_address.remove(&(address, change.key.clone()));
                    affected_addresses.push(address);
                }
            }
            if let Some(new) = change.new {
                for address in referenced_addresses(new, dns_names) {
                    self.services_by_address.insert((address, change.key.clone()));
                }
            }
            changed_services.push(change.key);
        }

        Some(self.connected_group(changed_services, affected_addresses, all, dns_names))
    }

    fn add_demand(&mut self, demand: Amounts) {
        self.demand = sum(self.demand, demand);
    }

    /// Whether the Services certainly fit into the eBPF maps. Both arrays have one count for each limited resource,
    /// such as addresses and backends.
    fn services_fit_in_maps(&self) -> bool {
        let capacities = fair_share::totals(&self.base.limits);
        self.demand.iter().zip(capacities).all(|(needed, capacity)| *needed < capacity)
    }

    /// Collects the given `services` and `addresses`, the addresses of those Services, the Services at those addresses,
    /// and so on, until nothing new is found. The result shares no address with any other Service.
    fn connected_group<'a>(
        &'a self,
        mut services: Vec<&'a Name>,
        mut addresses: Vec<IpAddr>,
        all: &Services,
        dns_names: &Names,
    ) -> Group {
        let mut group = Group::default();
        while !services.is_empty() || !addresses.is_empty() {
            for name in services.drain(..) {
                let is_new = group.names.insert(name.clone());
                if is_new && let Some(service) = all.get(name) {
                    addresses.extend(referenced_addresses(service, dns_names));
                }
            }

            for address in addresses.drain(..) {
                if group.addresses.insert(address) {
                    services.extend(self.services_at(address));
                }
            }
        }
        group
    }

    /// Returns the Services that request `address` or have it in their status.
    fn services_at(&self, address: IpAddr) -> impl Iterator<Item = &Name> {
        // The set is sorted by address and then by name, so this is a range scan.
        let lowest_name = Name { namespace: "".into(), name: "".into() };
        self.services_by_address
            .starting_at(&(address, lowest_name))
            .take_while(move |(indexed, _)| *indexed == address)
            .map(|(_, name)| name)
    }
}

/// Whether a change to this Service requires a full evaluation: DNS names have per-namespace quotas,
/// and named Leases are looked up together.
fn needs_full_evaluation(service: &Service) -> bool {
    addresses::names(service).next().is_some() || service.annotations.get("leaseName").is_some()
}

fn requested_addresses(service: &Service, names: &Names) -> Vec<IpAddr> {
    addresses::resolve(service, names).map(|(vips, _)| vips).unwrap_or_default()
}

/// Returns the addresses that a Service requests, followed by those in its status.
fn referenced_addresses<'a>(
    service: &'a Service,
    names: &Names,
) -> impl Iterator<Item = IpAddr> + use<'a> {
    requested_addresses(service, names)
        .into_iter()
        .chain(service.ingress.iter().filter_map(Ingress::address))
}

/// Returns an upper bound on the addresses, ports, backends and other limited resources that `services` need.
fn demand(services: &Services, slices: &Slices, dns_names: &Names) -> Amounts {
    let mut total = Amounts::default();
    for (name, service) in services.iter() {
        // A Service that requests an invalid address keeps the addresses in its status, so those count too.
        let address_count =
            requested_addresses(service, dns_names).len().max(service.ingress.len());
        total = sum(total, fair_share::demand(service, address_count, slices.of(name)));
    }
    total
}

fn sum(one: Amounts, other: Amounts) -> Amounts {
    std::array::from_fn(|kind| one[kind].saturating_add(other[kind]))
}

/// Returns the ports of one VIP, by a range scan of the sorted map.
fn ports_at(ports: &ServicePorts, address: IpAddr) -> impl Iterator<Item = &TransportAddr> {
    let lowest_port = (address, 0, Protocol::Tcp);
    ports
        .starting_at(&lowest_port)
        .map(|(port, _)| port)
        .take_while(move |(vip, ..)| *vip == address)
}

#[cfg(test)]
mod tests;

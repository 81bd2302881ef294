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
use super::fair_share::{self, Amounts, BACKENDS};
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
    pub(super) holding: Holding,
    /// The Leases that addresses are spread over.
    pub(super) leases: &'a [Option<LeaseName>],
}

/// The state of the last evaluation.
#[derive(Default)]
pub(super) struct Catalog {
    memory: Cache,
    /// `None` forces a full evaluation.
    index: Option<Index>,
}

struct Index {
    /// The configuration without Services.
    plain: Config,
    /// Each address that a Service asks for or has in its status.
    mentions: CowSet<(IpAddr, Name)>,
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

    /// Adds all Services to a configuration that has none. Returns their ports.
    pub(super) fn add_all(
        &mut self,
        config: &mut Config,
        terms: &EvaluationInputs<'_>,
        (all, slices): (&Services, &Slices),
    ) -> ServicePorts {
        let names = terms.admission_inputs.names;
        let mentioned = all.iter().flat_map(|(name, service)| {
            referenced_addresses(service, names).map(|address| (address, name.clone()))
        });
        let mut index =
            Index { plain: config.clone(), mentions: mentioned.collect(), demand: [0; 5] };
        index.demand[0] = config.vips.len();
        index.add(demand(all, slices, names));
        self.index = Some(index).filter(Index::has_capacity);
        terms.claims.take_dirty_addresses();
        let ports = terms.evaluate(config, (all, slices), &mut self.memory, None);
        terms.claims.record_services(config);
        ports
    }

    /// Applies the endpoint changes of these Services and returns the updated ports. `None` if more than backends
    /// changed.
    pub(super) fn apply_endpoint_changes(
        &mut self,
        slices: &Slices,
        changed: &[&Name],
    ) -> Option<Vec<(TransportAddr, Arc<LoadBalancer>)>> {
        let ports = changed.iter().map(|name| self.memory.apply_slices(name, slices.of(name)));
        let ports: Vec<Vec<_>> = ports.collect::<Option<_>>()?;
        let ports = ports.concat();
        if let Some(index) = &mut self.index {
            let backends: usize = ports.iter().map(|(_, it)| it.backends.len()).sum();
            index.demand[BACKENDS] = index.demand[BACKENDS].saturating_add(backends);
        }
        Some(ports)
    }

    /// Incrementally updates the last result for the changes in `since` and the claims on the given addresses. `None`
    /// if a full evaluation is needed.
    pub(super) fn evaluate_incrementally(
        &mut self,
        (config, ports): &(Config, ServicePorts),
        terms: &EvaluationInputs<'_>,
        (all, slices): (&Services, &Slices),
        since: &Delta<'_>,
        dirty_addresses: &[IpAddr],
    ) -> Option<(Config, ServicePorts)> {
        let (mut index, names) = (self.index.take()?, terms.admission_inputs.names);
        let mut open: Vec<IpAddr> = dirty_addresses.to_vec();
        let mut changed = since.slices.clone();
        for change in since.services.changes(all) {
            if changed.len() > MAX_INCREMENTAL_CHANGES || change.values().any(|it| affects_all(it))
            {
                return None;
            }
            for address in change.old.into_iter().flat_map(|it| referenced_addresses(it, names)) {
                index.mentions.remove(&(address, change.key.clone()));
                open.push(address);
            }
            for address in change.new.into_iter().flat_map(|it| referenced_addresses(it, names)) {
                index.mentions.insert((address, change.key.clone()));
            }
            changed.push(change.key);
        }
        let group = index.group(changed, open, all, names);
        let members =
            group.names.iter().filter_map(|it| Some((it.clone(), Arc::clone(all.get(it)?))));
        let members: Services = members.collect();
        let more = demand(&members, slices, names);
        index.add(more);
        if !index.has_capacity() {
            return None;
        }

        let (mut part, mut memory) =
            (index.plain.clone(), self.memory.split_off(group.names.iter()));
        let part_ports =
            terms.evaluate(&mut part, (&members, slices), &mut memory, Some(&group.addresses));
        self.memory.merge(memory, more[BACKENDS]);
        self.index = Some(index);

        let (mut revised, mut revised_ports) = (config.clone(), ports.clone());
        for name in &group.names {
            revised.services.set(name, part.services.get(name).cloned());
        }
        let mut reaches = config.features.reaches();
        for address in &group.addresses {
            reaches.set(address, part.features.reaches().get(address).cloned());
            revised.vips.set(*address, part.vips.get(address));
            Arc::make_mut(&mut revised.features)
                .rules
                .set(address, part.features.rules.get(address).cloned());
            for port in ports_at(ports, *address).chain(ports_at(&part_ports, *address)) {
                revised_ports.set(port, part_ports.get(port).cloned());
            }
        }
        Arc::make_mut(&mut revised.features).set_reaches(reaches);
        terms.claims.record_services(&revised);
        Some((revised, revised_ports))
    }
}

impl EvaluationInputs<'_> {
    /// Admits these Services and adds them to `config`. See [`Claims::admit`] for `only`.
    fn evaluate(
        &self,
        config: &mut Config,
        (all, slices): (&Services, &Slices),
        memory: &mut Cache,
        only: Option<&BTreeSet<IpAddr>>,
    ) -> ServicePorts {
        let AdmissionInputs { rules, nodes, names, pools, .. } = self.admission_inputs;
        let admitted = self.claims.admit(all, slices, &self.admission_inputs, only);
        let known = Snapshot {
            pools,
            draining: admitted.draining.clone(),
            ..Snapshot::new(nodes, Some((admitted.of(all), slices)), names)
        };
        let ports = services::add(config, (rules, self.holding), self.leases, &known, memory);
        admitted.apply_to(config);
        ports
    }
}

impl Index {
    fn add(&mut self, more: Amounts) {
        self.demand = sum(self.demand, more);
    }

    fn has_capacity(&self) -> bool {
        self.demand
            .iter()
            .zip(fair_share::totals(&self.plain.limits))
            .all(|(asked, all)| *asked < all)
    }

    /// The transitive closure of these Services and addresses under address sharing.
    fn group<'a>(
        &'a self,
        mut services: Vec<&'a Name>,
        mut addresses: Vec<IpAddr>,
        all: &Services,
        names: &Names,
    ) -> Group {
        let (mut group, first) = (Group::default(), Name { namespace: "".into(), name: "".into() });
        while !services.is_empty() || !addresses.is_empty() {
            for name in services.drain(..).filter(|name| group.names.insert((*name).clone())) {
                addresses.extend(
                    all.get(name).into_iter().flat_map(|it| referenced_addresses(it, names)),
                );
            }
            for address in addresses.drain(..).filter(|it| group.addresses.insert(*it)) {
                let from = self.mentions.starting_at(&(address, first.clone()));
                services.extend(from.take_while(|it| it.0 == address).map(|(_, name)| name));
            }
        }
        group
    }
}

/// Whether a change to this Service requires a full evaluation: DNS names have per-namespace quotas,
/// and named Leases are looked up together.
fn affects_all(service: &Service) -> bool {
    addresses::names(service).next().is_some() || service.annotations.get("leaseName").is_some()
}

fn requests(service: &Service, names: &Names) -> Vec<IpAddr> {
    addresses::of(service, names).map(|(vips, _)| vips).unwrap_or_default()
}

fn referenced_addresses<'a>(
    service: &'a Service,
    names: &Names,
) -> impl Iterator<Item = IpAddr> + use<'a> {
    requests(service, names).into_iter().chain(service.ingress.iter().filter_map(Ingress::address))
}

fn demand(services: &Services, slices: &Slices, names: &Names) -> Amounts {
    let of = |(name, it): (&Name, &Arc<Service>)| {
        // An invalid request leaves the Service on the addresses in its status.
        let addresses = requests(it, names).len().max(it.ingress.len());
        fair_share::demand(it, addresses, slices.of(name))
    };
    services.iter().map(of).fold([0; 5], sum)
}

fn sum(one: Amounts, other: Amounts) -> Amounts {
    std::array::from_fn(|kind| one[kind].saturating_add(other[kind]))
}

fn ports_at(ports: &ServicePorts, address: IpAddr) -> impl Iterator<Item = &TransportAddr> {
    let from = ports.starting_at(&(address, 0, Protocol::Tcp)).map(|(port, _)| port);
    from.take_while(move |port| port.0 == address)
}

#[cfg(test)]
mod tests;

//! What all Services come to, and how that is revised where a few of them change.
//!
//! Services meet in two ways only: at a shared address, and where room runs out. While room is certain to last, a
//! changed Service is therefore evaluated together with those that it shares addresses with, by the same code as all of
//! them, and the result replaces theirs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::CowSet;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::{Ingress, Name, Service, Services, Slices};

use super::cache::Memory;
use super::claims::{Claims, Grounds};
use super::fair_share::{self, Amounts, BACKENDS};
use super::watches::{Since, Snapshot};
use super::{addresses, egress, network, services};
use crate::config::{Config, Holding, LoadBalancer, Protocol, ServicePorts, TransportAddr};
use crate::source::dns::Names;

/// With more changed Services it is sooner to evaluate all.
const FEW: usize = 1024;

/// What an evaluation goes by, besides Services and slices.
pub(super) struct Terms<'a> {
    pub(super) claims: &'a Claims,
    pub(super) grounds: Grounds<'a>,
    pub(super) holding: Holding,
    /// The Leases that addresses are spread over.
    pub(super) leases: &'a [Option<LeaseName>],
}

/// The Services as they were evaluated last.
#[derive(Default)]
pub(super) struct Catalog {
    memory: Memory,
    /// Nothing where the next evaluation has to be of all.
    index: Option<Index>,
}

struct Index {
    /// The configuration without Services.
    plain: Config,
    /// Each address that a Service asks for or has in its status.
    mentions: CowSet<(IpAddr, Name)>,
    /// No less than all Services take. It only grows, until an evaluation of all counts anew.
    demand: Amounts,
}

/// Services that share no address with any other.
#[derive(Default)]
struct Group {
    names: BTreeSet<Name>,
    addresses: BTreeSet<IpAddr>,
}

impl Catalog {
    /// Has the next evaluation be one of all Services.
    pub(super) fn invalidate(&mut self) {
        self.index = None;
    }

    /// Adds all Services to a configuration that has none. Returns their ports.
    pub(super) fn add_all(
        &mut self,
        config: &mut Config,
        terms: &Terms<'_>,
        (all, slices): (&Services, &Slices),
    ) -> ServicePorts {
        let names = terms.grounds.names;
        let mentioned = all.iter().flat_map(|(name, service)| {
            mentions(service, names).map(|address| (address, name.clone()))
        });
        let mut index =
            Index { plain: config.clone(), mentions: mentioned.collect(), demand: [0; 5] };
        index.demand[0] = config.vips.len();
        index.add(demand(all, slices, names));
        self.index = Some(index).filter(Index::has_room);
        terms.claims.take_news();
        let ports = terms.evaluate(config, (all, slices), &mut self.memory, None);
        terms.claims.note(config);
        ports
    }

    /// The ports that other Pods serve with the slices of these Services; nothing where more than that changes.
    pub(super) fn follow_pods(
        &mut self,
        slices: &Slices,
        changed: &[&Name],
    ) -> Option<Vec<(TransportAddr, Arc<LoadBalancer>)>> {
        let ports = changed.iter().map(|name| self.memory.follow(name, slices.of(name)));
        let ports: Vec<Vec<_>> = ports.collect::<Option<_>>()?;
        let ports = ports.concat();
        if let Some(index) = &mut self.index {
            let backends: usize = ports.iter().map(|(_, it)| it.backends.len()).sum();
            index.demand[BACKENDS] = index.demand[BACKENDS].saturating_add(backends);
        }
        Some(ports)
    }

    /// Brings the result of the last evaluation up to date with what has changed `since`, and with the claims to these
    /// addresses. Nothing where all Services have to be evaluated.
    pub(super) fn revise(
        &mut self,
        (config, ports): &(Config, ServicePorts),
        terms: &Terms<'_>,
        (all, slices): (&Services, &Slices),
        since: &Since<'_>,
        unjudged: &[IpAddr],
    ) -> Option<(Config, ServicePorts)> {
        let (mut index, names) = (self.index.take()?, terms.grounds.names);
        let mut open: Vec<IpAddr> = unjudged.to_vec();
        let mut changed = since.slices.clone();
        for change in since.services.changes(all) {
            if changed.len() > FEW || change.values().any(|it| concerns_all(it)) {
                return None;
            }
            for address in change.old.into_iter().flat_map(|it| mentions(it, names)) {
                index.mentions.remove(&(address, change.key.clone()));
                open.push(address);
            }
            for address in change.new.into_iter().flat_map(|it| mentions(it, names)) {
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
        if !index.has_room()
            || members.values().any(|it| network::is_involved(it) || egress::is_requested(it))
        {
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
        for address in &group.addresses {
            revised.vips.set(*address, part.vips.get(address));
            for port in at(ports, *address).chain(at(&part_ports, *address)) {
                revised_ports.set(port, part_ports.get(port).cloned());
            }
        }
        terms.claims.note(&revised);
        Some((revised, revised_ports))
    }
}

impl Terms<'_> {
    /// Adds these Services with what they may have; `only` as for [`Claims::judge`].
    fn evaluate(
        &self,
        config: &mut Config,
        (all, slices): (&Services, &Slices),
        memory: &mut Memory,
        only: Option<&BTreeSet<IpAddr>>,
    ) -> ServicePorts {
        let Grounds { rules, nodes, names, .. } = self.grounds;
        let judged = self.claims.judge(all, slices, &self.grounds, only);
        let known = Snapshot::new(nodes, Some((judged.of(all), slices)), names);
        let ports = services::add(config, (rules, self.holding), self.leases, &known, memory);
        judged.tell(config);
        ports
    }
}

impl Index {
    fn add(&mut self, more: Amounts) {
        self.demand = sum(self.demand, more);
    }

    fn has_room(&self) -> bool {
        self.demand
            .iter()
            .zip(fair_share::room(&self.plain.limits))
            .all(|(asked, all)| *asked < all)
    }

    /// These Services and addresses, and all that they lead to.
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
                addresses.extend(all.get(name).into_iter().flat_map(|it| mentions(it, names)));
            }
            for address in addresses.drain(..).filter(|it| group.addresses.insert(*it)) {
                let from = self.mentions.starting_at(&(address, first.clone()));
                services.extend(from.take_while(|it| it.0 == address).map(|(_, name)| name));
            }
        }
        group
    }
}

/// DNS names and DHCP leases are counted by namespace, and the Leases that Services name are looked up together.
fn concerns_all(service: &Service) -> bool {
    addresses::names(service).next().is_some()
        || service.annotations.get("leaseName").is_some()
        || network::is_involved(service)
        || egress::is_requested(service)
}

fn wishes(service: &Service, names: &Names) -> Vec<IpAddr> {
    addresses::of(service, names).map(|(vips, _)| vips).unwrap_or_default()
}

fn mentions<'a>(service: &'a Service, names: &Names) -> impl Iterator<Item = IpAddr> + use<'a> {
    wishes(service, names).into_iter().chain(service.ingress.iter().filter_map(Ingress::address))
}

fn demand(services: &Services, slices: &Slices, names: &Names) -> Amounts {
    let of = |(name, it): (&Name, &Arc<Service>)| {
        fair_share::demand(it, wishes(it, names).len(), slices.of(name))
    };
    services.iter().map(of).fold([0; 5], sum)
}

fn sum(one: Amounts, other: Amounts) -> Amounts {
    std::array::from_fn(|kind| one[kind].saturating_add(other[kind]))
}

fn at(ports: &ServicePorts, address: IpAddr) -> impl Iterator<Item = &TransportAddr> {
    let from = ports.starting_at(&(address, 0, Protocol::Tcp)).map(|(port, _)| port);
    from.take_while(move |port| port.0 == address)
}

#[cfg(test)]
mod tests;

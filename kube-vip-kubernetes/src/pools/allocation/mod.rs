//! Assigns pool addresses to Services, as a pure and deterministic function.
//!
//! A Service keeps any address that it already specifies, and a user's later edit overrides an allocated one. The
//! remaining Services get addresses in creation order.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::net::IpAddr;

use super::config_map::Pools;
use super::pool::{Family, Pool};
use super::problem::Problem;
use super::service::{AddressFields, Service};
use crate::services::Name;

/// The result of one allocation pass.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Allocation {
    /// The desired fields of the Services that need an update.
    pub(super) wanted: BTreeMap<Name, AddressFields>,
    /// Allocation failures, by Service.
    pub(super) problems: BTreeMap<Name, Problem>,
}

/// Allocates addresses to managed Services that have none. `reserved` addresses are never allocated.
pub(super) fn allocate<'a>(
    services: impl Iterator<Item = (&'a Name, &'a Service)>,
    pools: &'a Pools,
    is_ours: impl Fn(&Service) -> bool,
    reserved: impl Iterator<Item = IpAddr>,
) -> Allocation {
    let mut allocation = Allocation::default();
    let taken = reserved.map(|address| (address, Taken::Whole)).collect();
    let mut addresses = Addresses { pools, taken, free: BTreeMap::new() };
    let (mut waiting, mut given) = (Vec::new(), Vec::new());
    for (name, service) in services {
        let ours = is_ours(service);
        let moved = service.assignment.moved().filter(|_| ours && service.stays);
        let assignment = moved.as_ref().unwrap_or(&service.assignment);
        let is_waiting =
            ours && service.stays && assignment.addresses.is_none() && assignment.address.is_none();
        if is_waiting {
            waiting.push((name, service));
            continue;
        }
        let shares = ours && pools.shares(&name.namespace);
        let own: Vec<IpAddr> = assignment.own().collect();
        // Leased addresses, and those of other load balancers, are only in the status.
        let in_status = own.is_empty() || own.iter().any(IpAddr::is_unspecified);
        let held = own.iter().chain(service.ingress_ips.iter().filter(|_| in_status));
        held.for_each(|address| addresses.take(*address, &service.ports, shares));
        let wanted = if !service.stays {
            assignment.released()
        } else if ours {
            let filled = assignment.address.clone().filter(|_| assignment.addresses.is_none());
            let addresses = assignment.addresses.clone().or_else(|| filled.clone());
            let from_pool = filled.or_else(|| assignment.from_pool.clone());
            let wanted = AddressFields { addresses, from_pool, ..assignment.labelled() };
            if wanted.written().is_some() {
                given.push((name, service, wanted.clone()));
            }
            Some(wanted).filter(|wanted| *wanted != service.assignment)
        } else {
            None
        };
        allocation.wanted.extend(wanted.map(|wanted| (name.clone(), wanted)));
    }
    for (name, service, assignment) in given {
        match addresses.complete(&name.namespace, service, &assignment) {
            Ok(Some(assignment)) => drop(allocation.wanted.insert(name.clone(), assignment)),
            Ok(None) => {}
            Err(problem) => drop(allocation.problems.insert(name.clone(), problem)),
        }
    }
    // Services with an address in their status go first, so that they keep it if it is in their pool.
    waiting
        .sort_by_key(|(name, service)| (service.ingress_ips.is_empty(), &service.created, *name));
    for (name, service) in waiting {
        match addresses.give(&name.namespace, service) {
            Ok(given) => {
                let assignment = service.assignment.given(&given, pools.interface(&name.namespace));
                allocation.wanted.insert(name.clone(), assignment);
            }
            Err(problem) => {
                // The Service keeps using the addresses in its status.
                service
                    .ingress_ips
                    .iter()
                    .for_each(|it| addresses.take(*it, &service.ports, false));
                allocation.problems.insert(name.clone(), problem);
            }
        }
    }
    allocation
}

/// How much of an address is taken.
#[derive(Debug)]
enum Taken {
    /// The address is used exclusively.
    Whole,
    /// Only these ports are used; Services that allow sharing may use the rest.
    Ports(BTreeSet<u16>),
}

/// The addresses of a pool that this pass has not examined yet.
type Free<'a> = Peekable<Box<dyn Iterator<Item = IpAddr> + 'a>>;

struct Addresses<'a> {
    pools: &'a Pools,
    taken: BTreeMap<IpAddr, Taken>,
    free: BTreeMap<(&'a str, Family), Free<'a>>,
}

impl<'a> Addresses<'a> {
    fn take(&mut self, address: IpAddr, ports: &BTreeSet<u16>, shares: bool) {
        let new = if shares { Taken::Ports(ports.clone()) } else { Taken::Whole };
        match self.taken.entry(address) {
            Entry::Vacant(entry) => {
                entry.insert(new);
            }
            Entry::Occupied(mut entry) => match (entry.get_mut(), new) {
                (Taken::Ports(all), Taken::Ports(more)) => all.extend(more),
                (all, _) => *all = Taken::Whole,
            },
        }
    }

    /// Adds an address for each IP family that a Service has gained, or reports an address that has left its pool.
    fn complete(
        &mut self,
        namespace: &str,
        service: &Service,
        assignment: &AddressFields,
    ) -> Result<Option<AddressFields>, Problem> {
        let own: Vec<IpAddr> = assignment.own().collect();
        let has = |family: &Family| own.iter().any(|address| Family::of(*address) == *family);
        let lacks: Vec<Family> = service.families.iter().copied().filter(|it| !has(it)).collect();
        if !lacks.is_empty() && !own.is_empty() {
            let service = Service { families: lacks, ..service.clone() };
            return match self.give(namespace, &service) {
                Ok(more) => Ok(Some(assignment.given(&[own, more].concat(), None))),
                Err(problem) if service.needs_all => Err(problem),
                // The Service does not require dual-stack.
                Err(_) => Ok(None),
            };
        }
        // Without a pool, assume that the address was set on purpose.
        let Ok((key, pool)) = self.pools.of(namespace) else { return Ok(None) };
        let is_outside = |address: &&IpAddr| !pool.contains(**address);
        match own.iter().find(is_outside).filter(|_| assignment.from_pool.is_some()) {
            Some(address) => Err(Problem::Outside { key: key.to_owned(), address: *address }),
            None => Ok(None),
        }
    }

    /// Allocates one address per IP family of the Service. A subset suffices unless it requires dual-stack.
    fn give(&mut self, namespace: &str, service: &Service) -> Result<Vec<IpAddr>, Problem> {
        let (key, pool) = self.pools.of(namespace)?;
        let shares = self.pools.shares(namespace);
        let (mut given, mut problem) = (Vec::new(), None);
        for family in &service.families {
            match pool.dhcp(*family).or_else(|| self.find((key, pool), *family, service, shares)) {
                Some(address) => given.push(address),
                None => {
                    let exhausted = Problem::Exhausted { key: key.to_owned(), family: *family };
                    problem.get_or_insert(exhausted);
                }
            }
        }
        match problem {
            Some(problem) if given.is_empty() || service.needs_all => Err(problem),
            _ => {
                given.iter().for_each(|address| self.take(*address, &service.ports, shares));
                Ok(given)
            }
        }
    }

    fn find(
        &mut self,
        (key, pool): (&'a str, &'a Pool),
        family: Family,
        service: &Service,
        shares: bool,
    ) -> Option<IpAddr> {
        let descends = self.pools.descends();
        let Self { taken, free, .. } = self;
        let fits = |address: &IpAddr| {
            pool.contains(*address)
                && Family::of(*address) == family
                && match taken.get(address) {
                    None => true,
                    Some(Taken::Ports(ports)) => {
                        shares && family == Family::V4 && ports.is_disjoint(&service.ports)
                    }
                    Some(Taken::Whole) => false,
                }
        };
        let kept = service.ingress_ips.iter().copied().find(fits);
        let mut common = taken.keys().copied().filter(|address| shares && fits(address));
        let common = || if descends { common.next_back() } else { common.next() };
        kept.or_else(common).or_else(|| {
            let free = free.entry((key, family)).or_insert_with(|| {
                let all = pool.addresses(family);
                let all: Box<dyn Iterator<Item = IpAddr>> =
                    if descends { Box::new(all.rev()) } else { Box::new(all) };
                all.peekable()
            });
            while free.next_if(|address| taken.contains_key(address)).is_some() {}
            free.peek().copied()
        })
    }
}

#[cfg(test)]
mod tests;

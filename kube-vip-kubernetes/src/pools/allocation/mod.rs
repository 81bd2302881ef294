//! What is given to whom. Pure: the same Services and pools come to the same.
//!
//! What a Service says already stays as it is, whoever wrote it; of what was written here and what somebody has
//! written later the latter counts. The others get an address in the order in which they were made.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::net::IpAddr;

use super::config_map::Pools;
use super::pool::{Family, Pool};
use super::problem::Problem;
use super::service::{Says, Service};
use crate::services::Name;

/// What comes out.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Allocation {
    /// What Services should say that say something else.
    pub(super) wanted: BTreeMap<Name, Says>,
    /// Why others get no address.
    pub(super) problems: BTreeMap<Name, Problem>,
}

/// Gives addresses to those of our Services that have none. `reserved` are nobody's.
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
        let moved = service.says.moved().filter(|_| ours && service.stays);
        let says = moved.as_ref().unwrap_or(&service.says);
        let is_waiting =
            ours && service.stays && says.addresses.is_none() && says.address.is_none();
        if is_waiting {
            waiting.push((name, service));
            continue;
        }
        let shares = ours && pools.shares(&name.namespace);
        let own: Vec<IpAddr> = says.own().collect();
        // Leased addresses, and those of other load balancers, are only in the status.
        let in_status = own.is_empty() || own.iter().any(IpAddr::is_unspecified);
        let held = own.iter().chain(service.told.iter().filter(|_| in_status));
        held.for_each(|address| addresses.take(*address, &service.ports, shares));
        let wanted = if !service.stays {
            says.released()
        } else if ours {
            let filled = says.address.clone().filter(|_| says.addresses.is_none());
            let addresses = says.addresses.clone().or_else(|| filled.clone());
            let from_pool = filled.or_else(|| says.from_pool.clone());
            let wanted = Says { addresses, from_pool, ..says.labelled() };
            if wanted.written().is_some() {
                given.push((name, service, wanted.clone()));
            }
            Some(wanted).filter(|wanted| *wanted != service.says)
        } else {
            None
        };
        allocation.wanted.extend(wanted.map(|wanted| (name.clone(), wanted)));
    }
    for (name, service, says) in given {
        match addresses.complete(&name.namespace, service, &says) {
            Ok(Some(says)) => drop(allocation.wanted.insert(name.clone(), says)),
            Ok(None) => {}
            Err(problem) => drop(allocation.problems.insert(name.clone(), problem)),
        }
    }
    // Clients know where those are that have an address in their status: they keep it if a pool has it.
    waiting.sort_by_key(|(name, service)| (service.told.is_empty(), &service.created, *name));
    for (name, service) in waiting {
        match addresses.give(&name.namespace, service) {
            Ok(given) => {
                let says = service.says.given(&given, pools.interface(&name.namespace));
                allocation.wanted.insert(name.clone(), says);
            }
            Err(problem) => {
                // Until then it is served where its status says.
                service.told.iter().for_each(|it| addresses.take(*it, &service.ports, false));
                allocation.problems.insert(name.clone(), problem);
            }
        }
    }
    allocation
}

/// How much of an address is taken.
#[derive(Debug)]
enum Taken {
    /// All of it.
    Whole,
    /// These ports; Services that share addresses may have others.
    Ports(BTreeSet<u16>),
}

/// The free ones of a pool that nobody has looked at yet.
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

    /// What a Service is to say that has been given addresses, where it is of another IP version too by now.
    fn complete(
        &mut self,
        namespace: &str,
        service: &Service,
        says: &Says,
    ) -> Result<Option<Says>, Problem> {
        let own: Vec<IpAddr> = says.own().collect();
        let has = |family: &Family| own.iter().any(|address| Family::of(*address) == *family);
        let lacks: Vec<Family> = service.families.iter().copied().filter(|it| !has(it)).collect();
        if !lacks.is_empty() && !own.is_empty() {
            let service = Service { families: lacks, ..service.clone() };
            return match self.give(namespace, &service) {
                Ok(more) => Ok(Some(says.given(&[own, more].concat(), None))),
                Err(problem) if service.needs_all => Err(problem),
                // One version is what there is.
                Err(_) => Ok(None),
            };
        }
        // Who has written one without a pool has had his reasons.
        let Ok((key, pool)) = self.pools.of(namespace) else { return Ok(None) };
        let is_outside = |address: &&IpAddr| !pool.contains(**address);
        match own.iter().find(is_outside).filter(|_| says.from_pool.is_some()) {
            Some(address) => Err(Problem::Outside { key: key.to_owned(), address: *address }),
            None => Ok(None),
        }
    }

    /// One address of each IP version that the Service is of, or of those that there are if that will do.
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
        let kept = service.told.iter().copied().find(fits);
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

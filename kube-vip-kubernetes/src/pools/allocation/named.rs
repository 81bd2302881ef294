//! Chooses a named pool for a Service, and addresses in it.

use std::net::IpAddr;

use super::super::policy::{NamedPool, Policy};
use super::{Addresses, Family, Problem, Service, Taken};

pub(super) type Named<'a> = (&'a str, &'a NamedPool);

/// Checks that a Service may have a pool's addresses.
pub(super) fn permit(
    policy: &Policy,
    (name, pool): Named<'_>,
    namespace: &str,
    service: &Service,
) -> Result<(), Problem> {
    let why = match &service.pool {
        Some(requested) if requested != name => format!(
            "the address is in pool {name}, not in the requested pool; remove one of the two requests"
        ),
        _ if !pool.services.matches(&service.labels) => format!(
            "pool {name} is only for Services with the labels {}; add them, or use another pool",
            pool.services
        ),
        _ if pool.has_node_addresses() && !service.ports.is_subset(&pool.node_ports) => format!(
            "pool {name} has nodes' addresses, and allows only the ports {:?}; allow the others, or use another pool",
            Vec::from_iter(&pool.node_ports)
        ),
        _ if policy.admits(pool, namespace).ok_or(Problem::NamespacePending)? => return Ok(()),
        _ => format!("pool {name} is reserved for other namespaces; use another pool"),
    };
    Err(Problem::Refused(why))
}

/// The pools to try, in order: the requested one; or the one of its present address, then the dedicated ones by
/// priority, then the rest.
pub(super) fn candidates<'a>(
    policy: &'a Policy,
    namespace: &str,
    service: &Service,
) -> Result<Vec<Named<'a>>, Problem> {
    if let Some(name) = &service.pool {
        let pool = policy.pools().find(|(it, _)| it == name);
        let pool = pool.ok_or_else(|| Problem::Unknown(name.chars().take(64).collect()))?;
        return permit(policy, pool, namespace, service).map(|()| vec![pool]);
    }
    let mut pools = Vec::new();
    for pool in policy.pools().filter(|(_, it)| it.auto_assign || is_current(it, service)) {
        match permit(policy, pool, namespace, service) {
            Ok(()) => pools.push(pool),
            Err(Problem::NamespacePending) => return Err(Problem::NamespacePending),
            Err(_) => {}
        }
    }
    pools.sort_by_key(|(_, it)| {
        (!is_current(it, service), !it.is_dedicated(), it.priority.is_none(), it.priority)
    });
    Ok(pools)
}

pub(super) fn is_current(pool: &NamedPool, service: &Service) -> bool {
    service.ingress_ips.iter().any(|address| pool.contains(*address))
}

impl<'a> Addresses<'a> {
    /// Takes addresses from the first pool that has all of the Service's IP families. Unless it requires them all,
    /// falls back to one with its primary family, then to any.
    pub(super) fn allocate_from_named_pools(
        &mut self,
        pools: &[Named<'a>],
        service: &Service,
    ) -> Result<Vec<IpAddr>, Problem> {
        let offers = pools.iter().map(|pool| {
            Vec::from_iter(
                service.families.iter().map(|family| self.find_named(*pool, *family, service)),
            )
        });
        let wants_all = service.needs_all || service.ingress_ips.len() > 1;
        let rank = |offer: &Vec<Option<IpAddr>>| {
            let keeps = offer.iter().flatten().any(|it| service.ingress_ips.contains(it));
            (
                wants_all && offer.contains(&None),
                !keeps,
                Vec::from_iter(offer.iter().map(Option::is_none)),
            )
        };
        let offer = offers.min_by_key(rank).ok_or(Problem::NoneAssigns)?;
        let given: Vec<IpAddr> = offer.iter().flatten().copied().collect();
        if let Some((family, _)) = service.families.iter().zip(&offer).find(|it| it.1.is_none())
            && (given.is_empty() || service.needs_all)
        {
            let key = Vec::from_iter(pools.iter().map(|it| it.0)).join(" or ");
            let ranges = pools.iter().flat_map(|(_, pool)| &pool.ranges);
            return Err(Problem::no_address(key, ranges, *family, &self.reserved));
        }
        given.iter().for_each(|address| self.take(*address, service, false));
        Ok(given)
    }

    pub(super) fn find_named(
        &mut self,
        (name, pool): Named<'a>,
        family: Family,
        service: &Service,
    ) -> Option<IpAddr> {
        let shared = self.taken.keys().take_while(|_| service.sharing.is_some());
        let fits = |it: &IpAddr| {
            Family::of(*it) == family && self.is_available(it, service) && pool.contains(*it)
        };
        service.ingress_ips.iter().chain(shared).copied().find(fits).or_else(|| {
            let free = self.free_named.entry((name, family)).or_insert_with(|| {
                let all = pool.ranges.iter().flat_map(move |range| range.addresses(family));
                (Box::new(all) as Box<dyn Iterator<Item = IpAddr>>).peekable()
            });
            while free.next_if(|address| self.taken.contains_key(address)).is_some() {}
            free.peek().copied()
        })
    }

    /// Whether an address is free, or shared under the Service's key on other ports.
    pub(super) fn is_available(&self, address: &IpAddr, service: &Service) -> bool {
        self.taken
            .get(address)
            .is_none_or(|taken| matches!(taken, Taken::Keyed(all) if all.admits(service)))
    }
}

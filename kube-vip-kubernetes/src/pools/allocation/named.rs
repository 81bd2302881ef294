//! Chooses a named pool for a Service, and addresses in it.

use std::net::IpAddr;

use super::super::policy::{NamedPool, Policy};
use super::{AddressTracker, Family, Problem, Service, Taken, first_untaken};

/// A longer name of an unknown pool is cut in messages.
const MAX_SHOWN_NAME_CHARS: usize = 64;

pub(super) type Named<'a> = (&'a str, &'a NamedPool);

/// Checks that a Service may have addresses from the pool: it requests no other pool, and the pool
/// allows its labels, ports and namespace.
pub(super) fn check_permitted(
    policy: &Policy,
    (name, pool): Named<'_>,
    namespace: &str,
    service: &Service,
) -> Result<(), Problem> {
    if service.requested_pool.as_ref().is_some_and(|requested| requested != name) {
        return Err(Problem::Refused(format!(
            "the address is in pool {name}, not in the requested pool; remove one of the two requests"
        )));
    }

    if !pool.services.matches(&service.labels) {
        return Err(Problem::Refused(format!(
            "pool {name} is only for Services with the labels {}; add them, or use another pool",
            pool.services
        )));
    }

    if pool.has_node_addresses() && !service.ports.is_subset(&pool.node_ports) {
        return Err(Problem::Refused(format!(
            "pool {name} has nodes' addresses, and allows only the ports {:?}; allow the others, or use another pool",
            Vec::from_iter(&pool.node_ports)
        )));
    }

    let is_admitted = policy.admits(pool, namespace).ok_or(Problem::NamespacePending)?;
    if !is_admitted {
        return Err(Problem::Refused(format!(
            "pool {name} is reserved for other namespaces; use another pool"
        )));
    }
    Ok(())
}

/// The named pools that may give the Service an address, best first. If it requests a pool, that is the only one, and
/// it must exist and permit the Service. Otherwise they are the pool of its present address and those that assign
/// automatically, as far as they permit it.
pub(super) fn candidate_pools<'a>(
    policy: &'a Policy,
    namespace: &str,
    service: &Service,
) -> Result<Vec<Named<'a>>, Problem> {
    if let Some(requested) = &service.requested_pool {
        let pool = policy.pools().find(|(name, _)| name == requested);
        let pool = pool.ok_or_else(|| {
            Problem::Unknown(requested.chars().take(MAX_SHOWN_NAME_CHARS).collect())
        })?;
        check_permitted(policy, pool, namespace, service)?;
        return Ok(vec![pool]);
    }

    let mut pools = Vec::new();
    for pool in
        policy.pools().filter(|(_, pool)| pool.auto_assign || has_status_address(pool, service))
    {
        match check_permitted(policy, pool, namespace, service) {
            Ok(()) => pools.push(pool),
            // Until the Namespace's labels are known, this pool may be the best one. So do not choose another.
            Err(Problem::NamespacePending) => return Err(Problem::NamespacePending),
            Err(_) => {}
        }
    }

    pools.sort_by_key(|(_, pool)| {
        // `false` sorts first. The pool of the present address leads. Next come the dedicated pools, which have a
        // priority or are restricted to certain Services or namespaces. Among those, the lowest priority number wins,
        // and pools without one follow.
        (
            !has_status_address(pool, service),
            !pool.is_dedicated(),
            pool.priority.is_none(),
            pool.priority,
        )
    });
    Ok(pools)
}

/// Whether the pool contains an address from the Service's status.
pub(super) fn has_status_address(pool: &NamedPool, service: &Service) -> bool {
    service.ingress_ips.iter().any(|address| pool.contains(*address))
}

/// Returns the sort key of a pool's `offer`, which has an address or `None` for each IP family of the Service. The
/// lowest key is best, so each part is `true` for a drawback.
///
/// The worst drawback is a missing family if the Service wants all of them. Next comes losing the Service's present
/// address. Last, a missing family is worse the earlier the Service lists it.
fn rank(offer: &[Option<IpAddr>], service: &Service) -> (bool, bool, Vec<bool>) {
    let wants_all = service.requires_dual_stack || service.ingress_ips.len() > 1;
    let is_incomplete = wants_all && offer.contains(&None);
    let loses_address =
        !offer.iter().flatten().any(|address| service.ingress_ips.contains(address));
    let missing_families = offer.iter().map(Option::is_none).collect();
    (is_incomplete, loses_address, missing_families)
}

impl<'a> AddressTracker<'a> {
    /// Takes addresses from the best of `pools`: preferably one that keeps the Service's present address and has all of
    /// its IP families, and among equals the first. The pool may lack an address for one family, unless the Service
    /// requires dual-stack.
    pub(super) fn allocate_from_named_pools(
        &mut self,
        pools: &[Named<'a>],
        service: &Service,
    ) -> Result<Vec<IpAddr>, Problem> {
        // A pool's offer has an address or `None` for each IP family of the Service.
        let offers = pools.iter().map(|pool| self.offer(*pool, service));
        let offer =
            offers.min_by_key(|offer| rank(offer, service)).ok_or(Problem::NoPoolAssigns)?;
        let allocated: Vec<IpAddr> = offer.iter().flatten().copied().collect();

        let missing = service.families.iter().zip(&offer).find(|(_, address)| address.is_none());
        let is_missing_family_fatal = allocated.is_empty() || service.requires_dual_stack;
        if let Some((family, _)) = missing
            && is_missing_family_fatal
        {
            let names: Vec<&str> = pools.iter().map(|(name, _)| *name).collect();
            let ranges = pools.iter().flat_map(|(_, pool)| &pool.ranges);
            return Err(Problem::no_address(names.join(" or "), ranges, *family, &self.reserved));
        }

        self.mark_all_taken(&allocated, service, /* shares_by_port */ false);
        Ok(allocated)
    }

    /// The address that a pool could give for each IP family of the Service.
    fn offer(&mut self, pool: Named<'a>, service: &Service) -> Vec<Option<IpAddr>> {
        service
            .families
            .iter()
            .map(|family| self.find_in_named_pool(pool, *family, service))
            .collect()
    }

    /// Finds an address of `family` in a named pool, without taking it. Prefers the Service's
    /// present address, then one that it can share, then a free one.
    pub(super) fn find_in_named_pool(
        &mut self,
        (name, pool): Named<'a>,
        family: Family,
        service: &Service,
    ) -> Option<IpAddr> {
        let is_usable = |address: &IpAddr| {
            Family::of(*address) == family
                && self.is_available(address, service)
                && pool.contains(*address)
        };

        if let Some(present) = service.ingress_ips.iter().copied().find(is_usable) {
            return Some(present);
        }
        if service.sharing.is_some()
            && let Some(shared) = self.taken.keys().copied().find(is_usable)
        {
            return Some(shared);
        }

        // Each pool's iterator is kept for the whole pass, so that the next search does not scan the taken addresses
        // again.
        let free = self.free_named.entry((name, family)).or_insert_with(|| {
            let all = pool.ranges.iter().flat_map(move |range| range.addresses(family));
            let all: Box<dyn Iterator<Item = IpAddr>> = Box::new(all);
            all.peekable()
        });
        first_untaken(free, &self.taken)
    }

    /// Whether a named pool can give `address` to the Service. The address must be free, or its users must have the
    /// Service's MetalLB sharing key and other ports.
    pub(super) fn is_available(&self, address: &IpAddr, service: &Service) -> bool {
        match self.taken.get(address) {
            None => true,
            Some(Taken::SharedByKey(sharing)) => sharing.admits(service),
            // `Ports` is sharing without a key, which named pools do not allow.
            Some(Taken::Exclusive | Taken::Ports(_)) => false,
        }
    }
}

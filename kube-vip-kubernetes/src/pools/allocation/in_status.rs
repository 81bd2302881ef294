//! Allocates by MetalLB's rules: the status is the only record, and requests must fit a pool.

use std::net::IpAddr;

use super::named::{candidate_pools, check_permitted};
use super::{
    AddressFields, AddressTracker, Allocation, Family, Name, Problem, Service, has_family,
    named_pool_of,
};
use crate::pools::policy::{NamedPool, Policy};

type Entry<'a> = (&'a Name, &'a Service);

/// The Services whose status addresses stay, and those that need others.
pub(super) struct StatusPass<'a> {
    kept: Vec<Entry<'a>>,
    waiting: Vec<Entry<'a>>,
}

impl<'a> StatusPass<'a> {
    /// Divides `services` into those that may keep the addresses in their status, and those that need new addresses.
    /// The kept addresses are marked as taken first, so that no other Service can displace one by asking for it.
    pub(super) fn keep_current_addresses(
        mut services: Vec<Entry<'a>>,
        tracker: &mut AddressTracker<'a>,
    ) -> Self {
        // Sort by `resourceVersion`: of Services that can no longer share an address, the one edited last loses it.
        services.sort_by_key(|(_, service)| {
            // Comparing the length first orders the decimal versions numerically.
            (service.version.as_ref().map(String::len), &service.version)
        });

        let mut kept = Vec::new();
        let mut waiting = Vec::new();
        for (name, service) in services {
            if tracker.may_keep(&name.namespace, service) {
                // These Services follow MetalLB's rules, so only a sharing key lets them share an address.
                tracker.mark_all_taken(
                    &service.ingress_ips,
                    service,
                    /* shares_by_port */ false,
                );
                kept.push((name, service));
            } else {
                waiting.push((name, service));
            }
        }
        Self { kept, waiting }
    }

    /// Assigns addresses to the Services that are waiting for some. Then adds an address of the
    /// second IP family to dual-stack Services that have kept a single one. The status updates and
    /// failures go into `allocation`.
    pub(super) fn assign_missing_addresses(
        mut self,
        tracker: &mut AddressTracker<'a>,
        allocation: &mut Allocation,
    ) {
        let policy = tracker.policy;
        self.waiting.sort_by_key(|(name, service)| {
            // `false` sorts first: Services that request an address, then those that have one, then the oldest.
            let has_no_request = requested_addresses(service) == Ok(None);
            (has_no_request, service.ingress_ips.is_empty(), &service.created, *name)
        });

        for (name, service) in self.waiting {
            let assigned = match tracker.assign(&name.namespace, service) {
                Ok(assigned) => assigned,
                Err(problem) => {
                    allocation.problems.insert(name.clone(), problem);
                    Vec::new()
                }
            };
            allocation.set_status(policy, name, service, assigned);
        }

        for (name, service) in self.kept {
            let mut assigned = service.ingress_ips.clone();
            match requested_addresses(service) {
                Ok(None) => assigned.extend(tracker.take_second_family(service)),
                Ok(Some(_)) => {}
                Err(problem) => {
                    allocation.problems.insert(name.clone(), problem);
                }
            }
            allocation.set_status(policy, name, service, assigned);
        }
    }
}

impl Allocation {
    /// Schedules an update of the Service's status, unless it has these addresses already.
    fn set_status(
        &mut self,
        policy: &Policy,
        name: &Name,
        service: &Service,
        addresses: Vec<IpAddr>,
    ) {
        if addresses == service.ingress_ips {
            return;
        }

        let pool_name = named_pool_of(policy, &addresses).map(str::to_owned);
        let fields = AddressFields {
            status: Some((addresses, pool_name)),
            ..service.address_fields.clone()
        };
        self.updates.insert(name.clone(), fields);
    }
}

impl AddressTracker<'_> {
    /// Whether the Service may keep the addresses in its status: they match its request, if any,
    /// and its pool allows them.
    fn may_keep(&self, namespace: &str, service: &Service) -> bool {
        let current = &service.ingress_ips;
        if current.is_empty() {
            return false;
        }

        if let Ok(Some(requested)) = requested_addresses(service) {
            let is_same = requested.len() == current.len()
                && requested.iter().all(|address| current.contains(address));
            if !is_same {
                return false;
            }
        }

        // While some pool is invalid or unreadable, an address outside all known pools may belong to that one.
        let is_outside_pools =
            current.iter().any(|address| self.policy.pool_of(*address).is_none());
        if is_outside_pools && !self.policy.has_all_pools {
            return true;
        }

        // A Service does not lose its addresses just because its Namespace's labels are not known yet.
        matches!(
            self.check_addresses(current, namespace, service),
            Ok(()) | Err(Problem::NamespacePending)
        )
    }

    /// Takes the addresses that the Service requests, or else free ones from the best pool that
    /// permits it.
    fn assign(&mut self, namespace: &str, service: &Service) -> Result<Vec<IpAddr>, Problem> {
        let Some(requested) = requested_addresses(service)? else {
            let pools = candidate_pools(self.policy, namespace, service)?;
            return self.allocate_from_named_pools(&pools, service);
        };

        self.check_addresses(&requested, namespace, service)?;
        self.mark_all_taken(&requested, service, /* shares_by_port */ false);
        Ok(requested)
    }

    /// For a dual-stack Service with a single address, takes one of the other IP family from the same pool.
    fn take_second_family(&mut self, service: &Service) -> Option<IpAddr> {
        let &[first] = service.ingress_ips.as_slice() else { return None };
        let family = service.families.iter().find(|family| **family != Family::of(first))?;
        let pool = self.policy.pool_of(first)?;

        let second = self.find_in_named_pool(pool, *family, service)?;
        self.take(second, service, /* shares_by_port */ false);
        Some(second)
    }

    /// Checks that the Service may have `addresses`: they match its IP families, are available, and
    /// are in one pool that permits the Service.
    fn check_addresses(
        &self,
        addresses: &[IpAddr],
        namespace: &str,
        service: &Service,
    ) -> Result<(), Problem> {
        check_families(addresses, service)?;

        let contains_all =
            |pool: &NamedPool| addresses.iter().all(|address| pool.contains(*address));
        let Some((pool_name, pool)) = self.policy.pools().find(|(_, pool)| contains_all(pool))
        else {
            return Err(Problem::Refused(format!(
                "no address pool contains {}; extend one, or request another address",
                comma_separated(addresses)
            )));
        };

        let unavailable = addresses.iter().find(|address| !self.is_available(address, service));
        if let Some(address) = unavailable {
            if self.reserved.contains(address) {
                return Err(Problem::Reserved { key: pool_name.to_owned(), address: *address });
            }
            return Err(Problem::Refused(format!(
                "{address} is in use; to share it, Services need the same metallb.io/allow-shared-ip, \
                 different ports, and either externalTrafficPolicy Cluster or equal selectors"
            )));
        }

        check_permitted(self.policy, (pool_name, pool), namespace, service)
    }
}

/// Checks that each of `addresses` belongs to a different one of the Service's IP families, and that no family is
/// missing if the Service requires dual-stack.
fn check_families(addresses: &[IpAddr], service: &Service) -> Result<(), Problem> {
    let covered_families = service.families.iter().filter(|family| has_family(addresses, **family));
    let has_extra_address = covered_families.count() < addresses.len();
    let lacks_family = service.requires_dual_stack && addresses.len() < service.families.len();

    if has_extra_address || lacks_family {
        return Err(Problem::Refused(format!(
            "{} does not match ipFamilies; request one address of each",
            comma_separated(addresses)
        )));
    }
    Ok(())
}

fn comma_separated(addresses: &[IpAddr]) -> String {
    let texts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    texts.join(",")
}

/// The addresses that the Service asks for in MetalLB's annotation or in `spec.loadBalancerIP`; `None` if it asks for
/// none. Setting both, or an invalid address, is an error.
fn requested_addresses(service: &Service) -> Result<Option<Vec<IpAddr>>, Problem> {
    let fields = &service.address_fields;
    let text = match (&fields.metallb_request, &fields.load_balancer_ip) {
        (None, None) => return Ok(None),
        (Some(text), None) | (None, Some(text)) => text,
        (Some(_), Some(_)) => {
            let why =
                "both the annotation loadBalancerIPs and spec.loadBalancerIP are set; remove one";
            return Err(Problem::Refused(why.to_owned()));
        }
    };

    let parsed: Result<Vec<IpAddr>, _> = text.split(',').map(|word| word.trim().parse()).collect();
    let Ok(addresses) = parsed else {
        let shown: String = text.chars().take(100).collect();
        return Err(Problem::Refused(format!(
            "invalid address request {shown:?}; write IP addresses, separated by a comma"
        )));
    };
    Ok(Some(addresses))
}

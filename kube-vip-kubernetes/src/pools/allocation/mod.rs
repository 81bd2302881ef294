//! Assigns pool addresses to Services, as a pure and deterministic function.
//!
//! A Service keeps any address that it already specifies, and a user's later edit overrides an allocated one. The
//! remaining Services get addresses in creation order.

mod in_status;
mod named;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::net::IpAddr;

use kube_vip_types::pools::{Family, Pool};

use super::config_map::Pools;
use super::policy::Policy;
use super::problem::Problem;
use super::service::{AddressFields, Service, Sharing};
use crate::services::Name;

/// The result of one allocation pass.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Allocation {
    /// The desired fields of the Services that need an update.
    pub(super) wanted: BTreeMap<Name, AddressFields>,
    /// Allocation failures, by Service.
    pub(super) problems: BTreeMap<Name, Problem>,
}

impl Allocation {
    /// Records the outcome for a Service: the fields to write, or why it gets no address.
    fn insert(&mut self, name: &Name, result: Result<AddressFields, Problem>) {
        match result {
            Ok(fields) => {
                self.wanted.insert(name.clone(), fields);
            }
            Err(problem) => {
                self.problems.insert(name.clone(), problem);
            }
        }
    }
}

/// Computes which Services need which address updates, without any I/O. Only Services that
/// `is_ours` accepts get addresses, but those of all Services count as taken. `reserved` addresses,
/// such as the nodes', are not allocated unless a pool explicitly offers ports on them.
pub(super) fn allocate<'a>(
    services: impl Iterator<Item = (&'a Name, &'a Service)>,
    policy: &'a Policy,
    is_ours: impl Fn(&Service) -> bool,
    reserved: impl Iterator<Item = IpAddr>,
) -> Allocation {
    let mut allocation = Allocation::default();
    let reserved = reserved.filter(|address| policy.node_ports(*address).is_none()).collect();
    let mut addresses = Addresses::new(policy, reserved);

    // Under MetalLB's rules, a Service's status is the only record of its addresses.
    let (in_status, services): (Vec<_>, Vec<_>) = services.partition(|(_, service)| {
        policy.metallb.is_some()
            && is_ours(service)
            && service.is_active_load_balancer
            && service.assignment.addresses.is_none()
    });
    // Such Services keep even a reserved address, so those are marked as taken only afterwards.
    let in_status = in_status::Pass::keep(in_status, &mut addresses);
    addresses.taken.extend(addresses.reserved.iter().map(|address| (*address, Taken::Whole)));

    // All addresses in use are marked as taken before any new one is allocated.
    let backlog = Backlog::collect(services, &is_ours, &mut addresses, &mut allocation);
    backlog.serve(&mut addresses, &mut allocation);

    // While MetalLB's controller runs, it writes the statuses itself.
    if policy.metallb.as_ref().is_some_and(|metallb| !metallb.has_controller) {
        in_status.finish(&mut addresses, &mut allocation);
    }
    allocation
}

/// The managed Services that may need new addresses.
#[derive(Default)]
struct Backlog<'a> {
    /// Services that neither have nor request an address.
    waiting: Vec<(&'a Name, &'a Service)>,
    /// Services with allocated addresses, which may have to follow a change of pool or IP families.
    allocated: Vec<(&'a Name, &'a Service, AddressFields)>,
}

impl<'a> Backlog<'a> {
    /// Marks the addresses that `services` already use as taken, and returns the Services that may
    /// need new ones. Updates that need no new address go straight into `allocation`: adopting a
    /// requested address, or removing the finalizer of a Service that is no longer a load balancer.
    fn collect(
        services: Vec<(&'a Name, &'a Service)>,
        is_ours: &dyn Fn(&Service) -> bool,
        addresses: &mut Addresses<'_>,
        allocation: &mut Allocation,
    ) -> Self {
        let mut backlog = Self::default();
        for (name, service) in services {
            let is_own_service = is_ours(service);
            if is_own_service && service.is_active_load_balancer {
                backlog.add_managed(name, service, addresses, allocation);
                continue;
            }

            addresses.take_held(&name.namespace, service, &service.assignment, is_own_service);
            if !service.is_active_load_balancer
                && let Some(released) = service.assignment.without_finalizer()
            {
                allocation.wanted.insert(name.clone(), released);
            }
        }
        backlog
    }

    /// The part of [`Self::collect`] for a Service whose addresses this allocator manages.
    fn add_managed(
        &mut self,
        name: &'a Name,
        service: &'a Service,
        addresses: &mut Addresses<'_>,
        allocation: &mut Allocation,
    ) {
        let with_new_request = service.assignment.with_changed_request();
        let assignment = with_new_request.as_ref().unwrap_or(&service.assignment);
        if assignment.addresses.is_none() && assignment.request().is_none() {
            self.waiting.push((name, service));
            return;
        }

        addresses.take_held(&name.namespace, service, assignment, true);

        let wanted = assignment.adopted();
        if wanted.allocated_addresses().is_some() {
            self.allocated.push((name, service, wanted.clone()));
        }
        if wanted != service.assignment {
            allocation.wanted.insert(name.clone(), wanted);
        }
    }

    /// Allocates new addresses: first to Services that must follow a change of pool or IP families,
    /// and then to those without any, oldest first.
    fn serve(self, addresses: &mut Addresses<'_>, allocation: &mut Allocation) {
        let Self { mut waiting, allocated } = self;
        for (name, service, assignment) in allocated {
            if let Some(result) =
                addresses.update_allocated(&name.namespace, service, &assignment).transpose()
            {
                allocation.insert(name, result);
            }
        }

        // Services with an address in their status go first, so that they keep it if it is in their pool.
        waiting.sort_by_key(|(name, service)| {
            (service.ingress_ips.is_empty(), &service.created, *name)
        });
        for (name, service) in waiting {
            allocation.insert(name, addresses.allocate_to_waiting(&name.namespace, service));
        }
    }
}

fn has_family(addresses: &[IpAddr], family: Family) -> bool {
    addresses.iter().any(|address| Family::of(*address) == family)
}

/// The Service's IP families of which `addresses` has none.
fn missing_families(service: &Service, addresses: &[IpAddr]) -> Vec<Family> {
    service.families.iter().copied().filter(|family| !has_family(addresses, *family)).collect()
}

/// How much of an address is taken.
#[derive(Debug)]
enum Taken {
    /// The address is used exclusively.
    Whole,
    /// Only these ports are used; Services that allow sharing may use the rest.
    Ports(BTreeSet<u16>),
    /// The same, for Services with this sharing key.
    Keyed(Sharing),
}

/// The addresses of a pool that this pass has not examined yet.
type Free<'a> = Peekable<Box<dyn Iterator<Item = IpAddr> + 'a>>;

/// Advances `free` to its first address that is not taken, and leaves that one in it.
fn first_untaken(free: &mut Free<'_>, taken: &BTreeMap<IpAddr, Taken>) -> Option<IpAddr> {
    while free.next_if(|address| taken.contains_key(address)).is_some() {}
    free.peek().copied()
}

struct Addresses<'a> {
    policy: &'a Policy,
    pools: &'a Pools,
    reserved: BTreeSet<IpAddr>,
    taken: BTreeMap<IpAddr, Taken>,
    free: BTreeMap<(&'a str, Family), Free<'a>>,
    free_named: BTreeMap<(&'a str, Family), Free<'a>>,
}

impl<'a> Addresses<'a> {
    fn new(policy: &'a Policy, reserved: BTreeSet<IpAddr>) -> Self {
        Self {
            policy,
            pools: &policy.by_namespace,
            reserved,
            taken: BTreeMap::new(),
            free: BTreeMap::new(),
            free_named: BTreeMap::new(),
        }
    }

    /// Marks an address as used by the Service, merging that with its other users. It stays
    /// available on other ports if the Service has a MetalLB sharing key, or if `shares_by_port`
    /// (the ConfigMap's `allow-share`) is set and the address is outside the named pools.
    fn take(&mut self, address: IpAddr, service: &Service, shares_by_port: bool) {
        // All Services share a node's address. Conflicts between their ports are resolved later, when
        // the Services are admitted.
        if self.policy.node_ports(address).is_some() {
            return;
        }

        let usage = if shares_by_port && self.policy.pool_of(address).is_none() {
            Taken::Ports(service.ports.clone())
        } else if let Some(sharing) = &service.sharing {
            Taken::Keyed(sharing.clone())
        } else {
            Taken::Whole
        };

        match self.taken.entry(address) {
            Entry::Vacant(entry) => {
                entry.insert(usage);
            }
            Entry::Occupied(mut entry) => match (entry.get_mut(), usage) {
                (Taken::Ports(existing), Taken::Ports(added)) => existing.extend(added),
                (Taken::Keyed(existing), Taken::Keyed(added)) if existing.key == added.key => {
                    existing.ports.extend(added.ports);
                }
                // Users with incompatible kinds of sharing leave no room for another.
                (existing, _) => *existing = Taken::Whole,
            },
        }
    }

    /// Marks each of `addresses` as used by the Service. See [`Self::take`] for `shares_by_port`.
    fn take_all(&mut self, addresses: &[IpAddr], service: &Service, shares_by_port: bool) {
        for address in addresses {
            self.take(*address, service, shares_by_port);
        }
    }

    /// Marks the addresses that a Service already uses as taken. `is_ours` is false for a Service
    /// of another load balancer.
    fn take_held(
        &mut self,
        namespace: &str,
        service: &Service,
        assignment: &AddressFields,
        is_ours: bool,
    ) {
        let shares_by_port = is_ours && self.pools.allows_sharing(namespace);
        let specified: Vec<IpAddr> = assignment.specified_addresses().collect();
        self.take_all(&specified, service, shares_by_port);

        // Addresses from DHCP, and those of other load balancers, are only in the status.
        let uses_dhcp = specified.iter().any(IpAddr::is_unspecified);
        if !is_ours || specified.is_empty() || uses_dhcp {
            self.take_all(&service.ingress_ips, service, shares_by_port);
        }
    }

    /// Chooses addresses for a Service that specifies none, and returns its updated fields. An
    /// address that another load balancer has given it is kept, even outside all pools.
    fn allocate_to_waiting(
        &mut self,
        namespace: &str,
        service: &Service,
    ) -> Result<AddressFields, Problem> {
        if self.is_inherited(namespace, service) {
            self.take_all(&service.ingress_ips, service, /* shares_by_port */ false);
            // A request in the spec would keep the user from replacing the address later.
            let kept = service.assignment.with_addresses(&service.ingress_ips, None);
            return Ok(AddressFields { address: None, ..kept });
        }

        match self.allocate_addresses(namespace, service) {
            Ok(given) => {
                let interface = self.pools.interface(namespace);
                Ok(self.updated_fields(service, &service.assignment, &given, interface))
            }
            Err(problem) => {
                // The Service keeps using the addresses in its status.
                self.take_all(&service.ingress_ips, service, /* shares_by_port */ false);
                Err(problem)
            }
        }
    }

    /// Whether the Service's status has an address from another load balancer that is in no pool.
    /// Such an address is kept, because the Service's clients know it.
    fn is_inherited(&self, namespace: &str, service: &Service) -> bool {
        let addresses = &service.ingress_ips;
        let has_reserved = addresses.iter().any(|address| self.reserved.contains(address));
        let has_asked_for_pool = service.pool.is_some() && !service.is_from_metallb;
        if service.assignment.is_labelled() || has_asked_for_pool || has_reserved {
            return false;
        }

        let namespace_pool = self.pools.of(namespace).ok();
        addresses.iter().any(|address| {
            self.policy.pool_of(*address).is_none()
                && namespace_pool.is_none_or(|(_, pool)| !pool.contains(*address))
        })
    }

    /// Returns `fields` with the allocated `addresses`.
    ///
    /// `spec.loadBalancerIP` stays unchanged for an address from a named pool, or a Service that
    /// came from MetalLB, because MetalLB would take it for a request. `interface` does not apply
    /// to named pools.
    fn updated_fields(
        &self,
        service: &Service,
        fields: &AddressFields,
        addresses: &[IpAddr],
        interface: Option<&str>,
    ) -> AddressFields {
        let is_named = addresses.iter().any(|address| self.policy.pool_of(*address).is_some());
        let interface = if is_named { None } else { interface };

        let mut given = fields.with_addresses(addresses, interface);
        if is_named || service.is_from_metallb {
            given.address.clone_from(&fields.address);
        }
        given
    }

    /// Checks a Service that already has allocated addresses. It gets new ones if it now requests
    /// another pool, and further ones if it has gained an IP family. Returns its new fields, or
    /// `None` if they stay. An address that is no longer in its pool is an error.
    fn update_allocated(
        &mut self,
        namespace: &str,
        service: &Service,
        assignment: &AddressFields,
    ) -> Result<Option<AddressFields>, Problem> {
        let current: Vec<IpAddr> = assignment.specified_addresses().collect();
        let current_pool = current.first().and_then(|address| self.policy.pool_of(*address));
        let current_pool = current_pool.map(|(name, _)| name);

        let requests_other_pool = service.pool.is_some() && service.pool.as_deref() != current_pool;
        if self.uses_named_pools(service) && requests_other_pool {
            return self.move_to_requested_pool(namespace, service, assignment).map(Some);
        }

        let missing_families = missing_families(service, &current);
        let lacks_a_family = !current.is_empty() && !missing_families.is_empty();
        let has_metallb_request = assignment.requested.is_some();
        if lacks_a_family && !has_metallb_request {
            // Ask only for the missing families, and from the pool of the current addresses.
            let pool = current_pool.map(str::to_owned);
            let request = Service { families: missing_families, pool, ..service.clone() };
            return self.add_families(namespace, &request, assignment, current);
        }

        if current_pool.is_none() {
            self.check_in_namespace_pool(namespace, assignment, &current)?;
        }
        Ok(None)
    }

    /// Replaces a Service's addresses with some of the pool that it requests. Fails if it also requests the old ones.
    fn move_to_requested_pool(
        &mut self,
        namespace: &str,
        service: &Service,
        assignment: &AddressFields,
    ) -> Result<AddressFields, Problem> {
        if assignment.request().is_some() {
            let why = "its address is not in the requested pool; remove spec.loadBalancerIP, or the annotation loadBalancerIPs";
            return Err(Problem::Refused(why.to_owned()));
        }

        let new = self.allocate_addresses(namespace, service)?;
        Ok(self.updated_fields(service, assignment, &new, None))
    }

    /// Adds an address of each of the `service`'s families to the `current` ones. Returns the
    /// Service's new fields; `None` if they stay.
    fn add_families(
        &mut self,
        namespace: &str,
        service: &Service,
        assignment: &AddressFields,
        current: Vec<IpAddr>,
    ) -> Result<Option<AddressFields>, Problem> {
        match self.allocate_addresses(namespace, service) {
            Ok(more) => {
                let all = [current, more].concat();
                Ok(Some(self.updated_fields(service, assignment, &all, None)))
            }
            Err(problem) if service.requires_dual_stack => Err(problem),
            // The Service does not require dual-stack.
            Err(_) => Ok(None),
        }
    }

    /// Fails if allocated addresses are no longer in the namespace's pool, or that pool is gone.
    fn check_in_namespace_pool(
        &self,
        namespace: &str,
        assignment: &AddressFields,
        addresses: &[IpAddr],
    ) -> Result<(), Problem> {
        let Ok((key, pool)) = self.pools.of(namespace) else {
            // With a request, assume that the address was set on purpose.
            if assignment.request().is_none()
                && let Some(address) = addresses.first()
            {
                return Err(Problem::Orphaned(*address));
            }
            return Ok(());
        };

        if assignment.from_pool.is_some()
            && let Some(address) = addresses.iter().find(|address| !pool.contains(**address))
        {
            return Err(Problem::Outside { key: key.to_owned(), address: *address });
        }
        Ok(())
    }

    /// MetalLB's pool names mean nothing while there are only the cloud provider's keys.
    fn uses_named_pools(&self, service: &Service) -> bool {
        let has_named_pools = self.policy.pools().next().is_some();
        has_named_pools || (service.pool.is_some() && !service.is_from_metallb)
    }

    /// Allocates one address per IP family of the Service. A subset suffices unless it requires dual-stack.
    fn allocate_addresses(
        &mut self,
        namespace: &str,
        service: &Service,
    ) -> Result<Vec<IpAddr>, Problem> {
        if !self.uses_named_pools(service) {
            return self.allocate_from_namespace_pool(namespace, service);
        }

        let mut pools = named::candidates(self.policy, namespace, service)?;
        let has_only_named_pools =
            service.pool.is_some() || matches!(self.pools.of(namespace), Err(Problem::Missing(_)));
        if has_only_named_pools {
            return self.allocate_from_named_pools(&pools, service);
        }

        // Only a dedicated pool, or the one the Service already uses, comes before its namespace's
        // pool.
        pools.retain(|(_, pool)| pool.is_dedicated() || named::is_current(pool, service));
        self.allocate_from_named_pools(&pools, service)
            .or_else(|_| self.allocate_from_namespace_pool(namespace, service))
    }

    /// Takes one address per IP family from the namespace's pool. Fails if it finds none, or too
    /// few for a Service that requires all families.
    fn allocate_from_namespace_pool(
        &mut self,
        namespace: &str,
        service: &Service,
    ) -> Result<Vec<IpAddr>, Problem> {
        let (key, pool) = self.pools.of(namespace)?;
        let shares_by_port = self.pools.allows_sharing(namespace);

        let mut given = Vec::new();
        let mut first_problem = None;
        for &family in &service.families {
            let found = pool.dhcp(family).or_else(|| {
                self.find_in_namespace_pool((key, pool), family, service, shares_by_port)
            });
            if let Some(address) = found {
                given.push(address);
            } else if first_problem.is_none() {
                let ranges = std::iter::once(pool);
                first_problem =
                    Some(Problem::no_address(key.to_owned(), ranges, family, &self.reserved));
            }
        }

        if let Some(problem) = first_problem
            && (given.is_empty() || service.requires_dual_stack)
        {
            return Err(problem);
        }
        self.take_all(&given, service, shares_by_port);
        Ok(given)
    }

    /// Finds an address of `family` in the pool, without taking it. Prefers the Service's present
    /// address, then one that it can share, then a free one.
    fn find_in_namespace_pool(
        &mut self,
        (key, pool): (&'a str, &'a Pool),
        family: Family,
        service: &Service,
        shares_by_port: bool,
    ) -> Option<IpAddr> {
        let descends = self.pools.is_descending();
        let fits = |address: &IpAddr| {
            pool.contains(*address)
                && Family::of(*address) == family
                && self.has_room(address, service, shares_by_port)
        };

        if let Some(present) = service.ingress_ips.iter().copied().find(fits) {
            return Some(present);
        }

        if shares_by_port || service.sharing.is_some() {
            let mut shareable = self.taken.keys().copied().filter(fits);
            let shared = if descends { shareable.next_back() } else { shareable.next() };
            if shared.is_some() {
                return shared;
            }
        }

        let free = self.free.entry((key, family)).or_insert_with(|| {
            let all = pool.addresses(family);
            let all: Box<dyn Iterator<Item = IpAddr>> =
                if descends { Box::new(all.rev()) } else { Box::new(all) };
            all.peekable()
        });
        first_untaken(free, &self.taken)
    }

    /// Whether an address of a namespace's pool is free, or the Service may share it: by MetalLB's
    /// sharing key, or with `shares_by_port` if it is IPv4 and the ports differ.
    fn has_room(&self, address: &IpAddr, service: &Service, shares_by_port: bool) -> bool {
        match self.taken.get(address) {
            None => true,
            Some(Taken::Ports(ports)) => {
                shares_by_port
                    && Family::of(*address) == Family::V4
                    && ports.is_disjoint(&service.ports)
            }
            Some(Taken::Keyed(sharing)) => sharing.admits(service),
            Some(Taken::Whole) => false,
        }
    }
}

#[cfg(test)]
mod tests;

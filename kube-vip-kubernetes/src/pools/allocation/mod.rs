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
    pub(super) updates: BTreeMap<Name, AddressFields>,
    /// Allocation failures, by Service.
    pub(super) problems: BTreeMap<Name, Problem>,
}

impl Allocation {
    /// Records the outcome for a Service: the fields to write, or why it gets no address.
    fn record(&mut self, name: &Name, result: Result<AddressFields, Problem>) {
        match result {
            Ok(fields) => {
                self.updates.insert(name.clone(), fields);
            }
            Err(problem) => {
                self.problems.insert(name.clone(), problem);
            }
        }
    }
}

/// Computes which Services need which address updates, without any I/O. Only Services that `is_ours` accepts get
/// addresses, but those of all Services count as taken.
///
/// `reserved` addresses, such as the nodes', are not allocated. The exception is a node address that a pool hands out
/// on purpose, with a list of allowed ports (`node_ports`).
pub(super) fn allocate<'a>(
    services: impl Iterator<Item = (&'a Name, &'a Service)>,
    policy: &'a Policy,
    is_ours: impl Fn(&Service) -> bool,
    reserved: impl Iterator<Item = IpAddr>,
) -> Allocation {
    let mut allocation = Allocation::default();
    let reserved = reserved.filter(|address| policy.node_ports(*address).is_none()).collect();
    let mut tracker = AddressTracker::new(policy, reserved);

    // kube-vip records a Service's addresses in an annotation, and MetalLB only in its status.
    let (metallb_services, other_services): (Vec<_>, Vec<_>) =
        services.partition(|(_, service)| follows_metallb_rules(service, policy, &is_ours));

    // Mark all addresses in use as taken before allocating any. Under MetalLB's rules a Service keeps even a reserved
    // address, so those Services go first.
    let status_pass = in_status::StatusPass::keep_current_addresses(metallb_services, &mut tracker);
    tracker.take_reserved();
    // The backlog has the other Services that may need new addresses.
    let backlog = Backlog::collect(other_services, &is_ours, &mut tracker, &mut allocation);

    backlog.allocate(&mut tracker, &mut allocation);
    // While MetalLB's controller runs, it writes the statuses itself.
    if policy.metallb.as_ref().is_some_and(|metallb| !metallb.has_controller) {
        status_pass.assign_missing_addresses(&mut tracker, &mut allocation);
    }
    allocation
}

/// Whether the Service's status is the only record of its addresses, as with MetalLB. That applies if kube-vip is
/// configured by MetalLB's custom resources, and the Service is one of ours, of type LoadBalancer, and lacks the
/// annotation `kube-vip.io/loadbalancerIPs` (`address_fields.addresses`).
fn follows_metallb_rules(
    service: &Service,
    policy: &Policy,
    is_ours: impl Fn(&Service) -> bool,
) -> bool {
    policy.metallb.is_some()
        && is_ours(service)
        && service.is_active_load_balancer
        && service.address_fields.addresses.is_none()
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
        tracker: &mut AddressTracker<'_>,
        allocation: &mut Allocation,
    ) -> Self {
        let mut backlog = Self::default();
        for (name, service) in services {
            let is_own_service = is_ours(service);
            if is_own_service && service.is_active_load_balancer {
                backlog.add_managed(name, service, tracker, allocation);
                continue;
            }

            tracker.take_addresses_in_use(
                &name.namespace,
                service,
                &service.address_fields,
                is_own_service,
            );
            if !service.is_active_load_balancer
                && let Some(released) = service.address_fields.without_finalizer()
            {
                allocation.updates.insert(name.clone(), released);
            }
        }
        backlog
    }

    /// Adds a Service whose addresses this allocator manages. If it neither has nor requests an address, it joins
    /// `self.waiting`. Otherwise its addresses are marked as taken, and `allocation` gets an update if its fields must
    /// change.
    fn add_managed(
        &mut self,
        name: &'a Name,
        service: &'a Service,
        tracker: &mut AddressTracker<'_>,
        allocation: &mut Allocation,
    ) {
        // A user's later change of the requested address overrides the allocated one. This is `None` if there is no
        // such change.
        let fields_after_user_edit = service.address_fields.with_changed_request();
        let fields = fields_after_user_edit.as_ref().unwrap_or(&service.address_fields);
        let has_address_annotation = fields.addresses.is_some();
        let has_other_request = fields.request().is_some();
        if !has_address_annotation && !has_other_request {
            self.waiting.push((name, service));
            return;
        }

        tracker.take_addresses_in_use(&name.namespace, service, fields, /* is_ours */ true);

        // Add kube-vip's label. If there is no allocated address yet, the requested one becomes that.
        let fields_to_write = fields.adopted();
        if fields_to_write.allocated_addresses().is_some() {
            // These addresses are checked later against the Service's pool and IP families.
            self.allocated.push((name, service, fields_to_write.clone()));
        }
        if fields_to_write != service.address_fields {
            allocation.updates.insert(name.clone(), fields_to_write);
        }
    }

    /// Allocates new addresses: first to Services that must follow a change of pool or IP families, and then to those
    /// that this allocator has given none yet. The updates and failures go into `allocation`.
    fn allocate(self, tracker: &mut AddressTracker<'_>, allocation: &mut Allocation) {
        let Self { mut waiting, allocated } = self;
        for (name, service, fields) in allocated {
            match tracker.update_allocated(&name.namespace, service, &fields) {
                Ok(None) => {}
                Ok(Some(new_fields)) => allocation.record(name, Ok(new_fields)),
                Err(problem) => allocation.record(name, Err(problem)),
            }
        }

        // A waiting Service may still have an address in its status, as from another load balancer. Serve those
        // Services first, so that they can keep the address if it is in their pool. Among the rest, the oldest goes
        // first.
        waiting.sort_by_key(|(name, service)| {
            (service.ingress_ips.is_empty(), &service.created, *name)
        });
        for (name, service) in waiting {
            allocation.record(name, tracker.allocate_to_waiting(&name.namespace, service));
        }
    }
}

/// The name of the named pool that contains the first of `addresses`.
fn named_pool_of<'a>(policy: &'a Policy, addresses: &[IpAddr]) -> Option<&'a str> {
    let (name, _) = policy.pool_of(*addresses.first()?)?;
    Some(name)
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
    Exclusive,
    /// Only these ports are used; Services that allow sharing may use the rest.
    Ports(BTreeSet<u16>),
    /// The same, for Services with this sharing key.
    SharedByKey(Sharing),
}

impl Taken {
    /// Adds another Service's use of the same address. If the two do not share it in the same way, no further Service
    /// may use it.
    fn merge(&mut self, added: Self) {
        match (self, added) {
            (Self::Ports(existing), Self::Ports(added)) => existing.extend(added),
            (Self::SharedByKey(existing), Self::SharedByKey(added))
                if existing.key == added.key =>
            {
                existing.ports.extend(added.ports);
            }
            (existing, _) => *existing = Self::Exclusive,
        }
    }
}

/// The addresses of a pool that this pass has not examined yet.
type Free<'a> = Peekable<Box<dyn Iterator<Item = IpAddr> + 'a>>;

/// Advances `free` to its first address that is not taken, and leaves that one in it.
fn first_untaken(free: &mut Free<'_>, taken: &BTreeMap<IpAddr, Taken>) -> Option<IpAddr> {
    while free.next_if(|address| taken.contains_key(address)).is_some() {}
    free.peek().copied()
}

/// Tracks which addresses are taken during one allocation pass, and finds free ones.
struct AddressTracker<'a> {
    policy: &'a Policy,
    namespace_pools: &'a Pools,
    reserved: BTreeSet<IpAddr>,
    taken: BTreeMap<IpAddr, Taken>,
    free: BTreeMap<(&'a str, Family), Free<'a>>,
    free_named: BTreeMap<(&'a str, Family), Free<'a>>,
}

impl<'a> AddressTracker<'a> {
    fn new(policy: &'a Policy, reserved: BTreeSet<IpAddr>) -> Self {
        Self {
            policy,
            namespace_pools: &policy.by_namespace,
            reserved,
            taken: BTreeMap::new(),
            free: BTreeMap::new(),
            free_named: BTreeMap::new(),
        }
    }

    /// Marks an address as used by the Service, in addition to any other Services that use it.
    ///
    /// The address stays available on other ports in two cases. The Service has a MetalLB sharing key. Or
    /// `shares_by_port` (the ConfigMap's `allow-share`) is set, and the address is outside the named pools.
    fn take(&mut self, address: IpAddr, service: &Service, shares_by_port: bool) {
        // A pool can offer ports on a node's own address (`node_ports`, unrelated to NodePorts). All Services share
        // that address, so it is never taken. Conflicts between their ports are resolved outside the allocator.
        if self.policy.node_ports(address).is_some() {
            return;
        }

        let usage = if shares_by_port && self.policy.pool_of(address).is_none() {
            Taken::Ports(service.ports.clone())
        } else if let Some(sharing) = &service.sharing {
            Taken::SharedByKey(sharing.clone())
        } else {
            Taken::Exclusive
        };

        match self.taken.entry(address) {
            Entry::Vacant(entry) => {
                entry.insert(usage);
            }
            Entry::Occupied(mut entry) => entry.get_mut().merge(usage),
        }
    }

    /// Marks the reserved addresses as used exclusively.
    fn take_reserved(&mut self) {
        self.taken.extend(self.reserved.iter().map(|address| (*address, Taken::Exclusive)));
    }

    /// Marks each of `addresses` as used by the Service. See [`Self::take`] for `shares_by_port`.
    fn mark_all_taken(&mut self, addresses: &[IpAddr], service: &Service, shares_by_port: bool) {
        for address in addresses {
            self.take(*address, service, shares_by_port);
        }
    }

    /// Marks the addresses that a Service already uses as taken: those that its `fields` specify, and those in its
    /// status unless the specified ones replace them. `is_ours` is false for a Service of another load balancer.
    fn take_addresses_in_use(
        &mut self,
        namespace: &str,
        service: &Service,
        fields: &AddressFields,
        is_ours: bool,
    ) {
        let shares_by_port = is_ours && self.namespace_pools.allows_sharing(namespace);
        let specified: Vec<IpAddr> = fields.specified_addresses().collect();
        self.mark_all_taken(&specified, service, shares_by_port);

        // `0.0.0.0` and `::` ask for DHCP. Such addresses, and those of other load balancers, are only in the status.
        let uses_dhcp = specified.iter().any(IpAddr::is_unspecified);
        if !is_ours || specified.is_empty() || uses_dhcp {
            self.mark_all_taken(&service.ingress_ips, service, shares_by_port);
        }
    }

    /// Chooses addresses for a Service that is waiting for them, because it specifies none itself, and returns its
    /// updated fields. An address that another load balancer has given it is kept, even outside all pools.
    fn allocate_to_waiting(
        &mut self,
        namespace: &str,
        service: &Service,
    ) -> Result<AddressFields, Problem> {
        if self.has_inherited_address(namespace, service) {
            self.mark_all_taken(&service.ingress_ips, service, /* shares_by_port */ false);
            let kept = service
                .address_fields
                .with_addresses(&service.ingress_ips, /* interface */ None);
            // `spec.loadBalancerIP` would count as a request, and keep the user from replacing the address later.
            return Ok(AddressFields { load_balancer_ip: None, ..kept });
        }

        match self.allocate_addresses(namespace, service) {
            Ok(allocated) => {
                let interface = self.namespace_pools.interface(namespace);
                Ok(self.updated_fields(service, &service.address_fields, &allocated, interface))
            }
            Err(problem) => {
                // The Service keeps using the addresses in its status.
                self.mark_all_taken(&service.ingress_ips, service, /* shares_by_port */ false);
                Err(problem)
            }
        }
    }

    /// Whether the Service's status has an address that is in no pool, and so comes from an earlier load balancer. Such
    /// an address is kept, because the Service's clients know it.
    ///
    /// The answer is no if kube-vip has managed the Service before, if the Service requests a kube-vip pool, or if the
    /// status has a reserved address.
    fn has_inherited_address(&self, namespace: &str, service: &Service) -> bool {
        let addresses = &service.ingress_ips;
        let has_reserved = addresses.iter().any(|address| self.reserved.contains(address));
        // On a Service with MetalLB's annotations, the request for a pool was meant for MetalLB.
        let has_asked_for_pool = service.requested_pool.is_some() && !service.is_from_metallb;
        let was_managed_before = service.address_fields.has_kube_vip_label();
        if was_managed_before || has_asked_for_pool || has_reserved {
            return false;
        }

        let namespace_pool = self.namespace_pools.pool_for(namespace).ok();
        addresses.iter().any(|address| {
            let is_in_named_pool = self.policy.pool_of(*address).is_some();
            !is_in_named_pool && namespace_pool.is_none_or(|(_, pool)| !pool.contains(*address))
        })
    }

    /// Returns `fields` with the allocated `addresses`.
    ///
    /// `interface` is the value for the Service's interface annotation. It is ignored for an address from a named pool.
    fn updated_fields(
        &self,
        service: &Service,
        fields: &AddressFields,
        addresses: &[IpAddr],
        interface: Option<&str>,
    ) -> AddressFields {
        let is_from_named_pool =
            addresses.iter().any(|address| self.policy.pool_of(*address).is_some());
        let interface = if is_from_named_pool { None } else { interface };

        let mut updated = fields.with_addresses(addresses, interface);
        // Leave `spec.loadBalancerIP` as it was. MetalLB would mistake a value that we write there for the user's
        // request.
        if is_from_named_pool || service.is_from_metallb {
            updated.load_balancer_ip.clone_from(&fields.load_balancer_ip);
        }
        updated
    }

    /// Checks a Service that already has allocated addresses. It gets new ones if it now requests
    /// another pool, and further ones if it has gained an IP family. Returns its new fields, or
    /// `None` if they stay. An address that is no longer in its pool is an error.
    ///
    /// A Service can request a named pool. Other addresses come from the pool that the ConfigMap defines for its
    /// namespace.
    fn update_allocated(
        &mut self,
        namespace: &str,
        service: &Service,
        fields: &AddressFields,
    ) -> Result<Option<AddressFields>, Problem> {
        let current: Vec<IpAddr> = fields.specified_addresses().collect();
        let current_pool = named_pool_of(self.policy, &current);

        let requests_other_pool =
            service.requested_pool.is_some() && service.requested_pool.as_deref() != current_pool;
        if self.uses_named_pools(service) && requests_other_pool {
            return self.move_to_requested_pool(namespace, service, fields).map(Some);
        }

        let missing_families = missing_families(service, &current);
        let lacks_a_family = !current.is_empty() && !missing_families.is_empty();
        // MetalLB's annotation `loadBalancerIPs` lists the exact addresses that the user wants, so none is added.
        let has_metallb_request = fields.metallb_request.is_some();
        if lacks_a_family && !has_metallb_request {
            // Ask only for the missing families, and from the pool of the current addresses.
            let requested_pool = current_pool.map(str::to_owned);
            let request = Service { families: missing_families, requested_pool, ..service.clone() };
            return self.add_families(namespace, &request, fields, current);
        }

        // An address outside the named pools must be in the pool of the Service's namespace.
        if current_pool.is_none() {
            self.check_in_namespace_pool(namespace, fields, &current)?;
        }
        Ok(None)
    }

    /// Replaces a Service's addresses with some of the pool that it requests. Fails if it also requests the old ones.
    fn move_to_requested_pool(
        &mut self,
        namespace: &str,
        service: &Service,
        fields: &AddressFields,
    ) -> Result<AddressFields, Problem> {
        if fields.request().is_some() {
            let why = "its address is not in the requested pool; remove spec.loadBalancerIP, or the annotation loadBalancerIPs";
            return Err(Problem::Refused(why.to_owned()));
        }

        let new = self.allocate_addresses(namespace, service)?;
        Ok(self.updated_fields(service, fields, &new, /* interface */ None))
    }

    /// Allocates an address for each IP family in `request`, which is a copy of the Service that lists only its missing
    /// families. Returns `fields` with those addresses added to the `current` ones.
    ///
    /// If the allocation fails, that is an error for a Service that requires dual-stack, and otherwise the result is
    /// `None`.
    fn add_families(
        &mut self,
        namespace: &str,
        request: &Service,
        fields: &AddressFields,
        current: Vec<IpAddr>,
    ) -> Result<Option<AddressFields>, Problem> {
        match self.allocate_addresses(namespace, request) {
            Ok(more) => {
                let all = [current, more].concat();
                Ok(Some(self.updated_fields(request, fields, &all, /* interface */ None)))
            }
            Err(problem) if request.requires_dual_stack => Err(problem),
            Err(_) => Ok(None),
        }
    }

    /// Fails if `addresses` that this allocator has written are outside the namespace's pool. If the namespace has no
    /// valid pool, fails unless the Service requests an address itself.
    fn check_in_namespace_pool(
        &self,
        namespace: &str,
        fields: &AddressFields,
        addresses: &[IpAddr],
    ) -> Result<(), Problem> {
        let Ok((key, pool)) = self.namespace_pools.pool_for(namespace) else {
            // The namespace has no pool. That is fine if the user has requested the address, in `loadBalancerIP` or
            // MetalLB's annotation.
            let was_set_on_purpose = fields.request().is_some();
            if !was_set_on_purpose && let Some(address) = addresses.first() {
                return Err(Problem::Orphaned(*address));
            }
            return Ok(());
        };

        // Only addresses from the allocator must be in the pool; users may choose others. The allocator marks its own
        // with the annotation `from-pool`.
        let was_written_by_allocator = fields.from_pool.is_some();
        if was_written_by_allocator
            && let Some(address) = addresses.iter().find(|address| !pool.contains(**address))
        {
            return Err(Problem::Outside { key: key.to_owned(), address: *address });
        }
        Ok(())
    }

    /// Whether the named pools are considered for this Service. They are if any exist, or if the Service asks kube-vip
    /// for one.
    fn uses_named_pools(&self, service: &Service) -> bool {
        let has_named_pools = self.policy.pools().next().is_some();
        // On a Service with MetalLB's annotations, the request for a pool was meant for MetalLB.
        has_named_pools || (service.requested_pool.is_some() && !service.is_from_metallb)
    }

    /// Takes one address per IP family of the Service, from the named pools or from the pool that the ConfigMap defines
    /// for its namespace. A subset of the families suffices unless the Service requires dual-stack.
    fn allocate_addresses(
        &mut self,
        namespace: &str,
        service: &Service,
    ) -> Result<Vec<IpAddr>, Problem> {
        if !self.uses_named_pools(service) {
            return self.allocate_from_namespace_pool(namespace, service);
        }

        let mut pools = named::candidate_pools(self.policy, namespace, service)?;
        let has_only_named_pools = service.requested_pool.is_some()
            || matches!(self.namespace_pools.pool_for(namespace), Err(Problem::Missing(_)));
        if has_only_named_pools {
            return self.allocate_from_named_pools(&pools, service);
        }

        // A named pool comes before the namespace's pool only if the Service already uses it, or if it is dedicated:
        // it has a priority, or is restricted to certain Services or namespaces.
        pools.retain(|(_, pool)| pool.is_dedicated() || named::has_status_address(pool, service));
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
        let (config_map_key, pool) = self.namespace_pools.pool_for(namespace)?;
        let shares_by_port = self.namespace_pools.allows_sharing(namespace);

        let mut allocated = Vec::new();
        let mut first_problem = None;
        for &family in &service.families {
            // A pool that leaves this family to DHCP gives `0.0.0.0` or `::`.
            let found = pool.dhcp(family).or_else(|| {
                self.find_in_namespace_pool((config_map_key, pool), family, service, shares_by_port)
            });
            if let Some(address) = found {
                allocated.push(address);
            } else if first_problem.is_none() {
                let pools = std::iter::once(pool);
                first_problem = Some(Problem::no_address(
                    config_map_key.to_owned(),
                    pools,
                    family,
                    &self.reserved,
                ));
            }
        }

        if let Some(problem) = first_problem
            && (allocated.is_empty() || service.requires_dual_stack)
        {
            return Err(problem);
        }
        // Mark the addresses as used.
        self.mark_all_taken(&allocated, service, shares_by_port);
        Ok(allocated)
    }

    /// Finds an address of `family` in the pool, without taking it. Prefers the Service's present
    /// address, then one that it can share, then a free one.
    ///
    /// An address can be shared if the ConfigMap allows that for different ports (`shares_by_port`), or by MetalLB's
    /// sharing key (`service.sharing`).
    fn find_in_namespace_pool(
        &mut self,
        (key, pool): (&'a str, &'a Pool),
        family: Family,
        service: &Service,
        shares_by_port: bool,
    ) -> Option<IpAddr> {
        let is_descending = self.namespace_pools.is_descending();
        let is_usable = |address: &IpAddr| {
            pool.contains(*address)
                && Family::of(*address) == family
                && self.is_free_or_shareable(address, service, shares_by_port)
        };

        if let Some(present) = service.ingress_ips.iter().copied().find(is_usable) {
            return Some(present);
        }

        if shares_by_port || service.sharing.is_some() {
            let mut shareable = self.taken.keys().copied().filter(is_usable);
            let shared = if is_descending { shareable.next_back() } else { shareable.next() };
            if shared.is_some() {
                return shared;
            }
        }

        // Each pool's iterator is kept for the whole pass, so that the next search does not scan the taken addresses
        // again.
        let free = self.free.entry((key, family)).or_insert_with(|| {
            let all = pool.addresses(family);
            let all: Box<dyn Iterator<Item = IpAddr>> =
                if is_descending { Box::new(all.rev()) } else { Box::new(all) };
            all.peekable()
        });
        first_untaken(free, &self.taken)
    }

    /// Whether the Service may use an address of a namespace's pool, because the address is free or can be shared.
    ///
    /// Services can share an address if they have the same MetalLB sharing key (`SharedByKey`). With `shares_by_port`,
    /// they can also share an IPv4 address on different ports (`Ports`). An address that is taken `Exclusive` is never
    /// shared.
    fn is_free_or_shareable(
        &self,
        address: &IpAddr,
        service: &Service,
        shares_by_port: bool,
    ) -> bool {
        match self.taken.get(address) {
            None => true,
            Some(Taken::Ports(ports)) => {
                shares_by_port
                    && Family::of(*address) == Family::V4
                    && ports.is_disjoint(&service.ports)
            }
            Some(Taken::SharedByKey(sharing)) => sharing.admits(service),
            Some(Taken::Exclusive) => false,
        }
    }
}

#[cfg(test)]
mod tests;

//! Converts Services of type LoadBalancer into VIPs, ports and backends.
//!
//! An invalid Service is skipped with a [`ServiceCondition`], and does not affect the others.
//!
//! These errors feed the log, status, metrics and Kubernetes events, since a Service's author usually sees only
//! events.
//!
//! The last terminating Pod on a node still receives traffic forwarded by other nodes, because nodes see an
//! EndpointSlice change some milliseconds apart.

mod cached;
mod pending;
mod records;
mod reservation;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::reuse;
use kube_vip_common::lease::LEASES;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::policy::NODE_ADDRESS_REMEDY;
use kube_vip_kubernetes::services::{
    Ingress, Name, Omission, Service, Services as Objects, Slice, Slices,
};

use self::records::Announcements;
use self::reservation::Request;
use super::cache::{Cache, CacheEntry, all_ptr_eq};
use super::capacity::{self, Backends};
use super::pools::Pools;
use super::ports::awaits_endpoints;
use super::watches::Snapshot;
use super::{addresses, annotations, fair_share, quota};
use crate::config::{
    self, AddressRule, Config, Holding, LoadBalancer, LocalClients, Reach, ServiceCondition,
    ServicePorts, TransportAddr, Vip,
};
use crate::plan::features;
use crate::settings::{Class, Services as ServiceSettings};
use crate::sources::dns::Names;

/// Prepares `config` for Services. Makes load balancers reachable from all local network namespaces, including Pods,
/// and restricts the existing ones to the existing VIPs.
pub(super) fn prepare(config: &mut Config) {
    config.local_clients = LocalClients::All;

    // Pin existing load balancers to the current VIPs, so that they do not bind to Service addresses.
    for balancer in config.load_balancers.iter_mut().filter(|balancer| balancer.bind_to_vip) {
        balancer.vips.get_or_insert_with(|| config.vips.addresses().copied().collect());
    }
}

/// Adds the Services that the settings in `rules` select to `config`, and returns their ports. The result is the same
/// on all nodes.
///
/// Their routed VIPs are assigned to `vip_device`. Addresses without their own Lease are spread over `leases`, in which
/// `None` means the default Lease.
pub(super) fn add(
    config: &mut Config,
    (rules, vip_device): (&ServiceSettings, Holding),
    leases: &[Option<LeaseName>],
    snapshot: &Snapshot<'_>,
    cache: &mut Cache,
) -> ServicePorts {
    let Some((services, slices)) = snapshot.services else { return ServicePorts::default() };
    let nodes = nodes_by_address(snapshot.nodes);
    let mut own_services = own_services_by_age(services, &rules.class);

    let mut builder = Builder::new(config, rules, vip_device, leases, snapshot, &nodes);
    let mut changed_cache_entries = builder.add_all(&own_services, slices, cache);

    if builder.is_full {
        // Not all Services fit. Instead of dropping the newest, retry in an order that favours the namespaces that use
        // the least.
        own_services = in_fair_share_order(&own_services, slices, snapshot.names, config);

        // Free the first pass's results before the second pass allocates its own.
        drop(changed_cache_entries);
        // Port conflicts are still decided by age, as in the first pass.
        let first_pass_port_owners = builder.port_owners;
        builder = Builder::new(config, rules, vip_device, leases, snapshot, &nodes);
        builder.first_pass_port_owners = first_pass_port_owners;
        changed_cache_entries = builder.add_all(&own_services, slices, cache);
    }

    // Move the builder's results into the configuration. `address_rules` restrict the nodes and routes of single
    // addresses, and `reaches` has their further interfaces and aggregate routes.
    let spare_backends = builder.spare_backends();
    let Builder { ports, vips, evaluated, address_rules, reaches, .. } = builder;
    config.vips = vips.into_iter().collect();
    let features = Arc::make_mut(&mut config.features);
    features.rules = address_rules.into_iter().collect();
    features.set_reaches(reaches.into_iter().collect());
    report_services(config, evaluated, services, &rules.class);

    // The cache also remembers how many more backends fit into the eBPF maps.
    cache.store(changed_cache_entries, &own_services, spare_backends);
    ports.into_iter().collect()
}

/// Reorders `services` so that each namespace gets a fair share of the eBPF maps' capacity, which `config` sets.
fn in_fair_share_order<'a>(
    services: &[(&'a Name, &'a Arc<Service>)],
    slices: &Slices,
    dns_names: &Names,
    config: &Config,
) -> Vec<(&'a Name, &'a Arc<Service>)> {
    fair_share::fair_order(services, |name, service| {
        let vip_count = addresses::resolve(service, dns_names).map_or(0, |(vips, _)| vips.len());
        fair_share::required_share(service, vip_count, slices.of(name), &config.limits)
    })
}

/// The Services that `class` selects, the oldest first, because it wins a conflict.
fn own_services_by_age<'a>(
    services: &'a Objects,
    class: &Class,
) -> Vec<(&'a Name, &'a Arc<Service>)> {
    let mut ours: Vec<_> = services.iter().filter(|(_, service)| is_ours(service, class)).collect();
    ours.sort_by_key(|(name, service)| (&service.created, *name));
    ours
}

/// Sets `config.services` to the `evaluated` Services. Adds an entry with only an explanation for each of `services`
/// that is left to another load balancer, or whose `loadBalancerClass` looks like a typo.
fn report_services(
    config: &mut Config,
    evaluated: Vec<Arc<config::Service>>,
    services: &Objects,
    class: &Class,
) {
    let unserved = services.iter().filter_map(|(name, service)| {
        pending::left_to_other_balancer(name, service)
            .or_else(|| pending::wrong_class(name, service, class))
    });
    let reported = evaluated.into_iter().chain(unserved);
    config.services = reported.map(|service| (service.name.clone(), service)).collect();
}

fn nodes_by_address(nodes: &Nodes) -> HashMap<IpAddr, &String> {
    let mut by_address = HashMap::new();
    for (name, node) in nodes {
        for address in &node.addresses {
            by_address.insert(*address, name);
        }
    }
    by_address
}

/// Returns the DNS names that this agent's Services give as their addresses and that must be resolved, each with its
/// namespace. `rules` are the agent's settings for Services.
///
/// Skips the names beyond a namespace's quota. Also skips Services with `ddns`, which get their address from DHCP.
pub(super) fn names<'a>(
    services: &'a Objects,
    rules: &'a ServiceSettings,
) -> impl Iterator<Item = (String, Option<Arc<str>>)> {
    let mut names = Vec::new();
    let mut counts: HashMap<&str, usize> = HashMap::new();

    for (name, service) in services.iter() {
        if !is_ours(service, &rules.class) || service.annotations.is_on("ddns") {
            continue;
        }

        for dns_name in addresses::names(service) {
            let count = counts.entry(&name.namespace).or_default();
            *count += 1;
            if *count <= quota::MAX_NAMES_PER_NAMESPACE {
                names.push((dns_name.to_owned(), Some(Arc::clone(&name.namespace))));
            }
        }
    }
    names.into_iter()
}

/// Whether this agent serves the Service, according to its class and `ignore` annotation.
fn is_ours(service: &Service, class: &Class) -> bool {
    let is_ignored = service.annotations.is_on("ignore");
    class.serves(service.class.as_deref()) && !is_ignored
}

struct Builder<'a, 'c> {
    rules: &'c ServiceSettings,
    /// The device to which routed VIPs are assigned.
    vip_device: Holding,
    leases: &'c [Option<LeaseName>],
    /// Port owners from the first pass, which still win conflicts after fair-share reordering.
    first_pass_port_owners: HashMap<TransportAddr, &'a Name>,
    port_owners: HashMap<TransportAddr, &'a Name>,
    ports: BTreeMap<TransportAddr, Arc<LoadBalancer>>,
    backends: Backends,
    /// How many of the ports in `port_owners` have no frontend.
    ports_left_to_proxy: usize,
    /// Source ranges of all ports on all addresses.
    source_ranges: usize,
    /// Maglev slots in use beyond the default table size.
    extra_slots: usize,
    /// Whether a capacity limit was hit.
    is_full: bool,
    /// All VIPs so far. Until the pass ends, `config` has only the control plane's.
    vips: BTreeMap<IpAddr, Arc<Vip>>,
    /// One of each distinct record, for the VIPs to share.
    interned_vips: HashSet<Arc<Vip>>,
    pools: Option<Pools<'c>>,
    draining: &'c BTreeSet<Name>,
    address_rules: BTreeMap<IpAddr, Arc<AddressRule>>,
    reaches: BTreeMap<IpAddr, Arc<Reach>>,
    /// The current Service's conditions depend on where its Pods run, so its result is not cached.
    depends_on_pods: bool,
    /// Node names by address.
    node_by_address: &'c HashMap<IpAddr, &'c String>,
    names: &'c Names,
    /// The Services evaluated so far.
    evaluated: Vec<Arc<config::Service>>,
    config: &'c Config,
}

impl<'a, 'c> Builder<'a, 'c> {
    /// Starts a pass over the Services, with no ports taken and only the VIPs that `config` already has.
    ///
    /// `rules` are the agent's settings for Services. Routed VIPs are assigned to `vip_device`. Addresses without their
    /// own Lease are spread over `leases`, in which `None` means the default Lease.
    fn new(
        config: &'c Config,
        rules: &'c ServiceSettings,
        vip_device: Holding,
        leases: &'c [Option<LeaseName>],
        snapshot: &'c Snapshot<'c>,
        node_by_address: &'c HashMap<IpAddr, &'c String>,
    ) -> Self {
        let vips = config.vips.iter().map(|(address, vip)| (*address, Arc::new(vip.clone())));

        Self {
            rules,
            vip_device,
            leases,
            first_pass_port_owners: HashMap::new(),
            port_owners: HashMap::new(),
            ports: BTreeMap::new(),
            backends: Backends::default(),
            ports_left_to_proxy: 0,
            source_ranges: 0,
            extra_slots: 0,
            is_full: false,
            vips: vips.collect(),
            interned_vips: HashSet::new(),
            pools: snapshot.pools,
            draining: &snapshot.draining,
            address_rules: BTreeMap::new(),
            reaches: BTreeMap::new(),
            depends_on_pods: false,
            node_by_address,
            names: snapshot.names,
            evaluated: Vec::new(),
            config,
        }
    }

    /// The remaining backend capacity; `None` if any limit was hit.
    fn spare_backends(&self) -> Option<usize> {
        if self.is_full {
            return None;
        }
        Some(self.backends.spare(capacity::max_pod_backends(&self.config.limits)))
    }

    /// Adds the given Services in order, using their results in `cache` where those still apply. Returns the cache
    /// entries that must be replaced.
    fn add_all(
        &mut self,
        services: &[(&'a Name, &'a Arc<Service>)],
        slices: &Slices,
        cache: &Cache,
    ) -> Vec<(Name, CacheEntry)> {
        self.evaluated.reserve_exact(services.len());

        let mut changed = Vec::new();
        for &(name, service) in services {
            if let Some(entry) = self.add(name, service, slices.of(name), cache.get(name)) {
                changed.push((name.clone(), entry));
            }
        }
        changed
    }

    /// Adds one Service, from its `cached` result if that still applies, and otherwise by evaluating it. Returns a new
    /// cache entry, or `None` if the old one can stay.
    fn add(
        &mut self,
        name: &'a Name,
        service: &Arc<Service>,
        slices: &[Arc<Slice>],
        cached: Option<&CacheEntry>,
    ) -> Option<CacheEntry> {
        // Even with the same inputs, `add_cached` refuses if the Service has warnings, conflicts, or no longer fits.
        let entry_for_same_inputs = cached.filter(|entry| entry.is_derived_from(service, slices));
        if let Some(entry) = entry_for_same_inputs
            && self.add_cached(name, entry)
        {
            return None;
        }

        // Results that turn out equal to the old ones keep their `Arc`, so that later stages can skip them.
        let old_balancers = cached.map_or(&[][..], |entry| &entry.balancers);
        let old_result = cached.and_then(|entry| entry.evaluated.as_ref());
        let (new_result, balancers) = self.add_uncached(name, service, slices, old_balancers);
        let result = reuse(old_result, new_result);
        self.evaluated.push(Arc::clone(&result));

        // `add_uncached` sets this flag if its result depends on where the Pods run. Read it, and reset it for the next
        // Service.
        let depends_on_pods = std::mem::take(&mut self.depends_on_pods);

        // If the same inputs have given the same load balancers, the cache entry can stay.
        let has_same_result =
            entry_for_same_inputs.is_some() && all_ptr_eq(old_balancers, &balancers);
        if has_same_result && !depends_on_pods {
            return None;
        }

        // An entry without a result makes the next pass evaluate the Service again.
        let is_reusable = !depends_on_pods && is_cacheable(service, &result);
        Some(CacheEntry {
            service: Arc::clone(service),
            slices: slices.into(),
            balancers: balancers.into(),
            evaluated: is_reusable.then_some(result),
        })
    }

    /// Evaluates and adds one Service. Returns its entry for the configuration, which lists any errors and warnings,
    /// and its load balancers. An unchanged load balancer keeps its `Arc` from `old_balancers`.
    fn add_uncached(
        &mut self,
        name: &'a Name,
        service: &Service,
        slices: &[Arc<Slice>],
        old_balancers: &[Arc<LoadBalancer>],
    ) -> (config::Service, Vec<Arc<LoadBalancer>>) {
        // Start with an entry that has no addresses yet. `troubles` collects its errors and warnings.
        let mut evaluated = without_addresses(name, service);
        evaluated.troubles.extend(quota::excess(service));
        evaluated.troubles.extend(annotations::warnings(service));
        evaluated.troubles.extend(dropped_slice_condition(name, slices));

        let balancers = match self.try_add(&mut evaluated, name, service, slices, old_balancers) {
            Ok(balancers) => balancers,
            Err(condition) => {
                evaluated.troubles.push(condition);
                Vec::new()
            }
        };

        // An unserved Service records its last owner, and the status that must be written (`true_status`). A served one
        // does not, or else each status update would change the configuration.
        if evaluated.vips.is_empty() {
            evaluated.last_owner = service.annotations.get("vipHost").map(str::to_owned);
            let status_from_try_add = evaluated.true_status.take();
            evaluated.true_status = status_to_write(service, status_from_try_add);
        }
        (evaluated, balancers)
    }

    fn has_room_for_vips(&self, vips: &[IpAddr]) -> bool {
        let new = vips.iter().filter(|vip| !self.vips.contains_key(vip)).count();
        self.vips.len() + new <= LEASES
    }

    /// Returns the Service other than `name` that holds this address and port.
    ///
    /// If not all Services fit, they are added a second time in a fairer order. The winners of the first pass then keep
    /// their ports.
    fn conflicting_service(&self, address: &TransportAddr, name: &Name) -> Option<&'a Name> {
        if let Some(owner) = self.port_owners.get(address) {
            return Some(owner);
        }
        // The winner of the first pass may be this very Service.
        self.first_pass_port_owners.get(address).copied().filter(|owner| *owner != name)
    }

    /// Records that a capacity limit was hit, and returns the error.
    fn mark_full_with_error(&mut self, limit: usize, what: &str, remedy: &str) -> ServiceCondition {
        self.is_full = true;
        let why = format!(
            "the limit of {limit} {what} is reached, and namespaces that use fewer have \
             priority; {remedy}"
        );
        ServiceCondition::new("TooMany", why)
    }

    /// Stores each load balancer under its port on each of its VIPs, and counts the Maglev table slots that it needs
    /// beyond the default size.
    fn register_ports(&mut self, balancers: &[Arc<LoadBalancer>]) {
        for balancer in balancers {
            self.extra_slots += capacity::extra_slots_of_port(balancer);

            for vip in balancer.vips.iter().flatten() {
                let address = (*vip, balancer.port, balancer.protocol);
                self.ports.insert(address, Arc::clone(balancer));
            }
        }
    }

    /// Evaluates one Service, adds its VIPs and ports, and returns its load balancers. `old_balancers` are those of the
    /// last evaluation, for reuse.
    ///
    /// Warnings and the served addresses are recorded in `evaluated`. The error says why the Service is not served.
    fn try_add(
        &mut self,
        evaluated: &mut config::Service,
        name: &'a Name,
        service: &Service,
        slices: &[Arc<Slice>],
        old_balancers: &[Arc<LoadBalancer>],
    ) -> Result<Vec<Arc<LoadBalancer>>, ServiceCondition> {
        let vips = self.resolve_vips(evaluated, service)?;

        // Decide how each address is announced.
        let announcements = match self.announcements(name, service, &vips) {
            Ok(announcements) => announcements,
            Err(condition) => {
                // The addresses are not announced, but belong to the Service. So they go into the status to write
                // (`true_status`).
                evaluated.true_status = addresses::status_with_vips(service, &vips);
                return Err(condition);
            }
        };

        let warnings: BTreeSet<_> = announcements
            .iter()
            .flat_map(|(_, announcement)| announcement.warnings.clone())
            .collect();
        evaluated.troubles.extend(warnings);

        let request = Request { name, service, slices, vips: &vips };
        self.check_endpoints(evaluated, &request, &announcements)?;

        if !self.has_room_for_vips(&vips) {
            let max_vips = LEASES;
            let remedy = "several Services may share one";
            let limit_error = self.mark_full_with_error(max_vips, "addresses", remedy);
            return Err(limit_error);
        }

        let balancers = self.reserve_ports(evaluated, &request, old_balancers)?;
        // A Service that has got no port needs its VIPs only if a feature such as egress uses them.
        if !balancers.is_empty() || features::needs_no_port(service) {
            self.register_ports(&balancers);
            self.add_or_update_vips(name, service, announcements);
            evaluated.vips = vips;
        }
        Ok(balancers)
    }

    /// Fails if the Service must not be announced until it has a ready endpoint.
    ///
    /// Two lesser problems are added to the Service's conditions (`evaluated.troubles`) as warnings: the Service is
    /// draining its last connections, or no Pod runs on a node that may announce its route.
    fn check_endpoints(
        &mut self,
        evaluated: &mut config::Service,
        request: &Request<'_, '_>,
        announcements: &Announcements,
    ) -> Result<(), ServiceCondition> {
        let Request { name, service, slices, vips } = *request;

        let is_draining = self.draining.contains(name);
        if is_draining {
            evaluated.troubles.push(pending::no_endpoints(vips, slices, is_draining));
        } else if awaits_endpoints(self.rules, service, slices) {
            // Some controllers create endpoints only once the status has an address. So the addresses still go into
            // `true_status`, which is the status that the agent writes.
            evaluated.true_status = addresses::status_with_vips(service, vips);
            return Err(pending::no_endpoints(vips, slices, is_draining));
        } else {
            evaluated.troubles.extend(self.check_local_pod(service, announcements, slices));
        }
        Ok(())
    }

    /// Returns the VIPs that the Service requests. Fails if it has none, or if one is a node's address. A DNS name that
    /// does not resolve only adds a warning to `evaluated.troubles`, provided that the Service has other addresses.
    fn resolve_vips(
        &self,
        evaluated: &mut config::Service,
        service: &Service,
    ) -> Result<Vec<IpAddr>, ServiceCondition> {
        let (vips, dns_error) = addresses::resolve(service, self.names)?;

        // A node's address is allowed if a pool hands it out. The Service then gets no VIP, only a status
        // (`true_status`). Its condition is informational, and `Err` just ends the evaluation.
        if let Some(pools) = self.pools
            && let Some(informational) = pools.check_node_addresses(service, &vips)?
        {
            evaluated.true_status = addresses::status_with_vips(service, &vips);
            return Err(informational);
        }

        // Any other use of a node's address is refused.
        for vip in &vips {
            if let Some(node) = self.node_by_address.get(vip) {
                let why = format!(
                    "{vip} is the address of node {node}, which would be cut off; set an unused \
                     address (annotation kube-vip.io/loadbalancerIPs), or {NODE_ADDRESS_REMEDY}"
                );
                return Err(ServiceCondition::new("AddressRefused", why));
            }
        }

        if vips.is_empty() {
            return Err(dns_error.unwrap_or_else(|| pending::no_address(self.rules)));
        }
        evaluated.troubles.extend(dns_error);
        Ok(vips)
    }
}

/// Returns the load balancer status to write for a Service that is not served, or `None` if it needs no change.
///
/// Such a Service may still own addresses, for example while it waits for endpoints. `admitted` is then the status that
/// lists them. Otherwise the present status only loses its stale addresses.
fn status_to_write(service: &Service, admitted: Option<Vec<Ingress>>) -> Option<Vec<Ingress>> {
    match admitted {
        Some(status) if addresses::is_published(service, &status) => None,
        Some(status) => Some(status),
        None => addresses::corrected_status(service),
    }
}

/// Builds the configuration entry for a Service, without any addresses, ports or conditions yet.
fn without_addresses(name: &Name, service: &Service) -> config::Service {
    config::Service {
        name: name.clone(),
        uid: Arc::clone(&service.uid),
        policy: service.policy,
        vips: Vec::new(),
        ports: Vec::new(),
        last_owner: None,
        // The status that the agent must write, if any.
        true_status: None,
        // The Service's conditions.
        troubles: Vec::new(),
    }
}

/// Whether the Service's result can be cached. It must be served in full. It must not use DNS names, which can change
/// while the Service does not. Nor may it use source ranges, because a cache hit does not count them against their
/// limit.
fn is_cacheable(service: &Service, evaluated: &config::Service) -> bool {
    evaluated.troubles.is_empty()
        && evaluated.ports.len() == service.ports.len()
        && service.source_ranges.is_empty()
        && addresses::names(service).next().is_none()
}

/// Returns an error if one of the Service's EndpointSlices was dropped. A slice's `lacks` gives the reason: it is
/// invalid (`Sense`), or over quota (`Room`). Of several errors, the same one is always chosen.
fn dropped_slice_condition(name: &Name, slices: &[Arc<Slice>]) -> Option<ServiceCondition> {
    let errors = slices.iter().filter_map(|slice| match &slice.lacks {
        Some(Omission::Sense(why)) => {
            let why = format!("EndpointSlice {} is ignored: {why}", slice.name);
            Some(ServiceCondition::new("EndpointSliceRefused", why))
        }
        Some(Omission::Room) => {
            let why = format!(
                "EndpointSlice {} is ignored: this Service has too many slices, or namespace \
                 {} has too many endpoints",
                slice.name, name.namespace
            );
            Some(ServiceCondition::new("TooMany", why))
        }
        // `Unasked` means that only ports were dropped which the Service does not use.
        Some(Omission::Unasked(_)) | None => None,
    });
    errors.min()
}

#[cfg(test)]
mod tests;

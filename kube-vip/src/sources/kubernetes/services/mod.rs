//! Converts Services of type LoadBalancer into VIPs, ports and backends.
//!
//! An invalid Service is skipped with a [`ServiceCondition`], and does not affect the others.
//!
//! These errors feed the log, status, metrics and Kubernetes events, since a Service's author usually sees only
//! events.
//!
//! The last terminating Pod on a node still receives traffic forwarded by other nodes, because nodes see an
//! EndpointSlice change some milliseconds apart.

mod pending;
mod records;
mod reservation;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::reuse;
use kube_vip_common::lease::LEASES;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::pools::policy::NODE_ADDRESS_REMEDY;
use kube_vip_kubernetes::services::{Name, Omission, Service, Services as Objects, Slice, Slices};

use self::reservation::Request;
use super::cache::{Cache, CacheEntry};
use super::capacity::{self, Backends, MAX_EXTRA_SLOTS};
use super::pools::Pools;
use super::ports::awaits_endpoints;
use super::watches::Snapshot;
use super::{addresses, annotations, fair_share, quota};
use crate::config::{
    self, AddressRule, Config, Holding, LoadBalancer, LocalClients, Reach, ServiceCondition,
    ServicePorts, TransportAddr, Vip,
};
use crate::plan::features;
use crate::settings::{Class, Services};
use crate::sources::dns::Names;

/// Prepares `config` for Services, making them reachable from all local network namespaces, including Pods.
pub(super) fn prepare(config: &mut Config) {
    config.local_clients = LocalClients::All;
    // Pin existing load balancers to the current VIPs, so that they do not bind to Service addresses.
    for balancer in config.load_balancers.iter_mut().filter(|it| it.bind_to_vip) {
        balancer.vips.get_or_insert_with(|| config.vips.addresses().copied().collect());
    }
}

/// Adds the Services that `rules` select to `config` and returns their ports. The result is the same on all nodes.
/// Addresses without their own Lease are sharded over `leases`, in which `None` means the default Lease.
pub(super) fn add(
    config: &mut Config,
    (rules, holding): (&Services, Holding),
    leases: &[Option<LeaseName>],
    known: &Snapshot<'_>,
    memory: &mut Cache,
) -> ServicePorts {
    let (nodes, Some((services, slices))) = (known.nodes, known.services) else {
        return ServicePorts::default();
    };
    let ours = services.iter().filter(|(_, service)| is_ours(service, &rules.class));
    let mut ours: Vec<(&Name, &Arc<Service>)> = ours.collect();
    // The oldest Service wins a conflict.
    ours.sort_by_key(|(name, service)| (&service.created, *name));
    let names = known.names;
    let hosts =
        nodes.iter().flat_map(|(name, node)| node.addresses.iter().map(move |it| (*it, name)));
    let nodes: HashMap<IpAddr, &String> = hosts.collect();
    let mut had = None;
    loop {
        let mut adding = Builder {
            rules,
            holding,
            leases,
            had: had.as_ref(),
            taken: HashMap::new(),
            ports: BTreeMap::new(),
            backends: Backends::default(),
            excess_ports: 0,
            ranges: 0,
            slots: 0,
            is_full: false,
            vips: config
                .vips
                .iter()
                .map(|(address, vip)| (*address, Arc::new(vip.clone())))
                .collect(),
            records: HashSet::new(),
            pools: known.pools,
            draining: &known.draining,
            address_rules: BTreeMap::new(),
            reaches: BTreeMap::new(),
            depends_on_pods: false,
            nodes: &nodes,
            names,
            evaluated: Vec::with_capacity(ours.len()),
            config,
        };
        let changed = adding.all(&ours, slices, memory);
        let Builder {
            taken,
            ports,
            backends,
            is_full,
            vips,
            evaluated,
            address_rules,
            reaches,
            ..
        } = adding;
        if is_full && had.is_none() {
            // Capacity is exhausted: retry in fair-share order instead of dropping the newest Services.
            let need = |name: &Name, service: &Service| {
                let vips = addresses::of(service, names).map_or(0, |(vips, _)| vips.len());
                fair_share::required_share(service, vips, slices.of(name), &config.limits)
            };
            ours = fair_share::fair_order(&ours, need);
            had = Some(taken);
            continue;
        }
        config.vips = vips.into_iter().collect();
        Arc::make_mut(&mut config.features).rules = address_rules.into_iter().collect();
        Arc::make_mut(&mut config.features).set_reaches(reaches.into_iter().collect());
        let misspelt =
            services.iter().filter_map(|(name, it)| pending::wrong_class(name, it, &rules.class));
        config.services =
            evaluated.into_iter().chain(misspelt).map(|it| (it.name.clone(), it)).collect();
        let spare = backends.spare(capacity::for_pods(&config.limits));
        memory.store(changed, &ours, (!is_full).then_some(spare));
        return ports.into_iter().collect();
    }
}

/// The DNS names in Service addresses, each with its namespace, up to the per-namespace quota.
pub(super) fn names<'a>(
    services: &'a Objects,
    rules: &'a Services,
) -> impl Iterator<Item = (String, Option<Arc<str>>)> {
    let ours = services.iter().filter(|(_, service)| is_ours(service, &rules.class));
    let names = ours.filter(|(_, service)| !service.annotations.is_on("ddns")).flat_map(
        |(name, service)| addresses::names(service).map(|it| (it, Arc::clone(&name.namespace))),
    );
    // Services are sorted by namespace.
    let (mut last, mut count) = (None, 0);
    let names = names.filter(move |(_, namespace)| {
        if last.as_ref() != Some(namespace) {
            (last, count) = (Some(Arc::clone(namespace)), 0);
        }
        count += 1;
        count <= quota::MAX_NAMES_PER_NAMESPACE
    });
    names.map(|(name, namespace)| (name.to_owned(), Some(namespace)))
}

/// Whether this agent serves the Service, according to its class and `ignore` annotation.
fn is_ours(service: &Service, class: &Class) -> bool {
    let is_ignored = service.annotations.is_on("ignore");
    class.serves(service.class.as_deref()) && !is_ignored
}

struct Builder<'a, 'c> {
    rules: &'c Services,
    holding: Holding,
    leases: &'c [Option<LeaseName>],
    /// Port owners from the first pass, which still win conflicts after fair-share reordering.
    had: Option<&'c HashMap<TransportAddr, &'a Name>>,
    taken: HashMap<TransportAddr, &'a Name>,
    ports: BTreeMap<TransportAddr, Arc<LoadBalancer>>,
    backends: Backends,
    /// How many of the `taken` ports have no frontend.
    excess_ports: usize,
    /// Source ranges of all ports on all addresses.
    ranges: usize,
    /// Maglev slots in use beyond the default table size.
    slots: usize,
    /// Whether a capacity limit was hit.
    is_full: bool,
    /// All VIPs so far. Until the pass ends, `config` has only the control plane's.
    vips: BTreeMap<IpAddr, Arc<Vip>>,
    /// One of each distinct record, for the VIPs to share.
    records: HashSet<Arc<Vip>>,
    pools: Option<Pools<'c>>,
    draining: &'c BTreeSet<Name>,
    address_rules: BTreeMap<IpAddr, Arc<AddressRule>>,
    reaches: BTreeMap<IpAddr, Arc<Reach>>,
    /// The current Service's conditions depend on where its Pods run, so its result is not cached.
    depends_on_pods: bool,
    /// Node names by address.
    nodes: &'c HashMap<IpAddr, &'c String>,
    names: &'c Names,
    /// The Services evaluated so far.
    evaluated: Vec<Arc<config::Service>>,
    config: &'c Config,
}

impl<'a> Builder<'a, '_> {
    /// Adds the Services in order, and returns the cache entries that changed.
    fn all(
        &mut self,
        ours: &[(&'a Name, &'a Arc<Service>)],
        slices: &Slices,
        memory: &Cache,
    ) -> Vec<(Name, CacheEntry)> {
        let mut changed = Vec::new();
        for (name, service) in ours {
            let slices = slices.of(name);
            let last = memory.of(name);
            let before = last.filter(|it| it.is_derived_from(service, slices));
            if before.is_some_and(|it| self.add_cached(name, it)) {
                continue;
            }
            let mut evaluated = config::Service {
                name: (*name).clone(),
                uid: Arc::clone(&service.uid),
                policy: service.policy,
                vips: Vec::new(),
                ports: Vec::new(),
                last_owner: None,
                true_status: None,
                troubles: Vec::new(),
            };
            let known = last.map_or(&[][..], |it| &it.balancers);
            let balancers = self.service(&mut evaluated, name, service, slices, known);
            let balancers = balancers.unwrap_or_else(|condition| {
                evaluated.troubles.push(condition);
                Vec::new()
            });
            // Only for unserved Services: otherwise every status update by the owner would change the configuration.
            if evaluated.vips.is_empty() {
                evaluated.last_owner = service.annotations.get("vipHost").map(str::to_owned);
                let admitted = evaluated.true_status.take();
                evaluated.true_status = admitted.map_or_else(
                    || addresses::corrected_status(service),
                    |status| Some(status).filter(|it| !addresses::is_published(service, it)),
                );
            }
            let evaluated = reuse(last.and_then(|it| it.evaluated.as_ref()), evaluated);
            let same = |(old, new): (&Arc<LoadBalancer>, &Arc<LoadBalancer>)| Arc::ptr_eq(old, new);
            let all_same = known.len() == balancers.len() && known.iter().zip(&balancers).all(same);
            let depends_on_pods = std::mem::take(&mut self.depends_on_pods);
            if before.is_none() || !all_same || depends_on_pods {
                let is_whole = !depends_on_pods
                    && evaluated.troubles.is_empty()
                    && evaluated.ports.len() == service.ports.len()
                    && service.source_ranges.is_empty()
                    && addresses::names(service).next().is_none();
                changed.push((
                    (*name).clone(),
                    CacheEntry {
                        service: Arc::clone(service),
                        slices: slices.into(),
                        balancers: balancers.into(),
                        evaluated: is_whole.then(|| Arc::clone(&evaluated)),
                    },
                ));
            }
            self.evaluated.push(evaluated);
        }
        changed
    }

    /// Adds a Service from its cache entry. Returns false if it must be re-evaluated, e.g. because of a new conflict.
    fn add_cached(&mut self, name: &'a Name, known: &CacheEntry) -> bool {
        let Some(evaluated) = &known.evaluated else { return false };
        let exposures = self.exposures(name, &known.service, &evaluated.vips).ok();
        let Some(exposures) = exposures.filter(|all| {
            all.iter().all(|(_, it)| it.warnings.is_empty() && !it.needs_local_pod(&known.service))
        }) else {
            return false;
        };
        let new = evaluated.vips.iter().filter(|vip| !self.vips.contains_key(vip)).count();
        let addresses = || {
            let ports = known.balancers.iter().map(|it| (it.port, it.protocol));
            ports.flat_map(|(port, protocol)| {
                evaluated.vips.iter().map(move |vip| (*vip, port, protocol))
            })
        };
        let more: usize = known.balancers.iter().map(|it| capacity::slots(it)).sum();
        let fits = self.vips.len() + new <= LEASES
            && self.slots + more <= MAX_EXTRA_SLOTS
            && self.frontends() + addresses().count() <= self.config.limits.frontends as usize
            && !evaluated.vips.iter().any(|vip| self.nodes.contains_key(vip))
            && !self.pools.is_some_and(|pools| pools.has_node_address(&evaluated.vips))
            && !addresses().any(|address| self.conflicting_service(&address, name).is_some());
        let most = capacity::for_pods(&self.config.limits);
        let mut balancers = known.balancers.iter();
        let fits = fits && balancers.all(|it| self.backends.take(it, &self.ports, most));
        self.backends.commit_or_roll_back(fits);
        if !fits {
            return false;
        }
        self.taken.extend(addresses().map(|address| (address, name)));
        self.register_ports(&known.balancers);
        self.upsert(name, &known.service, exposures);
        self.evaluated.push(Arc::clone(evaluated));
        true
    }

    /// The other Service that holds this port, if any.
    fn conflicting_service(&self, address: &TransportAddr, name: &Name) -> Option<&'a Name> {
        let had = self.had.and_then(|had| had.get(address)).filter(|it| **it != name);
        self.taken.get(address).or(had).copied()
    }

    /// Records that a capacity limit was hit, and returns the error.
    fn capacity_exceeded(&mut self, most: usize, what: &str, remedy: &str) -> ServiceCondition {
        self.is_full = true;
        let why = format!(
            "the limit of {most} {what} is reached, and namespaces that use fewer have \
             priority; {remedy}"
        );
        ServiceCondition::new("TooMany", why)
    }

    /// Registers each load balancer on all its VIPs.
    fn register_ports(&mut self, balancers: &[Arc<LoadBalancer>]) {
        for balancer in balancers {
            let address = |vip: &IpAddr| (*vip, balancer.port, balancer.protocol);
            self.slots += capacity::slots(balancer);
            let vips = balancer.vips.iter().flatten();
            self.ports.extend(vips.map(|vip| (address(vip), Arc::clone(balancer))));
        }
    }

    /// Evaluates and adds one Service, records the outcome in `evaluated`, and returns its load balancers.
    fn service(
        &mut self,
        evaluated: &mut config::Service,
        name: &'a Name,
        service: &Service,
        slices: &[Arc<Slice>],
        before: &[Arc<LoadBalancer>],
    ) -> Result<Vec<Arc<LoadBalancer>>, ServiceCondition> {
        evaluated
            .troubles
            .extend(quota::excess(service).into_iter().chain(annotations::warnings(service)));
        evaluated.troubles.extend(dropped_slice_condition(name, slices));
        let (vips, lost) = addresses::of(service, self.names)?;
        if let Some(pools) = self.pools
            && let Some(note) = pools.node_address(service, &vips)?
        {
            evaluated.true_status = addresses::admitted_status(service, &vips);
            return Err(note);
        }

        let of_node = |vip: &IpAddr| Some((*vip, *self.nodes.get(vip)?));
        if let Some((vip, node)) = vips.iter().find_map(of_node) {
            let why = format!(
                "{vip} is the address of node {node}, which would be cut off; set an unused \
                 address (annotation kube-vip.io/loadbalancerIPs), or {NODE_ADDRESS_REMEDY}"
            );
            return Err(ServiceCondition::new("AddressRefused", why));
        }
        match lost {
            Some(condition) if vips.is_empty() => return Err(condition),
            lost => evaluated.troubles.extend(lost),
        }
        if vips.is_empty() {
            return Err(pending::no_address(self.rules));
        }
        let exposures = self.exposures(name, service, &vips).inspect_err(|_| {
            evaluated.true_status = addresses::admitted_status(service, &vips);
        })?;
        evaluated
            .troubles
            .extend(BTreeSet::from_iter(exposures.iter().flat_map(|(_, it)| it.warnings.clone())));

        let is_draining = self.draining.contains(name);
        if is_draining {
            evaluated.troubles.push(pending::no_endpoints(&vips, slices, is_draining));
        } else if awaits_endpoints(self.rules, service, slices) {
            // Some controllers create endpoints only once the status has an address.
            evaluated.true_status = addresses::admitted_status(service, &vips);
            return Err(pending::no_endpoints(&vips, slices, is_draining));
        } else {
            evaluated.troubles.extend(self.lacks_local_pod(service, &exposures, slices));
        }

        let new = vips.iter().filter(|vip| !self.vips.contains_key(vip)).count();
        if self.vips.len() + new > LEASES {
            return Err(self.capacity_exceeded(
                LEASES,
                "addresses",
                "several Services may share one",
            ));
        }

        let request = Request { name, service, slices, vips: &vips };
        let balancers = self.reserve_ports(evaluated, &request, before)?;
        if !balancers.is_empty() || features::needs_no_port(service) {
            self.register_ports(&balancers);
            self.upsert(name, service, exposures);
            evaluated.vips = vips;
        }
        Ok(balancers)
    }
}

/// An error for one of the Service's endpoint slices that was dropped as invalid or over quota.
fn dropped_slice_condition(name: &Name, slices: &[Arc<Slice>]) -> Option<ServiceCondition> {
    let warnings = slices.iter().filter_map(|slice| match &slice.lacks {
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
        Some(Omission::Unasked(_)) | None => None,
    });
    warnings.min()
}

#[cfg(test)]
mod tests;

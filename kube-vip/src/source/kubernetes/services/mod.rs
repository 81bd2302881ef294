//! Services of type LoadBalancer as the ports, backends and addresses that they come to.
//!
//! One Service that is wrong is left out and says why ([`Trouble`]); it disturbs no other.
//!
//! Log, status, metrics and events are all made from these troubles: a Service's author reads events, not logs.
//!
//! A terminating Pod that is the last one on its node still gets what other nodes send there, because nodes learn
//! of a changed EndpointSlice some milliseconds apart.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::reuse;
use kube_vip_bgp::Attributes;
use kube_vip_common::lease::LEASES;
use kube_vip_common::source::RANGES;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::{
    IngressPort, Lack, Name, Port, Service, Services as Objects, Slice, Slices,
};

use super::cache::{Memory, Remembered};
use super::capacity::{self, Backends, MORE, SLOTS};
use super::placement::{common_lease, interface, own_lease};
use super::ports::{TABLE_SIZE, balancer, is_announce_only, table_size, unsupported};
use super::watches::Snapshot;
use super::{addresses, annotations, fair_share, quota, routing, source_ranges};
use crate::config::{
    self, Announce, Config, Forwarding, Holding, LoadBalancer, LocalClients, Owner, Protocol,
    ServicePorts, TransportAddr, Trouble, Vip,
};
use crate::settings::{Class, Services};
use crate::source::dns::Names;
use crate::text::quote;

/// So many troubles of a Service are told.
const TROUBLES: usize = 16;

/// Makes a configuration one that Services can be added to. Processes in all of this host's network namespaces
/// reach them, Pods among them.
pub(super) fn prepare(config: &mut Config) {
    config.local_clients = LocalClients::All;
    // What is there already is not on the Services' addresses.
    for balancer in config.load_balancers.iter_mut().filter(|it| it.bind_to_vip) {
        balancer.vips.get_or_insert_with(|| config.vips.addresses().copied().collect());
    }
}

/// Adds the Services that the rules are for. `leases` are those that the addresses are spread over of Services
/// that have none of their own; nothing stands for the one for all VIPs. Returns their ports. All hosts come to the
/// same.
pub(super) fn add(
    config: &mut Config,
    (rules, holding): (&Services, Holding),
    leases: &[Option<LeaseName>],
    known: &Snapshot<'_>,
    memory: &mut Memory,
) -> ServicePorts {
    let (nodes, Some((services, slices))) = (known.nodes, known.services) else {
        return ServicePorts::default();
    };
    let ours = services.iter().filter(|(_, service)| is_ours(service, &rules.class));
    let mut ours: Vec<(&Name, &Arc<Service>)> = ours.collect();
    // Who was first keeps what two want.
    ours.sort_by_key(|(name, service)| (&service.created, *name));
    let names = known.names;
    let hosts =
        nodes.iter().flat_map(|(name, node)| node.addresses.iter().map(move |it| (*it, name)));
    let nodes: HashMap<IpAddr, &String> = hosts.collect();
    let mut had = None;
    loop {
        let mut adding = Adding {
            rules,
            holding,
            leases,
            had: had.as_ref(),
            taken: HashMap::new(),
            newly_taken: Vec::new(),
            ports: BTreeMap::new(),
            backends: Backends::default(),
            ranges: 0,
            slots: 0,
            is_full: false,
            vips: config
                .vips
                .iter()
                .map(|(address, vip)| (*address, Arc::new(vip.clone())))
                .collect(),
            records: HashSet::new(),

            nodes: &nodes,
            names,
            told: Vec::with_capacity(ours.len()),
            config,
        };
        let changed = adding.all(&ours, slices, memory);
        let Adding { taken, ports, backends, is_full, vips, told, .. } = adding;
        if is_full && had.is_none() {
            // Somebody goes without, and that is not to be whoever came last.
            let need = |name: &Name, service: &Service| {
                let vips = addresses::of(service, names).map_or(0, |(vips, _)| vips.len());
                fair_share::need(service, vips, slices.of(name), &config.limits)
            };
            ours = fair_share::in_turn(&ours, need);
            had = Some(taken);
            continue;
        }
        config.vips = vips.into_iter().collect();
        config.services = told.into_iter().map(|it| (it.name.clone(), it)).collect();
        let spare = backends.spare(capacity::for_pods(&config.limits));
        memory.learn(changed, &ours, (!is_full).then_some(spare));
        return ports.into_iter().collect();
    }
}

/// The DNS names that lead to Services, with the namespaces that have them.
pub(super) fn names<'a>(
    services: &'a Objects,
    rules: &'a Services,
) -> impl Iterator<Item = (String, Option<Arc<str>>)> {
    let ours = services.iter().filter(|(_, service)| is_ours(service, &rules.class));
    let names = ours.filter(|(_, service)| !service.annotations.is_on("ddns")).flat_map(
        |(name, service)| addresses::names(service).map(|it| (it, Arc::clone(&name.namespace))),
    );
    // Services are in the order of their namespaces.
    let (mut last, mut count) = (None, 0);
    let names = names.filter(move |(_, namespace)| {
        if last.as_ref() != Some(namespace) {
            (last, count) = (Some(Arc::clone(namespace)), 0);
        }
        count += 1;
        count <= quota::NAMES_OF_NAMESPACE
    });
    names.map(|(name, namespace)| (name.to_owned(), Some(namespace)))
}

/// Whether the agent is to serve it, by its class and its annotation.
fn is_ours(service: &Service, class: &Class) -> bool {
    let is_ignored = service.annotations.is_on("ignore");
    class.serves(service.class.as_deref()) && !is_ignored
}

struct Adding<'a, 'c> {
    rules: &'c Services,
    holding: Holding,
    leases: &'c [Option<LeaseName>],
    /// Who gets ports that several want, where that does not follow from the order.
    had: Option<&'c HashMap<TransportAddr, &'a Name>>,
    taken: HashMap<TransportAddr, &'a Name>,
    /// Those of the Service that is being added, which it gives back if it is refused.
    newly_taken: Vec<TransportAddr>,
    ports: BTreeMap<TransportAddr, Arc<LoadBalancer>>,
    backends: Backends,
    /// Source ranges of all ports on all addresses.
    ranges: usize,
    /// Slots of tables that are larger than usual.
    slots: usize,
    /// There was no room for somebody.
    is_full: bool,
    /// All VIPs so far; until the end the configuration has only those of the control plane.
    vips: BTreeMap<IpAddr, Arc<Vip>>,
    /// One of each distinct record, for the VIPs to share.
    records: HashSet<Arc<Vip>>,
    /// Whose address is whose.
    nodes: &'c HashMap<IpAddr, &'c String>,
    names: &'c Names,
    /// What is said of each Service so far.
    told: Vec<Arc<config::Service>>,
    config: &'c Config,
}

impl<'a> Adding<'a, '_> {
    /// Adds them in this order. Returns what they came to, where that is not what it was.
    fn all(
        &mut self,
        ours: &[(&'a Name, &'a Arc<Service>)],
        slices: &Slices,
        memory: &Memory,
    ) -> Vec<(Name, Remembered)> {
        let mut changed = Vec::new();
        for (name, service) in ours {
            let slices = slices.of(name);
            let last = memory.of(name);
            let before = last.filter(|it| it.is_of(service, slices));
            if before.is_some_and(|it| self.again(name, it)) {
                continue;
            }
            let mut told = config::Service {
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
            let balancers = self.service(&mut told, name, service, slices, known);
            self.backends.end(balancers.is_ok());
            let newly_taken = std::mem::take(&mut self.newly_taken);
            let balancers = balancers.unwrap_or_else(|trouble| {
                told.troubles.push(trouble);
                for place in &newly_taken {
                    self.taken.remove(place);
                }
                Vec::new()
            });
            // What the owner writes into those that are served would otherwise be a change of all that is known.
            if told.vips.is_empty() {
                told.last_owner = service.annotations.get("vipHost").map(str::to_owned);
                told.true_status = addresses::true_status(service);
            }
            let told = reuse(last.and_then(|it| it.told.as_ref()), told);
            let same = |(old, new): (&Arc<LoadBalancer>, &Arc<LoadBalancer>)| Arc::ptr_eq(old, new);
            let all_same = known.len() == balancers.len() && known.iter().zip(&balancers).all(same);
            if before.is_none() || !all_same {
                let is_whole = told.troubles.is_empty()
                    && told.ports.len() == service.ports.len()
                    && service.source_ranges.is_empty()
                    && addresses::names(service).next().is_none();
                changed.push((
                    (*name).clone(),
                    Remembered {
                        service: Arc::clone(service),
                        slices: slices.into(),
                        balancers: balancers.into(),
                        told: is_whole.then(|| Arc::clone(&told)),
                    },
                ));
            }
            self.told.push(told);
        }
        changed
    }

    /// Adds one that came to something already and could be served, unless others are in its way now.
    fn again(&mut self, name: &'a Name, known: &Remembered) -> bool {
        let Some(told) = &known.told else { return false };
        let new = told.vips.iter().filter(|vip| !self.vips.contains_key(vip)).count();
        let places = || {
            let ports = known.balancers.iter().map(|it| (it.port, it.protocol));
            ports.flat_map(|(port, protocol)| {
                told.vips.iter().map(move |vip| (*vip, port, protocol))
            })
        };
        let more: usize = known.balancers.iter().map(|it| capacity::slots(it)).sum();
        let fits = self.vips.len() + new <= LEASES
            && self.slots + more <= SLOTS
            && self.taken.len() + places().count() <= self.config.limits.frontends as usize
            && !told.vips.iter().any(|vip| self.nodes.contains_key(vip))
            && !places().any(|place| self.other(&place, name).is_some());
        let most = capacity::for_pods(&self.config.limits);
        let mut balancers = known.balancers.iter();
        let fits = fits && balancers.all(|it| self.backends.take(it, &self.ports, most));
        self.backends.end(fits);
        if !fits {
            return false;
        }
        self.taken.extend(places().map(|place| (place, name)));
        self.open(&known.balancers);
        self.hold(name, &known.service, &told.vips);
        self.told.push(Arc::clone(told));
        true
    }

    /// The other Service that has a port.
    fn other(&self, place: &TransportAddr, name: &Name) -> Option<&'a Name> {
        let had = self.had.and_then(|had| had.get(place)).filter(|it| **it != name);
        self.taken.get(place).or(had).copied()
    }

    /// There is no room for a Service, or for a part of it.
    fn full(&mut self, most: usize, what: &str, way_out: &str) -> Trouble {
        self.is_full = true;
        let why = format!(
            "there is room for {most} {what}, and namespaces that have fewer come first; {way_out}"
        );
        Trouble::new("TooMany", why)
    }

    /// Opens ports on the addresses that they are for.
    fn open(&mut self, balancers: &[Arc<LoadBalancer>]) {
        for balancer in balancers {
            let place = |vip: &IpAddr| (*vip, balancer.port, balancer.protocol);
            self.slots += capacity::slots(balancer);
            let vips = balancer.vips.iter().flatten();
            self.ports.extend(vips.map(|vip| (place(vip), Arc::clone(balancer))));
        }
    }

    /// Adds one that can be served, and says so in `told`. Returns what its ports come to.
    fn service(
        &mut self,
        told: &mut config::Service,
        name: &'a Name,
        service: &Service,
        slices: &[Arc<Slice>],
        before: &[Arc<LoadBalancer>],
    ) -> Result<Vec<Arc<LoadBalancer>>, Trouble> {
        told.troubles.extend(quota::excess(service).into_iter().chain(annotations::odd(service)));
        told.troubles.extend(left_out(name, slices));
        told.troubles.extend(self.attributes(service).1);
        let (vips, lost) = addresses::of(service, self.names)?;
        let of_node = |vip: &IpAddr| Some((*vip, *self.nodes.get(vip)?));
        if let Some((vip, node)) = vips.iter().find_map(of_node) {
            let why = format!(
                "{vip} is the address of node {node}, which would be cut off; write a free one \
                 (annotation kube-vip.io/loadbalancerIPs)"
            );
            return Err(Trouble::new("AddressRefused", why));
        }
        match lost {
            Some(trouble) if vips.is_empty() => return Err(trouble),
            lost => told.troubles.extend(lost),
        }
        if vips.is_empty() {
            let text = "it has no address yet; write one into its annotation \
                        kube-vip.io/loadbalancerIPs, or have something do so that has a pool of them";
            return Err(Trouble { reason: "NoAddress", text: text.to_owned(), waits: true });
        }
        // As long as nobody serves it, nobody answers for its address.
        let waits = service.is_served_without_endpoints();
        if !waits && !slices.iter().any(|it| it.serves()) {
            let all: Vec<String> = vips.iter().map(ToString::to_string).collect();
            let text = format!(
                "no Pod serves it, so nobody answers for {}; the annotation \
                 kube-vip.io/allow-reconcile-without-endpoints: \"true\" has clients refused instead",
                all.join(", ")
            );
            return Err(Trouble { reason: "NoEndpoints", text, waits: true });
        }
        let new = vips.iter().filter(|vip| !self.vips.contains_key(vip)).count();
        if self.vips.len() + new > LEASES {
            return Err(self.full(LEASES, "addresses", "several Services may share one"));
        }
        let (sources, wrong) = source_ranges::read(&service.source_ranges);
        told.troubles.extend(wrong.into_iter().map(|why| Trouble::new("SourceRangeRefused", why)));
        let (mut size, wrong) = table_size(service);
        told.troubles.extend(wrong.map(|why| Trouble::new("TableSizeRefused", why)));
        let each = sources.as_ref().map_or(0, Vec::len);
        let ranges = self.ranges + each * service.ports.len() * vips.len();
        if ranges > RANGES {
            let what = "source ranges, counted for each port on each address";
            return Err(self.full(RANGES, what, "fewer networks may do"));
        }
        let more = capacity::larger(size) * service.ports.len() * vips.len();
        if self.slots + more > SLOTS {
            let what = "slots of larger tables";
            told.troubles.push(self.full(SLOTS, what, "its own have the usual size"));
            size = TABLE_SIZE;
        }
        let (mut balancers, mut ports) =
            (Vec::with_capacity(service.ports.len()), Vec::with_capacity(service.ports.len()));
        let announce_only = is_announce_only(self.rules, service);
        for port in &service.ports {
            let made = |vips: Vec<IpAddr>, protocol| {
                let same =
                    |it: &&Arc<LoadBalancer>| it.port == port.port && it.protocol == protocol;
                let ranges = sources.clone();
                let new = balancer((name, service), (port, protocol), vips, slices, ranges);
                let forwarding = if announce_only { Forwarding::Bypass } else { new.forwarding };
                reuse(
                    before.iter().find(same),
                    LoadBalancer { table_size: size, forwarding, ..new },
                )
            };
            if let Some(balancer) = self.port(told, name, port, &vips, made)? {
                balancers.push(balancer);
                ports.push(IngressPort { port: port.port, protocol: port.protocol });
            }
        }
        if !ports.is_empty() {
            self.open(&balancers);
            self.hold(name, service, &vips);
            self.ranges = ranges;
            (told.vips, told.ports) = (vips, ports);
        }
        Ok(balancers)
    }

    /// What a Service's BGP routes carry, and what is wrong with that. A shared address goes by its oldest Service.
    fn attributes(&self, service: &Service) -> (Attributes, Vec<Trouble>) {
        match self.rules.announce {
            Announce::Routers => routing::attributes(service),
            Announce::Link | Announce::Table | Announce::WireGuard => Default::default(),
        }
    }

    /// Notes where a Service's addresses are, and who may own them.
    fn hold(&mut self, name: &Name, service: &Service, vips: &[IpAddr]) {
        let own = own_lease(self.rules, name, service);
        let guards = self.rules.guards && !service.annotations.is_on("ignore-service-security");
        let (attributes, _) = self.attributes(service);
        for address in vips {
            let mut vip = self.vips.get(address).map_or_else(
                || {
                    let owner = match own.is_some() || self.rules.elected {
                        true => {
                            Owner::lease(own.clone().or_else(|| common_lease(self.leases, address)))
                        }
                        false => Owner::Everyone,
                    };
                    Vip {
                        interface: interface(self.rules, service),
                        announce: self.rules.announce,
                        attributes: attributes.clone(),
                        holding: self.holding,
                        of_service: true,
                        ..Vip::new(owner)
                    }
                },
                |known| Vip::clone(known),
            );
            if let Owner::Lease { name, tied } = &mut vip.owner
                && *name != own
                && vip.of_service
            {
                tied.extend(own.clone());
            }
            vip.guarded |= guards && !self.config.vips.contains(address);
            vip.flushed |= service.annotations.is_on("flush-conntrack");
            let record = self.records.get(&vip).cloned().unwrap_or_else(|| {
                let record = Arc::new(vip);
                self.records.insert(Arc::clone(&record));
                record
            });
            self.vips.insert(*address, record);
        }
    }

    /// One port of a Service; nothing where others have it on all of its addresses.
    fn port(
        &mut self,
        told: &mut config::Service,
        name: &'a Name,
        port: &Port,
        vips: &[IpAddr],
        made: impl FnOnce(Vec<IpAddr>, Protocol) -> Arc<LoadBalancer>,
    ) -> Result<Option<Arc<LoadBalancer>>, Trouble> {
        let protocol = match port.protocol.as_str() {
            "TCP" => Protocol::Tcp,
            "UDP" => Protocol::Udp,
            "SCTP" => Protocol::Sctp,
            other => {
                let why = format!("{} is no protocol known here", quote(other));
                return Err(Trouble::new("ProtocolUnknown", why));
            }
        };
        let mut free = Vec::new();
        for vip in vips {
            match self.other(&(*vip, port.port, protocol), name) {
                None => free.push(*vip),
                // One Service may ask for thousands.
                Some(_) if told.troubles.len() >= TROUBLES => {}
                Some(other) => {
                    let (number, protocol) = (port.port, port.protocol);
                    let why = format!(
                        "{protocol} port {number} of {vip} is {other}'s; give one of the two another \
                         port or address"
                    );
                    told.troubles.push(Trouble::new("PortTaken", why));
                }
            }
        }
        if free.is_empty() {
            return Ok(None);
        }
        if self.taken.len() + free.len() > self.config.limits.frontends as usize {
            return Err(self.full(self.config.limits.frontends as usize, "ports", MORE));
        }
        let balancer = made(free.clone(), protocol);
        told.troubles.extend(unsupported(&balancer));
        let most = capacity::for_pods(&self.config.limits);
        if !self.backends.take(&balancer, &self.ports, most) {
            return Err(self.full(most, "backends", MORE));
        }
        let places = free.iter().map(|vip| (*vip, port.port, protocol));
        self.taken.extend(places.clone().map(|place| (place, name)));
        self.newly_taken.extend(places);
        Ok(Some(balancer))
    }
}

/// What is wrong with slices that are not kept, but for those that nobody asks for.
fn left_out(name: &Name, slices: &[Arc<Slice>]) -> Option<Trouble> {
    let odd = slices.iter().filter_map(|slice| match &slice.lacks {
        Some(Lack::Sense(why)) => {
            let why = format!("EndpointSlice {} is left out: {why}", slice.name);
            Some(Trouble::new("EndpointSliceRefused", why))
        }
        Some(Lack::Room) => {
            let why = format!(
                "EndpointSlice {} is left out: it is one too many of this Service, or its \
                 endpoints are too many for namespace {}",
                slice.name, name.namespace
            );
            Some(Trouble::new("TooMany", why))
        }
        Some(Lack::Unasked(_)) | None => None,
    });
    odd.min()
}

#[cfg(test)]
mod tests;

//! Admission of the addresses, ports, interfaces and Leases that Services request, so that a tenant cannot take over
//! resources that are already in use.
//!
//! Rejected requests are removed from the Service before it is evaluated, and reported as errors on it.

mod admission;
mod cluster_state;
mod draining;
mod in_use;
pub(super) mod interfaces;
mod leases;
mod port_conflicts;
mod refused_edits;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::permissions;
use kube_vip_kubernetes::services::{Name, Service, Services as Objects, Slice, Slices};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::warn;

use self::admission::{AddressSources, Admission};
pub(super) use self::cluster_state::ClusterState;
use self::draining::{Draining, Endpoints};
use self::in_use::ConflictCheck;
use self::port_conflicts::{Reservation, ServiceRequest};
use super::link_addresses::LinkAddresses;
use super::pools::Pools;
use super::ports::{awaits_endpoints, has_endpoints};
use super::watches::ClusterWatches;
use super::{addresses, wireguard};
use crate::config::{self, Config, ServiceCondition, ServicesByName, VipInterface, WireGuard};
use crate::settings::{Manager, Services};
use crate::sources::dns::Names;
use crate::sources::duplicates::{self, ProbeResults, ProbeTargets};
use crate::sources::links::Links;

/// How long startup waits for lookups and probes, which may never complete.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long RBAC denials must persist to be believed: an API server that has just started denies everything.
const RBAC_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Admits Services, and tracks the state needed to do so.
pub(super) struct Claims {
    facts: watch::Receiver<ClusterState>,
    /// Leases that Services name.
    leases: watch::Sender<BTreeSet<LeaseName>>,
    answers: watch::Receiver<ProbeResults>,
    /// Addresses submitted for duplicate address detection.
    questions: watch::Sender<ProbeTargets>,
    state: Mutex<State>,
}

/// A subscription to changes in the inputs of admission.
pub(super) struct Subscription {
    facts: watch::Receiver<ClusterState>,
    answers: watch::Receiver<ProbeResults>,
}

#[derive(Default)]
struct State {
    /// Addresses from DHCP.
    leased: BTreeSet<IpAddr>,
    /// The Services from the last evaluation.
    served: ServicesByName,
    /// The snapshot of probe results that admission uses.
    answers: ProbeResults,
    /// Addresses whose port reservations have changed since their last admission.
    dirty_addresses: Vec<IpAddr>,
    /// Port reservations of Services that currently have no endpoints.
    reservations: BTreeMap<Name, Reservation>,
    draining: Draining,
    /// When the first drain ends, or the first reservation that has decided a port conflict.
    next_expiry: Option<Instant>,
}

/// The inputs of admission, other than Services and endpoint slices.
pub(super) struct AdmissionInputs<'a> {
    pub(super) rules: &'a Services,
    pub(super) nodes: &'a Nodes,
    /// The nodes' addresses on additional interfaces.
    pub(super) published: &'a LinkAddresses,
    pub(super) links: &'a Links,
    /// The first uplink.
    pub(super) interface: &'a str,
    /// Virtual IPs of this agent's control plane.
    pub(super) control_plane: &'a [IpAddr],
    /// The API server's URL.
    pub(super) server: Option<String>,
    pub(super) names: &'a Names,
    /// In WireGuard mode, only the addresses of tunnels can be served.
    pub(super) wireguard: Option<&'a WireGuard>,
    pub(super) pools: Option<Pools<'a>>,
}

/// The result of admission: the admitted Services, and errors for rejected Services and ports.
pub(super) struct AdmissionResult {
    services: Option<Objects>,
    refused: Vec<config::Service>,
    /// See [`draining`].
    pub(super) draining: BTreeSet<Name>,
    lost: BTreeMap<Name, Vec<ServiceCondition>>,
    /// The interfaces that Services may use; `None` allows any.
    interfaces: Option<Arc<[String]>>,
}

impl Claims {
    /// Starts the cluster watches and duplicate address detection.
    pub(super) fn start(
        server: &Access,
        manager: &Manager,
        nodes: Option<watch::Receiver<Option<Nodes>>>,
    ) -> Self {
        let (leases, named) = watch::channel(BTreeSet::new());
        let services = manager.services.as_ref();
        let namespace = services.and_then(|it| super::lease_name(&it.lease).ok());
        let facts = match namespace {
            Some(lease) => cluster_state::follow(server, lease.namespace, nodes, named),
            None => watch::channel(ClusterState::default()).1,
        };
        let (questions, asked) = watch::channel(ProbeTargets::default());
        let answers = duplicates::follow(asked);
        let mut state = State::default();
        if services.is_some() {
            state.draining = Draining::restore(server.saved());
        }
        Self { facts, leases, answers, questions, state: Mutex::new(state) }
    }

    /// An instance without an API server or network. The test receives the probe requests and supplies the results.
    #[cfg(test)]
    pub(super) fn detached(
        answers: watch::Receiver<ProbeResults>,
    ) -> (Self, watch::Receiver<ProbeTargets>) {
        let (facts, leases) = (watch::channel(ClusterState::default()).1, watch::Sender::default());
        let (questions, asked) = watch::channel(ProbeTargets::default());
        (Self { facts, leases, answers, questions, state: Mutex::default() }, asked)
    }

    /// Exempts addresses from conflict detection, because their DHCP clients have done it.
    pub(super) fn set_leased(&self, addresses: BTreeSet<IpAddr>) {
        self.state().leased = addresses;
    }

    pub(super) fn subscribe(&self) -> Subscription {
        Subscription { facts: self.facts.clone(), answers: self.answers.clone() }
    }

    /// Waits for the initial lists that RBAC permits. Meanwhile the previous agent's data plane keeps serving.
    pub(super) async fn listed(&self, server: &Access, following: &mut ClusterWatches) {
        tokio::select! {
            () = following.listed(server) => {}
            () = permissions::without_nodes(server, RBAC_GRACE_PERIOD) => warn!(
                "no RBAC permission to list Nodes (namespaced Role?): this node serves \
                 Services without peers, and Pods on other nodes see it as their client"
            ),
        }
        let _ =
            timeout(STARTUP_TIMEOUT, self.cluster_state().wait_for(|facts| facts.is_synced)).await;
    }

    /// Waits briefly for address probes and Lease lookups. Returns whether any were requested.
    pub(super) async fn wait_for_lookups(&self) -> bool {
        let named = self.leases.borrow().clone();
        let asked = self.questions.borrow().addresses.clone();
        let Subscription { mut facts, mut answers } = self.subscribe();
        let all = async {
            let are_known =
                |it: &ClusterState| named.iter().all(|lease| it.lease_owners.contains_key(lease));
            let _ = facts.wait_for(are_known).await;
            let are_known = |it: &ProbeResults| asked.keys().all(|vip| it.contains_key(vip));
            let _ = answers.wait_for(are_known).await;
        };
        let _ = timeout(STARTUP_TIMEOUT, all).await;
        !named.is_empty() || !asked.is_empty()
    }

    /// Subscribes to the cluster state.
    pub(super) fn cluster_state(&self) -> watch::Receiver<ClusterState> {
        self.facts.clone()
    }

    /// Waits until an admission result may have changed. Returns true if that affects all Services, and false if only
    /// those at the addresses from [`Self::take_dirty_addresses`].
    pub(super) async fn changed(&self, Subscription { facts, answers }: &mut Subscription) -> bool {
        let due = self.state().next_expiry;
        tokio::select! {
            Ok(()) = facts.changed() => true,
            Ok(()) = answers.changed() => false,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                self.state().next_expiry = None;
                true
            }
            else => std::future::pending().await,
        }
    }

    /// Adopts the latest probe results and returns the addresses to re-evaluate.
    pub(super) fn take_dirty_addresses(&self) -> Vec<IpAddr> {
        let (mut state, new) = (self.state(), self.answers.borrow().clone());
        let old = std::mem::replace(&mut state.answers, new);
        let mut addresses = std::mem::take(&mut state.dirty_addresses);
        let all = old.keys().chain(state.answers.keys());
        addresses.extend(all.filter(|address| old.get(address) != state.answers.get(address)));
        addresses
    }

    /// Runs admission on `services`: all Services, or all that use the addresses in `only`. In the latter case their
    /// Lease names must be unchanged.
    pub(super) fn admit(
        &self,
        services: &Objects,
        slices: &Slices,
        admission_inputs: &AdmissionInputs<'_>,
        only: Option<&BTreeSet<IpAddr>>,
    ) -> AdmissionResult {
        let AdmissionInputs { rules, nodes, published, links, control_plane, names, .. } =
            *admission_inputs;
        let facts = self.facts.borrow();
        // A node reports the VIP on a device that Go kube-vip has left as its own. The Secret vouches for that address.
        let none = LinkAddresses::new();
        let estate = AddressSources {
            nodes,
            published: if admission_inputs.wireguard.is_some() { &none } else { published },
            links,
            control_plane,
            others: &facts.control_planes,
            server: admission_inputs.server.as_deref().and_then(host),
            service_networks: &facts.service_networks,
            services,
            class: &rules.class.name,
        };
        let admission = Admission::new(&estate, rules.networks.as_deref(), &facts.namespaces);
        let interfaces = interfaces::allowed(rules, admission_inputs.interface);
        let (mut leases, answers) = (BTreeSet::new(), self.state().answers.clone());
        let mut taken =
            ConflictCheck::new(rules, services, &answers, (links, admission_inputs.interface));
        taken.exempt.clone_from(&self.state().leased);
        let mut check = |name: &Name, service: &Arc<Service>| {
            let (mut vips, _) = addresses::of(service, names)?;
            if admit_addresses(&admission, admission_inputs.pools, (name, service), &vips)?
                == Kind::OfNodes
            {
                return Ok((Arc::clone(service), vips));
            }
            admission_inputs.wireguard.map_or(Ok(()), |it| wireguard::check(it, vips.iter()))?;
            interfaces::check(service, interfaces.as_deref())?;
            leases::check(rules, (name, service), &facts.lease_owners, &mut leases)?;
            taken.check(service, &mut vips).map(|service| (service, vips))
        };

        let mut requests = Vec::new();
        let mut refused = Vec::new();
        let mut reverted_edits = Vec::new();
        for (name, service) in services.iter().filter(|(_, it)| is_ours(it, rules)) {
            let mut result = check(name, service);
            if let Err(refusal) = &result
                && let Some(reverted) = refused_edits::revert(service, refusal, names)
                && let Ok(admitted) = check(name, &reverted)
            {
                reverted_edits.push((name, refusal.clone()));
                result = Ok(admitted);
            }

            match result {
                Ok((service, vips)) => {
                    let has_pods = has_endpoints(&service, slices.of(name));
                    // A Service at a node's address, too, gets only a status.
                    let waits = awaits_endpoints(rules, &service, slices.of(name))
                        || admission_inputs.pools.is_some_and(|it| it.has_node_address(&vips));
                    requests.push(ServiceRequest { name, service, vips, has_pods, waits });
                }
                // Invalid addresses are reported later, by `services::add`.
                Err(_) if addresses::of(service, names).is_err() => {}
                Err(condition) => refused.push(unserved_service(name, service, condition)),
            }
        }
        match only {
            Some(only) => {
                let asked = &self.questions.borrow().addresses;
                let others = asked.iter().filter(|(address, _)| !only.contains(address));
                taken.retain_probes(others.map(|(address, segment)| (*address, *segment)));
            }
            None => send_if_changed(&self.leases, leases),
        }
        send_if_changed(&self.questions, taken.probe_targets(nodes, published));
        requests.sort_by(|one, other| {
            (&one.service.created, one.name).cmp(&(&other.service.created, other.name))
        });

        let mut state = self.state();
        if only.is_none() {
            state.draining.retain(services);
        }
        let draining = state.update_draining(&requests, slices);

        let (mut lost, expiry) =
            port_conflicts::decide(&mut requests, &state.reservations, Instant::now());
        state.next_expiry = state.next_expiry.into_iter().chain(expiry).min();
        for (name, refusal) in reverted_edits {
            lost.entry(name.clone()).or_default().push(refusal);
        }

        let is_other = |it: &&ServiceRequest<'_>| !Arc::ptr_eq(&it.service, &services[it.name]);
        let changed =
            requests.iter().filter(is_other).map(|it| (it.name.clone(), Arc::clone(&it.service)));
        let changed: Vec<(Name, Arc<Service>)> = changed.collect();
        let services = (!refused.is_empty() || !changed.is_empty()).then(|| {
            let mut services = services.clone();
            refused.iter().for_each(|it| services.remove(&it.name));
            services.extend(changed);
            services
        });
        AdmissionResult { services, refused, draining, lost, interfaces }
    }

    /// Records the evaluated Services, so that one without endpoints keeps its ports for a while.
    pub(super) fn record_services(&self, config: &Config) {
        let mut state = self.state();
        let State { served, reservations, dirty_addresses, draining, .. } = &mut *state;
        for change in served.changes(&config.services) {
            if change.new.is_none() {
                draining.remove(change.key);
            }
        }
        draining.save();

        dirty_addresses.extend(port_conflicts::update_reservations(
            reservations,
            served,
            &config.services,
        ));
        served.clone_from(&config.services);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns the Services that are kept only for their open connections.
    fn update_draining(
        &mut self,
        requests: &[ServiceRequest<'_>],
        slices: &Slices,
    ) -> BTreeSet<Name> {
        let now = Instant::now();
        let mut names = BTreeSet::new();
        for request in requests {
            let name = request.name;
            let endpoints = endpoints(slices.of(name));
            if self.draining.update(name, &request.service, endpoints, now) && request.waits {
                names.insert(name.clone());
                let expiry = self.draining.expiry(name);
                self.next_expiry = self.next_expiry.into_iter().chain(expiry).min();
            }
        }
        names
    }
}

#[derive(PartialEq)]
enum Kind {
    Virtual,
    OfNodes,
}

fn admit_addresses(
    admission: &Admission<'_>,
    pools: Option<Pools<'_>>,
    (name, service): (&Name, &Service),
    addresses: &[IpAddr],
) -> Result<Kind, ServiceCondition> {
    let kind = match pools {
        Some(pools) if pools.node_address(service, addresses)?.is_some() => Kind::OfNodes,
        _ => Kind::Virtual,
    };

    for address in addresses {
        let refusal = match kind {
            Kind::Virtual => admission.refusal(&name.namespace, *address),
            Kind::OfNodes => admission.forbidden(&name.namespace, *address),
        };
        if let Some(why) = refusal {
            return Err(ServiceCondition::new("AddressRefused", why));
        }
        if let Some(pools) = pools {
            pools.admit(&name.namespace, *address)?;
        }
    }
    Ok(kind)
}

fn endpoints(slices: &[Arc<Slice>]) -> Endpoints {
    if slices.iter().any(|slice| slice.serves()) {
        Endpoints::Serving
    } else if slices.iter().all(|slice| slice.ports.is_empty()) {
        // Without Pods, the EndpointSlice controller writes a placeholder that has no ports.
        Endpoints::None
    } else {
        Endpoints::Unready
    }
}

impl AdmissionResult {
    /// `all` without the rejected Services, addresses and ports.
    pub(super) fn of<'a>(&'a self, all: &'a Objects) -> &'a Objects {
        self.services.as_ref().unwrap_or(all)
    }

    /// Adds the admission errors and interface restrictions to `config`.
    pub(super) fn apply_to(self, config: &mut Config) {
        for (name, conditions) in self.lost {
            if let Some(service) = config.services.get_mut(&name) {
                Arc::make_mut(service).troubles.extend(conditions);
            }
        }
        self.refused.into_iter().for_each(|service| config.add_service(service));
        if let Some(allowed) = &self.interfaces {
            config.vips.set_interfaces(|_, interface| match interface {
                VipInterface::Auto => Some(VipInterface::OneOf(Arc::clone(allowed))),
                other => Some(other.clone()),
            });
        }
    }
}

/// Updates `channel`, notifying receivers only if the value differs.
fn send_if_changed<T: PartialEq>(channel: &watch::Sender<T>, questions: T) {
    channel.send_if_modified(|asked| {
        let changed = *asked != questions;
        *asked = questions;
        changed
    });
}

/// The IP address in a server URL; `None` for host names and loopback addresses.
fn host(url: &str) -> Option<IpAddr> {
    let (_, rest) = url.split_once("://")?;
    let host = rest.split('/').next()?;
    let address = host.parse::<SocketAddr>().map(|it| it.ip()).or_else(|_| host.parse()).ok()?;
    Some(address.to_canonical()).filter(|it| !it.is_loopback())
}

pub(super) fn is_ours(service: &Service, rules: &Services) -> bool {
    rules.class.serves(service.class.as_deref()) && !service.annotations.is_on("ignore")
}

pub(super) fn unserved_service(
    name: &Name,
    service: &Service,
    condition: ServiceCondition,
) -> config::Service {
    config::Service {
        name: name.clone(),
        uid: Arc::clone(&service.uid),
        policy: service.policy,
        vips: Vec::new(),
        ports: Vec::new(),
        last_owner: service.annotations.get("vipHost").map(str::to_owned),
        true_status: addresses::corrected_status(service),
        troubles: vec![condition],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_server_address_is_taken_from_its_url() {
        for (url, expected) in [
            ("https://10.0.0.9:6443/", Some("10.0.0.9")),
            ("https://[fd00::9]:6443", Some("fd00::9")),
            ("https://10.0.0.9", Some("10.0.0.9")),
            ("https://127.0.0.1:6443", None),
            ("https://api.example:6443", None),
            ("", None),
        ] {
            assert_eq!(host(url).map(|it| it.to_string()).as_deref(), expected, "{url}");
        }
    }
}

//! Admission of the addresses, ports, interfaces and Leases that Services request, so that a tenant cannot take over
//! resources that are already in use.
//!
//! Rejected requests are removed from the Service before it is evaluated, and reported as errors on it.

mod admission;
mod checker;
mod cluster_state;
mod draining;
mod in_use;
pub(super) mod interfaces;
mod leases;
mod pool_rules;
mod port_conflicts;
mod refused_edits;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::permissions;
use kube_vip_kubernetes::services::{Name, Service, Services as Objects, Slice, Slices};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::warn;

use self::checker::{Checked, Checker};
pub(super) use self::cluster_state::ClusterState;
use self::draining::{Draining, Endpoints};
use self::in_use::ConflictCheck;
pub(super) use self::pool_rules::{OUTSIDE_POOL, WITHOUT_CONSENT};
use self::port_conflicts::{Reservation, ServiceRequest};
use super::addresses;
use super::channels::{self, send_if_changed};
use super::link_addresses::LinkAddresses;
use super::pools::Pools;
use super::watches::ClusterWatches;
use crate::config::{self, Config, ServiceCondition, ServicesByName, VipInterface, WireGuard};
use crate::settings::{Manager, Services};
use crate::sources::dns::Names;
use crate::sources::duplicates::{self, ProbeResults, ProbeTargets};
use crate::sources::links::Links;
use crate::sources::routes::next_hops::NextHops;

/// How long startup waits for lookups and probes, which may never complete.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How long RBAC denials must persist to be believed: an API server that has just started denies everything.
const RBAC_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Admits Services, and tracks the state needed to do so.
pub(super) struct Claims {
    cluster: watch::Receiver<ClusterState>,
    /// Leases that Services name.
    leases: watch::Sender<BTreeSet<LeaseName>>,
    probe_results: watch::Receiver<ProbeResults>,
    /// Addresses submitted for duplicate address detection.
    probe_targets: watch::Sender<ProbeTargets>,
    state: Mutex<State>,
}

/// A subscription to changes in the inputs of admission.
pub(super) struct Subscription {
    cluster: watch::Receiver<ClusterState>,
    probe_results: watch::Receiver<ProbeResults>,
}

/// The addresses from DHCP, each with a Service for which it is leased.
type Leased = BTreeSet<(IpAddr, Name)>;

#[derive(Default)]
struct State {
    leased: Leased,
    /// The Services from the last evaluation.
    served: ServicesByName,
    /// The snapshot of probe results that admission uses.
    probe_results: ProbeResults,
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
    pub(super) node_link_addresses: &'a LinkAddresses,
    pub(super) links: &'a Links,
    pub(super) next_hops: NextHops,
    /// The first uplink.
    pub(super) interface: &'a str,
    /// Virtual IPs of this agent's control plane.
    pub(super) control_plane: &'a [IpAddr],
    /// The API server's URL.
    pub(super) api_server_url: Option<String>,
    pub(super) dns_names: &'a Names,
    /// In WireGuard mode, only the addresses of tunnels can be served.
    pub(super) wireguard: Option<&'a WireGuard>,
    pub(super) pools: Option<Pools<'a>>,
}

/// The result of admission: the admitted Services, and errors for rejected Services and ports.
pub(super) struct AdmissionResult {
    services: Option<Objects>,
    pub(super) refused: Vec<config::Service>,
    /// See [`draining`].
    pub(super) draining: BTreeSet<Name>,
    pub(super) conditions: BTreeMap<Name, Vec<ServiceCondition>>,
    /// The interfaces that Services may use; `None` allows any.
    interfaces: Option<Arc<[String]>>,
}

impl Claims {
    /// Starts the background work for deciding which addresses and Leases Services may use: the watches of the
    /// cluster's state, and duplicate address detection.
    pub(super) fn start(
        server: &Access,
        manager: &Manager,
        nodes: Option<watch::Receiver<Option<Nodes>>>,
    ) -> Self {
        // The Leases that Services name in an annotation are sent here, so that their owners are looked up.
        let (lease_sender, lease_receiver) = watch::channel(BTreeSet::new());
        let services = manager.services.as_ref();
        let main_lease = services.and_then(|services| super::lease_name(&services.lease).ok());
        let cluster = match main_lease {
            Some(lease) => cluster_state::follow(server, lease.namespace, nodes, lease_receiver),
            None => channels::constant(ClusterState::default()),
        };

        let (target_sender, target_receiver) = watch::channel(ProbeTargets::default());
        let probe_results = duplicates::follow(target_receiver);

        // Continue with the previous agent's list of Services that may still have open connections.
        let mut state = State::default();
        if services.is_some() {
            state.draining = Draining::restore(server.saved());
        }

        Self {
            cluster,
            leases: lease_sender,
            probe_results,
            probe_targets: target_sender,
            state: Mutex::new(state),
        }
    }

    /// An instance without an API server or network. The test receives the probe requests and supplies the results.
    #[cfg(test)]
    pub(super) fn detached(
        probe_results: watch::Receiver<ProbeResults>,
    ) -> (Self, watch::Receiver<ProbeTargets>) {
        let cluster = channels::constant(ClusterState::default());
        let leases = watch::Sender::default();
        let (probe_targets, targets) = watch::channel(ProbeTargets::default());
        (Self { cluster, leases, probe_results, probe_targets, state: Mutex::default() }, targets)
    }

    /// Exempts addresses from the pools' rules and from conflict detection, which their DHCP clients have done.
    pub(super) fn set_leased(&self, leased: Leased) {
        self.state.lock().leased = leased;
    }

    /// Keeps later subscriptions from reporting the present cluster state as a change.
    pub(super) fn mark_seen(&mut self) {
        self.cluster.mark_unchanged();
    }

    pub(super) fn subscribe(&self) -> Subscription {
        Subscription { cluster: self.cluster.clone(), probe_results: self.probe_results.clone() }
    }

    /// Waits at startup until the watches have listed their objects, or RBAC has persistently denied listing Nodes.
    /// Then waits briefly for the cluster state that is needed to admit Services. Meanwhile the previous agent's data
    /// plane keeps serving.
    pub(super) async fn wait_for_lists(&self, server: &Access, watches: &mut ClusterWatches) {
        let nodes_forbidden = permissions::without_nodes(server, RBAC_GRACE_PERIOD);
        tokio::select! {
            () = watches.wait_for_lists(server) => {}
            () = nodes_forbidden => warn!(
                "no RBAC permission to list Nodes (namespaced Role?): this node serves \
                 Services without peers, and Pods on other nodes see it as their client"
            ),
        }

        let mut cluster = self.cluster_state();
        let _ = timeout(STARTUP_TIMEOUT, cluster.wait_for(|state| state.is_synced)).await;
    }

    /// Waits up to [`STARTUP_TIMEOUT`] for the results that Services' admission depends on: the owners of the Leases
    /// that they name, and duplicate address detection for their addresses. Returns whether any of those was requested.
    pub(super) async fn wait_for_lookups(&self) -> bool {
        let named_leases = self.leases.borrow().clone();
        let probed_addresses = self.probe_targets.borrow().addresses.clone();
        let Subscription { mut cluster, mut probe_results } = self.subscribe();

        // The waits fail only if a background task has ended, and then no result will come.
        let lookups = async {
            let _ = cluster
                .wait_for(|state| {
                    named_leases.iter().all(|lease| state.lease_owners.contains_key(lease))
                })
                .await;
            let _ = probe_results
                .wait_for(|results| probed_addresses.keys().all(|vip| results.contains_key(vip)))
                .await;
        };
        let _ = timeout(STARTUP_TIMEOUT, lookups).await;

        !named_leases.is_empty() || !probed_addresses.is_empty()
    }

    /// Subscribes to the cluster state.
    pub(super) fn cluster_state(&self) -> watch::Receiver<ClusterState> {
        self.cluster.clone()
    }

    /// Waits for an event that may change which addresses and ports Services may use: a new cluster state, a result of
    /// duplicate address detection, or the expiry of a port reservation or a drain.
    ///
    /// Returns true if all Services must be checked again, and false if only those at the addresses from
    /// [`Self::take_dirty_addresses`].
    pub(super) async fn changed(&self, subscription: &mut Subscription) -> bool {
        let due = self.state.lock().next_expiry;
        tokio::select! {
            Ok(()) = subscription.cluster.changed() => true,
            Ok(()) = subscription.probe_results.changed() => false,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                self.state.lock().next_expiry = None;
                true
            }
            else => std::future::pending().await,
        }
    }

    /// Returns the addresses whose Services must be checked again, because a port reservation or the result of
    /// duplicate address detection has changed since the last call. Later checks use the new results.
    pub(super) fn take_dirty_addresses(&self) -> Vec<IpAddr> {
        let mut state = self.state.lock();
        let new = self.probe_results.borrow().clone();
        let old = std::mem::replace(&mut state.probe_results, new);

        let mut addresses = std::mem::take(&mut state.dirty_addresses);
        for address in old.keys().chain(state.probe_results.keys()) {
            if old.get(address) != state.probe_results.get(address) {
                addresses.push(*address);
            }
        }
        addresses
    }

    /// Decides which of the requested addresses, interfaces, Leases and ports the `services` may use.
    ///
    /// For an incremental evaluation, `services` are just those that use `only_addresses`, and the names of their
    /// Leases must not have changed, because only a full evaluation has Leases looked up. A full evaluation passes all
    /// Services, and `None` as `only_addresses`.
    pub(super) fn admit(
        &self,
        services: &Objects,
        slices: &Slices,
        inputs: &AdmissionInputs<'_>,
        only_addresses: Option<&BTreeSet<IpAddr>>,
    ) -> AdmissionResult {
        let cluster = self.cluster.borrow();
        let probe_results = self.state.lock().probe_results.clone();
        let leased = self.state.lock().leased.clone();
        let mut checker = Checker::new(services, inputs, &cluster, &probe_results, &leased);
        let Checked { mut requests, refused, warnings } = checker.check_all(services, slices);

        // Ask the background tasks to look up the owners of the requested Leases, and to probe the requested addresses.
        let Checker { interfaces, named_leases, duplicate_check, .. } = checker;
        self.request_lookups(named_leases, duplicate_check, inputs, only_addresses);

        // Find the Services that have no endpoints, but may still have open connections.
        let mut state = self.state.lock();
        if only_addresses.is_none() {
            // Only a full list shows which Services were deleted.
            state.draining.forget_deleted_services(services);
        }
        let draining = state.update_draining(&requests, slices);

        // Resolve the conflicts between Services that request the same port of an address.
        let (mut conditions, reservation_expiry) =
            port_conflicts::decide(&mut requests, &state.reservations, Instant::now());
        state.next_expiry = earliest(state.next_expiry, reservation_expiry);

        for (name, warning) in warnings {
            conditions.entry(name.clone()).or_default().push(warning);
        }

        let services = admitted_services(services, &requests, &refused);
        AdmissionResult { services, refused, draining, conditions, interfaces }
    }

    /// Asks the background tasks to look up the owners of `named_leases`, which Services name in annotations, and to
    /// run duplicate address detection on the addresses that `duplicate_check` has collected.
    ///
    /// If just the Services at `only_addresses` were checked, the requests of all other Services stay in force.
    fn request_lookups(
        &self,
        named_leases: BTreeSet<LeaseName>,
        mut duplicate_check: ConflictCheck<'_>,
        inputs: &AdmissionInputs<'_>,
        only_addresses: Option<&BTreeSet<IpAddr>>,
    ) {
        match only_addresses {
            // An incremental evaluation changes no Lease names, so the last request for Leases stays.
            Some(addresses) => {
                duplicate_check.carry_over_probes(&self.probe_targets.borrow(), addresses);
            }
            None => send_if_changed(&self.leases, named_leases),
        }

        let targets = duplicate_check.probe_targets(inputs.nodes, inputs.node_link_addresses);
        send_if_changed(&self.probe_targets, targets);
    }

    /// Remembers the Services in the newly evaluated `config`. One that has just lost its endpoints gets a reservation,
    /// with which it keeps its ports for a while.
    pub(super) fn record_services(&self, config: &Config) {
        let mut state = self.state.lock();
        let State { served, reservations, dirty_addresses, draining, .. } = &mut *state;

        // A Service that is gone has no connections to drain.
        for change in served.changes(&config.services) {
            if change.new.is_none() {
                draining.remove(change.key);
            }
        }
        // Write the remaining ones to disk, for the next agent on this node.
        draining.save();

        let affected = port_conflicts::update_reservations(reservations, served, &config.services);
        // The Services at these addresses must be evaluated again.
        dirty_addresses.extend(affected);
        served.clone_from(&config.services);
    }
}

impl State {
    /// Records the state of each Service's endpoints, and returns the Services that are draining: they get no new
    /// connections, but may still have open ones. Notes in `next_expiry` when the first drain ends.
    fn update_draining(
        &mut self,
        requests: &[ServiceRequest<'_>],
        slices: &Slices,
    ) -> BTreeSet<Name> {
        let now = Instant::now();
        let mut names = BTreeSet::new();
        for request in requests {
            let name = request.name;
            let endpoints = endpoints_state(slices.of(name));
            let may_have_connections = self.draining.update(name, &request.service, endpoints, now);

            // `awaits_endpoints` means that no endpoint serves, so that the Service gets no new connections.
            if may_have_connections && request.awaits_endpoints {
                names.insert(name.clone());
                self.next_expiry = earliest(self.next_expiry, self.draining.expiry(name));
            }
        }
        names
    }
}

fn earliest(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    one.into_iter().chain(other).min()
}

/// Returns a copy of `all` Services that reflects the admission checks. The `refused` Services are removed, and the
/// others are replaced with their versions in `requests`, which lack any rejected addresses and ports. Returns `None`
/// if the copy would equal `all`.
fn admitted_services(
    all: &Objects,
    requests: &[ServiceRequest<'_>],
    refused: &[config::Service],
) -> Option<Objects> {
    let mut modified = Vec::new();
    for request in requests {
        if !Arc::ptr_eq(&request.service, &all[request.name]) {
            modified.push((request.name.clone(), Arc::clone(&request.service)));
        }
    }
    if refused.is_empty() && modified.is_empty() {
        return None;
    }

    let mut admitted = all.clone();
    for service in refused {
        admitted.remove(&service.name);
    }
    admitted.extend(modified);
    Some(admitted)
}

/// Returns the state of the best endpoint in a Service's EndpointSlices.
fn endpoints_state(slices: &[Arc<Slice>]) -> Endpoints {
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
    /// Returns the Services after admission, which lack the rejected Services, addresses and ports. `all` must be the
    /// Services that were checked.
    pub(super) fn services<'a>(&'a self, all: &'a Objects) -> &'a Objects {
        // No copy is stored if admission has changed nothing.
        self.services.as_ref().unwrap_or(all)
    }

    /// Adds the results of checking the Services' requests to `config`: their conditions, the refused Services, and the
    /// restriction to the allowed interfaces.
    pub(super) fn apply_to(self, config: &mut Config) {
        for (name, conditions) in self.conditions {
            if let Some(service) = config.services.get_mut(&name) {
                Arc::make_mut(service).troubles.extend(conditions);
            }
        }

        // A refused Service gets an entry without addresses, which only reports the reason.
        for service in self.refused {
            config.add_service(service);
        }

        // An automatically chosen interface must be one of the allowed ones too.
        if let Some(allowed) = &self.interfaces {
            config.vips.set_interfaces(|_, interface| match interface {
                VipInterface::Auto => Some(VipInterface::OneOf(Arc::clone(allowed))),
                other => Some(other.clone()),
            });
        }
    }
}

/// The IP address in a server URL; `None` for host names and loopback addresses.
pub(super) fn server_address(url: &str) -> Option<IpAddr> {
    let (_, rest) = url.split_once("://")?;
    let host = rest.split('/').next()?;
    let address = match host.parse::<SocketAddr>() {
        Ok(socket) => socket.ip(),
        Err(_) => host.trim_matches(['[', ']']).parse().ok()?,
    };

    let address = address.to_canonical();
    if address.is_loopback() { None } else { Some(address) }
}

pub(super) fn is_ours(service: &Service, rules: &Services) -> bool {
    rules.class.serves(service.class.as_deref()) && !service.annotations.is_on("ignore")
}

/// Builds the configuration entry for a Service that is not served. It has no addresses or ports. Its list of
/// conditions (`troubles`) has only `condition`, the reason.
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
        // The status to write instead of the present one, if that lists stale addresses.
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
            assert_eq!(server_address(url).map(|it| it.to_string()).as_deref(), expected, "{url}");
        }
    }
}

//! Tracks the cluster state needed to admit Services: Service CIDRs, allowed networks and Lease owners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::{self, LeaseName, stranger as foreign_owner};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::networks::{self, Namespaces, ServiceNetworks};
use kube_vip_kubernetes::saved::Part;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use super::super::channels::send_if_changed;
use super::leases::LeaseOwners;

/// Delay after a failed API request.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Polling interval for Leases, whose ownership rarely changes.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The cluster state that Service admission depends on.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::sources::kubernetes) struct ClusterState {
    /// The cluster's Service CIDRs and cluster IPs.
    pub(in crate::sources::kubernetes) service_networks: ServiceNetworks,
    /// Namespaces with an allowed-networks annotation.
    pub(super) namespaces: Namespaces,
    /// Control-plane VIPs, with the Leases that record them.
    pub(in crate::sources::kubernetes) control_planes: BTreeMap<IpAddr, LeaseName>,
    /// The owners of the Leases that Services name.
    pub(super) lease_owners: LeaseOwners,
    /// Whether every initial list has completed or been denied by RBAC.
    pub(in crate::sources::kubernetes) is_synced: bool,
}

/// The namespace and name of a Lease, as saved state.
type LeaseKey = (String, String);

/// Control-plane VIPs with their Leases.
type ControlPlanes = BTreeMap<IpAddr, LeaseKey>;

/// The entries of [`LeaseOwners`].
type OwnerList = Vec<(LeaseKey, Option<String>)>;

/// Spawns a task that tracks what is needed to admit Services: the Service CIDRs, each namespace's allowed networks,
/// the control-plane VIPs, and the owners of the `named_leases`, which Services name in annotations. The task ends when
/// all receivers are dropped.
///
/// `namespace` is that of the agents' own Leases.
pub(super) fn follow(
    server: &Access,
    namespace: String,
    nodes: Option<watch::Receiver<Option<Nodes>>>,
    named_leases: watch::Receiver<BTreeSet<LeaseName>>,
) -> watch::Receiver<ClusterState> {
    let (sender, receiver) = watch::channel(ClusterState::default());
    let service_networks = networks::follow_service_networks(server.clone());
    let namespaces = networks::follow_namespaces(server.clone());

    // The control-plane VIPs and the Leases' owners are polled, and saved on disk for the next start.
    let control_planes = Part::<ControlPlanes>::required(server.saved(), "control-planes");
    let owners = Part::<OwnerList>::required(server.saved(), "lease-owners");
    let mut watches = Watches {
        service_networks,
        namespaces,
        control_planes: control_planes.subscribe(),
        owners: owners.subscribe(),
    };

    let server = server.clone();
    tokio::spawn(async move {
        // Publishing is separate from the polls, so that a request that hangs does not delay restored state.
        tokio::select! {
            () = watches.publish(&sender) => {}
            () = poll_control_planes(&server, &namespace, &control_planes) => {}
            () = poll_owners(&server, named_leases, nodes.as_ref(), &owners) => {}
        }
    });
    receiver
}

/// The parts of a [`ClusterState`]. Each is `None` until it has been listed or restored.
struct Watches {
    service_networks: watch::Receiver<Option<ServiceNetworks>>,
    namespaces: watch::Receiver<Option<Namespaces>>,
    control_planes: watch::Receiver<Option<ControlPlanes>>,
    owners: watch::Receiver<Option<OwnerList>>,
}

impl Watches {
    /// Sends the combined state to `sender` now and whenever a part of it changes, until all receivers are dropped.
    async fn publish(&mut self, sender: &watch::Sender<ClusterState>) {
        loop {
            send_if_changed(sender, self.read());

            tokio::select! {
                () = sender.closed() => return,
                Ok(()) = self.service_networks.changed() => {}
                Ok(()) = self.namespaces.changed() => {}
                Ok(()) = self.control_planes.changed() => {}
                Ok(()) = self.owners.changed() => {}
            }
        }
    }

    /// Combines the latest value of each watch, and marks them as seen. A part that has not been listed yet is empty.
    fn read(&mut self) -> ClusterState {
        let service_networks = self.service_networks.borrow_and_update().clone();
        let namespaces = self.namespaces.borrow_and_update().clone();
        let control_planes = self.control_planes.borrow_and_update().clone();
        let owners = self.owners.borrow_and_update().clone();

        // The Leases' `owners` are not listed up front. They are looked up when a Service names a Lease.
        let is_synced =
            service_networks.is_some() && namespaces.is_some() && control_planes.is_some();
        let control_planes = control_planes.unwrap_or_default();
        ClusterState {
            service_networks: service_networks.unwrap_or_default(),
            namespaces: namespaces.unwrap_or_default(),
            control_planes: control_planes
                .into_iter()
                .map(|(vip, key)| (vip, lease_name(key)))
                .collect(),
            lease_owners: lease_owners(owners),
            is_synced,
        }
    }
}

/// Polls the Leases in `namespace` for the control-plane VIPs that they record, and stores those in `saved`. Retries
/// with exponential backoff after an error. Never returns.
async fn poll_control_planes(server: &Access, namespace: &str, saved: &Part<ControlPlanes>) {
    let mut pause = RETRY_DELAY;
    loop {
        match lease::control_planes(server, namespace).await {
            Ok(vips) => {
                saved.set(vips.into_iter().map(|(vip, lease)| (vip, lease_key(lease))).collect());
                pause = POLL_INTERVAL;
            }
            Err(error) => {
                debug!(%namespace, %error, "failed to list Leases");
                pause = (pause * 2).min(POLL_INTERVAL);
            }
        }

        sleep(pause).await;
    }
}

/// Keeps looking up which other program, if any, owns each of the `named_leases`, which Services name in an annotation.
/// Stores the result in `saved`, and never returns.
///
/// The owners that `saved` has restored from disk stay untouched until `named_leases` first changes.
async fn poll_owners(
    server: &Access,
    mut named_leases: watch::Receiver<BTreeSet<LeaseName>>,
    nodes: Option<&watch::Receiver<Option<Nodes>>>,
    saved: &Part<OwnerList>,
) {
    let mut next_lookup = None;
    loop {
        // Wait until the set of Leases changes, or the next lookup is due.
        tokio::select! {
            Ok(()) = named_leases.changed() => {}
            () = sleep_until(next_lookup.unwrap_or_else(Instant::now)), if next_lookup.is_some() => {}
            else => std::future::pending().await,
        }

        let leases = named_leases.borrow_and_update().clone();
        let mut owners = lease_owners(saved.get());
        owners.retain(|lease, _| leases.contains(lease));

        let has_new_lease = leases.iter().any(|lease| !owners.contains_key(lease));
        if has_new_lease || next_lookup.is_none_or(|due| due <= Instant::now()) {
            next_lookup = refresh_owners(server, leases, &mut owners, nodes).await;
        }

        saved.set(owners.into_iter().map(|(lease, owner)| (lease_key(lease), owner)).collect());
    }
}

fn lease_key(LeaseName { namespace, name }: LeaseName) -> LeaseKey {
    (namespace, name)
}

fn lease_name((namespace, name): LeaseKey) -> LeaseName {
    LeaseName { namespace, name }
}

fn lease_owners(list: Option<OwnerList>) -> LeaseOwners {
    list.into_iter().flatten().map(|(key, owner)| (lease_name(key), owner)).collect()
}

/// Looks up which other program, if any, owns each of the `leases`, and stores that in `owners`. A failed lookup keeps
/// the known owner.
///
/// Returns when to look again: soon after a failure, later if some Lease has another owner, and otherwise never.
async fn refresh_owners(
    server: &Access,
    leases: BTreeSet<LeaseName>,
    owners: &mut LeaseOwners,
    nodes: Option<&watch::Receiver<Option<Nodes>>>,
) -> Option<Instant> {
    let mut delay = None;
    for lease in leases {
        // An entry of `None` means that no other program owns the Lease. That result is final.
        let is_known_usable = owners.get(&lease) == Some(&None);
        if is_known_usable {
            continue;
        }

        match foreign_owner(server, &lease, |name| is_node(nodes, name)).await {
            Ok(owner) => {
                // Another program may give its Lease up, so look again. An earlier failure's shorter delay stays.
                if owner.is_some() && delay.is_none() {
                    delay = Some(POLL_INTERVAL);
                }
                owners.insert(lease, owner);
            }
            Err(error) => {
                debug!(%lease, %error, "failed to look up the Lease's owner");
                delay = Some(RETRY_DELAY);
            }
        }
    }

    delay.map(|delay| Instant::now() + delay)
}

fn is_node(nodes: Option<&watch::Receiver<Option<Nodes>>>, name: &str) -> bool {
    let Some(receiver) = nodes else { return false };
    let Some(nodes) = &*receiver.borrow() else { return false };
    nodes.keys().any(|node| node.eq_ignore_ascii_case(name))
}

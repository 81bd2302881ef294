//! Tracks the cluster state needed to admit Services: Service CIDRs, allowed networks and Lease owners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::{self, LeaseName, stranger};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::networks::{self, Namespaces, ServiceNetworks};
use kube_vip_kubernetes::saved::Part;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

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

/// Tracks the cluster state until all receivers are dropped. `namespace` holds the agents' Leases.
pub(super) fn follow(
    server: &Access,
    namespace: String,
    nodes: Option<watch::Receiver<Option<Nodes>>>,
    named: watch::Receiver<BTreeSet<LeaseName>>,
) -> watch::Receiver<ClusterState> {
    let (sender, receiver) = watch::channel(ClusterState::default());
    let mut service_networks = networks::follow_service_networks(server.clone());
    let mut namespaces = networks::follow_namespaces(server.clone());
    let plane_part = Part::<ControlPlanes>::required(server.saved(), "control-planes");
    let owner_part = Part::<OwnerList>::required(server.saved(), "lease-owners");
    let (mut planes, mut owners) = (plane_part.subscribe(), owner_part.subscribe());
    let server = server.clone();
    tokio::spawn(async move {
        // Separate from the polls, so that a request that hangs does not delay restored state.
        let publish = async {
            loop {
                let networks = service_networks.borrow_and_update().clone();
                let allowed = namespaces.borrow_and_update().clone();
                let vips = planes.borrow_and_update().clone();
                let new = ClusterState {
                    is_synced: networks.is_some() && allowed.is_some() && vips.is_some(),
                    service_networks: networks.unwrap_or_default(),
                    namespaces: allowed.unwrap_or_default(),
                    control_planes: vips
                        .into_iter()
                        .flatten()
                        .map(|(vip, key)| (vip, lease_name(key)))
                        .collect(),
                    lease_owners: lease_owners(owners.borrow_and_update().clone()),
                };
                sender.send_if_modified(|state| std::mem::replace(state, new) != *state);
                tokio::select! {
                    () = sender.closed() => return,
                    Ok(()) = service_networks.changed() => {}
                    Ok(()) = namespaces.changed() => {}
                    Ok(()) = planes.changed() => {}
                    Ok(()) = owners.changed() => {}
                }
            }
        };
        tokio::select! {
            () = publish => {}
            () = poll_control_planes(&server, &namespace, &plane_part) => {}
            () = poll_owners(&server, named, nodes.as_ref(), &owner_part) => {}
        }
    });
    receiver
}

async fn poll_control_planes(server: &Access, namespace: &str, part: &Part<ControlPlanes>) {
    let mut pause = RETRY_DELAY;
    loop {
        let found = lease::control_planes(server, namespace).await;
        pause = if found.is_ok() { POLL_INTERVAL } else { (pause * 2).min(POLL_INTERVAL) };
        match found {
            Ok(found) => {
                part.set(found.into_iter().map(|(vip, it)| (vip, lease_key(it))).collect());
            }
            Err(error) => debug!(%namespace, %error, "failed to list Leases"),
        }
        sleep(pause).await;
    }
}

/// Begins with the first evaluation that names a Lease. Until then, the restored owners stay.
async fn poll_owners(
    server: &Access,
    mut named: watch::Receiver<BTreeSet<LeaseName>>,
    nodes: Option<&watch::Receiver<Option<Nodes>>>,
    part: &Part<OwnerList>,
) {
    let mut due = None;
    loop {
        tokio::select! {
            Ok(()) = named.changed() => {}
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            else => std::future::pending().await,
        }
        let leases = named.borrow_and_update().clone();
        let mut owners = lease_owners(part.get());
        owners.retain(|lease, _| leases.contains(lease));
        let is_known = leases.iter().all(|lease| owners.contains_key(lease));
        if !is_known || due.is_none_or(|due| due <= Instant::now()) {
            (owners, due) = look_up_owners(server, leases, &owners, nodes).await;
        }
        part.set(owners.into_iter().map(|(lease, owner)| (lease_key(lease), owner)).collect());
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

/// Looks up the owners of `leases`, and returns them with the time of the next lookup.
async fn look_up_owners(
    server: &Access,
    leases: BTreeSet<LeaseName>,
    known: &LeaseOwners,
    nodes: Option<&watch::Receiver<Option<Nodes>>>,
) -> (LeaseOwners, Option<Instant>) {
    let (mut now, mut pause) = (LeaseOwners::new(), None);
    for lease in leases {
        // A Lease that kube-vip may use is not checked again.
        if known.get(&lease) == Some(&None) {
            now.insert(lease, None);
            continue;
        }
        let is_node = |name: &str| {
            let nodes = nodes.map(|it| it.borrow());
            let mut names = nodes.iter().filter_map(|it| it.as_ref()).flat_map(|it| it.keys());
            names.any(|it| it.eq_ignore_ascii_case(name))
        };
        match stranger(server, &lease, is_node).await {
            Ok(whose) => {
                pause = pause.or(whose.as_ref().map(|_| POLL_INTERVAL));
                now.insert(lease, whose);
            }
            Err(error) => {
                debug!(%lease, %error, "failed to look up the Lease's owner");
                pause = Some(RETRY_DELAY);
                now.extend(known.get(&lease).map(|it| (lease.clone(), it.clone())));
            }
        }
    }
    (now, pause.map(|pause| Instant::now() + pause))
}

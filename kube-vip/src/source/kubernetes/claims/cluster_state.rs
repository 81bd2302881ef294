//! Tracks the cluster state needed to admit Services: Service CIDRs, allowed networks and Lease owners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::{self, LeaseName, stranger};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::networks::{self, Namespaces, ServiceNetworks};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use super::leases::LeaseOwners;

/// Delay after a failed API request.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Polling interval for Leases, whose ownership rarely changes.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The cluster state that Service admission depends on.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::source::kubernetes) struct ClusterState {
    /// The cluster's Service CIDRs and cluster IPs.
    pub(in crate::source::kubernetes) service_networks: ServiceNetworks,
    /// Namespaces with an allowed-networks annotation.
    pub(super) namespaces: Namespaces,
    /// Control-plane VIPs, with the Leases that record them.
    pub(in crate::source::kubernetes) control_planes: BTreeMap<IpAddr, LeaseName>,
    /// The owners of the Leases that Services name.
    pub(super) lease_owners: LeaseOwners,
    /// Whether every initial list has completed or been denied by RBAC.
    pub(in crate::source::kubernetes) is_synced: bool,
}

/// Tracks the cluster state until all receivers are dropped. `namespace` holds the agents' Leases.
pub(super) fn follow(
    server: &Access,
    namespace: String,
    nodes: Option<watch::Receiver<Option<Nodes>>>,
    mut named: watch::Receiver<BTreeSet<LeaseName>>,
) -> watch::Receiver<ClusterState> {
    let (sender, receiver) = watch::channel(ClusterState::default());
    let mut service_networks = networks::follow_service_networks(server.clone());
    let mut namespaces = networks::follow_namespaces(server.clone());
    let server = server.clone();
    tokio::spawn(async move {
        let (mut planes, mut planes_due, mut pause) = (None, Instant::now(), RETRY_DELAY);
        let (mut lease_owners, mut makers_due) = (LeaseOwners::new(), None);
        loop {
            let now = Instant::now();
            if planes_due <= now {
                let found = lease::control_planes(&server, &namespace).await;
                pause = if found.is_ok() { POLL_INTERVAL } else { (pause * 2).min(POLL_INTERVAL) };
                planes_due = Instant::now() + pause;
                match found {
                    Ok(found) => planes = Some(found),
                    Err(error) => debug!(%namespace, %error, "failed to list Leases"),
                }
            }
            let leases = named.borrow_and_update().clone();
            lease_owners.retain(|lease, _| leases.contains(lease));
            let is_known = leases.iter().all(|lease| lease_owners.contains_key(lease));
            if !is_known || makers_due.is_some_and(|due| due <= now) {
                (lease_owners, makers_due) =
                    look_up_owners(&server, leases, &lease_owners, nodes.as_ref()).await;
            }
            sender.send_if_modified(|facts| {
                let (networks, allowed) =
                    (service_networks.borrow_and_update(), namespaces.borrow_and_update());
                let is_synced = networks.is_some() && allowed.is_some() && planes.is_some();
                let new = ClusterState {
                    service_networks: networks.clone().unwrap_or_default(),
                    namespaces: allowed.clone().unwrap_or_default(),
                    control_planes: planes.clone().unwrap_or_default(),
                    lease_owners: lease_owners.clone(),
                    is_synced,
                };
                let changed = *facts != new;
                *facts = new;
                changed
            });
            let due = makers_due.map_or(planes_due, |due| due.min(planes_due));
            tokio::select! {
                () = sender.closed() => return,
                Ok(()) = service_networks.changed() => {}
                Ok(()) = namespaces.changed() => {}
                Ok(()) = named.changed() => {}
                () = sleep_until(due) => {}
            }
        }
    });
    receiver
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

//! What the cluster says of all that Services may ask for.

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

use super::leases::Makers;

/// After a question to the API server that has failed.
const AGAIN: Duration = Duration::from_secs(1);

/// Between two looks at what seldom changes.
const LATER: Duration = Duration::from_secs(30);

/// All of it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::source::kubernetes) struct Facts {
    /// The networks of Services' own addresses.
    pub(in crate::source::kubernetes) service_networks: ServiceNetworks,
    /// Namespaces whose Services may have addresses of certain networks only.
    pub(super) namespaces: Namespaces,
    /// Virtual IPs of control planes, and the Leases that say so.
    pub(in crate::source::kubernetes) control_planes: BTreeMap<IpAddr, LeaseName>,
    /// Whose the Leases are that Services name.
    pub(super) makers: Makers,
    /// What there is to be known is known, or is not for this agent to know.
    pub(in crate::source::kubernetes) are_whole: bool,
}

/// Follows it until nobody listens. `namespace` is where agents' Leases are.
pub(super) fn follow(
    server: &Access,
    namespace: String,
    nodes: Option<watch::Receiver<Option<Nodes>>>,
    mut named: watch::Receiver<BTreeSet<LeaseName>>,
) -> watch::Receiver<Facts> {
    let (sender, receiver) = watch::channel(Facts::default());
    let mut service_networks = networks::follow_service_networks(server.clone());
    let mut namespaces = networks::follow_namespaces(server.clone());
    let server = server.clone();
    tokio::spawn(async move {
        let (mut planes, mut planes_due, mut pause) = (None, Instant::now(), AGAIN);
        let (mut makers, mut makers_due) = (Makers::new(), None);
        loop {
            let now = Instant::now();
            if planes_due <= now {
                let found = lease::control_planes(&server, &namespace).await;
                pause = if found.is_ok() { LATER } else { (pause * 2).min(LATER) };
                planes_due = Instant::now() + pause;
                match found {
                    Ok(found) => planes = Some(found),
                    Err(error) => debug!("Leases in {namespace} are not known: {error}"),
                }
            }
            let leases = named.borrow_and_update().clone();
            makers.retain(|lease, _| leases.contains(lease));
            let is_known = leases.iter().all(|lease| makers.contains_key(lease));
            if !is_known || makers_due.is_some_and(|due| due <= now) {
                (makers, makers_due) = ask(&server, leases, &makers, nodes.as_ref()).await;
            }
            sender.send_if_modified(|facts| {
                let (networks, allowed) =
                    (service_networks.borrow_and_update(), namespaces.borrow_and_update());
                let are_whole = networks.is_some() && allowed.is_some() && planes.is_some();
                let new = Facts {
                    service_networks: networks.clone().unwrap_or_default(),
                    namespaces: allowed.clone().unwrap_or_default(),
                    control_planes: planes.clone().unwrap_or_default(),
                    makers: makers.clone(),
                    are_whole,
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

/// Finds out whose these Leases are, and when to ask again.
async fn ask(
    server: &Access,
    leases: BTreeSet<LeaseName>,
    known: &Makers,
    nodes: Option<&watch::Receiver<Option<Nodes>>>,
) -> (Makers, Option<Instant>) {
    let (mut now, mut pause) = (Makers::new(), None);
    for lease in leases {
        // What is ours stays ours: this program has it from now on.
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
                pause = pause.or(whose.as_ref().map(|_| LATER));
                now.insert(lease, whose);
            }
            Err(error) => {
                debug!("whose Lease {lease} is, is not known: {error}");
                pause = Some(AGAIN);
                now.extend(known.get(&lease).map(|it| (lease.clone(), it.clone())));
            }
        }
    }
    (now, pause.map(|pause| Instant::now() + pause))
}

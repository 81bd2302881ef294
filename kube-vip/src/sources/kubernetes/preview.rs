//! What an agent would conclude, for commands that run before it is installed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::policy::Policy;
use kube_vip_kubernetes::services::{Name, Services, Slices};
use tokio::time::timeout;

use super::claims::{AdmissionInputs, Claims, OUTSIDE_POOL, WITHOUT_CONSENT, server_address};
use super::control_plane::{self, Host};
use super::link_addresses::LinkAddresses;
use super::pools::Pools;
use super::uplink;
use crate::config::{Config, ServiceCondition, is_network};
use crate::settings::Manager;
use crate::sources::dns::Names;
use crate::sources::links::Links;
use crate::sources::routes::next_hops::NextHops;

const LIST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Admitted {
    pub(crate) refusals: BTreeMap<Name, String>,
    /// The Services that keep an address which they would not get again.
    pub(crate) warnings: Vec<(Name, ServiceCondition)>,
    /// The addresses of nodes and control planes.
    pub(crate) reserved: BTreeSet<IpAddr>,
}

/// Predicts which `services` an agent would refuse and why, and which addresses are reserved for nodes and control
/// planes. This is for commands that run outside the cluster, so checks that need a node's interfaces are left out.
pub(crate) async fn preview_admission(
    server: &Access,
    manager: &Manager,
    nodes: &Nodes,
    services: &Services,
    policy: &Policy,
) -> Admitted {
    let mut prediction = Admitted::default();
    let Some(rules) = &manager.services else { return prediction };

    let node_watch = None;
    let claims = Claims::start(server, manager, node_watch);
    let mut cluster = claims.cluster_state();
    let _ = timeout(LIST_TIMEOUT, cluster.wait_for(|state| state.is_synced)).await;

    prediction.reserved.extend(cluster.borrow().control_planes.keys());
    prediction.reserved.extend(server.server().as_deref().and_then(server_address));
    prediction.reserved.extend(nodes.values().flat_map(|node| &node.addresses));

    // This command does not run on a node. So it has no interfaces, and no `NetworkUnavailable` condition
    // (`lacks_network`).
    let links = &Links::new();
    let namespace = &rules.lease.fallback_namespace;
    let inputs = AdmissionInputs {
        rules,
        nodes,
        node_link_addresses: &LinkAddresses::new(),
        links,
        next_hops: NextHops::default(),
        interface: manager.interface.as_deref().unwrap_or_default(),
        control_plane: &[],
        api_server_url: server.server(),
        dns_names: &Names::new(),
        wireguard: None,
        pools: Some(Pools { policy, manager, rules, links, namespace, lacks_network: false }),
    };

    // Endpoints play no part in a refusal. Without `only_addresses`, the check covers all Services.
    let no_slices = Slices::default();
    let only_addresses = None;
    let result = claims.admit(services, &no_slices, &inputs, only_addresses);
    for (name, mut conditions) in result.conditions {
        conditions.retain(|condition| [OUTSIDE_POOL, WITHOUT_CONSENT].contains(&condition.reason));
        prediction
            .warnings
            .extend(conditions.into_iter().map(|condition| (name.clone(), condition)));
    }
    for service in result.refused {
        // Skip the conditions that only say that the Service is still pending.
        let conditions = service.troubles;
        if let Some(refusal) = conditions.into_iter().find(|condition| !condition.waits) {
            prediction.refusals.insert(service.name, refusal.text);
        }
    }
    prediction
}

/// Builds the configuration that the agent would start with on a host with these `links`, before it has contacted the
/// API server. It has the control plane's VIPs, but no Nodes or Services.
pub(crate) async fn preview(manager: &Manager, links: &Links) -> anyhow::Result<Config> {
    let uplinks = uplink::find(manager, links).await?;
    let vips = manager.control_plane.as_ref().map_or(&[][..], |plane| &plane.vips);

    // The host's own addresses are those of its main uplink, except VIPs and /32, /128, loopback and link-local ones.
    let mut addresses = Vec::new();
    if let Some(uplink) = links.get(&uplinks.main) {
        for address in &uplink.addresses {
            if is_network(address) && !vips.contains(&address.addr()) {
                addresses.push(address.addr());
            }
        }
    }

    let host = Host { interface: uplinks.main, addresses, device: uplinks.address_device };
    Ok(control_plane::config(manager, vips, &host, &Nodes::default())?)
}

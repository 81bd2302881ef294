//! Starts the address pool allocator and its leader election.

use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::policy::PolicyWatch;
use kube_vip_kubernetes::pools::{Allocator, Settings};
use tokio::sync::watch;

use super::candidacy;
use crate::linux::boot_time;
use crate::settings::Manager;
use crate::sources::kubernetes::Reserved;

/// The Lease that Go kube-vip's cloud provider holds while it allocates addresses.
const LEASE: [&str; 2] = ["kube-system", "kube-vip-cloud-controller"];

/// Starts the allocator; `None` if pools are disabled.
pub(super) async fn allocator(
    manager: &Manager,
    server: &Access,
    nodes: Option<watch::Receiver<Option<Nodes>>>,
    reserved: Reserved,
    policy: PolicyWatch,
) -> anyhow::Result<Option<Allocator>> {
    let Some(services) = &manager.services else { return Ok(None) };
    let Some(nodes) = nodes else { return Ok(None) };
    let Some(config_map) = services.pools.clone() else { return Ok(None) };

    let mut election = candidacy::settings(manager, &services.lease, server.clone())?;
    let [namespace, name] = LEASE.map(str::to_owned);
    election.lease = LeaseName { namespace, name };
    // There may be two instances on a node.
    election.name = format!("{}_{}", manager.node, manager.instance);
    // The allocator sends no write that could arrive after its leadership term.
    election.fenced = true;

    let client = candidacy::client(server, &election).await?;
    let class = services.class.clone();
    let settings = Settings {
        election,
        node: manager.node.clone(),
        config_map,
        nodes: nodes.clone(),
        reserved: Box::new(move || reserved.addresses(&nodes).into_iter().collect()),
        serves: Box::new(move |name| class.serves(name)),
        clock: || Duration::from_nanos(boot_time()),
    };
    Ok(Some(Allocator::with_policy(client, settings, policy)))
}

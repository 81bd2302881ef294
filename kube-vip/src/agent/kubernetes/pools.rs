//! Starts the address pool allocator and its leader election.

use std::time::Duration;

use kube_vip_kubernetes::Installation;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::{Allocator, CLOUD_PROVIDER_LEASE, Scope, Settings};
use kube_vip_kubernetes::services::Services;
use tokio::sync::watch;

use super::candidacy;
use crate::linux::boot_time;
use crate::settings::Manager;
use crate::sources::kubernetes::balancers::TakenLeases;
use crate::sources::kubernetes::{PoolWatches, Reserved};

pub(super) struct Inputs {
    pub(super) nodes: Option<watch::Receiver<Option<Nodes>>>,
    pub(super) services: Option<watch::Receiver<Option<Services>>>,
    pub(super) reserved: Reserved,
    pub(super) watches: PoolWatches,
}

/// Starts the allocator; `None` if pools are disabled.
pub(super) async fn allocator(
    manager: &Manager,
    server: &Access,
    inputs: Inputs,
) -> anyhow::Result<Option<Allocator>> {
    let Inputs { nodes: Some(nodes), services: Some(judged), reserved, watches } = inputs else {
        return Ok(None);
    };
    let Some(services) = &manager.services else { return Ok(None) };
    let Some(config_map) = services.pools.clone() else { return Ok(None) };

    let mut election = candidacy::settings(manager, &services.lease, server.clone())?;
    election.lease =
        LeaseName { namespace: "kube-system".to_owned(), name: CLOUD_PROVIDER_LEASE.to_owned() };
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

    let lease = follow_lease(server.installation().clone(), judged.clone(), watches.taken_leases);
    let scope = Scope { services: judged, namespace: services.namespace.clone(), lease };
    Ok(Some(Allocator::within(client, settings, watches.policy, Some(scope))))
}

/// Watches the name of the allocator's Lease, which is `None` until `judged` has its first list of Services.
fn follow_lease(
    installation: Installation,
    mut judged: watch::Receiver<Option<Services>>,
    mut taken: watch::Receiver<TakenLeases>,
) -> watch::Receiver<Option<String>> {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        let _ = judged.wait_for(Option::is_some).await;
        drop(judged);

        taken.mark_changed();
        while taken.changed().await.is_ok() {
            let needs_own_lease = installation.name().is_some() || taken.borrow().allocator;
            let lease = if needs_own_lease {
                installation.allocator_lease()
            } else {
                CLOUD_PROVIDER_LEASE.to_owned()
            };
            sender.send_if_modified(|current| {
                let previous = current.replace(lease);
                previous != *current
            });
        }
    });
    receiver
}

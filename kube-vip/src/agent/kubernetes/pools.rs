//! Starts the address pool allocator and its leader election.

use std::time::Duration;

use kube_vip_kubernetes::Installation;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::{self, LeaseName};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::{Allocator, CLOUD_PROVIDER_LEASE, Scope, Settings};
use kube_vip_kubernetes::services::Services;
use tokio::sync::watch;

use super::candidacy;
use crate::agent::sources::send_if_changed;
use crate::linux::boot_time;
use crate::settings::{Lease, Manager};
use crate::sources::kubernetes::balancers::TakenLeases;
use crate::sources::kubernetes::{PoolWatches, Reserved};

pub(super) struct Inputs {
    pub(super) nodes: Option<watch::Receiver<Option<Nodes>>>,
    pub(super) services: Option<watch::Receiver<Option<Services>>>,
    pub(super) reserved: Reserved,
    pub(super) watches: PoolWatches,
}

/// Starts the allocator, which gives Services their addresses from the pools. It is active only on the node that holds
/// the allocator's Lease. Returns `None` if pools are disabled.
pub(super) async fn start_allocator(
    manager: &Manager,
    server: &Access,
    inputs: Inputs,
) -> anyhow::Result<Option<Allocator>> {
    let Inputs { nodes: Some(nodes), services: Some(watched_services), reserved, watches } = inputs
    else {
        return Ok(None);
    };
    let Some(service_settings) = &manager.services else { return Ok(None) };
    let Some(config_map) = service_settings.pools.clone() else { return Ok(None) };

    let election = election_settings(manager, &service_settings.lease, server)?;
    let client = candidacy::client(server, &election).await?;

    let class = service_settings.class.clone();
    let settings = Settings {
        election,
        node: manager.node.clone(),
        config_map,
        nodes: nodes.clone(),
        // The addresses of nodes and control planes, which no Service may get.
        reserved: Box::new(move || reserved.addresses(&nodes).into_iter().collect()),
        serves: Box::new(move |name| class.serves(name)),
        clock: || Duration::from_nanos(boot_time()),
    };

    // Another load balancer's allocator may need the Lease of `election`. This watch names the one to use instead.
    let lease = watch_lease_name(
        server.installation().clone(),
        watched_services.clone(),
        watches.taken_leases,
    );
    // Spawn the allocator's task, for the Services in this scope.
    let scope =
        Scope { services: watched_services, namespace: service_settings.namespace.clone(), lease };
    Ok(Some(Allocator::within(client, settings, watches.policy, Some(scope))))
}

/// The settings with which the nodes elect the one that allocates addresses. The timing is that of `services_lease`.
fn election_settings(
    manager: &Manager,
    services_lease: &Lease,
    server: &Access,
) -> anyhow::Result<lease::Settings> {
    let mut election = candidacy::settings(manager, services_lease, server.clone())?;
    election.lease =
        LeaseName { namespace: "kube-system".to_owned(), name: CLOUD_PROVIDER_LEASE.to_owned() };

    // The node's name alone is not unique, because a node may run two instances of kube-vip.
    election.name = format!("{}_{}", manager.node, manager.instance);

    // `fenced` promises that the leader does nothing after its term, and so lets it use the whole term instead of
    // stepping down early. The allocator keeps that promise itself: it sends no write that could arrive too late.
    election.fenced = true;
    Ok(election)
}

/// Returns a channel with the name of the Lease that the allocator must campaign for. It holds `None` until the
/// Services have been listed.
fn watch_lease_name(
    installation: Installation,
    mut watched_services: watch::Receiver<Option<Services>>,
    mut leases_of_other_balancers: watch::Receiver<TakenLeases>,
) -> watch::Receiver<Option<String>> {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        let _ = watched_services.wait_for(Option::is_some).await;
        drop(watched_services);

        // Marking the channel as changed makes the loop run once right away.
        leases_of_other_balancers.mark_changed();
        while leases_of_other_balancers.changed().await.is_ok() {
            // The cloud provider's Lease is the default. An installation uses a Lease of its own if it has a name, or
            // if another load balancer's allocator needs the default one.
            let needs_own_lease =
                installation.name().is_some() || leases_of_other_balancers.borrow().allocator;
            let lease = if needs_own_lease {
                installation.allocator_lease()
            } else {
                CLOUD_PROVIDER_LEASE.to_owned()
            };
            send_if_changed(&sender, Some(lease));
        }
    });
    receiver
}

//! Builds the Lease or etcd election parameters from the settings.

use anyhow::{anyhow, ensure};
use kube_vip_kubernetes::client::{Access, ConnectError};
use kube_vip_kubernetes::lease::{self, Settings, Shards, Timing};
use kube_vip_kubernetes::{Client, etcd};

use super::raft;
use crate::election::kubernetes::{Candidacy, ElectionStore};
use crate::settings::{ElectionBackend, Lease, Manager};
use crate::sources::kubernetes::lease_name;

/// Builds the parameters with which this node campaigns for the main Lease, or in etcd. Returns `None` with Raft or
/// VRRP, or if neither the control plane nor Services are enabled.
pub(super) async fn candidacy(
    manager: &Manager,
    server: &Access,
) -> anyhow::Result<Option<Candidacy>> {
    let Some(store) = election_store(manager, server).await? else { return Ok(None) };

    // Agents need the same hash seed to compute the same tables, so it comes from the name of an election that they
    // share. For all agents that serve Services, that is the Services' Lease.
    let seed = match (&store, &manager.services) {
        (ElectionStore::Lease { .. }, Some(services)) => lease_name(&services.lease)?.to_string(),
        (ElectionStore::Lease { settings, .. }, None) => settings.lease.to_string(),
        (ElectionStore::Etcd { settings, .. }, _) => settings.election.clone(),
    };

    // Campaign even without VIPs if the main Lease serves the control plane or is shared by the Services. With
    // `elect_each`, each Service has a Lease of its own instead.
    let has_shared_lease = manager.services.as_ref().is_some_and(|services| !services.elect_each);
    let campaigns_without_vips = manager.control_plane.is_some() || has_shared_lease;
    Ok(Some(Candidacy {
        by: store,
        always: campaigns_without_vips,
        seed,
        services: None,
        registry: None,
    }))
}

/// Connects to the store that holds the main election: a Kubernetes Lease or etcd.
///
/// Returns `None` if there is nothing to elect, or if VRRP or Raft is used. For Raft, it first fetches the shared
/// secret.
async fn election_store(
    manager: &Manager,
    server: &Access,
) -> anyhow::Result<Option<ElectionStore>> {
    let lease = match (&manager.control_plane, &manager.services) {
        (Some(plane), _) => &plane.lease,
        (None, Some(services)) => &services.lease,
        (None, None) => return Ok(None),
    };

    let backend = manager.control_plane.as_ref().map(|plane| &plane.agreement);
    match backend {
        Some(ElectionBackend::Raft(raft)) => {
            raft::fetch_secret(server, &lease.fallback_namespace, raft).await?;
            Ok(None)
        }
        Some(ElectionBackend::Vrrp(_)) => Ok(None),
        Some(ElectionBackend::Etcd(endpoints)) => {
            // etcd reuses the Lease's name and timing.
            let Settings { lease: lease_name, name, timing, .. } =
                settings(manager, lease, server.clone())?;
            let election = format!("{}-{}", lease_name.namespace, lease_name.name);
            let settings = etcd::Settings { election, name, timing };

            let clients = endpoints.clients(timing.request()).await?;
            Ok(Some(ElectionStore::Etcd { clients, settings }))
        }
        _ => {
            let settings = Box::new(settings(manager, lease, server.clone())?);
            let client = client(server, &settings).await?;
            Ok(Some(ElectionStore::Lease { client, settings }))
        }
    }
}

/// Creates the API client for a Lease election. If there are no credentials yet, returns a placeholder client that
/// fails every request.
pub(super) async fn client(server: &Access, settings: &Settings) -> anyhow::Result<Client> {
    // Load the kubeconfig or the service account. This sends no API request.
    let kubeconfig_result = server.look().await;
    let config = match kubeconfig_result {
        Ok(config) => config,
        // There is neither a kubeconfig nor a service account. kubeadm may write the kubeconfig later, and the election
        // looks for it again.
        Err(no_credentials @ ConnectError::NoWay(_)) => {
            let failing_client = server.nobody(&no_credentials);
            return Ok(failing_client);
        }
        Err(error) => return Err(error.into()),
    };

    // kube's errors repeat their cause in their own text.
    lease::client(server, config, &settings.timing).map_err(|error| {
        let text = error.to_string();
        anyhow!("failed to create the API client: {}", text.trim_start_matches("ServiceError: "))
    })
}

/// The Leases among which the Services' addresses are spread. Returns `None` if Services are disabled or share the
/// control plane's Lease, and fails if they share it but `svc_leases` asks for several.
pub(super) fn services_leases(manager: &Manager) -> anyhow::Result<Option<Shards>> {
    let Some(services) = &manager.services else { return Ok(None) };
    let leases = Shards { first: lease_name(&services.lease)?, number: services.leases };

    if let Some(plane) = &manager.control_plane
        && lease_name(&plane.lease)? == leases.first
    {
        let name = &leases.first;
        ensure!(
            leases.number == 1,
            "svc_leases: {name} (svc_leasename) is the control plane's Lease too; give Services another"
        );
        return Ok(None);
    }
    Ok(Some(leases))
}

/// Builds the settings for campaigning for `lease` under this node's name. Fails if the Lease's name or timing is
/// invalid.
pub(super) fn settings(
    manager: &Manager,
    lease: &Lease,
    server: Access,
) -> anyhow::Result<Settings> {
    let Lease { duration, renew_deadline, retry_period, .. } = *lease;
    let timing = Timing { lease: duration, renew: renew_deadline, retry: retry_period };

    Ok(Settings {
        server,
        lease: lease_name(lease)?,
        name: manager.node.clone(),
        annotations: lease.annotations.clone(),
        timing: timing.checked()?,
        // Whether the kernel enforces the deadline. This is set once the data plane is known.
        fenced: false,
        // No watch is shared with other Leases.
        many: None,
        // The Lease is not one of several shards.
        number: None,
        // It belongs to no single Service.
        service: None,
    })
}

//! Starts the components that use the Kubernetes API.

use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::annotation::{PEER, SERVICES_PEER};
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::Allocator;
use kube_vip_kubernetes::services::Services;
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::candidacy::{candidacy, services_leases};
use super::pools;
use crate::agent::sources::Sources;
use crate::agent::start::Setup;
use crate::config::Config;
use crate::drivers::peers::Discovery;
use crate::election::kubernetes::group::{AgentGroup, GroupTasks, Membership};
use crate::election::kubernetes::{Candidacy, ElectionStore, RegistrySettings, ServiceElection};
use crate::features::{ClusterAccess, PoolInputs};
use crate::settings::{Manager, ManagerOptions};
use crate::sources::health::api_server;
use crate::sources::kubernetes::{self, PoolWatches, Publisher, Watches};
use crate::status::api::Reporter;

/// Time allowed for the last API writes at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The agent's Kubernetes components.
pub(crate) struct Cluster {
    pub(crate) manager: Manager,
    pub(crate) options: ManagerOptions,
    /// `NAMESPACE/NAME` of the main Lease, with Lease election.
    pub(crate) lease: Option<String>,
    pub(crate) reporter: Reporter,
    pub(crate) server: Access,
    publisher: Publisher,
    /// The agents that share Leases with this one, once the election has started.
    pub(crate) group: Option<AgentGroup>,
    nodes: Option<watch::Receiver<Option<Nodes>>>,
    services: Option<watch::Receiver<Option<Services>>>,
    pub(crate) allocator: Option<Allocator>,
    pools: Option<PoolInputs>,
}

/// Connects the agent to its Kubernetes cluster, and returns what it needs to start.
///
/// This prepares the Lease election, starts the API watches from which the configuration is derived, and starts the
/// tasks that write to the API: the address allocator and the status reporter. `manager` has the settings of `kube-vip
/// manager`, `options` has further ones, and `server` gives access to the API server.
///
/// # Errors
/// The API client configuration is invalid, or the settings do not fit this host.
pub(crate) async fn join(
    manager: Manager,
    options: ManagerOptions,
    server: Access,
) -> anyhow::Result<Setup> {
    api_server::use_credentials(&server);
    // These are the parameters with which this node campaigns for a Lease or in etcd, if it does.
    let mut candidacy = candidacy(&manager, &server).await?;
    warn_of_unused_health_check(&manager);

    let service_leases = services_leases(&manager)?;

    // Start the watches. Through `publisher`, the optional features pass what they learn to the configuration source.
    let publisher = Publisher::default();
    let (source, watches, pool_watches) = kubernetes::follow_with_features(
        manager.clone(),
        &options,
        &server,
        service_leases.as_ref(),
        &publisher,
    )
    .await?;

    let mut main_lease_name = None;
    if let Some(candidacy) = &mut candidacy {
        add_service_elections(candidacy, &manager, &options, service_leases, &watches)?;
        main_lease_name = annotate_main_lease(candidacy, &manager, &source.config);
    }

    // With a Lease or VRRP, agents find each other through their Nodes. A Raft quorum knows its members.
    let discovers_peers = main_lease_name.is_some() || source.config.election.vrrp().is_some();
    let discovery = if discovers_peers { discovery(&manager, &server, &watches) } else { None };
    let pools_for_features = pool_inputs(&watches, &pool_watches);

    // After a restart, the watches may begin with state restored from disk. Tasks that write to the API get only what
    // the API server has confirmed. `Cluster::nodes` must also work during an API outage, so it is not restricted.
    let confirmed_nodes = watches.nodes.clone().map(|nodes| server.saved().confirmed(nodes));
    let confirmed_services = watches.services.map(|services| server.saved().confirmed(services));
    let allocator_inputs = pools::Inputs {
        nodes: confirmed_nodes,
        services: confirmed_services.clone(),
        // The addresses of nodes and control planes, which no Service may get.
        reserved: watches.reserved,
        watches: pool_watches,
    };
    let allocator = pools::start_allocator(&manager, &server, allocator_inputs).await?;
    let reporter = Reporter::start(&manager, &server, confirmed_services.clone());

    let keep_on_exit = manager.keeps_data_plane;
    let cluster = Cluster {
        manager,
        options,
        lease: main_lease_name,
        reporter,
        server: server.clone(),
        publisher,
        group: None,
        nodes: watches.nodes,
        services: confirmed_services,
        allocator,
        pools: pools_for_features,
    };
    Ok(Setup {
        source,
        keep_on_exit,
        candidacy,
        discovery,
        cluster: Some(cluster),
        api: Some(server),
    })
}

/// The watches of the address pools and of the Services, for the optional features. `None` if Services are disabled.
fn pool_inputs(watches: &Watches, pool_watches: &PoolWatches) -> Option<PoolInputs> {
    let services = watches.services.clone()?;
    Some(PoolInputs { policy: pool_watches.policy.policy.clone(), services })
}

/// Adds the control plane's VIPs to the main Lease and returns its `NAMESPACE/NAME`; `None` without Lease election.
fn annotate_main_lease(
    candidacy: &mut Candidacy,
    manager: &Manager,
    config: &Config,
) -> Option<String> {
    let store = &mut candidacy.by;
    let ElectionStore::Lease { settings, .. } = store else { return None };

    settings.annotations.extend(control_plane_annotation(manager, config));
    Some(settings.lease.to_string())
}

/// Warns if the control plane's health check is configured, but has no effect because the API servers are balanced and
/// the VIP has an elected owner.
fn warn_of_unused_health_check(manager: &Manager) {
    let Some(plane) = &manager.control_plane else { return };

    let uses_leader_election = plane.elected;
    if plane.health.is_some() && plane.balancer.is_some() && uses_leader_election {
        warn!(
            "control_plane_health_check_address: has no effect with lb_enable, which already \
             excludes unresponsive API servers"
        );
    }
}

/// Adds the Service Leases and the address registry to `candidacy`, if this agent serves Services.
fn add_service_elections(
    candidacy: &mut Candidacy,
    manager: &Manager,
    options: &ManagerOptions,
    leases: Option<lease::Shards>,
    watches: &Watches,
) -> anyhow::Result<()> {
    if let Some(leases) = leases
        && let Some(nodes) = watches.nodes.clone()
    {
        candidacy.services = Some(ServiceElection { leases, node: manager.node.clone(), nodes });
    }

    if let Some(settings) = &manager.services
        && let Some(services) = watches.services.clone()
    {
        let mut registry = RegistrySettings::new(settings, services)?;
        registry.takeover = options.takeover;
        candidacy.registry = Some(registry);
    }
    Ok(())
}

/// The key and value of the Lease annotation that lists the control plane's VIPs, including those resolved from DNS
/// names. `None` if this agent has no control plane.
fn control_plane_annotation(manager: &Manager, config: &Config) -> Option<(String, String)> {
    let mut vips = manager.control_plane.as_ref()?.vips.clone();
    for (address, vip) in config.vips.iter() {
        let is_from_dns_name = vip.named;
        if is_from_dns_name {
            vips.push(*address);
        }
    }
    Some(lease::control_plane_annotation(&vips))
}

/// The settings with which agents find each other through annotations on their Nodes. `None` if Nodes are not watched.
fn discovery(manager: &Manager, server: &Access, watches: &Watches) -> Option<Discovery> {
    // A Service agent may share its Node with a control-plane agent, so each kind has its own annotation.
    let annotation_key = if manager.services.is_some() { SERVICES_PEER } else { PEER };
    // Only Services can be spread over several Leases (`svc_leases`).
    let lease_count = manager.services.as_ref().map_or(1, |services| services.leases);

    Some(Discovery {
        nodes: watches.nodes.clone()?,
        server: server.clone(),
        node: manager.node.clone(),
        key: annotation_key,
        port: manager.peer_port,
        networks: watches.own_networks.clone(),
        vips: manager.control_plane.as_ref().map(|plane| plane.vips.clone()).unwrap_or_default(),
        leases: lease_count,
    })
}

impl Cluster {
    pub(in crate::agent) fn access(&self) -> ClusterAccess<'_> {
        ClusterAccess {
            manager: &self.manager,
            server: &self.server,
            publisher: &self.publisher,
            pools: self.pools.as_ref(),
        }
    }

    /// The Services that the API server has confirmed; `None` before that, or if this agent serves none.
    pub(in crate::agent) fn services(&self) -> Option<Services> {
        self.services.as_ref()?.borrow().clone()
    }

    /// Starts exchanging messages with the other agents, so that VIPs keep an owner while the API server is down.
    /// Returns `None` with `vip_strictlease`, under which a host owns a VIP only while it renews the Lease.
    ///
    /// If another agent answers for VIPs that this host owns, they are sent to `contested_vips`.
    pub(in crate::agent) fn start_group(
        &mut self,
        config: &Config,
        main_lease: &lease::Settings,
        sources: &mut Sources,
        contested_vips: mpsc::Sender<Vec<IpAddr>>,
    ) -> anyhow::Result<Option<GroupTasks>> {
        if self.manager.strict_lease {
            return Ok(None);
        }

        let membership = Membership {
            port: self.manager.peer_port,
            has_services: self.manager.services.is_some(),
            nodes: self.nodes.clone(),
        };
        let connections = sources.open_group_channels(membership.port, contested_vips);
        let tasks = GroupTasks::start(config, main_lease, membership, connections)?;

        self.group = Some(tasks.handle.clone());
        Ok(Some(tasks))
    }

    /// At shutdown, sends the last reports to the API server, and stops the address allocator so that another node can
    /// take it over.
    pub(crate) async fn leave(self) {
        let allocator = async {
            if let Some(allocator) = self.allocator {
                allocator.stop(SHUTDOWN_TIMEOUT).await;
            }
        };
        tokio::join!(allocator, self.reporter.stop(SHUTDOWN_TIMEOUT));
    }
}

//! Starts the components that use the Kubernetes API.

use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::annotation::{PEER, SERVICES_PEER};
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::pools::Allocator;
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::candidacy::{candidacy, services_leases};
use super::{api, pools, saved};
use crate::agent::sources::Sources;
use crate::agent::start::Setup;
use crate::config::Config;
use crate::drivers::peers::Discovery;
use crate::election::kubernetes::group::{AgentGroup, GroupTasks, Membership};
use crate::election::kubernetes::{Candidacy, ElectionStore, RegistrySettings, ServiceElection};
use crate::features::{ClusterAccess, PoolInputs};
use crate::settings::{Manager, ManagerOptions};
use crate::sources::health::api_server;
use crate::sources::kubernetes::{self, Publisher};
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
    pub(crate) allocator: Option<Allocator>,
    pools: Option<PoolInputs>,
}

/// Starts the watches and the writers.
///
/// # Errors
/// The API client configuration is invalid, or the settings do not fit this host.
pub(crate) async fn join(manager: Manager, options: ManagerOptions) -> anyhow::Result<Setup> {
    let server = saved::enable(api::access(&manager), &manager).await;
    api_server::use_credentials(&server);
    let mut candidacy = candidacy(&manager, &server).await?;
    let plane = manager.control_plane.as_ref();
    if plane
        .is_some_and(|plane| plane.health.is_some() && plane.balancer.is_some() && plane.elected)
    {
        warn!(
            "control_plane_health_check_address: has no effect with lb_enable, which already \
             excludes unresponsive API servers"
        );
    }
    let leases = services_leases(&manager)?;
    let publisher = Publisher::default();
    let (source, watches, policy) =
        kubernetes::follow_with_features(manager.clone(), &server, leases.as_ref(), &publisher)
            .await?;
    if let (Some(candidacy), Some(nodes)) = (&mut candidacy, watches.nodes.clone()) {
        let node = manager.node.clone();
        candidacy.services = leases.map(|leases| ServiceElection { leases, node, nodes });
    }
    if let (Some(candidacy), Some(rules), Some(services)) =
        (&mut candidacy, &manager.services, &watches.services)
    {
        candidacy.registry = Some(RegistrySettings::new(rules, services.clone())?);
    }
    let mut lease = None;
    if let Some(Candidacy { by: ElectionStore::Lease { settings, .. }, .. }) = &mut candidacy {
        lease = Some(settings.lease.to_string());
        if let Some(plane) = plane {
            let named = source.config.vips.iter().filter(|(_, vip)| vip.named).map(|(it, _)| it);
            let vips: Vec<IpAddr> = plane.vips.iter().chain(named).copied().collect();
            settings.annotations.extend([lease::control_plane_annotation(&vips)]);
        }
    }
    let all_nodes = watches.nodes.clone();
    let discovers = lease.is_some() || source.config.election.vrrp().is_some();
    let discovery = watches.nodes.clone().filter(|_| discovers).map(|nodes| Discovery {
        server: server.clone(),
        node: manager.node.clone(),
        key: if manager.services.is_some() { SERVICES_PEER } else { PEER },
        port: manager.peer_port,
        addresses: watches.link_address_updates,
        vips: plane.map(|plane| plane.vips.clone()).unwrap_or_default(),
        nodes,
        leases: manager.services.as_ref().map_or(1, |services| services.leases),
    });
    let nodes = watches.nodes.map(|nodes| server.saved().confirmed(nodes));
    let pools = watches
        .services
        .clone()
        .map(|services| PoolInputs { policy: policy.policy.clone(), services });
    let allocator = pools::allocator(&manager, &server, nodes, watches.reserved, policy).await?;
    let services = watches.services.map(|services| server.saved().confirmed(services));
    let reporter = Reporter::start(&manager, &server, services);
    let keep_on_exit = manager.keeps_data_plane;
    let api = Some(server.clone());
    let cluster = Some(Cluster {
        manager,
        options,
        lease,
        reporter,
        server,
        publisher,
        group: None,
        nodes: all_nodes,
        allocator,
        pools,
    });
    Ok(Setup { source, keep_on_exit, candidacy, discovery, cluster, api })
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

    /// Joins the agents that share Leases with this one, unless ownership is to end with the Lease.
    pub(in crate::agent) fn start_group(
        &mut self,
        config: &Config,
        main: &lease::Settings,
        sources: &mut Sources,
        contested: mpsc::Sender<Vec<IpAddr>>,
    ) -> anyhow::Result<Option<GroupTasks>> {
        let Manager { strict_lease: false, peer_port: port, services, .. } = &self.manager else {
            return Ok(None);
        };
        let (has_services, nodes) = (services.is_some(), self.nodes.clone());
        let connections = sources.connect_group(*port, contested);
        let tasks = GroupTasks::start(
            config,
            main,
            Membership { port: *port, has_services, nodes },
            connections,
        )?;
        self.group = Some(tasks.handle.clone());
        Ok(Some(tasks))
    }

    /// Sends the last reports, and leaves the pools to another node.
    pub(crate) async fn leave(self) {
        let allocator = async {
            if let Some(allocator) = self.allocator {
                allocator.stop(SHUTDOWN_TIMEOUT).await;
            }
        };
        tokio::join!(allocator, self.reporter.stop(SHUTDOWN_TIMEOUT));
    }
}

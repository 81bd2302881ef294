//! Starts the election, and the replication of flows between its candidates.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Context as _;
use kube_vip_kubernetes::annotation::SERVICES_PEER;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::agent::kubernetes::Cluster;
use crate::agent::sources::Sources;
use crate::config::{self, Config};
use crate::drivers::dataplane::Driver;
use crate::drivers::peers::{Discovery, Identity, Peers};
use crate::election::Election;
use crate::election::fixed::Fixed;
use crate::election::kubernetes::group::GroupTasks;
use crate::election::kubernetes::{Candidacy, Candidates, ElectionStore};
use crate::election::quorum::Member;
use crate::election::vrrp::Groups;

pub(super) struct ElectionSetup<'a> {
    pub(super) config: &'a Config,
    pub(super) candidacy: Option<Candidacy>,
    pub(super) discovery: Option<Discovery>,
    pub(super) cluster: Option<&'a mut Cluster>,
    pub(super) dataplane: &'a mut Driver,
    pub(super) sources: &'a mut Sources,
    pub(super) heartbeat: watch::Receiver<Instant>,
    pub(super) contested: mpsc::Sender<Vec<IpAddr>>,
    /// The previous agent is still in the VRRP groups.
    pub(super) is_successor: bool,
}

impl ElectionSetup<'_> {
    /// Starts the election of VIP owners. Returns it with the `Peers` handle, through which flows are replicated to the
    /// other candidates, if there is one.
    pub(super) async fn start(mut self) -> anyhow::Result<(Box<dyn Election>, Option<Arc<Peers>>)> {
        // With a Kubernetes Lease, the agents also send each other direct messages. `identity` has this agent's keys.
        let agent_group = self.start_group()?;
        let identity = agent_group.as_ref().map(|group| Identity {
            claim_key: group.handle.public_key(),
            mesh_keys: group.mesh_keys.clone(),
        });
        let mut election = self.start_election(agent_group).await?;

        // Flows are replicated within the VRRP groups, which needs a shared secret, or among the members of the Raft
        // quorum, or else to the agents that are discovered through Kubernetes.
        let peers = if self.config.election.secret().is_some()
            && let Some(vrrp_groups) = election.vrrp()
        {
            let replication_maps = self.dataplane.travels();
            vrrp_groups.replicate(self.config, replication_maps).await?
        } else if let Some(raft_member) = election.member() {
            self.replicate_in_quorum(raft_member)
        } else {
            self.discover_peers(identity)
        };

        // The VIPs' owner also uses those connections to tell the other hosts which backends are unhealthy.
        if let Some(peers) = &peers {
            self.sources.owner_readiness = peers.owner_readiness();
        }
        Ok((election, peers.map(Arc::new)))
    }

    /// Starts the direct messages between agents that keep VIPs owned while the API server is down. Returns `None`
    /// unless a Kubernetes Lease elects the owner.
    fn start_group(&mut self) -> anyhow::Result<Option<GroupTasks>> {
        let Some(cluster) = &mut self.cluster else { return Ok(None) };
        let Some(Candidacy { by: ElectionStore::Lease { settings, .. }, .. }) = &self.candidacy
        else {
            return Ok(None);
        };

        cluster.start_group(self.config, settings, self.sources, self.contested.clone())
    }

    /// Starts the kind of election that the configuration asks for. With a Lease, `agent_messaging` lets the agents
    /// message each other while the API server is down.
    async fn start_election(
        &mut self,
        agent_messaging: Option<GroupTasks>,
    ) -> anyhow::Result<Box<dyn Election>> {
        let config = self.config;
        let fence = self.dataplane.fence();
        let heartbeat = self.heartbeat.clone();

        // The policy for ownership while the VIP's interface is down.
        let on_link_down =
            self.cluster.as_ref().map(|cluster| cluster.manager.unlinked).unwrap_or_default();

        Ok(match &config.election {
            // The file names a fixed owner.
            config::Election::File => Box::new(Fixed::start(config, fence, heartbeat)),
            config::Election::Quorum(quorum) => {
                Box::new(Member::start(config, quorum, fence, on_link_down, heartbeat).await?)
            }
            // In an upgrade, the previous agent still speaks VRRP, and hands its state over later.
            config::Election::Vrrp(_) if self.is_successor => {
                Box::new(Groups::prepare(config, fence, heartbeat)?)
            }
            config::Election::Vrrp(_) => Box::new(Groups::start(config, fence, heartbeat)?),
            // This host campaigns for Kubernetes Leases, or in etcd.
            config::Election::Lease { .. } => {
                let candidacy = self.take_candidacy()?;
                let links = self.sources.links.clone();
                Box::new(Candidates::in_group(
                    config,
                    candidacy,
                    fence,
                    on_link_down,
                    links,
                    heartbeat,
                    agent_messaging,
                )?)
            }
        })
    }

    /// Takes the Lease election's settings, and fills in whether this host is fenced: whether its kernel stops
    /// answering for a VIP when ownership expires, even if the agent hangs.
    fn take_candidacy(&mut self) -> anyhow::Result<Candidacy> {
        let mut candidacy =
            self.candidacy.take().context("no Lease is configured for leader election")?;

        let store = &mut candidacy.by;
        if let ElectionStore::Lease { settings, .. } = store {
            // The eBPF programs always enforce the deadline. Without them, it depends on the interface's kind of fence.
            let why_no_ebpf = &self.dataplane.unavailable;
            settings.fenced = why_no_ebpf.is_none()
                || self.dataplane.strength(&self.config.interface).keeps_deadlines();
        }
        Ok(candidacy)
    }

    /// Starts replicating flows over the quorum's own connections. Returns `None` without eBPF, which has the flow
    /// maps.
    fn replicate_in_quorum(&mut self, member: &mut Member) -> Option<Peers> {
        let quorum_messenger = member.post();
        let replication_maps = self.dataplane.travels()?;
        let peers = Peers::start(quorum_messenger, replication_maps);
        member.set_receiver(peers.receiver());
        Some(peers)
    }

    /// Starts connecting to the agents that are found through Kubernetes, and replicating flows to them. Returns `None`
    /// if there is no discovery, or no use for it.
    fn discover_peers(&mut self, identity: Option<Identity>) -> Option<Peers> {
        // Take the eBPF maps whose flows are replicated. Without eBPF there are none.
        let replication_maps = self.dataplane.travels();
        let discovery = self.discovery.take()?;

        // To place Service Leases, agents must know which of them are alive, even with nothing to replicate.
        let node_annotation = discovery.key;
        let serves_services = node_annotation == SERVICES_PEER;
        if replication_maps.is_none() && !serves_services {
            return None;
        }
        Some(Peers::discover_with_key(discovery, replication_maps, identity))
    }
}

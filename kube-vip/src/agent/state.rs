//! The agent's state.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use kube_vip_kubernetes::client::Access;
use kube_vip_quorum::node;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::Instant;

use super::admin::Admin;
use super::configuration::Configs;
use super::conflict_detection::ConflictDetector;
use super::convergence::Convergence;
use super::drivers::Drivers;
use super::handover::Handover;
use super::inheritance::Inheritance;
use super::kubernetes::Cluster;
use super::local_connections::LocalConnections;
use super::peers::PeerVerdicts;
use super::reconcile::Planner;
use super::sources::Sources;
use super::status::SavedSnapshot;
use super::upgrade::Draining;
use crate::config::{Config, is_network};
use crate::connections::Monitor;
use crate::drivers::dataplane::{Ipv6Upgrade, Sessions, Sysctls};
use crate::election::{Election, LoopIteration};
use crate::features::Applied;
use crate::plan::{self, Desired, Routing};
use crate::status::api::{ConnectionEvents, PathEvents};
use crate::status::history::conflicts::Conflicts;
use crate::status::history::owners::Owners;
use crate::status::history::peer_macs::PeerMacs;
use crate::status::{Condition, HttpServer, VrrpStatus};
use crate::view::{Mac, Probes, View};

/// State private to the main loop.
pub(super) struct Agent {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) phase: Phase,
    /// Time of the main loop's last iteration.
    pub(super) heartbeat: watch::Sender<Instant>,
    pub(super) last_iteration: LoopIteration,

    // Observe
    pub(super) configs: Configs,
    pub(super) sources: Sources,
    pub(super) peers: PeerVerdicts,
    pub(super) convergence: Convergence,
    pub(super) inheritance: Inheritance,

    // Elect
    pub(super) election: Box<dyn Election>,
    pub(super) conflict_detector: Option<ConflictDetector>,
    pub(super) local_connections: LocalConnections,
    pub(super) handover: Handover,

    // Plan and apply
    pub(super) planner: Planner,
    pub(super) sysctls: Sysctls,
    /// Clients with session affinity.
    pub(super) sessions: Sessions,
    /// Replaces IPv4-only eBPF programs with dual-stack ones.
    pub(super) ipv6_upgrade: Ipv6Upgrade,
    /// The next reconciliation compares the full plan with the kernel's state.
    pub(super) is_audit_due: bool,

    // Report
    pub(super) snapshot: SavedSnapshot,
    /// The programs have just gained IPv6, or are about to, and some peers have not been probed with it.
    pub(super) has_untested_ipv6: bool,
    pub(super) connection_events: ConnectionEvents,
    pub(super) http: HttpServer,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Building tables before acquiring any VIP.
    Preparing,
    Serving,
    /// Handing over VIPs before exit.
    Leaving,
}

/// State shared between the main loop and status requests.
pub(super) struct State {
    pub(super) config_path: PathBuf,
    pub(super) config: Arc<Config>,
    /// Why the latest configuration was rejected.
    pub(super) refused: Option<String>,
    /// The input of the last plan.
    pub(super) view: View,
    /// The last plan.
    pub(super) desired: Desired,
    /// The latest peer probe results.
    pub(super) probes: watch::Receiver<Probes>,
    pub(super) connections: Monitor,
    pub(super) drivers: Drivers,
    pub(super) cluster: Option<Cluster>,
    pub(super) api: Option<Access>,
    /// Errors of the last reconciliation.
    pub(super) failures: Vec<Condition>,
    /// In Kubernetes, why the programs with IPv6 could not be loaded.
    pub(super) ipv6_failure: Option<String>,
    /// Notices about VIPs that were on this host before the agent started.
    pub(super) foreign_addresses: Vec<String>,
    /// Raft state, with quorum election.
    pub(super) quorum: Option<node::NodeStatus>,
    pub(super) vrrp: Vec<VrrpStatus>,
    /// Foreign claims to VIPs.
    pub(super) conflicts: Conflicts,
    pub(super) peer_macs: PeerMacs,
    /// How often VIPs have changed hands.
    pub(super) owners: Owners,
    /// Bind errors of the metrics and health endpoints.
    pub(super) bind_errors: Vec<String>,
    /// Host filter rules that name a balanced VIP.
    pub(super) firewall_warnings: Vec<String>,
    pub(super) path_events: PathEvents,
    pub(super) election_notice: Option<String>,
    /// `kube-vip drain` has withdrawn this host's routes.
    pub(super) is_drained: bool,
    pub(super) admin: Admin,
    /// Wakes the main loop when `is_drained` or `admin` changes.
    pub(super) plan_requested: Arc<Notify>,
    /// Signalled when the source has sent a configuration, valid or not.
    pub(super) reloaded: watch::Sender<()>,
    /// Signalled by each reconciliation, which holds the lock until it has ended.
    pub(super) planned: watch::Sender<()>,
    pub(super) draining: Draining,
    /// A complete plan has been applied.
    pub(super) has_started: bool,
    pub(super) has_logged_ready: bool,
}

impl Agent {
    /// Records a main loop heartbeat.
    pub(super) fn record_heartbeat(&self) {
        self.heartbeat.send_replace(Instant::now());
    }
}

impl State {
    /// The state before the first plan. `source_name` is the path of the configuration file, or else a description of
    /// the source.
    pub(super) fn new(
        source_name: &str,
        view: View,
        probes: watch::Receiver<Probes>,
        connections: Monitor,
        drivers: Drivers,
        cluster: Option<Cluster>,
        api: Option<Access>,
    ) -> Self {
        Self {
            config_path: source_name.into(),
            config: Arc::clone(&view.config),
            // The overrides from commands, such as drained servers.
            admin: Admin::load(&view.config.instance),
            // No configuration has been rejected.
            refused: None,
            view,
            desired: Desired::default(),
            probes,
            connections,
            drivers,
            cluster,
            api,
            failures: Vec::new(),
            ipv6_failure: None,
            foreign_addresses: Vec::new(),
            quorum: None,
            vrrp: Vec::new(),
            conflicts: Conflicts::default(),
            peer_macs: PeerMacs::default(),
            // The history of the VIPs' owners.
            owners: Owners::default(),
            bind_errors: Vec::new(),
            firewall_warnings: Vec::new(),
            path_events: PathEvents::default(),
            election_notice: None,
            // `kube-vip drain` has not withdrawn the routes.
            is_drained: false,
            plan_requested: Arc::default(),
            // Commands wait on these two for the next reload and the next plan.
            reloaded: watch::Sender::default(),
            planned: watch::Sender::default(),
            // No previous agent is finishing its connections after an upgrade.
            draining: Draining::default(),
            has_started: false,
            has_logged_ready: false,
        }
    }

    /// The last applied plan with its inputs, from which the optional features report their status.
    pub(super) fn applied(&self) -> Applied<'_> {
        Applied {
            config: &self.config,
            view: &self.view,
            desired: &self.desired,
            // The newest results of the probes of backends that agree with the applied plan.
            verdicts: self.connections.for_report().verdicts(),
            fence: self.drivers.dataplane.fence(),
            // The features report on all Services.
            selection: None,
        }
    }

    /// The name of the cluster member that uses this MAC address, or did when it was last reachable.
    pub(super) fn member_at(&self, mac: Mac) -> Option<&str> {
        match self.desired.dataplane.senders.get(&mac) {
            Some(member) => Some(member),
            None => self.peer_macs.host(mac),
        }
    }

    /// The peers whose agents are connected.
    pub(super) fn reached_peers(&self) -> BTreeSet<String> {
        let Some(peers) = &self.drivers.peers else { return BTreeSet::new() };

        let all = peers.report().sent.into_iter();
        all.filter(|(_, progress)| progress.reached).map(|(name, _)| name).collect()
    }

    /// Whether the eBPF programs are loaded.
    pub(super) fn has_programs(&self) -> bool {
        self.drivers.dataplane.unavailable.is_none()
    }

    /// Whether IPv6 is needed but the loaded programs do not support it.
    pub(super) fn lacks_ipv6(&self) -> bool {
        self.config.limits.ipv6 && self.drivers.dataplane.lacks_ipv6()
    }

    /// Whether the last plan had routes to announce.
    pub(super) fn has_routes(&self) -> bool {
        self.desired.announcements.routing.as_ref().is_some_and(Routing::has_routes)
    }

    /// Whether a VIP is announced by ARP or NDP on a network on which this host has no address. Always false if this
    /// host announces routes instead.
    pub(super) fn is_off_link(&self, vip: IpAddr) -> bool {
        let mut networks = self.view.links.values().flat_map(|link| &link.addresses);
        !self.has_routes() && !networks.any(|network| is_network(network) && network.contains(&vip))
    }

    /// Whether routes await the first health check of the local API server. Success raises no event, so the caller
    /// must poll.
    pub(super) fn awaits_api_server_health(&self) -> bool {
        // `is_server_up` returns `None` until the check has a result.
        self.view.config.routing.is_some() && plan::is_server_up(&self.view).is_none()
    }

    /// Whether the kernel enforces lease expiry even without the agent.
    pub(super) fn is_fenced(&self) -> bool {
        let fence_mechanism = self.drivers.dataplane.strength(&self.config.interface);
        fence_mechanism.keeps_deadlines()
    }
}

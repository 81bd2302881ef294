//! What an agent consists of.

use std::path::PathBuf;
use std::sync::Arc;

use kube_vip_quorum::node;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::Instant;

use super::conflict_detection::Vacancy;
use super::convergence::Convergence;
use super::drivers::Drivers;
use super::kubernetes::Cluster;
use super::sources::Sources;
use super::stale_peers::StalePeers;
use crate::config::{Config, ServicePorts};
use crate::dataplane::{Ipv6Upgrade, Parameters, Sessions};
use crate::election::{Election, Turn};
use crate::observe::conflicts::Conflicts;
use crate::observe::owners::Owners;
use crate::plan::{self, Desired, Routing};
use crate::publish::{Pages, VipLocks};
use crate::report::PathEvents;
use crate::view::{Probes, View};

/// The part that only the main loop uses.
pub(super) struct Agent {
    pub(super) state: Arc<Mutex<State>>,
    pub(super) sources: Sources,
    pub(super) election: Box<dyn Election>,
    pub(super) vacancy: Option<Vacancy>,
    pub(super) convergence: Convergence,
    pub(super) stale_peers: StalePeers,
    pub(super) parameters: Parameters,
    pub(super) locks: VipLocks,
    pub(super) pages: Pages,
    /// Clients with session affinity.
    pub(super) sessions: Sessions,
    /// The complete kernel programs, which replace the first ones.
    pub(super) ipv6_upgrade: Ipv6Upgrade,
    /// When the main loop came round last.
    pub(super) heartbeat: watch::Sender<Instant>,
    pub(super) last_turn: Turn,
    /// The source's configuration, without the hosts that only the quorum knows.
    pub(super) written: Arc<Config>,
    /// `written` as the source gave it, with the Services' addresses that this host cannot serve.
    pub(super) read: Config,
    /// What this host can serve of that depends on its interfaces, or on other instances.
    pub(super) is_pruned: bool,
    /// The next turn compares everything with what the kernel has, not only what has changed.
    pub(super) is_audit_due: bool,
    /// A newer configuration that this host cannot run yet.
    pub(super) deferred: Option<Config>,
    /// The ports of Services for the next plan, where they are not those of the last.
    pub(super) next_ports: Option<ServicePorts>,
    /// There has been a plan.
    pub(super) has_planned: bool,
    pub(super) phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Tables are made before any VIP is taken.
    Preparing,
    Serving,
    /// The VIPs are handed over before the end.
    Leaving,
}

/// The part that the status reads too.
pub(super) struct State {
    pub(super) config_path: PathBuf,
    pub(super) config: Arc<Config>,
    /// Why the latest configuration is not in force.
    pub(super) refused: Option<String>,
    /// The input of the last plan.
    pub(super) view: View,
    /// The last plan.
    pub(super) desired: Desired,
    /// What the other hosts' data planes have answered, up to this moment.
    pub(super) probes: watch::Receiver<Probes>,
    pub(super) drivers: Drivers,
    pub(super) cluster: Option<Cluster>,
    /// What the last reconcile could not do.
    pub(super) failures: Vec<String>,
    /// VIPs on this host that somebody else put there.
    pub(super) foreign: Vec<String>,
    /// What the hosts have agreed on, where they elect among themselves.
    pub(super) quorum: Option<node::Standing>,
    /// Foreign claims to VIPs.
    pub(super) conflicts: Conflicts,
    /// How often VIPs have changed hands.
    pub(super) owners: Owners,
    /// Addresses at which metrics and health cannot be served.
    pub(super) unserved: Vec<String>,
    /// Host filter rules that name a balanced VIP.
    pub(super) firewall_warnings: Vec<String>,
    pub(super) path_events: PathEvents,
    pub(super) election_notice: Option<String>,
    /// `kube-vip drain` has taken this host out of the routers' paths.
    pub(super) drain_ordered: bool,
    /// Wakes the main loop for that.
    pub(super) ordered: Arc<Notify>,
    pub(super) ready: bool,
}

impl Agent {
    /// Says that the main loop has come round.
    pub(super) fn beat(&self) {
        self.heartbeat.send_replace(Instant::now());
    }
}

impl State {
    /// The state before the first plan; `source` is the name of the configuration's source.
    pub(super) fn new(
        source: &str,
        view: View,
        probes: watch::Receiver<Probes>,
        drivers: Drivers,
        cluster: Option<Cluster>,
    ) -> Self {
        Self {
            config_path: source.into(),
            config: Arc::clone(&view.config),
            refused: None,
            view,
            desired: Desired::default(),
            probes,
            drivers,
            cluster,
            failures: Vec::new(),
            foreign: Vec::new(),
            quorum: None,
            conflicts: Conflicts::default(),
            owners: Owners::default(),
            unserved: Vec::new(),
            firewall_warnings: Vec::new(),
            path_events: PathEvents::default(),
            election_notice: None,
            drain_ordered: false,
            ordered: Arc::default(),
            ready: false,
        }
    }

    /// Whether the last plan had routes to announce.
    pub(super) fn has_routes(&self) -> bool {
        self.desired.announcements.routing.as_ref().is_some_and(Routing::has_routes)
    }

    /// Whether routes wait for the first check of this host's own server, which wakes nobody if it finds all well.
    pub(super) fn awaits_server(&self) -> bool {
        self.view.config.routing.is_some() && plan::is_server_up(&self.view).is_none()
    }

    /// Whether the kernel ends this host's ownership on time, also without the agent.
    pub(super) fn is_fenced(&self) -> bool {
        self.drivers.dataplane.strength(&self.config.interface).keeps_deadlines()
    }
}

//! The Raft quorum election backend, built on `kube_vip_quorum`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use kube_vip_quorum::cluster::Vip;
use kube_vip_quorum::grant::Lease;
use kube_vip_quorum::messaging::{Messenger, Receiver};
use kube_vip_quorum::node::{self, AdminClient, AdminCommand, Bootstrap, Node, Settings};
use kube_vip_quorum::raft::Applied;
use kube_vip_quorum::readiness::CheckResult;
use kube_vip_quorum::time::{Boot, Clock};
use kube_vip_quorum::transport::Keyring;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::absent_members::Absences;
use super::bootstrap_probe::{self, LastClaim};
use super::carrier::Carrier;
use super::membership::{change_hosts, describe};
use super::secret::{self, SecretWatcher};
use super::watchdog::forward_eligibility;
use super::{Election, Eligibility, LoopIteration, Priority, Summary};
use crate::config::{self, Config, Owner, Peer, Quorum, ServicePorts};
use crate::drivers::dataplane::{Fence, Term};
use crate::linux::boot_time;
use crate::settings::LinkDownPolicy;
use crate::status::history::conflicts::Claim;
use crate::view::{VipRole, VipRoles};

/// How long to search for an existing cluster before bootstrapping one.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(3);

/// How long startup waits to catch up with the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval between attempts to restart a failed node, for example after a full disk.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);

/// This host's membership in the quorum.
pub struct Member {
    settings: Settings,
    secret: SecretWatcher,
    fence: Fence,
    node: Option<Arc<Node>>,
    /// The node's status. While `node` is `None`, this is its last status.
    status: watch::Receiver<node::NodeStatus>,
    replicated_state: watch::Receiver<Applied>,
    admin_client: watch::Sender<Option<AdminClient>>,
    messenger: watch::Sender<Option<Messenger>>,
    message_handler: Option<Arc<dyn Receiver>>,
    /// Other hosts are preferred as owners.
    defers_to_others: bool,
    /// Carrier state of the primary interface.
    carrier: Carrier,
    /// Whether this host can answer for VIPs.
    eligible: watch::Sender<bool>,
    /// Time of the main loop's last iteration.
    heartbeat: watch::Receiver<Instant>,
    watchdog: JoinHandle<()>,
    /// The last health report had undecided backends.
    has_undecided_checks: bool,
    /// Time of the last attempt to restart the node.
    restarted_at: Instant,
    /// Members missing from peer discovery; `None` with a static peer list.
    missing_members: Option<Absences>,
    /// The last foreign claim to a VIP, for the bootstrap probe.
    last_claim: LastClaim,
}

impl Member {
    /// Starts the quorum node. `heartbeat` is the time of the main loop's last iteration.
    ///
    /// # Errors
    /// The secret is invalid, or the state directory or the port is unusable.
    pub async fn start(
        config: &Config,
        quorum: &Quorum,
        fence: Fence,
        link_down_policy: LinkDownPolicy,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        let last_claim = LastClaim::default();
        let settings = node_settings(config, quorum, &last_claim)?;

        // Revoke the ownership that a killed agent has left in the kernel. This agent would otherwise report those VIPs
        // as released while the kernel still answers for them.
        fence.end_left()?;
        let node = start_node(&settings, &fence).await?;
        // Catch up with the leader first, or this host would start with backends that the other hosts exclude.
        node.catch_up(CATCH_UP_TIMEOUT).await;

        // Get the node's channels: its status, the replicated state, admin commands, and messages to peers.
        let status = node.standing();
        let replicated_state = node.applied();
        let admin_client = watch::Sender::new(Some(node.orders()));
        let messenger = watch::Sender::new(Some(node.post()));
        let eligible = watch::Sender::new(false);
        let watchdog = spawn_watchdog(&node, eligible.subscribe(), heartbeat.clone());
        let discovers_peers = quorum.discovered;

        Ok(Self {
            secret: SecretWatcher::new(&quorum.secret, &settings.protection),
            settings,
            fence,
            node: Some(node),
            status,
            replicated_state,
            admin_client,
            messenger,
            message_handler: None,
            defers_to_others: false,
            carrier: Carrier::new(link_down_policy),
            eligible,
            heartbeat,
            watchdog,
            has_undecided_checks: false,
            restarted_at: Instant::now(),
            missing_members: discovers_peers.then(Absences::default),
            last_claim,
        })
    }

    /// The quorum node's status.
    pub fn standing(&self) -> node::NodeStatus {
        self.status.borrow().clone()
    }

    /// The backends that the quorum excludes; `None` without a majority.
    pub fn unready(&self) -> Option<BTreeSet<String>> {
        if !self.status.borrow().agreeing {
            return None;
        }
        Some(self.replicated_state.borrow().cluster.unready.clone())
    }

    /// Reports the local health check results to the leader. The Raft node calls them its "sights".
    pub fn report_health(&mut self, results: &BTreeMap<String, CheckResult>) {
        self.has_undecided_checks = results.values().any(|result| *result == CheckResult::Unsure);
        if let Some(node) = &self.node {
            node.set_sights(results);
        }
    }

    /// Whether the last health report had undecided backends.
    pub fn has_undecided_checks(&self) -> bool {
        self.has_undecided_checks
    }

    /// Returns a watch of the [`Messenger`], which sends application messages to peers. The value is `None` while the
    /// Raft node is not running.
    pub fn post(&self) -> watch::Receiver<Option<Messenger>> {
        self.messenger.subscribe()
    }

    /// Sets the handler for application messages from peers.
    pub fn set_receiver(&mut self, receiver: Arc<dyn Receiver>) {
        if let Some(node) = &self.node {
            node.set_receiver(Arc::clone(&receiver));
        }
        self.message_handler = Some(receiver);
    }

    /// The quorum members that the configuration does not name as peers, sorted by their IDs.
    pub fn unnamed(&self, config: &Config) -> Vec<Peer> {
        let applied = self.replicated_state.borrow();

        let mut unconfigured = Vec::new();
        for host in applied.cluster.hosts.values() {
            if config.peers().any(|peer| peer.id == host.name) {
                continue;
            }
            unconfigured.push(Peer {
                id: host.name.clone(),
                addresses: host.addresses.iter().map(SocketAddr::ip).collect(),
                port: host.addresses.first().map_or(config.local_peer.port, SocketAddr::port),
                pods: Vec::new(),
            });
        }

        unconfigured.sort_by(|a, b| a.id.cmp(&b.id));
        unconfigured
    }

    /// Whether a host only votes.
    pub fn is_witness(&self, id: &str) -> bool {
        self.replicated_state
            .borrow()
            .cluster
            .hosts
            .values()
            .any(|host| host.witness && host.name == id)
    }

    /// Returns a watch of the [`AdminClient`], which submits admin commands to the quorum. The value is `None` while
    /// the Raft node is not running.
    pub fn orders(&self) -> watch::Receiver<Option<AdminClient>> {
        self.admin_client.subscribe()
    }

    /// Decides whether this host may create a new cluster, after peer discovery has changed the configuration. It may
    /// only with `start_as_leader`, and once all discovered peers have confirmed that no cluster exists.
    fn update_bootstrap(&mut self, before: &Config, config: &Config) {
        if config.start_as_leader {
            // Keep the current mode, such as the one from startup, until the peers or this setting change.
            let is_unchanged = before.start_as_leader && before.remote_peers == config.remote_peers;
            if is_unchanged {
                return;
            }
            self.settings.bootstrap = Bootstrap::AllAgree;
        } else {
            self.settings.bootstrap = Bootstrap::Never;
        }

        if let Some(node) = &self.node {
            node.set_bootstrap(self.settings.bootstrap);
        }
    }

    /// Asks the leader, in the background, to remove the quorum members that have long been missing from peer
    /// discovery. The leader does so only if they are unresponsive.
    fn retire_absent(&mut self, config: &Config) {
        // Missing members are tracked only if peers are discovered.
        let discovers_peers = self.missing_members.is_some();
        if !discovers_peers {
            return;
        }

        // List the members first, because that borrows all of `self`.
        let missing = self.undiscovered_members(config);
        let Some(missing_members) = &mut self.missing_members else { return };
        let long_missing = missing_members.update(&missing, Instant::now());
        if long_missing.is_empty() {
            return;
        }

        let changes = long_missing.into_iter().map(|host| AdminCommand::Retire { host }).collect();
        if let Some(client) = self.admin_client.borrow().clone() {
            tokio::spawn(change_hosts(client, changes));
        }
    }

    /// The names of the quorum members that peer discovery does not list. There are none until it has found a peer.
    fn undiscovered_members(&self, config: &Config) -> Vec<String> {
        if config.remote_peers.is_empty() {
            return Vec::new();
        }
        let members_not_in_config = self.unnamed(config);
        members_not_in_config.into_iter().map(|peer| peer.id).collect()
    }

    /// Asks the leader, in the background, to admit the peers that `config` adds and to remove those that it drops.
    fn submit_peer_changes(&self, before: &Config, config: &Config) {
        let added = peer_difference(config, before).map(|host| AdminCommand::Admit { host });
        let removed = peer_difference(before, config).map(|host| AdminCommand::Remove { host });
        let changes: Vec<_> = added.chain(removed).collect();
        if changes.is_empty() {
            return;
        }

        match self.admin_client.borrow().clone() {
            Some(client) => {
                tokio::spawn(change_hosts(client, changes));
            }
            None => tracing::error!(
                changes = changes.iter().map(describe).collect::<Vec<_>>().join(", "),
                "failed to change quorum membership: the local node is not running; retry with \
                 `kube-vip peers`"
            ),
        }
    }

    /// This host's role for `vip`: its owner if the quorum has granted it, and otherwise a follower of the host that it
    /// is assigned to.
    fn role(&self, vip: &IpAddr, status: &node::NodeStatus, applied: &Applied) -> VipRole {
        if let Some(&epoch) = status.holding.get(vip) {
            return VipRole::Owner { epoch };
        }

        // A VIP assigned to this host has no owner until it is granted.
        if let Some(assignment) = applied.cluster.assignments.get(vip)
            && let Some(host) = applied.cluster.hosts.get(&assignment.node)
            && host.name != self.settings.name
        {
            return VipRole::Follower { owner: Some((&host.name).into()) };
        }
        VipRole::Follower { owner: None }
    }

    /// Records that another host has claimed a VIP with ARP or NDP. The probe before a bootstrap takes that as a sign
    /// of an existing cluster.
    pub fn hear(&self, claim: &Claim) {
        self.last_claim.record(claim);
    }

    /// Replaces the Raft node if it has failed, at most once per [`RESTART_INTERVAL`].
    async fn restart_if_failed(&mut self) {
        let failed = self.node.is_none() || self.status.borrow().failed;
        if !failed || self.restarted_at.elapsed() < RESTART_INTERVAL {
            return;
        }
        self.restarted_at = Instant::now();

        // Disconnect the old node from its users, and stop it.
        self.watchdog.abort();
        self.admin_client.send_replace(None);
        self.messenger.send_replace(None);

        match self.node.take().map(Arc::try_unwrap) {
            Some(Ok(node)) => node.abort().await,
            // The watchdog task still holds the node; retry later.
            Some(Err(node)) => {
                self.node = Some(node);
                return;
            }
            None => {}
        }

        match start_node(&self.settings, &self.fence).await {
            Ok(node) => {
                tracing::info!("restarted the quorum node");
                self.attach(node);
            }
            Err(error) => tracing::error!("failed to restart the quorum node, retrying: {error:#}"),
        }
    }

    /// Connects a restarted Raft node to the rest of the agent: its status, admin commands, peer messages and watchdog.
    fn attach(&mut self, node: Arc<Node>) {
        self.status = node.standing();
        self.replicated_state = node.applied();
        // Other hosts are preferred as owners over a "reserve" host.
        node.set_reserve(self.defers_to_others);

        let admin_client = node.orders();
        self.admin_client.send_replace(Some(admin_client));
        if let Some(receiver) = &self.message_handler {
            node.set_receiver(Arc::clone(receiver));
        }
        let messenger = node.post();
        self.messenger.send_replace(Some(messenger));

        self.watchdog = spawn_watchdog(&node, self.eligible.subscribe(), self.heartbeat.clone());
        self.node = Some(node);
    }
}

impl Election for Member {
    /// Applies a changed secret, VIPs and peers. With a static peer list, also asks the leader to admit the added peers
    /// and to remove the deleted ones.
    fn configure(&mut self, before: &Config, config: &Config) {
        if let config::Election::Quorum(old) = &before.election
            && let config::Election::Quorum(new) = &config.election
            && old.secret != new.secret
        {
            self.secret.set_source(&new.secret);
        }

        self.settings.vips = elected_vips(config);
        self.settings.peers = config.remote_peers.iter().map(node_peer).collect();
        if let Some(node) = &self.node {
            node.set_vips(self.settings.vips.clone());
            node.set_peers(self.settings.peers.clone());
        }

        let discovers_peers = self.missing_members.is_some();
        if discovers_peers {
            // The membership needs no change here: discovered peers may join unless they were removed explicitly, and
            // `retire_absent` removes missing ones.
            self.update_bootstrap(before, config);
        } else {
            self.submit_peer_changes(before, config);
        }
    }

    /// Returns this host's role for each VIP: owner, or follower of another host.
    fn standings(&self, config: &Config) -> VipRoles {
        let status = self.status.borrow();
        let replicated_state = self.replicated_state.borrow();
        config
            .vips
            .addresses()
            .map(|vip| (*vip, self.role(vip, &status, &replicated_state)))
            .collect()
    }

    /// Whether this host is the Raft leader. A quorum has no Leases, so leadership stands in for any of them.
    fn holds(&self, _lease: Option<&kube_vip_kubernetes::lease::LeaseName>) -> bool {
        self.status.borrow().role == node::Role::Leader
    }

    /// The election state that is not specific to one VIP, for planning and for the status.
    fn summary(&self) -> Summary {
        let owns_any_vip = !self.status.borrow().holding.is_empty();
        Summary {
            can_hand_over: owns_any_vip,
            // This field is about the main Kubernetes Lease, which a quorum does not have.
            leads: None,
            first_epoch: 1,
            // The seed of the load balancing tables derives from the shared secret. All hosts adopt the leader's.
            seed: self.settings.protection.keyring().map(Keyring::seed),
            // Warns if other users can read the secret file.
            notice: self.secret.exposure_warning(),
            // The time until a timer for a lost link may change this host's eligibility.
            changes_in: self.carrier.time_until_change(Instant::now()),
        }
    }

    /// Tells the Raft node whether this host may own VIPs. It may only if the state of its uplink allows that, its
    /// kernel enforces ownership deadlines, and it is not leaving.
    fn set_eligibility(&mut self, config: &Config, eligibility: Eligibility<'_>) {
        // A host without a carrier may be allowed to own VIPs, but only while no other host does.
        let roles = self.standings(config);
        let has_other_owner =
            roles.values().any(|role| matches!(role, VipRole::Follower { owner: Some(_) }));
        let has_carrier = eligibility.has_carrier(&config.interface);
        let is_uplink_acceptable =
            self.carrier.update_eligibility(has_carrier, has_other_owner, Instant::now());

        let kernel_enforces_deadlines = eligibility.fenced;
        let eligible = is_uplink_acceptable && kernel_enforces_deadlines && !eligibility.leaving;
        self.eligible.send_if_modified(|old| std::mem::replace(old, eligible) != eligible);
    }

    /// Makes this host a "reserve", over which other hosts are preferred as owners, while it lacks eBPF (`degraded`) or
    /// the owner's NAT flows (`catching_up`).
    fn set_priority(&mut self, _config: &Config, priority: Priority<'_>) {
        self.defers_to_others = priority.degraded || priority.catching_up;
        if let Some(node) = &self.node {
            node.set_reserve(self.defers_to_others);
        }
    }

    fn tick<'a>(&'a mut self, config: &'a Config, _ports: &'a ServicePorts) -> BoxFuture<'a, ()> {
        Box::pin(async {
            self.restart_if_failed().await;
            self.retire_absent(config);
        })
    }

    /// Waits until the Raft node has a new status or has applied a change. Never returns once the node has ended.
    fn changed(&mut self, _last: LoopIteration) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let changed = tokio::select! {
                changed = self.status.changed() => changed,
                changed = self.replicated_state.changed() => changed,
            };
            if changed.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }

    /// Stops the Raft node, which hands its VIPs over. The watchdog task shares the node, so it must end first.
    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Self { node, watchdog, .. } = *self;
            watchdog.abort();
            let _ = watchdog.await;

            match node.map(Arc::try_unwrap) {
                Some(Ok(node)) => node.stop().await,
                Some(Err(_)) => tracing::warn!(
                    "failed to hand over the VIPs; ownership expires at its deadline"
                ),
                None => {}
            }
        })
    }

    fn member(&mut self) -> Option<&mut Member> {
        Some(self)
    }
}

/// Builds the Raft node's settings from the configuration. Fails if the secret is unusable, or if this host has no
/// address.
///
/// `last_claim` tracks the last time that another host answered for a VIP.
fn node_settings(
    config: &Config,
    quorum: &Quorum,
    last_claim: &LastClaim,
) -> anyhow::Result<Settings> {
    let credentials = secret::load_credentials(&quorum.secret)?;

    let addresses = config.local_peer.socket_addresses();
    let mut listen = *addresses.first().context("localPeer has no address to listen at")?;
    let discovers_peers = quorum.discovered;
    if discovers_peers {
        // Listen on all addresses, because peers may have discovered a different one.
        listen.set_ip(match listen.ip() {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        });
    }

    Ok(Settings {
        directory: quorum.state_dir.join(&config.instance),
        name: config.local_peer.id.clone(),
        listen,
        addresses,
        weight: quorum.weight,
        witness: quorum.witness,
        peers: config.remote_peers.iter().map(node_peer).collect(),
        vips: elected_vips(config),
        protection: credentials,
        timing: quorum.timing,
        // A host that is told to lead creates a cluster if no reachable peer has one.
        bootstrap: if config.start_as_leader { Bootstrap::Told } else { Bootstrap::Never },
        bootstrap_wait: BOOTSTRAP_WAIT,
        // Before that, it probes the link for a host that already answers for a VIP.
        lookout: bootstrap_probe::for_config(config, last_claim),
    })
}

/// Starts the Raft node, which writes the ownership that the quorum grants to the kernel through `fence`.
async fn start_node(settings: &Settings, fence: &Fence) -> anyhow::Result<Arc<Node>> {
    let clock = Arc::new(KernelClock);
    let writer = Arc::new(Writer { fence: fence.clone() });
    let node = Node::start(settings.clone(), clock, writer).await?;

    // The host is ineligible until the main loop reports otherwise.
    node.set_eligible(false);
    Ok(Arc::new(node))
}

/// IDs of the peers that are in `config` but not in `other`.
fn peer_difference(config: &Config, other: &Config) -> impl Iterator<Item = String> {
    let ids = config.remote_peers.iter().map(|peer| peer.id.clone());
    ids.filter(|id| other.remote_peers.iter().all(|peer| peer.id != *id))
}

/// Spawns the task that tells the Raft `node` whether this host may own VIPs. The task passes `eligible` on, but
/// reports `false` while the main loop has no recent `heartbeat`.
fn spawn_watchdog(
    node: &Arc<Node>,
    eligible: watch::Receiver<bool>,
    heartbeat: watch::Receiver<Instant>,
) -> JoinHandle<()> {
    let node = Arc::clone(node);
    let watchdog =
        forward_eligibility(move |is_eligible| node.set_eligible(is_eligible), eligible, heartbeat);
    tokio::spawn(watchdog)
}

/// The clock that the eBPF programs use.
struct KernelClock;

impl Clock for KernelClock {
    fn now(&self) -> Boot {
        Boot(boot_time())
    }
}

/// Writes quorum leases to the data plane's fence.
struct Writer {
    fence: Fence,
}

impl node::Fence for Writer {
    fn write(&self, lease: &Lease) -> io::Result<()> {
        // A deadline of zero revokes the lease.
        let result = match lease.until {
            Boot(0) => self.fence.withdraw(&lease.vip),
            Boot(until) => self.fence.offer(&lease.vip, Term { epoch: lease.epoch, until }),
        };
        result.map_err(io::Error::other)
    }
}

/// The VIPs that the quorum assigns to hosts, each with its preferred owners.
fn elected_vips(config: &Config) -> BTreeMap<IpAddr, Vip> {
    let mut elected = BTreeMap::new();
    for (address, vip) in config.vips.iter() {
        if let Owner::Hosts { prefer } = &vip.owner {
            elected.insert(*address, Vip { prefer: prefer.clone() });
        }
    }
    elected
}

fn node_peer(peer: &Peer) -> node::Peer {
    node::Peer { name: peer.id.clone(), addresses: peer.socket_addresses() }
}

/// Checks the secret, before anything is changed on the host.
///
/// # Errors
/// The secret is missing or invalid.
pub fn check(quorum: &Quorum) -> anyhow::Result<()> {
    secret::load_credentials(&quorum.secret).map(drop)
}

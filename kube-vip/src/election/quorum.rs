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
    standing: watch::Receiver<node::NodeStatus>,
    applied: watch::Receiver<Applied>,
    orders: watch::Sender<Option<AdminClient>>,
    post: watch::Sender<Option<Messenger>>,
    receiver: Option<Arc<dyn Receiver>>,
    reserve: bool,
    /// Carrier state of the primary interface.
    carrier: Carrier,
    /// Whether this host can answer for VIPs.
    eligible: watch::Sender<bool>,
    /// Time of the main loop's last iteration.
    heartbeat: watch::Receiver<Instant>,
    watch: JoinHandle<()>,
    /// The last health report had undecided backends.
    unsure: bool,
    /// Time of the last attempt to restart the node.
    restarted_at: Instant,
    /// Members missing from peer discovery; `None` with a static peer list.
    absences: Option<Absences>,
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
        unlinked: LinkDownPolicy,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        let protection = secret::protection(&quorum.secret)?;
        let addresses = config.local_peer.socket_addresses();
        let mut listen = *addresses.first().context("localPeer has no address to listen at")?;
        if quorum.discovered {
            // Listen on all addresses, because peers may have discovered a different one.
            listen.set_ip(match listen.ip() {
                IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            });
        }
        let last_claim = LastClaim::default();
        let settings = Settings {
            directory: quorum.state_dir.join(&config.instance),
            name: config.local_peer.id.clone(),
            listen,
            addresses: addresses.clone(),
            weight: quorum.weight,
            witness: quorum.witness,
            peers: config.remote_peers.iter().map(peer).collect(),
            vips: vips(config),
            protection,
            timing: quorum.timing,
            bootstrap: if config.start_as_leader { Bootstrap::Told } else { Bootstrap::Never },
            bootstrap_wait: BOOTSTRAP_WAIT,
            lookout: bootstrap_probe::for_config(config, &last_claim),
        };
        // Revoke leases left by a killed agent, or this one would report them as released while they are still in
        // effect.
        fence.end_left()?;
        let node = start(&settings, &fence).await?;
        // Catch up first, or the initial tables would include backends that the other hosts exclude.
        node.catch_up(CATCH_UP_TIMEOUT).await;
        let (status, applied) = (node.standing(), node.applied());
        let orders = watch::Sender::new(Some(node.orders()));
        let post = watch::Sender::new(Some(node.post()));
        let eligible = watch::Sender::new(false);
        let watch = tokio::spawn(forward_eligibility(
            eligibility_setter(&node),
            eligible.subscribe(),
            heartbeat.clone(),
        ));
        Ok(Self {
            secret: SecretWatcher::new(&quorum.secret, &settings.protection),
            settings,
            fence,
            node: Some(node),
            standing: status,
            applied,
            orders,
            post,
            receiver: None,
            reserve: false,
            carrier: Carrier::new(unlinked),
            eligible,
            heartbeat,
            watch,
            unsure: false,
            restarted_at: Instant::now(),
            absences: quorum.discovered.then(Absences::default),
            last_claim,
        })
    }

    /// The quorum node's status.
    pub fn standing(&self) -> node::NodeStatus {
        self.standing.borrow().clone()
    }

    /// The backends that the quorum excludes; `None` without a majority.
    pub fn unready(&self) -> Option<BTreeSet<String>> {
        let agreeing = self.standing.borrow().agreeing;
        agreeing.then(|| self.applied.borrow().cluster.unready.clone())
    }

    /// Reports the local health check results to the leader.
    pub fn report_health(&mut self, results: &BTreeMap<String, CheckResult>) {
        self.unsure = results.values().any(|result| *result == CheckResult::Unsure);
        if let Some(node) = &self.node {
            node.set_sights(results);
        }
    }

    /// Whether the last health report had undecided backends.
    pub fn has_undecided_checks(&self) -> bool {
        self.unsure
    }

    /// Watches the handle for sending application messages to peers.
    pub fn post(&self) -> watch::Receiver<Option<Messenger>> {
        self.post.subscribe()
    }

    /// Sets the handler for application messages from peers.
    pub fn set_receiver(&mut self, receiver: Arc<dyn Receiver>) {
        if let Some(node) = &self.node {
            node.set_receiver(Arc::clone(&receiver));
        }
        self.receiver = Some(receiver);
    }

    /// The cluster members that are missing from the configuration.
    pub fn unnamed(&self, config: &Config) -> Vec<Peer> {
        let applied = self.applied.borrow();
        let hosts = applied.cluster.hosts.values();
        let mut unnamed: Vec<_> = hosts
            .filter(|host| config.peers().all(|peer| peer.id != host.name))
            .map(|host| Peer {
                id: host.name.clone(),
                addresses: host.addresses.iter().map(SocketAddr::ip).collect(),
                port: host.addresses.first().map_or(config.local_peer.port, SocketAddr::port),
                pods: Vec::new(),
            })
            .collect();
        unnamed.sort_by(|a, b| a.id.cmp(&b.id));
        unnamed
    }

    /// Whether a host only votes.
    pub fn is_witness(&self, id: &str) -> bool {
        self.applied.borrow().cluster.hosts.values().any(|host| host.witness && host.name == id)
    }

    /// Watches the handle for admin commands.
    pub fn orders(&self) -> watch::Receiver<Option<AdminClient>> {
        self.orders.subscribe()
    }

    /// Updates the bootstrap policy after peer discovery. Discovered peers may join unless they were removed
    /// explicitly; [`Self::retire_absent`] removes missing ones.
    fn update_bootstrap(&mut self, before: &Config, config: &Config) {
        let told = before.start_as_leader && before.remote_peers == config.remote_peers;
        self.settings.bootstrap = match config.start_as_leader {
            false => Bootstrap::Never,
            true if told => return,
            // Peers were discovered, so all of them must confirm that no cluster exists.
            true => Bootstrap::AllAgree,
        };
        if let Some(node) = &self.node {
            node.set_bootstrap(self.settings.bootstrap);
        }
    }

    /// Requests the removal of members that are long missing and unresponsive.
    fn retire_absent(&mut self, config: &Config) {
        if self.absences.is_none() {
            return;
        }
        // No member counts as missing before discovery has found peers.
        let missing: Vec<String> = match config.remote_peers.is_empty() {
            true => Vec::new(),
            false => self.unnamed(config).into_iter().map(|peer| peer.id).collect(),
        };
        let Some(absences) = &mut self.absences else { return };
        let lasting = absences.update(&missing, Instant::now());
        let orders: Vec<_> =
            lasting.into_iter().map(|host| AdminCommand::Retire { host }).collect();
        if let (Some(way), false) = (self.orders.borrow().clone(), orders.is_empty()) {
            tokio::spawn(change_hosts(way, orders));
        }
    }

    /// Records another host's claim to a VIP.
    pub fn hear(&self, claim: &Claim) {
        self.last_claim.record(claim);
    }

    /// Restarts the node if it has failed.
    async fn restart_if_failed(&mut self) {
        let failed = self.node.is_none() || self.standing.borrow().failed;
        if !failed || self.restarted_at.elapsed() < RESTART_INTERVAL {
            return;
        }
        self.restarted_at = Instant::now();
        self.watch.abort();
        self.orders.send_replace(None);
        self.post.send_replace(None);
        match self.node.take().map(Arc::try_unwrap) {
            Some(Ok(node)) => node.abort().await,
            // The watchdog task still holds the node; retry later.
            Some(Err(node)) => {
                self.node = Some(node);
                return;
            }
            None => {}
        }
        match start(&self.settings, &self.fence).await {
            Ok(node) => {
                tracing::info!("restarted the quorum node");
                (self.standing, self.applied) = (node.standing(), node.applied());
                node.set_reserve(self.reserve);
                self.orders.send_replace(Some(node.orders()));
                if let Some(receiver) = &self.receiver {
                    node.set_receiver(Arc::clone(receiver));
                }
                self.post.send_replace(Some(node.post()));
                let (eligible, heartbeat) = (self.eligible.subscribe(), self.heartbeat.clone());
                self.watch = tokio::spawn(forward_eligibility(
                    eligibility_setter(&node),
                    eligible,
                    heartbeat,
                ));
                self.node = Some(node);
            }
            Err(error) => tracing::error!("failed to restart the quorum node, retrying: {error:#}"),
        }
    }
}

impl Election for Member {
    /// Admits peers that were added to the configuration, and removes those that were deleted from it.
    fn configure(&mut self, before: &Config, config: &Config) {
        if let (config::Election::Quorum(old), config::Election::Quorum(new)) =
            (&before.election, &config.election)
            && old.secret != new.secret
        {
            self.secret.set_source(&new.secret);
        }
        self.settings.vips = vips(config);
        self.settings.peers = config.remote_peers.iter().map(peer).collect();
        if let Some(node) = &self.node {
            node.set_vips(self.settings.vips.clone());
            node.set_peers(self.settings.peers.clone());
        }
        if self.absences.is_some() {
            self.update_bootstrap(before, config);
            return;
        }
        let added = missing(config, before).map(|host| AdminCommand::Admit { host });
        let removed = missing(before, config).map(|host| AdminCommand::Remove { host });
        let changes: Vec<_> = added.chain(removed).collect();
        if changes.is_empty() {
            return;
        }
        match self.orders.borrow().clone() {
            Some(orders) => drop(tokio::spawn(change_hosts(orders, changes))),
            None => tracing::error!(
                changes = changes.iter().map(describe).collect::<Vec<_>>().join(", "),
                "failed to change quorum membership: the local node is not running; retry with \
                 `kube-vip peers`"
            ),
        }
    }

    fn standings(&self, config: &Config) -> VipRoles {
        let (status, applied) = (self.standing.borrow(), self.applied.borrow());
        let cluster = &applied.cluster;
        let of = |vip| {
            if let Some(epoch) = status.holding.get(vip) {
                return VipRole::Owner { epoch: *epoch };
            }
            // A VIP assigned to this host has no owner until it is granted.
            let host = cluster.assignments.get(vip).and_then(|it| cluster.hosts.get(&it.node));
            let host = host.filter(|host| host.name != self.settings.name);
            VipRole::Follower { owner: host.map(|host| (&host.name).into()) }
        };
        config.vips.addresses().map(|vip| (*vip, of(vip))).collect()
    }

    fn holds(&self, _lease: Option<&kube_vip_kubernetes::lease::LeaseName>) -> bool {
        self.standing.borrow().role == node::Role::Leader
    }

    fn summary(&self) -> Summary {
        Summary {
            can_hand_over: !self.standing.borrow().holding.is_empty(),
            leads: None,
            first_epoch: 1,
            seed: self.settings.protection.keyring().map(Keyring::seed),
            notice: self.secret.exposure_warning(),
            changes_in: self.carrier.changes_in(Instant::now()),
        }
    }

    fn set_eligibility(&mut self, config: &Config, eligibility: Eligibility<'_>) {
        let is_anothers = |it: &VipRole| matches!(it, VipRole::Follower { owner: Some(_) });
        let others = self.standings(config).values().any(is_anothers);
        let linked = eligibility.has_carrier(&config.interface);
        let eligible = self.carrier.may_own(linked, others, Instant::now())
            && eligibility.fenced
            && !eligibility.leaving;
        self.eligible.send_if_modified(|old| std::mem::replace(old, eligible) != eligible);
    }

    fn set_priority(&mut self, _config: &Config, priority: Priority<'_>) {
        self.reserve = priority.degraded || priority.catching_up;
        if let Some(node) = &self.node {
            node.set_reserve(self.reserve);
        }
    }

    fn tick<'a>(&'a mut self, config: &'a Config, _ports: &'a ServicePorts) -> BoxFuture<'a, ()> {
        Box::pin(async {
            self.restart_if_failed().await;
            self.retire_absent(config);
        })
    }

    fn changed(&mut self, _last: LoopIteration) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let changed = tokio::select! {
                changed = self.standing.changed() => changed,
                changed = self.applied.changed() => changed,
            };
            if changed.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Self { node, watch, .. } = *self;
            watch.abort();
            let _ = watch.await;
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

async fn start(settings: &Settings, fence: &Fence) -> anyhow::Result<Arc<Node>> {
    let (clock, writer) = (Arc::new(KernelClock), Arc::new(Writer(fence.clone())));
    let node = Node::start(settings.clone(), clock, writer).await?;
    // The host is ineligible until the main loop reports otherwise.
    node.set_eligible(false);
    Ok(Arc::new(node))
}

/// IDs of the peers that are in `named` but not in `other`.
fn missing<'a>(named: &'a Config, other: &'a Config) -> impl Iterator<Item = String> + 'a {
    let missing = |id: &&String| other.remote_peers.iter().all(|peer| peer.id != **id);
    named.remote_peers.iter().map(|peer| &peer.id).filter(missing).cloned()
}

fn eligibility_setter(node: &Arc<Node>) -> impl Fn(bool) + Send + use<> {
    let node = Arc::clone(node);
    move |eligible| node.set_eligible(eligible)
}

/// The clock that the eBPF programs use.
struct KernelClock;

impl Clock for KernelClock {
    fn now(&self) -> Boot {
        Boot(boot_time())
    }
}

/// Writes quorum leases to the data plane's fence.
struct Writer(Fence);

impl node::Fence for Writer {
    fn write(&self, lease: &Lease) -> io::Result<()> {
        let result = match lease.until {
            Boot(0) => self.0.withdraw(&lease.vip),
            Boot(until) => self.0.offer(&lease.vip, Term { epoch: lease.epoch, until }),
        };
        result.map_err(io::Error::other)
    }
}

fn vips(config: &Config) -> BTreeMap<IpAddr, Vip> {
    let elected = config.vips.iter().filter_map(|(address, vip)| {
        let Owner::Hosts { prefer } = &vip.owner else { return None };
        Some((*address, Vip { prefer: prefer.clone() }))
    });
    elected.collect()
}

fn peer(peer: &Peer) -> node::Peer {
    node::Peer { name: peer.id.clone(), addresses: peer.socket_addresses() }
}

/// Checks the secret, before anything is changed on the host.
///
/// # Errors
/// The secret is missing or invalid.
pub fn check(quorum: &Quorum) -> anyhow::Result<()> {
    secret::protection(&quorum.secret).map(drop)
}

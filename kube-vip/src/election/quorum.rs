//! A majority of the hosts says who owns which VIP, and for how long.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use kube_vip_quorum::cluster::Vip;
use kube_vip_quorum::grant::Lease;
use kube_vip_quorum::messaging::{Post, Receiver};
use kube_vip_quorum::node::{self, Bootstrap, Node, Order, OrderError, Orders, Settings};
use kube_vip_quorum::raft::Applied;
use kube_vip_quorum::readiness::Sight;
use kube_vip_quorum::time::{Boot, Clock};
use kube_vip_quorum::transport::Keyring;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::absent_members::Absences;
use super::bootstrap_probe::{self, Heard};
use super::carrier::Carrier;
use super::secret::{self, Follower};
use super::watchdog::watch_over;
use super::{Election, Eligibility, Priority, Summary, Turn};
use crate::config::{self, Config, Owner, Peer, Quorum, ServicePorts};
use crate::dataplane::{Fence, Term};
use crate::host::boot_time;
use crate::observe::conflicts::Claim;
use crate::settings::Unlinked;
use crate::view::{Standing, Standings};

/// A host that may begin a new cluster looks for one that long first.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(3);

/// A host that starts hears within this time what the others have agreed on, if there are others.
const CATCH_UP: Duration = Duration::from_millis(500);

/// A host whose log has ended (a full disk, for instance) tries this often to take part again.
const REVIVAL: Duration = Duration::from_secs(5);

/// This host among the others.
pub struct Member {
    settings: Settings,
    secret: Follower,
    fence: Fence,
    node: Option<Arc<Node>>,
    /// Where a node is not there, the last one's.
    standing: watch::Receiver<node::Standing>,
    applied: watch::Receiver<Applied>,
    orders: watch::Sender<Option<Orders>>,
    post: watch::Sender<Option<Post>>,
    receiver: Option<Arc<dyn Receiver>>,
    reserve: bool,
    /// Of the first uplink.
    carrier: Carrier,
    /// Whether this host can answer for VIPs.
    eligible: watch::Sender<bool>,
    /// When the main loop came round last.
    heartbeat: watch::Receiver<Instant>,
    watch: JoinHandle<()>,
    /// Some backends had not been looked at for long enough when the others were told last.
    unsure: bool,
    /// When this host tried last to take part again.
    revived: Instant,
    /// Who is missing, where the other hosts are found.
    absences: Option<Absences>,
    /// What others claim.
    heard: Heard,
}

impl Member {
    /// Takes part from now on. `heartbeat` is when the agent last came round.
    ///
    /// # Errors
    /// The secret, the state directory or the port does not work.
    pub async fn start(
        config: &Config,
        quorum: &Quorum,
        fence: Fence,
        unlinked: Unlinked,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        let protection = secret::protection(&quorum.secret)?;
        let addresses = addresses(&config.local_peer);
        let mut listen = *addresses.first().context("localPeer has no address to listen at")?;
        if quorum.discovered {
            // Others may have found another address of this host.
            listen.set_ip(match listen.ip() {
                IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            });
        }
        let heard = Heard::default();
        let settings = Settings {
            directory: quorum.state_dir.join(&config.instance),
            name: config.local_peer.id.clone(),
            listen,
            addresses: addresses.clone(),
            weight: quorum.weight,
            peers: config.remote_peers.iter().map(peer).collect(),
            vips: vips(config),
            protection,
            timing: quorum.timing,
            bootstrap: if config.start_as_leader { Bootstrap::Told } else { Bootstrap::Never },
            bootstrap_wait: BOOTSTRAP_WAIT,
            lookout: bootstrap_probe::on(config, &heard),
        };
        // A process that was killed may have left a lease that its successor knows nothing of, and
        // would say it has given back.
        fence.end_left()?;
        let node = start(&settings, &fence).await?;
        // Else the first tables would have the backends that all others leave out.
        node.catch_up(CATCH_UP).await;
        let (standing, applied) = (node.standing(), node.applied());
        let orders = watch::Sender::new(Some(node.orders()));
        let post = watch::Sender::new(Some(node.post()));
        let eligible = watch::Sender::new(false);
        let watch = tokio::spawn(watch_over(tell(&node), eligible.subscribe(), heartbeat.clone()));
        Ok(Self {
            secret: Follower::new(&quorum.secret, &settings.protection),
            settings,
            fence,
            node: Some(node),
            standing,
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
            revived: Instant::now(),
            absences: quorum.discovered.then(Absences::default),
            heard,
        })
    }

    /// What this host is among the others.
    pub fn standing(&self) -> node::Standing {
        self.standing.borrow().clone()
    }

    /// What the hosts have agreed to leave out; nothing without a majority.
    pub fn unready(&self) -> Option<BTreeSet<String>> {
        let agreeing = self.standing.borrow().agreeing;
        agreeing.then(|| self.applied.borrow().cluster.unready.clone())
    }

    /// Tells the others what this host sees of backends.
    pub fn tell(&mut self, sights: &BTreeMap<String, Sight>) {
        self.unsure = sights.values().any(|sight| *sight == Sight::Unsure);
        if let Some(node) = &self.node {
            node.set_sights(sights);
        }
    }

    /// Whether it was not sure of all of them.
    pub fn was_unsure(&self) -> bool {
        self.unsure
    }

    /// The way to the other hosts, for what agents say to each other besides.
    pub fn post(&self) -> watch::Receiver<Option<Post>> {
        self.post.subscribe()
    }

    /// Who takes that here.
    pub fn set_receiver(&mut self, receiver: Arc<dyn Receiver>) {
        if let Some(node) = &self.node {
            node.set_receiver(Arc::clone(&receiver));
        }
        self.receiver = Some(receiver);
    }

    /// The other hosts that take part and that the file does not name.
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

    /// A way to the leader.
    pub fn orders(&self) -> watch::Receiver<Option<Orders>> {
        self.orders.subscribe()
    }

    /// Goes by hosts that were found. They may join, because this host knows them, unless somebody
    /// has removed them; who is missing is not removed before [`Self::miss`] says so.
    fn find(&mut self, before: &Config, config: &Config) {
        let told = before.start_as_leader && before.remote_peers == config.remote_peers;
        self.settings.bootstrap = match config.start_as_leader {
            false => Bootstrap::Never,
            true if told => return,
            // There are others: they have to agree.
            true => Bootstrap::AllAgree,
        };
        if let Some(node) = &self.node {
            node.set_bootstrap(self.settings.bootstrap);
        }
    }

    /// Has hosts removed that have been missing for long and are silent.
    fn miss(&mut self, config: &Config) {
        if self.absences.is_none() {
            return;
        }
        // Before the others have been found nobody is missing.
        let missing: Vec<String> = match config.remote_peers.is_empty() {
            true => Vec::new(),
            false => self.unnamed(config).into_iter().map(|peer| peer.id).collect(),
        };
        let Some(absences) = &mut self.absences else { return };
        let lasting = absences.note(&missing, Instant::now());
        let orders: Vec<_> = lasting.into_iter().map(|host| Order::Retire { host }).collect();
        if let (Some(way), false) = (self.orders.borrow().clone(), orders.is_empty()) {
            tokio::spawn(change_hosts(way, orders));
        }
    }

    /// Somebody else claims a VIP.
    pub fn hear(&self, claim: &Claim) {
        self.heard.note(claim);
    }

    /// Takes part again, if this host's log has ended.
    async fn revive(&mut self) {
        let failed = self.node.is_none() || self.standing.borrow().failed;
        if !failed || self.revived.elapsed() < REVIVAL {
            return;
        }
        self.revived = Instant::now();
        self.watch.abort();
        self.orders.send_replace(None);
        self.post.send_replace(None);
        match self.node.take().map(Arc::try_unwrap) {
            Some(Ok(node)) => node.abort().await,
            // The task that watches has not ended yet.
            Some(Err(node)) => {
                self.node = Some(node);
                return;
            }
            None => {}
        }
        match start(&self.settings, &self.fence).await {
            Ok(node) => {
                tracing::info!("taking part again");
                (self.standing, self.applied) = (node.standing(), node.applied());
                node.set_reserve(self.reserve);
                self.orders.send_replace(Some(node.orders()));
                if let Some(receiver) = &self.receiver {
                    node.set_receiver(Arc::clone(receiver));
                }
                self.post.send_replace(Some(node.post()));
                let (eligible, heartbeat) = (self.eligible.subscribe(), self.heartbeat.clone());
                self.watch = tokio::spawn(watch_over(tell(&node), eligible, heartbeat));
                self.node = Some(node);
            }
            Err(error) => tracing::error!("cannot take part again yet: {error:#}"),
        }
    }
}

impl Election for Member {
    /// Hosts that the file names and did not name before may join,
    /// those that it names no more are removed.
    fn configure(&mut self, before: &Config, config: &Config) {
        if let (config::Election::Quorum(old), config::Election::Quorum(new)) =
            (&before.election, &config.election)
            && old.secret != new.secret
        {
            self.secret.take_up(&new.secret);
        }
        self.settings.vips = vips(config);
        self.settings.peers = config.remote_peers.iter().map(peer).collect();
        if let Some(node) = &self.node {
            node.set_vips(self.settings.vips.clone());
            node.set_peers(self.settings.peers.clone());
        }
        if self.absences.is_some() {
            self.find(before, config);
            return;
        }
        let added = missing(config, before).map(|host| Order::Admit { host });
        let removed = missing(before, config).map(|host| Order::Remove { host });
        let changes: Vec<_> = added.chain(removed).collect();
        if changes.is_empty() {
            return;
        }
        match self.orders.borrow().clone() {
            Some(orders) => drop(tokio::spawn(change_hosts(orders, changes))),
            None => tracing::error!(
                ?changes,
                "not done, because this host takes no part now; repeat it by `kube-vip peers`"
            ),
        }
    }

    fn standings(&self, config: &Config) -> Standings {
        let (standing, applied) = (self.standing.borrow(), self.applied.borrow());
        let cluster = &applied.cluster;
        let of = |vip| {
            if let Some(epoch) = standing.holding.get(vip) {
                return Standing::Owner { epoch: *epoch };
            }
            // What is assigned to this host is not owned before it is granted.
            let host = cluster.assignments.get(vip).and_then(|it| cluster.hosts.get(&it.node));
            let host = host.filter(|host| host.name != self.settings.name);
            Standing::Follower { owner: host.map(|host| (&host.name).into()) }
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
            notice: self.secret.exposed(),
            changes_in: self.carrier.changes_in(Instant::now()),
        }
    }

    fn set_eligibility(&mut self, config: &Config, eligibility: Eligibility<'_>) {
        let is_anothers = |it: &Standing| matches!(it, Standing::Follower { owner: Some(_) });
        let others = self.standings(config).values().any(is_anothers);
        let linked = eligibility.has_carrier(&config.interface);
        let eligible = self.carrier.lets_own(linked, others, Instant::now())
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
            self.revive().await;
            self.miss(config);
        })
    }

    fn changed(&mut self, _last: Turn) -> BoxFuture<'_, ()> {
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
                Some(Err(_)) => tracing::warn!("what this host owns ends by its deadline"),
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
    // Not before the main loop says so.
    node.set_eligible(false);
    Ok(Arc::new(node))
}

/// The peers that one file names and another does not.
fn missing<'a>(named: &'a Config, other: &'a Config) -> impl Iterator<Item = String> + 'a {
    let missing = |id: &&String| other.remote_peers.iter().all(|peer| peer.id != **id);
    named.remote_peers.iter().map(|peer| &peer.id).filter(missing).cloned()
}

/// Carries out what a changed file says of the hosts. Each host's agent does that for its own file,
/// so that most find it done.
async fn change_hosts(orders: Orders, changes: Vec<Order>) {
    for order in changes {
        match orders.give(order.clone()).await {
            Ok(()) => tracing::info!(?order, "as the changed configuration says"),
            Err(OrderError::Refused(why)) => tracing::info!(?order, "nothing to do: {why}"),
            Err(error) => {
                tracing::error!(?order, "not done, repeat it by `kube-vip peers`: {error}");
            }
        }
    }
}

fn tell(node: &Arc<Node>) -> impl Fn(bool) + Send + use<> {
    let node = Arc::clone(node);
    move |eligible| node.set_eligible(eligible)
}

/// The kernel programs' time.
struct KernelClock;

impl Clock for KernelClock {
    fn now(&self) -> Boot {
        Boot(boot_time())
    }
}

/// Leases go to the fence.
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

fn addresses(peer: &Peer) -> Vec<SocketAddr> {
    peer.addresses.iter().map(|ip| SocketAddr::new(*ip, peer.port)).collect()
}

fn peer(peer: &Peer) -> node::Peer {
    node::Peer { name: peer.id.clone(), addresses: addresses(peer) }
}

/// Checks the secret, before anything is changed on the host.
///
/// # Errors
/// There is no secret that protects the hosts' messages, or it is malformed.
pub fn check(quorum: &Quorum) -> anyhow::Result<()> {
    secret::protection(&quorum.secret).map(drop)
}

//! Connects the Lease elections to the other agents, so that ownership outlasts the API server.
//!
//! [`Group`] and [`Succession`](kube_vip_kubernetes::lease::Succession) decide. This module carries their messages
//! (`wire`), knows whose to accept (`directory`, `roster`), and asks the link (`link_check`).

mod directory;
mod link_check;
mod link_watch;
mod memory;
mod roster;
mod runner;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kube_vip_kubernetes::lease::{
    Group, LeaseId, LeaseName, Liveness, Rule, Settings, SharedGroup,
};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_quorum::transport::Keys;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use self::directory::{ContactInfo, Contacts, Directory};
use self::link_watch::LinkWatch;
use self::memory::SavedState;
use self::runner::{Gateway, Runner};
#[cfg(feature = "testing")]
pub use self::wire::claim;
use self::wire::{ETHERTYPE, Signer};
use crate::config::Config;
use crate::linux::{AsyncPacketSocket, PacketSocket, StateFile, boot_time, run_dir};
use crate::plan::{MoveCost, MoveCosts};
use crate::sources::links::Links;
use crate::sources::neighbours::Hops;
use crate::sources::probes::{Datagrams, Messages, WantedHeartbeats};
use crate::view::{DeadLinks, Mac};

/// Room for a burst in which all agents of a large cluster reply.
const QUEUED_FRAMES: usize = 1024;

/// Time allowed at shutdown for repeating the last claims.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// How the group finds its members.
pub(crate) struct Membership {
    /// The UDP port of this agent.
    pub(crate) port: u16,
    /// Keys are published on Nodes, not on the main Lease.
    pub(crate) has_services: bool,
    pub(crate) nodes: Option<watch::Receiver<Option<Nodes>>>,
}

/// The group's channels to the rest of the agent.
pub(crate) struct Connections {
    pub(crate) links: watch::Receiver<Links>,
    pub(crate) hops: watch::Receiver<Hops>,
    pub(crate) datagrams: Datagrams,
    pub(crate) heartbeats: watch::Sender<WantedHeartbeats>,
    pub(crate) liveness: watch::Receiver<BTreeMap<IpAddr, Liveness>>,
    pub(crate) messages: Messages,
    pub(crate) dead_links: watch::Sender<DeadLinks>,
    /// Addresses of this host for which another agent has answered.
    pub(crate) contested: mpsc::Sender<Vec<IpAddr>>,
}

/// A handle to the running group. Clones share it.
#[derive(Clone)]
pub(crate) struct AgentGroup {
    shared: Arc<Shared>,
}

/// The group's tasks, which end when this is dropped.
pub(crate) struct GroupTasks {
    pub(crate) handle: AgentGroup,
    /// For flow replication; derived from the saved key.
    pub(crate) mesh_keys: Keys,
    /// Dropping this makes `saver` save once more and end.
    stop_saver: oneshot::Sender<()>,
    saver: JoinHandle<()>,
    _tasks: JoinSet<()>,
}

/// Lock order: `directory`, then `group`.
struct Shared {
    node: String,
    key: String,
    main_lease: LeaseName,
    has_services: bool,
    directory: Mutex<Directory>,
    group: SharedGroup,
    config: watch::Sender<Config>,
    /// The interfaces on which addresses are answered.
    interfaces: watch::Sender<BTreeSet<u32>>,
    /// The contacts on the main Lease, once it exists.
    contacts: watch::Sender<Option<Contacts>>,
    intercepted_answers: mpsc::Sender<(IpAddr, Mac)>,
    move_costs: watch::Sender<MoveCosts>,
    dead_links: watch::Receiver<DeadLinks>,
    detection_time: watch::Sender<Duration>,
}

/// The group's state, for the status.
pub(crate) struct GroupReport {
    pub(crate) rule: Rule,
    pub(crate) kept: usize,
    pub(crate) has_dead_link: bool,
    /// A node that does not answer pings.
    pub(crate) unprobed: Option<String>,
    /// For how long the requests for all Leases have failed.
    pub(crate) without_api: Option<Duration>,
    /// This host hears no other agent, and owns no address.
    pub(crate) is_cut_off: bool,
    /// Another agent reaches the API server.
    pub(crate) peer_has_api: bool,
}

/// A Lease whose owner may be silent for `delay`.
pub(crate) struct DelayedLease {
    pub(crate) name: LeaseName,
    pub(crate) delay: Duration,
    /// `None` if only the owner knows.
    pub(crate) cost: Option<MoveCost>,
}

fn now() -> Duration {
    Duration::from_nanos(boot_time())
}

/// Loads the previous agent's private key and state from `file`, which stores the key as `seed`. Generates a new key if
/// that fails.
fn load_or_generate(file: &StateFile) -> anyhow::Result<(wire::Key, SavedState)> {
    if let Ok((saved, _)) = file.read::<SavedState>()
        && let Some(private_key) = wire::parse_key(&saved.seed)
    {
        return Ok((private_key, saved));
    }

    let random = ring::rand::generate(&ring::rand::SystemRandom::new()).ok();
    let private_key = random.context("failed to generate a key")?.expose();
    Ok((private_key, SavedState::default()))
}

/// Opens the packet socket on which the agents broadcast their claims to Leases.
fn open_claim_socket() -> std::io::Result<AsyncPacketSocket> {
    let socket = PacketSocket::open_for(ETHERTYPE)?;
    let _ = socket.reserve(QUEUED_FRAMES);
    AsyncPacketSocket::new(socket)
}

/// The Ethernet interfaces on which each Lease's addresses are answered. Routed and tunnelled addresses need none, so
/// their Lease may have an empty set. A Lease with no address that this host can serve is left out.
fn interfaces_by_lease<'a>(
    config: &'a Config,
    links: &Links,
) -> BTreeMap<Option<&'a LeaseName>, BTreeSet<u32>> {
    let mut by_lease = BTreeMap::<_, BTreeSet<u32>>::new();
    for vip in config.vips.records() {
        let interface = match config.interface_for(vip) {
            Some(name) if !vip.is_routed() => ethernet_index(links, name),
            _ => None,
        };

        if let Some(index) = interface {
            by_lease.entry(vip.lease()).or_default().insert(index);
        } else if vip.is_routed() || config.wireguard.is_some() {
            by_lease.entry(vip.lease()).or_default();
        }
    }
    by_lease
}

/// The index of an interface that has a MAC address.
fn ethernet_index(links: &Links, name: &str) -> Option<u32> {
    let link = links.get(name)?;
    if link.mac == Mac::default() { None } else { Some(link.index) }
}

impl GroupTasks {
    /// Starts the tasks through which this agent exchanges signed claims with the other agents, so that Leases keep an
    /// owner while the API server is down.
    ///
    /// It continues with the key and the members that this host's previous agent has saved, if any. `main` has the
    /// settings of the main Lease.
    pub(crate) fn start(
        config: &Config,
        main: &Settings,
        Membership { port, has_services, nodes }: Membership,
        connections: Connections,
    ) -> anyhow::Result<Self> {
        // The saved state is valid only for the same node, main Lease and kind of agent.
        let scope = format!("{} {} {has_services}", main.name, main.lease);
        let file = StateFile::new(&run_dir(), &config.instance, "election", &scope);
        let (seed, saved) = load_or_generate(&file)?;

        let signer = Signer::new(&seed).context("failed to derive a key")?;
        // These keys authenticate the mesh of connections over which flows are replicated.
        let mesh_keys = Keys::from_seed(&seed).context("failed to derive the replication key")?;
        let claim_socket = open_claim_socket()
            .context("failed to open a packet socket; add the capability NET_RAW")?;

        let key = signer.public_key();
        // The eBPF programs intercept ARP and neighbour discovery answers for VIPs, and report them through this queue.
        let (answer_sender, intercepted_answers) = mpsc::channel(QUEUED_FRAMES);
        let shared = Arc::new(Shared::new(
            config,
            main,
            has_services,
            key.clone(),
            saved,
            answer_sender,
            connections.dead_links.subscribe(),
        ));
        shared.read_nodes(nodes.as_ref());

        let mut tasks = JoinSet::new();
        // Without Services, an agent may have no permission for Nodes, so it publishes its key on the main Lease.
        if !has_services {
            let contact = ContactInfo { key, port, addresses: Vec::new() };
            let server = main.server.clone();
            let lease = main.lease.clone();
            tasks.spawn(roster::keep_listed(Arc::clone(&shared), server, lease, contact));
        }

        let runner = Runner {
            shared: Arc::clone(&shared),
            connections,
            nodes,
            signer,
            link_watch: LinkWatch::default(),
            gateway: Gateway::default(),
            probed_nodes: BTreeMap::new(),
            claim_socket,
            intercepted_answers,
        };
        tasks.spawn(runner.run());

        let (stop_saver, stopped) = oneshot::channel();
        let seed = wire::format_key(&seed);
        let saver =
            tokio::spawn(memory::save_periodically(Arc::clone(&shared), file, seed, stopped));
        Ok(Self { handle: AgentGroup { shared }, mesh_keys, stop_saver, saver, _tasks: tasks })
    }

    /// Waits up to [`FLUSH_TIMEOUT`] until this agent's last claims have been sent to the others, and then saves the
    /// state for the next agent.
    pub(crate) async fn stop(self) {
        let flush = async {
            let has_unsent_claims = || self.handle.shared_group().with(|group| group.has_news());
            while has_unsent_claims() {
                sleep(FLUSH_TIMEOUT / 10).await;
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flush).await;

        // Dropping the sender makes the task save once more and end.
        drop(self.stop_saver);
        let _ = self.saver.await;
    }
}

impl AgentGroup {
    pub(super) fn shared_group(&self) -> &SharedGroup {
        &self.shared.group
    }

    /// `None` is the main Lease.
    fn lease_id(&self, lease: Option<&LeaseName>) -> LeaseId {
        LeaseId::of(lease.unwrap_or(&self.shared.main_lease))
    }

    /// The key that other agents need.
    pub(crate) fn public_key(&self) -> String {
        self.shared.key.clone()
    }

    pub(super) fn configure(&self, config: &Config) {
        self.shared.config.send_replace(config.clone());
    }

    /// Tells the group on which interfaces the addresses of each of `leases` are answered; `None` is the main Lease. A
    /// Lease without addresses gets the main uplink, unless all VIPs are routed.
    pub(super) fn set_links<'a>(
        &self,
        leases: impl Iterator<Item = Option<&'a LeaseName>>,
        config: &'a Config,
        links: &Links,
    ) {
        let mut used = interfaces_by_lease(config, links);
        let is_routed = config.is_only_routed() || config.wireguard.is_some();
        let uplink = if is_routed { None } else { ethernet_index(links, &config.interface) };

        let mut by_lease = BTreeMap::new();
        for lease in leases {
            let interfaces = used.remove(&lease).unwrap_or_else(|| BTreeSet::from_iter(uplink));
            by_lease.insert(lease, interfaces);
        }

        self.shared.interfaces.send_replace(by_lease.values().flatten().copied().collect());
        self.shared.group.with(|group| {
            for (lease, interfaces) in by_lease {
                group.set_links(self.lease_id(lease), interfaces);
            }
        });
    }

    /// Tells the group which Leases cannot move without ending connections. Their owner may be silent for
    /// `failover_delay` before it is replaced.
    pub(super) fn set_move_costs(&self, costs: &MoveCosts, failover_delay: Duration) {
        let costly = costs.keys().map(|lease| self.lease_id(lease.as_ref())).collect();
        self.shared.group.with(|group| group.set_failover_delay(failover_delay, &costly));
        self.shared.move_costs.send_replace(costs.clone());
    }

    /// Lists the Leases that have VIPs and a failover delay, which is how long a silent owner is tolerated. Each entry
    /// also says what a move would break, if this host knows that.
    pub(crate) fn delayed_leases(&self) -> Vec<DelayedLease> {
        let vips = self.shared.config.borrow().vips.clone();
        let keys: BTreeSet<_> = vips.records().map(|vip| vip.lease().cloned()).collect();

        let mut delayed = Vec::new();
        // The main Lease has the key `None`.
        for key in keys {
            let cost = self.shared.move_costs.borrow().get(&key).cloned();
            let name = key.unwrap_or_else(|| self.shared.main_lease.clone());
            let delay = self.shared.group.with(|group| group.failover_delay(LeaseId::of(&name)));
            if let Some(delay) = delay {
                delayed.push(DelayedLease { name, delay, cost });
            }
        }
        delayed
    }

    /// Whether another agent would be a better holder of the main Lease: it reaches the API server, and would take the
    /// Lease at once. `None` if there are no other agents, or this one cannot rely on their messages.
    pub(super) fn has_better_peer(&self) -> Option<bool> {
        let lease = LeaseId::of(&self.shared.main_lease);
        self.shared.group.with(|group| group.has_better_owner(now(), lease))
    }

    /// Updates the known agents from their contact info (key, port and addresses) in the annotations of the main Lease.
    ///
    /// Does nothing if this agent serves Services, because it then finds the others on their Nodes.
    pub(super) fn observe(&self, annotations: &BTreeMap<String, String>) {
        if self.shared.has_services {
            return;
        }

        let contacts = roster::contacts(annotations);
        let mut directory = self.shared.directory.lock();
        directory.read_contacts(&contacts);
        self.shared.group.with(|group| directory.apply_to(group));
        self.shared.contacts.send_replace(Some(contacts));
    }

    /// Tells the group's link checks that the host `mac` has claimed `address`, with an ARP or neighbour discovery
    /// answer. The eBPF programs intercept such answers, so the checks' own socket does not see them.
    pub(crate) fn report_claim(&self, address: IpAddr, mac: Mac) {
        let _ = self.shared.intercepted_answers.try_send((address, mac));
    }

    /// Whether a MAC address is that of an agent.
    pub(crate) fn is_agent(&self, mac: Mac) -> bool {
        self.shared.directory.lock().agents.values().any(|agent| agent.macs.contains(&mac))
    }

    /// How long it took to notice that this host's `interface` is dead although it has a carrier. Zero if it is not
    /// dead.
    pub(super) fn dead_link_detection_time(&self, interface: u32) -> Duration {
        let is_own_link_dead = self.shared.dead_links.borrow().own.contains(&interface);
        if is_own_link_dead { *self.shared.detection_time.borrow() } else { Duration::ZERO }
    }

    /// Tells the other agents whether this host has lost one of a Lease's links. Returns true if it has, and none of
    /// them would be a better owner.
    pub(super) fn report_and_compare_lost_link(
        &self,
        lease: Option<&LeaseName>,
        is_lost: bool,
    ) -> bool {
        let lease = self.lease_id(lease);
        self.shared.group.with(|group| {
            group.set_lost_link(lease, is_lost);
            // An agent announces itself as a "reserve" if it would be a poor owner, for example after losing a link.
            is_lost && group.are_all_reserves(now(), lease)
        })
    }

    /// Whether any other agent is heard.
    pub(super) fn is_any_peer_alive(&self) -> bool {
        let directory = self.shared.directory.lock();
        self.shared.group.with(|group| directory.agents.keys().any(|node| group.hears(now(), node)))
    }

    /// Whether this host misses the messages of the agent on `node`, which would arrive if that agent were running.
    pub(super) fn is_silent(&self, node: &str) -> bool {
        self.shared.group.with(|group| group.misses(now(), node))
    }

    /// Whether the agent on `node` is alive but cannot reach the API server, while this agent can. The group calls such
    /// an agent outdated.
    pub(super) fn peer_lacks_api(&self, node: &str) -> bool {
        self.shared.group.with(|group| group.is_outdated(now(), node))
    }

    /// Whether this host used to receive frames from the agent on `node`, and no longer receives its messages.
    pub(crate) fn has_lost(&self, node: &str) -> bool {
        self.shared.group.with(|group| {
            let was_heard_on_a_link = !group.links_of(node).is_empty();
            was_heard_on_a_link && group.misses(now(), node)
        })
    }

    /// Whether this host reaches neither the API server nor the agent that should be running on `node`.
    pub(crate) fn is_absent_in_outage(&self, node: &str) -> bool {
        let has_agent =
            self.shared.directory.lock().agents.get(node).is_some_and(|agent| agent.is_expected);
        if !has_agent {
            return false;
        }
        self.shared.group.with(|group| group.api_failed().is_some() && !group.hears(now(), node))
    }

    /// Makes the agents announce whether they are "reserves", which wait for others to take the main Lease first. They
    /// then do not all wait for each other.
    pub(super) fn enable_waiting_announcements(&self) {
        let lease = LeaseId::of(&self.shared.main_lease);
        self.shared.group.with(|group| group.announce_reserves(lease));
    }

    /// Whether this or any other agent reaches the API server.
    pub(super) fn reaches_api(&self) -> bool {
        self.shared.group.with(|group| group.api_failed().is_none() || group.peer_has_api(now()))
    }

    /// Whether another agent may still answer for the addresses of `lease` although it cannot renew it. That is
    /// possible for one lease `duration` after that agent's last claim.
    pub(super) fn is_kept_elsewhere(&self, lease: &LeaseName, duration: Duration) -> bool {
        self.shared.group.with(|group| group.is_kept_elsewhere(now(), LeaseId::of(lease), duration))
    }

    /// Summarises the group's state for the status: how it would elect without the API server, and how long any API
    /// outage has lasted.
    pub(crate) fn report(&self) -> GroupReport {
        self.shared.group.with(|group| GroupReport {
            rule: group.rule(now()),
            // The number of Leases that this host owns without the API server.
            kept: group.kept(),
            has_dead_link: !self.shared.dead_links.borrow().own.is_empty(),
            // A node whose agent is heard although it answers no pings.
            unprobed: group.unprobed(now()),
            without_api: group.api_failed().map(|since| now().saturating_sub(since)),
            is_cut_off: group.is_isolated(now()) && !group.holds_any(),
            peer_has_api: group.peer_has_api(now()),
        })
    }
}

impl Shared {
    /// Creates the state that the group's tasks share, with the agents and Leases that the previous agent has `saved`.
    ///
    /// `main` has the election settings of the main Lease, which include this node's name. `key` is this agent's public
    /// key. `intercepted_answers` queues the ARP and neighbour discovery answers that the eBPF programs report.
    fn new(
        config: &Config,
        main: &Settings,
        has_services: bool,
        key: String,
        saved: SavedState,
        intercepted_answers: mpsc::Sender<(IpAddr, Mac)>,
        dead_links: watch::Receiver<DeadLinks>,
    ) -> Self {
        let node = main.name.clone();
        let mut directory = Directory::new(node.clone(), key.clone(), has_services);
        let mut group = Group::new(node.clone());
        saved.restore(&mut directory, &mut group);

        Self {
            node,
            key,
            main_lease: main.lease.clone(),
            has_services,
            directory: Mutex::new(directory),
            group: SharedGroup::new(group),
            config: watch::Sender::new(config.clone()),
            interfaces: watch::Sender::default(),
            // The agents' keys and addresses on the main Lease, which has not been read yet.
            contacts: watch::Sender::default(),
            intercepted_answers,
            move_costs: watch::Sender::default(),
            detection_time: watch::Sender::default(),
            dead_links,
        }
    }

    /// Updates the known agents from the latest Nodes, and passes them to the election. Does nothing until the Nodes
    /// have been listed.
    fn read_nodes(&self, nodes: Option<&watch::Receiver<Option<Nodes>>>) {
        let Some(receiver) = nodes else { return };
        let latest = receiver.borrow();
        let Some(nodes) = latest.as_ref() else { return };

        let mut directory = self.directory.lock();
        directory.read_nodes(nodes, |node| self.group.with(|group| group.is_holder(node)));
        self.group.with(|group| directory.apply_to(group));
    }
}

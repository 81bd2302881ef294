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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use kube_vip_kubernetes::lease::{
    Group, LeaseId, LeaseName, Liveness, Rule, Settings, SharedGroup,
};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_quorum::transport::Keys;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use self::directory::{Card, Cards, Directory};
use self::link_watch::LinkWatch;
use self::memory::Memory;
use self::runner::Runner;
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
pub(crate) struct AgentGroup(Arc<Shared>);

/// The group's tasks, which end when this is dropped.
pub(crate) struct GroupTasks {
    pub(crate) handle: AgentGroup,
    /// For flow replication; derived from the saved key.
    pub(crate) mesh_keys: Keys,
    saver: (oneshot::Sender<()>, JoinHandle<()>),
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
    /// The cards on the main Lease, once it exists.
    cards: watch::Sender<Option<Cards>>,
    dropped_claims: mpsc::Sender<(IpAddr, Mac)>,
    costs: watch::Sender<MoveCosts>,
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

impl GroupTasks {
    /// Continues with the key and members of this host's previous agent, if it has left them.
    pub(crate) fn start(
        config: &Config,
        main: &Settings,
        Membership { port, has_services, nodes }: Membership,
        connections: Connections,
    ) -> anyhow::Result<Self> {
        let scope = format!("{} {} {has_services}", main.name, main.lease);
        let file = StateFile::new(&run_dir(), &config.instance, "election", &scope);
        let memory = file.read::<Memory>().ok().map(|(memory, _)| memory);
        let known = memory.and_then(|it| Some((wire::parse_key(&it.seed)?, it)));
        let (seed, memory) = match known {
            Some(known) => known,
            None => {
                let random = ring::rand::generate(&ring::rand::SystemRandom::new()).ok();
                (random.context("failed to generate a key")?.expose(), Memory::default())
            }
        };
        let signer = Signer::new(&seed).context("failed to derive a key")?;
        let mesh_keys = Keys::from_seed(&seed).context("failed to derive the replication key")?;
        let frames = PacketSocket::open_for(ETHERTYPE).and_then(|socket| {
            let _ = socket.reserve(QUEUED_FRAMES);
            AsyncPacketSocket::new(socket)
        });
        let frames =
            frames.context("failed to open a packet socket; add the capability NET_RAW")?;

        let (node, key) = (main.name.clone(), signer.public_key());
        let mut directory = Directory::new(node.clone(), key.clone(), has_services);
        let mut group = Group::new(node.clone());
        memory.restore(&mut directory, &mut group);
        let (claims, dropped_claims) = mpsc::channel(QUEUED_FRAMES);
        let shared = Arc::new(Shared {
            node,
            key: key.clone(),
            main_lease: main.lease.clone(),
            has_services,
            directory: Mutex::new(directory),
            group: SharedGroup::new(group),
            config: watch::Sender::new(config.clone()),
            interfaces: watch::Sender::default(),
            cards: watch::Sender::default(),
            dropped_claims: claims,
            costs: watch::Sender::default(),
            detection_time: watch::Sender::default(),
            dead_links: connections.dead_links.subscribe(),
        });
        shared.read_nodes(nodes.as_ref());

        let (mut tasks, (end, ended)) = (JoinSet::new(), oneshot::channel());
        let saver = memory::save(Arc::clone(&shared), file, wire::format_key(&seed), ended);
        if !has_services {
            let card = Card { key, port, addresses: Vec::new() };
            let (server, lease) = (main.server.clone(), main.lease.clone());
            tasks.spawn(roster::maintain(Arc::clone(&shared), server, lease, card));
        }
        let handle = AgentGroup(Arc::clone(&shared));
        let link_watch = LinkWatch::default();
        let runner = Runner {
            shared,
            connections,
            nodes,
            signer,
            link_watch,
            monitored: BTreeMap::new(),
            frames,
            dropped_claims,
        };
        tasks.spawn(runner.run());
        Ok(Self { handle, mesh_keys, saver: (end, tokio::spawn(saver)), _tasks: tasks })
    }

    /// Sends the last claims, and saves the state.
    pub(crate) async fn stop(self) {
        let flush = async {
            while self.handle.group().with(|group| group.has_news()) {
                sleep(FLUSH_TIMEOUT / 10).await;
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flush).await;
        let (end, saver) = self.saver;
        drop(end);
        let _ = saver.await;
    }
}

impl AgentGroup {
    pub(super) fn group(&self) -> &SharedGroup {
        &self.0.group
    }

    /// The key that other agents need.
    pub(crate) fn public_key(&self) -> String {
        self.0.key.clone()
    }

    pub(super) fn configure(&self, config: &Config) {
        self.0.config.send_replace(config.clone());
    }

    /// Finds the interfaces of these Leases; `None` is the main one. A Lease without any has the first uplink.
    pub(super) fn set_links<'a>(
        &self,
        leases: impl Iterator<Item = Option<&'a LeaseName>>,
        config: &'a Config,
        all: &Links,
    ) {
        let index =
            |name: &String| Some(all.get(name).filter(|it| it.mac != Mac::default())?.index);
        let mut used = BTreeMap::<_, BTreeSet<u32>>::new();
        for vip in config.vips.records() {
            let link = config.interface_for(vip).filter(|_| !vip.is_routed()).and_then(index);
            if link.is_some() || vip.is_routed() || config.wireguard.is_some() {
                used.entry(vip.lease()).or_default().extend(link);
            }
        }
        let is_routed = config.is_only_routed() || config.wireguard.is_some();
        let first = || index(&config.interface).filter(|_| !is_routed).into_iter().collect();
        let links: BTreeMap<_, _> =
            leases.map(|lease| (lease, used.remove(&lease).unwrap_or_else(first))).collect();
        self.0.interfaces.send_replace(links.values().flatten().copied().collect());
        self.0.group.with(|group| {
            for (lease, links) in links {
                group.set_links(LeaseId::of(lease.unwrap_or(&self.0.main_lease)), links);
            }
        });
    }

    pub(super) fn set_move_costs(&self, costs: &MoveCosts, failover_delay: Duration) {
        let leases = costs.keys().map(|lease| lease.as_ref().unwrap_or(&self.0.main_lease));
        let costly = leases.map(LeaseId::of).collect();
        self.0.group.with(|group| group.set_failover_delay(failover_delay, &costly));
        self.0.costs.send_replace(costs.clone());
    }

    pub(crate) fn delayed_leases(&self) -> Vec<DelayedLease> {
        let vips = self.0.config.borrow().vips.clone();
        let keys: BTreeSet<_> = vips.records().map(|vip| vip.lease().cloned()).collect();

        let mut delayed = Vec::new();
        for key in keys {
            let cost = self.0.costs.borrow().get(&key).cloned();
            let name = key.unwrap_or_else(|| self.0.main_lease.clone());
            if let Some(delay) = self.0.group.with(|group| group.failover_delay(LeaseId::of(&name)))
            {
                delayed.push(DelayedLease { name, delay, cost });
            }
        }
        delayed
    }

    /// See [`Group::has_better_owner`]; for the main Lease.
    pub(super) fn has_better_owner(&self) -> Option<bool> {
        self.0.group.with(|group| group.has_better_owner(now(), LeaseId::of(&self.0.main_lease)))
    }

    /// Reads a version of the main Lease.
    pub(super) fn observe(&self, annotations: &BTreeMap<String, String>) {
        if self.0.has_services {
            return;
        }
        let (cards, mut directory) = (roster::cards(annotations), self.0.directory());
        directory.read_cards(&cards);
        self.0.group.with(|group| directory.update(group));
        self.0.cards.send_replace(Some(cards));
    }

    /// Passes on another host's claim to an address, which the eBPF programs have reported.
    pub(crate) fn report_claim(&self, address: IpAddr, mac: Mac) {
        let _ = self.0.dropped_claims.try_send((address, mac));
    }

    /// Whether a MAC address is that of an agent.
    pub(crate) fn is_agent(&self, mac: Mac) -> bool {
        self.0.directory().agents.values().any(|agent| agent.macs.contains(&mac))
    }

    /// See [`LinkWatch::detection_time`]. Zero unless this interface is such a port.
    pub(super) fn dead_port_detection_time(&self, interface: u32) -> Duration {
        let is_dead = self.0.dead_links.borrow().own.contains(&interface);
        if is_dead { *self.0.detection_time.borrow() } else { Duration::ZERO }
    }

    /// Tells the other agents whether this host has lost one of a Lease's links. Returns whether all of them have.
    pub(super) fn share_lost_link(&self, lease: Option<&LeaseName>, is_lost: bool) -> bool {
        let lease = LeaseId::of(lease.unwrap_or(&self.0.main_lease));
        self.0.group.with(|group| {
            group.set_lost_link(lease, is_lost);
            is_lost && group.are_all_reserves(now(), lease)
        })
    }

    /// Whether any other agent is heard.
    pub(super) fn is_any_peer_alive(&self) -> bool {
        let directory = self.0.directory();
        self.0.group.with(|group| directory.agents.keys().any(|node| group.hears(now(), node)))
    }

    pub(super) fn misses(&self, node: &str) -> bool {
        self.0.group.with(|group| group.misses(now(), node))
    }

    /// Whether an agent whose frames used to arrive is no longer heard.
    pub(crate) fn has_lost(&self, node: &str) -> bool {
        self.0.group.with(|group| !group.links_of(node).is_empty() && group.misses(now(), node))
    }

    /// Whether the API server is unreachable, and this node has an agent that is not heard.
    pub(crate) fn is_absent_in_outage(&self, node: &str) -> bool {
        let has_agent = self.0.directory().agents.get(node).is_some_and(|it| it.is_expected);
        has_agent && self.0.group.with(|it| it.api_failed().is_some() && !it.hears(now(), node))
    }

    /// Lets this host take the main Lease at once if no other agent has a healthy API server either.
    pub(super) fn announce_reserves(&self) {
        self.0.group.with(|group| group.announce_reserves(LeaseId::of(&self.0.main_lease)));
    }

    /// Whether this or any other agent reaches the API server.
    pub(super) fn reaches_api(&self) -> bool {
        self.0.group.with(|group| group.api_failed().is_none() || group.peer_has_api(now()))
    }

    pub(super) fn is_kept_elsewhere(&self, lease: &LeaseName, duration: Duration) -> bool {
        self.0.group.with(|group| group.is_kept_elsewhere(now(), LeaseId::of(lease), duration))
    }

    pub(crate) fn report(&self) -> GroupReport {
        self.0.group.with(|group| GroupReport {
            rule: group.rule(now()),
            kept: group.kept(),
            has_dead_link: !self.0.dead_links.borrow().own.is_empty(),
            unprobed: group.unprobed(now()),
            without_api: group.api_failed().map(|since| now().saturating_sub(since)),
        })
    }
}

impl Shared {
    fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_nodes(&self, nodes: Option<&watch::Receiver<Option<Nodes>>>) {
        if let Some(Some(nodes)) = nodes.map(watch::Receiver::borrow).as_deref() {
            let mut directory = self.directory();
            directory.read_nodes(nodes, |node| self.group.with(|group| group.is_holder(node)));
            self.group.with(|group| directory.update(group));
        }
    }
}

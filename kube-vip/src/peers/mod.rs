//! What agents tell each other of connections, so that those outlive the host that owns the VIP and
//! the tables that led to them. It travels beside the hosts' own talk ([`Post`]), as protected as that;
//! where a Lease says who owns, hosts have no other talk, and find each other by their Nodes.
//!
//! ```text
//! programs ─> NAT_CHANGES ─> listen ─> outbox of each host ─> courier ══> inbox ─> NAT4, NAT6
//! FLOWS4, FLOWS6 ─┬──────> strays ───────────┤                                ├─> STRAYS4, STRAYS6
//!                 └──> agent/sessions ───────┘                                └─> AFFINITIES
//! ```
//!
//! The inbox accepts a record only from a host with the role for it (`authority`); the others wait in
//! `quarantine`.
//!
//! Nothing here is needed to own a VIP or to balance: where it is late or fails, connections that
//! depend on it break, and `kube-vip status` says how late it is.

mod authority;
mod caught_up;
mod departed;
mod discovery;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod inbox;
mod message;
mod outbox;
mod quarantine;
mod readiness;
mod ring_buffer;
mod sender;
mod strays;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_quorum::cluster::NodeId;
use kube_vip_quorum::messaging::{Post, Receiver};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::authority::Authority;
use self::caught_up::CaughtUp;
use self::departed::{Departed, Effects};
pub use self::discovery::Discovery;
use self::discovery::Presence;
use self::outbox::Outbox;
pub use self::outbox::Progress;
use self::quarantine::Quarantine;
pub use self::readiness::Said;
use crate::dataplane::{Records, Sessions, Travels, World};

/// How often it is looked which hosts there are.
const LOOK: Duration = Duration::from_millis(200);

/// The talk of this host's agent with the others.
pub struct Peers {
    shared: Arc<Shared>,
    /// Where hosts have to find each other.
    presence: Option<Presence>,
    departed: Mutex<Departed>,
    _tasks: JoinSet<()>,
}

/// What all tasks have in common.
struct Shared {
    /// Nothing while this host takes no part.
    post: watch::Receiver<Option<Post>>,
    /// `None` without kernel programs: the agent then only shows the others that it is alive.
    records: Option<Records>,
    sessions: Sessions,
    world: watch::Sender<Arc<World>>,
    authority: Mutex<Authority>,
    /// By sender. Locked while records are written, so that none overtakes an older one.
    quarantines: Mutex<BTreeMap<String, Quarantine>>,
    outboxes: Mutex<BTreeMap<NodeId, (String, Arc<Outbox>)>>,
    /// Tells one life of an agent from the next: what was said to an earlier one may be forgotten.
    life: u64,
    /// Connections may be strays that were none before.
    moved: Notify,
    tally: Tally,
    caught_up: CaughtUp,
    /// What this host leaves out as the owner, as the others are told.
    unready: Mutex<Option<BTreeSet<String>>>,
    said: watch::Sender<Said>,
}

/// What came from other hosts.
#[derive(Default)]
struct Tally {
    translations: AtomicU64,
    strays: AtomicU64,
    refused: AtomicU64,
}

/// How the talk goes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// To each other host, by id.
    pub sent: BTreeMap<String, Progress>,
    /// Translated flows that other hosts told of, each time one was told.
    pub translations: u64,
    /// Strays that other hosts told of, each time one was told.
    pub strays: u64,
    /// Records that this host did not use on arrival: from a host without the role for them, of ports
    /// that its file does not name, or in the place of its own.
    pub refused: u64,
    /// Why this host and the others do not find each other.
    pub trouble: Option<String>,
}

impl Peers {
    /// Begins to talk. Nothing is taken before [`show`](Self::show).
    pub fn start(post: watch::Receiver<Option<Post>>, travels: Travels) -> Self {
        Self::spawn(post, Some(travels))
    }

    fn spawn(post: watch::Receiver<Option<Post>>, travels: Option<Travels>) -> Self {
        let (records, changes, sessions) = match travels {
            Some(Travels { records, changes, sessions }) => {
                (Some(records), Some(changes), sessions)
            }
            None => Default::default(),
        };
        let shared = Arc::new(Shared {
            post,
            records,
            sessions,
            world: watch::Sender::new(Arc::default()),
            authority: Mutex::default(),
            quarantines: Mutex::default(),
            outboxes: Mutex::default(),
            life: RandomState::new().build_hasher().finish(),
            moved: Notify::new(),
            tally: Tally::default(),
            caught_up: CaughtUp::new(),
            unready: Mutex::default(),
            said: watch::Sender::default(),
        });
        let mut tasks = JoinSet::new();
        if let Some(changes) = changes {
            tasks.spawn(ring_buffer::run(Arc::clone(&shared), changes));
            tasks.spawn(ring_buffer::count(Arc::clone(&shared)));
            tasks.spawn(strays::run(Arc::clone(&shared)));
            tasks.spawn(inbox::review(Arc::clone(&shared)));
        }
        tasks.spawn(meet(Arc::clone(&shared)));
        Self { shared, presence: None, departed: Mutex::new(Departed::new()), _tasks: tasks }
    }

    /// Begins to talk with those that are found.
    pub fn discover(discovery: Discovery, travels: impl Into<Option<Travels>>) -> Self {
        let (post, found) = watch::channel(None);
        let peers = Self::spawn(found, travels.into());
        let presence = Some(discovery.start(post, peers.receiver()));
        Self { presence, ..peers }
    }

    /// Has the others forget this host, and ends.
    pub async fn leave(self) {
        if let Some(presence) = self.presence {
            presence.stop().await;
        }
    }

    /// Has the others told that clients came to backends of this host, where they are to stay with theirs.
    pub fn tell_sessions(&self) {
        self.shared.tell_sessions();
    }

    /// Who takes what other agents say.
    pub fn receiver(&self) -> Arc<dyn Receiver> {
        Arc::new(inbox::Inbox(Arc::clone(&self.shared)))
    }

    /// Has the others told which backends this host leaves out as the owner of the VIPs; nothing where it
    /// is not. For hosts that do not agree on that among themselves.
    pub fn leave_out(&self, unready: Option<BTreeSet<String>>) {
        self.shared.leave_out(unready);
    }

    /// What another host has said so last.
    pub fn said(&self) -> watch::Receiver<Said> {
        self.shared.said.subscribe()
    }

    /// What the maps say from now on.
    pub fn show(&self, world: World) {
        // Locked until the world is in place too: accepted records are written by that.
        let (mut authority, world) = (self.shared.authority(), Arc::new(world));
        authority.observe(&world);
        let before = self.shared.world.send_replace(Arc::clone(&world));
        drop(authority);
        let mut departed = self.departed.lock().unwrap_or_else(PoisonError::into_inner);
        let Effects { strays, takeover } = departed.note(&before, &world);
        if takeover {
            // The last owner may not have come to say everything to everybody.
            self.shared.each(Outbox::sweep);
        }
        if strays {
            self.shared.moved.notify_one();
        }
    }

    /// Whether one of these hosts, by id, has yet to tell this one what it translates. Not for long: some never
    /// will.
    pub fn awaits<'a>(&self, owners: impl Iterator<Item = &'a str>) -> bool {
        self.shared.caught_up.awaits(owners)
    }

    /// How the talk goes.
    pub fn report(&self) -> Report {
        let outboxes = self.shared.outboxes();
        let tally = &self.shared.tally;
        Report {
            sent: outboxes.values().map(|(name, it)| (name.clone(), it.progress())).collect(),
            translations: tally.translations.load(Ordering::Relaxed),
            strays: tally.strays.load(Ordering::Relaxed),
            refused: tally.refused.load(Ordering::Relaxed),
            trouble: self.presence.as_ref().and_then(Presence::trouble),
        }
    }

    /// Waits until the others know of everything that happens before this call, so long at most.
    pub async fn flush(&self, within: Duration) {
        let deadline = Instant::now() + within;
        // What the programs have just said is on its way.
        sleep(2 * ring_buffer::GATHER).await;
        while Instant::now() < deadline {
            if self.shared.outboxes().values().all(|(_, outbox)| outbox.is_settled()) {
                return;
            }
            sleep(Duration::from_millis(2)).await;
        }
        tracing::warn!("other hosts may not know of all translated connections");
    }
}

impl Shared {
    fn world(&self) -> Arc<World> {
        Arc::clone(&self.world.borrow())
    }

    fn post(&self) -> Option<Post> {
        self.post.borrow().clone()
    }

    fn authority(&self) -> MutexGuard<'_, Authority> {
        self.authority.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn quarantines(&self) -> MutexGuard<'_, BTreeMap<String, Quarantine>> {
        self.quarantines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn outboxes(&self) -> MutexGuard<'_, BTreeMap<NodeId, (String, Arc<Outbox>)>> {
        self.outboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tell_sessions(&self) {
        let news = self.sessions.news();
        if !news.is_empty() {
            self.each(|outbox| outbox.sessions(&news));
        }
    }

    fn each(&self, mut work: impl FnMut(&Outbox)) {
        self.outboxes().values().for_each(|(_, outbox)| work(outbox));
    }
}

/// Keeps a courier for each other host.
async fn meet(shared: Arc<Shared>) {
    let mut couriers = JoinSet::new();
    let mut under_way = BTreeMap::new();
    loop {
        let hosts = shared.post().map(|post| post.hosts()).unwrap_or_default();
        under_way.retain(|node, courier: &mut tokio::task::AbortHandle| {
            let stays = hosts.contains_key(node);
            if !stays {
                courier.abort();
            }
            stays
        });
        while couriers.try_join_next().is_some() {}
        shared.outboxes().retain(|node, _| hosts.contains_key(node));
        for (node, name) in hosts {
            under_way.entry(node).or_insert_with(|| {
                let outbox = Arc::new(Outbox::default());
                shared.outboxes().insert(node, (name, Arc::clone(&outbox)));
                couriers.spawn(sender::run(Arc::clone(&shared), node, outbox))
            });
        }
        sleep(LOOK).await;
    }
}

//! The failure detector: one [`scheduler`] asks the peers, and one [`table`] holds the answers.
//!
//! | Question | Asked | Judged in |
//! |---|---|---|
//! | Does the host live? | every beat, in Kubernetes | [`heartbeat`] |
//! | Does its data plane work, and has it an agent? | every round | [`peer_state`] |
//! | Does the network carry forwarded packets? | every second round | [`verifier`] |
//! | Does it carry TCP without the replies? | every fifth round | [`tcp`] |
//!
//! The peer's kernel answers them all, however busy its agent is. A large cluster has a slower [`Pace`].

mod channels;
mod echo;
mod heartbeat;
mod hysteresis;
mod inbox;
mod path_wire;
mod payload;
mod peer_state;
pub(crate) mod saved;
mod scheduler;
mod sockets;
mod solicitor;
mod table;
mod tcp;
mod verifier;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::hash::HASH_VERSION;
use kube_vip_common::probe::{Kind, Message, VERSION};
use kube_vip_kubernetes::lease::Liveness;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use self::channels::Channels;
pub(crate) use self::inbox::Datagrams;
use self::inbox::Inbox;
use self::payload::EndpointDigests;
use self::saved::Blockages;
use self::scheduler::Scheduler;
use self::sockets::Sockets;
use super::links::Links;
use super::neighbours::Hops;
use crate::plan::Pace;
use crate::view::{Probes, StatefulPaths, Targets};

/// A leaving host repeats its `Goodbye` at this interval, for at most a third of a Pod's default grace period.
const GOODBYE_INTERVAL: Duration = Duration::from_millis(25);
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(10);

/// The addresses of hosts whose kernel answers again, each with a time at which it was silent.
pub(crate) type Returned = BTreeMap<IpAddr, Instant>;

/// When an authenticated message of the election last came from each address.
pub(crate) type Messages = watch::Sender<BTreeMap<IpAddr, Instant>>;

/// Selects the peers, and tells the detector what others have learned. Clones share their channels.
#[derive(Clone)]
pub(crate) struct Inputs {
    targets: watch::Receiver<Targets>,
    pub(crate) pace: watch::Sender<Pace>,
    pub(crate) heartbeats: watch::Sender<WantedHeartbeats>,
    pub(crate) returned: watch::Sender<Returned>,
    /// The peers that have left, and to which the applied tables no longer lead.
    pub(crate) departed: watch::Sender<BTreeSet<IpAddr>>,
    pub(crate) messages: Messages,
    pub(crate) digests: EndpointDigests,
    pub(crate) tests_tcp: watch::Sender<bool>,
    /// The previous agent's results, for peers that this one has not probed yet.
    pub(crate) inherited: Blockages,
}

/// The hosts that get heartbeats.
#[derive(Clone, Default)]
pub(crate) struct WantedHeartbeats {
    pub(crate) for_election: BTreeSet<IpAddr>,
    pub(crate) for_tables: BTreeSet<IpAddr>,
    /// The hosts in the tables of a node that only the owner and local clients send to. They get fewer.
    pub(crate) background: BTreeSet<IpAddr>,
}

/// The table's columns. Each has its own channel, so that a reader wakes only for what it needs.
#[derive(Clone, Default)]
pub(crate) struct Results {
    pub(crate) probes: watch::Sender<Probes>,
    pub(crate) stateful_paths: watch::Sender<StatefulPaths>,
    pub(crate) liveness: watch::Sender<BTreeMap<IpAddr, Liveness>>,
    /// The hosts that have stopped answering, and since when. Unlike `liveness`, it ignores packet loss.
    pub(crate) down: watch::Sender<BTreeMap<IpAddr, Instant>>,
}

impl Inputs {
    /// Creates the failure detector's inputs for probing `targets`. All other inputs start empty or off.
    pub(crate) fn new(targets: watch::Receiver<Targets>) -> Self {
        Self {
            targets,
            // How much less often peers are probed in a large cluster.
            pace: watch::Sender::default(),
            // The hosts that get heartbeats.
            heartbeats: watch::Sender::default(),
            // The hosts that answer again after an outage.
            returned: watch::Sender::default(),
            // The stopping peers to which this host no longer forwards.
            departed: watch::Sender::default(),
            // When the election last heard from each host.
            messages: Messages::default(),
            digests: EndpointDigests::default(),
            // Whether to test for stateful firewalls between this host and its peers.
            tests_tcp: watch::Sender::default(),
            // The network paths that the previous agent on this host has found blocked.
            inherited: Blockages::new(),
        }
    }
}

/// Sends `Hello` and `Goodbye` notices to all peers.
#[derive(Clone, Debug)]
pub(crate) struct Notifier {
    notices: mpsc::Sender<(Kind, oneshot::Sender<bool>)>,
    inbox: Inbox,
}

impl Notifier {
    /// Subscribes to the datagrams at the peer port that are not probe messages, such as the election's.
    pub(crate) fn non_probe_datagrams(&self) -> Datagrams {
        self.inbox.subscribe()
    }

    /// Notifies peers that this host's data plane is up, so that they probe it immediately.
    pub(crate) async fn hello(&self) {
        self.notify(Kind::Hello).await;
    }

    /// Tells the peers that this host's data plane is stopping, and repeats that until they have stopped forwarding to
    /// it, or for at most [`GOODBYE_TIMEOUT`].
    pub(crate) async fn leave(&self) {
        let deadline = Instant::now() + GOODBYE_TIMEOUT;
        // `notify` returns true while some peer may still forward to this host.
        while self.notify(Kind::Goodbye).await && Instant::now() < deadline {
            sleep(GOODBYE_INTERVAL).await;
        }
    }

    /// Has the failure detector's task send a `Hello` or `Goodbye` to the peers. Returns whether that must be repeated,
    /// because some peer may still forward to this stopping host.
    async fn notify(&self, kind: Kind) -> bool {
        let (reply, must_repeat) = oneshot::channel();
        self.notices.send((kind, reply)).await.is_ok() && must_repeat.await == Ok(true)
    }
}

/// Spawns the failure detector, which probes the peers until all receivers of its results are dropped. Returns a
/// channel with those results, and a handle for telling the peers that this host starts or stops.
pub(crate) fn start(
    inputs: Inputs,
    results: Results,
    links: watch::Receiver<Links>,
    hops: watch::Receiver<Hops>,
) -> (watch::Receiver<Probes>, Notifier) {
    let probes = results.probes.subscribe();
    let sockets = Sockets::default();
    let (sender, notices) = mpsc::channel(1);
    let notifier = Notifier { notices: sender, inbox: sockets.inbox.clone() };

    let scheduler = Scheduler::new(inputs, results, Channels::new(links, hops), sockets);
    tokio::spawn(scheduler.run(notices));
    (probes, notifier)
}

/// Builds a message with this host's two versions: that of its flow hash (`hash`), and that of the program. `digest`
/// and `age` are 0; a caller that needs them fills them in.
fn message(kind: Kind, nonce: u64) -> Message {
    Message { kind, hash: HASH_VERSION, nonce, digest: 0, age: 0, version: VERSION }
}

fn random() -> u64 {
    RandomState::new().hash_one(())
}

#[cfg(test)]
mod tests;

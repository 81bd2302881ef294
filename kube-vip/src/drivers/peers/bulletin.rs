//! Broadcasts that need no queue, because their sender repeats its whole state.

use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_quorum::cluster::NodeId;
use kube_vip_quorum::messaging::Messenger;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinHandle;

use super::Peers;
use super::message::Message;

const TIMEOUT: Duration = Duration::from_secs(1);

/// One message from each possible peer.
pub(super) const QUEUE_LEN: usize = 256;

/// A channel on which each agent broadcasts its latest state to all peers.
pub(crate) struct Bulletin {
    messenger: watch::Receiver<Option<Messenger>>,
    received: broadcast::Receiver<(String, Vec<u8>)>,
    latest: watch::Sender<Vec<u8>>,
    senders: BTreeMap<NodeId, JoinHandle<()>>,
}

impl Peers {
    /// Opens a channel for broadcasting this agent's latest state to all peers, and for receiving theirs.
    pub(crate) fn bulletin(&self) -> Bulletin {
        Bulletin {
            messenger: self.shared.messenger.clone(),
            received: self.shared.received_broadcasts.subscribe(),
            latest: watch::Sender::default(),
            senders: BTreeMap::new(),
        }
    }
}

impl Bulletin {
    /// Broadcasts `body` to all peers, through one task for each. A slow peer skips messages and gets only the latest.
    pub(crate) fn send(&mut self, body: Vec<u8>) {
        let hosts = self.messenger.borrow().as_ref().map(Messenger::hosts).unwrap_or_default();

        // Stop the tasks of peers that have left, and start tasks for new ones.
        for (_, sender) in self.senders.extract_if(.., |node, _| !hosts.contains_key(node)) {
            sender.abort();
        }
        for node in hosts.into_keys() {
            self.senders.entry(node).or_insert_with(|| {
                tokio::spawn(send_to(node, self.messenger.clone(), self.latest.subscribe()))
            });
        }

        self.latest.send_replace(Message::Bulletin(body).encode());
    }

    /// The next message and its sender's name. Cancel safe.
    pub(crate) async fn receive(&mut self) -> Option<(String, Vec<u8>)> {
        self.received.recv().await.ok()
    }
}

/// Sends each new broadcast message in `latest` to the peer `node`.
async fn send_to(
    node: NodeId,
    messenger: watch::Receiver<Option<Messenger>>,
    mut latest: watch::Receiver<Vec<u8>>,
) {
    while latest.changed().await.is_ok() {
        // There is no messenger while the transport is not running. Skipping is harmless, since broadcasts are
        // repeated.
        let Some(messenger) = messenger.borrow().clone() else { continue };
        let message = latest.borrow_and_update().clone();
        let _ = messenger.send(node, message, TIMEOUT).await;
    }
}

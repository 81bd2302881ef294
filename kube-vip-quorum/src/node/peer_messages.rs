//! Application messaging ([`Messenger`]) between quorum members.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

use super::links::Links;
use super::{Inner, Node};
use crate::cluster::NodeId;
use crate::messaging::{Directory, Messenger, Receiver};
use crate::raft::Applied;
use crate::transport::{Client, Hello, ResponseFuture};

/// The other cluster members, as message recipients.
struct Hosts {
    links: Arc<Links>,
    applied: watch::Receiver<Applied>,
    node: NodeId,
}

impl Directory for Hosts {
    /// The names of the other members, by node ID. Witnesses, which only vote, are left out.
    fn hosts(&self) -> BTreeMap<NodeId, String> {
        let applied = self.applied.borrow();
        let members = applied.cluster.hosts.iter();
        let others = members.filter(|(node, host)| **node != self.node && !host.witness);
        others.map(|(node, host)| (*node, host.name.clone())).collect()
    }

    fn client(&self, host: NodeId) -> Option<Arc<Client>> {
        self.links.peer(host)
    }
}

impl Node {
    /// Returns a [`Messenger`], the handle with which to post application messages to other members.
    pub fn post(&self) -> Messenger {
        Messenger::new(Hosts {
            links: Arc::clone(&self.inner.links),
            // The replicated cluster state, which lists the members.
            applied: self.applied(),
            node: self.inner.store.node(),
        })
    }

    /// Sets the handler for application messages. Until then they are dropped.
    pub fn set_receiver(&self, receiver: Arc<dyn Receiver>) {
        let mut place = self.inner.receiver.lock();
        *place = Some(receiver);
    }
}

impl Inner {
    /// Passes an application message to the handler that was set with [`Node::set_receiver`]. Returns `None` if there
    /// is none, or if no member has both the node ID and the name that `peer` gave in the handshake.
    pub(super) fn pass_to_receiver(&self, peer: &Hello, body: Vec<u8>) -> Option<ResponseFuture> {
        let applied = self.applied.borrow();
        let host = applied.cluster.hosts.get(&peer.node)?;
        let receiver = self.receiver.lock().clone()?;
        (host.name == peer.name).then(|| receiver.receive(&peer.name, body))
    }
}

//! Split-brain recovery: merges a single-member cluster into an existing one.
//!
//! A bootstrap host that has lost its disk and reaches no peer creates a second cluster, so each VIP may have two
//! owners. When it reaches the first cluster again, it discards its state and joins. This is safe because no other
//! host depends on that state.

use std::collections::BTreeSet;
use std::time::Duration;

use super::wire::Request;
use super::{Inner, Peer};
use crate::transport::Lane;

const RPC_TIMEOUT: Duration = Duration::from_millis(500);

impl Inner {
    /// Detects that this host has bootstrapped a second cluster by mistake, and if so makes the event loop stop and
    /// discard its state.
    ///
    /// That is the case if this host is the only voter, a peer belongs to another cluster, and another host answers for
    /// a VIP. The last condition rules out a peer that merely has stale state.
    pub(super) async fn merge_if_split(&self) {
        let is_only_voter = self.voters().all() == BTreeSet::from([self.store.node()]);
        if !is_only_voter {
            return;
        }

        for peer in self.configured_peers() {
            // `lookout` probes the network for the VIPs. If another host answers for one, the result is a text that
            // says so.
            if self.belongs_to_other_cluster(&peer).await
                && let Some(owner_description) = self.settings.lookout.find_vip_owner().await
            {
                let name = peer.name;
                let why = format!(
                    "{owner_description}, and {name} belongs to another cluster: leaving this \
                     single-member cluster to join it"
                );
                *self.leave_reason.lock() = Some(why);
                self.wake.notify_one();
                return;
            }
        }
    }

    /// Deletes the stored Raft state if this host is leaving its cluster to join another.
    ///
    /// Leaving stops the node with an error in its status. This must finish before that error is published, or a prompt
    /// restart would open the old state.
    pub(super) async fn discard_state_if_merging(&self) {
        if self.leave_reason.lock().is_none() {
            return;
        }
        let store = self.store.clone();
        // `forget` closes the store and removes its directory.
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || store.forget()).await {
            tracing::error!(%error, "failed to discard the Raft state");
        }
    }

    /// Whether a peer belongs to another cluster. Connects without a cluster ID, since a mismatch fails the
    /// handshake.
    async fn belongs_to_other_cluster(&self, peer: &Peer) -> bool {
        let client = self.links.clusterless_client(&peer.addresses);
        // The request serves only to run the handshake, in which the peer names its cluster.
        let request = Request::PreVote { last: None };
        let _ = self.links.call(&client, Lane::Bulk, &request, RPC_TIMEOUT).await;

        let hello_from_handshake = client.met();
        let peer_cluster = hello_from_handshake.and_then(|hello| hello.cluster);
        peer_cluster.is_some() && peer_cluster != self.store.cluster()
    }
}

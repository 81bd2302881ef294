//! A cluster of one that meets another one gives way.
//!
//! A host that is told to begin, has lost its disk and reaches nobody begins a second cluster. When it
//! reaches the first one again each VIP may have an owner in both. The one that has nobody else then
//! forgets its own and joins: nobody else has promised anything there.

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

use super::wire::Request;
use super::{Inner, Peer};
use crate::transport::Lane;

/// How long a peer may take to answer.
const PATIENCE: Duration = Duration::from_millis(500);

impl Inner {
    /// Gives way where this host is alone in its cluster, a peer belongs to another, and somebody else
    /// answers for a VIP. A peer with what is left of an old cluster owns nothing.
    pub(super) async fn give_way(&self) {
        if self.voters().all() != BTreeSet::from([self.store.node()]) {
            return;
        }
        for peer in self.configured() {
            if self.is_elsewhere(&peer).await
                && let Some(sight) = self.settings.lookout.look().await
            {
                let name = peer.name;
                let why = format!(
                    "{sight}, and {name} belongs to another cluster: this host leaves its own, where \
                     it is alone, and joins that one"
                );
                *self.stray.lock().unwrap_or_else(PoisonError::into_inner) = Some(why);
                self.wake.notify_one();
                let store = self.store.clone();
                let forgotten = tokio::task::spawn_blocking(move || store.forget()).await;
                if let Ok(Err(error)) = forgotten {
                    tracing::error!("{error}");
                }
                return;
            }
        }
    }

    /// Whether a peer belongs to another cluster. It is asked by a host of none: it would not speak
    /// to one of ours.
    async fn is_elsewhere(&self, peer: &Peer) -> bool {
        let client = self.links.outsider(&peer.addresses);
        let question = Request::Canvass { last: None };
        let _ = self.links.call(&client, Lane::Bulk, &question, PATIENCE).await;
        let cluster = client.met().and_then(|hello| hello.cluster);
        cluster.is_some() && cluster != self.store.cluster()
    }
}

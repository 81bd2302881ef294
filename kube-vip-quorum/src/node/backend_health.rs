//! What the hosts see of backends: told with each question, judged by the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Inner, Node};
use crate::cluster::{Command, TenureId};
use crate::grant::Tenure;
use crate::raft::Applied;
use crate::readiness::{Hearing, Sight, Teller};
use crate::time::Boot;

/// What the hosts have agreed on of backends is old after so long without the word of a leader that
/// a majority follows. Elections take less, and some leases are long.
const OLD: Duration = Duration::from_secs(3);

impl Node {
    /// What this host sees of backends from now on, by what it asks of them. The leader is told at
    /// once, and what the hosts come to is in [`Cluster::unready`](crate::cluster::Cluster).
    pub fn set_sights(&self, sights: &BTreeMap<String, Sight>) {
        if self.inner.teller().see(sights) {
            self.inner.ask.notify_one();
        }
    }

    /// Waits until this host knows what the hosts agree on, for so long at most, and not at all if it
    /// belongs to no cluster yet.
    pub async fn catch_up(&self, within: Duration) {
        if self.inner.store.cluster().is_some() {
            let mut standing = self.standing();
            let _ = timeout(within, standing.wait_for(|standing| standing.agreeing)).await;
        }
    }
}

impl Inner {
    pub(super) fn teller(&self) -> MutexGuard<'_, Teller> {
        self.teller.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What this host has heard as the leader of that tenure.
    pub(super) fn hearing(&self, tenure: TenureId) -> MutexGuard<'_, Hearing> {
        let mut hearing = self.hearing.lock().unwrap_or_else(PoisonError::into_inner);
        if hearing.tenure() != tenure {
            *hearing = Hearing::new(tenure);
        }
        hearing
    }

    /// This host has applied all that was agreed on at that moment.
    pub(super) fn knows_at(&self, asked: Boot) {
        let mut word = self.word.lock().unwrap_or_else(PoisonError::into_inner);
        *word = (*word).max(asked);
    }

    /// Whether this host knows what the hosts agree on now.
    pub(super) fn agrees(&self, now: Boot) -> bool {
        let word = *self.word.lock().unwrap_or_else(PoisonError::into_inner);
        word > Boot(0) && now < word.plus(OLD + 4 * self.settings.timing.lease)
    }

    /// Has the log say what hosts that are alive have come to. Only a leader with a majority behind
    /// it may: what one that is cut off sees would be written when it is back.
    pub(super) fn judge(self: &Arc<Self>, tenure: &Tenure, applied: &Applied, now: Boot) {
        if tenure.grants_until(now).is_none() || !tenure.is_asked(now) {
            return;
        }
        let hosts = applied.cluster.hosts.keys().copied();
        let alive: BTreeSet<_> = hosts.filter(|node| tenure.asks(*node, now)).collect();
        let id = tenure.id();
        let verdicts = self.hearing(id).judge(alive, &applied.cluster.unready);
        if verdicts.is_empty() {
            return;
        }
        for (backend, ready) in &verdicts {
            let what = if *ready { "takes connections again" } else { "is left out by all hosts" };
            tracing::info!("{backend} {what}");
        }
        let inner = Arc::clone(self);
        self.spawn(async move {
            if let Err(error) = inner.write(Command::Ready(verdicts)).await {
                tracing::debug!(%error, "not written, and judged anew");
                sleep(inner.settings.timing.heartbeat).await;
            }
            let mut hearing = inner.hearing.lock().unwrap_or_else(PoisonError::into_inner);
            if hearing.tenure() == id {
                hearing.settled();
            }
            drop(hearing);
            inner.wake.notify_one();
        });
    }
}

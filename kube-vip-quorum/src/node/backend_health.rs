//! Shared backend health: hosts attach their check results to grant requests, and the leader aggregates them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Inner, Node};
use crate::cluster::{Command, LeaderTerm};
use crate::grant::LeaderState;
use crate::raft::Applied;
use crate::readiness::{CheckResult, HealthAggregator, HealthReporter};
use crate::time::Boot;

/// Shared backend health is stale after this long, plus four leases, without a response from a leader that has a
/// majority. Elections take less.
const STALE_AFTER: Duration = Duration::from_secs(3);

impl Node {
    /// Sets the local health check results, by check key, and reports changes to the leader at once. The aggregate is
    /// [`Cluster::unready`](crate::cluster::Cluster).
    pub fn set_sights(&self, results: &BTreeMap<String, CheckResult>) {
        if self.inner.reporter().see(results) {
            self.inner.renew_now.notify_one();
        }
    }

    /// Waits up to `within` for this host to catch up with the leader. Returns at once if it has not joined a
    /// cluster.
    pub async fn catch_up(&self, within: Duration) {
        if self.inner.store.cluster().is_some() {
            let mut status = self.standing();
            let _ = timeout(within, status.wait_for(|status| status.agreeing)).await;
        }
    }
}

impl Inner {
    pub(super) fn reporter(&self) -> MutexGuard<'_, HealthReporter> {
        self.reporter.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The health aggregator for this leadership term; a new term resets it.
    pub(super) fn aggregator(&self, tenure: LeaderTerm) -> MutexGuard<'_, HealthAggregator> {
        let mut aggregator = self.aggregator.lock().unwrap_or_else(PoisonError::into_inner);
        if aggregator.tenure() != tenure {
            *aggregator = HealthAggregator::new(tenure);
        }
        aggregator
    }

    /// Records that this host has applied everything committed before `asked`.
    pub(super) fn mark_synced(&self, asked: Boot) {
        let mut synced_at = self.synced_at.lock().unwrap_or_else(PoisonError::into_inner);
        *synced_at = (*synced_at).max(asked);
    }

    /// Whether this host was recently in sync with the leader.
    pub(super) fn is_synced(&self, now: Boot) -> bool {
        let synced_at = *self.synced_at.lock().unwrap_or_else(PoisonError::into_inner);
        synced_at > Boot(0) && now < synced_at.plus(STALE_AFTER + 4 * self.settings.timing.lease)
    }

    /// Proposes readiness changes based on the live hosts' reports. Requires a majority, or a partitioned leader
    /// would commit its own results when it reconnects.
    pub(super) fn propose_readiness(
        self: &Arc<Self>,
        tenure: &LeaderState,
        applied: &Applied,
        now: Boot,
    ) {
        if tenure.grants_until(now).is_none() || !tenure.is_asked(now) {
            return;
        }

        let hosts = applied.cluster.hosts.keys().copied();
        let alive: BTreeSet<_> = hosts.filter(|node| tenure.asks(*node, now)).collect();
        let id = tenure.id();
        let verdicts = self.aggregator(id).judge(alive, &applied.cluster.unready);
        if verdicts.is_empty() {
            return;
        }

        for (backend, ready) in &verdicts {
            let state = if *ready { "ready" } else { "unready" };
            tracing::info!(%backend, "marking backend {state} on all hosts");
        }

        let inner = Arc::clone(self);
        self.spawn(async move { inner.commit_readiness(id, Command::Ready(verdicts)).await });
    }

    async fn commit_readiness(&self, tenure: LeaderTerm, command: Command) {
        if let Err(error) = self.write(command).await {
            tracing::debug!(%error, "failed to commit backend readiness; retrying");
            sleep(self.settings.timing.heartbeat).await;
        }

        let mut aggregator = self.aggregator.lock().unwrap_or_else(PoisonError::into_inner);
        if aggregator.tenure() == tenure {
            aggregator.settled();
        }
        drop(aggregator);
        self.wake.notify_one();
    }
}

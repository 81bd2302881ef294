//! Shared backend health: hosts attach their check results to grant requests, and the leader aggregates them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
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
    /// Sets what this host sees of the backends: its health check results, by check key. Changes are reported to the
    /// leader at once.
    ///
    /// The leader combines the results of all hosts, and lists the backends that a majority finds down in
    /// [`Cluster::unready`](crate::cluster::Cluster).
    pub fn set_sights(&self, results: &BTreeMap<String, CheckResult>) {
        let has_changed = self.inner.reporter().see(results);
        if has_changed {
            // The report travels with the next grant request.
            self.inner.renew_now.notify_one();
        }
    }

    /// Waits up to `within` for this host to catch up with the leader. Returns at once if it has not joined a
    /// cluster.
    pub async fn catch_up(&self, within: Duration) {
        if self.inner.store.cluster().is_some() {
            let mut status_watch = self.standing();
            // `agreeing` is set while this host's copy of the replicated state is up to date.
            let caught_up = status_watch.wait_for(|status| status.agreeing);
            let _ = timeout(within, caught_up).await;
        }
    }
}

impl Inner {
    pub(super) fn reporter(&self) -> MutexGuard<'_, HealthReporter> {
        self.reporter.lock()
    }

    /// The health aggregator for this leadership term; a new term resets it.
    pub(super) fn aggregator(&self, term: LeaderTerm) -> MutexGuard<'_, HealthAggregator> {
        let mut aggregator = self.aggregator.lock();
        if aggregator.tenure() != term {
            *aggregator = HealthAggregator::new(term);
        }
        aggregator
    }

    /// Records that this host has applied everything committed before it sent a grant request at `sent_at`.
    pub(super) fn mark_synced(&self, sent_at: Boot) {
        let mut synced_at = self.synced_at.lock();
        *synced_at = (*synced_at).max(sent_at);
    }

    /// Whether this host was recently in sync with the leader.
    pub(super) fn is_synced(&self, now: Boot) -> bool {
        let synced_at = *self.synced_at.lock();
        let has_ever_synced = synced_at > Boot(0);
        // This is long enough to outlast an election.
        let max_age = STALE_AFTER + 4 * self.settings.timing.lease;
        has_ever_synced && now < synced_at.plus(max_age)
    }

    /// On the leader, combines the live hosts' health check reports, and proposes to the Raft log each backend whose
    /// readiness has changed.
    ///
    /// This needs contact with a majority. Otherwise a partitioned leader would commit its own results when it
    /// reconnects.
    pub(super) fn propose_readiness(
        self: &Arc<Self>,
        leader_state: &LeaderState,
        applied: &Applied,
        now: Boot,
    ) {
        // A majority must both acknowledge this leader's heartbeats, and ask it for grants. Only those requests carry
        // the health reports.
        let has_majority_support = leader_state.grants_until(now).is_some();
        let is_majority_alive = leader_state.is_asked(now);
        if !has_majority_support || !is_majority_alive {
            return;
        }

        let hosts = applied.cluster.hosts.keys().copied();
        let recently_asking_hosts: BTreeSet<_> =
            hosts.filter(|node| leader_state.asks(*node, now)).collect();
        let term = leader_state.id();
        let readiness_changes =
            self.aggregator(term).judge(recently_asking_hosts, &applied.cluster.unready);
        if readiness_changes.is_empty() {
            return;
        }

        for (backend, ready) in &readiness_changes {
            let state = if *ready { "ready" } else { "unready" };
            tracing::info!(%backend, "marking backend {state} on all hosts");
        }

        let inner = Arc::clone(self);
        self.spawn(
            async move { inner.commit_readiness(term, Command::Ready(readiness_changes)).await },
        );
    }

    /// Writes changes of backend readiness to the Raft log. Whether or not that succeeds, it then lets the aggregator
    /// of the same `term` propose again, and wakes the event loop. After a failure it pauses first.
    async fn commit_readiness(&self, term: LeaderTerm, command: Command) {
        if let Err(error) = self.write(command).await {
            tracing::debug!(%error, "failed to commit backend readiness; retrying");
            sleep(self.settings.timing.heartbeat).await;
        }

        let mut aggregator = self.aggregator.lock();
        let aggregator_term = aggregator.tenure();
        let is_same_term = aggregator_term == term;
        if is_same_term {
            // Mark the proposal as finished. After a failure, the event loop then proposes the changes again.
            aggregator.settled();
        }
        drop(aggregator);
        self.wake.notify_one();
    }
}

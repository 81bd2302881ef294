//! Cluster bootstrap, joining, member removal and graceful shutdown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant, sleep, timeout};

use super::admin::{AdminCommand, AdminError, not_leading};
use super::wire::{JoinResponse, Request, Response};
use super::{Bootstrap, Inner, Peer, REPLICATION_TIMEOUT, caught_up_leader_state};
use crate::cluster::{Cluster, Command, Host, LeaderTerm, NodeId};
use crate::grant::{LeaderState, Voters};
use crate::raft::Member;
use crate::time::lengthened;
use crate::transport::{CallError, Client, ClusterId, Lane};

/// Interval between join attempts.
const JOIN_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which a single-member cluster checks for another cluster.
const MERGE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After this long without a leader's heartbeat, a host requests to join again.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of probes for a VIP owner before bootstrapping with unreachable peers. One probe could fall into a
/// failover.
const BOOTSTRAP_PROBES: usize = 6;
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// Waiting for peers is normal for this long after startup, and is not logged as a warning.
const STARTUP_GRACE: Duration = Duration::from_secs(20);
/// Time allowed for a learner to catch up with the log before its promotion.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a planned stop waits for others to take over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A learner has caught up when it lacks at most this many log entries.
const MAX_LEARNER_LAG: u64 = 10;
/// openraft's `retain` argument: a removed voter leaves the cluster instead of becoming a learner.
const DO_NOT_RETAIN_AS_LEARNER: bool = false;

/// The node's membership task, which runs until a fatal error. While this host is an active voter, it keeps the
/// cluster's records up to date. Otherwise it tries to join a cluster, or to bootstrap one.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut peers = Vec::new();
    let mut clients = Vec::new();
    let started = Instant::now();
    let mut last_merge_check = started;
    let mut is_in_startup_grace = true;

    while !inner.failed.load(Ordering::Relaxed) {
        let configured_peers = inner.configured_peers();
        if peers != configured_peers {
            peers = configured_peers;
            clients = inner.named_clients(&peers);
        }

        if inner.is_active_voter().await {
            inner.clear_join_error();
            inner.reconcile().await;
            if last_merge_check.elapsed() >= MERGE_CHECK_INTERVAL {
                inner.merge_if_split().await;
                last_merge_check = Instant::now();
            }
        } else {
            if is_in_startup_grace && started.elapsed() >= STARTUP_GRACE {
                is_in_startup_grace = false;
                inner.warn_about_startup_error();
            }
            inner.join_or_bootstrap(&clients, started).await;
        }
        sleep(JOIN_INTERVAL).await;
    }
}

/// What the configured peers have answered to a round of join requests.
#[derive(Default)]
struct JoinRound {
    /// A cluster that some peer belongs to.
    cluster: Option<ClusterId>,
    /// The number of peers that have answered.
    reached: usize,
    problems: Vec<String>,
}

impl JoinRound {
    /// Records why the peer behind `client` has refused the request or is unreachable. Even an incompatible peer may
    /// have named its cluster in the handshake, so that is recorded too.
    fn record_problem(&mut self, client: &Client, problem: String) {
        let hello_from_last_handshake = client.met();
        self.cluster = self.cluster.or(hello_from_last_handshake.and_then(|hello| hello.cluster));
        self.problems.push(problem);
    }
}

impl Inner {
    /// Forgets that a join request was refused, and clears the error in the status.
    fn clear_join_error(&self) {
        self.join_refused.store(false, Ordering::Relaxed);
        self.set_error(None);
    }

    /// Logs the error in the status, if any, as a warning. During startup it was only logged as information.
    fn warn_about_startup_error(&self) {
        if let Some(reason) = &self.status.borrow().trouble {
            tracing::warn!("{reason}");
        }
    }

    /// Creates a client for each configured peer, paired with the peer's name. Their node IDs are not known yet.
    fn named_clients(&self, peers: &[Peer]) -> Vec<(String, Client)> {
        peers
            .iter()
            .map(|peer| (peer.name.clone(), self.links.unidentified_client(&peer.addresses)))
            .collect()
    }

    /// Whether this host is the leader, or a voter with a recent heartbeat. Its own copy of the membership is not
    /// enough: a host that was removed while offline is never told.
    async fn is_active_voter(&self) -> bool {
        if self.leader_state.lock().is_some() {
            return true;
        }

        // The time of the last heartbeat is not stored. But each one moves `may_vote_at` to about a lease duration
        // later, so that shows how recent it was.
        let may_vote_at = self.voter.lock().await.until();
        let has_recent_heartbeat = self.clock.now() < may_vote_at.plus(LEADER_TIMEOUT);
        has_recent_heartbeat && self.is_voter() && self.knows_leader()
    }

    /// Whether this host follows a leader, which may be itself: its persisted vote names an elected one.
    fn knows_leader(&self) -> bool {
        self.store.follows().is_some()
    }

    /// Sends join requests to all peers, and bootstraps a cluster if that is allowed and neither this host nor a peer
    /// belongs to one. Otherwise, once `bootstrap_wait` has passed since `started`, reports why this host has not
    /// joined.
    async fn join_or_bootstrap(self: &Arc<Self>, clients: &[(String, Client)], started: Instant) {
        let round = self.request_to_join(clients).await;

        let has_waited = started.elapsed() >= self.settings.bootstrap_wait;
        let has_reached_all = round.reached == clients.len();
        let may_bootstrap = match self.bootstrap_policy() {
            Bootstrap::Never => false,
            Bootstrap::AllAgree => has_reached_all,
            // The configuration tells this host to bootstrap, even if some peers stay unreachable.
            Bootstrap::Told => has_reached_all || has_waited,
        };

        if self.store.cluster().is_none() && round.cluster.is_none() && may_bootstrap {
            // A cluster may exist although its Raft ports cannot be reached. It would still answer for the VIPs, so
            // probe them first. One probe is enough if all peers have confirmed that they have no cluster.
            let is_confirmed_by_peers = has_reached_all && round.reached > 0;
            let probes = if is_confirmed_by_peers { 1 } else { BOOTSTRAP_PROBES };
            self.bootstrap_unless_owned(probes).await;
        } else if has_waited {
            let reason = self.join_error(round.cluster, &round.problems);
            self.report_join_error(reason, started);
        }
    }

    /// Publishes why this host has not joined. During startup that is expected, and only logged as
    /// information.
    fn report_join_error(&self, reason: String, started: Instant) {
        if started.elapsed() >= STARTUP_GRACE {
            self.set_error(Some(reason));
            return;
        }

        let is_new = self.publish_error(Some(reason.clone()));
        if is_new {
            tracing::info!("{reason}");
        }
    }

    /// Sends a join request to each peer in turn, and collects their responses. If a leader accepts the request, this
    /// host adopts that cluster's ID.
    async fn request_to_join(&self, clients: &[(String, Client)]) -> JoinRound {
        let request = Request::Join { node: self.store.node(), host: self.description() };

        let mut round = JoinRound::default();
        for (name, client) in clients {
            let response = match self.links.call(client, Lane::Bulk, &request, RPC_TIMEOUT).await {
                Ok(Response::Joined(response)) => response,
                Err(error @ CallError::Unreachable { .. }) => {
                    round.record_problem(client, format!("{name}: {error}"));
                    continue;
                }
                Ok(_) | Err(CallError::Broken | CallError::Timeout(_) | CallError::TooLong(_)) => {
                    continue;
                }
            };

            round.reached += 1;
            match response {
                JoinResponse::Welcome { cluster } => {
                    self.join_refused.store(false, Ordering::Relaxed);
                    round.cluster = Some(cluster);
                    self.persist_cluster_id(cluster);
                }
                JoinResponse::NotLeader { cluster } => round.cluster = round.cluster.or(cluster),
                JoinResponse::Refused(why) => {
                    self.join_refused.store(true, Ordering::Relaxed);
                    round.record_problem(client, format!("{name}: {why}"));
                }
            }
        }
        round
    }

    /// Probes the network up to `probes` times for another host that answers for a VIP. Bootstraps a cluster if there
    /// is none, and otherwise reports that host in the status.
    async fn bootstrap_unless_owned(&self, probes: usize) {
        for _ in 0..probes {
            if let Some(owner) = self.settings.lookout.find_vip_owner().await {
                self.set_error(Some(format!(
                    "not bootstrapping a cluster, because a VIP may already have an \
                     owner: {owner}"
                )));
                return;
            }
        }
        self.create_cluster().await;
    }

    /// Explains why this host is in no working cluster. `peer_cluster` is a cluster that some peer belongs to, and
    /// `problems` are the failures of individual peers, which are appended.
    fn join_error(&self, peer_cluster: Option<ClusterId>, problems: &[String]) -> String {
        let own_cluster = self.store.cluster();
        let state = match (own_cluster, peer_cluster) {
            (Some(_), _) if self.is_voter() => "no leader: a majority of the voters is unreachable",
            (Some(_), _) => "this host is not a voting member of its cluster",
            (None, Some(_)) => "waiting to be admitted to the cluster",
            (None, None) if self.bootstrap_policy() != Bootstrap::Never => {
                "no cluster yet: waiting for all peers to confirm that none exists"
            }
            (None, None) => {
                "no cluster found; waiting for another host to bootstrap one (set \
                 `startAsLeader: true` on exactly one host)"
            }
        };

        if problems.is_empty() {
            state.to_owned()
        } else {
            format!("{state} ({})", problems.join("; "))
        }
    }

    /// Persists the cluster ID, unless this host has one already. That must happen before any log entry is accepted. A
    /// failure is reported in the status.
    fn persist_cluster_id(&self, cluster: ClusterId) {
        if self.store.cluster().is_none()
            && let Err(error) = self.store.set_cluster(cluster)
        {
            self.set_error(Some(error.to_string()));
        }
    }

    /// Bootstraps a cluster with a random ID and this host as its only member.
    async fn create_cluster(&self) {
        let host = self.description();
        let member = Member { name: host.name, addresses: host.addresses };
        self.persist_cluster_id(ClusterId(super::random()));
        // If the ID could not be persisted, the error is in the status already.
        if self.store.cluster().is_none() {
            return;
        }

        tracing::info!("no existing cluster found; bootstrapping a new one");
        let members = BTreeMap::from([(self.store.node(), member)]);
        if let Err(error) = self.raft.initialize(members).await {
            self.set_error(Some(format!("failed to bootstrap a cluster: {error}")));
        }
    }

    /// Handles a join request. Only the leader accepts or refuses it; an accepted host is added in the background.
    pub(super) async fn join(self: &Arc<Self>, node: NodeId, host: Host) -> JoinResponse {
        let applied = self.applied.borrow().clone();
        let not_leader = JoinResponse::NotLeader { cluster: self.store.cluster() };
        let Some(cluster_id) = self.store.cluster() else { return not_leader };

        let refusal = {
            let mut guard = self.leader_state.lock();
            let Some(leader_state) = caught_up_leader_state(&mut guard, &applied) else {
                return not_leader;
            };
            self.join_refusal(leader_state, &applied.cluster, node, &host.name)
        };
        if let Some(why) = refusal {
            return JoinResponse::Refused(why);
        }

        let inner = Arc::clone(self);
        self.spawn(async move {
            let name = host.name.clone();
            if let Err(error) = inner.add_voter(node, host).await {
                tracing::warn!(host = %name, %error, "failed to add a cluster member");
            }
        });
        JoinResponse::Welcome { cluster: cluster_id }
    }

    /// On the leader, the reason why the host `node` may not join under `name`, or `None` if it may.
    fn join_refusal(
        &self,
        leader_state: &LeaderState,
        cluster: &Cluster,
        node: NodeId,
        name: &str,
    ) -> Option<String> {
        let is_configured = self.configured_peers().iter().any(|peer| peer.name == name);
        let member_with_name = cluster.named(name).map(|(other, _)| other);
        // An explicit admission or removal overrides the configuration and the current membership.
        let admission = cluster.admission.get(name).copied();
        let is_allowed = admission.unwrap_or(is_configured || member_with_name.is_some());
        if !is_allowed {
            return Some(format!(
                "{name:?} is not allowed to join this cluster; add it to `remotePeers`, or \
                 run `kube-vip peers add {name}`"
            ));
        }

        // A host may replace a member of the same name only if that member is not alive.
        if let Some(other) = member_with_name
            && other != node
            && (other == self.store.node() || leader_state.alive(other, self.clock.now()))
        {
            return Some(format!(
                "another member already has the id {name:?}; give each host its own id"
            ));
        }
        None
    }

    /// On the leader, adds a host as a learner, and promotes it to voter once it has caught up with the log. It
    /// replaces any older member with the same name.
    async fn add_voter(self: &Arc<Self>, node: NodeId, host: Host) -> Result<(), AdminError> {
        // Only one membership change runs at a time. If another is running, the host will repeat its join request.
        let Ok(_changing) = self.membership_change.try_lock() else { return Ok(()) };
        if self.voters().contains(node) {
            return Ok(());
        }

        self.add_learner(node, &host).await?;

        let name = host.name.clone();
        let cluster = Arc::clone(&self.applied.borrow().cluster);
        let replaced_member = cluster.named(&name).map(|(other, _)| other);
        self.write(Command::Host { node, host }).await?;
        self.wait_until_caught_up(node, &name).await?;

        let mut new_voters = self.voters().all();
        if let Some(replaced_member) = replaced_member {
            new_voters.remove(&replaced_member);
        }
        new_voters.insert(node);
        self.change_voters(new_voters).await
    }

    /// Starts replicating the Raft log to a host that does not vote yet, without waiting for it to catch up.
    async fn add_learner(&self, node: NodeId, host: &Host) -> Result<(), AdminError> {
        let member = Member { name: host.name.clone(), addresses: host.addresses.clone() };
        self.links.set_addresses(node, &host.addresses);

        let result = self.raft.add_learner(node, member, /* blocking */ false).await;
        result.map(drop).map_err(|error| AdminError::Unconfirmed(error.to_string()))
    }

    /// Waits until the learner `node` has nearly the whole Raft log. Fails after `CATCH_UP_TIMEOUT`, or if this host
    /// stops being the leader.
    async fn wait_until_caught_up(&self, node: NodeId, name: &str) -> Result<(), AdminError> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while !self.has_caught_up(node) {
            if Instant::now() > deadline || self.leader_state.lock().is_none() {
                let why = format!("{name} failed to catch up with the Raft log");
                return Err(AdminError::Unconfirmed(why));
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Whether the leader has replicated its log to `node`, except for at most [`MAX_LEARNER_LAG`] entries.
    fn has_caught_up(&self, node: NodeId) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let replication = metrics.replication.unwrap_or_default();
        let replicated_index = match replication.get(&node) {
            Some(Some(log_id)) => log_id.index,
            _ => 0,
        };

        let last_index = metrics.last_log_index.unwrap_or(0);
        replicated_index > 0 && replicated_index + MAX_LEARNER_LAG >= last_index
    }

    pub(super) fn voters(&self) -> Voters {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        Voters::new(metrics.membership_config.membership().get_joint_config().clone())
    }

    /// Changes the set of voters by Raft's joint consensus. Throughout the change, the leader grants VIPs only with the
    /// support of a majority of both the old and the new set.
    async fn change_voters(&self, voter_ids: BTreeSet<NodeId>) -> Result<(), AdminError> {
        let new_voters = Voters::new([voter_ids.clone()]);
        let joint_voters = self.voters().and(&new_voters);
        self.set_grant_voters(joint_voters)?;

        let change = ChangeMembers::ReplaceAllVoters(voter_ids);
        let result = self.raft.change_membership(change, DO_NOT_RETAIN_AS_LEARNER).await;
        result.map_err(|error| AdminError::Unconfirmed(error.to_string()))?;

        self.set_grant_voters(new_voters)
    }

    /// Sets the voters of which a majority must acknowledge heartbeats for this leader to grant VIPs. Fails if this
    /// host is not the leader.
    fn set_grant_voters(&self, voters: Voters) -> Result<(), AdminError> {
        let mut guard = self.leader_state.lock();
        let leader_state = guard.as_mut().ok_or_else(not_leading)?;
        leader_state.ledger().set_voters(voters);
        Ok(())
    }

    /// Removes a voter or learner from the Raft membership. Refuses to remove the only voter.
    pub(super) async fn remove_from_raft(&self, node: NodeId) -> Result<(), AdminError> {
        let _changing = self.membership_change.lock().await;
        let mut remaining_voters = self.voters().all();
        let was_voter = remaining_voters.remove(&node);
        if was_voter {
            if remaining_voters.is_empty() {
                let why = "cannot remove the cluster's only voter".to_owned();
                return Err(AdminError::Refused(why));
            }
            return self.change_voters(remaining_voters).await;
        }

        let removal = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
        let removed = self.raft.change_membership(removal, DO_NOT_RETAIN_AS_LEARNER).await;
        removed.map(drop).map_err(|error| AdminError::Unconfirmed(error.to_string()))
    }

    /// Brings stored state in line with this host's configuration: its lease duration, its member record and, on the
    /// leader, the cluster's VIP list. The leader also completes an interrupted membership change.
    async fn reconcile(self: &Arc<Self>) {
        // A longer lease duration than the stored one was saved at startup. A shorter one has to wait.
        self.persist_shorter_lease();

        let applied = self.applied.borrow().clone();
        // A new leader counts only once it has applied an entry of its own term. Until then its state may be outdated.
        let is_leader = caught_up_leader_state(&mut self.leader_state.lock(), &applied).is_some();
        self.update_own_record(&applied.cluster, is_leader).await;
        if !is_leader {
            return;
        }

        let vips = self.wanted_vips(&applied.cluster);
        if applied.cluster.vips != vips {
            let _ = self.write(Command::Vips(vips)).await;
        }
        self.finish_membership_change().await;
    }

    /// Updates this host's member record in `cluster` if it is missing or outdated.
    async fn update_own_record(&self, cluster: &Cluster, is_leader: bool) {
        let node = self.store.node();
        let host = self.description();
        match cluster.hosts.get(&node) {
            // The host that has bootstrapped the cluster appends its first record to the log itself.
            None if is_leader => {
                let _ = self.write(Command::Host { node, host }).await;
            }
            // The record is current. Its `drained` flag is ignored, because only an administrator sets that.
            Some(record) if (Host { drained: false, ..record.clone() }) == host => {}
            // The record is outdated, or missing because this host lost leadership right after the bootstrap. Ask the
            // leader to replace it.
            _ => {
                let _ = self.submit(AdminCommand::Describe { node, host }).await;
            }
        }
    }

    /// Completes a membership change that an earlier leader has left unfinished.
    async fn finish_membership_change(&self) {
        let voters = self.voters();
        // If the lock is taken, this leader is in the middle of a change of its own.
        let Ok(_changing) = self.membership_change.try_lock() else { return };

        // During a change there are several sets of voters, of which the last is the new one.
        if let [_, .., new_voters] = voters.sets() {
            let _ = self.change_voters(new_voters.clone()).await;
        }
    }

    /// Stores the configured lease duration if it is shorter than the stored one, which an earlier run used. That must
    /// wait until all VIP grants based on the longer duration have expired.
    fn persist_shorter_lease(&self) {
        let lease = self.settings.timing.lease;
        let store = &self.store;
        let old_lease_plus_clock_drift = lengthened(store.lease());
        let have_old_grants_expired =
            self.clock.now() >= self.started.plus(old_lease_plus_clock_drift);
        if store.lease() > lease
            && have_old_grants_expired
            && let Err(error) = store.set_lease(lease)
        {
            self.set_error(Some(error.to_string()));
        }
    }

    /// Prepares a graceful shutdown: declares this host ineligible for VIPs, waits until the leader has moved them
    /// away, and transfers the leadership if this host has it. The only voter has no host to hand over to, and does not
    /// wait.
    pub(super) async fn leave(self: &Arc<Self>) {
        self.leaving.store(true, Ordering::Relaxed);
        self.holder.lock().set_eligible(false);
        self.renew_now.notify_one();

        let is_alone = self.voters().all().len() < 2;
        if is_alone || timeout(HANDOVER_TIMEOUT, self.wait_until_released()).await.is_err() {
            tracing::warn!("shutting down without a handover: no other host took over the VIPs");
        }

        if !is_alone && self.leader_state.lock().is_some() {
            self.transfer_leadership().await;
        }
    }

    /// Waits until this host neither holds nor is assigned any VIP.
    async fn wait_until_released(&self) {
        loop {
            let holds_vip = self.holder.lock().holding(self.clock.now()).next().is_some();
            if !holds_vip && !self.has_assigned_vip() {
                return;
            }
            sleep(HANDOVER_POLL_INTERVAL).await;
        }
    }

    /// Whether the applied cluster state assigns any VIP to this host.
    fn has_assigned_vip(&self) -> bool {
        self.applied.borrow().cluster.of(self.store.node()).next().is_some()
    }

    /// Hands the Raft leadership to another host: stops granting VIPs, asks the best successor to start an election,
    /// and waits briefly for this term to end.
    async fn transfer_leadership(&self) {
        // Hosts with openraft 0.9 reject vote requests for this long after the leader's last Raft message. VIPs are
        // still granted meanwhile.
        self.raft_heartbeats_paused.store(true, Ordering::Relaxed);
        sleep(REPLICATION_TIMEOUT + Duration::from_millis(10)).await;

        let Some(term) = self.stop_granting() else { return };
        let Some(successor) = self.successor() else { return };
        if let Some(client) = self.links.peer(successor) {
            let request = Request::TransferLeadership { leader: term };
            let _ = self
                .links
                .call(&client, self.links.next_urgent_lane(), &request, RPC_TIMEOUT)
                .await;
        }

        let _ = timeout(HANDOVER_TIMEOUT, self.wait_until_term_ends(term)).await;
    }

    /// Stops granting VIPs for the rest of this host's leadership term, and returns that term; `None` if it does not
    /// lead.
    fn stop_granting(&self) -> Option<LeaderTerm> {
        let mut guard = self.leader_state.lock();
        let leader_state = guard.as_mut()?;
        leader_state.close();
        Some(leader_state.id())
    }

    /// Waits until this host's persisted vote no longer names the leader of `term`.
    async fn wait_until_term_ends(&self, term: LeaderTerm) {
        while self.store.follows() == Some(term) {
            sleep(HANDOVER_POLL_INTERVAL).await;
        }
    }

    /// On the leader, chooses the host to hand the leadership to: of the other voters that are alive, the one with the
    /// most complete log.
    fn successor(&self) -> Option<NodeId> {
        let now = self.clock.now();
        let metrics = self.raft.metrics().borrow_watched().clone();
        let replicated_log_ids = metrics.replication.unwrap_or_default();

        let guard = self.leader_state.lock();
        let leader_state = guard.as_ref()?;
        let mut candidates = self.voters().all();
        candidates.retain(|node| *node != self.store.node() && leader_state.alive(*node, now));
        candidates.into_iter().max_by_key(|node| replicated_log_ids.get(node).copied().flatten())
    }
}

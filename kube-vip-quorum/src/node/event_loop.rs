//! The node's timer loop: heartbeats, grant requests, elections and VIP placement.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::sleep;

use super::wire::{RenewRequest, RenewResponse, Request, Response};
use super::{Inner, caught_up_leader_state, random};
use crate::cluster::{Command, Host, LeaderTerm, NodeId};
use crate::grant::{GrantResponse, Holder, LeaderState, LeadershipOrigin, Lease, Voters};
use crate::raft::{Applied, LogId, Vote, elected};
use crate::time::Boot;

/// Every Nth heartbeat also triggers an openraft heartbeat, which updates hosts that missed the last entry.
const RAFT_HEARTBEAT_EVERY: u32 = 5;
/// The shortest pause between two iterations, so that an overdue deadline cannot make the loop spin.
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// The longest pause while this host may campaign, because the election timer must be polled.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Deadlines and state carried between iterations of the event loop.
struct LoopState {
    next_heartbeat: Boot,
    next_grant_request: Boot,
    heartbeats: u32,
    leader: Option<LeaderTerm>,
    assigned: Vec<(IpAddr, u64)>,
    /// The latest leader other than this host. If this host is elected, that is the leader it replaces.
    last_other_leader: Option<NodeId>,
}

impl LoopState {
    /// The first heartbeat and the first grant request are due at once.
    fn new(now: Boot) -> Self {
        Self {
            next_heartbeat: now,
            next_grant_request: now,
            heartbeats: 0,
            leader: None,
            assigned: Vec::new(),
            last_other_leader: None,
        }
    }
}

/// The node's event loop. It repeats [`Inner::run_iteration`] whenever a timer is due or the Raft state changes, until
/// the task is aborted or a fatal error occurs.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut state = LoopState::new(inner.clock.now());
    let mut applied = inner.applied.clone();
    let mut metrics = inner.raft.server_metrics();

    loop {
        inner.run_iteration(&mut state).await;
        if let Some(failure) = inner.failure() {
            inner.stop_participating(failure).await;
            return;
        }

        let pause = inner.time_to_deadline(&state).await;
        // The watch channels close when Raft stops. The next iteration reports the cause.
        let has_raft_stopped = tokio::select! {
            () = sleep(pause) => false,
            () = inner.wake.notified() => false,
            () = inner.renew_now.notified() => {
                // A time in the past makes the next grant request due at once.
                state.next_grant_request = Boot(0);
                false
            }
            changed = applied.changed() => changed.is_err(),
            changed = metrics.changed() => changed.is_err(),
        };
        if has_raft_stopped {
            inner.raft_stopped.store(true, Ordering::Relaxed);
        }
    }
}

impl Inner {
    /// Stops this host's part in the quorum after a fatal error, and publishes that error in the status. Its VIP leases
    /// are left to expire at their deadlines.
    async fn stop_participating(&self, failure: String) {
        self.failed.store(true, Ordering::Relaxed);
        self.leader_state.lock().take();
        // The error may be that this host is leaving its cluster to merge into another. Its Raft state must then go.
        self.discard_state_if_merging().await;

        self.set_error(Some(failure));
        self.publish_status();
    }

    /// One iteration of the event loop. Reacts to changes of the leader and of the VIP assignments, sends the messages
    /// that are due, and publishes the status.
    ///
    /// Those messages are the leader's heartbeats, pre-votes, and this host's requests for grants, the time-limited
    /// permissions to hold its VIPs.
    async fn run_iteration(self: &Arc<Self>, state: &mut LoopState) {
        let now = self.clock.now();
        let interval = self.settings.timing.heartbeat;
        self.sync_peer_clients();

        self.track_leader(state, now);
        let has_term_begun = self.sync_leadership(state.last_other_leader, now);
        if has_term_begun {
            state.next_heartbeat = now;
        }

        let applied = self.applied.borrow().clone();
        self.sync_assignments(state, &applied, now);

        if now >= state.next_heartbeat {
            state.next_heartbeat = now.plus(interval);
            state.heartbeats = state.heartbeats.wrapping_add(1);
            self.send_heartbeats(state.heartbeats).await;
        }

        if now >= state.next_grant_request {
            // Ask more often while an assigned VIP still waits for its grant.
            let delay = if self.awaits_grant(&applied, now) { interval / 4 } else { interval };
            state.next_grant_request = now.plus(delay);
            self.request_grants(state.leader);
        }

        self.run_pre_vote_if_due(now).await;
        self.propose_changes();
        self.publish_status();
    }

    /// Records a change of the leader that this host follows, and makes the next request for VIP grants due at once.
    fn track_leader(&self, state: &mut LoopState, now: Boot) {
        let current_leader = self.store.follows();
        if current_leader == state.leader {
            return;
        }

        // If this host is elected later, it needs to know which host it has replaced.
        if let Some(LeaderTerm { leader, .. }) = current_leader
            && leader != self.store.node()
        {
            state.last_other_leader = Some(leader);
        }
        state.leader = current_leader;
        state.next_grant_request = now;
    }

    /// Releases the VIPs that are no longer assigned to this host. After any change of its assignments, this host sends
    /// its next request to the leader at once.
    fn sync_assignments(&self, state: &mut LoopState, applied: &Applied, now: Boot) {
        let assigned: Vec<_> = applied.cluster.of(self.store.node()).collect();
        let has_released = self.release_unassigned(applied);
        if has_released || assigned != state.assigned {
            state.assigned = assigned;
            state.next_grant_request = now;
        }
    }

    /// How long the event loop may sleep: until its next timer is due, or until this host may start an election.
    async fn time_to_deadline(&self, state: &LoopState) -> Duration {
        let now = self.clock.now();
        let mut due = self.next_timer(state, now);

        // A host withholds its vote until the leader's VIP grants have expired. A candidate votes for itself, so it
        // cannot start an election before then.
        let may_vote_at = self.voter.lock().await.until();
        let is_possible_candidate = self.leader_state.lock().is_none() && self.is_voter();
        if is_possible_candidate && may_vote_at > now {
            due = due.min(may_vote_at);
        }

        let pause = due.since(now).max(MIN_PAUSE);
        if is_possible_candidate && may_vote_at <= now {
            // The election timer is running, and must be polled.
            pause.min(ELECTION_POLL_INTERVAL)
        } else {
            pause
        }
    }

    /// When the next request for VIP grants is due, or a lease of this host expires. On the leader, the next heartbeat
    /// and the next timeout that can change the placement of VIPs count too.
    fn next_timer(&self, state: &LoopState, now: Boot) -> Boot {
        let mut due = state.next_grant_request;
        if let Some(leader_state) = &*self.leader_state.lock() {
            due = due.min(state.next_heartbeat);
            let next_placement_deadline = leader_state.wake(now);
            if let Some(placement_deadline) = next_placement_deadline {
                due = due.min(placement_deadline);
            }
        }

        let first_own_lease_expiry = self.holder.lock().holding(now).map(|lease| lease.until).min();
        if let Some(expiry) = first_own_lease_expiry {
            due = due.min(expiry);
        }
        due
    }

    /// Why this node must stop, if it must: it is leaving its cluster, writing the log has failed, or Raft has stopped.
    fn failure(&self) -> Option<String> {
        let leave_reason = self.leave_reason.lock().clone();
        if leave_reason.is_some() {
            return leave_reason;
        }
        if let Some(failure) = self.store.log().failure() {
            return Some(failure);
        }

        let running = self.raft.metrics().borrow_watched().running_state.clone();
        match running {
            Err(error) => Some(format!("Raft stopped on this host: {error}")),
            Ok(()) if self.raft_stopped.load(Ordering::Relaxed) => {
                Some("Raft stopped on this host".to_owned())
            }
            Ok(()) => None,
        }
    }

    /// Creates the leader state when this host becomes the Raft leader, and drops it when that term ends. Returns true
    /// if a term has just begun.
    fn sync_leadership(&self, previous_leader: Option<NodeId>, now: Boot) -> bool {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let own_term = self.own_term(metrics.state, &metrics.vote);

        let mut leader_state = self.leader_state.lock();
        // A leader state is identified by its term number together with the leader's node ID.
        let known_term = leader_state.as_ref().map(LeaderState::id);
        if known_term == own_term {
            return false;
        }
        let Some(leader_term) = own_term else {
            *leader_state = None;
            return false;
        };

        let origin = self.leadership_origin(previous_leader, now);
        let voters = Voters::new(metrics.membership_config.membership().get_joint_config().clone());
        // `Named` means that the previous leader has chosen this host as its successor.
        let is_handover = origin == LeadershipOrigin::Named;
        tracing::info!(term = leader_term.term, handover = is_handover, "elected quorum leader");
        *leader_state =
            Some(LeaderState::new(leader_term, self.settings.timing, voters, origin, now));
        true
    }

    /// The term in which this host leads, according to openraft's `role` and `vote`; `None` if it does not lead.
    fn own_term(&self, role: ServerState, vote: &Vote) -> Option<LeaderTerm> {
        let term = elected(vote)?;
        if role != ServerState::Leader || term.leader != self.store.node() {
            return None;
        }

        // The vote counts only once it is on disk, as for every other voter.
        let term_in_persisted_vote = self.store.follows();
        (term_in_persisted_vote == Some(term)).then_some(term)
    }

    /// Whether a term that begins at `now` (time since boot) comes from an election, or from a handover in which the
    /// previous leader has `Named` this host as its successor.
    ///
    /// After a handover, the previous leader's VIP grants may still be valid. Once they must have expired, a handover
    /// counts as an election.
    fn leadership_origin(&self, previous_leader: Option<NodeId>, now: Boot) -> LeadershipOrigin {
        let transferred_at = *self.transferred_at.lock();
        let lease_plus_clock_drift = self.settings.timing.withheld();
        let is_recent_transfer =
            transferred_at.is_some_and(|at| now < at.plus(lease_plus_clock_drift));
        if is_recent_transfer {
            LeadershipOrigin::Named
        } else {
            LeadershipOrigin::Elected { after: previous_leader }
        }
    }

    /// On the leader, sends a heartbeat to every voter. `round` counts these calls.
    async fn send_heartbeats(self: &Arc<Self>, round: u32) {
        let (term, sent_at, voters) = {
            let mut guard = self.leader_state.lock();
            let Some(leader_state) = guard.as_mut() else { return };
            let term = leader_state.id();
            let acknowledgements = leader_state.ledger();
            let sent_at = self.clock.now();
            // Record the send time, because only acknowledgements of heartbeats that were really sent count.
            acknowledgements.sending(sent_at);
            (term, sent_at, acknowledgements.voters().all())
        };

        // The leader is a voter too, and acknowledges its own heartbeat.
        if self.acknowledge(term).await {
            self.record_acknowledgement(term, term.leader, sent_at);
        }
        for voter in voters {
            if voter != term.leader {
                self.spawn_heartbeat(term, voter, sent_at);
            }
        }

        // openraft's own heartbeat updates the hosts that have missed the last log entry.
        if round.is_multiple_of(RAFT_HEARTBEAT_EVERY) {
            self.trigger_raft_heartbeat();
        }
    }

    /// Sends the leader's heartbeat to `voter` in the background, and records its acknowledgement with `sent_at`.
    fn spawn_heartbeat(self: &Arc<Self>, term: LeaderTerm, voter: NodeId, sent_at: Boot) {
        let Some(client) = self.links.peer(voter) else { return };
        let inner = Arc::clone(self);
        self.spawn(async move {
            let request = Request::Heartbeat { leader: term };
            let response = inner.links.call_urgent(&client, &request).await;
            if let Ok(Response::Acknowledged(true)) = response {
                inner.record_acknowledgement(term, voter, sent_at);
            }
        });
    }

    /// Records that `voter` has acknowledged the heartbeat sent at `sent_at`, unless this host's `term` has ended.
    fn record_acknowledgement(&self, term: LeaderTerm, voter: NodeId, sent_at: Boot) {
        if let Some(leader_state) = self.leader_state.lock().as_mut()
            && leader_state.id() == term
        {
            leader_state.ledger().acknowledged(voter, sent_at);
        }
    }

    /// Triggers an openraft heartbeat, which sends the commit index to all members.
    pub(super) fn trigger_raft_heartbeat(self: &Arc<Self>) {
        if self.raft_heartbeats_paused.load(Ordering::Relaxed) {
            return;
        }
        let inner = Arc::clone(self);
        self.spawn(async move {
            let _ = inner.raft.trigger().heartbeat().await;
        });
    }

    /// Sends a grant request to the leader, which may be this host.
    fn request_grants(self: &Arc<Self>, leader: Option<LeaderTerm>) {
        let Some(leader) = leader else { return };
        let inner = Arc::clone(self);
        self.spawn(async move { inner.renew_grants(leader).await });
    }

    /// Asks the leader to renew this host's grants, the time-limited permissions to hold its VIPs. Converts them to
    /// leases, which have deadlines on this host's clock, and writes those to the kernel. The request also carries this
    /// host's backend health report.
    async fn renew_grants(self: &Arc<Self>, leader_term: LeaderTerm) {
        // Read the clock before sending: the lease is counted from this time.
        let sent_at = self.clock.now();
        // Build both parts of the request. Only `ask_leader` sends anything.
        let applied_index = self.applied.borrow().index;
        let grant_request = self.holder.lock().ask(applied_index);
        let health_report = self.reporter().news(leader_term);

        let request = RenewRequest { grants: grant_request, health: health_report.clone() };
        let Some(response) = self.ask_leader(leader_term.leader, request).await else { return };

        // All hosts hash connections with the leader's seed. Adopt it before this host is marked as synced below,
        // because a starting agent waits for that mark.
        if let (Some(keyring), Some(seed)) = (self.settings.protection.keyring(), response.seed) {
            keyring.adopt_seed(seed);
        }

        let applied = self.applied.borrow().clone();
        // Record which changes of backend health the leader has acknowledged.
        self.reporter().heard(&health_report, response.health_acknowledged);
        let has_caught_up = response.leader_index.is_some_and(|index| applied.index >= index);
        if has_caught_up {
            self.mark_synced(sent_at);
        }

        self.apply_grants(&response.grants, sent_at, &applied);
    }

    /// Turns the leader's response to a request for VIP grants into leases, writes them to the kernel, and wakes the
    /// event loop. `sent_at` is when this host sent the request, and `applied_state` its copy of the replicated state.
    fn apply_grants(&self, response: &GrantResponse, sent_at: Boot, applied_state: &Applied) {
        // The holder tracks this host's leases. It stays locked from computing the new ones until they are written.
        let mut holder = self.holder.lock();
        let leases = holder.answered(sent_at, response, &applied_state.cluster, self.clock.now());
        let has_released_a_vip = self.write_leases(&mut holder, leases);
        drop(holder);

        // The leader waits to hear of a released VIP before it reassigns it, so send the next request at once.
        if has_released_a_vip {
            self.renew_now.notify_one();
        } else {
            self.wake.notify_one();
        }
    }

    /// Sends a request for VIP grants to the leader, or handles it directly if that is this host. Returns `None` if
    /// there is no valid response.
    async fn ask_leader(
        self: &Arc<Self>,
        leader: NodeId,
        request: RenewRequest,
    ) -> Option<RenewResponse> {
        if leader == self.store.node() {
            return self.handle_renewal(&request);
        }

        let client = self.links.peer(leader)?;
        match self.links.call_urgent(&client, &Request::Renew(request)).await {
            Ok(Response::Renew(response)) => Some(response),
            _ => None,
        }
    }

    /// Whether a VIP assigned to this host has no valid lease.
    fn awaits_grant(&self, applied: &Applied, now: Boot) -> bool {
        let holder = self.holder.lock();
        let has_valid_lease = |vip: IpAddr| holder.holding(now).any(|lease| lease.vip == vip);
        let mut assigned_vips = applied.cluster.of(self.store.node());
        assigned_vips.any(|(vip, _epoch)| !has_valid_lease(vip))
    }

    /// Releases the VIPs that are no longer assigned to this host, by writing an empty lease for each to the kernel.
    /// Returns true if at least one was released.
    fn release_unassigned(&self, applied_state: &Applied) -> bool {
        let mut holder = self.holder.lock();
        // Tell the holder about the new state. It stops extending the lost VIPs, and returns a lease that ends each.
        let empty_leases = holder.applied(&applied_state.cluster);
        self.write_leases(&mut holder, empty_leases)
    }

    /// Writes VIP leases to the kernel in order, and confirms each successful write to `holder`. A failure is only
    /// logged. Returns true if one of the written leases has released its VIP.
    fn write_leases(&self, holder: &mut Holder, leases: impl IntoIterator<Item = Lease>) -> bool {
        let mut has_released = false;
        for lease in leases {
            match self.fence.write(&lease) {
                Ok(()) => {
                    holder.written(lease);
                    has_released |= lease.is_release();
                }
                Err(error) => {
                    tracing::error!(vip = %lease.vip, %error, "failed to write the VIP lease to the kernel");
                }
            }
        }
        has_released
    }

    /// On a voter that does not lead, asks the other voters whether they would elect this host (a Raft pre-vote), once
    /// the election timer has expired. Starts the real election as soon as a majority agrees.
    async fn run_pre_vote_if_due(self: &Arc<Self>, now: Boot) {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let node = self.store.node();
        if self.leader_state.lock().is_some() || !membership.voter_ids().any(|id| id == node) {
            return;
        }

        // This host withholds its vote until the last leader's VIP grants have expired.
        let may_vote_at = self.voter.lock().await.until();
        let jitter_source = random();
        // This starts a pre-vote round if the election timer has expired.
        let due_round = self.election.lock().canvass(node, may_vote_at, jitter_source, now);
        let Some(round) = due_round else { return };
        let voters = Voters::new(membership.get_joint_config().clone());

        // This host's own pre-vote is a majority if it is the only voter.
        let has_majority = self.count_pre_vote(node, round, &voters);
        if has_majority {
            self.campaign(/* transferred_by */ None).await;
            return;
        }

        let last_log_id = self.last_log_id().await;
        for peer in voters.all() {
            if peer != node {
                self.spawn_pre_vote_request(peer, last_log_id, round, &voters);
            }
        }
    }

    /// Asks `peer` in the background whether it would elect this host (a Raft pre-vote). Starts the real election if
    /// its consent completes a majority of `voters` in this `round`.
    fn spawn_pre_vote_request(
        self: &Arc<Self>,
        peer: NodeId,
        last_log_id: Option<LogId>,
        round: u64,
        voters: &Voters,
    ) {
        let Some(client) = self.links.peer(peer) else { return };
        let inner = Arc::clone(self);
        let voters = voters.clone();

        self.spawn(async move {
            let request = Request::PreVote { last: last_log_id };
            let response = inner.links.call_urgent(&client, &request).await;
            let Ok(Response::PreVote(true)) = response else { return };

            let has_majority = inner.count_pre_vote(peer, round, &voters);
            if has_majority {
                inner.campaign(/* transferred_by */ None).await;
            }
        });
    }

    /// Records that `voter` is willing to elect this host, having granted its pre-vote in `round`. Returns true if that
    /// completes a majority.
    fn count_pre_vote(&self, voter: NodeId, round: u64, voters: &Voters) -> bool {
        self.election.lock().willing(voter, round, voters)
    }

    /// On the leader, proposes VIP assignments and backend readiness, and prompts the hosts that must release a VIP.
    pub(super) fn propose_changes(self: &Arc<Self>) {
        let applied = self.applied.borrow().clone();
        let now = self.clock.now();
        let (term, commands, hosts_to_prompt) = {
            let mut guard = self.leader_state.lock();
            let Some(leader_state) = caught_up_leader_state(&mut guard, &applied) else { return };
            leader_state.tick(now);
            let commands = leader_state.plan(&applied.cluster, now);
            self.propose_readiness(leader_state, &applied, now);
            let term = leader_state.id();
            let hosts_to_prompt = leader_state.to_nudge(&applied.cluster, now);
            (term, commands, hosts_to_prompt)
        };

        for command in commands {
            if let Command::Assign { vip, to, .. } = &command
                && let Some(host) = applied.cluster.hosts.get(to)
            {
                tracing::info!(%vip, host = %host.name, "assigning VIP");
            }
            let inner = Arc::clone(self);
            self.spawn(async move { inner.propose(term, command).await });
        }

        // A host learns that it must release a VIP only from the response to its next grant request.
        for node in hosts_to_prompt {
            self.prompt_grant_request(node);
        }
    }

    /// Prompts `node`, which may be this host, to send its next request for VIP grants at once.
    fn prompt_grant_request(self: &Arc<Self>, node: NodeId) {
        if node == self.store.node() {
            self.renew_now.notify_one();
            return;
        }

        let Some(client) = self.links.peer(node) else { return };
        let inner = Arc::clone(self);
        self.spawn(async move {
            let _ = inner.links.call_urgent(&client, &Request::RenewNow).await;
        });
    }

    /// Writes a VIP assignment to the Raft log. If the state machine refuses it and this host still leads in `term`,
    /// records that refusal, so that the assignment is planned again. Wakes the event loop in any case.
    async fn propose(self: &Arc<Self>, term: LeaderTerm, command: Command) {
        let result = self.raft.client_write(command.clone()).await;

        // If the write itself has failed, the entry may still be committed, so it is not retried in this term.
        let is_rejected = result.is_ok_and(|response| response.data.is_err());
        if is_rejected
            && let Some(leader_state) = self.leader_state.lock().as_mut()
            && leader_state.id() == term
        {
            leader_state.refused(&command);
        }
        self.wake.notify_one();
    }

    /// Keeps one RPC client, with current addresses, for each member of the Raft cluster, and drops all others.
    fn sync_peer_clients(&self) {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let cluster = Arc::clone(&self.applied.borrow().cluster);

        for (node, member) in membership.nodes() {
            // The membership has the addresses with which a host joined. Those in its record in `cluster` are newer.
            let recorded = cluster.hosts.get(node).map(|host| &host.addresses);
            self.links.set_addresses(*node, recorded.unwrap_or(&member.addresses));
        }
        self.links.retain(|node| membership.get_node(&node).is_some());
    }

    /// Describes this host for the cluster's list of members. A witness only votes, and so lists no VIPs.
    pub(super) fn description(&self) -> Host {
        let settings = &self.settings;
        let listen_address = [settings.listen];
        let addresses =
            if settings.addresses.is_empty() { &listen_address[..] } else { &settings.addresses };
        let vips = self.configured_vips().into_keys();
        let vips = if settings.witness { BTreeSet::new() } else { vips.collect() };

        Host {
            name: settings.name.clone(),
            addresses: addresses.to_vec(),
            weight: settings.weight,
            drained: false,
            vips: Some(vips),
            witness: settings.witness,
        }
    }
}

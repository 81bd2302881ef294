//! The node's timer loop: heartbeats, grant requests, elections and VIP placement.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use openraft::ServerState;
use tokio::time::sleep;

use super::wire::{RenewRequest, RenewResponse, Request, Response};
use super::{Inner, caught_up_leader_state, random};
use crate::cluster::{Command, Host, LeaderTerm, NodeId};
use crate::grant::{Holder, LeaderState, LeadershipOrigin, Lease, Voters};
use crate::raft::{Applied, elected};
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
    next_request: Boot,
    heartbeats: u32,
    leader: Option<LeaderTerm>,
    assigned: Vec<(IpAddr, u64)>,
    /// The latest leader other than this host. If this host is elected, that is its predecessor.
    last_other_leader: Option<NodeId>,
}

impl LoopState {
    /// The first heartbeat and the first grant request are due at once.
    fn new(now: Boot) -> Self {
        Self {
            next_heartbeat: now,
            next_request: now,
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
            // Stop participating. Held leases expire at their deadlines.
            inner.failed.store(true, Ordering::Relaxed);
            inner.leader_state().take();
            inner.discard_state_if_merging().await;
            inner.set_error(Some(failure));
            inner.publish_status();
            return;
        }

        let pause = inner.time_to_deadline(&state).await;
        // The watch channels close when Raft stops. The next iteration reports the cause.
        let has_raft_stopped = tokio::select! {
            () = sleep(pause) => false,
            () = inner.wake.notified() => false,
            () = inner.renew_now.notified() => {
                // A time in the past makes the next grant request due at once.
                state.next_request = Boot(0);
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
    /// One iteration of the event loop. Reacts to changes of the leader and of the VIP assignments, sends the messages
    /// that are due, and publishes the status.
    ///
    /// Those messages are the leader's heartbeats, pre-votes, and this host's requests for grants, the time-limited
    /// permissions to hold its VIPs.
    async fn run_iteration(self: &Arc<Self>, state: &mut LoopState) {
        let now = self.clock.now();
        let interval = self.settings.timing.heartbeat;
        self.sync_peer_clients();

        self.note_leader(state, now);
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

        if now >= state.next_request {
            let delay = if self.awaits_grant(&applied, now) { interval / 4 } else { interval };
            state.next_request = now.plus(delay);
            self.request_grants(state.leader);
        }

        self.run_pre_vote_if_due(now).await;
        self.propose_changes();
        self.publish_status();
    }

    /// Records a change of the leader that this host follows, and makes it ask the new one for its VIPs at once.
    fn note_leader(&self, state: &mut LoopState, now: Boot) {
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
        state.next_request = now;
    }

    /// Releases the VIPs that are no longer assigned to this host. After any change of its assignments, this host sends
    /// its next request to the leader at once.
    fn sync_assignments(&self, state: &mut LoopState, applied: &Applied, now: Boot) {
        let assigned: Vec<_> = applied.cluster.of(self.store.node()).collect();
        let has_released = self.release_unassigned(applied);
        if has_released || assigned != state.assigned {
            state.assigned = assigned;
            state.next_request = now;
        }
    }

    /// How long the event loop may sleep before a request, a heartbeat, an expiry or an election is due.
    async fn time_to_deadline(&self, state: &LoopState) -> Duration {
        let now = self.clock.now();
        let mut due = state.next_request;
        if let Some(leader_state) = &*self.leader_state() {
            due = due.min(state.next_heartbeat);
            if let Some(wake) = leader_state.wake(now) {
                due = due.min(wake);
            }
        }

        // A lease may expire before the next grant request.
        let first_expiry = self.holder().holding(now).map(|lease| lease.until).min();
        if let Some(expiry) = first_expiry {
            due = due.min(expiry);
        }

        let may_vote_at = self.voter.lock().await.until();
        let is_possible_candidate = self.leader_state().is_none() && self.is_voter();
        if is_possible_candidate && may_vote_at > now {
            due = due.min(may_vote_at);
        }

        let pause = due.since(now).max(MIN_PAUSE);
        if is_possible_candidate && may_vote_at <= now {
            pause.min(ELECTION_POLL_INTERVAL)
        } else {
            pause
        }
    }

    /// The fatal error that stopped this node, if any.
    fn failure(&self) -> Option<String> {
        let leave_reason = self.leave_reason.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if leave_reason.is_some() {
            return leave_reason;
        }
        if let Some(failure) = self.store.log().failure() {
            return Some(failure);
        }

        let running = self.raft.metrics().borrow().running_state.clone();
        match running {
            Err(error) => Some(format!("Raft stopped on this host: {error}")),
            Ok(()) if self.raft_stopped.load(Ordering::Relaxed) => {
                Some("Raft stopped on this host".to_owned())
            }
            Ok(()) => None,
        }
    }

    /// Creates or drops the leader state to match openraft's role. Returns true if a term has just begun.
    fn sync_leadership(&self, predecessor: Option<NodeId>, now: Boot) -> bool {
        let metrics = self.raft.server_metrics().borrow().clone();
        let leads = metrics.state == ServerState::Leader;
        let own_term = elected(&metrics.vote).filter(|id| leads && id.leader == self.store.node());
        // Only the vote on disk counts, as for every other voter.
        let own_term = own_term.filter(|id| self.store.follows() == Some(*id));

        let mut guard = self.leader_state();
        if guard.as_ref().map(LeaderState::id) == own_term {
            return false;
        }
        let Some(id) = own_term else {
            *guard = None;
            return false;
        };

        let origin = self.leadership_origin(predecessor, now);
        let voters = metrics.membership_config.membership().get_joint_config().clone();
        tracing::info!(
            term = id.term,
            handover = origin == LeadershipOrigin::Named,
            "elected quorum leader"
        );
        *guard = Some(LeaderState::new(id, self.settings.timing, Voters::new(voters), origin, now));
        true
    }

    /// Whether a term that begins `now` comes from a leadership transfer (`Named`) or from an election.
    ///
    /// The difference is that the previous leader's grants may still be valid after a transfer. A transfer that is older
    /// than any grant can be therefore counts as an election.
    fn leadership_origin(&self, predecessor: Option<NodeId>, now: Boot) -> LeadershipOrigin {
        let transferred_at = *self.transferred_at.lock().unwrap_or_else(PoisonError::into_inner);
        let max_grant_duration = self.settings.timing.withheld();
        let is_recent_transfer = transferred_at.is_some_and(|at| now < at.plus(max_grant_duration));
        if is_recent_transfer {
            LeadershipOrigin::Named
        } else {
            LeadershipOrigin::Elected { after: predecessor }
        }
    }

    /// On the leader, sends a heartbeat to every voter, and records each acknowledgement with the send time. `count` is
    /// the number of this round; some rounds trigger openraft's own heartbeat too.
    async fn send_heartbeats(self: &Arc<Self>, count: u32) {
        let (id, sent, voters) = {
            let mut guard = self.leader_state();
            let Some(leader_state) = guard.as_mut() else { return };
            let sent = self.clock.now();
            leader_state.ledger().sending(sent);
            (leader_state.id(), sent, leader_state.ledger().voters().all())
        };

        // The leader is a voter too, and acknowledges its own heartbeat.
        if self.acknowledge(id).await {
            self.record_acknowledgement(id, id.leader, sent);
        }

        for node in voters.into_iter().filter(|node| *node != id.leader) {
            let Some(client) = self.links.peer(node) else { continue };
            let inner = Arc::clone(self);
            self.spawn(async move {
                let request = Request::Heartbeat { leader: id };
                let answer = inner.links.call_urgent(&client, &request).await;
                if let Ok(Response::Acknowledged(true)) = answer {
                    inner.record_acknowledgement(id, node, sent);
                }
            });
        }

        if count.is_multiple_of(RAFT_HEARTBEAT_EVERY) {
            self.trigger_raft_heartbeat();
        }
    }

    /// Records that `node` has acknowledged the heartbeat sent at `sent`, unless the leadership term `id` has ended.
    fn record_acknowledgement(&self, id: LeaderTerm, node: NodeId, sent: Boot) {
        if let Some(leader_state) =
            self.leader_state().as_mut().filter(|leader_state| leader_state.id() == id)
        {
            leader_state.ledger().acknowledged(node, sent);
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

    /// Asks the leader to renew this host's grants, the time-limited permissions to hold its VIPs, and writes the
    /// resulting leases to the kernel. The request also carries this host's backend health report.
    async fn renew_grants(self: &Arc<Self>, leader: LeaderTerm) {
        // Read the clock before sending: the lease is counted from this time.
        let sent_at = self.clock.now();
        let applied_index = self.applied.borrow().index;
        let grant_request = self.holder().ask(applied_index);
        let health_report = self.reporter().news(leader);

        let request = RenewRequest { grants: grant_request, health: health_report.clone() };
        let Some(response) = self.ask_leader(leader.leader, request).await else { return };

        // Adopt the leader's hash seed before reporting this host as in sync, which startup waits for.
        if let (Some(keyring), Some(seed)) = (self.settings.protection.keyring(), response.seed) {
            keyring.adopt_seed(seed);
        }
        let applied = self.applied.borrow().clone();
        self.reporter().heard(&health_report, response.health_acknowledged);
        let has_caught_up = response.leader_index.is_some_and(|index| applied.index >= index);
        if has_caught_up {
            self.mark_synced(sent_at);
        }

        let mut holder = self.holder();
        let leases = holder.answered(sent_at, &response.grants, &applied.cluster, self.clock.now());
        let has_released = self.write_leases(&mut holder, leases);
        drop(holder);

        // The leader waits to hear of a release, so the next request goes out at once.
        if has_released {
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
        let holder = self.holder();
        let mut assigned = applied.cluster.of(self.store.node());
        assigned.any(|(vip, _)| !holder.holding(now).any(|lease| lease.vip == vip))
    }

    /// Releases the VIPs that are no longer assigned to this host, by writing an empty lease for each to the kernel.
    /// Returns true if at least one was released.
    fn release_unassigned(&self, applied: &Applied) -> bool {
        let mut holder = self.holder();
        let empty_leases = holder.applied(&applied.cluster);
        self.write_leases(&mut holder, empty_leases)
    }

    /// Writes leases to the kernel in order, under the holder's lock. Returns true if one was released.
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
        let metrics = self.raft.server_metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let node = self.store.node();
        if self.leader_state().is_some() || !membership.voter_ids().any(|id| id == node) {
            return;
        }

        let may_vote_at = self.voter.lock().await.until();
        let Some(round) = self.election().canvass(node, may_vote_at, random(), now) else {
            return;
        };
        let voters = Voters::new(membership.get_joint_config().clone());
        let transferred_by = None;

        // This host's own pre-vote is a majority if it is the only voter.
        let has_majority = self.count_pre_vote(node, round, &voters);
        if has_majority {
            self.campaign(transferred_by).await;
            return;
        }

        let last = self.last_log_id().await;
        for peer in voters.all().into_iter().filter(|peer| *peer != node) {
            let Some(client) = self.links.peer(peer) else { continue };
            let inner = Arc::clone(self);
            let voters = voters.clone();
            self.spawn(async move {
                let response = inner.links.call_urgent(&client, &Request::PreVote { last }).await;
                let Ok(Response::PreVote(true)) = response else { return };
                let has_majority = inner.count_pre_vote(peer, round, &voters);
                if has_majority {
                    inner.campaign(transferred_by).await;
                }
            });
        }
    }

    /// Records that `voter` has granted this host its pre-vote. Returns true if that completes a majority.
    fn count_pre_vote(&self, voter: NodeId, round: u64, voters: &Voters) -> bool {
        self.election().willing(voter, round, voters)
    }

    /// On the leader, proposes VIP assignments and backend readiness, and prompts the hosts that must release a VIP.
    pub(super) fn propose_changes(self: &Arc<Self>) {
        let applied = self.applied.borrow().clone();
        let now = self.clock.now();
        let (id, commands, nudge) = {
            let mut guard = self.leader_state();
            let Some(leader_state) = caught_up_leader_state(&mut guard, &applied) else { return };
            leader_state.tick(now);
            let commands = leader_state.plan(&applied.cluster, now);
            self.propose_readiness(leader_state, &applied, now);
            (leader_state.id(), commands, leader_state.to_nudge(&applied.cluster, now))
        };

        for command in commands {
            if let Command::Assign { vip, to, .. } = &command
                && let Some(host) = applied.cluster.hosts.get(to)
            {
                tracing::info!(%vip, host = %host.name, "assigning VIP");
            }
            let inner = Arc::clone(self);
            self.spawn(async move { inner.propose(id, command).await });
        }

        for node in nudge {
            if node == self.store.node() {
                self.renew_now.notify_one();
                continue;
            }
            let Some(client) = self.links.peer(node) else { continue };
            let inner = Arc::clone(self);
            self.spawn(async move {
                let _ = inner.links.call_urgent(&client, &Request::RenewNow).await;
            });
        }
    }

    /// Writes a VIP assignment to the Raft log, in the leadership term `id`. If the state machine rejects it, the
    /// leader will plan it again. Wakes the event loop in any case.
    async fn propose(self: &Arc<Self>, id: LeaderTerm, command: Command) {
        let written = self.raft.client_write(command.clone()).await;
        // An unconfirmed proposal may still be committed, so only a rejected one is retried in this term.
        if let Ok(written) = written
            && written.data.is_err()
            && let Some(leader_state) =
                self.leader_state().as_mut().filter(|leader_state| leader_state.id() == id)
        {
            leader_state.refused(&command);
        }
        self.wake.notify_one();
    }

    /// Updates the peer clients from the current membership.
    fn sync_peer_clients(&self) {
        let metrics = self.raft.server_metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let cluster = Arc::clone(&self.applied.borrow().cluster);
        for (node, member) in membership.nodes() {
            // A host's record is newer than the addresses that it had when it joined.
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

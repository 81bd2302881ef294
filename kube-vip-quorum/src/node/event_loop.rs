//! The node's timer loop: heartbeats, grant requests, elections and VIP placement.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use openraft::ServerState;
use tokio::time::sleep;

use super::wire::{RenewRequest, RenewResponse, Request, Response};
use super::{Inner, established, random};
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
    follows: Option<LeaderTerm>,
    assigned: Vec<(IpAddr, u64)>,
    /// The previous leader, other than this host.
    predecessor: Option<NodeId>,
}

impl LoopState {
    /// The first heartbeat and the first grant request are due at once.
    fn new(now: Boot) -> Self {
        Self {
            next_heartbeat: now,
            next_request: now,
            heartbeats: 0,
            follows: None,
            assigned: Vec::new(),
            predecessor: None,
        }
    }
}

/// Runs until the task is aborted or Raft stops.
pub(super) async fn run(inner: Arc<Inner>) {
    let mut state = LoopState::new(inner.clock.now());
    let mut applied = inner.applied.clone();
    let mut metrics = inner.raft.server_metrics();

    loop {
        inner.turn(&mut state).await;
        if let Some(failure) = inner.failure() {
            // Stop participating. Held leases expire at their deadlines.
            inner.failed.store(true, Ordering::Relaxed);
            inner.lead().take();
            inner.discard_state_if_merging().await;
            inner.set_error(Some(failure));
            inner.publish();
            return;
        }

        let pause = inner.time_to_deadline(&state).await;
        // The watch channels close when Raft stops. The next iteration reports the cause.
        let has_raft_stopped = tokio::select! {
            () = sleep(pause) => false,
            () = inner.wake.notified() => false,
            () = inner.renew_now.notified() => {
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
    /// One iteration of the event loop: follows changes of the leader and the assignments, and does what is due.
    async fn turn(self: &Arc<Self>, state: &mut LoopState) {
        let now = self.clock.now();
        let interval = self.settings.timing.heartbeat;
        self.sync_peer_clients();

        self.note_leader(state, now);
        let has_term_begun = self.sync_leadership(state.predecessor, now);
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
            self.request_grants(state.follows);
        }

        self.canvass(now).await;
        self.plan();
        self.publish();
    }

    /// Notes a change of the leader that this host follows, which makes a grant request due.
    fn note_leader(&self, state: &mut LoopState, now: Boot) {
        let follows = self.store.follows();
        if follows != state.follows {
            if let Some(LeaderTerm { leader, .. }) = follows
                && leader != self.store.node()
            {
                state.predecessor = Some(leader);
            }
            state.follows = follows;
            state.next_request = now;
        }
    }

    /// Releases the VIPs that are no longer assigned to this host. Any change makes a grant request due.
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
        if let Some(tenure) = &*self.lead() {
            due = due.min(state.next_heartbeat);
            if let Some(wake) = tenure.wake(now) {
                due = due.min(wake);
            }
        }

        // A lease may expire before the next grant request.
        let first_expiry = self.holder().holding(now).map(|lease| lease.until).min();
        if let Some(expiry) = first_expiry {
            due = due.min(expiry);
        }

        let withheld_until = self.voter.lock().await.until();
        let is_possible_candidate = self.lead().is_none() && self.is_voter();
        if is_possible_candidate && withheld_until > now {
            due = due.min(withheld_until);
        }

        let pause = due.since(now).max(MIN_PAUSE);
        if is_possible_candidate && withheld_until <= now {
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

        let mut lead = self.lead();
        if lead.as_ref().map(LeaderState::id) == own_term {
            return false;
        }
        let Some(id) = own_term else {
            *lead = None;
            return false;
        };

        let origin = self.leadership_origin(predecessor, now);
        let voters = metrics.membership_config.membership().get_joint_config().clone();
        tracing::info!(
            term = id.term,
            handover = origin == LeadershipOrigin::Named,
            "elected quorum leader"
        );
        *lead = Some(LeaderState::new(id, self.settings.timing, Voters::new(voters), origin, now));
        true
    }

    /// Whether a term that begins `now` comes from a leadership transfer or from an election.
    fn leadership_origin(&self, predecessor: Option<NodeId>, now: Boot) -> LeadershipOrigin {
        let transferred_at = *self.transferred_at.lock().unwrap_or_else(PoisonError::into_inner);
        let withheld = self.settings.timing.withheld();
        // After the withholding period, the previous leader's grants have expired even after a transfer.
        match transferred_at {
            Some(time) if now < time.plus(withheld) => LeadershipOrigin::Named,
            _ => LeadershipOrigin::Elected { after: predecessor },
        }
    }

    /// Sends a heartbeat to every voter, and records each acknowledgement with the send time.
    async fn send_heartbeats(self: &Arc<Self>, count: u32) {
        let (id, sent, voters) = {
            let mut lead = self.lead();
            let Some(tenure) = lead.as_mut() else { return };
            let sent = self.clock.now();
            tenure.ledger().sending(sent);
            (tenure.id(), sent, tenure.ledger().voters().all())
        };

        // The leader is a voter too, and acknowledges its own heartbeat.
        if self.acknowledge(id).await {
            self.record_acknowledgement(id, id.leader, sent);
        }

        for node in voters.into_iter().filter(|node| *node != id.leader) {
            let Some(client) = self.links.peer(node) else { continue };
            let inner = Arc::clone(self);
            self.spawn(async move {
                let request = Request::Heartbeat { tenure: id };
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

    fn record_acknowledgement(&self, id: LeaderTerm, node: NodeId, sent: Boot) {
        if let Some(tenure) = self.lead().as_mut().filter(|tenure| tenure.id() == id) {
            tenure.ledger().acknowledged(node, sent);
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
    fn request_grants(self: &Arc<Self>, follows: Option<LeaderTerm>) {
        let Some(leader) = follows else { return };
        let inner = Arc::clone(self);
        self.spawn(async move { inner.renew_grants(leader).await });
    }

    /// Sends one grant request with a health report to `leader`, and writes the resulting leases to the kernel.
    async fn renew_grants(self: &Arc<Self>, leader: LeaderTerm) {
        // Read the clock before sending: the lease is counted from this time.
        let asked = self.clock.now();
        let index = self.applied.borrow().index;
        let ask = self.holder().ask(index);
        let report = self.reporter().news(leader);

        let request = RenewRequest { ask, news: report.clone() };
        let response = self.ask_leader(leader.leader, request).await;
        let Some(RenewResponse { answer, heard, agreed, seed }) = response else { return };

        // Adopt the seed before reporting this host as in sync, which startup waits for.
        if let (Some(keyring), Some(seed)) = (self.settings.protection.keyring(), seed) {
            keyring.agree(seed);
        }
        let applied = self.applied.borrow().clone();
        self.reporter().heard(&report, heard);
        let has_caught_up = agreed.is_some_and(|leader_index| applied.index >= leader_index);
        if has_caught_up {
            self.mark_synced(asked);
        }

        let mut holder = self.holder();
        let leases = holder.answered(asked, &answer, &applied.cluster, self.clock.now());
        let has_released = self.write_leases(&mut holder, leases);
        drop(holder);

        // The leader waits to hear of a release, so the next request goes out at once.
        if has_released {
            self.renew_now.notify_one();
        } else {
            self.wake.notify_one();
        }
    }

    async fn ask_leader(
        self: &Arc<Self>,
        leader: NodeId,
        request: RenewRequest,
    ) -> Option<RenewResponse> {
        if leader == self.store.node() {
            return self.answer(&request);
        }

        let client = self.links.peer(leader)?;
        match self.links.call_urgent(&client, &Request::Ask(request)).await {
            Ok(Response::Answer(response)) => Some(response),
            _ => None,
        }
    }

    /// Whether a VIP assigned to this host has no valid lease.
    fn awaits_grant(&self, applied: &Applied, now: Boot) -> bool {
        let holder = self.holder();
        let mut assigned = applied.cluster.of(self.store.node());
        assigned.any(|(vip, _)| !holder.holding(now).any(|lease| lease.vip == vip))
    }

    /// Releases VIPs that are no longer assigned to this host. Returns true if there were any.
    fn release_unassigned(&self, applied: &Applied) -> bool {
        let mut holder = self.holder();
        let leases = holder.applied(&applied.cluster);
        self.write_leases(&mut holder, leases)
    }

    /// Writes leases to the kernel in order, under the holder's lock. Returns true if one was released.
    fn write_leases(&self, holder: &mut Holder, leases: impl IntoIterator<Item = Lease>) -> bool {
        let mut has_released = false;
        for lease in leases {
            match self.fence.write(&lease) {
                Ok(()) => {
                    holder.written(lease);
                    has_released |= lease.until == Boot(0);
                }
                Err(error) => {
                    tracing::error!(vip = %lease.vip, %error, "failed to write the VIP lease to the kernel");
                }
            }
        }
        has_released
    }

    /// Runs a pre-vote round if one is due.
    async fn canvass(self: &Arc<Self>, now: Boot) {
        let metrics = self.raft.server_metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let node = self.store.node();
        if self.lead().is_some() || !membership.voter_ids().any(|id| id == node) {
            return;
        }

        let withheld_until = self.voter.lock().await.until();
        let Some(round) = self.election().canvass(node, withheld_until, random(), now) else {
            return;
        };
        let voters = Voters::new(membership.get_joint_config().clone());
        // This host's own pre-vote is a majority if it is the only voter.
        let wins_alone = self.election().willing(node, round, &voters);
        if wins_alone {
            self.campaign(None).await;
            return;
        }

        let last = self.last_log_id().await;
        for peer in voters.all().into_iter().filter(|peer| *peer != node) {
            let Some(client) = self.links.peer(peer) else { continue };
            let inner = Arc::clone(self);
            let voters = voters.clone();
            self.spawn(async move {
                let answer = inner.links.call_urgent(&client, &Request::Canvass { last }).await;
                let has_majority = matches!(answer, Ok(Response::Canvassed(true)))
                    && inner.election().willing(peer, round, &voters);
                if has_majority {
                    inner.campaign(None).await;
                }
            });
        }
    }

    /// On the leader, proposes VIP assignments and prompts the hosts that must release a VIP.
    pub(super) fn plan(self: &Arc<Self>) {
        let applied = self.applied.borrow().clone();
        let now = self.clock.now();
        let (id, commands, nudge) = {
            let mut lead = self.lead();
            let Some(tenure) = established(&mut lead, &applied) else { return };
            tenure.tick(now);
            let commands = tenure.plan(&applied.cluster, now);
            self.propose_readiness(tenure, &applied, now);
            (tenure.id(), commands, tenure.to_nudge(&applied.cluster, now))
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
                let _ = inner.links.call_urgent(&client, &Request::Nudge).await;
            });
        }
    }

    async fn propose(self: &Arc<Self>, id: LeaderTerm, command: Command) {
        let written = self.raft.client_write(command.clone()).await;
        // An unconfirmed proposal may still be committed, so only a rejected one is retried in this term.
        if let Ok(written) = written
            && written.data.is_err()
            && let Some(tenure) = self.lead().as_mut().filter(|tenure| tenure.id() == id)
        {
            tenure.refused(&command);
        }
        self.wake.notify_one();
    }

    /// Updates the peer clients from the current membership.
    fn sync_peer_clients(&self) {
        let metrics = self.raft.server_metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        let cluster = Arc::clone(&self.applied.borrow().cluster);
        for (node, member) in membership.nodes() {
            let agreed = cluster.hosts.get(node).map(|host| &host.addresses);
            self.links.set_addresses(*node, agreed.unwrap_or(&member.addresses));
        }
        self.links.retain(|node| membership.get_node(&node).is_some());
    }

    /// This host's member record.
    pub(super) fn description(&self) -> Host {
        let settings = &self.settings;
        let listens = [settings.listen];
        let addresses =
            if settings.addresses.is_empty() { &listens[..] } else { &settings.addresses };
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

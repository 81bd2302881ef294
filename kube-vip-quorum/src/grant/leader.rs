//! Leader side of the grant protocol: issues grants and decides when a VIP can be reassigned.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::{Acknowledgements, GrantRequest, GrantResponse, Granted, Held, Voters};
use crate::assign::{self, Candidate};
use crate::cluster::{Assignment, Cluster, Command, LeaderTerm, NodeId};
use crate::time::{Boot, Timing};

/// How this host became the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeadershipOrigin {
    /// Regular election: all earlier grants have expired. The previous leader is considered dead until it sends a
    /// request.
    Elected {
        /// The previous leader.
        after: Option<NodeId>,
    },
    /// Leadership transfer: the previous leader's grants may still be valid.
    Named,
}

/// Why a VIP cannot be moved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MoveError {
    #[error("{0} is not in the cluster's list of VIPs")]
    NoSuchVip(IpAddr),
    #[error("unknown host {0:?}; `kube-vip peers list` shows the cluster members")]
    NoSuchHost(String),
    #[error(
        "{0:?} cannot hold a VIP now: it is drained; run `kube-vip drain --undo {0}` to undrain it"
    )]
    Drained(String),
    /// The host reports itself ineligible, or its configuration lacks the VIP.
    #[error("{host:?} cannot hold {vip} now; run `kube-vip status` on that host for the reason")]
    Unfit { host: String, vip: IpAddr },
    /// The host has sent no grant request recently. This may be transient.
    #[error("{0:?} cannot hold a VIP now: it has not contacted the leader recently")]
    Silent(String),
}

/// The leader's state for one term. A restarted leader must be re-elected, because it has lost the record of its
/// grants.
#[derive(Clone, Debug)]
pub struct LeaderState {
    term: LeaderTerm,
    timing: Timing,
    acknowledgements: Acknowledgements,
    term_start: Boot,
    last_tick: Boot,
    /// Until this time the previous leader's grants may be valid, so only released VIPs are reassigned.
    previous_leader_grants_end: Boot,
    has_stopped_granting: bool,
    last_request: BTreeMap<NodeId, LastRequest>,
    grants: BTreeMap<IpAddr, IssuedGrant>,
    moves: BTreeMap<IpAddr, PendingMove>,
}

#[derive(Clone, Copy, Debug)]
struct LastRequest {
    at: Option<Boot>,
    is_eligible: bool,
    is_degraded: bool,
}

/// The latest grant of a VIP, with the send time of the heartbeat it is based on.
#[derive(Clone, Copy, Debug)]
struct IssuedGrant {
    node: NodeId,
    epoch: u64,
    heartbeat_sent_at: Boot,
}

impl IssuedGrant {
    /// The time since boot at which the grant has certainly expired on its holder.
    fn expires_at(&self, timing: &Timing) -> Boot {
        let lease_plus_clock_drift = timing.withheld();
        self.heartbeat_sent_at.plus(lease_plus_clock_drift)
    }
}

/// A pending reassignment of a VIP. No more grants are issued for its current epoch.
#[derive(Clone, Copy, Debug)]
struct PendingMove {
    epoch: u64,
    to: NodeId,
    /// The target host was requested explicitly.
    is_requested_by_admin: bool,
    /// The holder has confirmed that it has released the VIP.
    is_released: bool,
    /// The new assignment is proposed to the Raft log.
    is_proposed: bool,
    /// When the holder may next be prompted to send a grant request.
    next_nudge_at: Boot,
}

impl PendingMove {
    /// Creates a move of the VIP's assignment with `epoch` to the host `to`.
    fn new(epoch: u64, to: NodeId) -> Self {
        Self {
            epoch,
            to,
            is_requested_by_admin: false,
            is_released: false,
            is_proposed: false,
            // Time zero is always in the past, so the first prompt to release the VIP is due at once.
            next_nudge_at: Boot(0),
        }
    }
}

impl LeaderState {
    /// Creates the state of a host that has just become the Raft leader, and so issues grants: time-limited permissions
    /// to hold a VIP. `voters` is the newest membership in the log, committed or not. `now` is the time since boot.
    pub fn new(
        term: LeaderTerm,
        timing: Timing,
        voters: Voters,
        origin: LeadershipOrigin,
        now: Boot,
    ) -> Self {
        let lease_plus_clock_drift = timing.withheld();
        let previous_leader_grants_end = match origin {
            // The voters have waited for the previous leader's grants to expire before they voted.
            LeadershipOrigin::Elected { .. } => now,
            // The previous leader has handed over without that wait, so its grants may still be valid.
            LeadershipOrigin::Named => now.plus(lease_plus_clock_drift),
        };

        // A leader that was replaced by an election counts as dead until it sends a grant request. Hosts without an
        // entry here count as alive at first.
        let mut last_request = BTreeMap::new();
        if let LeadershipOrigin::Elected { after: Some(previous_leader) } = origin
            && previous_leader != term.leader
        {
            let no_request = LastRequest { at: None, is_eligible: true, is_degraded: false };
            last_request.insert(previous_leader, no_request);
        }

        Self {
            term,
            timing,
            acknowledgements: Acknowledgements::new(voters),
            term_start: now,
            last_tick: now,
            previous_leader_grants_end,
            has_stopped_granting: false,
            last_request,
            grants: BTreeMap::new(),
            moves: BTreeMap::new(),
        }
    }

    /// Returns this leader's term: the Raft term number, with the leader's node ID.
    pub fn id(&self) -> LeaderTerm {
        self.term
    }

    /// Returns the record (ledger) of which heartbeats each voter has acknowledged.
    pub fn ledger(&mut self) -> &mut Acknowledgements {
        &mut self.acknowledgements
    }

    /// Permanently stops issuing grants. Call before transferring leadership.
    pub fn close(&mut self) {
        self.has_stopped_granting = true;
    }

    /// The time, by this host's clock, until which it can grant VIPs: one lease duration after it sent the newest
    /// heartbeat that a majority has acknowledged. `None` if that time has passed, or it has stopped granting.
    pub fn grants_until(&self, now: Boot) -> Option<Boot> {
        let heartbeat_sent_at = self.acknowledgements.majority()?;
        let expiry = heartbeat_sent_at.plus(self.timing.lease);
        (!self.has_stopped_granting && expiry > now).then_some(expiry)
    }

    /// Handles a host's request for grants, the time-limited permissions to hold its VIPs. Tells the host to release
    /// the VIPs that are moving away, and grants it the others while a majority acknowledges this leader.
    ///
    /// `cluster` is the applied state. The caller must wait until a log entry of this term has been applied to it,
    /// because until then the leader does not know what is committed.
    pub fn answer(
        &mut self,
        request: &GrantRequest,
        cluster: &Cluster,
        now: Boot,
    ) -> GrantResponse {
        self.record_request(request, cluster, now);

        // This is `None` unless a majority has acknowledged this leader recently.
        let grant_expiry = self.grants_until(now);
        let mut granted = Vec::new();
        let mut release = Vec::new();
        let assigned_vips = cluster.of(request.node);
        for (vip, epoch) in assigned_vips {
            let assignment = Held { vip, epoch };
            let pending_move = self.moves.get(&vip).filter(|pending| pending.epoch == epoch);
            if let Some(pending_move) = pending_move {
                if !pending_move.is_released {
                    release.push(assignment);
                }
            } else if let Some(expiry) = grant_expiry {
                self.record_grant(request.node, assignment);
                let remaining = u64::try_from(expiry.since(now).as_nanos()).unwrap_or(u64::MAX);
                granted.push(Granted { held: assignment, remaining });
            }
        }

        let leader_term = self.term;
        GrantResponse { tenure: leader_term, granted, release }
    }

    /// Records that the sender of `request` is alive, whether it can serve VIPs (`fit`), whether others are preferred
    /// to it (`reserve`), and which VIPs it has released.
    fn record_request(&mut self, request: &GrantRequest, cluster: &Cluster, now: Boot) {
        let last_request =
            LastRequest { at: Some(now), is_eligible: request.fit, is_degraded: request.reserve };
        self.last_request.insert(request.node, last_request);
        for released in &request.released {
            self.record_release(request.node, released, cluster);
        }
    }

    /// Records a grant to `node`, which is based on the newest heartbeat that a majority has acknowledged.
    fn record_grant(&mut self, node: NodeId, held: Held) {
        let heartbeat_sent_at = self.acknowledgements.majority().unwrap_or_default();
        self.grants.insert(held.vip, IssuedGrant { node, epoch: held.epoch, heartbeat_sent_at });
    }

    /// Records that `node` has released a VIP, so that it can be reassigned at once. Ignores the release if its epoch,
    /// the number of the assignment, is not the current one.
    fn record_release(&mut self, node: NodeId, released: &Held, cluster: &Cluster) {
        let Held { vip, epoch } = *released;
        let is_current_assignment =
            cluster.assignments.get(&vip) == Some(&Assignment { node, epoch });
        if !is_current_assignment {
            return;
        }

        // The host will never serve this epoch again, so the VIP needs a new one. If no move is pending, start a move
        // to the same host, which gives it a new epoch.
        let pending = self.moves.entry(vip).or_insert(PendingMove::new(epoch, node));
        if pending.epoch == epoch {
            pending.is_released = true;
        }

        // There is no need to wait for the host's last grant to expire.
        if let Some(grant) = self.grants.get(&vip)
            && grant.node == node
            && grant.epoch <= epoch
        {
            self.grants.remove(&vip);
        }
    }

    /// Requests, on behalf of an administrator, that a VIP move to the host `name`. This only records the move;
    /// [`LeaderState::plan`] proposes it once that is safe.
    ///
    /// # Errors
    ///
    /// There is no such VIP or host, or the host cannot hold it.
    pub fn move_to(
        &mut self,
        vip: IpAddr,
        name: &str,
        cluster: &Cluster,
        now: Boot,
    ) -> Result<(), MoveError> {
        if !cluster.vips.contains_key(&vip) {
            return Err(MoveError::NoSuchVip(vip));
        }
        let to = self.checked_destination(vip, name, cluster, now)?;

        let assignment = cluster.assignments.get(&vip);
        let is_there_already = assignment.is_some_and(|assignment| assignment.node == to);
        if is_there_already && !self.moves.contains_key(&vip) {
            return Ok(());
        }

        let epoch = epoch_of(cluster, &vip);
        let pending = self.moves.entry(vip).or_insert(PendingMove::new(epoch, to));
        // A move that is already proposed to the log cannot be redirected.
        if !pending.is_proposed {
            pending.to = to;
            pending.is_requested_by_admin = true;
        }
        Ok(())
    }

    /// Finds the host `name`, and checks that it can hold `vip` now.
    fn checked_destination(
        &self,
        vip: IpAddr,
        name: &str,
        cluster: &Cluster,
        now: Boot,
    ) -> Result<NodeId, MoveError> {
        let Some((to, host)) = cluster.named(name) else {
            return Err(MoveError::NoSuchHost(name.to_owned()));
        };

        if host.drained {
            return Err(MoveError::Drained(name.to_owned()));
        }
        // A running host regularly asks the leader to renew its grants.
        let has_asked_recently = self.asks(to, now);
        if !has_asked_recently {
            return Err(MoveError::Silent(name.to_owned()));
        }

        let candidates = self.candidates(cluster, now);
        if !candidates.iter().any(|candidate| candidate.node == to && candidate.can_hold(&vip)) {
            return Err(MoveError::Unfit { host: name.to_owned(), vip });
        }
        Ok(to)
    }

    /// Compensates for a stall of this host, so that it does not count as silence of the other hosts. Otherwise they
    /// would all seem dead, and the first one heard afterwards would get every VIP.
    ///
    /// Call at least once per heartbeat interval: any longer gap counts as a stall. Grants expire regardless.
    pub fn tick(&mut self, now: Boot) {
        let stall = now.since(self.last_tick).saturating_sub(self.timing.heartbeat);
        self.last_tick = self.last_tick.max(now);

        // A host's silence is counted from its last request, or else from the start of the term.
        for request in self.last_request.values_mut() {
            if let Some(received_at) = request.at {
                request.at = Some(postpone(received_at, stall, now));
            }
        }
        self.term_start = postpone(self.term_start, stall, now);
    }

    /// Decides where each VIP belongs, and returns the reassignments that are safe now, because no host can still hold
    /// the VIP. Each is returned once, and the caller must propose it to the Raft log. `cluster` must include a log
    /// entry of this term.
    pub fn plan(&mut self, cluster: &Cluster, now: Boot) -> Vec<Command> {
        if self.has_stopped_granting {
            return Vec::new();
        }

        // Forget the moves of VIPs that have been removed or reassigned since, and the grants that have expired.
        self.moves.retain(|vip, pending| {
            cluster.vips.contains_key(vip) && pending.epoch == epoch_of(cluster, vip)
        });
        self.grants.retain(|_, grant| now < grant.expires_at(&self.timing));

        let targets = self.target_hosts(cluster, now);
        let mut commands = Vec::new();
        for vip in cluster.vips.keys() {
            let target = targets.get(vip).copied();
            self.update_move(vip, target, cluster);
            if target.is_some()
                && let Some(command) = self.propose_move_if_safe(*vip, now)
            {
                commands.push(command);
            }
        }
        commands
    }

    /// Marks the pending move of `vip` as proposed, and returns the Raft command for it. Returns `None` if there is no
    /// such move, it is proposed already, or the old holder may still have a valid grant for the VIP.
    fn propose_move_if_safe(&mut self, vip: IpAddr, now: Boot) -> Option<Command> {
        let pending = self.moves.get_mut(&vip)?;
        if pending.is_proposed {
            return None;
        }

        let is_granted_by_this_leader = self.grants.contains_key(&vip);
        let may_be_granted_by_previous_leader =
            !pending.is_released && now < self.previous_leader_grants_end;
        if is_granted_by_this_leader || may_be_granted_by_previous_leader {
            return None;
        }

        pending.is_proposed = true;
        Some(Command::Assign { vip, after: pending.epoch, to: pending.to })
    }

    /// The host that each VIP should be assigned to at `now`, the time since boot. Omits the VIPs that no host can
    /// hold.
    fn target_hosts(&self, cluster: &Cluster, now: Boot) -> BTreeMap<IpAddr, NodeId> {
        let candidates = self.candidates(cluster, now);
        let holders =
            cluster.assignments.iter().map(|(vip, assignment)| (*vip, assignment.node)).collect();

        // Only moves that an administrator has requested constrain the placement. The others result from it.
        let mut requested = BTreeMap::new();
        for (vip, pending) in &self.moves {
            if pending.is_requested_by_admin {
                requested.insert(*vip, pending.to);
            }
        }

        assign::place(&cluster.vips, &holders, &requested, &candidates)
    }

    /// Starts, redirects or cancels the move of a VIP, so that it ends up on `target`. `target` is `None` if no host
    /// can hold the VIP.
    fn update_move(&mut self, vip: &IpAddr, target: Option<NodeId>, cluster: &Cluster) {
        let current_host = cluster.assignments.get(vip).map(|assignment| assignment.node);
        let target_if_different = target.filter(|target| Some(*target) != current_host);

        let Some(pending) = self.moves.get_mut(vip) else {
            if let Some(to) = target_if_different {
                self.moves.insert(*vip, PendingMove::new(epoch_of(cluster, vip), to));
            }
            return;
        };
        // A move that is already proposed to the log cannot be changed.
        if pending.is_proposed {
            return;
        }

        // A VIP that its holder has already released must be assigned again, even if to the same host. Without a
        // target, that move stays pending as it is.
        let is_move_needed = target_if_different.is_some() || pending.is_released;
        if !is_move_needed {
            self.moves.remove(vip);
        } else if let Some(to) = target {
            pending.to = to;
        }
    }

    /// Records that the Raft state machine has refused a proposed `command`, so that the move is planned again.
    pub fn refused(&mut self, command: &Command) {
        if let Command::Assign { vip, after: expected_epoch, .. } = command
            && let Some(pending) = self.moves.get_mut(vip)
            && pending.epoch == *expected_epoch
        {
            pending.is_proposed = false;
        }
    }

    /// Returns the hosts to nudge now, and postpones each one's next nudge by a heartbeat interval.
    ///
    /// These hosts must release a VIP that is moving away. They learn that only from the response to a grant request,
    /// so the caller should nudge them to send one.
    pub fn to_nudge(&mut self, cluster: &Cluster, now: Boot) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for (vip, pending) in &mut self.moves {
            // A move is proposed only once the old grant has ended, so its holder then has nothing left to release.
            let is_nudge_due =
                !pending.is_released && !pending.is_proposed && now >= pending.next_nudge_at;
            if is_nudge_due && let Some(assignment) = cluster.assignments.get(vip) {
                pending.next_nudge_at = now.plus(self.timing.heartbeat);
                nodes.insert(assignment.node);
            }
        }
        nodes
    }

    /// Returns the next deadline at which a timeout may change the result of [`LeaderState::plan`]: a grant of this or
    /// the previous leader expires, or a silent host begins to count as dead.
    pub fn wake(&self, now: Boot) -> Option<Boot> {
        let grant_expiries = self
            .grants
            .values()
            .map(|grant| grant.expires_at(&self.timing))
            .chain([self.previous_leader_grants_end]);

        // The silence of a host that has sent no request yet is counted from the start of the term.
        let request_times = self.last_request.values().filter_map(|request| request.at);
        let host_timeouts =
            request_times.chain([self.term_start]).map(|at| at.plus(self.timing.dead_after));

        grant_expiries.chain(host_timeouts).filter(|at| *at > now).min()
    }

    /// Whether a host is running and eligible to hold VIPs. A host that has sent no request yet counts as both at the
    /// start of the term.
    pub fn alive(&self, node: NodeId, now: Boot) -> bool {
        let last_request = self.last_request.get(&node);
        let is_eligible = last_request.is_none_or(|request| request.is_eligible);
        let has_asked_recently = self.asks(node, now);
        is_eligible && has_asked_recently
    }

    /// Whether the host `node` still asks this leader for grants, and so is running, even if it cannot hold VIPs. At
    /// the start of the term, a host gets one timeout to send its first request.
    pub fn asks(&self, node: NodeId, now: Boot) -> bool {
        let is_recent = |at: Boot| now < at.plus(self.timing.dead_after);
        match self.last_request.get(&node) {
            Some(last_request) => last_request.at.is_some_and(is_recent),
            // No request yet: count the timeout from the start of the term.
            None => is_recent(self.term_start),
        }
    }

    /// Whether a majority of the voters still asks this leader for grants.
    pub fn is_asked(&self, now: Boot) -> bool {
        let has_asked_recently = |voter| self.asks(voter, now);
        let voters = self.acknowledgements.voters();
        voters.agree(has_asked_recently)
    }

    /// The hosts to which VIPs may be assigned: those that are alive and not drained. A host that has reported itself
    /// as degraded is marked as a reserve, which gets a VIP only if no other host can take it.
    fn candidates<'a>(&self, cluster: &'a Cluster, now: Boot) -> Vec<Candidate<'a>> {
        let mut candidates = Vec::new();
        for (&node, host) in &cluster.hosts {
            if host.drained || !self.alive(node, now) {
                continue;
            }

            let last_request = self.last_request.get(&node);
            candidates.push(Candidate {
                node,
                name: &host.name,
                weight: host.weight,
                vips: host.vips.as_ref(),
                reserve: last_request.is_some_and(|request| request.is_degraded),
            });
        }
        candidates
    }
}

/// Moves a past `time` forward by `delay`, but not beyond `now`.
fn postpone(time: Boot, delay: Duration, now: Boot) -> Boot {
    if time < now { time.plus(delay).min(now) } else { time }
}

/// The epoch of a VIP's assignment; 0 if it is unassigned.
fn epoch_of(cluster: &Cluster, vip: &IpAddr) -> u64 {
    cluster.assignments.get(vip).map_or(0, |assignment| assignment.epoch)
}

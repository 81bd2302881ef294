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
    id: LeaderTerm,
    timing: Timing,
    acknowledgements: Acknowledgements,
    term_start: Boot,
    last_tick: Boot,
    /// Until this time the previous leader's grants may be valid, so only released VIPs are reassigned.
    predecessor_grants_end: Boot,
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
    /// When the grant has certainly expired on its holder, allowing for clock drift.
    fn expires_at(&self, timing: &Timing) -> Boot {
        self.heartbeat_sent_at.plus(timing.withheld())
    }
}

/// A pending reassignment of a VIP. No more grants are issued for its current epoch.
#[derive(Clone, Copy, Debug)]
struct PendingMove {
    epoch: u64,
    to: NodeId,
    /// The target host was requested explicitly.
    is_requested: bool,
    /// The holder has confirmed that it has released the VIP.
    is_released: bool,
    /// The new assignment is proposed to the Raft log.
    is_proposed: bool,
    nudge_at: Boot,
}

impl PendingMove {
    fn new(epoch: u64, to: NodeId) -> Self {
        Self {
            epoch,
            to,
            is_requested: false,
            is_released: false,
            is_proposed: false,
            nudge_at: Boot(0),
        }
    }
}

impl LeaderState {
    /// Creates the state of a host that has just become the Raft leader, and so issues grants: time-limited permissions
    /// to hold a VIP. `voters` is the newest membership in the log, committed or not.
    pub fn new(
        id: LeaderTerm,
        timing: Timing,
        voters: Voters,
        origin: LeadershipOrigin,
        now: Boot,
    ) -> Self {
        // An election waits until the previous leader's grants have expired. After a leadership transfer (`Named`),
        // they may last for another lease duration.
        let predecessor_grants_end = match origin {
            LeadershipOrigin::Elected { .. } => now,
            LeadershipOrigin::Named => now.plus(timing.withheld()),
        };

        // A leader that was replaced by an election counts as dead until it sends a grant request. Hosts without an
        // entry here count as alive at first.
        let mut last_request = BTreeMap::new();
        if let LeadershipOrigin::Elected { after: Some(predecessor) } = origin
            && predecessor != id.leader
        {
            let never = LastRequest { at: None, is_eligible: true, is_degraded: false };
            last_request.insert(predecessor, never);
        }

        Self {
            id,
            timing,
            acknowledgements: Acknowledgements::new(voters),
            term_start: now,
            last_tick: now,
            predecessor_grants_end,
            has_stopped_granting: false,
            last_request,
            grants: BTreeMap::new(),
            moves: BTreeMap::new(),
        }
    }

    pub fn id(&self) -> LeaderTerm {
        self.id
    }

    /// The voters' heartbeat acknowledgements.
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

    /// Handles a grant request: grants the host its assigned VIPs, and tells it to release those that are moving away.
    ///
    /// `cluster` must include an entry of this term; until then the leader does not know what is committed, and must not
    /// respond.
    pub fn answer(
        &mut self,
        request: &GrantRequest,
        cluster: &Cluster,
        now: Boot,
    ) -> GrantResponse {
        self.record_request(request, cluster, now);

        let grant_expiry = self.grants_until(now);
        let mut granted = Vec::new();
        let mut release = Vec::new();
        let assigned_vips = cluster.of(request.node);
        for (vip, epoch) in assigned_vips {
            let held = Held { vip, epoch };
            if let Some(pending) = self.moves.get(&vip)
                && pending.epoch == epoch
            {
                if !pending.is_released {
                    release.push(held);
                }
            } else if let Some(expiry) = grant_expiry {
                self.record_grant(request.node, held);
                let remaining = u64::try_from(expiry.since(now).as_nanos()).unwrap_or(u64::MAX);
                granted.push(Granted { held, remaining });
            }
        }
        GrantResponse { tenure: self.id, granted, release }
    }

    /// Records that the sender of `request` is alive, whether it can serve VIPs, and which ones it has released.
    fn record_request(&mut self, request: &GrantRequest, cluster: &Cluster, now: Boot) {
        let last_request =
            LastRequest { at: Some(now), is_eligible: request.fit, is_degraded: request.reserve };
        self.last_request.insert(request.node, last_request);
        for held in &request.released {
            self.record_release(request.node, held, cluster);
        }
    }

    /// Records a grant to `node`, which is based on the newest heartbeat that a majority has acknowledged.
    fn record_grant(&mut self, node: NodeId, held: Held) {
        let heartbeat_sent_at = self.acknowledgements.majority().unwrap_or_default();
        self.grants.insert(held.vip, IssuedGrant { node, epoch: held.epoch, heartbeat_sent_at });
    }

    /// Records that `node` has released a VIP, so that it can be reassigned at once. Ignores the release if its epoch,
    /// the number of the assignment, is not the current one.
    fn record_release(&mut self, node: NodeId, held: &Held, cluster: &Cluster) {
        let Held { vip, epoch } = *held;
        let is_current_assignment =
            cluster.assignments.get(&vip) == Some(&Assignment { node, epoch });
        if !is_current_assignment {
            return;
        }

        // A host never takes back an assignment that it has released. If no move is pending, start one to the same
        // host, so that the VIP is assigned again.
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

    /// Requests that a VIP move to the host `name`.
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
        let to = self.destination(vip, name, cluster, now)?;

        let assignment = cluster.assignments.get(&vip);
        let is_there_already = assignment.is_some_and(|assignment| assignment.node == to);
        if is_there_already && !self.moves.contains_key(&vip) {
            return Ok(());
        }
        let epoch = assignment.map_or(0, |assignment| assignment.epoch);
        let pending = self.moves.entry(vip).or_insert(PendingMove::new(epoch, to));
        // A move that is already proposed to the log cannot be redirected.
        if !pending.is_proposed {
            pending.to = to;
            pending.is_requested = true;
        }
        Ok(())
    }

    /// Finds the host `name`, and checks that it can hold `vip` now.
    fn destination(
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
        if !self.asks(to, now) {
            return Err(MoveError::Silent(name.to_owned()));
        }
        let candidates = self.candidates(cluster, now);
        if !candidates.iter().any(|candidate| candidate.node == to && candidate.can_hold(&vip)) {
            return Err(MoveError::Unfit { host: name.to_owned(), vip });
        }
        Ok(to)
    }

    /// Makes up for a stall of this host, by moving the times of the other hosts' last requests forward by its length.
    ///
    /// Call at least once per heartbeat interval. A longer gap means that this host stalled, which must not count as
    /// silence of the others: the first one heard afterwards would get every VIP. Grants expire regardless.
    pub fn tick(&mut self, now: Boot) {
        let stall = now.since(self.last_tick).saturating_sub(self.timing.heartbeat);
        self.last_tick = self.last_tick.max(now);
        let request_times =
            self.last_request.values_mut().filter_map(|request| request.at.as_mut());
        for time in request_times.chain([&mut self.term_start]) {
            if *time < now {
                *time = time.plus(stall).min(now);
            }
        }
    }

    /// Decides where each VIP belongs, and returns the reassignments that are safe now, because no host can still hold
    /// the VIP. Each is returned once and must be proposed. `cluster` must include an entry of this term.
    pub fn plan(&mut self, cluster: &Cluster, now: Boot) -> Vec<Command> {
        if self.has_stopped_granting {
            return Vec::new();
        }

        // Forget the moves that are complete or obsolete, and the grants that have expired.
        self.moves.retain(|vip, pending| {
            cluster.vips.contains_key(vip) && pending.epoch == epoch_of(cluster, vip)
        });
        self.grants.retain(|_, grant| now < grant.expires_at(&self.timing));

        let targets = self.target_hosts(cluster, now);
        let mut commands = Vec::new();
        for vip in cluster.vips.keys() {
            let target = targets.get(vip).copied();
            self.update_move(vip, target, cluster);

            let Some(pending) = self.moves.get_mut(vip) else { continue };
            if target.is_none() || pending.is_proposed {
                continue;
            }

            let has_own_grant = self.grants.contains_key(vip);
            let may_have_predecessor_grant =
                !pending.is_released && now < self.predecessor_grants_end;
            if !has_own_grant && !may_have_predecessor_grant {
                pending.is_proposed = true;
                commands.push(Command::Assign { vip: *vip, after: pending.epoch, to: pending.to });
            }
        }
        commands
    }

    /// The host that each VIP should be assigned to. Omits the VIPs that no host can hold.
    fn target_hosts(&self, cluster: &Cluster, now: Boot) -> BTreeMap<IpAddr, NodeId> {
        let candidates = self.candidates(cluster, now);
        let requested: BTreeMap<_, _> = self
            .moves
            .iter()
            .filter(|(_, pending)| pending.is_requested)
            .map(|(vip, pending)| (*vip, pending.to))
            .collect();
        let holders =
            cluster.assignments.iter().map(|(vip, assignment)| (*vip, assignment.node)).collect();
        assign::place(&cluster.vips, &holders, &requested, &candidates)
    }

    /// Starts, redirects or cancels the move of a VIP, so that it ends up on `target`. That is `None` if no host can
    /// hold the VIP.
    fn update_move(&mut self, vip: &IpAddr, target: Option<NodeId>, cluster: &Cluster) {
        let assigned_host = cluster.assignments.get(vip).map(|assignment| assignment.node);
        let new_host = target.filter(|target| Some(*target) != assigned_host);

        let Some(pending) = self.moves.get_mut(vip) else {
            if let Some(to) = new_host {
                self.moves.insert(*vip, PendingMove::new(epoch_of(cluster, vip), to));
            }
            return;
        };
        // A move that is already proposed to the log cannot be changed.
        if pending.is_proposed {
            return;
        }

        // A VIP that its holder has already released must be assigned again, even if to the same host.
        let is_move_needed = new_host.is_some() || pending.is_released;
        if !is_move_needed {
            self.moves.remove(vip);
        } else if let Some(to) = target {
            pending.to = to;
        }
    }

    /// Records that the state machine rejected a proposal, so that it is planned again.
    pub fn refused(&mut self, command: &Command) {
        if let Command::Assign { vip, after, .. } = command
            && let Some(pending) = self.moves.get_mut(vip)
            && pending.epoch == *after
        {
            pending.is_proposed = false;
        }
    }

    /// The hosts that must release a VIP which is moving away. A host learns that only from the response to its next
    /// grant request, so the caller should prompt it to send one. Each is returned once per heartbeat interval.
    pub fn to_nudge(&mut self, cluster: &Cluster, now: Boot) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for (vip, pending) in &mut self.moves {
            let is_nudge_due =
                !pending.is_released && !pending.is_proposed && now >= pending.nudge_at;
            if is_nudge_due && let Some(assignment) = cluster.assignments.get(vip) {
                pending.nudge_at = now.plus(self.timing.heartbeat);
                nodes.insert(assignment.node);
            }
        }
        nodes
    }

    /// The next time at which a timeout may change the result of [`LeaderState::plan`]: a grant of this or the
    /// previous leader expires, or a silent host begins to count as dead.
    pub fn wake(&self, now: Boot) -> Option<Boot> {
        let grant_expiries = self
            .grants
            .values()
            .map(|grant| grant.expires_at(&self.timing))
            .chain([self.predecessor_grants_end]);

        // The silence of a host that has sent no request yet is counted from the start of the term.
        let request_times = self.last_request.values().filter_map(|request| request.at);
        let host_timeouts =
            request_times.chain([self.term_start]).map(|at| at.plus(self.timing.dead_after));

        grant_expiries.chain(host_timeouts).filter(|at| *at > now).min()
    }

    /// Whether a host has sent a request recently and is eligible to hold VIPs.
    pub fn alive(&self, node: NodeId, now: Boot) -> bool {
        self.last_request.get(&node).is_none_or(|last_request| last_request.is_eligible)
            && self.asks(node, now)
    }

    /// Whether a host has sent this leader a grant request recently, and so is running, even if it cannot hold VIPs.
    pub fn asks(&self, node: NodeId, now: Boot) -> bool {
        let is_recent = |at| now < Boot::plus(at, self.timing.dead_after);
        match self.last_request.get(&node) {
            Some(last_request) => last_request.at.is_some_and(is_recent),
            // No request yet: count the timeout from the start of the term.
            None => is_recent(self.term_start),
        }
    }

    /// Whether a majority of the voters has sent this leader a grant request recently.
    pub fn is_asked(&self, now: Boot) -> bool {
        let has_recent_request = |voter| self.asks(voter, now);
        let voters = self.acknowledgements.voters();
        // `agree` tests whether the condition holds for a majority.
        voters.agree(has_recent_request)
    }

    /// The hosts to which VIPs may be assigned: those that are alive and not drained. Degraded ones are marked as
    /// reserves.
    fn candidates<'a>(&self, cluster: &'a Cluster, now: Boot) -> Vec<Candidate<'a>> {
        let able =
            cluster.hosts.iter().filter(|(node, host)| !host.drained && self.alive(**node, now));
        let candidates = able.map(|(node, host)| Candidate {
            node: *node,
            name: &host.name,
            weight: host.weight,
            vips: host.vips.as_ref(),
            reserve: self
                .last_request
                .get(node)
                .is_some_and(|last_request| last_request.is_degraded),
        });
        candidates.collect()
    }

    /// Age of the newest heartbeat acknowledged by a majority.
    pub fn majority_age(&self, now: Boot) -> Option<Duration> {
        Some(now.since(self.acknowledgements.majority()?))
    }
}

/// The epoch of a VIP's assignment; 0 if it is unassigned.
fn epoch_of(cluster: &Cluster, vip: &IpAddr) -> u64 {
    cluster.assignments.get(vip).map_or(0, |assignment| assignment.epoch)
}

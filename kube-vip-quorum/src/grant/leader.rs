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
    ledger: Acknowledgements,
    began: Boot,
    last_tick: Boot,
    /// Until this time the previous leader's grants may be valid, so only released VIPs are reassigned.
    frozen_until: Boot,
    closed: bool,
    last_request: BTreeMap<NodeId, LastRequest>,
    issued: BTreeMap<IpAddr, IssuedGrant>,
    moving: BTreeMap<IpAddr, PendingMove>,
}

#[derive(Clone, Copy, Debug)]
struct LastRequest {
    at: Option<Boot>,
    fit: bool,
    reserve: bool,
}

/// The latest grant of a VIP, with the send time of the heartbeat it is based on.
#[derive(Clone, Copy, Debug)]
struct IssuedGrant {
    node: NodeId,
    epoch: u64,
    basis: Boot,
}

/// A pending reassignment of a VIP. No more grants are issued for its current epoch.
#[derive(Clone, Copy, Debug)]
struct PendingMove {
    epoch: u64,
    to: NodeId,
    /// The target host was requested explicitly.
    is_requested: bool,
    released: bool,
    proposed: bool,
    nudge_at: Boot,
}

impl PendingMove {
    fn new(epoch: u64, to: NodeId) -> Self {
        Self { epoch, to, is_requested: false, released: false, proposed: false, nudge_at: Boot(0) }
    }
}

impl LeaderState {
    /// Starts a term. `voters` is the newest membership in the log, committed or not.
    pub fn new(
        id: LeaderTerm,
        timing: Timing,
        voters: Voters,
        claim: LeadershipOrigin,
        now: Boot,
    ) -> Self {
        let frozen_until = match claim {
            LeadershipOrigin::Elected { .. } => now,
            LeadershipOrigin::Named => now.plus(timing.withheld()),
        };

        // The previous leader counts as silent at once. Other hosts get until `dead_after` to send a request.
        let mut last_request = BTreeMap::new();
        if let LeadershipOrigin::Elected { after: Some(predecessor) } = claim
            && predecessor != id.leader
        {
            last_request.insert(predecessor, LastRequest { at: None, fit: true, reserve: false });
        }

        Self {
            id,
            timing,
            ledger: Acknowledgements::new(voters),
            began: now,
            last_tick: now,
            frozen_until,
            closed: false,
            last_request,
            issued: BTreeMap::new(),
            moving: BTreeMap::new(),
        }
    }

    pub fn id(&self) -> LeaderTerm {
        self.id
    }

    /// The voters' heartbeat acknowledgements.
    pub fn ledger(&mut self) -> &mut Acknowledgements {
        &mut self.ledger
    }

    /// Permanently stops issuing grants. Call before transferring leadership.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Expiry of a grant issued now, by this host's clock; `None` if no grant can be issued.
    pub fn grants_until(&self, now: Boot) -> Option<Boot> {
        let end = self.ledger.majority()?.plus(self.timing.lease);
        (!self.closed && end > now).then_some(end)
    }

    /// Handles a grant request. `cluster` must include an entry of this term; until then the leader does not know
    /// what is committed, and must not respond.
    pub fn answer(&mut self, ask: &GrantRequest, cluster: &Cluster, now: Boot) -> GrantResponse {
        let last_request = LastRequest { at: Some(now), fit: ask.fit, reserve: ask.reserve };
        self.last_request.insert(ask.node, last_request);
        for held in &ask.released {
            self.record_release(ask.node, held, cluster);
        }

        let grant_end = self.grants_until(now);
        let mut answer =
            GrantResponse { tenure: self.id, granted: Vec::new(), release: Vec::new() };
        for (vip, epoch) in cluster.of(ask.node) {
            let held = Held { vip, epoch };
            // A VIP that is moving away is no longer granted, and must be released.
            if let Some(moving) = self.moving.get(&vip)
                && moving.epoch == epoch
            {
                if !moving.released {
                    answer.release.push(held);
                }
                continue;
            }

            let Some(end) = grant_end else { continue };
            let basis = self.ledger.majority().unwrap_or_default();
            self.issued.insert(vip, IssuedGrant { node: ask.node, epoch, basis });
            let remaining = u64::try_from(end.since(now).as_nanos()).unwrap_or(u64::MAX);
            answer.granted.push(Granted { held, remaining });
        }
        answer
    }

    /// Records that `node` has released a VIP, so that it can be reassigned at once. Ignores an outdated assignment.
    fn record_release(&mut self, node: NodeId, held: &Held, cluster: &Cluster) {
        let assignment = cluster.assignments.get(&held.vip);
        if assignment != Some(&Assignment { node, epoch: held.epoch }) {
            return;
        }

        // A VIP that was released unrequested needs a new epoch, even if it stays on the same host.
        let moving = self.moving.entry(held.vip).or_insert(PendingMove::new(held.epoch, node));
        if moving.epoch == held.epoch {
            moving.released = true;
        }

        let grant = self.issued.get(&held.vip);
        if grant.is_some_and(|grant| grant.node == node && grant.epoch <= held.epoch) {
            self.issued.remove(&held.vip);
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
        if is_there_already && !self.moving.contains_key(&vip) {
            return Ok(());
        }
        let epoch = assignment.map_or(0, |assignment| assignment.epoch);
        let moving = self.moving.entry(vip).or_insert(PendingMove::new(epoch, to));
        // A move that is already proposed to the log cannot be redirected.
        if !moving.proposed {
            moving.to = to;
            moving.is_requested = true;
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

    /// Shifts the hosts' request times by any time for which this host has stalled.
    ///
    /// Call at least once per heartbeat interval. A longer gap means that this host stalled, which must not count as
    /// silence of the others: the first one heard afterwards would get every VIP. Grants expire regardless.
    pub fn tick(&mut self, now: Boot) {
        let stall = now.since(self.last_tick).saturating_sub(self.timing.heartbeat);
        self.last_tick = self.last_tick.max(now);
        let requests = self.last_request.values_mut().filter_map(|request| request.at.as_mut());
        for at in requests.chain([&mut self.began]).filter(|at| **at < now) {
            *at = at.plus(stall).min(now);
        }
    }

    /// Returns the reassignments that are safe now, because no grant of the VIP is valid. Each is returned once and
    /// must be proposed. `cluster` is as for [`LeaderState::answer`].
    pub fn plan(&mut self, cluster: &Cluster, now: Boot) -> Vec<Command> {
        if self.closed {
            return Vec::new();
        }

        // Forget the moves that are complete or obsolete, and the grants that have expired.
        self.moving.retain(|vip, moving| {
            cluster.vips.contains_key(vip) && moving.epoch == epoch_of(cluster, vip)
        });
        self.issued.retain(|_, issued| now < issued.basis.plus(self.timing.withheld()));

        let candidates = self.candidates(cluster, now);
        let requested = self.moving.iter().filter(|(_, moving)| moving.is_requested);
        let requested: BTreeMap<_, _> = requested.map(|(vip, moving)| (*vip, moving.to)).collect();
        let holders =
            cluster.assignments.iter().map(|(vip, assignment)| (*vip, assignment.node)).collect();
        let targets = assign::place(&cluster.vips, &holders, &requested, &candidates);

        let mut commands = Vec::new();
        for vip in cluster.vips.keys() {
            let has_unproposed_move = self.update_move(vip, targets.get(vip).copied(), cluster);
            if !has_unproposed_move {
                continue;
            }

            let Some(moving) = self.moving.get_mut(vip) else { continue };
            let nobody_holds =
                !self.issued.contains_key(vip) && (moving.released || now >= self.frozen_until);
            if nobody_holds {
                moving.proposed = true;
                commands.push(Command::Assign { vip: *vip, after: moving.epoch, to: moving.to });
            }
        }
        commands
    }

    /// Starts, redirects or cancels the move of a VIP. Returns whether it has a move to `target` that is yet to be
    /// proposed.
    fn update_move(&mut self, vip: &IpAddr, target: Option<NodeId>, cluster: &Cluster) -> bool {
        let assigned = cluster.assignments.get(vip).map(|assignment| assignment.node);
        let Some(moving) = self.moving.get_mut(vip) else {
            if let Some(to) = target
                && target != assigned
            {
                self.moving.insert(*vip, PendingMove::new(epoch_of(cluster, vip), to));
                return true;
            }
            return false;
        };
        if moving.proposed {
            return false;
        }

        // A released VIP needs a new epoch, so its move cannot be cancelled.
        let is_needless = target.is_none() || target == assigned;
        if is_needless && !moving.released {
            self.moving.remove(vip);
            return false;
        }

        let Some(to) = target else { return false };
        moving.to = to;
        true
    }

    /// Records that the state machine rejected a proposal, so that it is planned again.
    pub fn refused(&mut self, command: &Command) {
        if let Command::Assign { vip, after, .. } = command
            && let Some(moving) = self.moving.get_mut(vip)
            && moving.epoch == *after
        {
            moving.proposed = false;
        }
    }

    /// Hosts that must release a VIP and should be prompted to send a grant request. Each is returned once per
    /// heartbeat interval.
    pub fn to_nudge(&mut self, cluster: &Cluster, now: Boot) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        for (vip, moving) in &mut self.moving {
            let is_nudge_due = !moving.released && !moving.proposed && now >= moving.nudge_at;
            if is_nudge_due && let Some(assignment) = cluster.assignments.get(vip) {
                moving.nudge_at = now.plus(self.timing.heartbeat);
                nodes.insert(assignment.node);
            }
        }
        nodes
    }

    /// The next time at which a timeout may change the result of [`LeaderState::plan`].
    pub fn wake(&self, now: Boot) -> Option<Boot> {
        let ends = self.issued.values().map(|issued| issued.basis.plus(self.timing.withheld()));
        let deaths = self.last_request.values().filter_map(|last_request| last_request.at);
        let deaths = deaths.chain([self.began]).map(|at| at.plus(self.timing.dead_after));
        ends.chain(deaths).chain([self.frozen_until]).filter(|at| *at > now).min()
    }

    /// Whether a host has sent a request recently and is eligible to hold VIPs.
    pub fn alive(&self, node: NodeId, now: Boot) -> bool {
        self.last_request.get(&node).is_none_or(|last_request| last_request.fit)
            && self.asks(node, now)
    }

    /// Whether a host has sent a request recently, eligible or not.
    pub fn asks(&self, node: NodeId, now: Boot) -> bool {
        let is_recent = |at| now < Boot::plus(at, self.timing.dead_after);
        match self.last_request.get(&node) {
            Some(last_request) => last_request.at.is_some_and(is_recent),
            // No request yet: count the timeout from the start of the term.
            None => is_recent(self.began),
        }
    }

    /// Whether a majority of the voters has sent a request recently.
    pub fn is_asked(&self, now: Boot) -> bool {
        self.ledger.voters().agree(|node| self.asks(node, now))
    }

    fn candidates<'a>(&self, cluster: &'a Cluster, now: Boot) -> Vec<Candidate<'a>> {
        let able =
            cluster.hosts.iter().filter(|(node, host)| !host.drained && self.alive(**node, now));
        let candidates = able.map(|(node, host)| Candidate {
            node: *node,
            name: &host.name,
            weight: host.weight,
            vips: host.vips.as_ref(),
            reserve: self.last_request.get(node).is_some_and(|last_request| last_request.reserve),
        });
        candidates.collect()
    }

    /// Age of the newest heartbeat acknowledged by a majority.
    pub fn majority_age(&self, now: Boot) -> Option<Duration> {
        Some(now.since(self.ledger.majority()?))
    }
}

/// The epoch of a VIP's assignment; 0 if it is unassigned.
fn epoch_of(cluster: &Cluster, vip: &IpAddr) -> u64 {
    cluster.assignments.get(vip).map_or(0, |assignment| assignment.epoch)
}

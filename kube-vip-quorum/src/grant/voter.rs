//! Voter side of the grant protocol: withholds the vote while a leader's grants may be valid.

use std::time::Duration;

use crate::cluster::{LeaderTerm, NodeId};
use crate::time::{Boot, Timing, lengthened};

/// Error returned while a host may not vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("vote withheld for another {left:?}: the leader's grants may still be valid")]
pub struct Withheld {
    /// Remaining time, by the voter's clock.
    pub left: Duration,
}

/// Tracks when this host may vote again. Learners keep this state too, because they may be promoted.
#[derive(Clone, Debug)]
pub struct Voter {
    /// How long this host withholds its vote after it has acknowledged a heartbeat.
    withholding_period: Duration,
    may_vote_at: Boot,
    /// The newest leader against which this host has campaigned. It acknowledges neither that one nor older ones.
    abandoned_leader: Option<LeaderTerm>,
}

impl Voter {
    /// Creates a voter that does not vote at first.
    ///
    /// The previous process may have acknowledged a leader's heartbeat just before it stopped, and so let that leader
    /// grant VIPs. This host must not vote until those grants have expired. `previous_lease` is the lease duration of
    /// that process, or 0 if unknown.
    pub fn new(timing: &Timing, previous_lease: Duration, now: Boot) -> Self {
        // Each period is a lease duration plus a margin for clock drift.
        let withholding_period = timing.withheld();
        let previous_period = lengthened(previous_lease);
        let may_vote_at = now.plus(withholding_period.max(previous_period));
        Self { withholding_period, may_vote_at, abandoned_leader: None }
    }

    /// Handles a heartbeat and returns whether to acknowledge it. If so, this host casts no vote until the grants based
    /// on that heartbeat have expired.
    ///
    /// Only `current_leader`, the elected leader in this host's persisted vote, is acknowledged.
    pub fn heartbeat(
        &mut self,
        sender: LeaderTerm,
        current_leader: Option<LeaderTerm>,
        now: Boot,
    ) -> bool {
        // Once this host has campaigned against a leader, it acknowledges neither that one nor older ones.
        let is_abandoned = self.abandoned_leader.is_some_and(|abandoned| sender <= abandoned);
        if current_leader != Some(sender) || is_abandoned {
            return false;
        }
        self.may_vote_at = self.may_vote_at.max(now.plus(self.withholding_period));
        true
    }

    /// Checks whether this host may vote now. This applies to every candidate, including this host and the current
    /// leader. `transferred_by` is the leader that has handed its leadership to the candidate, if any.
    ///
    /// # Errors
    ///
    /// The vote is withheld; retry later.
    pub fn may_vote(
        &self,
        transferred_by: Option<LeaderTerm>,
        current_leader: Option<LeaderTerm>,
        now: Boot,
    ) -> Result<(), Withheld> {
        // Votes are withheld so that the current leader's grants expire first. A transfer needs no such wait: that
        // leader has stopped granting, and its successor waits for the remaining grants itself.
        let is_transfer = transferred_by.is_some() && transferred_by == current_leader;
        let left = self.may_vote_at.since(now);
        if is_transfer || left.is_zero() { Ok(()) } else { Err(Withheld { left }) }
    }

    /// Makes this host stand for election: from here on, it acknowledges no heartbeat of `current_leader` (if there is
    /// one), even before its new vote is persisted. Returns whether the host may campaign.
    ///
    /// If this host is that leader, changes nothing and returns false: it must go on acknowledging its own heartbeats.
    pub fn stands(&mut self, own_id: NodeId, current_leader: Option<LeaderTerm>) -> bool {
        let Some(current) = current_leader else { return true };
        if current.leader == own_id {
            return false;
        }
        if self.abandoned_leader.is_none_or(|abandoned| abandoned < current) {
            self.abandoned_leader = Some(current);
        }
        true
    }

    /// When this host may vote again.
    pub fn until(&self) -> Boot {
        self.may_vote_at
    }
}

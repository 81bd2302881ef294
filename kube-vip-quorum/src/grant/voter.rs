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
    withheld: Duration,
    until: Boot,
    deserted: Option<LeaderTerm>,
}

impl Voter {
    /// Acknowledgements are not persisted, so a starting voter withholds its vote as if it had just sent one.
    /// `earlier` is the lease duration of the previous run, or 0 if unknown.
    pub fn new(timing: &Timing, earlier: Duration, now: Boot) -> Self {
        let withheld = timing.withheld();
        Self { withheld, until: now.plus(withheld.max(lengthened(earlier))), deserted: None }
    }

    /// Handles a heartbeat and returns whether to acknowledge it. `follows` is the elected leader in this host's
    /// persisted vote.
    pub fn heartbeat(&mut self, from: LeaderTerm, follows: Option<LeaderTerm>, now: Boot) -> bool {
        if follows != Some(from) || self.deserted >= Some(from) {
            return false;
        }
        self.until = self.until.max(now.plus(self.withheld));
        true
    }

    /// Checks whether this host may vote now. This applies to every candidate, including this host and the current
    /// leader. `claim` is the leader that transferred leadership to the candidate.
    ///
    /// # Errors
    ///
    /// The vote is withheld; retry later.
    pub fn may_vote(
        &self,
        claim: Option<LeaderTerm>,
        follows: Option<LeaderTerm>,
        now: Boot,
    ) -> Result<(), Withheld> {
        // Only the current leader's grants can still be valid, and it stopped issuing them before the transfer.
        let exempt = claim.is_some() && claim == follows;
        let left = self.until.since(now);
        if exempt || left.is_zero() { Ok(()) } else { Err(Withheld { left }) }
    }

    /// Makes this host (`own`) a candidate: it stops acknowledging its leader even before the vote is persisted.
    /// Returns false if it is the leader already, since it would stop acknowledging its own heartbeats.
    pub fn stands(&mut self, own: NodeId, follows: Option<LeaderTerm>) -> bool {
        if follows.is_some_and(|leader| leader.leader == own) {
            return false;
        }
        self.deserted = self.deserted.max(follows);
        true
    }

    /// When this host may vote again.
    pub fn until(&self) -> Boot {
        self.until
    }
}

//! Election timer and Raft pre-vote. A pre-vote changes no state on the voters, so a host that returns from a
//! partition does not depose the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Voters;
use crate::cluster::NodeId;
use crate::time::{Boot, Timing};

/// A host's election timer and current pre-vote round.
#[derive(Clone, Debug)]
pub struct Election {
    /// The maximum random delay before the first pre-vote round.
    max_election_delay: Duration,
    next_round: Option<Boot>,
    round: u64,
    /// The hosts that have granted their pre-vote in the current round. Empty if no round is open.
    pre_votes: BTreeSet<NodeId>,
}

impl Election {
    pub fn new(timing: &Timing) -> Self {
        Self {
            max_election_delay: timing.election,
            next_round: None,
            round: 0,
            pre_votes: BTreeSet::new(),
        }
    }

    /// Starts a Raft pre-vote round if one is due, and returns its number. Call every few milliseconds.
    ///
    /// In a pre-vote, a host canvasses its peers: it asks whether they would vote for it, before it starts a real
    /// election. `own_id` is this host, which counts as a yes. `random` provides jitter.
    ///
    /// No round starts before `may_vote_at`, because the last leader's VIP grants may be valid until then.
    pub fn canvass(
        &mut self,
        own_id: NodeId,
        may_vote_at: Boot,
        random: u64,
        now: Boot,
    ) -> Option<u64> {
        if now < may_vote_at {
            self.next_round = None;
            return None;
        }

        let due = *self.next_round.get_or_insert(now.plus(jitter(self.max_election_delay, random)));
        if now < due {
            return None;
        }

        // Schedule the next round soon: pre-votes are cheap, a response may be lost, and peers may be allowed to vote
        // only a little later than this host.
        let retry_delay = self.max_election_delay / 4 + jitter(self.max_election_delay, random) / 2;
        self.next_round = Some(now.plus(retry_delay));

        self.round += 1;
        self.pre_votes = BTreeSet::from([own_id]);
        Some(self.round)
    }

    /// Records that `node` is willing to elect this host: it has granted its pre-vote in `round`. Returns true if that
    /// completes a majority of `voters`, which closes the round.
    pub fn willing(&mut self, node: NodeId, round: u64, voters: &Voters) -> bool {
        // An open round always has this host's own pre-vote. The set is emptied when the round is won or cancelled.
        let is_round_open = round == self.round && !self.pre_votes.is_empty();
        if !is_round_open {
            return false;
        }

        self.pre_votes.insert(node);
        let has_majority = voters.agree(|voter| self.pre_votes.contains(&voter));
        if has_majority {
            self.pre_votes.clear();
        }
        has_majority
    }

    /// Postpones this host's own next pre-vote round. Call it after encouraging a peer by granting that peer's
    /// pre-vote, so that the two do not split the vote.
    pub fn encouraged(&mut self, random: u64, now: Boot) {
        // The delay is between half and all of `max_election_delay`.
        let delay = self.max_election_delay / 2 + jitter(self.max_election_delay, random) / 2;
        let earliest = now.plus(delay);
        if self.next_round.is_none_or(|next_round| next_round < earliest) {
            self.next_round = Some(earliest);
        }
    }

    /// Delays this host's campaign after it voted for a peer, and cancels its pre-vote round, which could depose that
    /// peer.
    pub fn voted(&mut self, random: u64, now: Boot) {
        self.pre_votes.clear();
        self.next_round =
            Some(now.plus(self.max_election_delay * 2 + jitter(self.max_election_delay, random)));
    }
}

/// A duration below `length`, chosen by `random`.
fn jitter(length: Duration, random: u64) -> Duration {
    let nanoseconds = u64::try_from(length.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(random % nanoseconds.max(1))
}

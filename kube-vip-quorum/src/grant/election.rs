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
    spread: Duration,
    next_round: Option<Boot>,
    round: u64,
    willing: BTreeSet<NodeId>,
}

impl Election {
    pub fn new(timing: &Timing) -> Self {
        Self { spread: timing.election, next_round: None, round: 0, willing: BTreeSet::new() }
    }

    /// Starts a pre-vote round if one is due, counts `own` as a yes, and returns the round number. `free` is when
    /// this host may vote again; `random` provides jitter. Call every few milliseconds.
    pub fn canvass(&mut self, own: NodeId, free: Boot, random: u64, now: Boot) -> Option<u64> {
        if now < free {
            self.next_round = None;
            return None;
        }

        let due = *self.next_round.get_or_insert(now.plus(jitter(self.spread, random)));
        if now < due {
            return None;
        }

        // Retry soon: pre-votes are cheap, a response may be lost, and peers may withhold their votes a little
        // longer.
        self.next_round = Some(now.plus(self.spread / 4 + jitter(self.spread, random) / 2));
        self.round += 1;
        self.willing = BTreeSet::from([own]);
        Some(self.round)
    }

    /// Records a granted pre-vote. Returns true once per round, when a majority is reached.
    pub fn willing(&mut self, node: NodeId, round: u64, voters: &Voters) -> bool {
        // The set is emptied when a round is won or cancelled.
        let is_round_open = round == self.round && !self.willing.is_empty();
        if !is_round_open {
            return false;
        }

        self.willing.insert(node);
        let has_majority = voters.agree(|node| self.willing.contains(&node));
        if has_majority {
            self.willing.clear();
        }
        has_majority
    }

    /// Delays this host's campaign after it granted a pre-vote to a peer.
    pub fn encouraged(&mut self, random: u64, now: Boot) {
        let pause = self.spread / 2 + jitter(self.spread, random) / 2;
        self.next_round = self.next_round.max(Some(now.plus(pause)));
    }

    /// Delays this host's campaign after it voted for a peer, and cancels its pre-vote round, which could depose that
    /// peer.
    pub fn voted(&mut self, random: u64, now: Boot) {
        self.willing.clear();
        self.next_round = Some(now.plus(self.spread * 2 + jitter(self.spread, random)));
    }
}

fn jitter(length: Duration, random: u64) -> Duration {
    let nanoseconds = u64::try_from(length.as_nanos()).unwrap_or(u64::MAX);
    Duration::from_nanos(random % nanoseconds.max(1))
}

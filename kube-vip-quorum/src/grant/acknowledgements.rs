//! Tracks which heartbeats the voters have acknowledged.

use std::collections::BTreeMap;

use super::Voters;
use crate::cluster::NodeId;
use crate::time::Boot;

/// For each voter, when the newest heartbeat that it has acknowledged was *sent*, by the leader's
/// clock.
#[derive(Clone, Debug)]
pub struct Acknowledgements {
    voters: Voters,
    sent: Option<Boot>,
    acknowledged: BTreeMap<NodeId, Boot>,
}

impl Acknowledgements {
    pub fn new(voters: Voters) -> Self {
        Self { voters, sent: None, acknowledged: BTreeMap::new() }
    }

    /// Sets the voters. Call with the joint configuration before proposing a membership change, and with the new one
    /// once it is complete.
    pub fn set_voters(&mut self, voters: Voters) {
        self.voters = voters;
    }

    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    /// Records the send time of a heartbeat.
    pub fn sending(&mut self, at: Boot) {
        self.sent = self.sent.max(Some(at));
    }

    /// Records that `voter` acknowledged the heartbeat sent at `sent`.
    pub fn acknowledged(&mut self, voter: NodeId, sent: Boot) {
        // Ignore send times after the last heartbeat, which could extend a grant indefinitely.
        let was_never_sent = self.sent.is_none_or(|last_sent| sent > last_sent);
        if was_never_sent {
            return;
        }
        let newest = self.acknowledged.entry(voter).or_insert(sent);
        *newest = (*newest).max(sent);
    }

    /// Returns the send time of the newest heartbeat that a majority has acknowledged.
    pub fn majority(&self) -> Option<Boot> {
        // `agreed` finds the greatest value that a majority has reached or exceeded.
        self.voters.agreed(|voter| self.acknowledged.get(&voter).copied())
    }
}

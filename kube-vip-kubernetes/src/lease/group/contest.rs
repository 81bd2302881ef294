//! Mutual exclusion among hosts that claim a Lease at the same time, however slowly their agents run.
//!
//! A host answers only after it has sent its claim and then read everything that has arrived. Of any two hosts, at
//! least one thus knows of the other, and waits until that one has withdrawn.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::lease::claim::ClaimKind;

#[derive(Debug, Default)]
pub(crate) struct Contest {
    /// For how long this host listens after its claim has left.
    pub(crate) listening_period: Duration,
    progress: Progress,
    /// Agents that were about to answer and have not withdrawn, with the time of their last claim.
    contenders: BTreeMap<String, Duration>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    Unsent,
    Sending,
    ListeningUntil(Duration),
    Complete,
}

impl Contest {
    /// Whether this host's claim has been sent, and the others' claims have been read.
    pub(crate) fn is_complete(&self) -> bool {
        self.progress == Progress::Complete
    }

    /// The other agents that are taking over the same Lease, each with the time at which it was last heard.
    pub(crate) fn contenders(&self) -> impl Iterator<Item = (&str, Duration)> {
        self.contenders.iter().map(|(node, heard_at)| (node.as_str(), *heard_at))
    }

    /// Starts over, because this host's claim has changed.
    pub(super) fn restart(&mut self) {
        self.progress = Progress::Unsent;
    }

    /// Ends the contest, because some host has won and answers.
    pub(super) fn clear_contenders(&mut self) {
        self.contenders.clear();
    }

    /// Records that this host's claim to take over is being sent to the other agents. Returns
    /// whether it is sent for the first time.
    pub(super) fn mark_sent(&mut self) -> bool {
        let is_first = self.progress == Progress::Unsent;
        if is_first {
            self.progress = Progress::Sending;
        }
        is_first
    }

    /// Advances the listening period that follows this host's takeover claim, in which competing
    /// claims may arrive. All messages up to `as_of` have been sent and read.
    ///
    /// Returns the end of that period while it lasts, and otherwise `None`.
    pub(super) fn advance_listening(&mut self, as_of: Duration) -> Option<Duration> {
        let until = match self.progress {
            Progress::Unsent | Progress::Complete => return None,
            // The claim has been sent by `as_of`, so the period begins then.
            Progress::Sending => as_of + self.listening_period,
            Progress::ListeningUntil(until) => until,
        };

        if as_of < until {
            self.progress = Progress::ListeningUntil(until);
            Some(until)
        } else {
            self.progress = Progress::Complete;
            None
        }
    }

    /// Tracks the contenders, which are the other agents that are about to take over the same Lease, from a claim of
    /// the agent `from`. Returns whether that agent was a contender and has given up.
    pub(super) fn note_claim_and_check_withdrawal(
        &mut self,
        now: Duration,
        from: &str,
        kind: ClaimKind,
    ) -> bool {
        match kind {
            // The sender has begun a takeover.
            ClaimKind::Taking => {
                self.contenders.insert(from.to_owned(), now);
            }
            // The sender serves the VIPs. If it was a contender, it remains one.
            ClaimKind::Held | ClaimKind::Kept => {
                if let Some(last_heard) = self.contenders.get_mut(from) {
                    *last_heard = now;
                }
            }
            // These say nothing about the sender's own takeover.
            ClaimKind::Veto | ClaimKind::Delay => {}
            // The sender is not taking over: it is only checking whether it may (`Intent`), has stopped serving the
            // VIPs, or leaves the Lease to others.
            ClaimKind::Intent
            | ClaimKind::Released
            | ClaimKind::Displaced
            | ClaimKind::Reserve
            | ClaimKind::Suspicion => return self.contenders.remove(from).is_some(),
        }
        false
    }
}

//! Finds the peers that know of Pods which this host has missed, as in a partition or without the API server. No I/O.
//!
//! A router or a failover may bring this host the connections to those Pods. It must look for them on such a peer,
//! instead of resetting them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kube_vip_base::cadence::rounds;
use kube_vip_common::history::DEPTH;

use crate::view::Lead;

/// Hosts apply a change at different times, so a shorter difference means nothing.
pub(super) const LAG: Duration = rounds(0.9);

/// A new peer costs a pass over all TCP tables, so a host that often lags must not forget it in between.
const HOLD_TIME: Duration = Duration::from_secs(60);

/// Two digests of a peer's endpoints that differ.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Mismatch {
    pub(super) reported: u64,
    pub(super) known: u64,
}

#[derive(Default)]
pub(super) struct PeersAhead {
    /// By peer, with the time at which it began.
    mismatches: BTreeMap<String, (Mismatch, Instant)>,
    /// By peer, until when it counts as recently ahead.
    ahead_until: BTreeMap<String, Instant>,
    /// Those of `ahead_until` whose lasting mismatch has not ended.
    still_ahead: BTreeSet<String>,
    /// The peers whose present mismatch dates from a time when this host lacked their reports of UDP sessions.
    unreported: BTreeSet<String>,
}

impl PeersAhead {
    /// Updates the set of peers that are ahead of this host, meaning that they know of Pods which it has missed.
    /// Returns whether that set has changed.
    ///
    /// Each peer reports a digest of the endpoints on its node, and this host computes one too. `mismatches` has the
    /// peers for which the two differ. Such a peer is ahead once the same mismatch has lasted for `lag`, until the
    /// digests match. It then stays in the set for [`HOLD_TIME`]. The set has room for only [`DEPTH`] peers.
    pub(super) fn update(
        &mut self,
        mismatches: BTreeMap<String, Mismatch>,
        lag: Duration,
        now: Instant,
    ) -> bool {
        let before = self.peers();

        // Remove the peers whose hold time is over from the set.
        self.ahead_until.retain(|_, deadline| now < *deadline);

        // These two flags of a peer end with its mismatch.
        self.still_ahead.retain(|peer| mismatches.contains_key(peer));
        self.unreported.retain(|peer| mismatches.contains_key(peer));

        let old_mismatches = std::mem::take(&mut self.mismatches);
        for (peer, mismatch) in mismatches {
            let since = match old_mismatches.get(&peer) {
                Some((old, since)) if *old == mismatch => *since,
                _ => now,
            };

            if now >= since + lag && self.has_room_for(&peer) {
                self.still_ahead.insert(peer.clone());
            }
            if self.still_ahead.contains(&peer) {
                self.ahead_until.insert(peer.clone(), now + HOLD_TIME);
            }
            self.mismatches.insert(peer, (mismatch, since));
        }
        self.peers() != before
    }

    /// Whether `peer` fits into the set of peers that know of Pods which this host has missed. Unknown connections are
    /// looked for on those peers, through a list in each hash slot that has only [`DEPTH`] entries.
    fn has_room_for(&self, peer: &str) -> bool {
        self.ahead_until.len() < DEPTH || self.ahead_until.contains_key(peer)
    }

    /// Notes that this host has just been cut off, and may have missed the peers' reports of their UDP sessions. That
    /// is recorded for each peer whose endpoints differ from those that this host knows. Returns whether the result of
    /// [`Self::peers`] has changed.
    pub(super) fn mark_unreported(&mut self) -> bool {
        let before = self.peers();
        self.unreported.extend(self.mismatches.keys().cloned());
        self.peers() != before
    }

    /// The peers that know, or recently knew, of Pods which this host has missed. Each comes with whether this host has
    /// received its reports of UDP sessions.
    pub(super) fn peers(&self) -> BTreeMap<String, Lead> {
        let mut peers = BTreeMap::new();
        for peer in self.ahead_until.keys() {
            // Missed reports count only until this host has caught up with the peer's endpoints.
            let lacks_reports = self.still_ahead.contains(peer) && self.unreported.contains(peer);
            let lead = if lacks_reports { Lead::Unreported } else { Lead::Reported };
            peers.insert(peer.clone(), lead);
        }
        peers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has a second, the digest that the peer reports, and its expected lead. This host's digest is 0, and it
    /// was cut off until the second `cut_off_until`.
    fn check(cut_off_until: u64, steps: &[(u64, u64, Option<Lead>)]) {
        let start = Instant::now();
        let mut ahead = PeersAhead::default();
        for &(second, reported, expected) in steps {
            let mut mismatches = BTreeMap::new();
            if reported != 0 {
                mismatches.insert("b".to_owned(), Mismatch { reported, known: 0 });
            }

            ahead.update(mismatches, LAG, start + Duration::from_secs(second));
            if second < cut_off_until {
                ahead.mark_unreported();
            }
            assert_eq!(ahead.peers().get("b").copied(), expected, "at {second} s");
        }
    }

    #[test]
    fn changes_that_arrive_a_moment_later_put_no_peer_ahead() {
        check(9, &[(0, 1, None), (1, 2, None), (2, 0, None), (3, 2, None)]);
    }

    #[test]
    fn a_host_that_only_lacks_the_api_server_has_its_peers_reports() {
        check(0, &[(0, 1, None), (1, 1, Some(Lead::Reported)), (50, 1, Some(Lead::Reported))]);
    }

    #[test]
    fn a_lead_ends_with_the_mismatch_and_is_remembered_for_a_minute() {
        check(
            1,
            &[
                (0, 1, None),
                (1, 1, Some(Lead::Unreported)),
                (50, 2, Some(Lead::Unreported)),
                (51, 0, Some(Lead::Reported)),
                (60, 3, Some(Lead::Reported)),
                (109, 0, Some(Lead::Reported)),
                (110, 0, None),
            ],
        );
    }
}

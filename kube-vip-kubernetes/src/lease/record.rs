//! The election record in a Lease: client-go's `LeaderElectionRecord`.

use std::time::Duration;

use super::Timing;
use super::claim::next_epoch;

/// The part of a Lease that an election reads and writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// `holderIdentity`; empty after a release.
    pub holder: String,
    /// How long others wait after they have seen this record change, in whole seconds.
    pub seconds: u32,
    /// `acquireTime`, in Unix microseconds by the holder's clock. Not used for expiry.
    pub acquired: i64,
    /// `renewTime`, in Unix microseconds. It only has to differ from the previous value.
    pub renewed: i64,
    /// How often the holder has changed.
    pub transitions: u32,
}

impl Record {
    /// The lease duration, capped at [`Timing::LONGEST`], which no valid holder exceeds.
    pub fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds.into()).min(Timing::LONGEST)
    }

    /// How long other candidates must wait; zero if there is no holder.
    pub(super) fn takeover_wait(&self) -> Duration {
        if self.holder.is_empty() { Duration::ZERO } else { self.duration() }
    }

    /// `leaseTransitions` for the next holder.
    pub(super) fn next_transitions(&self) -> u32 {
        next_epoch(self.transitions)
    }

    /// Whether this is a manual edit of `before`. Candidates update `renewTime` with every write.
    pub(super) fn is_edit_of(&self, before: &Self) -> bool {
        self.renewed == before.renewed || self.renewed == 0
    }

    /// Whether this is a manual edit of `before` that has reduced the lease duration.
    pub(super) fn is_shortening_edit_of(&self, before: &Self) -> bool {
        self.is_edit_of(before) && self.duration() < before.duration()
    }

    /// Builds the record that releases the Lease: no holder, and a duration of one second, as client-go writes it.
    /// Unlike client-go, it leaves `acquired` unchanged, so that the two kinds of release can be told apart.
    pub(super) fn released(&self, renewed: i64) -> Self {
        Self { holder: String::new(), seconds: 1, renewed, ..self.clone() }
    }

    /// Returns this record renewed at `now_unix_micros`, with its duration capped at `seconds`.
    pub(super) fn shortened(&self, seconds: u32, now_unix_micros: i64) -> Self {
        let renewed = next_renew_time(self.renewed, now_unix_micros);
        Self { seconds: self.seconds.min(seconds), renewed, ..self.clone() }
    }

    /// Whether the holder has released the Lease, as opposed to a manual edit or a release by client-go. A release
    /// clears the holder, and sets the duration to one second.
    pub(crate) fn is_released_by_holder(&self) -> bool {
        self.holder.is_empty() && self.seconds == 1 && !self.is_released_by_client_go()
    }

    /// Whether client-go has released the Lease. Only its releases set `acquired` and `renewed` to the same time. Such
    /// a release may come from a process that no longer held the Lease.
    pub(super) fn is_released_by_client_go(&self) -> bool {
        self.holder.is_empty() && self.acquired == self.renewed
    }
}

/// Returns the `renewTime` for the next write, in Unix microseconds: the current time, but in a later second than the
/// last one.
///
/// client-go compares records at one-second resolution, and would miss a renewal within the same second.
pub(super) fn next_renew_time(last_unix_micros: i64, now_unix_micros: i64) -> i64 {
    const SECOND: i64 = 1_000_000;
    now_unix_micros.max((last_unix_micros.div_euclid(SECOND) + 1) * SECOND)
}

//! The state of one path from a series of probe results: quick to block, slow to reopen.

use std::time::Duration;

use tokio::time::Instant;

use crate::view::PathState;

/// Consecutive losses that block a path. A round loses its probe but not its baseline probe with a probability of at
/// most 1/4 at any rate of random loss, so chance does this once in a million rounds at worst.
pub(super) const MAX_LOSSES: u32 = 10;
/// A blocked path must work this long before it is used again. Each relapse doubles the time.
pub(super) const MIN_HOLD: Duration = Duration::from_secs(10);
const MAX_HOLD: Duration = Duration::from_secs(320);

#[derive(Default)]
pub(super) struct Hysteresis {
    state: PathState,
    losses: u32,
    passing_since: Option<Instant>,
    reopened: Option<Instant>,
    hold_down_time: Duration,
}

impl Hysteresis {
    /// A path that an earlier agent has found blocked. One success reopens it.
    pub(super) fn blocked() -> Self {
        Self { state: PathState::Blocked, ..Self::default() }
    }

    pub(super) fn state(&self) -> PathState {
        self.state
    }

    /// Whether the path is in use although its last probe was lost.
    pub(super) fn is_suspect(&self) -> bool {
        self.state != PathState::Blocked && self.losses > 0
    }

    /// Whether the path is blocked, or was so recently that the data plane may still avoid it.
    pub(super) fn was_recently_blocked(&self, now: Instant) -> bool {
        self.state == PathState::Blocked || self.reopened.is_some_and(|at| now - at < MIN_HOLD)
    }

    /// Records a probe that got through, which opens the path. A blocked path reopens only after probes have kept
    /// getting through for the hold time.
    pub(super) fn record_success(&mut self, now: Instant) {
        self.losses = 0;
        let since = *self.passing_since.get_or_insert(now);
        match self.state {
            PathState::Blocked if now - since < self.hold_down_time => {}
            PathState::Blocked => {
                self.state = PathState::Open;
                self.reopened = Some(now);
            }
            PathState::Unknown | PathState::Open => self.state = PathState::Open,
        }
    }

    /// Records a lost probe, and blocks the path after `limit` losses in a row.
    ///
    /// A blocked path must then work for a hold time before it reopens. That time doubles if the path had reopened only
    /// recently.
    pub(super) fn record_loss(&mut self, now: Instant, limit: u32) {
        self.losses = self.losses.saturating_add(1);
        // A single loss does not restart the hold time. Otherwise random loss could keep a path blocked for ever.
        if self.losses > 1 {
            self.passing_since = None;
        }

        if self.losses >= limit && self.state != PathState::Blocked {
            let is_relapse = self.reopened.is_some_and(|at| now - at < MAX_HOLD);
            self.hold_down_time = if is_relapse {
                (self.hold_down_time * 2).clamp(MIN_HOLD, MAX_HOLD)
            } else {
                MIN_HOLD
            };
            self.state = PathState::Blocked;
        }
    }

    /// Records that a probe which counted as lost was answered after all. If the path is blocked, the next success
    /// unblocks it without the usual wait.
    pub(super) fn record_late_answer(&mut self) {
        self.losses = 0;
        self.hold_down_time = Duration::ZERO;
    }

    /// Forgets the losses so far, because the peer has not answered an ordinary packet either. They may thus have
    /// nothing to do with this path.
    pub(super) fn record_inconclusive(&mut self) {
        self.losses = 0;
    }
}

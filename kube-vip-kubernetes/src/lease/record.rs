//! What a Lease says about its holder: client-go's `LeaderElectionRecord`.

use std::time::Duration;

use super::Timing;

/// The part of a Lease that an election reads and writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Who holds it; empty where it was given back.
    pub holder: String,
    /// How long others wait after they have seen this record change, in whole seconds.
    pub seconds: u32,
    /// Since when, in microseconds since 1970 by the holder's clock. Nobody compares it.
    pub acquired: i64,
    /// When the holder wrote this, likewise. It only has to differ from what stood there before.
    pub renewed: i64,
    /// How often the holder has changed.
    pub transitions: u32,
}

impl Record {
    /// How long others wait after they have seen this record change. No holder has more than
    /// [`Timing::LONGEST`]: what says so was not written by one.
    pub fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds.into()).min(Timing::LONGEST)
    }

    /// How long others wait: not at all where nobody holds it.
    pub(super) fn term(&self) -> Duration {
        if self.holder.is_empty() { Duration::ZERO } else { self.duration() }
    }

    /// The number of the next holder's time. The API has 31 bits for it; it only has to be another one.
    pub(super) fn next_transitions(&self) -> u32 {
        self.transitions.wrapping_add(1) & i32::MAX.unsigned_abs()
    }

    /// Whether somebody has edited what was there before, by hand: whoever holds, takes or gives back
    /// a lease writes the time.
    pub(super) fn is_edit_of(&self, before: &Self) -> bool {
        self.renewed == before.renewed || self.renewed == 0
    }

    /// What a holder leaves behind that gives its lease back. client-go writes `renewed` into
    /// `acquired` too; by that the two are told apart.
    pub(super) fn released(&self, renewed: i64) -> Self {
        Self { holder: String::new(), seconds: 1, renewed, ..self.clone() }
    }

    /// Whether its holder released it, as opposed to an edit or a release by client-go.
    pub(crate) fn is_released_by_holder(&self) -> bool {
        self.holder.is_empty() && self.seconds == 1 && !self.is_released_by_client_go()
    }

    /// Whether client-go gave it back, perhaps without having held it.
    pub(super) fn is_released_by_client_go(&self) -> bool {
        self.holder.is_empty() && self.acquired == self.renewed
    }
}

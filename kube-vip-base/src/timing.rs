//! The refusal of an election's times.

use std::time::Duration;

/// A setting that does not go with the others, and the way out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {value:?} {problem}")]
pub struct TimingError {
    /// Which setting.
    pub setting: &'static str,
    /// What it was set to.
    pub value: Duration,
    /// Why that does not work, and what would.
    pub problem: String,
}

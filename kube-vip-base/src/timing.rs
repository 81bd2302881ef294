//! The error for invalid election timings.

use std::time::Duration;

/// A timing setting that conflicts with the others.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {value:?} {problem}")]
pub struct TimingError {
    pub setting: &'static str,
    pub value: Duration,
    /// Why the value is invalid, and how to fix it.
    pub problem: String,
}

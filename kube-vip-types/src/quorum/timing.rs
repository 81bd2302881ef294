//! Clock drift bounds and timing settings.

use std::time::Duration;

use kube_vip_base::TimingError;
use serde::{Deserialize, Serialize};

/// Assumed maximum clock drift relative to true time.
pub const DRIFT_PERCENT: u32 = 1;

/// Subtracts the maximum drift from a duration. A holder may use only this much of a grant.
pub fn shortened(length: Duration) -> Duration {
    length * (100 - DRIFT_PERCENT) / 100
}

/// Adds a margin for clock drift to a duration. A host that waits this long can be sure that `length` has passed on
/// every other host, even if its own clock runs fast and the other's runs slow.
pub fn lengthened(length: Duration) -> Duration {
    let fastest_rate = u128::from(100 + DRIFT_PERCENT);
    let slowest_rate = u128::from(100 - DRIFT_PERCENT);
    let nanoseconds = (length.as_nanos() * fastest_rate).div_ceil(slowest_rate);
    Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX))
}

/// Protocol timing, which must match on all hosts of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// Interval between leader heartbeats, and between a host's grant requests.
    pub heartbeat: Duration,
    /// Validity of a grant, counted from the send time of the heartbeat it is based on.
    pub lease: Duration,
    /// A host that sends no grant request for this long is considered dead.
    pub dead_after: Duration,
    /// Maximum random delay before a candidate starts an election.
    pub election: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(40),
            lease: Duration::from_millis(180),
            dead_after: Duration::from_millis(120),
            election: Duration::from_millis(60),
        }
    }
}

impl Timing {
    /// How long a voter withholds its vote after a heartbeat, so that the leader's VIP grants have certainly expired:
    /// the lease duration, lengthened by a margin for clock drift.
    pub fn withheld(&self) -> Duration {
        lengthened(self.lease)
    }

    /// Validates the settings and their ratios, and reports the first violation.
    pub fn checked(self) -> Result<Self, TimingError> {
        let refuse = |setting, value, problem| Err(TimingError { setting, value, problem });
        let Self { heartbeat, lease, dead_after, election } = self;

        if heartbeat < Duration::from_millis(5) {
            let problem = "is too short and would overload the hosts; use 5 ms or more".to_owned();
            return refuse("heartbeat", heartbeat, problem);
        }

        if lease < heartbeat * 3 {
            let problem = format!(
                "is shorter than three heartbeats of {heartbeat:?}; use {:?} or more, or a \
                 shorter heartbeat",
                heartbeat * 3
            );
            return refuse("lease", lease, problem);
        }
        if lease > Duration::from_secs(60) {
            let problem =
                "leaves a VIP without an owner for over a minute after a failure; use 60s or less";
            return refuse("lease", lease, problem.to_owned());
        }

        if dead_after < heartbeat * 2 {
            let problem = format!(
                "would declare a host dead after one missed heartbeat; use {:?} or more",
                heartbeat * 2
            );
            return refuse("deadAfter", dead_after, problem);
        }

        if election < Duration::from_millis(10) {
            let problem = "is too short to prevent split votes; use 10 ms or more".to_owned();
            return refuse("election", election, problem);
        }
        if election > lease * 10 {
            let problem =
                format!("is more than ten times the lease of {lease:?}; use a smaller value");
            return refuse("election", election, problem);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn durations_are_adjusted_for_clock_drift() {
        assert_eq!(shortened(MS * 100), MS * 99);
        assert_eq!(lengthened(MS * 99), MS * 101);
        assert_eq!(lengthened(Duration::from_nanos(1)), Duration::from_nanos(2), "rounded up");
        assert!(lengthened(Duration::MAX) <= Duration::from_nanos(u64::MAX));
    }

    #[test]
    fn settings_are_checked_against_each_other() {
        let timing = Timing::default();
        assert_eq!(timing.checked(), Ok(timing));
        let cases = [
            (Timing { heartbeat: MS, ..timing }, "heartbeat: 1ms is too short"),
            (Timing { lease: MS * 119, ..timing }, "lease: 119ms is shorter than three"),
            (Timing { lease: MS * 60_001, ..timing }, "lease: 60.001s leaves a VIP"),
            (Timing { dead_after: MS * 79, ..timing }, "deadAfter: 79ms would declare a host"),
            (Timing { election: MS * 9, ..timing }, "election: 9ms is too short"),
            (Timing { election: MS * 1801, ..timing }, "election: 1.801s is more than ten"),
        ];
        for (timing, begins) in cases {
            let error = timing.checked().unwrap_err().to_string();
            assert!(error.starts_with(begins), "{error}");
        }
    }
}

//! The timing parameters of a Lease election.

use std::time::Duration;

pub use kube_vip_base::TimingError;

/// The maximum clock drift that is assumed.
const DRIFT_PERCENT: u32 = 1;

/// client-go's `JitterFactor` of 1.2, in tenths.
const JITTER_TENTHS: u32 = 12;

/// Election timings, with client-go's names and defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// `leaseDuration`: how long other candidates wait after the last renewal that they saw. Truncated to seconds.
    pub lease: Duration,
    /// `renewDeadline`: an unfenced holder steps down this long after its last renewal.
    pub renew: Duration,
    /// `retryPeriod`: the interval between renewals.
    pub retry: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(15),
            renew: Duration::from_secs(10),
            retry: Duration::from_secs(2),
        }
    }
}

impl Timing {
    /// The maximum lease duration, which bounds the outage after the owner fails.
    pub const LONGEST: Duration = Duration::from_secs(600);

    /// Validates the timings against each other, as client-go does.
    pub fn checked(self) -> Result<Self, TimingError> {
        let Self { lease, renew, retry } = self;

        if retry.is_zero() {
            let problem = "would poll the API server continuously; use at least 1s";
            return Err(TimingError {
                setting: "retryPeriod",
                value: retry,
                problem: problem.to_owned(),
            });
        }
        if renew <= retry * JITTER_TENTHS / 10 {
            let problem = format!(
                "leaves no time for a retry; use more than 1.2 times the retryPeriod of {retry:?}"
            );
            return Err(TimingError { setting: "renewDeadline", value: renew, problem });
        }

        if lease < Duration::from_secs(1) {
            let problem = "must be at least 1s; a Lease stores whole seconds".to_owned();
            return Err(TimingError { setting: "leaseDuration", value: lease, problem });
        }
        if lease > Self::LONGEST {
            let problem = format!("would delay failover too long; use at most {:?}", Self::LONGEST);
            return Err(TimingError { setting: "leaseDuration", value: lease, problem });
        }
        if lease <= renew {
            let problem = format!(
                "expires before the holder steps down; use more than the renewDeadline of \
                 {renew:?}"
            );
            return Err(TimingError { setting: "leaseDuration", value: lease, problem });
        }

        Ok(self)
    }

    /// The request timeout. As in client-go, it leaves time for one retry.
    pub fn request(&self) -> Duration {
        self.renew / 2
    }

    /// How long a holder may rely on a renewal, counted from before it was sent. Allows for a slow clock on the
    /// holder and a fast one on its successor.
    pub(crate) fn usable(duration: Duration) -> Duration {
        duration * (100 - DRIFT_PERCENT) / (100 + DRIFT_PERCENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn lengths_are_checked_against_each_other() {
        let timing = Timing::default();
        assert_eq!(timing.checked(), Ok(timing));
        let cases = [
            (Timing { retry: Duration::ZERO, ..timing }, "retryPeriod: 0ns would poll"),
            (Timing { renew: SECOND * 2, ..timing }, "renewDeadline: 2s leaves no time"),
            (Timing { lease: SECOND * 10, ..timing }, "leaseDuration: 10s expires before"),
            (Timing { lease: SECOND * 601, ..timing }, "leaseDuration: 601s would delay failover"),
            (
                Timing { lease: SECOND / 2, renew: SECOND / 4, retry: SECOND / 10 },
                "leaseDuration: 500ms must be at least 1s",
            ),
        ];
        for (timing, begins) in cases {
            let error = timing.checked().unwrap_err().to_string();
            assert!(error.starts_with(begins), "{error}");
        }
    }

    #[test]
    fn a_holder_is_silent_before_the_fastest_clock_has_counted_the_duration() {
        let usable = Timing::usable(SECOND * 15).as_secs_f64();
        assert!(usable / 0.99 <= 15.0 / 1.01);
        assert!(usable > 14.7);
    }
}

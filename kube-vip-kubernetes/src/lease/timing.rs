//! The three lengths of time of an election by Lease.

use std::time::Duration;

pub use kube_vip_base::TimingError;

/// No clock runs more than this many percent faster or slower than true time.
const DRIFT_PERCENT: u32 = 1;

/// client-go draws a candidate's pauses from one to this many tenths more than its retry period.
const JITTER_TENTHS: u32 = 12;

/// Lengths of time, with client-go's names and defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// `leaseDuration`: how long others wait after the last renewal that they have seen. A Lease
    /// counts in whole seconds; what is over them is cut off.
    pub lease: Duration,
    /// `renewDeadline`: a holder that nothing else stops at the end of its lease gives up so long
    /// after its last renewal.
    pub renew: Duration,
    /// `retryPeriod`: between two renewals.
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
    /// No lease lasts for longer: whoever loses one that does is missed for as long.
    pub const LONGEST: Duration = Duration::from_secs(600);

    /// Checks the lengths against each other, as client-go does.
    ///
    /// # Errors
    ///
    /// The first that does not work, with the bound it breaks.
    pub fn checked(self) -> Result<Self, TimingError> {
        let refuse = |setting, value, problem| Err(TimingError { setting, value, problem });
        let Self { lease, renew, retry } = self;
        if retry.is_zero() {
            let problem = "would ask the API server without a pause; take a second or more";
            return refuse("retryPeriod", retry, problem.to_owned());
        }
        if renew <= retry * JITTER_TENTHS / 10 {
            let problem = format!(
                "leaves no time for a second try; take more than 1.2 times the retryPeriod of \
                 {retry:?}"
            );
            return refuse("renewDeadline", renew, problem);
        }
        if lease < Duration::from_secs(1) {
            let problem = "is not a second; a Lease counts in whole ones".to_owned();
            return refuse("leaseDuration", lease, problem);
        }
        if lease > Self::LONGEST {
            let problem = format!(
                "is how long nobody answers after an owner is lost; take {:?} at most",
                Self::LONGEST
            );
            return refuse("leaseDuration", lease, problem);
        }
        if lease <= renew {
            let problem = format!(
                "is over before the holder gives up; take more than the renewDeadline of {renew:?}"
            );
            return refuse("leaseDuration", lease, problem);
        }
        Ok(self)
    }

    /// How long a request may take: as in client-go's own clients, so that there is time for another.
    pub fn request(&self) -> Duration {
        self.renew / 2
    }

    /// How long a holder may go by a renewal, counted from before it was sent. Others wait the whole
    /// duration from when they see it, by a clock that may be as fast as the holder's is slow.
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
            (Timing { retry: Duration::ZERO, ..timing }, "retryPeriod: 0ns would ask"),
            (Timing { renew: SECOND * 2, ..timing }, "renewDeadline: 2s leaves no time"),
            (Timing { lease: SECOND * 10, ..timing }, "leaseDuration: 10s is over before"),
            (Timing { lease: SECOND * 601, ..timing }, "leaseDuration: 601s is how long nobody"),
            (
                Timing { lease: SECOND / 2, renew: SECOND / 4, retry: SECOND / 10 },
                "leaseDuration: 500ms is not a second",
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

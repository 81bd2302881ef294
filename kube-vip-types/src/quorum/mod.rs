//! A quorum's settings, and the health check results that its hosts report.

mod secret;
mod secrets;
mod timing;

use serde::{Deserialize, Serialize};

pub use self::secret::{Secret, SecretError};
pub use self::secrets::Secrets;
pub use self::timing::{DRIFT_PERCENT, Timing, lengthened, shortened};

/// A host's health check result. Of two results for one key, the greater applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CheckResult {
    Up,
    /// Too few checks have completed.
    Unsure,
    Down,
}

/// Returns a warning for an even number of hosts, which tolerates no more failures than one host fewer.
pub fn even_number(hosts: usize) -> Option<String> {
    match hosts {
        2 => Some(
            "two hosts: if either fails, the quorum is lost and no VIP has an owner; add a \
             third host, even if only as a witness (`quorum.witness`)"
                .to_owned(),
        ),
        _ if hosts > 0 && hosts.is_multiple_of(2) => Some(format!(
            "{hosts} hosts tolerate the loss of {}, the same as {} hosts; use an odd number",
            (hosts - 1) / 2,
            hosts - 1
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_even_host_count_causes_a_warning() {
        assert_eq!((even_number(1), even_number(3)), (None, None));
        assert!(even_number(2).unwrap().starts_with("two hosts: "));
        let four = even_number(4).unwrap();
        assert_eq!(four, "4 hosts tolerate the loss of 1, the same as 3 hosts; use an odd number");
    }
}

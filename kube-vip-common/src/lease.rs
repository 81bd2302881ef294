//! `LEASES`: the deadlines of this host's VIP ownership.
//!
//! A released lease keeps its release time as the deadline, so that ownership periods can be compared across hosts.

use crate::assert_size;

/// Capacity of `LEASES`.
pub const LEASES: usize = 16384;

/// Value of `LEASES`; times in nanoseconds of `CLOCK_BOOTTIME`, which `bpf_ktime_get_boot_ns`
/// (Linux 5.8) reads too.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// Start of ownership.
    pub since: u64,
    /// End of ownership; 0 if never owned, `u64::MAX` if unlimited.
    pub until: u64,
    /// Epoch of the grant.
    pub epoch: u64,
}

assert_size!(Lease: 24);

impl Lease {
    /// Whether the VIPs of this lease are owned at that moment.
    #[inline(always)]
    pub const fn holds_at(&self, now: u64) -> bool {
        self.since <= now && now < self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_ends_at_its_deadline() {
        let lease = Lease { since: 10, until: 20, epoch: 1 };
        assert_eq!(
            [9, 10, 19, 20, 21].map(|now| lease.holds_at(now)),
            [false, true, true, false, false]
        );
        assert!(!Lease::default().holds_at(0));
    }
}

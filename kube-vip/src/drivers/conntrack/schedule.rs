//! Repeats the sweeps of a port while the service proxy may still be writing its rules. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A port is swept this many seconds after it was added.
const SWEEP_AGES: [u32; 6] = [1, 2, 3, 4, 6, 10];

/// The ports that await a sweep.
#[derive(Default)]
pub(super) struct Schedule {
    /// The seconds since each port was added.
    ages: BTreeMap<SocketAddr, u32>,
}

impl Schedule {
    /// Schedules conntrack sweeps of `port`, at the [`SWEEP_AGES`] in seconds from this call.
    pub(super) fn add(&mut self, port: SocketAddr) {
        let age_in_seconds = 0;
        self.ages.insert(port, age_in_seconds);
    }

    /// Ages the ports by a second, and returns those whose stale conntrack entries are to be swept now.
    ///
    /// A port is due at each of the [`SWEEP_AGES`]. A sweep reads the whole conntrack table anyway, so it covers all
    /// ports if any is due.
    pub(super) fn advance(&mut self) -> BTreeSet<SocketAddr> {
        for age in self.ages.values_mut() {
            *age += 1;
        }

        let mut ports = BTreeSet::new();
        if self.ages.values().any(|age| SWEEP_AGES.contains(age)) {
            ports.extend(self.ages.keys());
        }

        // Forget the ports that are getting their last sweep.
        self.ages.retain(|_, age| SWEEP_AGES.iter().any(|sweep_age| sweep_age > age));
        ports
    }
}

//! Repeats the sweeps of a port while the service proxy may still be writing its rules. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A port is swept this many seconds after it was added.
const SWEEP_AGES: [u32; 6] = [1, 2, 3, 4, 6, 10];

/// The ports that await a sweep, each with its age in seconds.
#[derive(Default)]
pub(super) struct Schedule(BTreeMap<SocketAddr, u32>);

impl Schedule {
    pub(super) fn add(&mut self, port: SocketAddr) {
        self.0.insert(port, 0);
    }

    /// Advances by a second, and returns the ports to sweep now. A sweep reads the whole table, so it covers all ports
    /// if any is due.
    pub(super) fn advance(&mut self) -> BTreeSet<SocketAddr> {
        for age in self.0.values_mut() {
            *age += 1;
        }

        let mut ports = BTreeSet::new();
        if self.0.values().any(|age| SWEEP_AGES.contains(age)) {
            ports.extend(self.0.keys());
        }

        // Forget the ports that are getting their last sweep.
        self.0.retain(|_, age| SWEEP_AGES.iter().any(|sweep_age| sweep_age > age));
        ports
    }
}

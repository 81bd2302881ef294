//! Tracks withheld refusals. No I/O.
//!
//! When a backend refuses a connection, the eBPF programs drop ("withhold") its reset, so that the client retries and
//! can reach another backend. This module notices such refusals, and finds the frontends where withholding only delays
//! clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_common::handshake::Handshakes;
use tokio::time::Instant;

use super::report::Target;
use crate::config::TransportAddr;

/// A client retransmits its SYN after this long (RFC 6298 §2.1).
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Refusals {
    /// The last count of withheld refusals, by backend id.
    counts: BTreeMap<u32, u32>,
    /// Since when each backend has been refusing clients without being excluded.
    refusing_since: BTreeMap<Target, Instant>,
}

impl Refusals {
    /// Stores the current counters, and returns the ids of the backends that have refused a connection since the last
    /// call without the client learning of it, because the eBPF programs dropped the reset.
    pub(super) fn update_counts(&mut self, reading: &[(u32, Handshakes)]) -> Vec<u32> {
        let last_counts = std::mem::take(&mut self.counts);
        let mut refusing_ids = Vec::new();
        for (id, counters) in reading {
            // `withheld` counts the dropped resets.
            if counters.withheld == 0 {
                continue;
            }

            self.counts.insert(*id, counters.withheld);
            if last_counts.get(id) != Some(&counters.withheld) {
                refusing_ids.push(*id);
            }
        }
        refusing_ids
    }

    /// Records since when each of the `refusing_backends`, which are still in use, has refused connections.
    ///
    /// Returns the frontends where a retry is useless, because a backend has been refusing for a whole SYN
    /// retransmission timeout.
    pub(super) fn update_refusing(
        &mut self,
        refusing_backends: impl Iterator<Item = Target>,
        now: Instant,
    ) -> BTreeSet<TransportAddr> {
        let previous_start_times = std::mem::take(&mut self.refusing_since);
        let mut frontends = BTreeSet::new();
        for (port, backend) in refusing_backends {
            let since = previous_start_times.get(&(port, backend)).copied().unwrap_or(now);
            self.refusing_since.insert((port, backend), since);
            if now >= since + RETRANSMISSION_TIMEOUT {
                frontends.insert(port.key());
            }
        }
        frontends
    }
}

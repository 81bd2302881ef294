//! Follows the refusals that the programs withhold, and ends that where it only delays clients. No I/O.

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
    unresolved: BTreeMap<Target, Instant>,
}

impl Refusals {
    /// Takes a reading, and returns the ids of the backends with newly withheld refusals.
    pub(super) fn update_counts(&mut self, reading: &[(u32, Handshakes)]) -> Vec<u32> {
        let last = std::mem::take(&mut self.counts);
        let mut ids = Vec::new();
        for (id, counts) in reading.iter().filter(|(_, counts)| counts.withheld > 0) {
            self.counts.insert(*id, counts.withheld);
            if last.get(id) != Some(&counts.withheld) {
                ids.push(*id);
            }
        }
        ids
    }

    /// Takes the refusing backends that are not excluded. Returns the frontends where a retry is in vain.
    pub(super) fn update_unresolved(
        &mut self,
        targets: impl Iterator<Item = Target>,
        now: Instant,
    ) -> BTreeSet<TransportAddr> {
        let last = std::mem::take(&mut self.unresolved);
        let mut ports = BTreeSet::new();
        for target @ (port, _) in targets {
            let since = last.get(&target).copied().unwrap_or(now);
            self.unresolved.insert(target, since);
            if now >= since + RETRANSMISSION_TIMEOUT {
                ports.insert(port.key());
            }
        }
        ports
    }
}

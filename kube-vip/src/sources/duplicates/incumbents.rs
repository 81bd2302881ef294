//! Tracks the hosts that answer for addresses which this node is about to claim, such as the speakers of another load
//! balancer. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::ProbeResult;
use super::state::{MAX_INTERVAL, MIN_INTERVAL, ProbeHistory};
use crate::view::Mac;

/// After a longer gap between probes, a history says nothing about the time in between.
const MAX_TIME_BETWEEN_PROBES: Duration = Duration::from_secs(30);

/// A host that answers for less time is finishing a handover, and is not expected back.
const MIN_TIME_IN_USE: Duration = Duration::from_secs(1);

/// How long an address is probed after its incumbent has gone.
const WATCH_TIME: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct Incumbents {
    /// For each address in use, its probe results and the time of the last probe.
    histories: BTreeMap<IpAddr, (ProbeHistory, Instant)>,
    /// When addresses became free.
    freed_at: BTreeMap<IpAddr, Instant>,
    last_check: Option<Instant>,
}

impl Incumbents {
    /// Records which host, if any, has answered a probe for `address`. Returns the MAC address of the host that counts
    /// as using the address, or `None` if it is free.
    ///
    /// A missing answer does not free the address at once: [`ProbeHistory`] gives the last host time to return.
    pub(crate) fn record_probe(
        &mut self,
        address: IpAddr,
        responder: Option<Mac>,
        now: Instant,
    ) -> Option<Mac> {
        // Continue the address's history, unless its last probe was too long ago.
        let mut history = match self.histories.remove(&address) {
            Some((history, probed_at)) if now - probed_at < MAX_TIME_BETWEEN_PROBES => history,
            _ => ProbeHistory::default(),
        };

        // Read this first, because the history is reset when the address becomes free.
        let time_in_use = history.time_in_use();
        history.record_probe(responder.map_or(ProbeResult::Nobody, ProbeResult::Somebody), now);

        let verdict = history.answer();
        let &ProbeResult::Somebody(mac) = verdict else {
            // A host that has used the address for a while may come back. The entries of `freed_at` are probed again
            // later.
            if time_in_use >= MIN_TIME_IN_USE {
                self.freed_at.insert(address, now);
            }
            return None;
        };
        self.histories.insert(address, (history, now));
        Some(mac)
    }

    /// Marks `address` as free at once, because the host that was using it will not return.
    pub(crate) fn release(&mut self, address: &IpAddr) {
        self.histories.remove(address);
    }

    /// Returns the addresses to probe now, and notes the time. The result is empty if no probe is due.
    ///
    /// These are addresses that another host has recently stopped using. The probes show whether it has come back.
    pub(crate) fn take_due(&mut self, now: Instant) -> BTreeSet<IpAddr> {
        // Forget the addresses that have not been probed for a while, and those that have long been free.
        self.histories.retain(|_, (_, probed_at)| now - *probed_at < MAX_TIME_BETWEEN_PROBES);
        self.freed_at.retain(|_, freed_at| now - *freed_at < WATCH_TIME);

        let Some(last_freed_at) = self.freed_at.values().max() else { return BTreeSet::new() };
        // The longer ago the last host left, the rarer the probes.
        let interval = ((now - *last_freed_at) / 2).clamp(MIN_INTERVAL, MAX_INTERVAL);
        if self.last_check.is_some_and(|last| now < last + interval) {
            return BTreeSet::new();
        }

        self.last_check = Some(now);
        self.freed_at.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));
    const SPEAKER: Option<Mac> = Some(Mac([2, 0, 0, 0, 0, 9]));

    #[test]
    fn a_previous_responder_delays_the_claim_and_is_probed_afterwards() {
        let mut incumbents = Incumbents::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (seconds, answer, expected) in
            [(0, SPEAKER, SPEAKER), (27, SPEAKER, SPEAKER), (31, None, SPEAKER), (54, None, None)]
        {
            assert!(incumbents.take_due(at(seconds)).is_empty());
            assert_eq!(
                incumbents.record_probe(ADDRESS, answer, at(seconds)),
                expected,
                "at {seconds} s"
            );
        }
        let is_due = [55, 200, 205, 210, 4000].map(|it| !incumbents.take_due(at(it)).is_empty());
        assert_eq!(is_due, [true, true, false, true, false]);
    }

    #[test]
    fn a_transient_responder_does_not_delay_the_claim() {
        let mut incumbents = Incumbents::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        incumbents.record_probe(ADDRESS, SPEAKER, at(0));
        incumbents.record_probe(ADDRESS, SPEAKER, at(100));
        assert_eq!(incumbents.record_probe(ADDRESS, None, at(101)), None);
        assert!(incumbents.take_due(at(102)).is_empty());
    }
}

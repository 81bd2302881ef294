//! Decides whether another node may still answer under a Lease, from consistent reads and the local clock.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::registry::Entry;
use crate::lease::{LeaseName, Record, Snapshot, Timing};

/// A standby takes a released Lease within seconds. The rest allows for the writer's clock.
const MAX_RELEASE_AGE: Duration = Duration::from_secs(90);

/// Since when each Lease object has been unchanged or absent, by name and UID.
#[derive(Default)]
pub(super) struct Expiry {
    observations: BTreeMap<(LeaseName, String), Observation>,
}

struct Observation {
    record: Option<Record>,
    since: Duration,
    last_read: Duration,
}

impl Expiry {
    /// Records a read of `lease`, and returns whether the node that wrote the registry's `entry` has lost that Lease.
    /// It has if the Lease has changed hands, been released, or gone unrenewed for its duration.
    ///
    /// `read_period` spans the request for `lease`. The caller must send that request after reading the entry, or the
    /// Lease could be older than the entry.
    pub(super) fn has_ended(
        &mut self,
        entry: &Entry,
        lease: Option<&Snapshot>,
        read_period: &Range<Duration>,
    ) -> bool {
        // A recreated Lease says nothing about the holder of the deleted one.
        let record = lease.filter(|lease| lease.uid == entry.uid).map(|lease| &lease.record);
        let idle = self.track_idle_time(&entry.lease, &entry.uid, record, read_period);

        let is_superseded = record.is_some_and(|record| {
            u64::from(record.transitions) != entry.epoch || record.is_released_by_holder()
        });
        let lease_duration = Duration::from_secs(entry.seconds).min(Timing::LONGEST);
        is_superseded || idle >= lease_duration
    }

    /// Records a read of `lease`, and returns whether a legacy agent (Go kube-vip, or a release without the address
    /// registry) uses it. That includes a release so recent that another one may be about to take it. `read_period`
    /// spans the request for `lease`.
    pub(super) fn is_in_legacy_use(
        &mut self,
        name: &LeaseName,
        lease: &Snapshot,
        timing: &Timing,
        read_period: &Range<Duration>,
    ) -> bool {
        let is_released = lease.record.holder.is_empty();

        // Ignore Leases whose own timestamp is old: Go kube-vip never deletes them, and they must not delay every
        // start. `LONGEST` is the longest valid lease duration.
        let max_age = if is_released { MAX_RELEASE_AGE } else { Timing::LONGEST };
        if !lease.is_legacy || lease.age > max_age {
            return false;
        }

        let holders_term = if is_released { Duration::ZERO } else { lease.record.duration() };
        let seen_unchanged_for =
            self.track_idle_time(name, &lease.uid, Some(&lease.record), read_period);
        // A standby needs time to notice a free Lease. client-go's polls are up to 2.2 retry periods apart, which is
        // rounded up.
        let takeover_time = 3 * timing.retry;
        seen_unchanged_for < holders_term + takeover_time
    }

    /// Forgets the Leases that have not been read for `Timing::LONGEST`, the longest valid lease duration.
    pub(super) fn prune(&mut self, now: Duration) {
        self.observations.retain(|_, observation| now < observation.last_read + Timing::LONGEST);
    }

    /// Records that the request spanning `read_period` returned `record` for a Lease, and returns for how
    /// long that has certainly been unchanged: from the first response that showed it until the
    /// start of this request.
    fn track_idle_time(
        &mut self,
        name: &LeaseName,
        uid: &str,
        record: Option<&Record>,
        read_period: &Range<Duration>,
    ) -> Duration {
        let key = (name.clone(), uid.to_owned());
        let since = match self.observations.get(&key) {
            Some(known) if known.record.as_ref() == record => known.since,
            _ => read_period.end,
        };

        self.observations.insert(
            key,
            Observation { record: record.cloned(), since, last_read: read_period.end },
        );
        read_period.start.saturating_sub(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_in_use(holder: &str, age: u64) -> bool {
        let name = LeaseName::new("kube-system/plndr-svcs-lock", None, "").unwrap();
        let [lease, renew, retry] = [15, 10, 2].map(Duration::from_secs);
        let snapshot = Snapshot {
            record: Record { holder: holder.to_owned(), ..Record::default() },
            age: Duration::from_secs(age),
            is_legacy: true,
            ..Snapshot::default()
        };

        let read = Duration::ZERO..Duration::ZERO;
        Expiry::default().is_in_legacy_use(&name, &snapshot, &Timing { lease, renew, retry }, &read)
    }

    #[test]
    fn a_lease_that_go_released_minutes_ago_delays_no_start() {
        assert!(!is_in_use("", 150));
        assert!(is_in_use("", 30));
        assert!(is_in_use("n1", 150));
    }
}

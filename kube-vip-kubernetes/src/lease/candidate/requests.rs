//! Decides when a candidate sends its next request, and which record it writes.

use std::time::Duration;

use super::{Candidate, Now, Observed, Pending, Permission, Request, UnconfirmedWrite};
use crate::lease::Record;
use crate::lease::claim::is_newer;
use crate::lease::record::next_renew_time;

/// More unconfirmed writes than fit in the longest lease. Older ones are treated as another host's.
const MAX_UNCONFIRMED: usize = 64;

impl Candidate {
    /// Sets the time of the next request. A forced overwrite or a release is due at once, and a renewal one retry
    /// period after the last. A follower polls the Lease, or tries to acquire it once it is free.
    pub(super) fn schedule_next_request(&mut self, now: Now) {
        let Some(observed) = &self.observed else { return };
        // `permission` says which writes the election among the agents allows this host.
        let may_write = self.permission != Permission::None;
        let must_release = !self.is_eligible;
        let must_overwrite = match self.permission {
            // This host has taken over with `epoch`, so the Lease must name it and have that epoch as
            // `leaseTransitions`.
            Permission::Always(epoch) => {
                !self.holds_lease() || observed.record.transitions != epoch
            }
            Permission::WhenFree(_) | Permission::None => false,
        };

        self.next_request_at = if must_overwrite {
            now.boot
        } else if self.holds_lease() && (may_write || must_release) {
            // An agent that has restarted has no `term` (period of ownership) yet, and a deleted Lease has no version.
            // Both need a write at once.
            let is_routine_renewal =
                !must_release && self.term.is_some() && observed.version.is_some();
            let last_renewal_seen_at = observed.since;
            if is_routine_renewal { last_renewal_seen_at + self.timing.retry } else { now.boot }
        } else {
            self.jittered_follower_request_time(now, observed.free_at, may_write)
        };
    }

    /// Picks the time of a follower's next request, with jitter: a poll of the Lease, or an attempt to acquire it if
    /// that is permitted and comes sooner. The Lease becomes available at `free_at`.
    fn jittered_follower_request_time(
        &mut self,
        now: Now,
        free_at: Duration,
        may_write: bool,
    ) -> Duration {
        // Poll after 1.2 to 2.2 retry periods. The holder renews once per period, and each watch event reschedules the
        // poll, so it happens only if the watch stops delivering.
        let poll_at = now.boot + self.timing.retry.mul_f64(1.2 + self.next_random());

        // A jitter of up to 1/40 of a period lets the other candidates see the first write before they try.
        let jitter_fraction = if self.is_first_successor { 0.0 } else { self.next_random() / 40.0 };
        let jitter = self.timing.retry.mul_f64(jitter_fraction);

        if self.is_eligible && may_write {
            let acquire_at = (free_at + self.head_start_for_others()).max(now.boot) + jitter;
            poll_at.min(acquire_at)
        } else {
            poll_at
        }
    }

    /// The jittered delay before retrying a failed request.
    pub(super) fn retry_delay(&mut self) -> Duration {
        self.timing.retry.mul_f64(0.5 + self.next_random() / 2.0)
    }

    /// Returns the request that is due, if any, and marks it as in flight. It is a write if this
    /// host may renew, release or acquire the Lease. It is a read otherwise, or if a watch event
    /// must be verified first.
    pub(super) fn start_request(&mut self, now: Now) -> Option<Request> {
        let must_verify = self.unverified_watch_event.take().is_some();
        if !must_verify && now.boot < self.next_request_at {
            return None;
        }

        let record_to_write = match &self.observed {
            Some(observed) if !must_verify => self.next_record(now, observed),
            _ => None,
        };
        let Some(record) = record_to_write else {
            self.in_flight = Some(Pending::Read { after_conflict: false });
            return Some(Request::Look);
        };

        // Remember the write, in order to recognise it in the watch or a later read if its response is lost.
        self.last_renew_micros = record.renewed;
        if self.unconfirmed_writes.len() == MAX_UNCONFIRMED {
            self.unconfirmed_writes.remove(0);
        }
        self.unconfirmed_writes.push(UnconfirmedWrite { record: record.clone(), sent: now.boot });
        self.in_flight = Some(Pending::Write);

        let expected_version = self.observed.as_ref().and_then(|observed| observed.version.clone());
        Some(Request::Write { over: expected_version, record })
    }

    /// Builds the Lease record that renews, releases or acquires the Lease; `None` if this host must not write now.
    fn next_record(&self, now: Now, observed: &Observed) -> Option<Record> {
        let previous = &observed.record;
        let mut renew_time = next_renew_time(self.last_renew_micros, now.wall);
        // A record that changes while `renewTime` stays the same is taken for a manual edit, so avoid that. It can
        // happen because hosts round this time up to a whole second.
        if renew_time == previous.renewed {
            renew_time += 1;
        }

        if !self.is_eligible {
            return self.holds_lease().then(|| previous.released(renew_time));
        }

        let epoch = self.epoch_to_write(now, observed)?;
        let is_renewal = self.holds_lease() && epoch == previous.transitions;
        Some(Record {
            holder: self.name.clone(),
            seconds: self.timing.lease.as_secs() as u32,
            acquired: if is_renewal { previous.acquired } else { renew_time },
            renewed: renew_time,
            transitions: epoch,
        })
    }

    /// The epoch (`leaseTransitions`) for this host's next write: unchanged for a renewal, and incremented for an
    /// acquisition. `None` if this host may not write now.
    ///
    /// The election among the agents can override this through `permission`, which sets a fixed or a minimum epoch.
    fn epoch_to_write(&self, now: Now, observed: &Observed) -> Option<u32> {
        let min_epoch = match self.permission {
            Permission::None => return None,
            Permission::Always(epoch) => return Some(epoch),
            Permission::WhenFree(min_epoch) => min_epoch,
        };
        // This is `None` until the Lease has been read. For a Lease that this host holds, it lies in the past.
        let may_write_at = self.free_at()?;
        if now.boot < may_write_at {
            return None;
        }

        let last = &observed.record;
        let has_never_existed = observed.version.is_none() && *last == Record::default();
        let epoch = if self.holds_lease() {
            last.transitions
        } else if has_never_existed {
            0
        } else {
            last.next_transitions()
        };

        match min_epoch {
            Some(min_epoch) if is_newer(min_epoch, epoch) => Some(min_epoch),
            _ => Some(epoch),
        }
    }

    /// A random number in `0.0..1.0`, from splitmix64.
    fn next_random(&mut self) -> f64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.rng_state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
        // Use the upper 53 bits, which is the precision of an `f64`.
        (mixed >> 11) as f64 / (1u64 << 53) as f64
    }
}

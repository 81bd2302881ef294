//! Updates a candidate's known state of the Lease from watch events and API responses.

use std::time::Duration;

use super::{
    Action, Answer, Candidate, Now, Observed, ObservedLease, Pending, Request, StrayRecord, Term,
};
use crate::lease::Record;
use crate::lease::claim::is_newer;

impl Candidate {
    /// Handles a version of the Lease from the watch, which may be stale. It becomes the known state if that is
    /// harmless. Otherwise it is set aside, and the next request reads the Lease to verify it.
    pub(super) fn on_watch_event(
        &mut self,
        now: Now,
        event: ObservedLease,
        actions: &mut Vec<Action>,
    ) {
        if self.is_current_version(&event) {
            return;
        }

        let record = event.lease.as_ref().map(|(_, record)| record);
        // The watch can show a write of this host whose response has not arrived.
        let confirms_own_write =
            record.is_some_and(|record| self.unconfirmed_write_sent_at(record).is_some());
        // Any other old write of this host is a delayed event, and brings no news.
        if !confirms_own_write && record.is_some_and(|record| self.is_earlier_own_write(record)) {
            return;
        }

        let is_safe_to_adopt = match self.in_flight {
            // A stale event merely delays a follower, but it would depose an owner.
            None => confirms_own_write || !self.holds_lease(),
            Some(Pending::Write) => confirms_own_write,
            // The pending read may return an even older version.
            Some(Pending::Read { .. }) => false,
        };
        if is_safe_to_adopt {
            self.adopt_version(now, event, actions);
            self.schedule_next_request(now);
        } else {
            self.unverified_watch_event = Some(event);
        }
    }

    /// Whether `record` is one that this host has written before, and not a manual edit of the known record.
    fn is_earlier_own_write(&self, record: &Record) -> bool {
        record.holder == self.name
            && record.renewed <= self.last_renew_micros
            && !self.is_edited(record)
    }

    /// Handles the API server's answer to the request in flight, and schedules the next request.
    pub(super) fn on_response(&mut self, now: Now, answer: Answer, actions: &mut Vec<Action>) {
        let Some(request) = self.in_flight.take() else { return };

        match answer {
            Answer::Is(lease) => self.on_read_response(now, request, lease, actions),
            Answer::Written(version) => self.on_write_accepted(now, version, actions),
            Answer::Conflict => self.on_write_conflict(now, actions),
            Answer::Lost => self.next_request_at = now.boot + self.retry_delay(),
        }

        // A watch event that was set aside needs no further read if the answer has shown the same version.
        if self.unverified_watch_event.as_ref().is_some_and(|event| self.is_current_version(event))
        {
            self.unverified_watch_event = None;
        }
    }

    /// Makes the `lease` that a read `request` has returned the known state, and schedules the next request.
    fn on_read_response(
        &mut self,
        now: Now,
        request: Pending,
        lease: ObservedLease,
        actions: &mut Vec<Action>,
    ) {
        // If the read after a write conflict finds the Lease unchanged, the retry delay that is already set must stay.
        // Otherwise failing writes would loop.
        let must_back_off =
            self.is_current_version(&lease) && request == (Pending::Read { after_conflict: true });

        self.adopt_version(now, lease, actions);
        if !must_back_off {
            self.schedule_next_request(now);
        }

        if !self.is_eligible {
            // Lost writes may never be confirmed, and must not block shutdown.
            self.unconfirmed_writes.clear();
        }
    }

    /// Makes this host's last write, which has got this `resourceVersion`, the known state of the Lease, and schedules
    /// the next request.
    fn on_write_accepted(&mut self, now: Now, version: String, actions: &mut Vec<Action>) {
        if let Some(write) = self.unconfirmed_writes.last() {
            let lease = Some((version, write.record.clone()));
            self.adopt_version(now, ObservedLease { lease }, actions);
        }
        self.schedule_next_request(now);
    }

    /// Handles a write that has failed because the Lease had changed. A follower uses the version that the watch has
    /// delivered meanwhile, if any. Otherwise this host reads the Lease again at once.
    fn on_write_conflict(&mut self, now: Now, actions: &mut Vec<Action>) {
        if !self.holds_lease()
            && let Some(event) = self.unverified_watch_event.take()
        {
            self.adopt_version(now, event, actions);
            self.schedule_next_request(now);
            return;
        }

        // The read goes out now, but the write after it may have to wait for this delay. That keeps a write that always
        // fails from looping.
        self.next_request_at = now.boot + self.retry_delay();
        self.in_flight = Some(Pending::Read { after_conflict: true });
        let read = Request::Look;
        actions.push(Action::Ask(read));
    }

    /// Whether `record` is a manual edit of the observed record.
    fn is_edited(&self, record: &Record) -> bool {
        let observed = self.observed.as_ref().map(|observed| &observed.record);
        observed.is_some_and(|observed| record != observed && record.is_edit_of(observed))
    }

    /// Whether `incoming` has the same `resourceVersion` as the last observed state. A missing Lease has none.
    fn is_current_version(&self, incoming: &ObservedLease) -> bool {
        let version = incoming.lease.as_ref().map(|(version, _)| version);
        self.observed.as_ref().is_some_and(|observed| observed.version.as_ref() == version)
    }

    /// Makes `incoming` the known state of the Lease, and updates this host's term of ownership. A confirmed write of
    /// this host extends the term. Another holder's write, or a manual edit that shortens the Lease, ends it; a
    /// deletion does not.
    fn adopt_version(&mut self, now: Now, incoming: ObservedLease, actions: &mut Vec<Action>) {
        if self.is_current_version(&incoming) {
            return;
        }

        // This is `Some` if the record is one that this host has sent and not seen confirmed yet.
        let own_write_sent_at =
            incoming.lease.as_ref().and_then(|(_, record)| self.unconfirmed_write_sent_at(record));
        // Those writes all expected the previous version, so none of the others can succeed any more.
        self.unconfirmed_writes.clear();
        let previous = self.observed.take();
        let Some((version, record)) = incoming.lease else {
            self.observed = Some(self.state_after_deletion(now, previous));
            return;
        };

        let is_own_write = own_write_sent_at.is_some();
        let current =
            self.state_of_new_version(now, previous.as_ref(), version, record, is_own_write);
        self.detect_lagging_namesake(now, previous.as_ref(), &current);
        self.update_last_renew_time(previous.as_ref(), &current);

        // `is_ours` also covers a manual edit of a record that this host has written.
        let is_shortened = previous.is_some_and(|previous| {
            current.is_ours && current.record.is_shortening_edit_of(&previous.record)
        });
        let duration = current.record.duration();
        let epoch = current.record.transitions.into();
        self.observed = Some(current);

        if !self.holds_lease() || is_shortened {
            self.end_term(actions);
        } else if let Some(sent_at) = own_write_sent_at {
            // The term counts from when the write was sent, less a safety margin.
            let until = sent_at + self.usable_term(duration);
            self.extend_term(now, Term { epoch, until }, actions);
        }
    }

    /// Notices a namesake whose `renewTime` is behind this host's, so that its records look like old writes of this
    /// host. The clocks may differ, and this host's `renewTime` runs ahead when it writes twice in a second.
    ///
    /// One such record may come from a restored backup of etcd. A second and newer one within a lease duration shows a
    /// live writer. `last_renew_micros` is then moved back, so that [`has_namesake`](Self::has_namesake) holds.
    fn detect_lagging_namesake(
        &mut self,
        now: Now,
        previous: Option<&Observed>,
        current: &Observed,
    ) {
        let record = &current.record;
        let replaces_own_record = previous.is_some_and(|previous| previous.is_ours);
        let is_stray = replaces_own_record && !current.is_ours && record.holder == self.name;
        if !is_stray {
            return;
        }

        let stray = StrayRecord { renewed: record.renewed, seen_at: now.boot };
        let Some(earlier) = self.last_stray_record.replace(stray) else { return };

        let lease_duration = self.timing.lease.max(record.duration());
        let is_recent = now.boot < earlier.seen_at + lease_duration;
        if is_recent && earlier.renewed < stray.renewed {
            self.last_renew_micros = earlier.renewed;
        }
    }

    /// Advances `last_renew_micros`, the newest `renewTime` that this host has written, if the `current` record is its
    /// own.
    fn update_last_renew_time(&mut self, previous: Option<&Observed>, current: &Observed) {
        let record = &current.record;
        // `leaseTransitions` goes backwards if etcd is restored from a backup. A record with this host's name is then
        // an old one of its own, although it matches no pending write.
        let is_restored = record.holder == self.name
            && previous
                .is_some_and(|previous| is_newer(previous.record.transitions, record.transitions));

        if current.is_ours || is_restored {
            self.last_renew_micros = self.last_renew_micros.max(record.renewed);
        }
    }

    /// Builds the known state for a Lease that was found missing.
    ///
    /// The last holder may go on answering for the VIPs, and will recreate the Lease. So the `previous` record, if any,
    /// is kept, and other hosts wait a whole lease duration.
    fn state_after_deletion(&self, now: Now, previous: Option<Observed>) -> Observed {
        let is_ours = self.term.is_some_and(|term| now.boot < term.until);
        let (record, free_at) = match previous {
            Some(Observed { record, .. }) => {
                let wait = self.timing.lease.max(record.duration());
                (record, now.boot + wait)
            }
            None => (Record::default(), now.boot),
        };
        let observed_at = now.boot;
        Observed { version: None, record, since: observed_at, free_at, is_ours }
    }

    /// Builds the known state for a `version` of the Lease that this host has not seen before, whoever wrote it.
    /// Comparing its `record` with the `previous` state shows whether it counts as this host's own (`is_ours`), and
    /// when the Lease may be acquired (`free_at`).
    fn state_of_new_version(
        &self,
        now: Now,
        previous: Option<&Observed>,
        version: String,
        record: Record,
        is_own_write: bool,
    ) -> Observed {
        let version = Some(version);
        let since = now.boot;

        let Some(previous) = previous else {
            // On the first read, a record with our name is from this host's previous agent, presumed dead.
            let is_ours = is_own_write || record.holder == self.name;
            let free_at = now.boot + record.takeover_wait();
            return Observed { version, record, since, free_at, is_ours };
        };

        if record == previous.record {
            // Only metadata, such as a label, has changed.
            return Observed { version, record, ..*previous };
        }
        // Candidates set a new `renewTime` with every write. A change without one was made by hand.
        if record.is_edit_of(&previous.record) {
            return self.state_after_manual_edit(now, previous, version, record);
        }

        let free_at = self.takeover_time_after_write(now, &record, previous);
        Observed { version, record, since, free_at, is_ours: is_own_write }
    }

    /// Builds the known state after someone has edited the Lease's record by hand. All other hosts wait after an edit,
    /// so this host can keep a Lease that it holds. It loses the Lease only if the edit names another holder.
    fn state_after_manual_edit(
        &self,
        now: Now,
        previous: &Observed,
        version: Option<String>,
        record: Record,
    ) -> Observed {
        let was_ours = previous.is_ours && previous.record.holder == self.name;
        let names_other_host = !record.holder.is_empty() && record.holder != self.name;
        let is_ours = was_ours && !names_other_host;

        let free_at = if is_ours {
            // This host may renew at once.
            now.boot
        } else {
            // The holder may not have seen the edit yet.
            now.boot + previous.record.takeover_wait().max(record.takeover_wait())
        };
        Observed { version, record, since: now.boot, free_at, is_ours }
    }

    /// When this host may acquire the Lease, after some candidate has replaced the `previous` state with `record`.
    /// Normally that is one lease duration from `now`, or at once after a release.
    fn takeover_time_after_write(
        &self,
        now: Now,
        record: &Record,
        previous: &Observed,
    ) -> Duration {
        // A client-go process that resumes after a long pause may release a Lease that it no longer holds. If the real
        // holder is another host, wait one retry period for that host to notice.
        let is_doubtful_release = record.is_released_by_client_go() && !previous.is_ours;
        let wait = if is_doubtful_release { self.timing.retry } else { record.takeover_wait() };
        now.boot + wait
    }

    /// When the unconfirmed write of `record` was sent.
    fn unconfirmed_write_sent_at(&self, record: &Record) -> Option<Duration> {
        self.unconfirmed_writes.iter().find(|write| write.record == *record).map(|write| write.sent)
    }
}

//! Tracks this host's UDP sessions, and what each peer has been told about them. No I/O.
//!
//! A datagram that finds no session starts a new one, so a report after a table change can come too late. Sessions are
//! therefore reported in advance, to the hosts that would get their datagrams if this host fell silent.

use std::collections::HashMap;

use crate::drivers::dataplane::{Flow, Recorded};

/// The most sessions that are reported. Those that are already known come first.
const MAX_SESSIONS: usize = 1 << 15;

/// Seconds after which a report is repeated, because peers let their records expire.
const REFRESH_SECONDS: u32 = 60;

/// Seconds for which a new session yields to an older one with the same ports on another host.
const NEW_SESSION_SECONDS: u32 = 20;

/// The local sessions. The flow records have only their last use.
#[derive(Default)]
pub(super) struct UdpSessions {
    sessions: HashMap<Flow, Session>,
    /// The next scan finds the sessions of an earlier agent, which are not new.
    has_unscanned_inherited_sessions: bool,
}

#[derive(Clone, Copy)]
struct Session {
    /// When it was first seen.
    started: u32,
    /// When another host, which will not yield, last reported the same ports.
    duplicate_reported_at: Option<u32>,
}

impl Session {
    /// Whether peers should be told that this session, which was `last_used` then, lives on this host.
    ///
    /// If another host has the same session, this one must have been used since that host's report. Peers follow the
    /// latest report, and must not be drawn away from the copy that is in use.
    fn should_be_reported(self, last_used: u32) -> bool {
        self.duplicate_reported_at.is_none_or(|reported_at| reported_at < last_used)
    }
}

impl UdpSessions {
    pub(super) fn new(has_unscanned_inherited_sessions: bool) -> Self {
        Self { has_unscanned_inherited_sessions, ..Self::default() }
    }

    /// Replaces the known sessions with those that a scan of the flow table has found, and returns the ones to report
    /// to peers.
    ///
    /// The field `since` has two meanings: a session's last use in `records`, and its start in the result.
    pub(super) fn update(&mut self, records: &[Recorded], now: u32) -> Vec<Recorded> {
        // Known sessions are carried over first, so that the limit only turns away new ones.
        self.retain_scanned(records);
        // The first scan may find an earlier agent's sessions, which `new_session` backdates. Later scans find only
        // sessions that are really new.
        let new_session = self.new_session(now);
        self.has_unscanned_inherited_sessions = false;

        let mut reports = Vec::new();
        for &Recorded { flow, since: last_used } in records {
            if self.sessions.len() < MAX_SESSIONS {
                self.sessions.entry(flow).or_insert(new_session);
            }

            if let Some(session) = self.sessions.get(&flow)
                && session.should_be_reported(last_used)
            {
                let start_time = session.started;
                reports.push(Recorded { flow, since: start_time });
            }
        }
        reports
    }

    /// Forgets the sessions that are not among the `records` of the latest scan.
    fn retain_scanned(&mut self, records: &[Recorded]) {
        let previous = std::mem::take(&mut self.sessions);
        for record in records {
            if let Some(session) = previous.get(&record.flow) {
                self.sessions.insert(record.flow, *session);
            }
        }
    }

    /// The state of a session that a scan finds for the first time.
    ///
    /// If two hosts have the same session, a recently started one is removed. Sessions that are inherited from an
    /// earlier agent are therefore backdated, so that they do not count as recent.
    fn new_session(&self, now: u32) -> Session {
        let age = if self.has_unscanned_inherited_sessions { NEW_SESSION_SECONDS + 1 } else { 0 };
        Session { started: now.saturating_sub(age), duplicate_reported_at: None }
    }

    /// Handles a peer's report of a UDP session that this host may have too. Returns whether the local copy should be
    /// removed.
    ///
    /// A local copy arises when a datagram of the peer's session reaches this host. A copy gives way if it is at most
    /// [`NEW_SESSION_SECONDS`] old, and began more than a second after the other.
    pub(super) fn resolve_conflict(&mut self, reported: &Recorded, now: u32) -> bool {
        let Some(session) = self.sessions.get_mut(&reported.flow) else {
            // If there is a local copy, no scan has seen it, so it was never reported and must go. Before the first
            // scan, however, it may be an old session of an earlier agent.
            return !self.has_unscanned_inherited_sessions;
        };

        let local_gives_way = gives_way(session.started, reported.since, now);
        if local_gives_way {
            return true;
        }

        let peer_gives_way = gives_way(reported.since, session.started, now);
        if !peer_gives_way {
            // Both hosts keep their copy. This host stops reporting its own until another datagram uses it.
            session.duplicate_reported_at = Some(now);
        }
        false
    }
}

/// Whether a session that began at `start` gives way to its duplicate on another host, which began at `other_start`.
///
/// It does if it is still new, and clearly the later of the two. Times are in seconds, and zero means unknown.
fn gives_way(start: u32, other_start: u32, now: u32) -> bool {
    /// Each host may see the other's start a second off. Without this margin, both could give way.
    const ROUNDING_MARGIN: u32 = 1;

    let is_clearly_later = other_start != 0 && start > other_start + ROUNDING_MARGIN;
    let is_still_new = now.saturating_sub(start) <= NEW_SESSION_SECONDS;
    is_clearly_later && is_still_new
}

/// The reports for one peer.
#[derive(Default)]
pub(super) struct UdpReports {
    /// When each session was last sent.
    send_times: HashMap<Flow, u32>,
    queue: Vec<Recorded>,
    /// The time of the last [`set`](Self::set).
    now: u32,
}

impl UdpReports {
    /// Sets the UDP sessions that the peer should know. Queues a report for each one that has never been sent, or that
    /// was last sent so long ago that the peer's entry needs a refresh.
    pub(super) fn set(&mut self, sessions: Vec<Recorded>, now: u32) {
        // Both collections are rebuilt, which drops the sessions that the peer need not know any more.
        let previous_send_times = std::mem::take(&mut self.send_times);
        self.queue = Vec::new();
        self.now = now;

        for session in sessions {
            match previous_send_times.get(&session.flow) {
                Some(&sent_at) if now.saturating_sub(sent_at) < REFRESH_SECONDS => {
                    self.send_times.insert(session.flow, sent_at);
                }
                _ => self.queue.push(session),
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Dequeues up to `limit` reports, and records them as sent.
    pub(super) fn take(&mut self, limit: usize) -> Vec<Recorded> {
        let batch = self.queue.split_off(self.queue.len().saturating_sub(limit));
        for session in &batch {
            self.send_times.insert(session.flow, self.now);
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(port: u16) -> Flow {
        Flow {
            client: ([10, 0, 0, 9], port).into(),
            vip: ([10, 0, 0, 100], 443).into(),
            protocol: 17,
        }
    }

    #[test]
    fn a_session_is_reported_once_a_minute() {
        let session = Recorded { flow: flow(1), since: 100 };
        let mut reports = UdpReports::default();
        for (now, expected) in [(100, 1), (101, 0), (159, 0), (160, 1)] {
            reports.set(vec![session], now);
            assert_eq!(reports.take(10).len(), expected, "at {now}");
        }
    }

    fn record(port: u16, time: u32) -> Recorded {
        Recorded { flow: flow(port), since: time }
    }

    /// A host with a session that began at 100.
    fn with_session(port: u16) -> UdpSessions {
        let mut sessions = UdpSessions::default();
        sessions.update(&[record(port, 100)], 100);
        sessions
    }

    #[test]
    fn a_flow_yields_if_it_is_unreported_or_recent_and_newer() {
        let mut sessions = with_session(1);

        assert!(sessions.resolve_conflict(&record(1, 50), 105));
        assert!(!sessions.resolve_conflict(&record(1, 50), 200));
        assert!(!sessions.resolve_conflict(&record(1, 99), 105));
        assert!(sessions.resolve_conflict(&record(2, 105), 105));
    }

    #[test]
    fn the_sessions_of_an_earlier_agent_do_not_yield() {
        let mut sessions = UdpSessions::new(true);
        assert!(!sessions.resolve_conflict(&record(1, 50), 100));

        sessions.update(&[record(1, 100)], 100);
        assert!(!sessions.resolve_conflict(&record(1, 50), 101));
    }

    #[test]
    fn a_duplicate_is_reported_only_while_it_is_in_use() {
        let mut sessions = with_session(1);
        assert!(!sessions.resolve_conflict(&record(1, 100), 110));

        assert_eq!(sessions.update(&[record(1, 109)], 170), []);
        assert_eq!(sessions.update(&[record(1, 171)], 171), [record(1, 100)]);
    }

    #[test]
    fn a_session_is_still_reported_to_a_newer_flow_that_will_yield() {
        let mut sessions = with_session(1);
        assert!(!sessions.resolve_conflict(&record(1, 108), 110));
        assert_eq!(sessions.update(&[record(1, 105)], 111), [record(1, 100)]);
    }

    #[test]
    fn a_burst_displaces_no_known_session() {
        let mut sessions = with_session(u16::MAX);

        let burst: Vec<_> = (0..=u16::MAX).map(|port| record(port, 101)).collect();
        let tracked = sessions.update(&burst, 101);
        assert_eq!(tracked.len(), MAX_SESSIONS);
        assert!(tracked.contains(&record(u16::MAX, 100)));
    }
}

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
const PROVISIONAL_SECONDS: u32 = 20;

/// The local sessions. The flow records have only their last use.
#[derive(Default)]
pub(super) struct UdpSessions {
    sessions: HashMap<Flow, Session>,
    /// The next scan finds the sessions of an earlier agent, which are not new.
    is_inherited: bool,
}

#[derive(Clone, Copy)]
struct Session {
    /// When it was first seen.
    since: u32,
    /// When another host, which will not yield, last reported the same ports.
    contested_at: Option<u32>,
}

impl UdpSessions {
    pub(super) fn new(is_inherited: bool) -> Self {
        Self { is_inherited, ..Self::default() }
    }

    /// Adopts the result of a scan, whose times are those of the last use. Returns the sessions to report, with their
    /// start times.
    pub(super) fn update(&mut self, records: &[Recorded], now: u32) -> Vec<Recorded> {
        let previous = std::mem::take(&mut self.sessions);
        // Known sessions are carried over first, so that the limit only turns away new ones.
        for record in records {
            if let Some(session) = previous.get(&record.flow) {
                self.sessions.insert(record.flow, *session);
            }
        }

        // An earlier agent's sessions are backdated, so that they do not yield as new ones would.
        let age = if self.is_inherited { PROVISIONAL_SECONDS + 1 } else { 0 };
        let new_session = Session { since: now.saturating_sub(age), contested_at: None };
        self.is_inherited = false;

        let mut reports = Vec::new();
        for &Recorded { flow, since: last_used } in records {
            if self.sessions.len() < MAX_SESSIONS {
                self.sessions.entry(flow).or_insert(new_session);
            }

            // Peers follow the latest report, so an unused duplicate would draw the session away from its Pod.
            if let Some(session) = self.sessions.get(&flow)
                && session.contested_at.is_none_or(|time| time < last_used)
            {
                reports.push(Recorded { flow, since: session.since });
            }
        }
        reports
    }

    /// Notes a peer's report of a session. Returns whether that session displaces a local flow with the same ports,
    /// which then began with a misdirected datagram.
    pub(super) fn receive(&mut self, reported: &Recorded, now: u32) -> bool {
        // This host has not reported its flow, so the other one keeps its own.
        let Some(session) = self.sessions.get_mut(&reported.flow) else {
            return !self.is_inherited;
        };

        if yields(session.since, reported.since, now) {
            return true;
        }
        // Neither side yields, so both keep their session.
        if !yields(reported.since, session.since, now) {
            session.contested_at = Some(now);
        }
        false
    }
}

/// Whether the flow that began at `since` gives way to one that began at `other`. Zero is an unknown time.
fn yields(since: u32, other: u32, now: u32) -> bool {
    // Ages are sent in whole seconds, and both hosts must not yield.
    let is_newer = other != 0 && since > other + 1;
    is_newer && now.saturating_sub(since) <= PROVISIONAL_SECONDS
}

/// The reports for one peer.
#[derive(Default)]
pub(super) struct UdpReports {
    /// When each session was last sent.
    sent: HashMap<Flow, u32>,
    queue: Vec<Recorded>,
    /// The time of the last [`set`](Self::set).
    now: u32,
}

impl UdpReports {
    /// Sets the sessions that the peer should know, and queues those that it may not.
    pub(super) fn set(&mut self, sessions: Vec<Recorded>, now: u32) {
        let previous = std::mem::replace(self, Self { now, ..Self::default() });
        for session in sessions {
            match previous.sent.get(&session.flow) {
                Some(&sent) if now.saturating_sub(sent) < REFRESH_SECONDS => {
                    self.sent.insert(session.flow, sent);
                }
                _ => self.queue.push(session),
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Dequeues up to `most` reports.
    pub(super) fn take(&mut self, most: usize) -> Vec<Recorded> {
        let batch = self.queue.split_off(self.queue.len().saturating_sub(most));
        for session in &batch {
            self.sent.insert(session.flow, self.now);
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

        assert!(sessions.receive(&record(1, 50), 105));
        assert!(!sessions.receive(&record(1, 50), 200));
        assert!(!sessions.receive(&record(1, 99), 105));
        assert!(sessions.receive(&record(2, 105), 105));
    }

    #[test]
    fn the_sessions_of_an_earlier_agent_do_not_yield() {
        let mut sessions = UdpSessions::new(true);
        assert!(!sessions.receive(&record(1, 50), 100));

        sessions.update(&[record(1, 100)], 100);
        assert!(!sessions.receive(&record(1, 50), 101));
    }

    #[test]
    fn a_duplicate_is_reported_only_while_it_is_in_use() {
        let mut sessions = with_session(1);
        assert!(!sessions.receive(&record(1, 100), 110));

        assert_eq!(sessions.update(&[record(1, 109)], 170), []);
        assert_eq!(sessions.update(&[record(1, 171)], 171), [record(1, 100)]);
    }

    #[test]
    fn a_session_is_still_reported_to_a_newer_flow_that_will_yield() {
        let mut sessions = with_session(1);
        assert!(!sessions.receive(&record(1, 108), 110));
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

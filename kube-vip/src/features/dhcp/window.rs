//! Limits the number of unanswered DISCOVER and SOLICIT messages on a link.
//!
//! dnsmasq reads nothing while it pings an address, 3 s at a time. Hundreds of requests would overflow its socket,
//! and their clients would have backed off just when it is free again.

use std::collections::BTreeMap;
use std::time::Duration;

use super::session::{LinkId, Session};

const MAX_UNANSWERED: usize = 12;

/// After this time a request no longer counts, so clients that a server ignores do not block others.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Window {
    unanswered: BTreeMap<LinkId, usize>,
}

impl Window {
    /// Counts, for each link, the clients that have recently asked for a server and are still waiting for an offer.
    /// Further clients may ask only while that count is below the limit.
    pub(super) fn count_unanswered(sessions: &BTreeMap<String, Session>, now: Duration) -> Self {
        let mut unanswered = BTreeMap::new();
        for session in sessions.values().filter(|session| session.client.is_selecting()) {
            let is_recent = session.sent_at.is_some_and(|sent_at| now < sent_at + TIMEOUT);
            if is_recent && session.client.transaction().is_some() {
                *unanswered.entry(session.link()).or_default() += 1;
            }
        }
        Self { unanswered }
    }

    /// Whether the session may send now. Only clients that are looking for a server are limited.
    pub(super) fn has_room_for(&self, session: &Session) -> bool {
        !session.client.is_selecting()
            || self.unanswered.get(&session.link()).is_none_or(|count| *count < MAX_UNANSWERED)
    }
}

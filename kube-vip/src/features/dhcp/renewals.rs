//! Schedules early renewals, since only a renewal shows that a server is away or has lost its leases and names.
//!
//! Each one costs the server a write, and the API server too. So the clients on a link take turns, and all renew at
//! once only when the result of one differs from that of the others.

use std::collections::BTreeMap;
use std::time::Duration;

use super::session::{LinkId, Session};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// With a server that fails some clients every time, this limits the rate of renewals.
const PAUSE_PER_CLIENT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Renewals {
    schedules: BTreeMap<LinkId, Schedule>,
}

#[derive(Default)]
struct Schedule {
    next_single_renewal_at: Duration,
    /// The earliest time for all clients to renew again.
    next_mass_renewal_at: Duration,
    /// Some clients fail while others do not.
    has_mixed_results: bool,
}

impl Renewals {
    /// Makes some DHCP clients renew their leases early, which is the only way to notice that a server is away or has
    /// lost its leases.
    ///
    /// Each link's schedule says how many clients renew now. Those that have sent nothing for the longest time are
    /// chosen.
    pub(super) fn advance(&mut self, sessions: &mut BTreeMap<String, Session>, now: Duration) {
        let mut sessions_by_link = BTreeMap::<LinkId, Vec<_>>::new();
        for session in sessions.values_mut() {
            if session.address().is_some() || session.is_failing() {
                sessions_by_link.entry(session.link()).or_default().push(session);
            }
        }
        self.schedules.retain(|link, _| sessions_by_link.contains_key(link));

        for (link, mut sessions) in sessions_by_link {
            let schedule = self.schedules.entry(link).or_insert_with(|| Schedule::new(now));
            let failing = sessions.iter().filter(|session| session.is_failing()).count();
            let renewal_count = schedule.take_due_renewals(sessions.len(), failing, now);

            sessions.retain(|session| session.client.can_renew());
            sessions.sort_by_key(|session| session.sent_at);
            for session in sessions.into_iter().take(renewal_count) {
                session.client.renew_by(now);
            }
        }
    }
}

impl Schedule {
    fn new(now: Duration) -> Self {
        Self { next_single_renewal_at: now + RENEWAL_INTERVAL, ..Self::default() }
    }

    /// Returns how many of a link's DHCP `clients` should renew now, given how many of them are `failing`, and
    /// schedules the next renewal.
    ///
    /// Normally one client renews per interval, to check on the server. When the clients' results begin to differ, the
    /// server has probably just failed or recovered, so all of them renew to find out.
    fn take_due_renewals(&mut self, clients: usize, failing: usize, now: Duration) -> usize {
        let are_results_mixed = failing > 0 && failing < clients;
        let have_results_diverged = are_results_mixed && !self.has_mixed_results;
        self.has_mixed_results = are_results_mixed;

        if have_results_diverged && self.next_mass_renewal_at <= now {
            self.next_mass_renewal_at = now + RENEWAL_INTERVAL + PAUSE_PER_CLIENT * clients as u32;
            clients
        } else if self.next_single_renewal_at <= now {
            self.next_single_renewal_at = now + RENEWAL_INTERVAL;
            1
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_clients_renew_after_the_first_failure_and_the_first_recovery() {
        let mut schedule = Schedule::default();
        for (second, failing, due) in [
            (0, 0, 1),
            (4, 0, 0),
            (5, 0, 1),
            (7, 1, 10),
            (9, 10, 0),
            (60, 10, 1),
            (61, 9, 10),
            (62, 0, 0),
            (63, 1, 0),
            (99, 1, 1),
        ] {
            assert_eq!(
                schedule.take_due_renewals(10, failing, Duration::from_secs(second)),
                due,
                "at {second}"
            );
        }
    }
}

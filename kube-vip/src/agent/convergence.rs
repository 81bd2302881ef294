//! When a host may begin to attract routed VIPs. No I/O, no clock of its own.
//!
//! A router sends a new path its share of the open connections at once. A host that does not yet forward as the others do
//! would reset them.

use std::time::Duration;

use tokio::time::Instant;

/// A host that has something to announce waits no longer: a dead peer or API server must not keep it out for good.
const PATIENCE: Duration = Duration::from_secs(5);

/// From the first way to a peer until all have been found and have answered.
const RETURN: Duration = Duration::from_secs(3);

/// Between two looks while it waits.
const LOOK: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Convergence {
    is_converged: bool,
    /// Since when routes have been held back.
    waits_since: Option<Instant>,
    link: Link,
}

/// Between this host and the others.
#[derive(Clone, Copy, Debug, Default)]
enum Link {
    #[default]
    Whole,
    Lost,
    BackSince(Instant),
}

impl Convergence {
    /// Whether routes may be announced. `is_complete`: programs, hosts and peers are all known; `had_routes`: the last plan
    /// had something to announce. What is announced is never withdrawn for a peer that is new.
    pub(super) fn judge(&mut self, is_complete: bool, had_routes: bool, now: Instant) -> bool {
        let since = self.waits_since.take().unwrap_or(now);
        self.is_converged =
            is_complete || had_routes && (self.is_converged || now >= since + PATIENCE);
        self.waits_since = (had_routes && !self.is_converged).then_some(since);
        self.is_converged
    }

    /// Whether this host's tables may lack hosts that are well. A router that has not noticed a cut sends at once.
    pub(super) fn is_cut_off(&mut self, has_lost_all_peers: bool, now: Instant) -> bool {
        self.link = match self.link {
            _ if has_lost_all_peers => Link::Lost,
            Link::Lost => Link::BackSince(now),
            Link::BackSince(then) if now < then + RETURN => self.link,
            _ => Link::Whole,
        };
        !matches!(self.link, Link::Whole)
    }

    /// The time after which a judgement may be otherwise without any event.
    pub(super) fn changes_in(&self, has_routes: bool) -> Option<Duration> {
        (has_routes && !self.is_converged || matches!(self.link, Link::BackSince(_)))
            .then_some(LOOK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_wait_for_a_complete_view_but_not_for_ever_and_only_at_their_beginning() {
        let (mut convergence, start) = (Convergence::default(), Instant::now());
        for (second, is_complete, had_routes, expected) in [
            (0, false, false, false),
            (60, false, true, false),
            (61, true, true, true),
            (62, false, true, true),
            // The server has gone, and with it the list of hosts.
            (63, false, false, false),
            (70, false, true, false),
            (74, false, true, false),
            (75, false, true, true),
            (76, false, true, true),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(convergence.judge(is_complete, had_routes, now), expected, "at {second} s");
            assert_eq!(convergence.changes_in(true).is_none(), expected);
        }
    }

    #[test]
    fn a_cut_lasts_a_moment_beyond_the_first_way_back() {
        let (mut convergence, start) = (Convergence::default(), Instant::now());
        let seen = [(0, false), (1, true), (60, true), (61, false), (63, false), (64, false)].map(
            |(second, lost)| convergence.is_cut_off(lost, start + Duration::from_secs(second)),
        );
        assert_eq!(seen, [false, true, true, true, true, false]);
    }
}

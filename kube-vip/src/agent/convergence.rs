//! Decides when this host may start announcing routes. Performs no I/O and reads no clock.
//!
//! A router immediately moves some open connections to a new ECMP path. A host whose tables have not converged would
//! reset them.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum time to hold routes back, so that a dead peer or API server cannot block them forever.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time allowed for all peers to answer once the first is reachable again.
const RECOVERY_PERIOD: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Convergence {
    is_converged: bool,
    /// Since when routes have been held back.
    waits_since: Option<Instant>,
    connectivity: Connectivity,
}

/// Connectivity between this host and its peers.
#[derive(Clone, Copy, Debug, Default)]
enum Connectivity {
    #[default]
    Connected,
    Lost,
    BackSince(Instant),
}

impl Convergence {
    /// Returns whether this host may announce its routes. They would attract traffic that it cannot forward yet, so
    /// they are held back until its view of the cluster is complete, or for at most [`CONVERGENCE_TIMEOUT`].
    ///
    /// `is_complete` means that the eBPF programs are loaded and all peers are known. `had_routes` means that the last
    /// plan had routes, whether or not they were held back.
    pub(super) fn evaluate(&mut self, is_complete: bool, had_routes: bool, now: Instant) -> bool {
        // The timeout starts only once there are routes to announce.
        if !had_routes {
            self.waits_since = None;
            self.is_converged = is_complete;
            return is_complete;
        }

        // Announced routes stay, even if the view becomes incomplete again, as when a peer joins.
        if self.is_converged {
            return true;
        }

        let waits_since = *self.waits_since.get_or_insert(now);
        let has_timed_out = now >= waits_since + CONVERGENCE_TIMEOUT;
        if is_complete || has_timed_out {
            self.waits_since = None;
            self.is_converged = true;
        }
        self.is_converged
    }

    /// Returns whether this host counts as isolated: while it reaches no peer, and for [`RECOVERY_PERIOD`] afterwards.
    ///
    /// The extra period is needed because traffic may arrive as soon as the network is back, while this host's tables
    /// still lack the peers that have not answered yet.
    pub(super) fn update_isolation(&mut self, has_lost_all_peers: bool, now: Instant) -> bool {
        if has_lost_all_peers {
            self.connectivity = Connectivity::Lost;
            return true;
        }

        self.connectivity = match self.connectivity {
            Connectivity::Lost => Connectivity::BackSince(now),
            Connectivity::BackSince(time) if now < time + RECOVERY_PERIOD => {
                Connectivity::BackSince(time)
            }
            Connectivity::BackSince(_) | Connectivity::Connected => Connectivity::Connected,
        };
        !matches!(self.connectivity, Connectivity::Connected)
    }

    /// Time until the next evaluation, if the result can change without an event.
    pub(super) fn time_to_next_update(&self, has_routes: bool) -> Option<Duration> {
        let holds_routes_back = has_routes && !self.is_converged;
        let is_recovering = matches!(self.connectivity, Connectivity::BackSince(_));
        (holds_routes_back || is_recovering).then_some(POLL_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_routes_wait_for_a_complete_view_until_a_timeout() {
        let mut convergence = Convergence::default();
        let start = Instant::now();
        for (second, is_complete, had_routes, expected) in [
            (0, false, false, false),
            (60, false, true, false),
            (61, true, true, true),
            (62, false, true, true),
            // The API server is down, so the node list is unknown.
            (63, false, false, false),
            (70, false, true, false),
            (74, false, true, false),
            (75, false, true, true),
            (76, false, true, true),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(
                convergence.evaluate(is_complete, had_routes, now),
                expected,
                "at {second} s"
            );
            assert_eq!(convergence.time_to_next_update(true).is_none(), expected);
        }
    }

    #[test]
    fn isolation_outlasts_the_first_recovered_path_briefly() {
        let mut convergence = Convergence::default();
        let start = Instant::now();
        let seen = [(0, false), (1, true), (60, true), (61, false), (63, false), (64, false)].map(
            |(second, lost)| {
                convergence.update_isolation(lost, start + Duration::from_secs(second))
            },
        );
        assert_eq!(seen, [false, true, true, true, true, false]);
    }
}

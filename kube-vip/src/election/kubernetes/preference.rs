//! Steers the control plane's Lease to its preferred node. No I/O.

use std::time::Duration;

use kube_vip_kubernetes::Participation;
use tokio::time::Instant;

use super::rebalance::{REBALANCE_BACKOFF, RELEASE_DELAY};
use crate::config::PreferredNode;

#[derive(Debug, Default)]
pub(super) struct Preference {
    /// Since when the preferred node could have taken the Lease from this host.
    available_since: Option<Instant>,
    /// A release after which the preferred node has not held the Lease.
    released_at: Option<Instant>,
}

/// What a host knows of the Lease and of the preferred node.
#[derive(Clone, Copy)]
pub(super) struct Situation<'a> {
    pub(super) host: &'a str,
    pub(super) holder: Option<&'a str>,
    /// The preferred node's agent is known to be down.
    pub(super) is_preferred_down: bool,
    /// The preferred node has this host's flows, so a handover breaks no connection.
    pub(super) can_hand_over: bool,
}

impl Preference {
    /// Decides how this host competes for the control plane's Lease, so that the `preferred` node gets it whenever that
    /// node is available.
    ///
    /// `Takes` means acquiring or keeping the Lease as usual. `Waits` gives others a head start, and `Leaves` releases
    /// it.
    pub(super) fn participation(
        &mut self,
        preferred: &PreferredNode,
        situation: Situation<'_>,
        now: Instant,
    ) -> Participation {
        let Situation { host, holder, is_preferred_down, can_hand_over } = situation;

        // On the preferred node, or while that node holds the Lease, there is nothing to steer.
        if preferred.name == host || holder == Some(&preferred.name) {
            *self = Self::default();
            return Participation::Takes;
        }

        let owns = holder == Some(host);
        if owns && can_hand_over {
            return self.fail_back(preferred.failback, now);
        }
        // This host cannot hand over now, so the failback delay starts again when it can.
        self.available_since = None;

        // A standby normally gives the preferred node a head start. If that node is down, waiting for it would only
        // delay a failover from the current holder.
        let is_waiting_useless = is_preferred_down && holder.is_some();
        if owns || is_waiting_useless { Participation::Takes } else { Participation::Waits }
    }

    /// Decides whether this host, the holder, keeps the Lease (`Takes`) or releases it to the preferred node
    /// (`Leaves`). It releases it once that node has been available for `delay`, and never if `delay` is `None`.
    fn fail_back(&mut self, delay: Option<Duration>, now: Instant) -> Participation {
        /// How long the Lease is left to the preferred node after a release.
        const TAKEOVER_WINDOW: Duration = RELEASE_DELAY;

        let available_since = *self.available_since.get_or_insert(now);
        let Some(delay) = delay else { return Participation::Takes };
        // Even with a shorter delay, all nodes need time to agree on the successor.
        if now < available_since + delay.max(RELEASE_DELAY) {
            return Participation::Takes;
        }

        // The preferred node has a short window to take the Lease. If it does not, this host competes again, and
        // repeats the release after `REBALANCE_BACKOFF`.
        if self.released_at.is_some_and(|time| now >= time + REBALANCE_BACKOFF) {
            self.released_at = None;
        }
        let released_at = *self.released_at.get_or_insert(now);
        let window_end = released_at + TAKEOVER_WINDOW;
        if now < window_end { Participation::Leaves } else { Participation::Takes }
    }
}

#[cfg(test)]
mod tests {
    use Participation::{Leaves, Takes, Waits};

    use super::*;

    #[test]
    fn failback_is_delayed_and_backs_off_after_a_failure() {
        let preferred =
            PreferredNode { name: "n1".into(), failback: Some(Duration::from_secs(10)) };
        let mut preference = Preference::default();
        let start = Instant::now();
        for (second, holder, is_up, expected) in [
            (0, None, false, Waits),
            (1, Some("n1"), true, Takes),
            (2, Some("n3"), false, Takes),
            (3, Some("n3"), true, Waits),
            (4, Some("n2"), true, Takes),
            (9, Some("n2"), false, Takes),
            (15, Some("n2"), true, Takes),
            (25, Some("n2"), true, Leaves),
            (26, None, true, Waits),
            (27, Some("n2"), true, Takes),
            (300, Some("n2"), true, Takes),
            (325, Some("n2"), true, Leaves),
        ] {
            let situation =
                Situation { host: "n2", holder, is_preferred_down: !is_up, can_hand_over: is_up };
            let now = start + Duration::from_secs(second);
            assert_eq!(
                preference.participation(&preferred, situation, now),
                expected,
                "at {second} s"
            );
        }
    }
}

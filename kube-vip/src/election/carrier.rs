//! Decides whether a host may own VIPs while its uplink has no carrier. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::settings::LinkDownPolicy;

/// A host that may own VIPs without a carrier first gives other hosts this long to take them.
const NO_CARRIER_DELAY: Duration = Duration::from_secs(3);

/// Time for another host to take a Lease that has lost one of its links here.
const HANDOVER_TIME: Duration = Duration::from_millis(1500);

/// Carrier history of the uplink.
#[derive(Debug)]
pub(super) struct Carrier {
    unlinked: LinkDownPolicy,
    /// A shorter loss of carrier is tolerated, whatever the policy.
    pub(super) min_timeout: Duration,
    /// The uplink had a carrier at the last check.
    was_up: bool,
    down: Option<Down>,
    /// How long a standby that regains its carrier waits for the owner, which may have lost it too.
    pub(super) return_delay: Duration,
    waits_until: Option<Instant>,
    /// The Lease's interfaces that had a carrier at the last check.
    up: BTreeSet<String>,
    /// The one that has lost it since, and when the Lease is left to other hosts for that.
    handover: Option<(String, Instant)>,
}

#[derive(Clone, Copy, Debug)]
struct Down {
    since: Instant,
    grace: Duration,
    was_standby: bool,
}

impl Carrier {
    pub(super) fn new(unlinked: LinkDownPolicy) -> Self {
        Self {
            unlinked,
            min_timeout: Duration::ZERO,
            was_up: false,
            down: None,
            return_delay: Duration::ZERO,
            waits_until: None,
            up: BTreeSet::new(),
            handover: None,
        }
    }

    /// Whether to leave a Lease because one of its `interfaces` has lost its carrier. This happens once, because the
    /// other hosts may have lost that link too.
    pub(super) fn should_hand_over(
        &mut self,
        interfaces: &BTreeMap<&str, bool>,
        has_successor: bool,
        now: Instant,
    ) -> bool {
        let is_down = |name: &String| interfaces.get(name.as_str()) == Some(&false);
        let lost = self.up.iter().find(|name| has_successor && is_down(name));
        let pending = self
            .handover
            .take()
            .filter(|(name, from)| is_down(name) && now < *from + HANDOVER_TIME);
        self.handover = pending.or(lost.map(|name| (name.clone(), now + self.timeout())));
        self.up = interfaces
            .iter()
            .filter(|(_, is_up)| **is_up)
            .map(|(name, _)| (*name).to_owned())
            .collect();
        self.handover.as_ref().is_some_and(|(_, from)| *from <= now)
    }

    /// Delays a handover that is due, because no other host has the link either.
    pub(super) fn postpone_handover(&mut self, now: Instant) {
        if let Some((_, from)) = &mut self.handover {
            *from = (*from).max(now + HANDOVER_TIME);
        }
    }

    /// Whether this host may own VIPs now; `others` is whether another one is known to own them.
    pub(super) fn may_own(&mut self, linked: bool, others: bool, now: Instant) -> bool {
        let was_up = std::mem::replace(&mut self.was_up, linked);
        if linked {
            if self.down.take().is_some_and(|down| down.was_standby) {
                self.waits_until = Some(now + self.return_delay);
            }
            return self.waits_until.is_none_or(|time| time <= now);
        }
        let grace = if was_up { self.timeout() } else { Duration::ZERO };
        let down =
            *self.down.get_or_insert(Down { since: now, grace, was_standby: was_up && others });
        let time = now.duration_since(down.since);
        time < down.grace || self.unlinked.alone && !others && time >= down.grace + NO_CARRIER_DELAY
    }

    fn timeout(&self) -> Duration {
        self.unlinked.patience.max(self.min_timeout)
    }

    /// Time until a timeout may change this host's eligibility.
    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        let down = self.down.map(|Down { since, grace, .. }| (since + grace, NO_CARRIER_DELAY));
        let handover = self.handover.as_ref().map(|(_, from)| (*from, HANDOVER_TIME));
        let times =
            down.into_iter().chain(handover).flat_map(|(from, length)| [from, from + length]);
        times.chain(self.waits_until).filter(|time| now < *time).map(|time| time - now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the eligibility after each `(second, has carrier, another host owns)` step.
    fn story(unlinked: LinkDownPolicy, told: &[(u64, bool, bool)]) -> Vec<bool> {
        let (mut carrier, start) = (Carrier::new(unlinked), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        told.iter()
            .map(|(second, link, others)| carrier.may_own(*link, *others, at(*second)))
            .collect()
    }

    #[test]
    fn a_host_without_carrier_is_ineligible_by_default() {
        let told = [(0, true, false), (1, false, false), (60, false, false), (61, true, false)];
        assert_eq!(story(LinkDownPolicy::default(), &told), [true, false, false, true]);
    }

    #[test]
    fn short_losses_are_tolerated_separately() {
        let unlinked = LinkDownPolicy { patience: Duration::from_secs(30), alone: false };
        let told = [
            (0, true, false),
            (1, false, false),
            (30, false, false),
            (31, false, false),
            (32, true, false),
            (33, false, false),
            (62, false, false),
            (63, false, false),
        ];
        let expected = [true, true, true, false, true, true, true, false];
        assert_eq!(story(unlinked, &told), expected);
        assert_eq!(story(unlinked, &[(0, false, false)]), [false], "it has never had one");
    }

    #[test]
    fn a_single_host_stays_eligible_without_carrier_at_lower_priority() {
        let unlinked = LinkDownPolicy { patience: Duration::ZERO, alone: true };
        let told = [(0, false, false), (2, false, false), (3, false, false), (9, false, true)];
        assert_eq!(story(unlinked, &told), [false, false, true, false]);
    }

    #[test]
    fn changes_in_returns_the_time_to_the_next_transition() {
        let unlinked = LinkDownPolicy { patience: Duration::from_secs(30), alone: true };
        let (mut carrier, now) = (Carrier::new(unlinked), Instant::now());
        carrier.may_own(true, false, now);
        assert_eq!(carrier.changes_in(now), None);
        carrier.may_own(false, false, now);
        let after = |seconds| carrier.changes_in(now + Duration::from_secs(seconds));
        let seconds = [after(0), after(30), after(33)].map(|it| it.map(|it| it.as_secs()));
        assert_eq!(seconds, [Some(30), Some(3), None]);
    }
}

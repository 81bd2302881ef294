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
    policy: LinkDownPolicy,
    /// A shorter loss of carrier is tolerated, whatever the policy.
    min_grace_period: Duration,
    /// The uplink had a carrier at the last check.
    was_up: bool,
    outage: Option<Outage>,
    /// How long a standby that regains its carrier waits for the owner, which may have lost it too.
    standby_delay: Duration,
    standby_delay_end: Option<Instant>,
    /// The Lease's interfaces that had a carrier at the last check.
    up_interfaces: BTreeSet<String>,
    handover: Option<Handover>,
}

/// A period in which the Lease is left to other hosts.
#[derive(Debug)]
struct Handover {
    /// The interface that has lost its carrier.
    interface: String,
    start: Instant,
}

/// A period in which the uplink has no carrier.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Instant,
    grace: Duration,
    was_standby: bool,
}

impl Carrier {
    /// Creates the carrier history of a host that has seen no carrier yet. `policy` decides whether it may own VIPs
    /// without one.
    pub(super) fn new(policy: LinkDownPolicy) -> Self {
        Self {
            policy,
            min_grace_period: Duration::ZERO,
            was_up: false,
            outage: None,
            standby_delay: Duration::ZERO,
            standby_delay_end: None,
            up_interfaces: BTreeSet::new(),
            handover: None,
        }
    }

    /// Sets for how long a move of the VIPs is put off after a loss of carrier. An owner holds on for `delay`. A
    /// standby whose carrier returns waits as long, because the owner may have lost its carrier too.
    pub(super) fn set_failover_delay(&mut self, delay: Duration, is_owner: bool) {
        if is_owner {
            self.min_grace_period = delay;
            self.standby_delay = Duration::ZERO;
        } else {
            self.min_grace_period = Duration::ZERO;
            self.standby_delay = delay;
        }
    }

    /// Records which of a Lease's `interfaces` have a carrier, and returns whether this host should now leave the Lease
    /// to others because one has lost it. That needs a host that could take over (`has_successor`).
    ///
    /// The Lease is offered only once per loss, for [`HANDOVER_TIME`], because the other hosts may have lost that link
    /// too.
    pub(super) fn update_handover(
        &mut self,
        interfaces: &BTreeMap<&str, bool>,
        has_successor: bool,
        now: Instant,
    ) -> bool {
        // End a handover that has timed out, or whose link is back.
        if let Some(handover) = &self.handover {
            let has_ended = now >= handover.start + HANDOVER_TIME;
            if has_ended || !is_down(interfaces, &handover.interface) {
                self.handover = None;
            }
        }

        // If a link has gone down since the last call, schedule a handover for the end of the grace period.
        if self.handover.is_none()
            && has_successor
            && let Some(lost) = self.up_interfaces.iter().find(|name| is_down(interfaces, name))
        {
            let start = now + self.grace_period();
            self.handover = Some(Handover { interface: lost.clone(), start });
        }

        self.up_interfaces.clear();
        for (&name, &is_up) in interfaces {
            if is_up {
                self.up_interfaces.insert(name.to_owned());
            }
        }

        self.handover.as_ref().is_some_and(|handover| handover.start <= now)
    }

    /// Postpones the release of a Lease that has lost one of its links here. Call this while the other hosts have lost
    /// a link too, so that none of them would be a better owner.
    pub(super) fn postpone_handover(&mut self, now: Instant) {
        if let Some(handover) = &mut self.handover {
            handover.start = handover.start.max(now + HANDOVER_TIME);
        }
    }

    /// Records whether the uplink has a carrier (`is_up`), and returns whether this host may own VIPs now. A loss of
    /// carrier is tolerated for a grace period. `has_other_owner` says whether another host owns the VIPs.
    pub(super) fn update_eligibility(
        &mut self,
        is_up: bool,
        has_other_owner: bool,
        now: Instant,
    ) -> bool {
        let had_carrier = std::mem::replace(&mut self.was_up, is_up);
        if is_up {
            // If the outage began while another host owned the VIPs, that owner may have lost its carrier too. Give it
            // `standby_delay` to recover before this host competes again.
            let ended_outage = self.outage.take();
            if ended_outage.is_some_and(|outage| outage.was_standby) {
                self.standby_delay_end = Some(now + self.standby_delay);
            }
            return self.standby_delay_end.is_none_or(|time| time <= now);
        }

        // Record the start of an outage, unless one is under way. A link that was never up gets no grace period, and no
        // standby delay when it comes up.
        let grace = if had_carrier { self.grace_period() } else { Duration::ZERO };
        let was_standby = had_carrier && has_other_owner;
        let outage = *self.outage.get_or_insert(Outage { since: now, grace, was_standby });

        let downtime = now.duration_since(outage.since);
        if downtime < outage.grace {
            return true;
        }

        // The policy (`vip_allow_interface_not_up`) may let a host without a carrier own the VIPs that no other host
        // has taken. The other hosts first get `NO_CARRIER_DELAY` to take them.
        let takes_unowned_vips = self.policy.alone;
        let may_own_without_carrier = takes_unowned_vips && !has_other_owner;
        may_own_without_carrier && downtime >= outage.grace + NO_CARRIER_DELAY
    }

    /// For how long a loss of carrier is tolerated.
    fn grace_period(&self) -> Duration {
        let configured_grace_period = self.policy.patience;
        configured_grace_period.max(self.min_grace_period)
    }

    /// The time until the next timer expires that may change whether this host may own VIPs; `None` if none is running.
    pub(super) fn time_until_change(&self, now: Instant) -> Option<Duration> {
        let mut deadlines = Vec::new();
        if let Some(outage) = self.outage {
            let grace_end = outage.since + outage.grace;
            deadlines.extend([grace_end, grace_end + NO_CARRIER_DELAY]);
        }
        if let Some(handover) = &self.handover {
            deadlines.extend([handover.start, handover.start + HANDOVER_TIME]);
        }
        deadlines.extend(self.standby_delay_end);

        let next = deadlines.into_iter().filter(|deadline| now < *deadline).min()?;
        Some(next - now)
    }
}

fn is_down(interfaces: &BTreeMap<&str, bool>, name: &str) -> bool {
    interfaces.get(name) == Some(&false)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the eligibility after each `(second, has carrier, another host owns)` step.
    fn story(policy: LinkDownPolicy, told: &[(u64, bool, bool)]) -> Vec<bool> {
        let mut carrier = Carrier::new(policy);
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        told.iter()
            .map(|(second, link, others)| carrier.update_eligibility(*link, *others, at(*second)))
            .collect()
    }

    #[test]
    fn a_host_without_carrier_is_ineligible_by_default() {
        let told = [(0, true, false), (1, false, false), (60, false, false), (61, true, false)];
        assert_eq!(story(LinkDownPolicy::default(), &told), [true, false, false, true]);
    }

    #[test]
    fn short_losses_are_tolerated_separately() {
        let policy = LinkDownPolicy { patience: Duration::from_secs(30), alone: false };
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
        assert_eq!(story(policy, &told), expected);
        assert_eq!(story(policy, &[(0, false, false)]), [false], "it has never had one");
    }

    #[test]
    fn a_single_host_stays_eligible_without_carrier_at_lower_priority() {
        let policy = LinkDownPolicy { patience: Duration::ZERO, alone: true };
        let told = [(0, false, false), (2, false, false), (3, false, false), (9, false, true)];
        assert_eq!(story(policy, &told), [false, false, true, false]);
    }

    #[test]
    fn changes_in_returns_the_time_to_the_next_transition() {
        let policy = LinkDownPolicy { patience: Duration::from_secs(30), alone: true };
        let mut carrier = Carrier::new(policy);
        let now = Instant::now();
        carrier.update_eligibility(true, false, now);
        assert_eq!(carrier.time_until_change(now), None);
        carrier.update_eligibility(false, false, now);
        let after = |seconds| carrier.time_until_change(now + Duration::from_secs(seconds));
        let seconds = [after(0), after(30), after(33)].map(|it| it.map(|it| it.as_secs()));
        assert_eq!(seconds, [Some(30), Some(3), None]);
    }
}

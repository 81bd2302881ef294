//! Carries out `kube-vip move` and `drain` by changing this host's priority, since VRRP has no message for them. No
//! I/O.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::config::vrrp::Group;

/// keepalived preempts after three intervals and its skew time.
const PREEMPTION_INTERVALS: u32 = 5;

/// An order is dropped after this many intervals, or seconds if that is longer.
const ORDER_TIMEOUT_INTERVALS: u32 = 15;

const LOWEST_PRIORITY: u8 = 1;

/// 255 would say that the VIP is this host's own address (RFC 9568 §5.2.4).
const HIGHEST_PRIORITY: u8 = 254;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MoveOrder {
    /// Become the master.
    Take,
    /// Let another host become the master.
    Yield,
}

/// What the router is, after a step.
#[derive(Clone, Copy)]
pub(super) enum Role {
    Master,
    /// With the master's priority, if there is one.
    Backup(Option<u8>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Steering {
    is_drained: bool,
    /// Keeps a move from being undone by preemption. Trackers still count, because it is added to their result.
    offset: i16,
    #[serde(skip)]
    pending: Option<Pending>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pending {
    order: MoveOrder,
    since: Duration,
    has_resigned: bool,
}

impl Steering {
    pub(super) fn begin(&mut self, order: MoveOrder, now: Duration) {
        self.pending = Some(Pending { order, since: now, has_resigned: false });
    }

    pub(super) fn is_drained(&self) -> bool {
        self.is_drained
    }

    /// Starts or ends the draining of this host. Either change cancels the effect of an earlier `kube-vip move`
    /// command. A newly drained host begins to yield the master role.
    pub(super) fn set_drained(&mut self, is_drained: bool, now: Duration) {
        if self.is_drained == is_drained {
            return;
        }

        *self = Self { is_drained, ..Self::default() };
        if is_drained {
            self.begin(MoveOrder::Yield, now);
        }
    }

    /// The priority to advertise. `base` is the configured priority with the trackers' weights.
    ///
    /// A drained or yielding host has the lowest priority. Otherwise `offset` is added, which keeps preemption from
    /// undoing an earlier `kube-vip move` command.
    pub(super) fn priority(&self, base: u8) -> u8 {
        if self.is_drained || self.order() == Some(MoveOrder::Yield) {
            return LOWEST_PRIORITY;
        }
        // Skip the clamp below, which would change a configured priority of 255.
        if self.offset == 0 {
            return base;
        }

        let priority = i16::from(base) + self.offset;
        priority.clamp(LOWEST_PRIORITY.into(), HIGHEST_PRIORITY.into()) as u8
    }

    pub(super) fn preempt_delay(&self, group: &Group) -> Option<Duration> {
        if self.order() == Some(MoveOrder::Take) {
            Some(Duration::ZERO)
        } else {
            group.preempt_delay
        }
    }

    /// Returns whether a master that `move` or `drain` has ordered to yield should resign now, and records that, so
    /// that it is true only once per order.
    ///
    /// If a peer preempts the master, the VIPs are never without an owner. So the master first waits for that, if it
    /// can expect it.
    pub(super) fn take_resignation(&mut self, group: &Group, now: Duration) -> bool {
        let Some(pending) = &mut self.pending else { return false };

        // The peers are assumed to have this host's settings. Wait for them only if they preempt without a delay.
        let mut resign_at = pending.since;
        let peers_preempt = group.preempt_delay == Some(Duration::ZERO);
        if peers_preempt {
            resign_at += PREEMPTION_INTERVALS * group.interval;
        }

        let is_yielding = pending.order == MoveOrder::Yield && !pending.has_resigned;
        if !is_yielding || now < resign_at {
            return false;
        }

        pending.has_resigned = true;
        true
    }

    /// Advances the pending order from `kube-vip move` or `drain` after each step of the router, which is now in
    /// `role`. It ends an order that has timed out, and adjusts the priority offset that keeps preemption from undoing
    /// a move. `base` is the priority without that offset.
    pub(super) fn advance_move(&mut self, role: Role, base: u8, group: &Group, now: Duration) {
        let timeout = ORDER_TIMEOUT_INTERVALS * group.interval.max(Duration::from_secs(1));
        self.pending.take_if(|pending| now > pending.since + timeout);

        match (self.pending, role) {
            (Some(pending), _) => self.advance_order(pending, role, base),
            // The offset only serves to keep the current role: a positive one on a master, a negative one on a backup.
            // Drop it if the role has changed since.
            (None, Role::Master) => self.offset = self.offset.max(0),
            (None, Role::Backup(_)) => self.offset = self.offset.min(0),
        }
    }

    /// Carries out a `pending` order to take or yield the master role, by choosing the offset that is added to the
    /// `base` priority. Ends the order once it is done.
    fn advance_order(&mut self, pending: Pending, role: Role, base: u8) {
        match role {
            Role::Backup(Some(master_priority)) => {
                let offset_to_master = i16::from(master_priority) - i16::from(base);
                match pending.order {
                    // To take over, rise just above the master's priority.
                    MoveOrder::Take => self.offset = (offset_to_master + 1).max(0),
                    // Another host has taken over, so stay just below its priority.
                    MoveOrder::Yield => {
                        self.offset = (offset_to_master - 1).min(0);
                        self.pending = None;
                    }
                }
            }
            // No master is known yet.
            Role::Backup(None) => {}
            Role::Master => {
                // This host has either taken over, or is master again because no host took over after it resigned.
                if pending.order == MoveOrder::Take || pending.has_resigned {
                    self.pending = None;
                }
            }
        }
    }

    fn order(&self) -> Option<MoveOrder> {
        self.pending.map(|pending| pending.order)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    const NOW: Duration = Duration::from_secs(100);

    fn group(settings: &str) -> Group {
        let text = format!("{{interface: eth0, vip: 10.0.0.1, vrrp: {{id: 1, {settings}}}}}");
        Config::parse(&text, "", "host").unwrap().election.vrrp_groups()[0].clone()
    }

    #[test]
    fn a_host_that_took_the_vip_outranks_the_old_master_until_it_loses_it() {
        let group = group("preempt: false");
        let mut steering = Steering::default();

        steering.begin(MoveOrder::Take, NOW);
        steering.advance_move(Role::Backup(Some(150)), 100, &group, NOW);
        assert_eq!(steering.preempt_delay(&group), Some(Duration::ZERO));

        steering.advance_move(Role::Master, 100, &group, NOW);
        assert_eq!(steering.priority(100), 151);
        assert_eq!(steering.priority(80), 131, "a tracker fails");
        assert_eq!(steering.preempt_delay(&group), None);

        steering.advance_move(Role::Backup(Some(150)), 80, &group, NOW);
        assert_eq!(steering.priority(100), 100);
    }

    #[test]
    fn a_host_that_yielded_stays_below_the_new_master_until_that_fails() {
        let group = group("preempt: true");
        let mut steering = Steering::default();

        steering.begin(MoveOrder::Yield, NOW);
        assert_eq!(steering.priority(150), 1);
        assert!(!steering.take_resignation(&group, NOW));

        steering.advance_move(Role::Backup(Some(100)), 150, &group, NOW);
        assert_eq!(steering.priority(150), 99);

        steering.advance_move(Role::Master, 150, &group, NOW);
        assert_eq!(steering.priority(150), 150);
    }

    #[test]
    fn a_master_without_a_peer_resigns_only_once() {
        let group = group("preempt: false");
        let mut steering = Steering::default();

        steering.set_drained(true, NOW);
        assert!(steering.take_resignation(&group, NOW));
        steering.advance_move(Role::Backup(None), 150, &group, NOW);
        steering.advance_move(Role::Master, 150, &group, NOW);

        assert!(!steering.take_resignation(&group, 2 * NOW));
        assert_eq!(steering.priority(150), 1);
    }
}

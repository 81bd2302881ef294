//! Path verification for one peer address, without I/O.
//!
//! A round is a few probes that resemble forwarded packets and replies, followed by a control probe from this host's
//! own address. The peer's eBPF program answers them all. A loss counts only if the control was answered, so an outage,
//! a stalled process or a peer that does not know path probes blocks nothing.

use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::{ROUND, rounds};
use tokio::time::Instant;

use super::hysteresis::{Hysteresis, MAX_LOSSES};
use super::random;
use super::saved::Blockage;
use crate::view::{PathReport, PathState, PathTarget, Paths, ProbeHop};

/// The mean time between rounds while no path is suspect.
const INTERVAL: Duration = rounds(2.0);
/// Bounds the [pace](crate::plan::Pace) of a path that is not known to work.
const MAX_RETRY_FACTOR: u32 = 20;
/// How long to wait for the reply to the control probe.
const TIMEOUT: Duration = ROUND;
/// The wait for other answers after the control's: probes may take different receive queues.
const REORDERING: Duration = Duration::from_millis(100);
/// A virtual switch passes a new kind of packet through user space, which takes long under load. Answers to this
/// many overdue probes still count.
const MAX_OVERDUE: usize = 32;
/// Losses that block a path which has never worked.
const FIRST_LOSSES: u32 = 5;
/// A tunnel gets longer, because the peer's agent has to admit it first.
const TUNNEL_LOSSES: u32 = 2 * MAX_LOSSES;
/// So does a further link, because the peer's agent has to attach its programs there first.
const NEW_LINK_LOSSES: u32 = 4 * MAX_LOSSES;
/// A restarted peer sends no report until it has results again, a downgraded one never.
const REPORT_LIFETIME: Duration = rounds(10.0);

/// The kind of traffic that a path probe imitates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Control,
    Direct,
    OtherLink,
    Tunnel,
    Reply(IpAddr),
    ServiceReply(IpAddr),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PathProbe {
    pub(super) shape: Shape,
    pub(super) hop: ProbeHop,
    pub(super) nonce: u64,
    answered: bool,
}

/// Whether each path has passed a round; `None` if it was not probed.
#[derive(Default)]
struct RoundResults {
    control: bool,
    direct: Option<bool>,
    other_links: Option<bool>,
    tunnel: Option<bool>,
    replies: Option<bool>,
}

impl RoundResults {
    /// A path needs an answer to all its probes, except that one Service's address stands for all.
    fn of(round: &[PathProbe]) -> Self {
        let mut results = Self::default();
        let mut any_service_answered = None;
        for &PathProbe { shape, answered, .. } in round {
            match shape {
                Shape::Control => results.control = answered,
                Shape::Direct => require_answer(&mut results.direct, answered),
                Shape::OtherLink => require_answer(&mut results.other_links, answered),
                Shape::Tunnel => require_answer(&mut results.tunnel, answered),
                Shape::Reply(_) => require_answer(&mut results.replies, answered),
                Shape::ServiceReply(_) => {
                    any_service_answered = Some(answered || any_service_answered == Some(true));
                }
            }
        }

        if let Some(answered) = any_service_answered {
            require_answer(&mut results.replies, answered);
        }
        results
    }
}

/// Adds a probe to its path's result, which passes only if all its probes were answered.
fn require_answer(has_passed: &mut Option<bool>, answered: bool) {
    *has_passed = Some(answered && has_passed.unwrap_or(true));
}

pub(super) struct Verifier {
    target: Option<PathTarget>,
    pub(super) due: Instant,
    /// Multiplies [`INTERVAL`].
    factor: u32,
    round: Vec<PathProbe>,
    /// The latest probes that had no answer at the end of their round.
    overdue: Vec<PathProbe>,
    /// The last control was answered. Until then, nothing is sent from a foreign address.
    responsive: bool,
    direct: Hysteresis,
    other_links: Hysteresis,
    tunnel: Hysteresis,
    replies: Hysteresis,
    peer_report: Option<PathReport>,
    unreported_since: Option<Instant>,
    /// Until then, the previous agent's results count even without a target. Only the first plan sets one.
    inherited_until: Option<Instant>,
}

impl Verifier {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            target: None,
            due: now,
            factor: 1,
            round: Vec::new(),
            overdue: Vec::new(),
            responsive: false,
            direct: Hysteresis::default(),
            other_links: Hysteresis::default(),
            tunnel: Hysteresis::default(),
            replies: Hysteresis::default(),
            peer_report: None,
            unreported_since: None,
            inherited_until: None,
        }
    }

    pub(super) fn inherit(&mut self, now: Instant, blockages: &[Blockage]) {
        for (blockage, path) in [
            (Blockage::Direct, &mut self.direct),
            (Blockage::OtherLinks, &mut self.other_links),
            (Blockage::Tunnel, &mut self.tunnel),
            (Blockage::Replies, &mut self.replies),
        ] {
            if blockages.contains(&blockage) {
                *path = Hysteresis::blocked();
            }
        }

        self.peer_report = Some(PathReport {
            needs_tunnel: blockages.contains(&Blockage::PeerDirect),
            replies_blocked: blockages.contains(&Blockage::PeerReplies),
        });
        self.inherited_until = Some(now + REPORT_LIFETIME);
    }

    pub(super) fn expire_inherited(&mut self, now: Instant) {
        self.inherited_until.take_if(|until| *until <= now);
    }

    /// A new target is verified at `start`. Returns whether it is new.
    pub(super) fn set_target(&mut self, start: Instant, target: Option<&PathTarget>) -> bool {
        if self.target.as_ref() == target {
            return false;
        }

        // An added link has not been verified, so the other links start again as unknown.
        if let Some(old) = &self.target
            && let Some(new) = target
            && new.other_links.len() > old.other_links.len()
            && self.other_links.state() == PathState::Open
        {
            self.other_links = Hysteresis::default();
        }

        self.target = target.cloned();
        self.verify_at(start);
        true
    }

    pub(super) fn set_factor(&mut self, factor: u32) {
        self.factor = factor;
    }

    pub(super) fn verify_at(&mut self, start: Instant) {
        if self.round.is_empty() {
            self.due = start;
        }
    }

    /// The probes' local address; `None` if there is no target.
    pub(super) fn source(&self) -> Option<IpAddr> {
        self.target.as_ref().map(|target| target.source)
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.target.as_ref().map(|_| self.due)
    }

    /// Evaluates a round that has ended, and returns the probes to send now.
    pub(super) fn poll(&mut self, now: Instant) -> &[PathProbe] {
        if self.due().is_none_or(|due| now < due) {
            return &[];
        }

        let round = std::mem::take(&mut self.round);
        self.overdue.extend(round.iter().filter(|probe| !probe.answered));
        let excess = self.overdue.len().saturating_sub(MAX_OVERDUE);
        self.overdue.drain(..excess);

        if !round.is_empty() {
            let is_urgent = self.evaluate(now, &round);
            if !is_urgent {
                self.due = now + self.interval();
                return &[];
            }
        }

        for (shape, hop) in self.shapes() {
            self.round.push(PathProbe { shape, hop, nonce: random(), answered: false });
        }
        self.due = now + TIMEOUT;
        &self.round
    }

    /// The time until the next routine round, with jitter.
    fn interval(&self) -> Duration {
        let paths = [&self.direct, &self.other_links, &self.tunnel, &self.replies];
        let is_blocked = paths.iter().any(|path| path.state() == PathState::Blocked);
        let factor = if self.responsive && !is_blocked {
            self.factor
        } else {
            self.factor.min(MAX_RETRY_FACTOR)
        };

        let per_mille = 900 + (random() % 200) as u32;
        INTERVAL * factor * per_mille / 1000
    }

    /// The probes of the next round, each with its next hop.
    fn shapes(&self) -> Vec<(Shape, ProbeHop)> {
        let Some(target) = &self.target else { return Vec::new() };
        let mut shapes = Vec::new();
        if self.responsive {
            if target.on_link {
                shapes.push((Shape::Direct, target.hop));
            }
            if !target.on_link || self.direct.state() == PathState::Blocked {
                shapes.push((Shape::Tunnel, target.hop));
            }
            shapes.extend(target.other_links.iter().map(|hop| (Shape::OtherLink, *hop)));
            shapes.extend(target.vips.iter().map(|(vip, hop)| (Shape::Reply(*vip), *hop)));

            // Any Service's address proves the path, so the others are needed only after a loss.
            let is_proven = self.replies.state() == PathState::Open && !self.replies.is_suspect();
            let services = target.service_vips.iter().take(if is_proven { 1 } else { usize::MAX });
            shapes.extend(services.map(|(vip, hop)| (Shape::ServiceReply(*vip), *hop)));
        }

        // Last, so that a full queue drops it rather than the others.
        shapes.push((Shape::Control, target.hop));
        shapes
    }

    /// Updates each path's state from a round that has ended. Returns whether the next round is
    /// urgent.
    fn evaluate(&mut self, now: Instant, round: &[PathProbe]) -> bool {
        let results = RoundResults::of(round);
        let was_responsive = self.responsive;
        self.responsive = results.control;
        // That round had only the control. If it was answered, the paths can be probed at once.
        if !was_responsive {
            return results.control;
        }

        let was_blocked = self.direct.state() == PathState::Blocked;
        let mut is_urgent = !results.control;
        for (path, has_passed, initial_loss_limit, loss_limit) in [
            (&mut self.direct, results.direct, FIRST_LOSSES, MAX_LOSSES),
            (&mut self.other_links, results.other_links, NEW_LINK_LOSSES, MAX_LOSSES),
            (&mut self.tunnel, results.tunnel, TUNNEL_LOSSES, TUNNEL_LOSSES),
            (&mut self.replies, results.replies, FIRST_LOSSES, MAX_LOSSES),
        ] {
            match has_passed {
                None => *path = Hysteresis::default(),
                Some(_) if !results.control => path.inconclusive(),
                Some(true) => path.passed(now),
                Some(false) if path.state() == PathState::Unknown => {
                    path.lost(now, initial_loss_limit);
                }
                Some(false) => path.lost(now, loss_limit),
            }
            is_urgent |= path.is_suspect();
        }

        // The tunnel is not probed while the direct path works, so its state would go stale.
        if self.direct.state() == PathState::Open {
            self.tunnel = Hysteresis::default();
        }
        let is_newly_blocked = !was_blocked && self.direct.state() == PathState::Blocked;
        is_urgent || is_newly_blocked
    }

    /// Records an answer; false if it belongs to no recent probe.
    pub(super) fn answered(&mut self, now: Instant, nonce: u64) -> bool {
        let probe = self.round.iter_mut().find(|probe| probe.nonce == nonce && !probe.answered);
        let Some(probe) = probe else { return self.answered_late(nonce) };

        probe.answered = true;
        if probe.shape == Shape::Control {
            self.due = now + REORDERING;
        }
        if self.round.iter().all(|probe| probe.answered) {
            self.due = now;
        }
        true
    }

    fn answered_late(&mut self, nonce: u64) -> bool {
        let Some(index) = self.overdue.iter().position(|probe| probe.nonce == nonce) else {
            return false;
        };

        match self.overdue.remove(index).shape {
            Shape::Control => {}
            Shape::Direct => self.direct.was_only_slow(),
            Shape::OtherLink => self.other_links.was_only_slow(),
            Shape::Tunnel => self.tunnel.was_only_slow(),
            Shape::Reply(_) | Shape::ServiceReply(_) => self.replies.was_only_slow(),
        }
        true
    }

    /// The report for the peer, once there are results.
    pub(super) fn report(&self, now: Instant) -> Option<PathReport> {
        let target = self.target.as_ref()?;
        let has_vips = !target.vips.is_empty() || !target.service_vips.is_empty();
        let awaits_direct = target.on_link && self.direct.state() == PathState::Unknown;
        let awaits_replies = has_vips && self.replies.state() == PathState::Unknown;
        if awaits_direct || awaits_replies {
            return None;
        }

        Some(PathReport {
            needs_tunnel: !target.on_link || self.direct.was_blocked(now),
            replies_blocked: self.replies.state() == PathState::Blocked,
        })
    }

    /// Records the report in an authenticated notice of the peer.
    pub(super) fn reported(&mut self, now: Instant, report: Option<PathReport>) {
        if report.is_none() {
            let since = *self.unreported_since.get_or_insert(now);
            if now - since < REPORT_LIFETIME {
                return;
            }
        }

        self.peer_report = report;
        self.unreported_since = None;
    }

    pub(super) fn paths(&self) -> Paths {
        let report = self.peer_report;
        if self.target.is_none() && self.inherited_until.is_none() {
            return Paths { report, ..Paths::default() };
        }

        let direct = self.direct.state();
        // A peer that was downgraded refuses tunnels from its own link.
        let is_refused = direct == PathState::Blocked && !self.responsive && report.is_none();
        let tunnel = if is_refused { PathState::Blocked } else { self.tunnel.state() };
        Paths {
            direct,
            other_links: self.other_links.state(),
            tunnel,
            from_vip: self.replies.state(),
            report,
        }
    }
}

#[cfg(test)]
mod tests;

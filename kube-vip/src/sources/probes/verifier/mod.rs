//! A round is a few probes that resemble forwarded packets and replies, followed by a baseline probe: an ordinary
//! packet from this host's own address. The peer's eBPF program answers them all. A loss counts only if the baseline
//! probe was answered, so an outage, a stalled process or a peer that does not know path probes blocks nothing.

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
const MAX_RETRY_SLOWDOWN: u32 = 20;
/// How long to wait for the reply to the baseline probe.
const TIMEOUT: Duration = ROUND;
/// The wait for other answers after that to the baseline probe: probes may take different receive queues.
const REORDERING_WAIT: Duration = Duration::from_millis(100);
/// A virtual switch passes a new kind of packet through user space, which takes long under load. Answers to this
/// many overdue probes still count.
const MAX_OVERDUE: usize = 32;
/// Losses that block a path which has never worked.
const FIRST_LOSSES: u32 = 5;
/// A tunnel gets longer, because the peer's agent has to admit it first.
const TUNNEL_LOSSES: u32 = 2 * MAX_LOSSES;
/// So does a further link, because the peer's agent has to attach its programs there first.
const NEW_LINK_LOSSES: u32 = 4 * MAX_LOSSES;
/// A restarted peer sends no report until it has results again.
const REPORT_LIFETIME: Duration = rounds(10.0);

/// How many consecutive losses block a path.
#[derive(Clone, Copy)]
struct LossLimits {
    /// For a path that has no result yet.
    initial: u32,
    later: u32,
}

impl LossLimits {
    const USUAL: Self = Self { initial: FIRST_LOSSES, later: MAX_LOSSES };
    const OTHER_LINKS: Self = Self { initial: NEW_LINK_LOSSES, later: MAX_LOSSES };
    const TUNNEL: Self = Self { initial: TUNNEL_LOSSES, later: TUNNEL_LOSSES };

    /// The number of consecutive lost probes that block a path in this `state`.
    fn for_state(self, state: PathState) -> u32 {
        if state == PathState::Unknown { self.initial } else { self.later }
    }
}

/// The kind of traffic that a path probe imitates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    /// An ordinary packet from this host's own address, which shows that the peer answers at all.
    Baseline,
    /// A client's packet that is forwarded on the default link.
    Direct,
    /// The same on a further link.
    OtherLink,
    /// A client's packet inside an IP-in-IP tunnel.
    Tunnel,
    /// A backend's reply, which has a VIP as its source address.
    FromVip(IpAddr),
    /// The same with the VIP of a Service.
    FromServiceVip(IpAddr),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PathProbe {
    pub(super) traffic: Traffic,
    pub(super) hop: ProbeHop,
    pub(super) nonce: u64,
    answered: bool,
}

/// Whether each path has passed a round; `None` if it was not probed.
#[derive(Default)]
struct RoundResults {
    /// The baseline probe was answered.
    has_peer_answered: bool,
    direct: Option<bool>,
    other_links: Option<bool>,
    tunnel: Option<bool>,
    from_vip: Option<bool>,
}

impl RoundResults {
    /// Summarises the probes of a round by path. A path passes if all its probes were answered. The probes that have a
    /// Service's VIP as their source address are an exception: one answer among them is enough, so that one unusable
    /// address does not block the others.
    fn from_probes(round: &[PathProbe]) -> Self {
        let mut results = Self::default();
        let mut has_probed_service = false;
        let mut any_service_answered = false;
        for &PathProbe { traffic, answered, .. } in round {
            match traffic {
                // Each round has exactly one baseline probe: an ordinary packet, which shows that the peer answers.
                Traffic::Baseline => results.has_peer_answered = answered,
                Traffic::Direct => merge_answer(&mut results.direct, answered),
                Traffic::OtherLink => merge_answer(&mut results.other_links, answered),
                Traffic::Tunnel => merge_answer(&mut results.tunnel, answered),
                Traffic::FromVip(_) => merge_answer(&mut results.from_vip, answered),
                Traffic::FromServiceVip(_) => {
                    has_probed_service = true;
                    any_service_answered |= answered;
                }
            }
        }

        if has_probed_service {
            merge_answer(&mut results.from_vip, any_service_answered);
        }
        results
    }
}

/// Adds a probe to its path's result, which passes only if all its probes were answered.
fn merge_answer(has_passed: &mut Option<bool>, answered: bool) {
    *has_passed = Some(answered && has_passed.unwrap_or(true));
}

pub(super) struct Verifier {
    target: Option<PathTarget>,
    pub(super) due: Instant,
    /// Multiplies [`INTERVAL`].
    slowdown: u32,
    round: Vec<PathProbe>,
    /// The latest probes that had no answer at the end of their round.
    overdue: Vec<PathProbe>,
    /// The last baseline probe was answered. Until then, nothing is sent from a foreign address.
    is_peer_answering: bool,
    direct: Hysteresis,
    other_links: Hysteresis,
    tunnel: Hysteresis,
    from_vip: Hysteresis,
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
            slowdown: 1,
            round: Vec::new(),
            overdue: Vec::new(),
            is_peer_answering: false,
            direct: Hysteresis::default(),
            other_links: Hysteresis::default(),
            tunnel: Hysteresis::default(),
            from_vip: Hysteresis::default(),
            peer_report: None,
            unreported_since: None,
            inherited_until: None,
        }
    }

    /// Starts from the `blockages` that the previous agent on this host has saved: the paths to the peer that it found
    /// blocked, and those that the peer had reported as blocked.
    pub(super) fn inherit(&mut self, now: Instant, blockages: &[Blockage]) {
        for (blockage, path) in [
            (Blockage::Direct, &mut self.direct),
            (Blockage::OtherLinks, &mut self.other_links),
            (Blockage::Tunnel, &mut self.tunnel),
            (Blockage::Replies, &mut self.from_vip),
        ] {
            if blockages.contains(&blockage) {
                *path = Hysteresis::blocked();
            }
        }

        self.peer_report = Some(PathReport {
            needs_tunnel: blockages.contains(&Blockage::PeerDirect),
            replies_blocked: blockages.contains(&Blockage::PeerReplies),
        });
        // For a limited time, these results count even though the paths to probe are not known yet.
        self.inherited_until = Some(now + REPORT_LIFETIME);
    }

    /// Stops trusting the results that this host's previous agent has saved, once their time is over.
    pub(super) fn expire_inherited(&mut self, now: Instant) {
        let _expired = self.inherited_until.take_if(|until| *until <= now);
    }

    /// Sets which paths to the peer are probed. If that differs from before, schedules a round of probes for `start`
    /// and returns true.
    pub(super) fn set_target(&mut self, start: Instant, target: Option<&PathTarget>) -> bool {
        if self.target.as_ref() == target {
            return false;
        }

        // `other_links` is one shared state for all links besides the default one. If it says that they work, it
        // becomes unknown again, because the added link has not been verified. A blocked state stays.
        if let Some(old) = &self.target
            && let Some(new) = target
            && new.other_links.len() > old.other_links.len()
            && self.other_links.state() == PathState::Open
        {
            self.other_links = Hysteresis::default();
        }

        self.target = target.cloned();
        self.schedule_round(start);
        true
    }

    /// Sets the factor by which the interval between routine rounds of probes is multiplied.
    pub(super) fn set_slowdown(&mut self, slowdown: u32) {
        self.slowdown = slowdown;
    }

    /// Schedules the next round of path probes for `start`, unless one is in progress.
    pub(super) fn schedule_round(&mut self, start: Instant) {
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

    /// Advances the probing of the network paths to the peer, and returns the probes to send now.
    ///
    /// If a round of probes has ended, it is evaluated first. The next round starts at once if a result is in doubt,
    /// and otherwise after the usual interval.
    pub(super) fn poll(&mut self, now: Instant) -> &[PathProbe] {
        if self.due().is_none_or(|due| now < due) {
            return &[];
        }

        let ended_round = std::mem::take(&mut self.round);
        self.remember_overdue(&ended_round);
        if !ended_round.is_empty() {
            let is_in_doubt = self.evaluate(now, &ended_round);
            if !is_in_doubt {
                self.due = now + self.interval();
                return &[];
            }
        }

        for (traffic, hop) in self.planned_probes() {
            self.round.push(PathProbe { traffic, hop, nonce: random(), answered: false });
        }
        self.due = now + TIMEOUT;
        &self.round
    }

    /// Remembers the unanswered probes of a round that has ended, because a late answer still counts. Only the latest
    /// [`MAX_OVERDUE`] are kept.
    fn remember_overdue(&mut self, round: &[PathProbe]) {
        self.overdue.extend(round.iter().filter(|probe| !probe.answered));
        let excess = self.overdue.len().saturating_sub(MAX_OVERDUE);
        self.overdue.drain(..excess);
    }

    /// Returns the time until the next routine round of path probes, with 10% jitter. In a large cluster it is
    /// multiplied by the slowdown factor, which is capped while the peer is silent or a path is blocked.
    fn interval(&self) -> Duration {
        let paths = [&self.direct, &self.other_links, &self.tunnel, &self.from_vip];
        let is_blocked = paths.iter().any(|path| path.state() == PathState::Blocked);
        let slowdown = if self.is_peer_answering && !is_blocked {
            self.slowdown
        } else {
            self.slowdown.min(MAX_RETRY_SLOWDOWN)
        };

        let per_mille = 900 + (random() % 200) as u32;
        INTERVAL * slowdown * per_mille / 1000
    }

    /// Chooses the probes of the next round: the kind of traffic that each imitates, and its next hop. Until the peer
    /// has answered the baseline probe, an ordinary packet from this host's own address, only that one is sent.
    fn planned_probes(&self) -> Vec<(Traffic, ProbeHop)> {
        let Some(target) = &self.target else { return Vec::new() };
        let mut probes = Vec::new();
        if self.is_peer_answering {
            if target.on_link {
                probes.push((Traffic::Direct, target.hop));
            }
            // Packets are tunnelled to a peer behind a router, or if forwarding them directly is blocked.
            if !target.on_link || self.direct.state() == PathState::Blocked {
                probes.push((Traffic::Tunnel, target.hop));
            }
            probes.extend(target.other_links.iter().map(|hop| (Traffic::OtherLink, *hop)));
            // `vips` are those of the configured load balancers, and `service_vips` those of Services.
            probes.extend(target.vips.iter().map(|(vip, hop)| (Traffic::FromVip(*vip), *hop)));

            // An answer for any one Service's VIP shows that this host can send from such addresses. So only the first
            // is probed while that works, and all of them otherwise.
            let can_send_from_vips =
                self.from_vip.state() == PathState::Open && !self.from_vip.is_suspect();
            let limit = if can_send_from_vips { 1 } else { usize::MAX };
            for (vip, hop) in target.service_vips.iter().take(limit) {
                probes.push((Traffic::FromServiceVip(*vip), *hop));
            }
        }

        // The baseline probe goes last, so that a full queue drops it rather than the others. Its loss only voids the
        // round, whereas theirs would count against a path.
        probes.push((Traffic::Baseline, target.hop));
        probes
    }

    /// Updates each network path's state from a round of probes that has ended. Returns whether the next round should
    /// start at once.
    ///
    /// Each round has a baseline probe: an ordinary packet, which shows whether the peer answers at all.
    fn evaluate(&mut self, now: Instant, round: &[PathProbe]) -> bool {
        let results = RoundResults::from_probes(round);
        let was_peer_silent = !self.is_peer_answering;
        self.is_peer_answering = results.has_peer_answered;
        // If the peer was silent, this round had only the baseline probe. Once that is answered, the paths are probed
        // at once.
        if was_peer_silent {
            return results.has_peer_answered;
        }

        let was_direct_blocked = self.direct.state() == PathState::Blocked;
        let is_any_path_suspect = self.update_paths(now, &results);
        // The tunnel is not probed while the direct path works, so its state would go stale.
        if self.direct.state() == PathState::Open {
            self.tunnel = Hysteresis::default();
        }

        // Once the direct path is blocked, the tunnel that replaces it must be probed.
        let is_direct_newly_blocked =
            !was_direct_blocked && self.direct.state() == PathState::Blocked;
        !results.has_peer_answered || is_any_path_suspect || is_direct_newly_blocked
    }

    /// Records a success or a loss for each network path, from the `results` of a round of probes. Returns whether some
    /// path is suspect: it has lost its last probe, but is not blocked yet.
    fn update_paths(&mut self, now: Instant, results: &RoundResults) -> bool {
        let mut is_any_path_suspect = false;
        for (path, has_passed, limits) in [
            (&mut self.direct, results.direct, LossLimits::USUAL),
            (&mut self.other_links, results.other_links, LossLimits::OTHER_LINKS),
            (&mut self.tunnel, results.tunnel, LossLimits::TUNNEL),
            (&mut self.from_vip, results.from_vip, LossLimits::USUAL),
        ] {
            match has_passed {
                // The path was not probed, so its state becomes unknown.
                None => *path = Hysteresis::default(),
                // If even the baseline probe, an ordinary packet, was lost, the round says nothing about this path.
                Some(_) if !results.has_peer_answered => path.record_inconclusive(),
                Some(true) => path.record_success(now),
                Some(false) => path.record_loss(now, limits.for_state(path.state())),
            }
            is_any_path_suspect |= path.is_suspect();
        }
        is_any_path_suspect
    }

    /// Records the peer's answer to the path probe with this `nonce`. Returns false if it belongs to no recent probe.
    pub(super) fn record_answer(&mut self, now: Instant, nonce: u64) -> bool {
        let probe = self.round.iter_mut().find(|probe| probe.nonce == nonce && !probe.answered);
        let Some(probe) = probe else { return self.record_late_answer(nonce) };

        probe.answered = true;
        // The round is evaluated at `due`. The baseline probe was sent last, so after its answer only reordered answers
        // can still arrive. Once all have arrived, there is no need to wait at all.
        if probe.traffic == Traffic::Baseline {
            self.due = now + REORDERING_WAIT;
        }
        if self.round.iter().all(|probe| probe.answered) {
            self.due = now;
        }
        true
    }

    /// Records the answer to a probe of an earlier round, which was counted as lost. Returns false if no such probe has
    /// this nonce.
    fn record_late_answer(&mut self, nonce: u64) -> bool {
        let Some(index) = self.overdue.iter().position(|probe| probe.nonce == nonce) else {
            return false;
        };

        match self.overdue.remove(index).traffic {
            Traffic::Baseline => {}
            Traffic::Direct => self.direct.record_late_answer(),
            Traffic::OtherLink => self.other_links.record_late_answer(),
            Traffic::Tunnel => self.tunnel.record_late_answer(),
            Traffic::FromVip(_) | Traffic::FromServiceVip(_) => self.from_vip.record_late_answer(),
        }
        true
    }

    /// Returns what to tell the peer about this host's paths to it: whether forwarded packets need a tunnel, and
    /// whether replies from a VIP are blocked. Returns `None` until the probes have results for both.
    pub(super) fn report(&self, now: Instant) -> Option<PathReport> {
        let target = self.target.as_ref()?;
        let has_vips = !target.vips.is_empty() || !target.service_vips.is_empty();
        let awaits_direct = target.on_link && self.direct.state() == PathState::Unknown;
        let awaits_replies = has_vips && self.from_vip.state() == PathState::Unknown;
        if awaits_direct || awaits_replies {
            return None;
        }

        Some(PathReport {
            needs_tunnel: !target.on_link || self.direct.was_recently_blocked(now),
            replies_blocked: self.from_vip.state() == PathState::Blocked,
        })
    }

    /// Stores the results of the peer's own path probes, which it has sent in an authenticated message.
    ///
    /// A peer that has restarted has no results for a while, so `None` replaces the stored report only once it has
    /// persisted for [`REPORT_LIFETIME`].
    pub(super) fn record_peer_report(&mut self, now: Instant, report: Option<PathReport>) {
        if report.is_none() {
            let since = *self.unreported_since.get_or_insert(now);
            if now - since < REPORT_LIFETIME {
                return;
            }
        }

        self.peer_report = report;
        self.unreported_since = None;
    }

    /// The current state of each path to the peer, together with what the peer has reported about its own probes.
    pub(super) fn paths(&self) -> Paths {
        let report = self.peer_report;
        // Without a `target`, no paths are probed. Their states then count only if the previous agent has saved them.
        let has_previous_agents_results = self.inherited_until.is_some();
        if self.target.is_none() && !has_previous_agents_results {
            return Paths { report, ..Paths::default() };
        }

        Paths {
            direct: self.direct.state(),
            other_links: self.other_links.state(),
            tunnel: self.tunnel.state(),
            // The path of the backends' replies, which have a VIP as their source address.
            from_vip: self.from_vip.state(),
            report,
        }
    }
}

#[cfg(test)]
mod tests;

//! The claims to one Lease: this host's, and the strongest of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_base::cadence::DETECTION_TIME;

use super::contest::Contest;
use super::{Members, Rule};
use crate::lease::claim::{
    CLAIM_LIFETIME, Claim, ClaimKind, HEARTBEAT, LeaseId, is_newer, newest, wins,
};

/// A changed claim is sent this often, in case of packet loss.
pub(super) const REPEATS: u8 = 3;

/// Probes take longer than this to fail, so a holder that was heard since has outlived them.
const SUSPICION_DELAY: Duration = DETECTION_TIME;

/// Which node answered on the link for an address. Other hosts do not count, or any of them could evict an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Responder {
    /// An agent whose messages arrive.
    Agent,
    /// A host that may run Go kube-vip, or an agent that is not heard.
    Node,
    /// The link could not be asked, so any node may answer.
    Unknown,
}

/// A request to ask the link for the addresses of a Lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckRequest {
    pub lease: LeaseId,
    /// The last holder, in a check before a takeover.
    pub holder: Option<String>,
    /// This host owns the Lease, and the check is repeated, so one probe is enough.
    pub is_periodic: bool,
}

/// The result of asking the link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Check {
    pub(crate) started: Duration,
    pub(crate) responder: Option<Responder>,
}

/// How and when a tenure has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndedTenure {
    /// The owner's final claim: `Released` or `Displaced`.
    pub(crate) claim: Claim,
    pub(crate) at: Duration,
}

/// What this process has restored from an earlier one on the same host.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Restored {
    /// When it was restored.
    pub(crate) at: Duration,
    /// The earlier process owned the Lease.
    pub(crate) was_owner: bool,
}

/// Another agent's claim.
#[derive(Clone, Debug)]
pub(crate) struct Rival {
    pub(crate) node: String,
    pub(crate) claim: Claim,
    /// When the claim was first and last heard.
    pub(crate) first_heard: Duration,
    pub(crate) last_heard: Duration,
    /// Since then, another agent's probes of its host have failed.
    is_reported_down: bool,
    /// Its last [`ClaimKind::Delay`], and when that was heard.
    requested_failover_delay: Duration,
    delay_requested_at: Duration,
}

impl Rival {
    /// Records a claim of the agent `node` that is heard for the first time `now`.
    fn new(node: &str, claim: Claim, now: Duration) -> Self {
        Self {
            node: node.to_owned(),
            claim,
            first_heard: now,
            last_heard: now,
            is_reported_down: false,
            requested_failover_delay: Duration::ZERO,
            delay_requested_at: now,
        }
    }

    /// The silence that it has asked its successors to tolerate. That ends when it claims without asking.
    pub(crate) fn failover_delay(&self) -> Duration {
        if self.last_heard < self.delay_requested_at + HEARTBEAT * 3 / 2 {
            self.requested_failover_delay
        } else {
            Duration::ZERO
        }
    }

    /// Whether it answers or is about to, as far as this host can hear.
    pub(crate) fn is_live(&self, now: Duration, members: &Members) -> bool {
        self.claim.kind.is_active()
            && now < self.last_heard + CLAIM_LIFETIME
            && !self.is_down(members)
    }

    pub(crate) fn is_down(&self, members: &Members) -> bool {
        self.is_reported_down || members.is_down(&self.node)
    }

    /// Whether its kernel has outlived its claims. Without an agent, it would not yield after a silence.
    ///
    /// A dead host's last claim can be a heartbeat old, and it still counts as up until its next probes have failed.
    pub(crate) fn has_lost_agent(&self, members: &Members) -> bool {
        members.last_up(&self.node).is_some_and(|at| at > self.last_heard + 2 * HEARTBEAT)
    }

    /// When its fence has certainly closed, unless it is heard again. It may have extended it since its last message.
    pub(crate) fn expiry(&self, duration: Duration) -> Duration {
        self.last_heard + HEARTBEAT + duration
    }
}

/// What this host knows and announces about one Lease.
#[derive(Debug, Default)]
pub(crate) struct LeaseState {
    pub(crate) links: BTreeSet<u32>,
    pub(crate) lease_duration: Duration,
    pub(crate) rival: Option<Rival>,
    /// The newest epoch under which any host is known to have answered.
    pub(crate) highest_epoch: Option<u32>,
    own_claim: Option<Claim>,
    /// When the first message with this host's current `Kept` claim was sent.
    pub(crate) kept_announced_at: Option<Duration>,
    /// The silence that this host asks its successors to tolerate.
    pub(super) failover_delay: Duration,
    pub(crate) contest: Contest,
    /// How and when this host's last tenure ended.
    pub(crate) ended_tenure: Option<EndedTenure>,
    may_announce_end: bool,
    /// When this process continued from an earlier one, and whether that owned the Lease.
    pub(crate) restored: Option<Restored>,
    /// The record names a holder that is no member.
    pub(crate) has_foreign_holder: bool,
    /// Without an election, the state is dropped at this time.
    pub(super) expires: Option<Duration>,
    /// Another agent has answered beside this host, so some clients know the wrong MAC address.
    pub(super) was_contested: bool,
    /// The end of the last term that the record backs.
    pub(crate) confirmed_until: Duration,
    pub(crate) last_veto_at: Option<Duration>,
    /// When another agent last announced its intent.
    pub(crate) last_intent_at: Option<Duration>,
    pub(crate) last_link_probe: Option<Check>,
    pub(crate) wants_link_probe: bool,
    /// This host is one of the next to take over, so it probes the holder.
    pub(crate) probes_holder: bool,
    /// This host replies to intents. Only the first successors do, since every agent must verify every reply.
    pub(crate) replies_to_intents: bool,
    pub(crate) has_lost_link: bool,
    /// Followers that wait for the Lease announce themselves as reserves.
    pub(crate) announces_reserve: bool,
    /// When each agent last announced itself as a reserve.
    reserves: BTreeMap<String, Duration>,
    pub(crate) has_api: bool,
    /// This host holds the Lease or may take it.
    pub(crate) is_eligible: bool,
    /// Since when requests have failed.
    pub(crate) api_failing_since: Option<Duration>,
    /// How often the own claim is still to be sent.
    transmissions_left: u8,
    must_send_veto: bool,
}

impl LeaseState {
    /// The state of a Lease without an election on this host.
    pub(super) fn without_election() -> Self {
        Self { expires: Some(Duration::ZERO), ..Self::default() }
    }

    pub(crate) fn is_claiming(&self, kind: ClaimKind) -> bool {
        self.own_claim.is_some_and(|own| own.kind == kind)
    }

    pub(super) fn is_owner(&self) -> bool {
        self.is_claiming(ClaimKind::Held) || self.is_claiming(ClaimKind::Kept)
    }

    /// Whether agents without the API server can leave a takeover to this one.
    pub(super) fn offers_api(&self) -> bool {
        self.has_api && self.is_eligible
    }

    /// Sets the claim that this host sends to the other agents about this Lease; `None` stops
    /// claiming. A changed claim is sent several times, in case of packet loss.
    pub(crate) fn announce(&mut self, claim: Option<Claim>) {
        let has_changed = self.own_claim != claim;
        self.own_claim = claim;
        // This time applies only to a `Kept` claim, with which a host answers without renewing the Lease.
        if !self.is_claiming(ClaimKind::Kept) {
            self.kept_announced_at = None;
        }
        if has_changed && claim.is_some() {
            self.transmissions_left = REPEATS;
            // A takeover listens for competing claims after sending its own. A new claim needs a new listening period.
            self.contest.restart();
        }

        if self.is_owner() {
            // This host has won, so competing takeovers no longer matter.
            self.contest.clear_contenders();
        }

        if let Some(claim) = claim
            && claim.kind.is_active()
        {
            self.highest_epoch = newest([self.highest_epoch, Some(claim.epoch)]);
            // This host owns or takes the Lease again. So forget how its last ownership ended, and the state that was
            // restored from an earlier process.
            self.ended_tenure = None;
            self.restored = None;
        }
    }

    /// Stops claiming the Lease. The final `claim` is sent only after [`Self::announce_end`], once
    /// the kernel has stopped answering.
    pub(crate) fn end(&mut self, now: Duration, claim: Claim) {
        self.own_claim = None;
        self.kept_announced_at = None;
        self.ended_tenure = Some(EndedTenure { claim, at: now });
        self.may_announce_end = false;
    }

    /// Starts to announce the end of the tenure. To be called once the kernel has stopped answering.
    pub(crate) fn announce_end(&mut self) {
        self.may_announce_end = true;
        self.transmissions_left = REPEATS;
    }

    pub(crate) fn was_owner(&self) -> bool {
        self.restored.is_some_and(|restored| restored.was_owner)
    }

    /// Resets the state when this host's election for the Lease stops. What is needed to announce the release and to
    /// track the next holder is kept until `expires`.
    pub(super) fn leave(&mut self, expires: Duration) {
        *self = Self {
            // The VIPs' interfaces and the strongest claim of another agent, for judging the next holder's claims.
            links: std::mem::take(&mut self.links),
            rival: self.rival.take(),
            // This host's release, which may still have to be sent.
            ended_tenure: self.ended_tenure,
            may_announce_end: self.may_announce_end,
            transmissions_left: self.transmissions_left,
            highest_epoch: self.highest_epoch,
            expires: Some(expires),
            ..Self::default()
        };
    }

    /// Handles a claim to this Lease by the agent `from`. Returns whether this host's election must be re-evaluated.
    pub(super) fn hear(
        &mut self,
        now: Duration,
        from: &str,
        claim: Claim,
        members: &Members,
    ) -> bool {
        // A contender is another agent that is about to take the Lease over.
        let has_contender_given_up = self.contest.track_contender(now, from, claim.kind);
        let affects_election = self.handle_claim(now, from, claim, members);
        if self.is_claiming(ClaimKind::Taking) {
            // This host's own takeover waits for all contenders to give up.
            return affects_election || has_contender_given_up;
        }

        // `Held` and `Kept` both mean that the sender answers for the VIPs. If it also has the strongest claim (it is
        // the rival), all other takeovers have lost.
        let is_sender_owner = matches!(claim.kind, ClaimKind::Held | ClaimKind::Kept);
        if is_sender_owner && self.rival.as_ref().is_some_and(|rival| rival.node == from) {
            self.contest.clear_contenders();
        }
        affects_election
    }

    /// Dispatches another agent's claim to this Lease by its kind. Returns whether this host's election must be
    /// re-evaluated.
    fn handle_claim(&mut self, now: Duration, from: &str, claim: Claim, members: &Members) -> bool {
        match claim.kind {
            ClaimKind::Intent => {
                self.hear_intent(now, from, members);
                false
            }
            ClaimKind::Veto => {
                self.last_veto_at = Some(now);
                // A veto matters at once only if this host has announced its intent to take over.
                self.is_claiming(ClaimKind::Intent)
            }
            // The sender's probes of the holder fail.
            ClaimKind::Suspicion => self.hear_suspicion(now, claim.epoch, members),
            ClaimKind::Delay => {
                self.hear_failover_delay(now, from, claim);
                false
            }
            // The sender leaves a free Lease to others.
            ClaimKind::Reserve => self.hear_reserve(now, from),
            // The sender is about to answer for the VIPs, or answers with or without renewing the Lease.
            ClaimKind::Taking | ClaimKind::Held | ClaimKind::Kept => {
                self.hear_active_claim(from, claim, members);
                self.update_rival(now, from, claim, members)
            }
            // The sender has stopped answering.
            ClaimKind::Released | ClaimKind::Displaced => {
                self.update_rival(now, from, claim, members)
            }
        }
    }

    /// Records for how long the agent `from` asks its successors to tolerate its silence. That counts only if it is the
    /// agent with the strongest claim to the Lease (the rival).
    fn hear_failover_delay(&mut self, now: Duration, from: &str, claim: Claim) {
        if let Some(rival) = &mut self.rival
            && rival.node == from
        {
            // A `Delay` claim carries milliseconds in place of an epoch.
            rival.requested_failover_delay = Duration::from_millis(claim.epoch.into());
            rival.delay_requested_at = now;
        }
    }

    /// Records that the agent `from` leaves a free Lease to others. Returns whether that is new, or had lapsed.
    fn hear_reserve(&mut self, now: Duration, from: &str) -> bool {
        let last_heard = self.reserves.insert(from.to_owned(), now);
        last_heard.is_none_or(|heard| heard + CLAIM_LIFETIME <= now)
    }

    /// Handles another agent's announcement that it intends to take the Lease, and schedules a reply. If this host is a
    /// voting agent (a delegate), it objects with a veto while the current holder may still answer for the VIPs.
    fn hear_intent(&mut self, now: Duration, from: &str, members: &Members) {
        // The rival is the other agent with the strongest claim, normally the holder.
        let holder = self.live_rival_other_than(now, from, members);
        let is_holder_up = holder.is_some_and(|holder| members.is_up(&holder.node));
        if members.is_delegate()
            && (is_holder_up || self.may_holder_answer_unnoticed(now, from, members))
        {
            self.must_send_veto = true;
        }

        // Before it takes over, the sender needs a reply as proof that it can receive. To limit the traffic, only a
        // host that claims the Lease and the first few successors reply.
        if self.has_active_claim() || self.replies_to_intents {
            self.schedule_reply();
        }
        self.last_intent_at = Some(now);
    }

    /// Handles another agent's report that its probes of the holder with `epoch` fail. Returns whether this host has
    /// only now come to consider the holder down.
    ///
    /// This host's own evidence takes precedence. So the report counts only if this host cannot probe the holder, and
    /// has not heard it recently.
    fn hear_suspicion(&mut self, now: Duration, epoch: u32, members: &Members) -> bool {
        if self.has_active_claim() {
            // This host may be the suspected one, so it shows that it is alive.
            self.schedule_reply();
        }

        let Some(holder) = &mut self.rival else { return false };
        let is_credible = holder.claim.epoch == epoch
            && holder.last_heard + SUSPICION_DELAY <= now
            && members.lacks_probes(&holder.node);
        if !is_credible || holder.is_reported_down {
            return false;
        }

        holder.is_reported_down = true;
        true
    }

    /// Handles the claim of an agent that answers for the VIPs or is about to. Records its epoch,
    /// and replies if this host has a competing claim or the sender needs an acknowledgement.
    fn hear_active_claim(&mut self, from: &str, claim: Claim, members: &Members) {
        self.highest_epoch = newest([self.highest_epoch, Some(claim.epoch)]);

        // An agent that is not on the VIPs' link needs the replies of a majority to take over. This host's reply counts
        // only if it has a vote (it is a delegate).
        let awaits_reply = claim.kind == ClaimKind::Taking
            && members.is_delegate()
            && !members.is_heard_on(from, &self.links);
        if self.has_active_claim() || awaits_reply {
            self.schedule_reply();
        }
    }

    /// Records `claim` as the strongest claim of another agent (the rival), unless the current one
    /// takes precedence. Returns whether this host's election must be re-evaluated.
    fn update_rival(&mut self, now: Duration, from: &str, claim: Claim, members: &Members) -> bool {
        if self.is_superseded(now, from, claim, members) {
            return false;
        }

        // The rival repeats its claim, which shows that it is alive.
        if let Some(rival) = &mut self.rival
            && rival.node == from
            && rival.claim == claim
        {
            let has_lapsed = rival.last_heard + CLAIM_LIFETIME <= now;
            let was_reported_down = rival.is_reported_down;
            rival.last_heard = now;
            rival.is_reported_down = false;

            // A conflict with this host's own claim is resolved partly by how long it lasts, so each repeat matters.
            let competes_with_own_claim = self.own_claim.is_some();
            return was_reported_down || has_lapsed || competes_with_own_claim;
        }

        if self.is_owner() && claim.kind != ClaimKind::Taking {
            // With any kind but `Taking`, the sender answers or may have answered for the VIPs. Clients may have learnt
            // its MAC address, so this host must announce the VIPs again.
            self.was_contested = true;
        }
        self.rival = Some(Rival::new(from, claim, now));
        true
    }

    /// Whether to ignore `claim` from the agent `from`, because a third agent's claim takes precedence. The strongest
    /// claim so far is in `rival`, and its agent counts as the holder while it is alive and claims the Lease.
    fn is_superseded(&self, now: Duration, from: &str, claim: Claim, members: &Members) -> bool {
        let holder = self.live_rival_other_than(now, from, members);
        if claim.kind.is_active() {
            // A claim of ownership must beat the holder's. The newer epoch wins, and then the greater node name.
            return holder.is_some_and(|holder| {
                !wins((claim.epoch, from), (holder.claim.epoch, &holder.node))
            });
        }

        // The claim is a release. It is outdated if there is a holder, or if a third agent has claimed a newer epoch,
        // even one that is no longer alive.
        let is_newer_epoch_known = self
            .rival
            .as_ref()
            .is_some_and(|rival| rival.node != from && is_newer(rival.claim.epoch, claim.epoch));
        holder.is_some() || is_newer_epoch_known
    }

    /// The other agent that currently claims the Lease and is still heard, unless that is `node`.
    fn live_rival_other_than(
        &self,
        now: Duration,
        node: &str,
        members: &Members,
    ) -> Option<&Rival> {
        self.rival.as_ref().filter(|rival| rival.node != node && rival.is_live(now, members))
    }

    fn has_active_claim(&self) -> bool {
        self.own_claim.is_some_and(|own| own.kind.is_active())
    }

    /// Sends this host's claim at least once more.
    fn schedule_reply(&mut self) {
        self.transmissions_left = self.transmissions_left.max(1);
    }

    /// Whether all other agents that are heard, except the last holder, have announced that they
    /// leave a free Lease to others. False if such announcements are off, or too few agents are
    /// heard.
    pub(crate) fn has_only_reserves(&self, now: Duration, members: &Members) -> bool {
        let holder = self.rival.as_ref().map(|rival| &rival.node);
        let mut others = members.delegates().filter(|node| Some(*node) != holder);
        self.announces_reserve
            && !matches!(members.rule(now, &self.links), Rule::Strict(_))
            && others.all(|node| self.is_reserve(now, node) || !members.is_live(now, node))
    }

    /// Whether an agent that is heard has the API server, and would take a free Lease at once.
    pub(crate) fn has_better_owner(&self, now: Duration, members: &Members) -> bool {
        let mut others = members.delegates().filter(|node| members.is_live(now, node));
        self.announces_reserve
            && others.any(|node| members.reaches_api(node) && !self.is_reserve(now, node))
    }

    pub(super) fn is_reserve(&self, now: Duration, node: &str) -> bool {
        self.reserves.get(node).is_some_and(|at| now < *at + CLAIM_LIFETIME)
    }

    /// Whether the holder's kernel may still answer for the VIPs without `successor` being able to
    /// notice, either by probing the link or by reading the Lease.
    fn may_holder_answer_unnoticed(
        &self,
        now: Duration,
        successor: &str,
        members: &Members,
    ) -> bool {
        let Some(rival) = &self.rival else { return false };
        if rival.node == successor || !rival.claim.kind.is_active() {
            return false;
        }

        // A `Held` claim is backed by the Lease object, which the successor can read if it has the API server.
        let shows_in_lease = rival.claim.kind == ClaimKind::Held && members.reaches_api(successor);
        let shows_on_link = members.is_heard_on(&rival.node, &self.links);
        !shows_in_lease && !shows_on_link && now < rival.expiry(self.lease_duration)
    }

    pub(super) fn has_claim_to_send(&self) -> bool {
        self.transmissions_left > 0 || self.must_send_veto
    }

    /// Takes this host's statements (claims) about this Lease for the next message to the other agents: a recent
    /// release, its current claim, its failover delay and a pending veto.
    pub(super) fn take_outgoing_claims(
        &mut self,
        now: Duration,
    ) -> impl Iterator<Item = Claim> + use<> {
        // A change is sent in several messages, in case of packet loss. This is one of them.
        self.transmissions_left = self.transmissions_left.saturating_sub(1);
        if self.is_claiming(ClaimKind::Kept) {
            // Record when the others were first told that this host keeps the Lease without renewing it.
            self.kept_announced_at.get_or_insert(now);
        }

        let release = match self.ended_tenure {
            Some(ended) if self.may_announce_end && now < ended.at + CLAIM_LIFETIME => {
                Some(ended.claim)
            }
            _ => None,
        };
        let sends_veto = std::mem::take(&mut self.must_send_veto);
        let epoch = self.highest_epoch.unwrap_or_default();
        let veto = sends_veto.then_some(Claim { kind: ClaimKind::Veto, epoch });

        [release, self.own_claim, self.delay_claim(), veto].into_iter().flatten()
    }

    /// The claim with which an owner asks the other agents to tolerate its silence for the failover
    /// delay. It carries milliseconds in place of an epoch.
    fn delay_claim(&self) -> Option<Claim> {
        // Without a link, successors wait for the whole term anyway.
        if !self.is_owner() || self.failover_delay.is_zero() || self.links.is_empty() {
            return None;
        }
        let milliseconds = u32::try_from(self.failover_delay.as_millis()).unwrap_or(u32::MAX);
        Some(Claim { kind: ClaimKind::Delay, epoch: milliseconds })
    }

    /// Whether to probe the link for a second owner of a Lease that this host keeps without
    /// renewing it. An agent that this host does not hear may have taken over if the Lease has
    /// expired or this host `is_isolated`.
    pub(super) fn needs_conflict_probe(&self, now: Duration, is_isolated: bool) -> bool {
        self.is_claiming(ClaimKind::Kept)
            && !self.links.is_empty()
            && (is_isolated || self.confirmed_until <= now)
    }

    /// Builds a request to probe the link for the Lease's addresses. A probe before a takeover
    /// names the last holder; an owner's periodic probe does not.
    pub(super) fn check_request(&self, lease: LeaseId, is_periodic: bool) -> CheckRequest {
        let holder = match &self.rival {
            Some(rival) if !is_periodic => Some(rival.node.clone()),
            _ => None,
        };
        CheckRequest { lease, holder, is_periodic }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Liveness;
    use super::*;

    #[test]
    fn late_probes_do_not_make_a_dead_host_look_like_one_without_an_agent() {
        for (noticed_ms, has_lost_agent) in [(1700, false), (2500, true)] {
            let mut members = Members::new("n1".to_owned(), 1);
            members.set([("n2".to_owned(), true)].into());
            members.set_liveness("n2", Liveness::Up, Duration::ZERO);
            members.set_liveness("n2", Liveness::Late, Duration::from_millis(noticed_ms));

            let rival = Rival::new("n2", Claim { kind: ClaimKind::Held, epoch: 1 }, Duration::ZERO);
            assert_eq!(rival.has_lost_agent(&members), has_lost_agent);
        }
    }
}

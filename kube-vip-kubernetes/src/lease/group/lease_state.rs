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

    /// How long this agent has asked the others to wait before they take over, should it fall silent. The request must
    /// be repeated with every heartbeat; otherwise the result is zero.
    pub(crate) fn failover_delay(&self) -> Duration {
        // One heartbeat interval, with half of one to spare.
        let request_lapses_at = self.delay_requested_at + HEARTBEAT * 3 / 2;
        if self.last_heard < request_lapses_at {
            self.requested_failover_delay
        } else {
            Duration::ZERO
        }
    }

    /// Whether this agent serves the Lease's VIPs or is about to: its last claim says so, that claim is recent, and its
    /// host is not down.
    pub(crate) fn is_live(&self, now: Duration, members: &Members) -> bool {
        self.claim.kind.claims_ownership()
            && now < self.last_heard + CLAIM_LIFETIME
            && !self.is_down(members)
    }

    pub(crate) fn is_down(&self, members: &Members) -> bool {
        self.is_reported_down || members.is_down(&self.node)
    }

    /// Whether the agent process has stopped while its host kept running: the host still answered probes well after the
    /// agent's last claim.
    pub(crate) fn has_lost_agent(&self, members: &Members) -> bool {
        // When a whole host dies, its last claim can be a heartbeat old, and it counts as up until its next probes have
        // failed. The margin covers both.
        let margin = 2 * HEARTBEAT;
        members.last_up(&self.node).is_some_and(|at| at > self.last_heard + margin)
    }

    /// When this agent's kernel has certainly stopped answering for the VIPs, unless the agent is heard again. The
    /// agent may have extended its deadline for up to one heartbeat after its last message.
    pub(crate) fn expiry(&self, lease_duration: Duration) -> Duration {
        self.last_heard + HEARTBEAT + lease_duration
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
    pub(crate) unrenewed_announced_at: Option<Duration>,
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
    /// Followers that give others a head start say so, with a [`ClaimKind::Reserve`].
    pub(crate) announces_deferrals: bool,
    /// When each agent last announced that it leaves a free Lease to others.
    deferral_heard_at: BTreeMap<String, Duration>,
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
    /// Creates the state of a Lease for which this host runs no election. Such state is dropped at the time `expires`,
    /// which starts in the past and which the caller must move forward.
    pub(super) fn without_election() -> Self {
        Self { expires: Some(Duration::ZERO), ..Self::default() }
    }

    pub(crate) fn is_claiming(&self, kind: ClaimKind) -> bool {
        self.own_claim.is_some_and(|own| own.kind == kind)
    }

    pub(super) fn is_owner(&self) -> bool {
        self.is_claiming(ClaimKind::Held) || self.is_claiming(ClaimKind::Kept)
    }

    /// Whether this host reaches the API server and may hold the Lease. Agents without the API server leave takeovers
    /// to such a host.
    pub(super) fn is_eligible_with_api(&self) -> bool {
        self.has_api && self.is_eligible
    }

    /// Sets the claim that this host sends to the other agents about this Lease; `None` stops
    /// claiming. A changed claim is sent several times, in case of packet loss.
    pub(crate) fn announce(&mut self, claim: Option<Claim>) {
        let has_changed = self.own_claim != claim;
        self.own_claim = claim;
        // `Kept` means that this host serves the VIPs without renewing the Lease. Once that ends, forget when it was
        // announced.
        if !self.is_claiming(ClaimKind::Kept) {
            self.unrenewed_announced_at = None;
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
            && claim.kind.claims_ownership()
        {
            self.highest_epoch = newest([self.highest_epoch, Some(claim.epoch)]);
            // This host owns or takes the Lease again. So forget how its last ownership ended, and the state that was
            // restored from an earlier process.
            self.ended_tenure = None;
            self.restored = None;
        }
    }

    /// Ends this host's claim to the Lease, and stores the `release_notice` for the other agents. That is sent only
    /// after [`Self::announce_end`], once the kernel has stopped answering for the VIPs.
    pub(crate) fn end(&mut self, now: Duration, release_notice: Claim) {
        self.own_claim = None;
        self.unrenewed_announced_at = None;
        self.ended_tenure = Some(EndedTenure { claim: release_notice, at: now });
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
        // Contenders are the other agents that are about to take the Lease over.
        let has_contender_given_up =
            self.contest.note_claim_and_check_withdrawal(now, from, claim.kind);
        let affects_election = self.handle_claim(now, from, claim, members);
        if self.is_claiming(ClaimKind::Taking) {
            // This host's own takeover waits for all contenders to give up.
            return affects_election || has_contender_given_up;
        }

        // Once the agent with the strongest claim serves the VIPs, all other takeovers have lost.
        let is_sender_owner = matches!(claim.kind, ClaimKind::Held | ClaimKind::Kept);
        let has_strongest_claim = self.rival.as_ref().is_some_and(|rival| rival.node == from);
        if is_sender_owner && has_strongest_claim {
            self.contest.clear_contenders();
        }
        affects_election
    }

    /// Dispatches another agent's claim to this Lease by its kind. Returns whether this host's election must be
    /// re-evaluated.
    fn handle_claim(&mut self, now: Duration, from: &str, claim: Claim, members: &Members) -> bool {
        match claim.kind {
            // The sender is checking whether it may take over. That needs at most a reply.
            ClaimKind::Intent => {
                self.hear_intent(now, from, members);
                false
            }
            // The sender objects to a takeover, because the holder may still serve the VIPs.
            ClaimKind::Veto => {
                self.last_veto_at = Some(now);
                // A veto matters at once only if this host has announced its intent to take over.
                self.is_claiming(ClaimKind::Intent)
            }
            // The sender's probes of the holder fail.
            ClaimKind::Suspicion => self.hear_suspicion(now, claim.epoch, members),
            // The sender asks for a longer wait before a takeover, which matters only once it falls silent.
            ClaimKind::Delay => {
                self.hear_failover_delay(now, from, claim);
                false
            }
            // The sender leaves a free Lease to others.
            ClaimKind::Reserve => self.hear_deferral(now, from),
            // The sender is about to serve the VIPs (`Taking`), serves them and renews the Lease (`Held`), or serves
            // them without renewing it (`Kept`). `update_rival` keeps the strongest claim of any other agent.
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

    /// Records how long the agent `from` asks the others to wait before they take over, should it fall silent. Only the
    /// agent with the strongest claim to the Lease (the rival) may ask for that.
    fn hear_failover_delay(&mut self, now: Duration, from: &str, claim: Claim) {
        if let Some(rival) = &mut self.rival
            && rival.node == from
        {
            // A `Delay` claim carries milliseconds in place of an epoch.
            let milliseconds = u64::from(claim.epoch);
            rival.requested_failover_delay = Duration::from_millis(milliseconds);
            rival.delay_requested_at = now;
        }
    }

    /// Records that the agent `from` leaves a free Lease to others. Returns true unless it has said so recently.
    fn hear_deferral(&mut self, now: Duration, from: &str) -> bool {
        let last_heard = self.deferral_heard_at.insert(from.to_owned(), now);
        last_heard.is_none_or(|heard| heard + CLAIM_LIFETIME <= now)
    }

    /// Handles the announcement of the agent `from` that it intends to take the Lease. May schedule a reply. If this
    /// host has a vote, it also schedules a veto while the current holder may still serve the VIPs.
    fn hear_intent(&mut self, now: Duration, from: &str, members: &Members) {
        // The holder is a third agent that claims the Lease and is still heard.
        let holder = self.live_rival_other_than(now, from, members);
        let is_holder_up = holder.is_some_and(|holder| members.is_up(&holder.node));
        let has_vote = members.is_delegate();
        if has_vote && (is_holder_up || self.is_holder_hidden_from(now, from, members)) {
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

        // `rival` is the other agent with the strongest claim, which is taken to be the holder.
        let Some(holder) = &mut self.rival else { return false };
        let is_credible = holder.claim.epoch == epoch
            && holder.last_heard + SUSPICION_DELAY <= now
            && members.cannot_probe(&holder.node);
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

    /// Whether to ignore `claim` from the agent `from`, because a third agent's claim takes precedence.
    fn is_superseded(&self, now: Duration, from: &str, claim: Claim, members: &Members) -> bool {
        // `rival` is the agent with the strongest claim so far. It counts as the holder only while it is heard.
        let holder = self.live_rival_other_than(now, from, members);
        if claim.kind.claims_ownership() {
            // A claim of ownership must beat the holder's. The newer epoch wins, and then the greater node name.
            return holder.is_some_and(|holder| {
                !wins((claim.epoch, from), (holder.claim.epoch, &holder.node))
            });
        }

        // The claim is a release. It is outdated if there is a holder, or if a third agent, alive or not, has claimed a
        // newer epoch.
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
        self.own_claim.is_some_and(|own| own.kind.claims_ownership())
    }

    /// Sends this host's claim at least once more.
    fn schedule_reply(&mut self) {
        self.transmissions_left = self.transmissions_left.max(1);
    }

    /// Whether all other voting agents that are heard, except the last holder, have announced that they leave a free
    /// Lease to others. False if such announcements are off, or the agents' messages cannot be relied on
    /// (`Rule::Strict`).
    pub(crate) fn do_all_others_defer(&self, now: Duration, members: &Members) -> bool {
        let holder = self.rival.as_ref().map(|rival| &rival.node);
        let mut others = members.delegates().filter(|node| Some(*node) != holder);
        self.announces_deferrals
            && !matches!(members.rule(now, &self.links), Rule::Strict(_))
            && others.all(|node| self.has_deferred(now, node) || !members.is_live(now, node))
    }

    /// Whether a voting agent (a delegate) is heard that reaches the API server, and has not announced that it leaves a
    /// free Lease to others. False if such announcements are off.
    pub(crate) fn has_better_owner(&self, now: Duration, members: &Members) -> bool {
        let mut others = members.delegates().filter(|node| members.is_live(now, node));
        self.announces_deferrals
            && others.any(|node| members.reaches_api(node) && !self.has_deferred(now, node))
    }

    /// Whether `node` has recently announced that it leaves a free Lease to others.
    pub(super) fn has_deferred(&self, now: Duration, node: &str) -> bool {
        self.deferral_heard_at.get(node).is_some_and(|at| now < *at + CLAIM_LIFETIME)
    }

    /// Whether the holder may still serve the VIPs although `successor` cannot notice that, either by probing the link
    /// or by reading the Lease.
    fn is_holder_hidden_from(&self, now: Duration, successor: &str, members: &Members) -> bool {
        // `rival` is the other agent with the strongest claim.
        let Some(holder) = &self.rival else { return false };
        if holder.node == successor || !holder.claim.kind.claims_ownership() {
            return false;
        }

        // A `Held` claim is backed by the Lease object, which the successor can read if it has the API server.
        let shows_in_lease = holder.claim.kind == ClaimKind::Held && members.reaches_api(successor);
        // If this host has heard the holder on the VIPs' link, a probe of that link can find the holder.
        let shows_on_link = members.is_heard_on(&holder.node, &self.links);
        !shows_in_lease && !shows_on_link && now < holder.expiry(self.lease_duration)
    }

    pub(super) fn has_claim_to_send(&self) -> bool {
        self.transmissions_left > 0 || self.must_send_veto
    }

    /// Takes what this host has to say about this Lease in its next message to the other agents. That is up to four
    /// statements, each a [`Claim`]: a recent release, its current role, its failover delay, and a veto against another
    /// agent's takeover.
    pub(super) fn take_outgoing_claims(
        &mut self,
        now: Duration,
    ) -> impl Iterator<Item = Claim> + use<> {
        // A change is sent in several messages, in case of packet loss. This is one of them.
        self.transmissions_left = self.transmissions_left.saturating_sub(1);
        if self.is_claiming(ClaimKind::Kept) {
            // Record when the others were first told that this host keeps the Lease without renewing it.
            self.unrenewed_announced_at.get_or_insert(now);
        }

        // A release may be announced only once the kernel has stopped answering for the VIPs.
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
        // Routed VIPs have no interface on which other agents could probe for them. Those agents then wait for a whole
        // lease duration anyway.
        let are_vips_routed = self.links.is_empty();
        if !self.is_owner() || self.failover_delay.is_zero() || are_vips_routed {
            return None;
        }
        let milliseconds = u32::try_from(self.failover_delay.as_millis()).unwrap_or(u32::MAX);
        Some(Claim { kind: ClaimKind::Delay, epoch: milliseconds })
    }

    /// Whether to probe the link for a second owner of the VIPs. That is needed only while this host serves them
    /// without renewing the Lease.
    pub(super) fn needs_conflict_probe(&self, now: Duration, is_isolated: bool) -> bool {
        let serves_without_renewing = self.is_claiming(ClaimKind::Kept);
        let has_lease_expired = self.confirmed_until <= now;
        let may_have_been_replaced = is_isolated || has_lease_expired;
        serves_without_renewing && !self.links.is_empty() && may_have_been_replaced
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

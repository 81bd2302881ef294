//! This agent's knowledge of the other agents and their claims, shared by all its Leases. No I/O.
//!
//! The caller carries [`Message`]s between agents, reports whether their kernels answer, and asks the link for
//! addresses. [`Succession`](super::Succession) draws the conclusions for one Lease.

mod contest;
mod early_claims;
mod lease_state;
mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::time::Duration;

use kube_vip_base::cadence::{BEAT, LATE_ROUND};

use self::early_claims::EarlyClaims;
use self::lease_state::REPEATS;
pub(super) use self::lease_state::{Check, EndedTenure, LeaseState, Restored, Rival};
pub use self::lease_state::{CheckRequest, Responder};
use self::members::DELEGATES;
pub(super) use self::members::Members;
pub use self::members::{Liveness, Rule};
use super::claim::{CLAIM_LIFETIME, Claim, ClaimKind, HEARTBEAT, LeaseId, Message};

/// The interval between messages while there is news.
const REPEAT_INTERVAL: Duration = Duration::from_millis(25);

/// A holder whose probes go unanswered sends this many messages. If only one direction has failed, they reach its
/// successor in time.
const LIVENESS_BURST_MESSAGES: u8 = 12;

/// The message interval of a host that keeps a Lease while agents are missing. It bounds the overlap after a partition.
const SEARCH_INTERVAL: Duration = BEAT;

/// The group is polled with every heartbeat, so a longer gap is a pause of the process.
const PAUSE_THRESHOLD: Duration = LATE_ROUND;

/// Reading the messages that have queued up during a pause takes less than this.
const BACKLOG_TIME: Duration = Duration::from_millis(100);

/// How long a Lease is remembered that this host has no election for.
const UNUSED_LIFETIME: Duration = Duration::from_secs(60);

/// Kept Leases that are checked for another owner per heartbeat. Switches with ARP inspection allow about 15 frames a
/// second.
const MAX_CONFLICT_PROBES: usize = 4;

/// The agents that compete for the same Leases.
#[derive(Debug)]
pub struct Group {
    members: Members,
    lease_states: BTreeMap<LeaseId, LeaseState>,
    early_claims: EarlyClaims,
    /// Leases whose candidates have something to consider.
    elections_to_wake: BTreeSet<LeaseId>,
    /// Leases with a message to send.
    leases_to_announce: BTreeSet<LeaseId>,
    requested_checks: BTreeSet<LeaseId>,
    /// Leases that wait for [`Self::caught_up`], and the first time that one waits for.
    listening_takeovers: BTreeSet<LeaseId>,
    catch_up_due_at: Duration,
    /// How many more messages to send in quick succession, even without a changed claim.
    burst_messages_left: u8,
    next_heartbeat: Duration,
    next_message_allowed_at: Duration,
    next_search_at: Duration,
    next_conflict_probe_at: Duration,
    last_probed_lease: LeaseId,
    last_active: Duration,
    last_pause: Range<Duration>,
    /// When an earlier process lost the API server, until this one reaches it.
    inherited_outage: Option<Duration>,
    /// This host has begun or ceased to be a successor, which changes [`Self::monitored`].
    pub(super) has_new_probe_targets: bool,
}

impl Group {
    /// Creates a group whose only agent is `node`. Ownership ends with the Lease until [`Self::set_obstacle`] is called
    /// with `None`.
    pub fn new(node: String) -> Self {
        Self::with_delegates(node, DELEGATES)
    }

    /// Creates a group in which at most `delegates` agents vote, which must be an odd number. This
    /// lets a simulation of few hosts behave like a large cluster.
    pub fn with_delegates(node: String, delegates: usize) -> Self {
        Self {
            members: Members::new(node, delegates),
            lease_states: BTreeMap::new(),
            early_claims: EarlyClaims::default(),
            elections_to_wake: BTreeSet::new(),
            leases_to_announce: BTreeSet::new(),
            requested_checks: BTreeSet::new(),
            listening_takeovers: BTreeSet::new(),
            catch_up_due_at: Duration::MAX,
            burst_messages_left: 0,
            next_heartbeat: Duration::ZERO,
            next_message_allowed_at: Duration::ZERO,
            next_search_at: Duration::MAX,
            next_conflict_probe_at: Duration::ZERO,
            last_probed_lease: LeaseId(0),
            last_active: Duration::ZERO,
            last_pause: Range::default(),
            inherited_outage: None,
            has_new_probe_targets: false,
        }
    }

    /// Sets the other agents by node name, each with whether it is expected to run. If that changes who votes, all
    /// elections are re-evaluated, and this host sends a heartbeat at once if it has a vote.
    pub fn set_members(&mut self, members: BTreeMap<String, bool>) {
        let have_voters_changed = self.members.set(members);
        if have_voters_changed {
            let has_vote = self.members.is_delegate();
            if has_vote {
                self.next_heartbeat = Duration::ZERO;
            }
            self.wake_all_elections();
        }
    }

    /// Whether this agent sends heartbeats and has a vote, as all do in a small group.
    pub fn is_delegate(&self) -> bool {
        self.members.is_delegate()
    }

    /// Forbids (`Some`) or allows (`None`) keeping Leases while the API server is unreachable. `strict_reason` says why
    /// that is unsafe, as when some agent cannot receive the owner's messages.
    pub fn set_obstacle(&mut self, strict_reason: Option<String>) {
        if self.members.strict_reason != strict_reason {
            self.members.strict_reason = strict_reason;
            self.wake_all_elections();
        }
    }

    /// Sets the interfaces on which a Lease's addresses are answered; none if they are routed.
    pub fn set_links(&mut self, lease: LeaseId, links: BTreeSet<u32>) {
        self.lease_state_mut(lease).links = links;
    }

    /// Sets how long other agents should tolerate this host's silence before they take over. It
    /// applies only to the `costly` Leases, whose move would end connections. An increase is
    /// announced at once.
    pub fn set_failover_delay(&mut self, delay: Duration, costly: &BTreeSet<LeaseId>) {
        self.members.failover_delay = delay;
        for (lease, lease_state) in &mut self.lease_states {
            let delay = if costly.contains(lease) { delay } else { Duration::ZERO };
            if lease_state.is_owner() && lease_state.failover_delay < delay {
                self.leases_to_announce.insert(*lease);
            }
            lease_state.failover_delay = delay;
        }
    }

    /// Records whether one of the interfaces for a Lease's VIPs is down. While it is, this host
    /// tells the other agents that it leaves a free Lease to them.
    pub fn set_lost_link(&mut self, lease: LeaseId, is_lost: bool) {
        let lease_state = self.lease_state_mut(lease);
        if lease_state.has_lost_link != is_lost {
            lease_state.has_lost_link = is_lost;
            self.elections_to_wake.insert(lease);
        }
    }

    /// Whether all other voting agents that are heard have announced that they leave `lease` to others (as reserves).
    pub fn are_all_reserves(&self, now: Duration, lease: LeaseId) -> bool {
        let Some(lease_state) = self.lease_states.get(&lease) else { return false };
        let other_voters = self.members.delegates();
        let mut others = other_voters.filter(|node| self.members.is_live(now, node));
        others.all(|node| lease_state.has_deferred(now, node))
    }

    /// How long the Lease's owner, be it this host or another, has asked the agents to wait before they take over,
    /// should it fall silent. `None` without such a delay, or if the VIPs are routed, and so have no interfaces
    /// (`links`).
    pub fn failover_delay(&self, lease: LeaseId) -> Option<Duration> {
        let lease_state =
            self.lease_states.get(&lease).filter(|lease_state| !lease_state.links.is_empty())?;
        let delay = if lease_state.is_owner() {
            lease_state.failover_delay
        } else {
            let other_owner = lease_state.rival.as_ref()?;
            other_owner.failover_delay()
        };
        (!delay.is_zero()).then_some(delay)
    }

    /// Whether another agent would make a better owner than this host, because it reaches the API server and would take
    /// the Lease at once. `None` if that is unknown.
    pub fn has_better_owner(&self, now: Duration, lease: LeaseId) -> Option<bool> {
        let lease_state = self.lease_states.get(&lease)?;
        match self.members.rule(now, &lease_state.links) {
            // There is no other agent, or the agents' messages cannot be relied on.
            Rule::Alone | Rule::Strict(_) => None,
            _ => Some(lease_state.has_better_owner(now, &self.members)),
        }
    }

    /// Makes this host announce when it is only a reserve for `lease`, meaning that it lets other hosts go first. If
    /// all agents are reserves, they can then skip that wait.
    pub fn announce_reserves(&mut self, lease: LeaseId) {
        self.lease_state_mut(lease).announces_deferrals = true;
    }

    /// Stops claiming a Lease, without releasing it.
    pub(super) fn leave(&mut self, lease: LeaseId) {
        // Keep the Lease's state long enough to repeat a pending release, counting from when the next message may be
        // sent.
        let expires = self.next_message_allowed_at + CLAIM_LIFETIME;
        self.lease_state_mut(lease).leave(expires);
    }

    /// Continues from an earlier process on this host, which had heard `node` on these interfaces.
    pub fn restore_links(&mut self, node: &str, links: impl IntoIterator<Item = u32>) {
        self.members.restore_links(node, links);
    }

    /// The interfaces on which `node` was heard.
    pub fn links_of(&self, node: &str) -> Vec<u32> {
        self.members.links_of(node)
    }

    /// Restores what an earlier process on this host knew about a Lease: its newest `epoch`
    /// (`leaseTransitions`), and whether this host owned it. The state expires unless an election
    /// uses it.
    pub fn restore(&mut self, now: Duration, lease: LeaseId, epoch: u32, was_owner: bool) {
        let lease_state = self.lease_state_mut(lease);
        lease_state.restored = Some(Restored { at: now, was_owner });
        lease_state.highest_epoch = Some(epoch);
        lease_state.expires = Some(now + UNUSED_LIFETIME);
    }

    /// Restores the time at which the API server outage began, as an earlier process on this host got it from
    /// [`Self::api_failed`].
    pub fn restore_outage(&mut self, outage_start: Option<Duration>) {
        self.inherited_outage = outage_start;
    }

    /// The state to save for [`Self::restore`]: each Lease with its newest epoch, and whether this
    /// host owns it or did before a restart. Leases held by a host outside the group are left out.
    pub fn epochs(&self) -> impl Iterator<Item = (LeaseId, u32, bool)> {
        let lease_states =
            self.lease_states.iter().filter(|(_, lease_state)| !lease_state.has_foreign_holder);
        lease_states.filter_map(|(lease, lease_state)| {
            let epoch = lease_state.highest_epoch?;
            Some((*lease, epoch, lease_state.is_owner() || lease_state.was_owner()))
        })
    }

    /// Handles an authenticated message from the agent `from`: records that the agent is alive, and
    /// applies its claims to Leases. `link` is the interface index if the message came as a
    /// link-layer frame.
    pub fn receive(&mut self, now: Duration, from: &str, link: Option<u32>, message: &Message) {
        // The message may have been queued during a pause of this process.
        let earliest_arrival = self.track_process_pauses(now);
        let was_absent = self.members.is_absent(now, from);
        // A voting agent that has reappeared, or whose links or access to the API server have changed, affects all
        // elections.
        let Some(must_reevaluate) =
            self.members.hear(earliest_arrival, from, link, message.has_api)
        else {
            // The sender is not a known agent.
            return;
        };

        if must_reevaluate {
            self.wake_all_elections();
        }
        // An agent that has just appeared must learn which Leases this host holds. So send the next heartbeat as early
        // as the rate limit allows.
        if was_absent && self.holds_any() {
            self.next_heartbeat = self.next_heartbeat.min(self.next_message_allowed_at);
        }

        for (lease, claim) in &message.claims {
            self.hear_claim(now, from, *lease, *claim);
        }
    }

    /// Applies another agent's claim to this host's state for that Lease, and schedules any reply. A claim to a Lease
    /// that has no such state yet is remembered for later.
    fn hear_claim(&mut self, now: Duration, from: &str, lease: LeaseId, claim: Claim) {
        if claim.kind == ClaimKind::Kept {
            // The sender serves the VIPs without the API server. Its Lease may have been deleted meanwhile, so this
            // host may have no election for it. Track the claim anyway.
            let lease_state =
                self.lease_states.entry(lease).or_insert_with(LeaseState::without_election);
            // Only state without an election has an expiry time.
            if let Some(expires) = &mut lease_state.expires {
                *expires = now + UNUSED_LIFETIME;
            }
        }

        let Some(lease_state) = self.lease_states.get_mut(&lease) else {
            self.early_claims.hear(now, from, lease, claim);
            return;
        };

        let affects_election = lease_state.hear(now, from, claim, &self.members);
        if affects_election {
            self.elections_to_wake.insert(lease);
        }
        if lease_state.has_claim_to_send() {
            self.leases_to_announce.insert(lease);
        }
    }

    /// Reports whether the kernel of a node from [`Self::monitored`] answers probes. When a node
    /// goes down or comes back, all elections are re-evaluated.
    pub fn set_liveness(&mut self, node: &str, liveness: Liveness) {
        let Some(previous) = self.members.set_liveness(node, liveness, self.last_active) else {
            return;
        };

        if liveness == Liveness::Down && self.holds_any() {
            // The node may be alive, with only one direction of the network broken, and consider this host down in
            // turn. A burst of messages then keeps the node from taking over this host's Leases.
            self.burst_messages_left = LIVENESS_BURST_MESSAGES;
        }
        if liveness == Liveness::Down || previous == Liveness::Down {
            self.wake_all_elections();
        }
    }

    /// The nodes that this host should probe: the holder of each Lease that this host is likely to take over next. If
    /// this host holds a Lease itself, the result also has all voting agents (the delegates).
    pub fn monitored(&self) -> BTreeSet<String> {
        let mut nodes: BTreeSet<&String> = BTreeSet::new();
        for lease_state in self.lease_states.values() {
            // The holder is the other agent with the strongest claim (`rival`), unless it has released the Lease.
            if lease_state.probes_holder
                && let Some(holder) = &lease_state.rival
                && holder.claim.kind.claims_ownership()
            {
                nodes.insert(&holder.node);
            }
        }

        if self.holds_any() {
            nodes.extend(self.members.delegates());
        }
        nodes.into_iter().cloned().collect()
    }

    /// Builds the next message to the other agents if one is due, and schedules the following one.
    ///
    /// A heartbeat has this host's claims to all Leases. Between heartbeats, messages carry only changed claims (the
    /// news), or search for missing agents while this host keeps a Lease without the API server.
    pub fn poll(&mut self, now: Duration) -> Option<Message> {
        self.track_process_pauses(now);
        // Drop old claims to Leases that this host does not know yet.
        self.early_claims.expire(now);

        let is_heartbeat_due = self.next_heartbeat <= now;
        let is_news_due = self.has_news() && self.next_message_allowed_at <= now;
        let is_search_due = self.next_search_at <= now;
        if !is_heartbeat_due && !is_news_due && !is_search_due {
            return None;
        }

        let mut leases = std::mem::take(&mut self.leases_to_announce);
        if is_heartbeat_due {
            self.forget_unused_leases(now);
            leases.extend(self.lease_states.keys());
            let heartbeat_interval = self.members.heartbeat();
            self.next_heartbeat = now + heartbeat_interval;
        }

        let claims = self.take_outgoing_claims(leases, now);
        self.schedule_next_message(now);
        Some(Message { has_api: self.is_eligible_with_api(), claims })
    }

    /// Drops the Lease states that have expired. A state has no expiry time while an election on this host uses it.
    fn forget_unused_leases(&mut self, now: Duration) {
        self.lease_states
            .retain(|_, lease_state| lease_state.expires.is_none_or(|expires| now < expires));
    }

    /// Counts a message that is sent `now`, and sets three timers: the earliest time for the next message, the next
    /// heartbeat, and the next search for missing agents.
    fn schedule_next_message(&mut self, now: Duration) {
        self.burst_messages_left = self.burst_messages_left.saturating_sub(1);
        self.next_message_allowed_at = now + REPEAT_INTERVAL;

        // A large group slows the heartbeats, but a host that owns or takes a Lease must repeat its claim before it
        // lapses.
        if self
            .lease_states
            .values()
            .any(|lease_state| lease_state.is_owner() || lease_state.is_claiming(ClaimKind::Taking))
        {
            self.next_heartbeat = self.next_heartbeat.min(now + HEARTBEAT);
        }

        // An owner without the API server sends more often while agents are missing, since one of them may have taken
        // over.
        let unrenewed_lease_count = self.kept();
        let owns_without_renewal = unrenewed_lease_count > 0;
        let seeks_missing_agents = owns_without_renewal && self.members.is_any_voter_silent(now);
        self.next_search_at =
            if seeks_missing_agents { now + SEARCH_INTERVAL } else { Duration::MAX };
    }

    /// Collects this agent's claims to `leases` for an outgoing message. Claims that must be
    /// repeated are queued again. The first message of a takeover starts the period of listening
    /// for competing claims.
    fn take_outgoing_claims(
        &mut self,
        leases: BTreeSet<LeaseId>,
        now: Duration,
    ) -> Vec<(LeaseId, Claim)> {
        let mut claims = Vec::new();
        for lease in leases {
            let Some(lease_state) = self.lease_states.get_mut(&lease) else { continue };
            claims.extend(lease_state.take_outgoing_claims(now).map(|claim| (lease, claim)));
            if lease_state.has_claim_to_send() {
                self.leases_to_announce.insert(lease);
            }

            if lease_state.is_claiming(ClaimKind::Taking) {
                let is_first_message = lease_state.contest.mark_sent();
                if is_first_message {
                    // The listening period begins only once the message has really been sent. The I/O task reports that
                    // by calling `caught_up`; a time in the past makes that call due at once.
                    self.listening_takeovers.insert(lease);
                    self.catch_up_due_at = Duration::ZERO;
                }
            }
        }
        claims
    }

    /// Brings the next heartbeat forward to `time`, so that it can share a wake-up with the caller's other timers. Does
    /// nothing if the cluster's size has slowed the heartbeats.
    pub fn align_heartbeat(&mut self, time: Duration) {
        let has_normal_interval = self.members.heartbeat() == HEARTBEAT;
        if has_normal_interval {
            self.next_heartbeat = self.next_heartbeat.min(time);
        }
    }

    /// Whether it is time for the caller to send all outgoing messages, read all incoming ones, and then call
    /// [`Self::caught_up`]. A takeover waits for that call.
    pub fn must_catch_up(&self, now: Duration) -> bool {
        self.catch_up_due_at <= now
    }

    /// Reports that all outgoing messages were sent before `as_of`, and all that had arrived by then have been read.
    ///
    /// A takeover listens for competing claims for a while. Only this call ends that period, because a timer could fire
    /// while such a claim is still unread. Wakes the elections whose period is over, and sets when this must be called
    /// again for the others.
    pub fn caught_up(&mut self, as_of: Duration) {
        self.catch_up_due_at = Duration::MAX;
        self.listening_takeovers.retain(|lease| {
            if let Some(lease_state) = self.lease_states.get_mut(lease)
                && let Some(listening_until) = lease_state.contest.advance_listening(as_of)
            {
                self.catch_up_due_at = self.catch_up_due_at.min(listening_until);
                return true;
            }

            // The listening period is over, so wake the Lease's election.
            self.elections_to_wake.insert(*lease);
            false
        });
    }

    /// Returns the link checks to run now: probes that find out whether another host answers for a
    /// Lease's addresses. They are those that elections have requested, and periodic ones for
    /// Leases that are kept without renewal. Pass each result to [`Self::checked`].
    pub fn take_checks(&mut self, now: Duration) -> Vec<CheckRequest> {
        let mut checks = Vec::new();
        for lease in std::mem::take(&mut self.requested_checks) {
            if let Some(lease_state) = self.lease_states.get(&lease) {
                checks.push(lease_state.check_request(lease, /* is_periodic */ false));
            }
        }

        if self.next_conflict_probe_at <= now {
            self.next_conflict_probe_at = now + HEARTBEAT;
            self.add_conflict_probes(now, &mut checks);
        }
        checks
    }

    /// Adds link probes to `probes` that look for a second owner of this host's VIPs. They cover the Leases that this
    /// host keeps without the API server, at most `MAX_CONFLICT_PROBES` at a time, round-robin.
    fn add_conflict_probes(&mut self, now: Duration, probes: &mut Vec<CheckRequest>) {
        // A host that hears no other agent probes even before its Leases have expired.
        let is_isolated = self.members.is_isolated(now);

        // Start after the Lease that was probed last, and wrap around.
        let last_probed = self.last_probed_lease;
        let later_leases =
            self.lease_states.range((Bound::Excluded(last_probed), Bound::Unbounded));
        let all_leases = later_leases.chain(self.lease_states.range(..=last_probed));

        let due = all_leases
            .filter(|(_, lease_state)| lease_state.needs_conflict_probe(now, is_isolated));
        for (lease, lease_state) in due.take(MAX_CONFLICT_PROBES) {
            probes.push(lease_state.check_request(*lease, /* is_periodic */ true));
            self.last_probed_lease = *lease;
        }
    }

    /// Records the result of probing the link for a Lease's addresses. `started` is when the probe began, and
    /// `responder` is who answered, if anyone did. The result of a newer probe is never overwritten.
    pub fn checked(&mut self, lease: LeaseId, started: Duration, responder: Option<Responder>) {
        let Some(lease_state) = self.lease_states.get_mut(&lease) else { return };
        if lease_state.last_link_probe.is_none_or(|last| last.started <= started) {
            lease_state.last_link_probe = Some(Check { started, responder });
            self.elections_to_wake.insert(lease);
        }
    }

    /// Records that a frame of some other host has arrived, which proves that this host can receive. Elections may be
    /// waiting for that proof, so they are woken, unless another frame came shortly before.
    pub fn hear_link(&mut self, now: Duration) {
        let last = self.members.link_heard_at.replace(now);
        if last.is_none_or(|last| last + HEARTBEAT / 2 <= now) {
            self.wake_all_elections();
        }
    }

    /// Reports that a frame of the default gateway has arrived, which proves that this host is not
    /// cut off. Wakes the elections, unless another such frame came shortly before.
    pub fn hear_gateway(&mut self, now: Duration) {
        self.members.link_heard_at = Some(now);
        let last = self.members.gateway_heard_at.replace(now);
        if last.is_none_or(|last| last + HEARTBEAT / 2 <= now) {
            self.wake_all_elections();
        }
    }

    /// Whether a gateway has been heard, possibly by an earlier process.
    pub fn knows_gateway(&self) -> bool {
        self.members.knows_gateway()
    }

    /// Records that an earlier process has heard a gateway, or that the links no longer have one.
    pub fn set_knows_gateway(&mut self, is_known: bool) {
        self.members.gateway_heard_at = is_known.then_some(Duration::ZERO);
    }

    /// Returns the deadline, as time since boot, for the next call of [`Self::poll`], [`Self::take_checks`] or
    /// [`Self::caught_up`].
    pub fn wake(&self) -> Duration {
        if !self.requested_checks.is_empty() {
            return Duration::ZERO;
        }
        // A message with changed claims (news) is due as soon as the rate limit allows.
        let pending_message_at =
            if self.has_news() { self.next_message_allowed_at } else { Duration::MAX };
        [
            self.next_heartbeat,
            self.next_conflict_probe_at,
            self.next_search_at,
            self.catch_up_due_at,
        ]
        .into_iter()
        .fold(pending_message_at, Duration::min)
    }

    /// The Leases whose candidates must get [`Event::Wake`](super::Event::Wake).
    pub fn take_changed(&mut self) -> BTreeSet<LeaseId> {
        std::mem::take(&mut self.elections_to_wake)
    }

    /// The Leases of this host under which another agent has answered too. Their addresses must be announced again.
    pub fn take_contested(&mut self) -> Vec<LeaseId> {
        let mut contested = Vec::new();
        for (lease, lease_state) in &mut self.lease_states {
            if std::mem::take(&mut lease_state.was_contested) {
                contested.push(*lease);
            }
        }
        contested
    }

    /// Whether a message is waiting to be sent or repeated.
    pub fn has_news(&self) -> bool {
        !self.leases_to_announce.is_empty() || self.burst_messages_left > 0
    }

    /// Whether this host serves the VIPs of any Lease.
    pub fn holds_any(&self) -> bool {
        self.lease_states.values().any(LeaseState::is_owner)
    }

    /// Whether the claims show `node` as the holder of some Lease that this host does not own: it has the strongest
    /// claim, and has not released the Lease.
    pub fn is_holder(&self, node: &str) -> bool {
        let not_owned = self.lease_states.values().filter(|lease_state| !lease_state.is_owner());
        let mut strongest_claimants =
            not_owned.filter_map(|lease_state| lease_state.rival.as_ref());
        strongest_claimants
            .any(|claimant| claimant.node == node && claimant.claim.kind.claims_ownership())
    }

    /// The number of Leases whose VIPs this host serves although it cannot renew them, as during an API server outage.
    pub fn kept(&self) -> usize {
        self.lease_states
            .values()
            .filter(|lease_state| lease_state.is_claiming(ClaimKind::Kept))
            .count()
    }

    /// Whether another agent may still answer for a Lease's addresses although it cannot renew the
    /// Lease. That is possible for one lease `duration` after its last claim.
    pub fn is_kept_elsewhere(&self, now: Duration, lease: LeaseId, duration: Duration) -> bool {
        let rival =
            self.lease_states.get(&lease).and_then(|lease_state| lease_state.rival.as_ref());
        rival.is_some_and(|rival| {
            rival.claim.kind == ClaimKind::Kept && now < rival.expiry(duration)
        })
    }

    /// Returns the time at which this host's API server outage began, possibly before a restart. `None` if no request
    /// has failed, or if any election still reaches the API server.
    pub fn api_failed(&self) -> Option<Duration> {
        if self.has_api() {
            return None;
        }
        let since = self
            .lease_states
            .values()
            .filter_map(|lease_state| lease_state.api_failing_since)
            .min()?;
        Some(self.inherited_outage.unwrap_or(since))
    }

    /// Whether another running agent reports that it reaches the API server.
    pub fn peer_has_api(&self, now: Duration) -> bool {
        self.members.any_other_has_api(now, /* except */ None)
    }

    /// Whether there are other agents, but none of them is heard.
    pub fn is_isolated(&self, now: Duration) -> bool {
        self.members.is_isolated(now)
    }

    /// Whether the running agent `node` has lost the API server while this host still reaches it. That agent's view of
    /// the cluster may then be outdated.
    pub fn is_outdated(&self, now: Duration, node: &str) -> bool {
        self.has_api() && self.members.is_live(now, node) && !self.members.reaches_api(node)
    }

    /// Whether an agent's messages arrive.
    pub fn hears(&self, now: Duration, node: &str) -> bool {
        self.members.is_live(now, node)
    }

    /// Whether the agent `node` is missing: its messages are expected, but do not arrive.
    pub fn misses(&self, now: Duration, node: &str) -> bool {
        self.members.is_absent(now, node)
    }

    /// Finds a monitored agent for which probing does not work: its messages arrive, but its host answers no probes. A
    /// failure of that host would be noticed late.
    pub fn unprobed(&self, now: Duration) -> Option<String> {
        let mut monitored = self.monitored().into_iter();
        monitored.find(|node| self.hears(now, node) && self.members.cannot_probe(node))
    }

    /// How ownership is decided while the API server is unreachable. The rule depends on a Lease's
    /// interfaces, so this returns the weakest among this host's Leases.
    pub fn rule(&self, now: Duration) -> Rule {
        // A Lease's holder may be foreign to the group, and so exchange no messages. Ownership must then end with the
        // Lease (`Strict`). A reason that is set already takes precedence, and is returned below.
        if self.members.strict_reason.is_none()
            && self.lease_states.values().any(|lease_state| lease_state.has_foreign_holder)
        {
            let reason = "a Lease is held by Go kube-vip or an agent that cannot annotate its Node; \
                          upgrade it, or let it patch Nodes";
            return Rule::Strict(reason.to_owned());
        }

        // The state of a Lease that an election uses never expires.
        let leases_in_use =
            self.lease_states.values().filter(|lease_state| lease_state.expires.is_none());
        let link_sets: BTreeSet<_> = leases_in_use.map(|lease_state| &lease_state.links).collect();
        // `Rule` is ordered from strongest to weakest.
        let weakest = link_sets.into_iter().map(|links| self.members.rule(now, links)).max();
        weakest.unwrap_or_else(|| self.members.rule(now, &BTreeSet::new()))
    }

    /// Records that the process is running, in order to detect pauses. Returns the earliest time at which a message
    /// that is read `now` can have arrived: the start of a pause that has just ended, or else `now`.
    fn track_process_pauses(&mut self, now: Duration) -> Duration {
        let last_active = std::mem::replace(&mut self.last_active, now);
        if last_active + PAUSE_THRESHOLD < now {
            // The pause counts until the messages that have queued up during it have been read.
            let backlog_read_at = now + BACKLOG_TIME;
            self.last_pause = last_active..backlog_read_at;
        }

        // The gap before the very first call looks like a pause that began at time zero, but is none.
        let is_startup = self.last_pause.start.is_zero();
        if self.last_pause.contains(&now) && !is_startup { self.last_pause.start } else { now }
    }

    /// Whether this host reaches the API server, according to the election for any Lease.
    fn has_api(&self) -> bool {
        self.lease_states.values().any(|lease_state| lease_state.has_api)
    }

    /// Whether this host reaches the API server and may hold some Lease. Its messages tell the other agents so.
    fn is_eligible_with_api(&self) -> bool {
        self.lease_states.values().any(LeaseState::is_eligible_with_api)
    }

    fn wake_all_elections(&mut self) {
        self.elections_to_wake.extend(self.lease_states.keys());
    }

    fn lease_state_mut(&mut self, lease: LeaseId) -> &mut LeaseState {
        self.lease_states
            .entry(lease)
            .or_insert_with(|| self.early_claims.new_lease_state(lease, &self.members))
    }

    /// Runs one `step` of an election with the state of its Lease, which is created if necessary. Then schedules the
    /// messages and link probes that the step has asked for.
    pub(super) fn with_lease_state<T>(
        &mut self,
        lease: LeaseId,
        step: impl FnOnce(&mut LeaseState, &Members) -> T,
    ) -> T {
        let lease_state = self
            .lease_states
            .entry(lease)
            .or_insert_with(|| self.early_claims.new_lease_state(lease, &self.members));
        // The state must not expire while an election uses it.
        lease_state.expires = None;
        // Remember these two, to detect whether the step changes them.
        let was_eligible_with_api = lease_state.is_eligible_with_api();
        let was_probing_holder = lease_state.probes_holder;

        let result = step(lease_state, &self.members);

        // Becoming or ceasing to be a likely successor changes which hosts this one probes.
        self.has_new_probe_targets |= lease_state.probes_holder != was_probing_holder;
        if lease_state.has_api {
            // An API outage that began before this process started is over.
            self.inherited_outage = None;
        }
        if lease_state.has_claim_to_send() {
            self.leases_to_announce.insert(lease);
        }
        if std::mem::take(&mut lease_state.wants_link_probe) {
            self.requested_checks.insert(lease);
        }

        let can_no_longer_take_over = was_eligible_with_api
            && !lease_state.is_eligible_with_api()
            && !self.is_eligible_with_api();
        if can_no_longer_take_over && self.is_delegate() {
            // Agents without the API server leave takeovers to a voting agent (a delegate) that has it. Tell them at
            // once not to wait for this one, which may be about to exit.
            self.burst_messages_left = self.burst_messages_left.max(REPEATS);
        }
        result
    }
}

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
const SIGNS_OF_LIFE: u8 = 12;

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
    next_catch_up: Duration,
    /// How many more messages to send in quick succession, even without a changed claim.
    burst_messages_left: u8,
    next_heartbeat: Duration,
    next_message_allowed_at: Duration,
    next_search: Duration,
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
    /// A group of one. Keeping is off until [`Self::set_obstacle`] clears the obstacle.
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
            next_catch_up: Duration::MAX,
            burst_messages_left: 0,
            next_heartbeat: Duration::ZERO,
            next_message_allowed_at: Duration::ZERO,
            next_search: Duration::MAX,
            next_conflict_probe_at: Duration::ZERO,
            last_probed_lease: LeaseId(0),
            last_active: Duration::ZERO,
            last_pause: Range::default(),
            inherited_outage: None,
            has_new_probe_targets: false,
        }
    }

    /// Sets the other agents by node name, each with whether it is expected to run. If that changes
    /// who votes (the delegates), all elections are re-evaluated, and a delegate sends a heartbeat
    /// at once.
    pub fn set_members(&mut self, members: BTreeMap<String, bool>) {
        if self.members.set(members) {
            if self.members.is_delegate() {
                self.next_heartbeat = Duration::ZERO;
            }
            self.wake_all_elections();
        }
    }

    /// Whether this agent sends heartbeats and has a vote, as all do in a small group.
    pub fn is_delegate(&self) -> bool {
        self.members.is_delegate()
    }

    /// Sets or clears the reason why Leases must not be kept without the API server: some agent
    /// would not learn that the owner still answers.
    pub fn set_obstacle(&mut self, obstacle: Option<String>) {
        if self.members.strict_reason != obstacle {
            self.members.strict_reason = obstacle;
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

    /// Whether every other voting agent that is heard has announced itself as a reserve, meaning
    /// that it would be a poor owner of `lease`.
    pub fn are_all_reserves(&self, now: Duration, lease: LeaseId) -> bool {
        let Some(lease_state) = self.lease_states.get(&lease) else { return false };
        let mut others = self.members.delegates().filter(|node| self.members.is_live(now, node));
        others.all(|node| lease_state.is_reserve(now, node))
    }

    /// How long the Lease's owner, be it this host or another, has asked the agents to tolerate its
    /// silence before they take over. `None` without such a delay, or if the VIPs are routed.
    pub fn failover_delay(&self, lease: LeaseId) -> Option<Duration> {
        let lease_state =
            self.lease_states.get(&lease).filter(|lease_state| !lease_state.links.is_empty())?;
        let delay = if lease_state.is_owner() {
            lease_state.failover_delay
        } else {
            lease_state.rival.as_ref()?.failover_delay()
        };
        (!delay.is_zero()).then_some(delay)
    }

    /// Whether another agent has the API server and would take the Lease at once; `None` if agents are not heard.
    pub fn has_better_owner(&self, now: Duration, lease: LeaseId) -> Option<bool> {
        let lease_state = self.lease_states.get(&lease)?;
        match self.members.rule(now, &lease_state.links) {
            Rule::Alone | Rule::Strict(_) => None,
            _ => Some(lease_state.has_better_owner(now, &self.members)),
        }
    }

    /// Makes the agents tell each other whether they wait for a Lease, so that they do not all wait for each other.
    pub fn announce_reserves(&mut self, lease: LeaseId) {
        self.lease_state_mut(lease).announces_reserve = true;
    }

    /// Stops claiming a Lease, without releasing it.
    pub(super) fn leave(&mut self, lease: LeaseId) {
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

    /// Continues from an earlier process on this host, whose [`Self::api_failed`] was `since`.
    pub fn restore_outage(&mut self, since: Option<Duration>) {
        self.inherited_outage = since;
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
        // Use the earliest time at which the message can have arrived: it may have been queued during a pause of this
        // process.
        let earliest_arrival = self.note_activity(now);
        let was_absent = self.members.is_absent(now, from);
        // The result is true if a voting agent has reappeared, or its links or its access to the API server have
        // changed.
        let Some(must_reevaluate) =
            self.members.hear(earliest_arrival, from, link, message.has_api)
        else {
            // The sender is not a known agent.
            return;
        };

        if must_reevaluate {
            self.wake_all_elections();
        }
        // An agent that has just appeared must learn soon which Leases this host holds.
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
            // The sender still answers for the VIPs although it cannot renew the Lease, and may not know that the Lease
            // was deleted. So track the Lease for a while, even if this host has no election for it.
            let lease_state =
                self.lease_states.entry(lease).or_insert_with(LeaseState::without_election);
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
            // The node may be alive and consider this host down in turn. If only one direction has failed, a burst of
            // messages keeps it from taking over this host's Leases.
            self.burst_messages_left = SIGNS_OF_LIFE;
        }
        if liveness == Liveness::Down || previous == Liveness::Down {
            self.wake_all_elections();
        }
    }

    /// The nodes that this host should probe. It probes a Lease's holder if it is a likely successor. If it holds a
    /// Lease itself, it also probes all voting agents (the delegates).
    pub fn monitored(&self) -> BTreeSet<String> {
        let mut nodes: BTreeSet<&String> = BTreeSet::new();
        for lease_state in self.lease_states.values() {
            // The rival is the other agent with the strongest claim to the Lease.
            if lease_state.probes_holder
                && let Some(holder) = &lease_state.rival
                && holder.claim.kind.is_active()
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
        self.note_activity(now);
        self.early_claims.expire(now);

        let is_heartbeat_due = self.next_heartbeat <= now;
        let is_news_due = self.has_news() && self.next_message_allowed_at <= now;
        let is_search_due = self.next_search <= now;
        if !is_heartbeat_due && !is_news_due && !is_search_due {
            return None;
        }

        let mut leases = std::mem::take(&mut self.leases_to_announce);
        if is_heartbeat_due {
            self.forget_unused_leases(now);
            leases.extend(self.lease_states.keys());
            self.next_heartbeat = now + self.members.heartbeat();
        }

        let claims = self.take_outgoing_claims(leases, now);
        self.schedule_next_message(now);
        Some(Message { has_api: self.offers_api(), claims })
    }

    /// Drops the expired state of Leases that this host has no election for.
    fn forget_unused_leases(&mut self, now: Duration) {
        self.lease_states
            .retain(|_, lease_state| lease_state.expires.is_none_or(|expires| now < expires));
    }

    /// Counts a message that is sent `now`, and sets three timers: the earliest time for any news, the next heartbeat,
    /// and the next search for missing agents.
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
        let owns_without_renewal = self.kept() > 0;
        let seeks_missing_agents = owns_without_renewal && self.members.misses_voters(now);
        self.next_search = if seeks_missing_agents { now + SEARCH_INTERVAL } else { Duration::MAX };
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
                    // The listening period begins once the I/O task reports that the message has left (`caught_up`).
                    // Make that report due at once.
                    self.listening_takeovers.insert(lease);
                    self.next_catch_up = Duration::ZERO;
                }
            }
        }
        claims
    }

    /// Brings the next heartbeat forward to `time`, unless the cluster's size has slowed the heartbeats.
    pub fn align_heartbeat(&mut self, time: Duration) {
        if self.members.heartbeat() == HEARTBEAT {
            self.next_heartbeat = self.next_heartbeat.min(time);
        }
    }

    /// Whether a takeover waits for [`Self::caught_up`].
    pub fn must_catch_up(&self, now: Duration) -> bool {
        self.next_catch_up <= now
    }

    /// Reports that all outgoing messages were sent before `as_of`, and all that had arrived by then have been read.
    ///
    /// A takeover listens for competing claims for a while. That period ends by `as_of` and not by a timer, so that no
    /// competing claim is still unread. Wakes the elections whose period is over, and schedules the next report for the
    /// others.
    pub fn caught_up(&mut self, as_of: Duration) {
        self.next_catch_up = Duration::MAX;
        self.listening_takeovers.retain(|lease| {
            if let Some(lease_state) = self.lease_states.get_mut(lease)
                && let Some(listening_until) = lease_state.contest.advance_listening(as_of)
            {
                self.next_catch_up = self.next_catch_up.min(listening_until);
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

    /// Adds link probes that look for a second owner of this host's VIPs. They cover the Leases that this host keeps
    /// without the API server, at most `MAX_CONFLICT_PROBES` at a time, round-robin.
    fn add_conflict_probes(&mut self, now: Duration, checks: &mut Vec<CheckRequest>) {
        let is_isolated = self.members.is_isolated(now);

        // Start after the Lease that was probed last, and wrap around.
        let last_probed = self.last_probed_lease;
        let later_leases =
            self.lease_states.range((Bound::Excluded(last_probed), Bound::Unbounded));
        let all_leases = later_leases.chain(self.lease_states.range(..=last_probed));

        let due = all_leases
            .filter(|(_, lease_state)| lease_state.needs_conflict_probe(now, is_isolated));
        for (lease, lease_state) in due.take(MAX_CONFLICT_PROBES) {
            checks.push(lease_state.check_request(*lease, /* is_periodic */ true));
            self.last_probed_lease = *lease;
        }
    }

    /// Reports the result of probing the link for a Lease's addresses: `responder` is who answered,
    /// if anyone did. The result is ignored if one of a probe that `started` later is known.
    pub fn checked(&mut self, lease: LeaseId, started: Duration, responder: Option<Responder>) {
        let Some(lease_state) = self.lease_states.get_mut(&lease) else { return };
        if lease_state.last_link_probe.is_none_or(|last| last.started <= started) {
            lease_state.last_link_probe = Some(Check { started, responder });
            self.elections_to_wake.insert(lease);
        }
    }

    /// Reports that some other host's frame has arrived during or after a link probe, which proves
    /// that this host can receive. Wakes the elections, unless another frame came shortly before.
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

    /// When [`Self::poll`], [`Self::take_checks`] or [`Self::caught_up`] is due.
    pub fn wake(&self) -> Duration {
        if !self.requested_checks.is_empty() {
            return Duration::ZERO;
        }
        let message = if self.has_news() { self.next_message_allowed_at } else { Duration::MAX };
        [self.next_heartbeat, self.next_conflict_probe_at, self.next_search, self.next_catch_up]
            .into_iter()
            .fold(message, Duration::min)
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

    /// Whether this host answers under any Lease.
    pub fn holds_any(&self) -> bool {
        self.lease_states.values().any(LeaseState::is_owner)
    }

    /// Whether `node` was the last agent to claim some Lease that this host does not own.
    pub fn is_holder(&self, node: &str) -> bool {
        let followed = self.lease_states.values().filter(|lease_state| !lease_state.is_owner());
        let mut rivals = followed.filter_map(|lease_state| lease_state.rival.as_ref());
        rivals.any(|rival| rival.node == node && rival.claim.kind.is_active())
    }

    /// The number of Leases that this host owns without a current record.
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

    /// When this host's API server outage began, possibly before a restart. `None` if the requests
    /// for some Lease succeed, or none has failed.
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

    /// Whether another agent that is heard reaches the API server.
    pub fn peer_has_api(&self, now: Duration) -> bool {
        self.members.any_other_has_api(now, None)
    }

    /// Whether an agent is heard without the API server, while this one reaches it.
    #[doc(hidden)]
    pub fn is_outdated(&self, now: Duration, node: &str) -> bool {
        self.has_api() && self.members.is_live(now, node) && !self.members.reaches_api(node)
    }

    /// Whether an agent's messages arrive.
    pub fn hears(&self, now: Duration, node: &str) -> bool {
        self.members.is_live(now, node)
    }

    /// Whether an agent is not heard, although it would be if it ran.
    pub fn misses(&self, now: Duration, node: &str) -> bool {
        self.members.is_absent(now, node)
    }

    /// A monitored agent that is heard although its kernel answers no probes, so that its failure is noticed late.
    pub fn unprobed(&self, now: Duration) -> Option<String> {
        let mut monitored = self.monitored().into_iter();
        monitored.find(|node| self.hears(now, node) && self.members.lacks_probes(node))
    }

    /// How ownership is decided while the API server is unreachable. The rule depends on a Lease's
    /// interfaces, so this returns the weakest among this host's Leases.
    pub fn rule(&self, now: Duration) -> Rule {
        // A holder that exchanges no messages forces `Strict`. A reason that is set already takes precedence, and is
        // returned below.
        if self.members.strict_reason.is_none()
            && self.lease_states.values().any(|lease_state| lease_state.has_foreign_holder)
        {
            let reason = "a Lease is held by Go kube-vip, an older release or an agent that cannot annotate its Node; \
                          upgrade it, or let it patch Nodes";
            return Rule::Strict(reason.to_owned());
        }

        // Only the state of a Lease without an election has an expiry time.
        let leases_in_use =
            self.lease_states.values().filter(|lease_state| lease_state.expires.is_none());
        let link_sets: BTreeSet<_> = leases_in_use.map(|lease_state| &lease_state.links).collect();
        // `Rule` is ordered from strongest to weakest.
        let weakest = link_sets.into_iter().map(|links| self.members.rule(now, links)).max();
        weakest.unwrap_or_else(|| self.members.rule(now, &BTreeSet::new()))
    }

    /// Records that the process is running, in order to detect pauses. Returns `now`, or the start of a pause that has
    /// just ended: a message that is read now may have been queued since then.
    fn note_activity(&mut self, now: Duration) -> Duration {
        let last_active = std::mem::replace(&mut self.last_active, now);
        if last_active + PAUSE_THRESHOLD < now {
            // The pause counts until the messages that have queued up during it have been read.
            let backlog_read_at = now + BACKLOG_TIME;
            self.last_pause = last_active..backlog_read_at;
        }

        // `last_active` starts at zero, so the gap before the very first call is no real pause.
        let is_startup = self.last_pause.start.is_zero();
        if self.last_pause.contains(&now) && !is_startup { self.last_pause.start } else { now }
    }

    fn has_api(&self) -> bool {
        self.lease_states.values().any(|lease_state| lease_state.has_api)
    }

    fn offers_api(&self) -> bool {
        self.lease_states.values().any(LeaseState::offers_api)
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
        // This host "offers the API" if it reaches the API server and is eligible for the Lease.
        let offered_api = lease_state.offers_api();
        let probed_holder = lease_state.probes_holder;

        let result = step(lease_state, &self.members);

        // Becoming or ceasing to be a likely successor changes which hosts this one probes.
        self.has_new_probe_targets |= lease_state.probes_holder != probed_holder;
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

        let has_stopped_offering_api =
            offered_api && !lease_state.offers_api() && !self.offers_api();
        if has_stopped_offering_api && self.is_delegate() {
            // Agents without the API server leave takeovers to a voting agent (a delegate) that offers it. Send a few
            // messages at once, so that they do not wait for this one, which may be about to exit.
            self.burst_messages_left = self.burst_messages_left.max(REPEATS);
        }
        result
    }
}

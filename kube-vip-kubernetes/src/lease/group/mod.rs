//! This agent's knowledge of the other agents and their claims, shared by all its Leases. No I/O.
//!
//! The caller carries [`Message`]s between agents, reports whether their kernels answer, and asks the link for
//! addresses. [`Succession`](super::Succession) draws the conclusions for one Lease.

mod contest;
mod early_claims;
mod members;
mod seat;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::time::Duration;

use kube_vip_base::cadence::{BEAT, LATE_ROUND};

use self::early_claims::EarlyClaims;
use self::members::DELEGATES;
pub(super) use self::members::Members;
pub use self::members::{Liveness, Rule};
use self::seat::REPEATS;
pub(super) use self::seat::{Check, EndedTenure, Restored, Rival, Seat};
pub use self::seat::{CheckRequest, Responder};
use super::claim::{CLAIM_LIFETIME, Claim, ClaimKind, HEARTBEAT, LeaseId, Message};

/// The interval between messages while there is news.
const REPEAT_INTERVAL: Duration = Duration::from_millis(25);

/// A holder whose probes go unanswered sends this many messages. If only one direction has failed, they reach its
/// successor in time.
const SIGNS_OF_LIFE: u8 = 12;

/// The message interval of a host that keeps a Lease while agents are missing. It bounds the overlap after a partition.
const SEARCH_INTERVAL: Duration = BEAT;

/// The group is polled with every heartbeat, so a longer gap is a pause of the process.
const PAUSE: Duration = LATE_ROUND;

/// Reading the messages that have queued up during a pause takes less than this.
const BACKLOG_TIME: Duration = Duration::from_millis(100);

/// How long a Lease is remembered that this host has no election for.
const UNUSED_LIFETIME: Duration = Duration::from_secs(60);

/// Kept Leases that are checked for another owner per heartbeat. Switches with ARP inspection allow about 15 frames a
/// second.
const KEPT_CHECKS: usize = 4;

/// The agents that compete for the same Leases.
#[derive(Debug)]
pub struct Group {
    members: Members,
    seats: BTreeMap<LeaseId, Seat>,
    early_claims: EarlyClaims,
    /// Leases whose candidates have something to consider.
    elections_to_wake: BTreeSet<LeaseId>,
    /// Leases with a message to send.
    leases_to_announce: BTreeSet<LeaseId>,
    requested_checks: BTreeSet<LeaseId>,
    /// Leases that wait for [`Self::caught_up`], and the first time that one waits for.
    contests: BTreeSet<LeaseId>,
    next_catch_up: Duration,
    /// How many more messages to send in quick succession, even without a changed claim.
    extra_messages: u8,
    next_heartbeat: Duration,
    next_message: Duration,
    next_search: Duration,
    next_kept_check: Duration,
    last_kept_check: LeaseId,
    last_active: Duration,
    pause: Range<Duration>,
    /// When an earlier process lost the API server, until this one reaches it.
    inherited_outage: Option<Duration>,
    /// This host has begun or ceased to be a successor, which changes [`Self::monitored`].
    pub(super) has_new_role: bool,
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
            seats: BTreeMap::new(),
            early_claims: EarlyClaims::default(),
            elections_to_wake: BTreeSet::new(),
            leases_to_announce: BTreeSet::new(),
            requested_checks: BTreeSet::new(),
            contests: BTreeSet::new(),
            next_catch_up: Duration::MAX,
            extra_messages: 0,
            next_heartbeat: Duration::ZERO,
            next_message: Duration::ZERO,
            next_search: Duration::MAX,
            next_kept_check: Duration::ZERO,
            last_kept_check: LeaseId(0),
            last_active: Duration::ZERO,
            pause: Range::default(),
            inherited_outage: None,
            has_new_role: false,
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
        if self.members.obstacle != obstacle {
            self.members.obstacle = obstacle;
            self.wake_all_elections();
        }
    }

    /// Sets the interfaces on which a Lease's addresses are answered; none if they are routed.
    pub fn set_links(&mut self, lease: LeaseId, links: BTreeSet<u32>) {
        self.seat_mut(lease).links = links;
    }

    /// Sets how long other agents should tolerate this host's silence before they take over. It
    /// applies only to the `costly` Leases, whose move would end connections. An increase is
    /// announced at once.
    pub fn set_failover_delay(&mut self, delay: Duration, costly: &BTreeSet<LeaseId>) {
        self.members.failover_delay = delay;
        for (lease, seat) in &mut self.seats {
            let delay = if costly.contains(lease) { delay } else { Duration::ZERO };
            if seat.is_owner() && seat.failover_delay < delay {
                self.leases_to_announce.insert(*lease);
            }
            seat.failover_delay = delay;
        }
    }

    /// Records whether one of the interfaces for a Lease's VIPs is down. While it is, this host
    /// tells the other agents that it leaves a free Lease to them.
    pub fn set_lost_link(&mut self, lease: LeaseId, is_lost: bool) {
        let seat = self.seat_mut(lease);
        if seat.has_lost_link != is_lost {
            seat.has_lost_link = is_lost;
            self.elections_to_wake.insert(lease);
        }
    }

    /// Whether every other voting agent that is heard has announced itself as a reserve, meaning
    /// that it would be a poor owner of `lease`.
    pub fn are_all_reserves(&self, now: Duration, lease: LeaseId) -> bool {
        let Some(seat) = self.seats.get(&lease) else { return false };
        let mut others = self.members.delegates().filter(|node| self.members.is_live(now, node));
        others.all(|node| seat.is_reserve(now, node))
    }

    /// How long the Lease's owner, be it this host or another, has asked the agents to tolerate its
    /// silence before they take over. `None` without such a delay, or if the VIPs are routed.
    pub fn failover_delay(&self, lease: LeaseId) -> Option<Duration> {
        let seat = self.seats.get(&lease).filter(|seat| !seat.links.is_empty())?;
        let delay = if seat.is_owner() {
            seat.failover_delay
        } else {
            seat.rival.as_ref()?.failover_delay()
        };
        (!delay.is_zero()).then_some(delay)
    }

    /// Whether another agent has the API server and would take the Lease at once; `None` if agents are not heard.
    pub fn has_better_owner(&self, now: Duration, lease: LeaseId) -> Option<bool> {
        let seat = self.seats.get(&lease)?;
        match self.members.rule(now, &seat.links) {
            Rule::Alone | Rule::Strict(_) => None,
            _ => Some(seat.has_better_owner(now, &self.members)),
        }
    }

    /// Makes the agents tell each other whether they wait for a Lease, so that they do not all wait for each other.
    pub fn announce_reserves(&mut self, lease: LeaseId) {
        self.seat_mut(lease).announces_reserve = true;
    }

    /// Stops claiming a Lease, without releasing it.
    pub(super) fn leave(&mut self, lease: LeaseId) {
        let expires = self.next_message + CLAIM_LIFETIME;
        self.seat_mut(lease).leave(expires);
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
        let seat = self.seat_mut(lease);
        seat.restored = Some(Restored { at: now, was_owner });
        seat.highest_epoch = Some(epoch);
        seat.expires = Some(now + UNUSED_LIFETIME);
    }

    /// Continues from an earlier process on this host, whose [`Self::api_failed`] was `since`.
    pub fn restore_outage(&mut self, since: Option<Duration>) {
        self.inherited_outage = since;
    }

    /// The state to save for [`Self::restore`]: each Lease with its newest epoch, and whether this
    /// host owns it or did before a restart. Leases held by a host outside the group are left out.
    pub fn epochs(&self) -> impl Iterator<Item = (LeaseId, u32, bool)> {
        let seats = self.seats.iter().filter(|(_, seat)| !seat.is_foreign);
        seats.filter_map(|(lease, seat)| {
            let epoch = seat.highest_epoch?;
            Some((*lease, epoch, seat.is_owner() || seat.was_owner()))
        })
    }

    /// Handles an authenticated message from the agent `from`: records that the agent is alive, and
    /// applies its claims to Leases. `link` is the interface index if the message came as a
    /// link-layer frame.
    pub fn receive(&mut self, now: Duration, from: &str, link: Option<u32>, message: &Message) {
        // After a pause of this process, the message may have been queued for long.
        let earliest_arrival = self.note_activity(now);
        let was_absent = self.members.is_absent(now, from);
        let Some(has_sender_changed) =
            self.members.hear(earliest_arrival, from, link, message.has_api)
        else {
            // The sender is not a known agent.
            return;
        };

        if has_sender_changed {
            self.wake_all_elections();
        }
        // An agent that has just appeared must learn soon which Leases this host holds.
        if was_absent && self.holds_any() {
            self.next_heartbeat = self.next_heartbeat.min(self.next_message);
        }

        for (lease, claim) in &message.claims {
            self.hear_claim(now, from, *lease, *claim);
        }
    }

    /// Applies another agent's claim to this host's state for that Lease (its seat), and schedules
    /// any reply. A claim to a Lease that has no such state yet is remembered for later.
    fn hear_claim(&mut self, now: Duration, from: &str, lease: LeaseId, claim: Claim) {
        if claim.kind == ClaimKind::Kept {
            // The sender keeps the addresses without the API server, and may not know that the Lease was deleted. They
            // are in use, so track the Lease for a while even if this host has no election for it.
            let seat = self.seats.entry(lease).or_insert_with(Seat::unused);
            if let Some(expires) = &mut seat.expires {
                *expires = now + UNUSED_LIFETIME;
            }
        }

        let Some(seat) = self.seats.get_mut(&lease) else {
            self.early_claims.hear(now, from, lease, claim);
            return;
        };

        let affects_election = seat.hear(now, from, claim, &self.members);
        if affects_election {
            self.elections_to_wake.insert(lease);
        }
        if seat.has_news() {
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
            self.extra_messages = SIGNS_OF_LIFE;
        }
        if liveness == Liveness::Down || previous == Liveness::Down {
            self.wake_all_elections();
        }
    }

    /// The nodes that this host should probe: the holders of the Leases that it is among the next
    /// to take over, and all voting agents if it holds a Lease itself.
    pub fn monitored(&self) -> BTreeSet<String> {
        let mut nodes: BTreeSet<&String> = BTreeSet::new();
        for seat in self.seats.values() {
            if seat.is_successor
                && let Some(holder) = &seat.rival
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
        let is_news_due = self.has_news() && self.next_message <= now;
        let is_search_due = self.next_search <= now;
        if !is_heartbeat_due && !is_news_due && !is_search_due {
            return None;
        }

        let mut leases = std::mem::take(&mut self.leases_to_announce);
        if is_heartbeat_due {
            self.forget_unused_leases(now);
            leases.extend(self.seats.keys());
            self.next_heartbeat = now + self.members.heartbeat();
        }

        let claims = self.take_outgoing_claims(leases, now);
        self.schedule_next_message(now);
        Some(Message { has_api: self.offers_api(), claims })
    }

    /// Drops the expired state of Leases that this host has no election for.
    fn forget_unused_leases(&mut self, now: Duration) {
        self.seats.retain(|_, seat| seat.expires.is_none_or(|expires| now < expires));
    }

    /// Counts a message that is sent `now`, and sets the timers for the next one.
    fn schedule_next_message(&mut self, now: Duration) {
        self.extra_messages = self.extra_messages.saturating_sub(1);
        self.next_message = now + REPEAT_INTERVAL;

        // A large group slows the heartbeats, but a host that owns or takes a Lease must repeat its claim before it
        // lapses.
        if self.seats.values().any(|seat| seat.is_owner() || seat.is_claiming(ClaimKind::Taking)) {
            self.next_heartbeat = self.next_heartbeat.min(now + HEARTBEAT);
        }

        // An owner without the API server sends more often while agents are missing, since one of them may have taken
        // over.
        let seeks_missing_agents = self.kept() > 0 && self.members.misses_voters(now);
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
            let Some(seat) = self.seats.get_mut(&lease) else { continue };
            claims.extend(seat.take_outgoing_claims(now).map(|claim| (lease, claim)));
            if seat.has_news() {
                self.leases_to_announce.insert(lease);
            }

            if seat.is_claiming(ClaimKind::Taking) {
                let is_first_message = seat.contest.mark_sent();
                if is_first_message {
                    // The listening period begins at the next call of `caught_up`, so make that due at once.
                    self.contests.insert(lease);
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
    /// A takeover listens for competing claims for a while, and only these reports can end that period, so that it
    /// misses none. Wakes the elections whose period is over, and schedules the next report for the others.
    pub fn caught_up(&mut self, as_of: Duration) {
        self.next_catch_up = Duration::MAX;
        self.contests.retain(|lease| {
            if let Some(seat) = self.seats.get_mut(lease)
                && let Some(listening_until) = seat.contest.caught_up(as_of)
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
            if let Some(seat) = self.seats.get(&lease) {
                checks.push(seat.check_request(lease, /* is_periodic */ false));
            }
        }

        if self.next_kept_check <= now {
            self.next_kept_check = now + HEARTBEAT;
            self.add_kept_checks(now, &mut checks);
        }
        checks
    }

    /// Adds link probes for another owner of the Leases that this host keeps without the API server. At most
    /// `KEPT_CHECKS` Leases are probed at a time, round-robin.
    fn add_kept_checks(&mut self, now: Duration, checks: &mut Vec<CheckRequest>) {
        let is_isolated = self.members.is_isolated(now);

        // Start after the Lease that was probed last, and wrap around.
        let last_probed = self.last_kept_check;
        let later_seats = self.seats.range((Bound::Excluded(last_probed), Bound::Unbounded));
        let all_seats = later_seats.chain(self.seats.range(..=last_probed));

        let due = all_seats.filter(|(_, seat)| seat.needs_kept_check(now, is_isolated));
        for (lease, seat) in due.take(KEPT_CHECKS) {
            checks.push(seat.check_request(*lease, /* is_periodic */ true));
            self.last_kept_check = *lease;
        }
    }

    /// Reports the result of probing the link for a Lease's addresses: `responder` is who answered,
    /// if anyone did. The result is ignored if one of a probe that `started` later is known.
    pub fn checked(&mut self, lease: LeaseId, started: Duration, responder: Option<Responder>) {
        let Some(seat) = self.seats.get_mut(&lease) else { return };
        if seat.check.is_none_or(|last| last.started <= started) {
            seat.check = Some(Check { started, responder });
            self.elections_to_wake.insert(lease);
        }
    }

    /// Reports that some other host's frame has arrived during or after a link probe, which proves
    /// that this host can receive. Wakes the elections, unless another frame came shortly before.
    pub fn hear_link(&mut self, now: Duration) {
        let last = self.members.heard_link.replace(now);
        if last.is_none_or(|last| last + HEARTBEAT / 2 <= now) {
            self.wake_all_elections();
        }
    }

    /// Reports that a frame of the default gateway has arrived, which proves that this host is not
    /// cut off. Wakes the elections, unless another such frame came shortly before.
    pub fn hear_gateway(&mut self, now: Duration) {
        self.members.heard_link = Some(now);
        let last = self.members.heard_gateway.replace(now);
        if last.is_none_or(|last| last + HEARTBEAT / 2 <= now) {
            self.wake_all_elections();
        }
    }

    /// When [`Self::poll`], [`Self::take_checks`] or [`Self::caught_up`] is due.
    pub fn wake(&self) -> Duration {
        if !self.requested_checks.is_empty() {
            return Duration::ZERO;
        }
        let message = if self.has_news() { self.next_message } else { Duration::MAX };
        [self.next_heartbeat, self.next_kept_check, self.next_search, self.next_catch_up]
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
        for (lease, seat) in &mut self.seats {
            if std::mem::take(&mut seat.was_contested) {
                contested.push(*lease);
            }
        }
        contested
    }

    /// Whether a message is waiting to be sent or repeated.
    pub fn has_news(&self) -> bool {
        !self.leases_to_announce.is_empty() || self.extra_messages > 0
    }

    /// Whether this host answers under any Lease.
    pub fn holds_any(&self) -> bool {
        self.seats.values().any(Seat::is_owner)
    }

    /// Whether `node` was the last agent to claim some Lease that this host does not own.
    pub fn is_holder(&self, node: &str) -> bool {
        let followed = self.seats.values().filter(|seat| !seat.is_owner());
        let mut rivals = followed.filter_map(|seat| seat.rival.as_ref());
        rivals.any(|rival| rival.node == node && rival.claim.kind.is_active())
    }

    /// The number of Leases that this host owns without a current record.
    pub fn kept(&self) -> usize {
        self.seats.values().filter(|seat| seat.is_claiming(ClaimKind::Kept)).count()
    }

    /// Whether another agent may still answer for a Lease's addresses although it cannot renew the
    /// Lease. That is possible for one lease `duration` after its last claim.
    pub fn is_kept_elsewhere(&self, now: Duration, lease: LeaseId, duration: Duration) -> bool {
        let rival = self.seats.get(&lease).and_then(|seat| seat.rival.as_ref());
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
        let since = self.seats.values().filter_map(|seat| seat.api_failed).min()?;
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
        if self.members.obstacle.is_none() && self.seats.values().any(|seat| seat.is_foreign) {
            let reason = "a Lease is held by Go kube-vip, an older release or an agent that cannot annotate its Node; \
                          upgrade it, or let it patch Nodes";
            return Rule::Strict(reason.to_owned());
        }

        let seats_in_use = self.seats.values().filter(|seat| seat.expires.is_none());
        let link_sets: BTreeSet<_> = seats_in_use.map(|seat| &seat.links).collect();
        let weakest = link_sets.into_iter().map(|links| self.members.rule(now, links)).max();
        weakest.unwrap_or_else(|| self.members.rule(now, &BTreeSet::new()))
    }

    /// Records that the process is running, in order to detect pauses. Returns the earliest time at
    /// which a message that is read now can have arrived: the start of a pause that has just ended,
    /// or else `now`.
    fn note_activity(&mut self, now: Duration) -> Duration {
        let last_active = std::mem::replace(&mut self.last_active, now);
        if last_active + PAUSE < now {
            // The pause counts until the messages that have queued up during it have been read.
            self.pause = last_active..now + BACKLOG_TIME;
        }

        // `last_active` starts at zero, so the gap before the very first call is no real pause.
        let is_startup = self.pause.start.is_zero();
        if self.pause.contains(&now) && !is_startup { self.pause.start } else { now }
    }

    fn has_api(&self) -> bool {
        self.seats.values().any(|seat| seat.has_api)
    }

    fn offers_api(&self) -> bool {
        self.seats.values().any(Seat::offers_api)
    }

    fn wake_all_elections(&mut self) {
        self.elections_to_wake.extend(self.seats.keys());
    }

    fn seat_mut(&mut self, lease: LeaseId) -> &mut Seat {
        self.seats.entry(lease).or_insert_with(|| self.early_claims.new_seat(lease, &self.members))
    }

    /// Runs one `step` of an election with its Lease's claim state (its seat), which is created if
    /// necessary. Then schedules the messages and link probes that the step has asked for.
    pub(super) fn with_seat<T>(
        &mut self,
        lease: LeaseId,
        step: impl FnOnce(&mut Seat, &Members) -> T,
    ) -> T {
        let seat = self
            .seats
            .entry(lease)
            .or_insert_with(|| self.early_claims.new_seat(lease, &self.members));
        // The state must not expire while an election uses it.
        seat.expires = None;
        let offered_api = seat.offers_api();
        let was_successor = seat.is_successor;

        let result = step(seat, &self.members);

        // Becoming or ceasing to be a likely successor changes which hosts this one probes.
        self.has_new_role |= seat.is_successor != was_successor;
        if seat.has_api {
            // An API outage that began before this process started is over.
            self.inherited_outage = None;
        }
        if seat.has_news() {
            self.leases_to_announce.insert(lease);
        }
        if std::mem::take(&mut seat.wants_check) {
            self.requested_checks.insert(lease);
        }

        let has_stopped_offering_api = offered_api && !seat.offers_api() && !self.offers_api();
        if has_stopped_offering_api && self.is_delegate() {
            // Agents without the API server leave takeovers to one that has it. Tell them at once not
            // to wait for this one, which may be about to exit.
            self.extra_messages = self.extra_messages.max(REPEATS);
        }
        result
    }
}

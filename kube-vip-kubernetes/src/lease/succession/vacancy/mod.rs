//! The rules for a host that follows: when it may take a Lease, by the record or on the group's evidence.

mod announcement;
mod detection;
mod takeover;

use std::time::Duration;

use kube_vip_base::cadence::LISTENING_TIME;

use super::{Step, Succession};
use crate::lease::candidate::Permission;
use crate::lease::claim::{CLAIM_LIFETIME, ClaimKind, next_epoch};
use crate::lease::group::{LeaseState, Rival};

/// This many successors probe the holder even if other hosts are preferred, and take their turns one after the other.
const SUCCESSOR_COUNT: usize = 4;
const TURN_LENGTH: Duration = Duration::from_millis(40);

/// The progress towards a takeover.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attempt {
    phase: Phase,
    next_attempt_at: Duration,
    /// Since when the holder's host has been silent.
    holder_silent_since: Option<Duration>,
    /// When the holder's host was last found alive after it had seemed silent.
    last_false_alarm: Option<Duration>,
    /// The network was heard after a check had ended, which counts for the next one.
    has_heard_network: bool,
    /// Nothing was heard during or after the last check, so the probes of the next one may be lost too.
    heard_nothing_in_last_probe: bool,
    outage: Outage,
}

/// A time in which this host heard nothing. If the switch had failed, the holder returns at about the same moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Outage {
    #[default]
    None,
    Ongoing,
    /// The holder has been given its failover delay again. That happens once, since a link may be heard only at times.
    Over,
}

impl Attempt {
    pub(super) fn has_passed_link_probe(&self) -> bool {
        matches!(self.phase, Phase::Acquiring(_))
    }

    /// Resets the takeover attempt, because the Lease does not look vacant.
    fn abandon(&mut self) {
        self.phase = Phase::Idle;
        // Forget whether this host has heard any network traffic around its last link probe.
        self.has_heard_network = false;
        self.heard_nothing_in_last_probe = false;

        // `Outage::Over` means that the next attempt was postponed to give the holder more time. There is nothing to
        // wait for any more, so cancel that delay. An ordinary retry delay stays.
        if self.outage == Outage::Over {
            self.next_attempt_at = Duration::ZERO;
        }
        self.outage = Outage::None;
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// The Lease has looked vacant since then, and it is not yet this host's turn.
    Waiting(Duration),
    /// The intent was announced then, and the link is being asked.
    Checking(Duration),
    /// The network was not heard during the check that began then.
    Deaf(Duration),
    /// The check has passed, and the record may be written until then.
    Acquiring(Duration),
}

impl Succession {
    /// Runs one step of a host that does not claim the Lease: advances its takeover attempt if the Lease looks vacant,
    /// and updates what it tells the other agents. Returns whether it may write the Lease, and with which minimum
    /// epoch.
    pub(super) fn step_as_follower(&mut self, step: &mut Step<'_>) -> Permission {
        // The rival is the other agent with the strongest claim, normally the holder. The rank is this host's place in
        // the order in which agents take over from it.
        let rival = self.current_rival(step);
        let rival_name = rival.as_ref().map(|rival| rival.node.as_str());
        let rank = step.members.rank(step.now.boot, self.lease, rival_name);
        self.update_role(step, rank, rival.is_some());

        let min_epoch = self.min_epoch(step);
        self.note_silence(step, rival.as_ref());

        // The same agent, but only while it claims the Lease and is heard.
        let live_rival = step.live_rival();
        // The Lease object has expired or been released, or already names this host. If not yet, this sets a timer.
        let is_lease_free =
            self.candidate.free_at().is_some_and(|time| step.reached_or_wake_at(time));
        // If the Lease object alone can be trusted, this host skips the takeover attempt with its link probe.
        let can_skip_probe =
            live_rival.is_none() && step.lease_state.has_api && self.may_skip_link_probe(step);

        let may_attempt = self.candidate.is_eligible && live_rival.is_none() && !can_skip_probe;
        // Vacant means that no host seems to serve the VIPs, by the Lease object or by the agents' messages.
        let is_vacant = may_attempt && self.looks_vacant(step, rival.as_ref(), is_lease_free);
        if is_vacant {
            self.attempt.phase = self.next_phase(step, rank, is_lease_free);
        } else {
            self.attempt.abandon();
        }
        self.announce_as_follower(step, rival.as_ref(), rank, is_vacant, min_epoch);

        let may_write = can_skip_probe
            || self.attempt.has_passed_link_probe()
            || live_rival.is_some_and(|rival| self.may_replace_unrenewed_holder(step, &rival));
        if may_write { Permission::WhenFree(min_epoch) } else { Permission::None }
    }

    /// The lowest epoch (`leaseTransitions`) with which this host may acquire the Lease: the one after the highest that
    /// any agent has claimed. `None` if no claim is known, or this host continues with its own epoch.
    fn min_epoch(&self, step: &Step<'_>) -> Option<u32> {
        if self.resumes_own_epoch(step) {
            None
        } else {
            step.lease_state.highest_epoch.map(next_epoch)
        }
    }

    /// Sets this host's duties from its `rank` in the order of takeover: whether it probes the holder, replies to other
    /// agents' intents to take over, and may acquire a free Lease without waiting.
    fn update_role(&mut self, step: &mut Step<'_>, rank: usize, is_holder_known: bool) {
        // The first few successors probe the holder. So does every agent with a vote (a delegate) that would take the
        // Lease at once.
        let is_preferred = self.candidate.is_eligible
            && !self.candidate.gives_others_head_start
            && step.members.is_delegate();
        step.lease_state.probes_holder = rank < SUCCESSOR_COUNT || is_preferred;
        step.lease_state.replies_to_intents = rank < SUCCESSOR_COUNT;

        // The first successor needs no jitter.
        self.candidate.is_first_successor = rank == 0 && is_holder_known;
        // A head start for others is pointless if they all give one too.
        let do_others_defer = step.lease_state.do_all_others_defer(step.now.boot, step.members);
        self.candidate.set_skips_head_start(step.now, do_others_defer);
    }

    /// Whether this host can continue with its epoch (`leaseTransitions`) instead of starting a new
    /// one: the Lease names it with the newest epoch, and no other agent has claimed that epoch
    /// too.
    fn resumes_own_epoch(&self, step: &Step<'_>) -> bool {
        // `newest_epoch` covers the Lease object and all claims, and `highest_epoch` only the claims.
        let is_newest = self.record().map(|record| record.transitions) == self.newest_epoch(step);
        let other_agents_epoch = step.lease_state.rival.as_ref().map(|rival| rival.claim.epoch);
        let is_contested =
            other_agents_epoch.is_some_and(|epoch| Some(epoch) == step.lease_state.highest_epoch);
        self.candidate.holds_lease() && is_newest && !is_contested
    }

    /// Whether this host may acquire the Lease without first probing the link for another owner. That holds if it is
    /// the only agent, or if the Lease is new or released and no agent's message suggests an owner.
    fn may_skip_link_probe(&self, step: &mut Step<'_>) -> bool {
        let Some(observed) = &self.candidate.observed else { return false };
        let Some(first_read_at) = self.first_read_at else { return false };

        // A missing Lease has no version. If it has merely been deleted, its last record is kept, whose renewal time is
        // not 0.
        let has_never_existed = observed.version.is_none() && observed.record.renewed == 0;
        // A release is not trusted at once, because an agent may have taken over since without writing the Lease. Until
        // then, a timer is set.
        let release_trusted_at = first_read_at + self.time_to_trust_release(step.lease_state);
        let is_released =
            observed.record.holder.is_empty() && step.reached_or_wake_at(release_trusted_at);
        let has_no_holder = has_never_existed || is_released;

        let is_claimed =
            self.current_rival(step).is_some_and(|rival| rival.claim.kind.claims_ownership());
        // Another agent vetoes a takeover if it believes that the holder still answers.
        let has_recent_veto =
            step.lease_state.last_veto_at.is_some_and(|at| step.now.boot < at + CLAIM_LIFETIME);

        let is_only_agent = step.members.is_empty();
        is_only_agent || (has_no_holder && !is_claimed && !has_recent_veto)
    }

    /// How long this process waits after its first read of the Lease before it trusts a release that it finds there.
    ///
    /// If it has seen an owner, be it another agent (`rival`) or itself, it only waits until every running agent has
    /// been heard. Otherwise it waits a whole lease duration: an agent may have taken over without writing the Lease,
    /// and been killed while its kernel still answers.
    fn time_to_trust_release(&self, lease_state: &LeaseState) -> Duration {
        let has_seen_owner = lease_state.rival.is_some() || lease_state.ended_tenure.is_some();
        if has_seen_owner { LISTENING_TIME } else { self.candidate.timing.lease }
    }

    /// Whether this host may take the Lease from a live `holder` that has lost the API server but still serves the VIPs
    /// (`Kept`). Such a holder may forward to outdated endpoints or to a dead API server. It normally hands over by
    /// itself first (`release_if_others_have_api`).
    ///
    /// This host must have reached the API server for a whole lease duration, and the holder's grace period must be
    /// over. A timer is set for the end of these waits.
    fn may_replace_unrenewed_holder(&self, step: &mut Step<'_>, holder: &Rival) -> bool {
        let lease = self.candidate.timing.lease;

        // A holder asks for a failover delay if a move would end connections, and then gets a longer grace period. That
        // does not apply if the VIP leads to the holder's own API server, which may be dead. `announces_deferrals` is
        // set only for such Leases.
        let leads_to_own_api_server = step.lease_state.announces_deferrals;
        let is_costly = !holder.failover_delay().is_zero() && !leads_to_own_api_server;
        let holder_grace = if is_costly { 2 * lease } else { lease / 2 };

        holder.claim.kind == ClaimKind::Kept
            && self.api_up_since.is_some_and(|since| step.reached_or_wake_at(since + lease))
            && step.reached_or_wake_at(holder.first_heard + holder_grace)
    }
}

//! What a follower tells the other agents about a Lease.

use super::{Phase, SUCCESSOR_COUNT};
use crate::lease::claim::{Claim, ClaimKind};
use crate::lease::group::Rival;
use crate::lease::succession::{Step, Succession};

impl Succession {
    /// Sets the message that a host without the Lease sends to the other agents. A report that the `holder` has failed
    /// takes precedence over this host's own plans.
    ///
    /// `rank` is this host's place in the order of takeover, `is_vacant` whether the Lease seems to have no owner, and
    /// `min_epoch` the lowest epoch with which this host would take over.
    pub(super) fn announce_as_follower(
        &self,
        step: &mut Step<'_>,
        holder: Option<&Rival>,
        rank: usize,
        is_vacant: bool,
        min_epoch: Option<u32>,
    ) {
        // A takeover that has just begun has set its own message. A release is announced in the next step, and a
        // message now would delay that, because messages are rate-limited.
        let has_begun_takeover = self.tenure.is_some();
        if has_begun_takeover || self.has_tenure_just_ended {
            return;
        }

        let failure_report = self.suspicion_claim(step, holder, rank, is_vacant);
        let own_plans = self.follower_claim(step, min_epoch.unwrap_or_default());
        step.lease_state.announce(failure_report.or(own_plans));
    }

    /// What a host without the Lease tells the other agents: `Intent` while it probes the link before a takeover, or
    /// `Reserve` if it is only a fallback and leaves the Lease to others.
    fn follower_claim(&self, step: &Step<'_>, epoch: u32) -> Option<Claim> {
        if matches!(self.attempt.phase, Phase::Checking(_)) {
            return Some(Claim { kind: ClaimKind::Intent, epoch });
        }

        let prefers_others = self.candidate.gives_others_head_start || !self.candidate.is_eligible;
        // A host whose interface for the VIPs is down always says so. Other reasons are announced only where that is
        // enabled.
        let leaves_lease_to_others = step.lease_state.has_lost_link
            || (step.lease_state.announces_deferrals && prefers_others);
        leaves_lease_to_others.then_some(Claim { kind: ClaimKind::Reserve, epoch })
    }

    /// Builds the message (`Suspicion`) that reports a failed `holder`. It is for a large cluster's agents without a
    /// vote, which do not probe the holder. Only the first few successors send it, and not while they are about to take
    /// over.
    fn suspicion_claim(
        &self,
        step: &Step<'_>,
        holder: Option<&Rival>,
        rank: usize,
        is_vacant: bool,
    ) -> Option<Claim> {
        let holder = holder?;
        // A host that lets others go first is not about to take over while it waits for its turn.
        let is_deferring =
            self.candidate.defers_to_others() && matches!(self.attempt.phase, Phase::Waiting(_));
        let is_about_to_take_over = is_vacant && !is_deferring;
        if is_about_to_take_over {
            return None;
        }

        let informs_non_voting_agents =
            rank < SUCCESSOR_COUNT && step.members.has_non_voting_agents();
        if !informs_non_voting_agents {
            return None;
        }

        let has_holder_failed =
            holder.claim.kind.claims_ownership() && step.members.is_down(&holder.node);
        has_holder_failed.then_some(Claim { kind: ClaimKind::Suspicion, ..holder.claim })
    }
}

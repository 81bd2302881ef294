//! Keeps a holder's claim that arrives before this host knows the Lease, as when it sees a new Service late.
//!
//! Otherwise a holder that dies before its next heartbeat would be replaced only when the Lease expires.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{LeaseState, Members};
use crate::lease::claim::{CLAIM_LIFETIME, Claim, ClaimKind, LeaseId};

#[derive(Debug, Default)]
pub(super) struct EarlyClaims {
    holders: BTreeMap<LeaseId, Holder>,
}

#[derive(Debug)]
struct Holder {
    node: String,
    heard_at: Duration,
    claim: Claim,
    delay_claim: Option<Claim>,
}

impl EarlyClaims {
    /// Handles a claim to a Lease that this host has no election for yet. Remembers who holds the
    /// Lease, and the failover delay that it asks for. Any other claim makes this host forget the
    /// holder.
    pub(super) fn hear(&mut self, now: Duration, from: &str, lease: LeaseId, claim: Claim) {
        if claim.kind == ClaimKind::Held {
            self.holders.insert(
                lease,
                Holder { node: from.to_owned(), heard_at: now, claim, delay_claim: None },
            );
            return;
        }

        let Some(holder) = self.holders.get_mut(&lease) else { return };
        if claim.kind == ClaimKind::Delay && holder.node == from {
            holder.delay_claim = Some(claim);
        } else {
            // The Lease may be changing hands.
            self.holders.remove(&lease);
        }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.holders.retain(|_, holder| now < holder.heard_at + CLAIM_LIFETIME);
    }

    /// Creates the state that tracks the agents' claims to `lease`. If messages of the holder arrived before, replays
    /// them: its claim to the Lease, and its request for a failover delay.
    pub(super) fn new_lease_state(&mut self, lease: LeaseId, members: &Members) -> LeaseState {
        let mut lease_state = LeaseState::default();
        if let Some(Holder { node, heard_at, claim, delay_claim }) = self.holders.remove(&lease) {
            lease_state.hear(heard_at, &node, claim, members);
            if let Some(delay_claim) = delay_claim {
                lease_state.hear(heard_at, &node, delay_claim, members);
            }
        }
        lease_state
    }
}

#[cfg(test)]
mod tests {
    use super::super::Group;
    use super::*;
    use crate::lease::claim::Message;

    const LEASE: LeaseId = LeaseId(7);

    /// A group that learns of the Lease `after` these claims of n2.
    fn late_group(kinds: &[ClaimKind], after: Duration) -> Group {
        let mut group = Group::new("n1".to_owned());
        group.set_members([("n2".to_owned(), true)].into());

        let claims = kinds.iter().map(|&kind| (LEASE, Claim { kind, epoch: 3 })).collect();
        group.receive(Duration::ZERO, "n2", Some(1), &Message { has_api: true, claims });
        group.poll(after);
        group.set_links(LEASE, [1].into());
        group
    }

    #[test]
    fn a_claim_that_precedes_its_lease_counts_until_it_ends() {
        let group = late_group(&[ClaimKind::Held, ClaimKind::Delay], Duration::ZERO);
        assert!(group.is_holder("n2"));
        assert_eq!(group.failover_delay(LEASE), Some(Duration::from_millis(3)));

        let released = late_group(&[ClaimKind::Held, ClaimKind::Released], Duration::ZERO);
        assert!(!released.is_holder("n2"));
        assert!(!late_group(&[ClaimKind::Held], CLAIM_LIFETIME).is_holder("n2"));
    }
}

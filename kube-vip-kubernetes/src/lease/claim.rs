//! What agents tell each other about their Leases.

use std::time::Duration;

use kube_vip_base::cadence;

use super::LeaseName;

/// How often a holder repeats its claims.
pub(super) const HEARTBEAT: Duration = cadence::ROUND;

/// A claim lapses after three lost heartbeats.
pub(super) const CLAIM_LIFETIME: Duration = cadence::LAPSE;

/// `leaseTransitions` has 31 bits.
const EPOCH_MASK: u32 = i32::MAX.unsigned_abs();

/// A Lease's name in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub u64);

impl LeaseId {
    pub fn of(lease: &LeaseName) -> Self {
        Self(hash(0, &lease.to_string()))
    }

    /// Orders the successors of this Lease, in the same way on all hosts.
    pub(super) fn score(self, node: &str) -> u64 {
        hash(self.0, node)
    }
}

/// FNV-1a with the splitmix64 finalizer. All versions must agree on it.
fn hash(seed: u64, text: &str) -> u64 {
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325 ^ seed, |hash: u64, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
}

/// The sender's relation to a Lease. The numbers are those of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimKind {
    /// It is checking whether it may take the Lease.
    Intent = 1,
    /// It objects to an intent, because the holder still answers it.
    Veto = 2,
    /// It is about to answer.
    Taking = 3,
    /// It answers, and renews the Lease.
    Held = 4,
    /// It answers without a current record.
    Kept = 5,
    /// It has stopped answering, and another agent may take over.
    Released = 6,
    /// It has stopped answering, in favour of a holder that sends no claims.
    Displaced = 7,
    /// It leaves a free Lease to any agent that does not say the same.
    Reserve = 8,
    /// The holder's host ignores its probes, and it leaves the Lease to others. For agents that do not probe.
    Suspicion = 9,
    /// Follows a holder's claim if a move would end connections. In place of an epoch, it has the milliseconds for
    /// which the holder may be silent.
    Delay = 10,
}

impl ClaimKind {
    /// The kind with this wire number, if this version knows it.
    pub fn of(number: u8) -> Option<Self> {
        use ClaimKind::{
            Delay, Displaced, Held, Intent, Kept, Released, Reserve, Suspicion, Taking, Veto,
        };
        [Intent, Veto, Taking, Held, Kept, Released, Displaced, Reserve, Suspicion, Delay]
            .into_iter()
            .find(|kind| *kind as u8 == number)
    }

    /// Whether the sender serves the Lease's VIPs, or is about to (`Taking`). A `Held` Lease is being renewed, and a
    /// `Kept` one is not.
    pub(super) fn claims_ownership(self) -> bool {
        matches!(self, Self::Taking | Self::Held | Self::Kept)
    }
}

/// One statement about one Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub kind: ClaimKind,
    /// The `leaseTransitions` that the sender has written, or will write.
    pub epoch: u32,
}

/// What an agent sends to all others. Each claim stands alone, so a message may be split.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The sender's API server answers, and it is eligible for some Lease.
    pub has_api: bool,
    pub claims: Vec<(LeaseId, Claim)>,
}

impl Message {
    pub fn new(has_api: bool, claims: Vec<(LeaseId, Claim)>) -> Self {
        Self { has_api, claims }
    }
}

pub(super) fn next_epoch(epoch: u32) -> u32 {
    epoch.wrapping_add(1) & EPOCH_MASK
}

pub(super) fn previous_epoch(epoch: u32) -> u32 {
    epoch.wrapping_sub(1) & EPOCH_MASK
}

/// Serial number arithmetic (RFC 1982 §3.2), because epochs wrap.
pub(super) fn is_newer(epoch: u32, than: u32) -> bool {
    (1..=EPOCH_MASK / 2).contains(&(epoch.wrapping_sub(than) & EPOCH_MASK))
}

pub(super) fn newest(epochs: impl IntoIterator<Item = Option<u32>>) -> Option<u32> {
    epochs.into_iter().flatten().reduce(|one, other| if is_newer(other, one) { other } else { one })
}

/// Decides a conflict: the newer epoch wins, then the greater node name.
pub(super) fn wins((epoch, node): (u32, &str), (other_epoch, other_node): (u32, &str)) -> bool {
    if epoch == other_epoch { node > other_node } else { is_newer(epoch, other_epoch) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_have_one_winner_across_the_wrap() {
        assert_eq!(next_epoch(EPOCH_MASK), 0);
        for (winner, loser) in
            [((2, "a"), (1, "b")), ((1, "b"), (1, "a")), ((0, "a"), (EPOCH_MASK, "b"))]
        {
            assert!(wins(winner, loser) && !wins(loser, winner), "{winner:?} {loser:?}");
        }
        assert_eq!(newest([Some(EPOCH_MASK), None, Some(1), Some(0)]), Some(1));
    }
}

//! The result of backend selection, passed to later stages.

use kube_vip_common::frontend;
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::table::Slot;

use super::{Action, Refusal, Verdict};

/// The packet's slot and where the packet came from.
#[derive(Clone, Copy)]
pub struct BackendChoice {
    pub slot: Slot,
    /// The number of the forwarding attempt (the position in a trusted TTL mark); `None` if the packet comes directly
    /// from a client.
    pub attempt: Option<u8>,
    /// The frontend is on a host address, so packets pass to the kernel instead of being rejected.
    pub is_host_address: bool,
    /// The frontend has source ranges.
    pub has_source_ranges: bool,
}

const ATTEMPT_SHIFT: u32 = 32;
const ATTEMPT_MASK: u64 = 0xf;
const HOST_ADDRESS: u64 = 1 << 36;
const HAS_SOURCE_RANGES: u64 = 1 << 37;

impl BackendChoice {
    /// Bundles the result of backend selection for later stages. `flags` are the frontend's. `attempt` counts how often
    /// the packet was passed on since a peer first forwarded it, and is `None` if it comes directly from a client.
    #[inline(always)]
    pub(super) const fn new(flags: u32, slot: Slot, attempt: Option<u8>) -> Self {
        Self {
            slot,
            attempt,
            is_host_address: flags & frontend::HOST_ADDRESS != 0,
            has_source_ranges: flags & frontend::RESTRICTED != 0,
        }
    }

    /// Packs the choice into one word, so that it can be passed between eBPF global functions: the slot (bits 0–31),
    /// the attempt number plus one, or 0 for none (bits 32–35), and the flags.
    #[inline(always)]
    pub const fn pack(self) -> u64 {
        let attempt = match self.attempt {
            Some(attempt) => attempt as u64 + 1,
            None => 0,
        };
        let host_address = if self.is_host_address { HOST_ADDRESS } else { 0 };
        let source_ranges = if self.has_source_ranges { HAS_SOURCE_RANGES } else { 0 };

        self.slot.to_bits() as u64 | attempt << ATTEMPT_SHIFT | host_address | source_ranges
    }

    /// Restores the choice from the word that [`Self::pack`] has built.
    #[inline(always)]
    pub const fn unpack(word: u64) -> Self {
        // The number of the forwarding attempt is stored plus one, so that 0 can mean that no peer has sent the packet.
        let attempt = match (word >> ATTEMPT_SHIFT & ATTEMPT_MASK) as u8 {
            0 => None,
            attempt => Some(attempt - 1),
        };

        let slot = Slot::from_bits(word as u32);
        Self {
            slot,
            attempt,
            is_host_address: word & HOST_ADDRESS != 0,
            has_source_ranges: word & HAS_SOURCE_RANGES != 0,
        }
    }

    /// Returns the same value, but hides it from the verifier. The verifier then walks the following code once, instead
    /// of once for each path that has led here.
    #[inline(always)]
    pub(super) fn hidden_from_verifier(self) -> Self {
        Self::unpack(merge_paths(self.pack()))
    }

    /// Whether a peer has forwarded the packet to this host.
    #[inline(always)]
    pub const fn is_from_peer(self) -> bool {
        self.attempt.is_some()
    }

    /// Whether this host handles a new connection: the slot is local or empty, or a peer has forwarded the packet. A
    /// peer is followed even if its table briefly differs from this host's.
    #[inline(always)]
    pub(super) const fn is_handled_here(self) -> bool {
        self.is_from_peer() || self.slot.node() == THIS_NODE || !self.slot.is_some()
    }

    /// Whether the connection may be on another host, even if this one has a record of it. That is so if its slot in
    /// the Maglev table has named other hosts before, or if a peer has already looked for the connection in vain.
    #[inline(always)]
    pub(super) const fn may_be_elsewhere(self) -> bool {
        self.slot.has_history() || self.is_second_chance()
    }

    /// Whether this is a second-chance packet: another host failed to find its connection.
    #[inline(always)]
    pub(super) const fn is_second_chance(self) -> bool {
        matches!(self.attempt, Some(1..))
    }

    /// Returns the verdict that rejects the packet. A client's packet to one of the host's own addresses passes to the
    /// kernel instead, because a local process may listen on that port.
    #[inline(always)]
    pub(super) const fn refuse(self, refusal: Refusal) -> Verdict {
        if self.is_host_address && !self.is_from_peer() {
            Verdict::done(Action::Pass)
        } else {
            Verdict::refuse(refusal)
        }
    }
}

/// Returns `word` unchanged, but makes the verifier forget its value, because a global function may return any number.
/// Paths that differed only in that value then look the same, so the verifier walks the following code once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn merge_paths(word: u64) -> u64 {
    core::hint::black_box(word)
}

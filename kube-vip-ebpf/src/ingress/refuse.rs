//! Rejects a packet with a TCP RST or an ICMP error.

use kube_vip_common::address::Address;
use kube_vip_common::rate::{self, Client};
use kube_vip_common::settings::LIMITS_ERRORS;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, Verdict, closed, drop_for_other_host, is_for_other_host, reset, unreachable};
use crate::family::Family;
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{count, maps};

stage!(run[refuse4, refuse6, tc_refuse4, tc_refuse6] = raw(stage));

/// How to reject a packet, and the counter to increment.
#[derive(Clone, Copy)]
pub enum Refusal {
    /// Send a TCP RST.
    Reset(Reason),
    /// Send ICMP destination unreachable.
    Unreachable(Reason),
    /// Send ICMP "fragmentation needed" or "packet too big" with this MTU.
    TooBig(u16),
    /// Let the kernel send the RST, because a forwarded frame does not reveal the next hop to the client.
    Closed(Reason),
    /// Drop silently.
    Dropped(Reason),
}

impl Refusal {
    /// Packs the kind (bits 0–7), the reason (bits 8–31) and the MTU (bits 32–47).
    #[inline(always)]
    pub const fn pack(self) -> u64 {
        let (kind, reason) = match self {
            Self::TooBig(mtu) => (TOO_BIG | (mtu as u64) << 32, Reason::TooBig),
            Self::Reset(reason) => (RESET, reason),
            Self::Unreachable(reason) => (UNREACHABLE, reason),
            Self::Closed(reason) => (CLOSED, reason),
            Self::Dropped(reason) => (DROPPED, reason),
        };
        kind | (reason as u64) << 8
    }
}

const RESET: u64 = 0;
const UNREACHABLE: u64 = 1;
const CLOSED: u64 = 2;
const TOO_BIG: u64 = 3;
const DROPPED: u64 = 4;

/// Rejects the packet as the packed [`Refusal`] says, and returns the final packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, packed_refusal: u64) -> u64 {
    Verdict::done(reject::<F>(packet, packed_refusal)).pack()
}

/// Takes a token from the bucket that limits ICMP errors, and returns whether one may be sent now. The limit prevents
/// reflection by spoofed sources (RFC 1812 §4.3.2.8, RFC 4443 §2.4 (f)). MTU errors are exempt, as in Linux
/// (`icmpv4_mask_allow`, net/ipv4/icmp.c).
#[inline(always)]
fn take_error_token() -> bool {
    // The Linux default for `icmp_msgs_per_sec`.
    const INTERVAL: u32 = rate::interval(1000);

    // One global bucket, under an unused frontend id.
    let bucket = Client { address: Address::default(), frontend: u32::MAX, pad: 0 };
    maps::SETTINGS.get(0).is_none_or(|settings| settings.flags & LIMITS_ERRORS == 0)
        || maps::admits(&bucket, INTERVAL)
}

/// Rejects the packet with a TCP RST, an ICMP error or a silent drop, as the packed [`Refusal`] says, and counts the
/// reason. The packet is dropped without an answer if it is for another host, cannot be answered, or exceeds the rate
/// limit of ICMP errors.
#[inline(always)]
fn reject<F: Family>(packet: &mut Packet<'_, impl Hook>, refusal: u64) -> Action {
    // The layout of `Refusal::pack`.
    const KIND_MASK: u64 = 0xff;
    const REASON_SHIFT: u32 = 8;
    const REASON_MASK: u32 = 0xff_ffff;
    const MTU_SHIFT: u32 = 32;
    /// Selects "destination unreachable" instead of "packet too big".
    const NO_MTU: u16 = 0;

    let ctx = packet.context();
    let ethernet = Cursor::new(packet).peek::<EthHdr>();
    if ethernet.is_none_or(|ethernet| is_for_other_host(ctx, &ethernet)) {
        return drop_for_other_host();
    }

    let outcome = match refusal & KIND_MASK {
        RESET => reset::answer::<F>(packet.reborrow()),
        UNREACHABLE if !take_error_token() => {
            count::reason(Reason::ErrorLimited);
            return Action::Drop;
        }
        UNREACHABLE => unreachable::answer::<F>(packet.reborrow(), NO_MTU),
        // MTU errors are exempt from the rate limit, as in Linux.
        TOO_BIG => unreachable::answer::<F>(packet.reborrow(), (refusal >> MTU_SHIFT) as u16),
        DROPPED => Some(Action::Drop),
        // The remaining kind is `CLOSED`: the kernel sends the RST.
        _ => closed::answer::<F>(packet.reborrow()),
    };

    match outcome {
        Some(action) => {
            count::reason_by_index((refusal >> REASON_SHIFT) as u32 & REASON_MASK);
            action
        }
        None => {
            count::reason(Reason::Unanswerable);
            Action::Drop
        }
    }
}

//! Tells a client that nobody serves it.

use kube_vip_common::address::Address;
use kube_vip_common::rate::{self, Client};
use kube_vip_common::settings::LIMITS_ERRORS;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, Verdict, closed, flooded, is_anothers, reset, unreachable};
use crate::family::Family;
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{count, maps};

stage!(run[refuse4, refuse6, tc_refuse4, tc_refuse6] = raw(stage));

/// How a client is told.
#[derive(Clone, Copy)]
pub enum Refusal {
    /// By a TCP RST.
    Reset(Reason),
    /// By an ICMP or ICMPv6 error.
    Unreachable(Reason),
    /// By an ICMP or ICMPv6 error that says how big a packet may be.
    TooBig(u16),
    /// By the kernel's own RST: an agent's frame does not say where its client is on the link.
    Closed(Reason),
    /// Not at all.
    Dropped(Reason),
}

impl Refusal {
    /// As a number, for the stage: how in the lowest byte, why above, a size above that.
    #[inline(always)]
    pub const fn pack(self) -> u64 {
        let (how, reason) = match self {
            Self::TooBig(mtu) => (TOO_BIG | (mtu as u64) << 32, Reason::TooBig),
            Self::Reset(reason) => (RESET, reason),
            Self::Unreachable(reason) => (UNREACHABLE, reason),
            Self::Closed(reason) => (CLOSED, reason),
            Self::Dropped(reason) => (DROPPED, reason),
        };
        how | (reason as u64) << 8
    }
}

const RESET: u64 = 0;
const UNREACHABLE: u64 = 1;
const CLOSED: u64 = 2;
const TOO_BIG: u64 = 3;
const DROPPED: u64 = 4;

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, refusal: u64) -> u64 {
    Verdict::Done(answer::<F>(packet, refusal)).pack()
}

/// Whether another error may be sent: somebody may have packets answered that name others as their senders (RFC 1812
/// §4.3.2.8, RFC 4443 §2.4 (f)). Sizes are always told, as by Linux (`icmpv4_mask_allow`, net/ipv4/icmp.c).
#[inline(always)]
fn errs_again() -> bool {
    // As many as Linux sends in a second (`icmp_msgs_per_sec`).
    const EACH: u32 = rate::interval(1000);
    // No frontend has that number.
    let all = Client { address: Address::default(), frontend: u32::MAX, pad: 0 };
    maps::SETTINGS.get(0).is_none_or(|it| it.flags & LIMITS_ERRORS == 0) || maps::admits(&all, EACH)
}

#[inline(always)]
fn answer<F: Family>(packet: &mut Packet<'_, impl Hook>, refusal: u64) -> Action {
    let ctx = packet.context();
    if Cursor::new(packet).peek::<EthHdr>().is_none_or(|ethernet| is_anothers(ctx, &ethernet)) {
        return flooded();
    }
    let answer = match refusal & 0xff {
        RESET => reset::answer::<F>(packet.reborrow()),
        UNREACHABLE if !errs_again() => {
            count::reason(Reason::ErrorLimited);
            return Action::Drop;
        }
        UNREACHABLE => unreachable::answer::<F>(packet.reborrow(), 0),
        TOO_BIG => unreachable::answer::<F>(packet.reborrow(), (refusal >> 32) as u16),
        DROPPED => Some(Action::Drop),
        _ => closed::answer::<F>(packet.reborrow()),
    };
    match answer {
        Some(action) => {
            count::numbered((refusal >> 8) as u32 & 0xff_ffff);
            action
        }
        None => {
            count::reason(Reason::Unanswerable);
            Action::Drop
        }
    }
}

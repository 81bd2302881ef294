//! Runs [`balance`] for a packet whose transport header [`classify`](super::classify) or
//! [`slow_path`](super::slow_path) has located. As a separate stage, it is verified once for all parsing paths.

use kube_vip_common::stats::Reason;

use super::verdict::{ADMIT_NAT_FLOW, NAT, STAGE_MASK, TRY_NAT_FLOW};
use super::{Arrival, BackendChoice, Refusal, TransportOffset, Verdict, balance};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::Packet;

stage!(run[located4, located6, tc_located4, tc_located6] = raw(stage));

/// Flag in the stage's argument, above the packed [`TransportOffset`]: the packet was decapsulated.
pub(super) const FROM_TUNNEL: u64 = 1 << 40;

/// Selects the backend for a packet. `arguments` packs the location of the transport header, and whether the packet
/// came out of a tunnel. Returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, arguments: u64) -> u64 {
    let offset = TransportOffset::from_bits(arguments);
    let arrival = if arguments & FROM_TUNNEL == 0 { Arrival::Link } else { Arrival::Tunnel };

    // A packet with a truncated header matches no frontend.
    let verdict = handle::<F>(packet, offset, arrival).unwrap_or(Verdict::NO_FRONTEND).pack();
    // NAT cannot rewrite SCTP ports, so an SCTP packet that would need it is refused.
    if offset.is_sctp() { without_nat(verdict) } else { verdict }
}

/// Parses the packet's headers and balances it. Returns `None` if they are truncated.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    offset: TransportOffset,
    arrival: Arrival,
) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = offset.headers::<F>(packet)?;
    Some(balance::handle::<F>(arrival, ctx, ethernet, ip, transport))
}

/// Replaces a packed verdict that would lead to NAT. It is used for SCTP, whose checksum prevents port rewriting (RFC
/// 9260 §6.8): a packet that needs NAT is refused, and one that would be looked up among the NAT flows goes straight to
/// the half-open table.
///
/// It works on the packed verdict, because LLVM leaves parts of an enum uninitialised, and older verifiers reject
/// reading those.
#[inline(always)]
fn without_nat(verdict: u64) -> u64 {
    match verdict & STAGE_MASK {
        NAT | ADMIT_NAT_FLOW => {
            let refusal = Refusal::Unreachable(Reason::NoBackendUnreachable);
            BackendChoice::unpack(verdict).refuse(refusal).pack()
        }
        TRY_NAT_FLOW => Verdict::try_half_open(BackendChoice::unpack(verdict)).pack(),
        _ => verdict,
    }
}

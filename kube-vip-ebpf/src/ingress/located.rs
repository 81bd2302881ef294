//! Balances packets whose transport header [`slow_path`](super::slow_path) has located: SCTP, first fragments and
//! packets with extension headers. It is a separate stage so that the verifier does not walk the balancer once for
//! every parsing path.

use kube_vip_common::stats::Reason;

use super::verdict::{KIND, NAT, NAT_OPEN, STRAY};
use super::{Arrival, Chosen, Refusal, TransportOffset, Verdict, balance};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::Packet;

stage!(run[located4, located6, tc_located4, tc_located6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let offset = TransportOffset::from_bits(word);
    // A packet with a truncated header matches no frontend.
    let word = handle::<F>(packet, offset).unwrap_or(Verdict::UNBALANCED).pack();
    if offset.is_sctp() { untranslated(word) } else { word }
}

#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    offset: TransportOffset,
) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = offset.headers::<F>(packet)?;
    Some(balance::handle::<F, false>(Arrival::Link, ctx, ethernet, ip, transport))
}

/// Replaces NAT verdicts for SCTP, whose checksum prevents port rewriting (RFC 9260 §6.8). It works on the packed
/// verdict, because LLVM leaves parts of the enum uninitialised.
#[inline(always)]
fn untranslated(word: u64) -> u64 {
    match word & KIND {
        NAT | NAT_OPEN => {
            let refusal = Refusal::Unreachable(Reason::NoBackendUnreachable);
            Chosen::unpack(word).refuse(refusal).pack()
        }
        STRAY => Verdict::unestablished(Chosen::unpack(word)).pack(),
        _ => word,
    }
}

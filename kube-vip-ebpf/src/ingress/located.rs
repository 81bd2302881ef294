//! TCP, UDP or SCTP whose header [`unusual`](super::slow_path) has found: behind options or extension
//! headers, or in a first fragment. It is balanced like any other, by a stage of its own: the verifier
//! would walk all of balancing once for each way to the header.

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
    // What has lost its header is no frontend's.
    let word = handle::<F>(packet, offset).unwrap_or(Verdict::Unbalanced).pack();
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

/// SCTP is not translated: its checksum covers ports, which might have to change (RFC 9260 §6.8). Told
/// by the numbers: of a verdict that is taken apart LLVM leaves some undefined.
#[inline(always)]
fn untranslated(word: u64) -> u64 {
    match word & KIND {
        NAT | NAT_OPEN => {
            let refusal = Refusal::Unreachable(Reason::NoBackendUnreachable);
            Chosen::unpack(word).refuse(refusal).pack()
        }
        STRAY => Verdict::Lost(Chosen::unpack(word)).pack(),
        _ => word,
    }
}

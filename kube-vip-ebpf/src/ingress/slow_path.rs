//! Classifies packets that [`classify`](super::classify) does not handle: extension headers, fragments,
//! and protocols other than TCP and UDP.

use network_types::eth::EthHdr;

use super::{
    Action, FIRST_FRAGMENT, TransportOffset, Verdict, error, fragments, is_for_other_host,
};
use crate::family::{Family, Payload, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;

stage!(run[unusual4, unusual6, tc_unusual4, tc_unusual6] = raw(stage));

/// Entry point of the stage that classifies fragments, extension headers, and protocols other than TCP and UDP. Returns
/// a packed [`Verdict`], with a flag for a first fragment.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    let mut fragment_flag = 0;
    let verdict = handle::<F>(packet, &mut fragment_flag);
    verdict.pack() | fragment_flag
}

/// Classifies a packet that is not plain TCP or UDP, and returns the verdict that names its next stage: for a non-first
/// fragment, an ICMP error, a packet with ports, or anything else.
///
/// For a first fragment, this also saves the key by which later fragments find it, and sets `fragment_flag`.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, fragment_flag: &mut u64) -> Verdict {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let (Some(ethernet), Some(ip)) = (cursor.take::<EthHdr>(), cursor.take::<F::Header>()) else {
        return Verdict::done(Action::Next);
    };

    let payload = F::skip_to_payload(ctx, ip, &mut cursor);
    match payload {
        Payload::LaterFragment => return Verdict::LATER_FRAGMENT,
        Payload::Protocol(protocol)
            if protocol == F::ICMP && error::is_icmp_error::<F>(&cursor) =>
        {
            return Verdict::ICMP_ERROR;
        }
        // Fragments addressed to another host are not tracked.
        Payload::FirstFragment(_) if !is_for_other_host(ctx, ethernet) => {
            fragments::save_key::<F>(ip, cursor.fragment);
            *fragment_flag = FIRST_FRAGMENT;
        }
        _ => {}
    }

    match payload.protocol() {
        Some(protocol @ (protocol::TCP | protocol::UDP | protocol::SCTP)) => {
            Verdict::select_backend(TransportOffset::of::<F>(protocol, &cursor, ctx))
        }
        _ => Verdict::NO_FRONTEND,
    }
}

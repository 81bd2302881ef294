//! Echo requests to a VIP (RFC 792, RFC 4443 §4.1), answered while it is owned or routed.

use kube_vip_common::checksum::Sum;
use kube_vip_common::mark::DEFAULT_TTL;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::Vip;
use network_types::eth::EthHdr;

use super::{Action, is_unicast, swap_macs};
use crate::family::Family;
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::{count, ownership};

/// Type and code of an echo request.
const REQUEST_V4: [u8; 2] = [8, 0];
const REQUEST_V6: [u8; 2] = [128, 0];
/// Type of an echo reply.
const REPLY_V4: u8 = 0;
const REPLY_V6: u8 = 129;

/// Turns an ICMP echo request for a VIP into its reply, or drops it if this host must not answer. Returns `None` if the
/// packet is not an echo request.
#[inline(always)]
pub(super) fn handle<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    cursor: &mut Cursor<'_>,
    vip: &Vip,
) -> Option<Action> {
    let request = if F::IS_V4 { REQUEST_V4 } else { REQUEST_V6 };
    let reply_type = if F::IS_V4 { REPLY_V4 } else { REPLY_V6 };
    if cursor.peek::<[u8; 2]>()? != request {
        return None;
    }

    let [icmp_type, code, checksum @ ..] = cursor.take::<[u8; 4]>()?;
    if !is_unicast(ethernet) || !ownership::receives(vip) {
        count::reason(Reason::EchoSwallowed);
        return Some(Action::Drop);
    }

    // Swapping the addresses does not affect the checksum; only the type does.
    let type_delta = Sum::default()
        .remove(u16::from_ne_bytes([*icmp_type, *code]).into())
        .add(u16::from_ne_bytes([reply_type, *code]).into());
    *checksum = type_delta.update(u16::from_ne_bytes(*checksum)).to_ne_bytes();
    *icmp_type = reply_type;

    F::swap_addresses(ip);
    F::set_ttl(ctx, ip, DEFAULT_TTL);
    swap_macs(ethernet);

    count::reason(Reason::EchoAnswered);
    Some(Action::Transmit)
}

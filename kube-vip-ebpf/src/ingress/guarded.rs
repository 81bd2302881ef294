//! Filters packets to a Service address that match no Service port. New connections to the host are dropped; replies
//! to its own connections pass.

use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, Verdict, transport};
use crate::count;
use crate::family::{Family, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;

stage!(run[guarded4, guarded6, tc_guarded4, tc_guarded6] = raw(stage));

/// Filters a packet to a Service address that matches no Service port. Replies to the host's own connections pass, and
/// anything that would open a new one is dropped. Returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    let (reason, action) = match opens_flow::<F>(packet) {
        Some(false) => (Reason::PassedUp, Action::Pass),
        // A packet without a readable transport header is dropped too.
        Some(true) | None => (Reason::NotServed, Action::Drop),
    };

    count::reason(reason);
    Verdict::done(action).pack()
}

/// Whether the packet opens a new flow; `None` if it has no readable transport header.
#[inline(always)]
fn opens_flow<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<bool> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let _ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;

    match F::skip_to_payload(ctx, ip, &mut cursor).protocol()? {
        protocol::TCP => Some(transport::parse(&mut cursor, protocol::TCP)?.opens_connection),
        // A datagram is a reply only if a connected socket matches it.
        protocol::UDP => {
            let ports = transport::parse(&mut cursor, protocol::UDP)?.ports;
            Some(!F::has_connected_socket(ctx, ip, ports))
        }
        // SCTP and ICMP are left to the kernel. A packet of any other protocol counts as a new flow.
        protocol => Some(protocol != protocol::SCTP && protocol != F::ICMP),
    }
}

//! What comes to an address of Services and to no port of theirs. Nobody is to reach this host by it, but
//! what this host itself has opened from there is answered.

use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, Verdict, transport};
use crate::count;
use crate::family::{Family, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::packet::Packet;

stage!(run[guarded4, guarded6, tc_guarded4, tc_guarded6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    let (reason, action) = match begins::<F>(packet) {
        Some(false) => (Reason::PassedUp, Action::Pass),
        _ => (Reason::NotServed, Action::Drop),
    };
    count::reason(reason);
    Verdict::Done(action).pack()
}

/// Whether a packet begins something; nothing where it does not say whose it is.
#[inline(always)]
fn begins<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<bool> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let _ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    match F::payload(ctx, ip, &mut cursor).protocol()? {
        protocol::TCP => Some(transport::parse(&mut cursor, protocol::TCP)?.opens),
        // A datagram does not say so, but a connected socket waits for answers.
        protocol::UDP => {
            let ports = transport::parse(&mut cursor, protocol::UDP)?.ports;
            Some(!F::is_awaited(ctx, ip, ports))
        }
        // What of SCTP is left to the kernel has no frontend. Control messages belong to no port.
        protocol => Some(protocol != protocol::SCTP && protocol != F::ICMP),
    }
}

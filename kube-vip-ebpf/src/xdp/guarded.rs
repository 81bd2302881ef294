//! What comes to an address of Services and to no port of theirs. Nobody is to reach this host by it, but
//! what this host itself has opened from there is answered.

use aya_ebpf::programs::XdpContext;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, Verdict, transport};
use crate::count;
use crate::family::{Family, protocol};
use crate::frame::Cursor;

#[inline(always)]
pub(crate) fn stage<F: Family>(ctx: XdpContext, _: u64) -> u64 {
    let (reason, action) = match begins::<F>(&ctx) {
        Some(false) => (Reason::PassedUp, Action::Pass),
        _ => (Reason::NotServed, Action::Drop),
    };
    count::reason(reason);
    Verdict::Done(action).pack()
}

/// Whether a packet begins something; nothing where it does not say whose it is.
#[inline(always)]
fn begins<F: Family>(ctx: &XdpContext) -> Option<bool> {
    let mut cursor = Cursor::new(ctx);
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

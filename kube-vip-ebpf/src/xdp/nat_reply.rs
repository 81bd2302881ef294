//! What a backend sends to the source address of a translated flow: it goes to the client.
//!
//! All hosts that elect look for such replies, because after a failover neighbours may still send them to the
//! previous owner.

use aya_ebpf::programs::XdpContext;
use kube_vip_common::nat::FIRST_PORT;
use kube_vip_common::settings::TRANSLATES;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, Verdict, is_anothers, locate, nat};
use crate::family::{Family, Rewriting as _};
use crate::frame::Cursor;
use crate::maps::{self, SETTINGS};
use crate::stage::Stages;
use crate::{count, ownership};

#[inline(always)]
pub(crate) fn stage<F: Family + Stages>(ctx: XdpContext, _: u64) -> u64 {
    handle::<F>(&ctx).unwrap_or(Verdict::Unbalanced).pack()
}

/// Nothing where the packet is no such reply.
#[inline(always)]
fn handle<F: Family + Stages>(ctx: &XdpContext) -> Option<Verdict> {
    if SETTINGS.get(0)?.flags & TRANSLATES == 0 {
        return None;
    }
    let transport = locate::transport::<F>(ctx)?;
    let mut cursor = Cursor::new(ctx);
    let ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let Some(to) = F::translation(&flow).filter(|to| to.is_reply()) else {
        let vip = maps::vip(&F::address(F::destination(ip)));
        let untold = maps::takes_over() || vip.is_some_and(ownership::may_be_told);
        if !untold || transport.ports.destination < FIRST_PORT || is_anothers(ctx, ethernet) {
            return None;
        }
        // Its record is on the way. The kernel would end the connection by an RST.
        count::reason(Reason::Unsettled);
        return Some(Verdict::Done(Action::Drop));
    };
    if to.link().ifindex == 0 {
        count::reason(Reason::NatClientUnknown);
        return Some(Verdict::Done(Action::Drop));
    }
    nat::known::<F>(ctx, ethernet, ip, transport, &flow, to, None)
}

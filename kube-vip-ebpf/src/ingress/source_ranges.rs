//! Who may use a frontend that is not for everybody: asked where a flow begins, since one that goes on was
//! let in.
//!
//! The backend's host checks, or the owner where it translates. An owner that only forwards has no flow state and
//! would have to check every packet.

use kube_vip_common::frontend::RESTRICTED;
use kube_vip_common::source;
use kube_vip_common::stats::Reason;
use network_types::eth::EthHdr;

use super::{Action, Verdict, flooded, is_anothers};
use crate::family::{Family, Ports};
use crate::frame::numbers;
use crate::hook::Hook;
use crate::{count, maps};

/// What becomes of a packet whose client is in none of the ranges; nothing where it is in one.
#[inline(always)]
pub(super) fn refusal<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    ip: &F::Header,
    ports: Ports,
) -> Option<Verdict> {
    let frontend = maps::frontend(F::frontend_key(F::destination(ip), ports))?;
    let client = numbers(&F::address(F::source(ip)).octets);
    // The flag once more: ranges go after it.
    if frontend.flags & RESTRICTED == 0
        || maps::may_use(frontend.id, client, source::bits(false, 128))
    {
        return None;
    }
    if is_anothers(ctx, ethernet) {
        return Some(Verdict::Done(flooded()));
    }
    count::reason(Reason::SourceExcluded);
    Some(Verdict::Done(Action::Drop))
}

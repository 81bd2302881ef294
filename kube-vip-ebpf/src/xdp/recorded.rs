//! The packet that began a flow, once that is recorded.

use aya_ebpf::programs::XdpContext;

use super::{Action, Chosen, Verdict, deliver, transport};
use crate::family::{Family, Record as _};
use crate::frame::length;
use crate::maps::BACKENDS;

#[inline(always)]
pub(crate) fn stage<F: Family>(ctx: XdpContext, word: u64) -> u64 {
    let verdict = handle::<F>(&ctx, Chosen::unpack(word), Verdict::port(word));
    verdict.unwrap_or(Verdict::Done(Action::Drop)).pack()
}

/// The record is made again, which costs less than to look it up. Nothing where the packet is not what the
/// caller saw.
#[inline(always)]
fn handle<F: Family>(ctx: &XdpContext, chosen: Chosen, client_port: u16) -> Option<Verdict> {
    let id = chosen.slot.backend();
    let backend = BACKENDS.get(id)?;
    let mut endpoint = F::endpoint(F::bytes(&backend.address), backend.port, id);
    *endpoint.client_port() = client_port;
    let (_, ip, transport) = transport::packet::<F>(ctx)?;
    let bytes = length(ctx, F::length(ip));
    Some(deliver::to::<F>(ip, transport, &endpoint, bytes, chosen))
}

//! To a peer, where the connection might have begun while that host had no agent, and is not translated.

use aya_ebpf::programs::XdpContext;

use super::transport::{self, Transport};
use super::{Chosen, Verdict, forward, pick};
use crate::family::Family;
use crate::maps::{self, NODES};
use crate::record;

/// Nothing where the packet is not what the caller saw.
#[inline(always)]
pub(crate) fn handle<F: Family>(ctx: &XdpContext, chosen: Chosen) -> Option<Verdict> {
    let (ethernet, ip, transport) = transport::packet::<F>(ctx)?;
    if !transport.opens && has_just_begun::<F>(ip, &transport) {
        return Some(Verdict::Lost(chosen));
    }
    let hop = F::hop(NODES.get(chosen.slot.node().into())?);
    Some(forward::to::<F>(ctx, ethernet, ip, hop, chosen.slot))
}

/// Whether a handshake may be under way here that began before the table changed. The host that the slot leads
/// to now would not give it back.
#[inline(always)]
fn has_just_begun<F: Family>(ip: &F::Header, transport: &Transport<'_>) -> bool {
    let (client, vip, ports) = (F::source(ip), F::destination(ip), transport.ports);
    maps::frontend(F::frontend_key(vip, ports))
        .is_some_and(|frontend| pick::is_settling(frontend, maps::clock()))
        && record::half::<F>(&F::tuple(client, vip, ports)).is_some()
}

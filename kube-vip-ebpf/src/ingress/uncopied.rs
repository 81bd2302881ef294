//! The middle of a connection without a record, while records are being copied from the maps of another
//! data plane: it began a moment ago, and its record is on the way. No table has changed since, so its
//! backend is the slot's.

use kube_vip_common::node::THIS_NODE;

use super::{Chosen, Verdict, deliver, transport};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::{Packet, length};
use crate::{maps, record};

stage!(run[uncopied4, uncopied6, tc_uncopied4, tc_uncopied6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let chosen = Chosen::unpack(word);
    handle::<F>(packet, chosen).unwrap_or(Verdict::Astray(chosen)).pack()
}

/// Nothing where that is not so, or where the connection may be elsewhere.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, chosen: Chosen) -> Option<Verdict> {
    let ctx = packet.context();
    let is_here = chosen.slot.node() == THIS_NODE && !chosen.may_be_elsewhere();
    if !is_here || !maps::takes_over() {
        return None;
    }
    let (_, ip, transport) = transport::headers::<F>(packet)?;
    if transport.begins() {
        return None;
    }
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let endpoint = record::presume::<F>(&flow, chosen.slot.backend())?;
    let bytes = length(ctx, F::length(ip));
    Some(deliver::to::<F>(ctx, ip, transport, &endpoint, bytes, chosen))
}

//! Delivers segments of unknown connections while an upgrade copies flow records from the old maps. Such a connection
//! began moments ago and no table has changed since, so its slot gives the backend.

use kube_vip_common::node::THIS_NODE;

use super::{BackendChoice, Verdict, deliver, transport};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::{Packet, frame_length};
use crate::{maps, record};

stage!(run[uncopied4, uncopied6, tc_uncopied4, tc_uncopied6] = raw(stage));

/// Delivers a segment whose flow record an upgrade has not copied from the old maps yet. Any other connection stays
/// unknown. Takes a packed [`BackendChoice`], and returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, packed_choice: u64) -> u64 {
    let choice = BackendChoice::unpack(packed_choice);
    handle::<F>(packet, choice).unwrap_or(Verdict::unknown_connection(choice)).pack()
}

/// Adopts a connection that is unknown only because an upgrade is still copying flow records from the old maps. It is
/// recorded as established with the backend that the table selects, and the segment is delivered.
///
/// Returns `None` if no copy is in progress, the flow is new, or the connection may be on another host.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, choice: BackendChoice) -> Option<Verdict> {
    let ctx = packet.context();
    // The table must select this host, and nothing may suggest that it has selected another one before.
    let is_here = choice.slot.node() == THIS_NODE && !choice.may_be_elsewhere();
    if !is_here || !maps::is_upgrade_copying_flows() {
        return None;
    }

    let (_, ip, transport) = transport::headers::<F>(packet)?;
    if transport.may_begin_flow() {
        return None;
    }

    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let flow_record = record::insert_established::<F>(&flow, choice.slot.backend())?;
    let bytes = frame_length(ctx, F::total_length(ip));
    Some(deliver::to_backend::<F>(ctx, ip, transport, &flow_record, bytes, choice))
}

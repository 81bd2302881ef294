//! Handles a new flow for which the tables have no room yet.
//!
//! A port that is left to the service proxy needs no record, because its unknown flows reach the kernel anyway.

use kube_vip_common::stats::Reason;

use super::{Action, BackendChoice, Verdict, deliver, transport};
use crate::count;
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::Packet;

stage!(run[unrecorded4, unrecorded6, tc_unrecorded4, tc_unrecorded6] = chosen(handle));

/// Handles a new flow for which the flow tables have no room yet. If a service proxy such as kube-proxy serves it, it
/// needs no record and passes to the kernel. Otherwise this returns `None`, which drops the packet.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, choice: BackendChoice) -> Option<Verdict> {
    let (_, ip, transport) = transport::headers::<F>(packet)?;

    // Later packets of the flow will be unknown here. Unknown packets reach the kernel only at a host address, and only
    // if they come directly from the client. The proxy appears as a backend with the frontend's own address and port.
    let id = choice.slot.backend();
    let is_for_proxy = choice.is_host_address
        && !choice.is_from_peer()
        && deliver::is_healthy_backend_at::<F>(id, F::destination(ip), transport.ports.destination);

    // If the slot has previous hosts, the later segments of an unrecorded TCP connection would be sent to them.
    if is_for_proxy && (transport.is_udp() || !choice.slot.has_history()) {
        return Some(Verdict::done(Action::Pass));
    }

    count::reason(Reason::FlowTableGrowing);
    None
}

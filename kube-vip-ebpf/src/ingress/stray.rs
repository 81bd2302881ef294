//! What has no place here: the middle of a connection that has no record (the handshake's last
//! segment, or one whose connection is elsewhere), and the first packet of a flow that an agent sends
//! to where no backend is. What is no handshake's is [`second`](super::second_chance)'s.

use kube_vip_common::stats::Reason;

use super::transport::{self, Transport};
use super::{Chosen, Verdict, deliver};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::{Packet, length};
use crate::{count, maps, record};

stage!(run[stray4, stray6, tc_stray4, tc_stray6] = chosen(handle));

/// Nothing where the packet is not what the caller saw.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, chosen: Chosen) -> Option<Verdict> {
    let ctx = packet.context();
    let (_, ip, transport) = transport::headers::<F>(packet)?;
    if !transport.begins() {
        let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
        if let Some(endpoint) = half_open::<F>(&flow, &transport, chosen) {
            let bytes = length(ctx, F::length(ip));
            return Some(deliver::to::<F>(ctx, ip, transport, &endpoint, bytes, chosen));
        }
    }
    Some(Verdict::Astray(chosen))
}

/// The backend of a connection whose client has not yet proved that it exists. It has by
/// acknowledging the number the backend chose, which only somebody at that address can know; what
/// acknowledges another one is the backend's to judge, and proves nothing. So is a reset that acknowledges
/// nothing: with it a client answers a backend that took its SYN for an old connection's (RFC 9293 §3.10.7.3),
/// and begins again.
#[inline(always)]
fn half_open<F: Family>(
    flow: &F::Tuple,
    transport: &Transport<'_>,
    chosen: Chosen,
) -> Option<F::Endpoint> {
    let endpoint = record::half::<F>(flow)?;
    let (client, _, ports) = F::tuple_parts(flow);
    let reply = record::reply_tuple::<F>(client, ports, &endpoint);
    let answer = record::answer::<F>(&reply);
    // The number may have its record in other maps still.
    let uncopied = answer == 0 && maps::takes_over();
    let declines = transport.signs.rst && !transport.signs.ack;
    let proved = transport.acknowledges != 0 && (transport.acknowledges == answer || uncopied);
    if proved {
        if !record::confirm::<F>(flow, &reply) {
            count::reason(Reason::FlowTableFull);
        }
    } else if !declines && chosen.may_be_elsewhere() {
        return None;
    }
    Some(endpoint)
}

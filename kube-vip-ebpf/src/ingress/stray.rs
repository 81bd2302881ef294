//! Handles packets without an established flow. Segments of half-open connections are delivered, and the final ACK
//! promotes the flow. All others continue to [`second_chance`](super::second_chance).

use kube_vip_common::stats::Reason;

use super::transport::{self, Transport};
use super::{Action, BackendChoice, Verdict, deliver};
use crate::family::{Family, Record as _};
use crate::hook::Hook;
use crate::packet::{Packet, frame_length};
use crate::{budget, count, maps, record};

stage!(run[stray4, stray6, tc_stray4, tc_stray6] = chosen(handle));

/// Delivers a segment of a half-open connection. The handshake's last ACK also makes the flow established. For any
/// other packet, the verdict says that its connection is unknown. Returns `None` if the headers cannot be parsed.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, choice: BackendChoice) -> Option<Verdict> {
    let ctx = packet.context();
    let (_, ip, transport) = transport::headers::<F>(packet)?;
    // A packet that may start a flow gets here if this host has no backend for it, or if its NAT flow has turned out to
    // be unusable. The stages for unknown connections forward it to another host, or refuse it.
    if transport.may_begin_flow() {
        return Some(Verdict::unknown_connection(choice));
    }

    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    // If the half-open record was lost, try to rebuild it from the backend that the Maglev table selects.
    let recorded = record::half_open_flow::<F>(&flow);
    let Some(mut flow_record) =
        recorded.or_else(|| recover_handshake::<F>(&flow, &transport, choice))
    else {
        return Some(Verdict::unknown_connection(choice));
    };
    // `Err` is no failure: it holds the verdict for a packet that is not delivered here.
    if let Err(verdict) = promote_if_acknowledged::<F>(&flow, &mut flow_record, &transport, choice)
    {
        return Some(verdict);
    }

    let bytes = frame_length(ctx, F::total_length(ip));
    Some(deliver::to_backend::<F>(ctx, ip, transport, &flow_record, bytes, choice))
}

/// Rebuilds the record of a handshake that the IPv4 flow cache has lost to a race or a flood. Returns a record for the
/// backend that the Maglev table selects, if the segment acknowledges that backend's SYN-ACK.
#[inline(always)]
fn recover_handshake<F: Family>(
    flow: &F::Tuple,
    transport: &Transport<'_>,
    choice: BackendChoice,
) -> Option<F::FlowRecord> {
    // `ack_number` is 0 if the segment has no ACK.
    if !F::IS_V4 || transport.ack_number == 0 {
        return None;
    }

    let id = choice.slot.backend();
    let backend = maps::BACKENDS.get(id)?;
    let flow_record = F::new_record(F::bytes(&backend.address), backend.port, id);

    // Only the client's direction was in the cache. The record of the backend's replies is still in the half-open
    // table, and has the ACK number that completes the handshake.
    let reply_record = record::half_open_reply::<F>(flow, &flow_record)?;
    (reply_record.expected_ack() == transport.ack_number).then_some(flow_record)
}

/// Makes a half-open flow established if the packet acknowledges the backend's sequence number, which a spoofing client
/// cannot know. `Ok` means that the packet is delivered, and `Err` holds the verdict if it is not.
///
/// Other segments go to the backend without promotion, unless the connection may be on another host.
///
/// An RST without ACK is always delivered. A backend in TIME-WAIT may answer a SYN with a mere ACK, and the client then
/// sends that RST before it retries (RFC 9293 §3.10.7.3).
#[inline(always)]
fn promote_if_acknowledged<F: Family>(
    flow: &F::Tuple,
    flow_record: &mut F::FlowRecord,
    transport: &Transport<'_>,
    choice: BackendChoice,
) -> Result<(), Verdict> {
    let (client, _, ports) = F::tuple_parts(flow);
    let reply = record::reply_tuple::<F>(client, ports, flow_record);
    let reply_record = maps::get(F::half_open_table(), &reply);
    // `expected_ack` is 0 until the backend has answered. `transport.ack_number` is 0 if the packet has no ACK.
    let expected_ack = reply_record.map_or(0, F::FlowRecord::expected_ack);

    // During an upgrade, the expected number may not have been copied from the old maps yet, so any number is accepted.
    let is_uncopied = expected_ack == 0 && maps::is_upgrade_copying_flows();
    let is_bare_reset = transport.tcp_flags.rst && !transport.tcp_flags.ack;
    let is_confirmed =
        transport.ack_number != 0 && (transport.ack_number == expected_ack || is_uncopied);

    if is_confirmed {
        // The table of established flows may have no room until the agent enlarges it.
        if !budget::reserve_established_entry(F::FLOW_GROUP) {
            count::reason(Reason::FlowTableGrowing);
            return Err(Verdict::done(Action::Drop));
        }
        if !record::confirm::<F>(flow, flow_record, &reply, reply_record) {
            count::reason(Reason::FlowTableFull);
        }
    } else if !is_bare_reset && choice.may_be_elsewhere() {
        // Later stages look for the connection on other hosts.
        return Err(Verdict::unknown_connection(choice));
    }
    Ok(())
}

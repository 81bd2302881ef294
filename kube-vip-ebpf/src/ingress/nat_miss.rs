//! Forwards a TCP segment to a peer after the NAT lookup missed. The lookup is needed for moved slots, whose
//! connections may predate the peer's agent.

use super::transport::Transport;
use super::{BackendChoice, Verdict, forward, locate, pick};
use crate::family::{Family, Record as _};
use crate::hook::Hook;
use crate::maps;
use crate::packet::Packet;
use crate::record;

stage!(run[left4, left6, tc_left4, tc_left6] = chosen(handle));

/// Handles a TCP segment whose Maglev slot has moved to a peer, and which has no NAT flow here. It is forwarded to that
/// peer, unless it completes a handshake that began on this host. Returns `None` if parsing or the node lookup fails.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, choice: BackendChoice) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    if !transport.opens_connection && completes_local_handshake::<F>(ip, &transport) {
        // The next stage makes the half-open flow established, and delivers the segment.
        return Some(Verdict::try_half_open(choice));
    }

    let hop = F::hop(maps::node(choice.slot)?);
    Some(forward::to_next_hop::<F>(ctx, ethernet, ip, hop, forward::Target::of(choice.slot)))
}

/// Whether the segment is the last ACK of a handshake that began on this host just before the Maglev table changed.
/// Such a segment must stay here, because the slot's new host would not send it back.
#[inline(always)]
fn completes_local_handshake<F: Family>(ip: &F::Header, transport: &Transport<'_>) -> bool {
    let client = F::source(ip);
    let vip = F::destination(ip);
    let ports = transport.ports;

    let has_just_changed = maps::frontend(F::frontend_key(vip, ports))
        .is_some_and(|frontend| pick::is_settling(frontend, maps::clock()));
    if !has_just_changed || transport.ack_number == 0 {
        return false;
    }

    let Some(flow_record) = record::half_open_flow::<F>(&F::tuple(client, vip, ports)) else {
        return false;
    };

    // The segment must acknowledge the backend's SYN-ACK. A half-open record alone proves nothing, because a refused
    // connection leaves one too.
    let reply = record::reply_tuple::<F>(F::source(ip), ports, &flow_record);
    maps::get(F::half_open_table(), &reply)
        .is_some_and(|reply_record| reply_record.expected_ack() == transport.ack_number)
}

//! A port for the client of a flow that begins. At a backend a client's port leads to one flow, so those
//! of several VIPs may want the same one. A flow that is over needs it no more, but its records stay until
//! the map is full.

use kube_vip_common::flow::{has_ended, is_forgotten};
use kube_vip_common::stats::Reason;

use super::deliver::is_over;
use super::{Chosen, Verdict, transport};
use crate::family::{Family, Ports, Record as _, protocol};
use crate::hook::Hook;
use crate::maps::{self, BACKENDS};
use crate::packet::Packet;
use crate::{count, record};

stage!(run[client_port4, client_port6, tc_client_port4, tc_client_port6] = chosen(handle));

/// Ports that are tried: the client's own and others.
const PORTS: u32 = 8;

/// Nothing where the packet is not what the caller saw.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, chosen: Chosen) -> Option<Verdict> {
    let (_, ip, transport::Transport { ports, .. }) = transport::headers::<F>(packet)?;
    let backend = BACKENDS.get(chosen.slot.backend())?;
    let (server, client) = (F::bytes(&backend.address), F::source(ip));
    for turn in 0..2 * PORTS {
        let number = turn % PORTS;
        // SCTP's checksum covers ports, so they stay (RFC 9260 §6.8).
        if number > 0 && ports.protocol == protocol::SCTP {
            continue;
        }
        let port = nth(ports, number);
        let replies = Ports { source: backend.port, destination: port, ..ports };
        // 0 is none (RFC 6335 §6).
        if port != 0 && is_free::<F>(&F::tuple(server, client, replies), turn >= PORTS) {
            return Some(Verdict::Begin(chosen, port));
        }
    }
    count::reason(Reason::FlowTableFull);
    None
}

/// A port that the backend may know the client by; the first is its own.
#[inline(always)]
const fn nth(ports: Ports, number: u32) -> u16 {
    /// Below it are those of well-known services (RFC 6335 §6).
    const FIRST: u32 = 1024;
    if number == 0 {
        return ports.source;
    }
    // Spread, so that clients that count their ports upwards do not meet themselves.
    let mixed = (ports.source as u32 ^ number << 16 ^ (ports.destination as u32) << 8)
        .wrapping_mul(0x9e37_79b1);
    (FIRST + (mixed >> 16) % (65536 - FIRST)) as u16
}

/// Whether no flow needs the tuple of these replies; what is left of one that is over goes. Who is in a
/// hurry takes it from a flow that has just begun, too, and from one that its backend may remember.
#[inline(never)]
fn is_free<F: Family>(reply: &F::Tuple, hurry: bool) -> bool {
    let (server, client, ports) = F::tuple_parts(reply);
    if let Some(vip) = maps::in_place(F::half(), reply) {
        if !hurry {
            return false;
        }
        // Not there any more is just as well, here and below.
        let _ = F::half().remove(record::flow_tuple::<F>(client, ports, vip));
        let _ = F::half().remove(reply);
    }
    let Some(vip) = maps::in_place(F::replies(), reply) else {
        return true;
    };
    let flow = record::flow_tuple::<F>(client, ports, vip);
    let now = maps::clock();
    let goes_on = maps::read(F::flows(), &flow, |backend| {
        let (address, port, _) = F::parts(backend);
        if address != server || port != ports.source {
            // It has begun anew, elsewhere.
            return false;
        }
        let (marks, seen) = (backend.marks(), backend.seen());
        match ports.protocol {
            protocol::UDP => !is_over(now, seen) || !is_over(now, vip.seen()),
            _ if hurry => !has_ended(marks, seen, now),
            _ => !is_forgotten(marks, seen, now),
        }
    });
    if goes_on == Some(true) {
        return false;
    }
    let _ = F::replies().remove(reply);
    true
}

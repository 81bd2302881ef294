//! Admits a new flow and selects its local backend.

use kube_vip_common::frontend::SILENT;
use kube_vip_common::node::{NAT, THIS_NODE};
use kube_vip_common::stats::Reason;
use kube_vip_common::table::Slot;

use super::forward::is_client_of;
use super::transport::{self, Transport};
use super::{Action, Chosen, Refusal, Verdict, balance, pick, rate_limit, source_ranges};
use crate::family::{Family, Ports};
use crate::hook::Hook;
use crate::maps;
use crate::packet::Packet;

stage!(run[open4, open6, tc_open4, tc_open6] = chosen(handle));

/// Admits a new flow that this host is to serve: selects its local backend, and checks the source ranges and the rate
/// limit. The verdict records the flow, refuses it, or passes it on. Returns `None` if the headers cannot be parsed.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, chosen: Chosen) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;

    let mut slot = chosen.slot;
    // Such a datagram has already been to other hosts, in search of an existing session.
    let has_visited = transport.is_udp() && chosen.is_second_chance();
    // A peer has sent the flow here although this host's slot is not local, so choose among the local backends. The
    // exception is a datagram that merely returns from its search to an empty slot.
    if chosen.from_agent() && slot.node() != THIS_NODE && (slot.is_some() || !has_visited) {
        slot = local_slot::<F>(ip, transport.ports);

        // SCTP is not translated.
        let stays_local = transport.is_sctp() || (has_visited && slot.is_some());
        if !stays_local && needs_nat::<F>(ip, chosen.slot) {
            // The peer forwarded this packet to the VIP's owner for NAT.
            return Some(Verdict::nat(chosen));
        }
    }

    if chosen.restricted
        && let Some(refusal) = source_ranges::refusal::<F>(ctx, ethernet, ip, transport.ports)
    {
        return Some(refusal);
    }

    if !slot.is_some() {
        // The peer's table differs, and this host's may be the newer one.
        if chosen.from_agent() && chosen.slot.is_some() {
            return Some(Verdict::unestablished(chosen));
        }
        return Some(chosen.refuse(no_backend::<F>(ip, &transport, chosen)));
    }

    if rate_limit::exceeded::<F>(ip, transport.ports) {
        return Some(Verdict::done(Action::Drop));
    }
    Some(Verdict::begin(Chosen { slot, ..chosen }, 0))
}

/// Whether the slot's backend can only be reached by NAT: its host has no agent, or the client runs on that host.
#[inline(always)]
fn needs_nat<F: Family>(ip: &F::Header, slot: Slot) -> bool {
    slot.is_some()
        && maps::node(slot)
            .is_some_and(|node| F::hop(node).way == NAT || is_client_of::<F>(ip, node))
}

/// Selects one of this host's own backends, for a packet that a peer has sent here although this host's table names
/// another host. Returns an empty slot if there is none.
#[inline(always)]
fn local_slot<F: Family>(ip: &F::Header, ports: Ports) -> Slot {
    let Some(frontend) = maps::frontend(F::frontend_key(F::destination(ip), ports)) else {
        return Slot::NONE;
    };
    pick::local(frontend, balance::hash::<F>(frontend, F::source(ip), F::destination(ip), ports))
}

/// How to reject a packet when the frontend has no backend.
#[inline(always)]
fn no_backend<F: Family>(ip: &F::Header, transport: &Transport<'_>, chosen: Chosen) -> Refusal {
    let key = F::frontend_key(F::destination(ip), transport.ports);
    let silent = maps::frontend(key).is_some_and(|frontend| frontend.flags & SILENT != 0);

    if silent {
        Refusal::Dropped(Reason::NoBackendDropped)
    } else if !transport.is_tcp() {
        Refusal::Unreachable(Reason::NoBackendUnreachable)
    } else if chosen.from_agent() {
        // A forwarded frame does not show the route to the client, so the kernel must send the RST.
        Refusal::Closed(Reason::NoBackendReset)
    } else {
        Refusal::Reset(Reason::NoBackendReset)
    }
}

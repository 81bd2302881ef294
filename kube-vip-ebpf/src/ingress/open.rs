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
    // Such a datagram has already visited other hosts, in search of an existing session.
    let has_visited = transport.is_udp() && chosen.is_second_chance();
    // If a peer has sent the flow here although this host's table names another host or none, choose among the local
    // backends. The exception is a datagram that merely returns from its visits to an empty slot.
    if chosen.is_from_peer() && slot.node() != THIS_NODE && (slot.is_some() || !has_visited) {
        slot = local_slot::<F>(ip, transport.ports);

        // SCTP cannot use NAT, and a datagram that has visited other hosts takes a local backend if there is one.
        let stays_local = transport.is_sctp() || (has_visited && slot.is_some());
        if !stays_local && needs_nat::<F>(ip, chosen.slot) {
            // The peer forwarded this packet to the VIP's owner for NAT.
            return Some(Verdict::nat(chosen));
        }
    }

    if chosen.has_source_ranges
        && let Some(verdict) =
            source_ranges::drop_if_excluded::<F>(ctx, ethernet, ip, transport.ports)
    {
        return Some(verdict);
    }

    if !slot.is_some() {
        // There is no local backend, but this host's table names another host, and may be newer than the peer's. This
        // verdict lets a later stage forward the packet there.
        if chosen.is_from_peer() && chosen.slot.is_some() {
            return Some(Verdict::unestablished(chosen));
        }
        return Some(chosen.refuse(refusal_without_backend::<F>(ip, &transport, chosen)));
    }

    if !rate_limit::take_token::<F>(ip, transport.ports) {
        return Some(Verdict::done(Action::Drop));
    }
    Some(Verdict::create_flow(Chosen { slot, ..chosen }, Verdict::KEEP_PORT))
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
    pick::local_slot(
        frontend,
        balance::hash::<F>(frontend, F::source(ip), F::destination(ip), ports),
    )
}

/// Chooses how to reject a packet whose frontend has no backend: silently if the frontend asks for that, with an RST
/// for TCP, and otherwise with an ICMP error.
#[inline(always)]
fn refusal_without_backend<F: Family>(
    ip: &F::Header,
    transport: &Transport<'_>,
    chosen: Chosen,
) -> Refusal {
    let key = F::frontend_key(F::destination(ip), transport.ports);
    let drops_silently = maps::frontend(key).is_some_and(|frontend| frontend.flags & SILENT != 0);

    if drops_silently {
        Refusal::Dropped(Reason::NoBackendDropped)
    } else if !transport.is_tcp() {
        Refusal::Unreachable(Reason::NoBackendUnreachable)
    } else if chosen.is_from_peer() {
        // A forwarded frame does not show the route to the client, so the kernel must send the RST.
        Refusal::Closed(Reason::NoBackendReset)
    } else {
        Refusal::Reset(Reason::NoBackendReset)
    }
}

//! Admits a new flow and selects its local backend.

use kube_vip_common::frontend::SILENT;
use kube_vip_common::node::{NAT, THIS_NODE};
use kube_vip_common::stats::Reason;
use kube_vip_common::table::Slot;

use super::forward::is_client_on_node;
use super::transport::{self, Transport};
use super::{Action, BackendChoice, Refusal, Verdict, balance, pick, rate_limit, source_ranges};
use crate::family::{Family, Ports};
use crate::hook::Hook;
use crate::maps;
use crate::packet::Packet;

stage!(run[open4, open6, tc_open4, tc_open6] = chosen(handle));

/// Admits a new flow that this host is to serve: selects its local backend, and checks the source ranges and the rate
/// limit. The verdict records the flow, refuses it, or passes it on. Returns `None` if the headers cannot be parsed.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, choice: BackendChoice) -> Option<Verdict> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = transport::headers::<F>(packet)?;

    let mut slot = choice.slot;
    // UDP has no SYN, so hosts pass an unknown datagram around to find its session. `has_visited` says that this
    // datagram has already been passed on.
    let has_visited = transport.is_udp() && choice.is_second_chance();
    // A peer may send a flow here although this host's table (`choice.slot`) names another host, or none. A local
    // backend then takes it. The exception is a datagram that returns from its search while the table is empty.
    if choice.is_from_peer() && slot.node() != THIS_NODE && (slot.is_some() || !has_visited) {
        slot = local_slot::<F>(ip, transport.ports);

        // SCTP cannot use NAT, and a datagram that has searched other hosts takes a local backend if there is one.
        let stays_local = transport.is_sctp() || (has_visited && slot.is_some());
        if !stays_local && needs_nat::<F>(ip, choice.slot) {
            // The peer forwarded this packet to the VIP's owner for NAT.
            return Some(Verdict::nat(choice));
        }
    }

    if choice.has_source_ranges
        && let Some(verdict) =
            source_ranges::drop_if_excluded::<F>(ctx, ethernet, ip, transport.ports)
    {
        return Some(verdict);
    }

    if !slot.is_some() {
        // There is no local backend, but this host's table names another host, and may be newer than the peer's. This
        // verdict leads to the stages for unknown connections, which forward the packet to that host.
        if choice.is_from_peer() && choice.slot.is_some() {
            return Some(Verdict::try_half_open(choice));
        }
        return Some(choice.refuse(refusal_without_backend::<F>(ip, &transport, choice)));
    }

    if !rate_limit::take_token::<F>(ip, transport.ports) {
        return Some(Verdict::done(Action::Drop));
    }
    Some(Verdict::create_flow(BackendChoice { slot, ..choice }, Verdict::KEEP_PORT))
}

/// Whether the slot's backend can only be reached by NAT: its host has no agent, or the client runs on that host.
#[inline(always)]
fn needs_nat<F: Family>(ip: &F::Header, slot: Slot) -> bool {
    slot.is_some()
        && maps::node(slot)
            .is_some_and(|node| F::hop(node).way == NAT || is_client_on_node::<F>(ip, node))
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
    choice: BackendChoice,
) -> Refusal {
    let key = F::frontend_key(F::destination(ip), transport.ports);
    let drops_silently = maps::frontend(key).is_some_and(|frontend| frontend.flags & SILENT != 0);

    if drops_silently {
        Refusal::Dropped(Reason::NoBackendDropped)
    } else if !transport.is_tcp() {
        Refusal::Unreachable(Reason::NoBackendUnreachable)
    } else if choice.is_from_peer() {
        // The frame has the peer's MAC address, so it cannot simply be turned around. `Closed` delivers it to a closed
        // port, and the kernel routes the RST to the client.
        Refusal::Closed(Reason::NoBackendReset)
    } else {
        Refusal::Reset(Reason::NoBackendReset)
    }
}

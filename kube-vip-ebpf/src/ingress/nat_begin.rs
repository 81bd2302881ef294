//! Completes a new NAT flow after port allocation: inserts the forward entry and sends the first packet.

use kube_vip_common::address::Address;
use kube_vip_common::frontend::FROM_NODE;
use kube_vip_common::nat::{self, PortRange};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::stats::Reason;

use super::nat::{link_of, remove_flow, translate_and_send};
use super::{Action, BackendChoice, NO_ARGUMENT, Verdict, locate};
use crate::family::{Family, NatEntry as _, NatState, Ports, Translation};
use crate::hook::Hook;
use crate::maps::{self, BACKENDS, NODES, SETTINGS};
use crate::packet::Packet;
use crate::{count, handshake, record};

stage!(run[nat_begin4, nat_begin6, tc_nat_begin4, tc_nat_begin6] = raw(stage));

/// Records a new NAT flow and sends its first packet. `arguments` packs the chosen backend and the reserved SNAT port.
/// Returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, arguments: u64) -> u64 {
    let verdict = handle::<F>(packet, BackendChoice::unpack(arguments), Verdict::port(arguments));
    verdict.unwrap_or(Verdict::done(Action::Drop)).pack()
}

/// Completes a new NAT flow for which the source port `port` has been reserved: inserts the entry for the client's
/// direction, and translates and sends the first packet. Drops the packet if the insert fails. Returns `None` if
/// parsing or a map lookup fails.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    choice: BackendChoice,
    port: u16,
) -> Option<Verdict> {
    const INITIAL_STATE: u16 = 0;
    const FROM_CLIENT: bool = false;

    let ctx = packet.context();
    // Find the transport header. Its offset and protocol are packed into one word.
    let transport_location = locate::run::<F>(packet, NO_ARGUMENT);
    let (_, ip, transport) = locate::headers_at::<F>(packet, transport_location)?;
    let ports = transport.ports;
    let flow = F::tuple(F::source(ip), F::destination(ip), ports);

    // Apply the packet's TCP flags to the initial connection state.
    let state = nat::next(INITIAL_STATE, FROM_CLIENT, transport.tcp_flags);
    let forward_entry = forward_entry::<F>(F::destination(ip), ports, choice, port, state)?;
    if !F::nat_insert(&flow, &forward_entry) {
        // This releases the reply entry, with which the port was reserved.
        remove_flow::<F>(&flow, &forward_entry);
        count::reason(Reason::FlowTableFull);
        return Some(Verdict::done(Action::Drop));
    }

    handshake::count(forward_entry.backend(), handshake::OPENED);
    record::replicate::<F>(&flow);

    // Parsing again avoids keeping the header pointers on the stack.
    let (ethernet, ip, transport) =
        locate::headers_at::<F>(packet, core::hint::black_box(transport_location))?;
    Some(translate_and_send::<F>(ctx, ethernet, ip, transport, F::nat_entry(&flow)?))
}

/// Builds the NAT entry for a client's packets to `vip`, with the connection `state`. It rewrites their destination to
/// the backend in `choice`, and their source to the frontend's SNAT address and `port`.
#[inline(always)]
fn forward_entry<F: Family>(
    vip: F::Bytes,
    ports: Ports,
    choice: BackendChoice,
    port: u16,
    state: u16,
) -> Option<F::Nat> {
    let id = choice.slot.backend();
    let backend = BACKENDS.get(id)?;
    let (source, _) = snat_source::<F>(vip, ports, choice)?;

    Some(F::nat_value(&Translation {
        source,
        destination: F::bytes(&backend.address),
        ports: Ports { source: port, destination: backend.port, protocol: ports.protocol },
        backend: id,
        reply: false,
        link: link_of(F::hop(maps::node(choice.slot)?)),
        tracking: NatState { state, seen: maps::clock() },
    }))
}

/// Returns the source address and the range of source ports for NAT flows of the frontend at `vip`. The address is the
/// VIP itself, unless the frontend asks for this host's address with the flag `FROM_NODE`.
#[inline(always)]
pub(super) fn snat_source<F: Family>(
    vip: F::Bytes,
    ports: Ports,
    choice: BackendChoice,
) -> Option<(F::Bytes, PortRange)> {
    let frontend = maps::frontend(F::frontend_key(vip, ports))?;
    if frontend.flags & FROM_NODE == 0 {
        return Some((vip, PortRange::OF_VIP));
    }

    // The `NODES` entry for a NAT backend describes a next hop, not a host. Its address field holds the source address
    // that this host uses towards that hop. If the field is zero, this host's main address is used.
    let hop_index = maps::node_index(choice.slot);
    let has_source = F::node_address(NODES.get(hop_index)?) != F::bytes(&Address::default());
    let node = if has_source { hop_index } else { THIS_NODE.into() };
    let host_address = F::node_address(NODES.get(node)?);
    Some((host_address, SETTINGS.get(0)?.nat_ports))
}

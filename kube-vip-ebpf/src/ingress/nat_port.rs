//! Allocates the source port of a NAT flow. It is a separate stage because the search needs most of the stack.
//!
//! A backend that closed first keeps the port in TIME-WAIT, and accepts only a SYN with a higher sequence number or
//! timestamp. It answers another with an ACK. The client resets that, which ends TIME-WAIT, and repeats its SYN. So a
//! client's port keeps its NAT port from one connection to the next, and others get it only when ports are scarce.

use kube_vip_common::nat::{self, PORT_TRIES, PortRange};

use super::nat::client_link;
use super::nat_begin::snat_source;
use super::{Action, BackendChoice, Verdict, locate};
use crate::event;
use crate::family::{Family, NatState, Ports, Translation, protocol};
use crate::hook::Hook;
use crate::maps::{self, BACKENDS};
use crate::packet::Packet;

stage!(run[nat_seek4, nat_seek6, tc_nat_seek4, tc_nat_seek6] = raw(stage));

/// The result of a round that has found no free port.
const NO_PORT: u16 = 0;

/// Runs one round of the search for a new NAT flow's source port. `arguments` packs the chosen backend and the round's
/// number. If no port is free, the packed verdict asks for another round, up to [`MAX_ROUNDS`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, arguments: u64) -> u64 {
    let ctx = packet.context();
    // `None` is an error, whereas `NO_PORT` means that this round has found no free port.
    let Some(reserved_port) = try_ports::<F>(packet, arguments) else {
        return Verdict::done(Action::Drop).pack();
    };

    // The search has unpacked `arguments` too. `black_box` keeps LLVM from holding those fields on the stack until
    // here.
    let arguments = core::hint::black_box(arguments);
    let choice = BackendChoice::unpack(arguments);
    let round = Verdict::search_round(arguments);
    let verdict = match reserved_port {
        NO_PORT if u32::from(round) + 1 < MAX_ROUNDS => Verdict::search_nat_port(choice, round + 1),
        NO_PORT => report_exhaustion(ctx, choice),
        reserved_port => Verdict::record_nat_flow(choice, reserved_port),
    };
    verdict.pack()
}

/// Reports port exhaustion and drops the packet.
#[inline(always)]
fn report_exhaustion(ctx: impl Hook, choice: BackendChoice) -> Verdict {
    if let Some(backend) = BACKENDS.get(choice.slot.backend()) {
        event::ports_exhausted(ctx, backend.address);
    }
    Verdict::done(Action::Drop)
}

/// Ports tried per call. The verifier walks every loop iteration, but checks a global function only once.
const TRIES_PER_ROUND: u32 = 4;
/// Maximum calls of this stage per packet.
pub(super) const MAX_ROUNDS: u32 = PORT_TRIES / TRIES_PER_ROUND;
/// From this round on, ports are scarce.
const SCARCE_ROUND: u32 = MAX_ROUNDS / 2;

/// Tries a few source ports for a new NAT flow, and reserves a free one by inserting the flow's reply entry. Returns
/// that port, [`NO_PORT`] if none was free, or `None` if parsing or a map lookup fails.
///
/// The search calls this function once per round. `arguments` packs the chosen backend and the round's number. In the
/// first round, it may instead have the NAT port of a connection that this flow replaces.
#[inline(always)]
fn try_ports<F: Family>(packet: &mut Packet<'_, impl Hook>, arguments: u64) -> Option<u16> {
    const INITIAL_STATE: u16 = 0;
    const FROM_CLIENT: bool = false;

    let ctx = packet.context();
    let choice = BackendChoice::unpack(arguments);
    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    let vip = F::destination(ip);
    let ports = transport.ports;

    // The reply entry rewrites the backend's replies so that they come from the VIP and go to the client.
    let reply_entry = F::nat_value(&Translation {
        source: vip,
        destination: F::source(ip),
        ports: Ports {
            source: ports.destination,
            destination: ports.source,
            protocol: ports.protocol,
        },
        backend: choice.slot.backend(),
        reply: true,
        link: client_link(ctx, ethernet, choice),
        tracking: NatState {
            // Both entries start in the state after this packet.
            state: nat::next(INITIAL_STATE, FROM_CLIENT, transport.tcp_flags),
            seen: maps::clock(),
        },
    });

    let backend = BACKENDS.get(choice.slot.backend())?;
    let (snat_address, port_range) = snat_source::<F>(vip, ports, choice)?;

    // The search starts with the port of the replaced connection, or else with the client's own.
    let first_port = Verdict::former_port_or(arguments, ports.source);
    let reply_ports =
        Ports { source: backend.port, destination: first_port, protocol: ports.protocol };
    // After many failed rounds, the ports of recently closed connections are taken too.
    let are_ports_scarce = u32::from(Verdict::search_round(arguments)) >= SCARCE_ROUND;

    let backend_address = F::bytes(&backend.address);
    Some(reserve_port::<F>(
        ctx,
        backend_address,
        snat_address,
        reply_ports,
        port_range,
        &reply_entry,
        are_ports_scarce,
    ))
}

/// Tries a few SNAT ports in `range`, and reserves a free one by inserting `reply_entry`. Returns that port, or
/// [`NO_PORT`]. With `are_ports_scarce`, recently closed connections give up their ports too.
///
/// `reply_ports` are those of a reply from `server` to `snat_address`. The search starts at `reply_ports.destination`.
/// That is normally the client's own source port, which is random (RFC 6056) and usually free. Only the reply tuple
/// must be unique, so each server has the full range.
#[inline(always)]
fn reserve_port<F: Family>(
    ctx: impl Hook,
    server: F::Bytes,
    snat_address: F::Bytes,
    mut reply_ports: Ports,
    range: PortRange,
    reply_entry: &F::Nat,
    are_ports_scarce: bool,
) -> u16 {
    for _ in 0..TRIES_PER_ROUND {
        // Skip frontend ports, where replies would be balanced as client traffic.
        if range.contains(reply_ports.destination)
            && !maps::is_frontend(F::frontend_key(snat_address, reply_ports))
        {
            let reply = F::tuple(server, snat_address, reply_ports);
            if try_free_reply_tuple::<F>(ctx, &reply, are_ports_scarce)
                && F::nat_insert(&reply, reply_entry)
            {
                return reply_ports.destination;
            }
        }
        // A counter that all searches share selects the next port.
        reply_ports.destination = range.nth(maps::next_port_attempt());
    }
    NO_PORT
}

/// Whether a new NAT flow can use this 5-tuple for its replies. Deletes an expired flow that holds it; if ports are
/// scarce, a connection that both ends have closed counts as expired.
#[inline(never)]
fn try_free_reply_tuple<F: Family>(
    ctx: impl Hook,
    reply: &F::Tuple,
    are_ports_scarce: bool,
) -> bool {
    let Some(NatState { state, seen }) = F::nat_state(reply) else {
        // No NAT flow has the tuple, but a socket of this host may have taken the port before the agent reserved the
        // NAT ports.
        return !F::has_connection(ctx, reply);
    };

    let (_, _, ports) = F::tuple_parts(reply);
    let now = maps::clock();
    let is_expired = nat::is_idle(seen, now, state, ports.protocol == protocol::TCP)
        || (are_ports_scarce && nat::is_finished(seen, now, state));
    if !is_expired {
        return false;
    }

    if let Some(client_tuple) = F::nat_opposite_key(reply) {
        F::nat_remove(&client_tuple);
    }
    F::nat_remove(reply)
}

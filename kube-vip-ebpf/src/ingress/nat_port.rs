//! A source port for a translated flow. It is a stage of its own because the search needs most of
//! the stack.

use kube_vip_common::nat::{self, PORT_TRIES, PortRange};

use super::nat::client_link;
use super::nat_begin::source;
use super::{Action, Chosen, Verdict, locate};
use crate::event;
use crate::family::{Family, Life, Ports, Translation, protocol};
use crate::hook::Hook;
use crate::maps::{self, BACKENDS};
use crate::packet::Packet;

stage!(run[nat_seek4, nat_seek6, tc_nat_seek4, tc_nat_seek6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let ctx = packet.context();
    let Some(port) = handle::<F>(packet, Chosen::unpack(word)) else {
        return Verdict::Done(Action::Drop).pack();
    };
    // Unpacked once more, its parts take no stack during the search.
    let word = core::hint::black_box(word);
    let (chosen, turn) = (Chosen::unpack(word), Verdict::turn(word));
    let verdict = match port {
        0 if u32::from(turn) + 1 < TURNS => Verdict::NatSeek(chosen, turn + 1),
        0 => exhausted(ctx, chosen),
        port => Verdict::NatBegin(chosen, port),
    };
    verdict.pack()
}

/// No port was found.
#[inline(always)]
fn exhausted(ctx: impl Hook, chosen: Chosen) -> Verdict {
    if let Some(backend) = BACKENDS.get(chosen.slot.backend()) {
        event::ports_exhausted(ctx, backend.address);
    }
    Verdict::Done(Action::Drop)
}

/// Ports that are tried in a run of the stage: the verifier walks each round of a loop, and none of a
/// second run.
const TRIES: u32 = 4;
/// Runs until the search is in vain.
pub(super) const TURNS: u32 = PORT_TRIES / TRIES;

/// The port, 0 where none was free; nothing where the packet is not what the caller saw.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, chosen: Chosen) -> Option<u16> {
    let ctx = packet.context();
    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    let (vip, ports) = (F::destination(ip), transport.ports);
    let back = F::nat_value(&Translation {
        source: vip,
        destination: F::source(ip),
        ports: Ports {
            source: ports.destination,
            destination: ports.source,
            protocol: ports.protocol,
        },
        backend: chosen.slot.backend(),
        reply: true,
        link: client_link(ctx, ethernet, chosen),
        life: Life { state: nat::next(0, false, transport.signs), seen: maps::clock() },
    });
    let backend = BACKENDS.get(chosen.slot.backend())?;
    let (source, range) = source::<F>(vip, ports)?;
    let server =
        Ports { source: backend.port, destination: ports.source, protocol: ports.protocol };
    Some(take::<F>(F::bytes(&backend.address), source, server, range, &back))
}

/// Finds a port that is free towards a server and records what comes back to it; 0 where none was
/// free. `ports` are the server's and the client's.
///
/// The client's own is tried first: it chose it at random (RFC 6056), and most are free. The tuple
/// that a reply will have says whether a port is taken, so each server has all of them.
#[inline(always)]
fn take<F: Family>(
    server: F::Bytes,
    source: F::Bytes,
    mut ports: Ports,
    range: PortRange,
    back: &F::Nat,
) -> u16 {
    let tcp = ports.protocol == protocol::TCP;
    for _ in 0..TRIES {
        // A frontend's port is a client's destination, never a source.
        if range.contains(ports.destination) && !maps::is_frontend(F::frontend_key(source, ports)) {
            let reply = F::tuple(server, source, ports);
            if is_free::<F>(&reply, tcp) && F::nat_insert(&reply, back) {
                return ports.destination;
            }
        }
        ports.destination = range.nth(maps::next_try());
    }
    0
}

/// Whether nobody has the port any more; what is left of a connection that is gone goes.
#[inline(never)]
fn is_free<F: Family>(reply: &F::Tuple, tcp: bool) -> bool {
    let Some(Life { state, seen }) = F::nat_life(reply) else {
        return true;
    };
    if !nat::is_idle(seen, maps::clock(), state, tcp) {
        return false;
    }
    if let Some(flow) = F::nat_other(reply) {
        F::nat_remove(&flow);
    }
    F::nat_remove(reply)
}

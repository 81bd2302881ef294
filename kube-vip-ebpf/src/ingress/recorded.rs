//! Delivers the first packet of a newly recorded flow.

use super::{Action, Chosen, Verdict, deliver, transport};
use crate::family::{Family, Record as _};
use crate::hook::Hook;
use crate::maps::BACKENDS;
use crate::packet::{Packet, length};

stage!(run[recorded4, recorded6, tc_recorded4, tc_recorded6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> u64 {
    let verdict = handle::<F>(packet, Chosen::unpack(word), Verdict::port(word));
    verdict.unwrap_or(Verdict::Done(Action::Drop)).pack()
}

/// Rebuilds the record, which is cheaper than a lookup. `None` if parsing or the backend lookup fails.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    chosen: Chosen,
    client_port: u16,
) -> Option<Verdict> {
    let ctx = packet.context();
    let id = chosen.slot.backend();
    let backend = BACKENDS.get(id)?;
    let mut endpoint = F::endpoint(F::bytes(&backend.address), backend.port, id);
    *endpoint.client_port() = client_port;
    let (_, ip, transport) = transport::headers::<F>(packet)?;
    let bytes = length(ctx, F::length(ip));
    Some(deliver::to::<F>(ctx, ip, transport, &endpoint, bytes, chosen))
}

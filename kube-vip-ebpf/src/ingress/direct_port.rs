//! Gives a [direct](super::direct) connection a substitute port, because a balanced flow has its own.

use kube_vip_common::backend::NO_BACKEND;
use kube_vip_common::flow::DIRECT;
use kube_vip_common::stats::Reason;

use super::client_port::{PORT_ATTEMPTS, candidate_port, port_seed, try_free_reply_tuple};
use super::{Action, OVERWRITE, Verdict, locate};
use crate::family::{Family, Ports, Record as _};
use crate::hook::Hook;
use crate::maps::{self, Entries as _};
use crate::packet::Packet;
use crate::{budget, count};

stage!(run[direct_port4, direct_port6, tc_direct_port4, tc_direct_port6] = raw(stage));

/// Gives a direct connection to a backend another source port, because a balanced flow uses the client's own. Drops the
/// packet if that fails. Returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    if assign_substitute_port::<F>(packet).is_none() {
        count::reason(Reason::FlowTableFull);
        return Verdict::done(Action::Drop).pack();
    }

    count::reason(Reason::PortChanged);
    Verdict::done(Action::Pass).pack()
}

/// Gives a new source port to a connection that goes straight to a backend's own address. The client's port is already
/// used by a flow that reaches the same backend through a VIP.
///
/// This records the port and rewrites the packet. Returns `None` if there is no free port, or no room for the records.
#[inline(always)]
fn assign_substitute_port<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<()> {
    /// Half-open flows and those in TIME-WAIT keep their ports.
    const ONLY_FINISHED_FLOWS: bool = false;

    // The records go straight into the tables of established flows, so they count both as new and as established.
    if !budget::reserve_entry(F::FLOW_GROUP) || !budget::reserve_established_entry(F::FLOW_GROUP) {
        return None;
    }

    let ctx = packet.context();
    let (_, ip, mut transport) = locate::headers::<F>(packet)?;
    let seed = port_seed::<F>(ip, transport.ports);
    // Attempt 0 would be the client's own port, which is taken.
    for attempt in 1..PORT_ATTEMPTS {
        let port = candidate_port(seed, attempt);
        let ports = Ports { destination: port, ..transport.ports.reversed() };
        let reply = F::tuple(F::destination(ip), F::source(ip), ports);

        if try_free_reply_tuple::<F>(&reply, ONLY_FINISHED_FLOWS) {
            if !insert_records::<F>(&reply, transport.ports.source) {
                return None;
            }
            transport.set_source(ctx, port);
            return Some(());
        }
    }
    None
}

/// Records both directions of a connection that goes straight to a backend's own address, but with a substitute for the
/// client's `original_port`. Returns false if another flow has the tuple `reply`, or an insert fails.
///
/// The source port of `reply` is the backend's, and its destination port is the substitute. The records look like those
/// of a balanced flow whose VIP is the backend itself.
#[expect(
    clippy::needless_borrows_for_generic_args,
    reason = "a copy would cause misaligned stack access, which the verifier rejects"
)]
#[inline(never)]
fn insert_records<F: Family>(reply: &F::Tuple, original_port: u16) -> bool {
    let (backend, client, reply_ports) = F::tuple_parts(reply);
    // The connection is not balanced, so it has no backend id.
    let mut record = F::new_record(backend, reply_ports.source, NO_BACKEND);
    *record.timestamp_mut() = maps::clock();

    // The reply's record restores the client's original port. It must not replace the record of another flow.
    *record.translated_client_port_mut() = original_port;
    if F::replies().insert(reply, &record, maps::NO_EXIST).is_err() {
        return false;
    }

    // The record of the client's direction has the substitute port instead, and the flag for a direct connection. It
    // replaces any stale one.
    let flow = F::tuple(client, backend, Ports { source: original_port, ..reply_ports.reversed() });
    *record.translated_client_port_mut() = reply_ports.destination;
    *record.flags_mut() = DIRECT;
    F::flows().insert(&flow, &record, OVERWRITE).is_ok()
}

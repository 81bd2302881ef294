//! Operations on the flow tables `FLOWS4`, `REVERSE4`, `HALF4` and their IPv6 counterparts. [`kube_vip_common::flow`]
//! describes the values.

use kube_vip_common::flow::{
    ANSWERED, BACKEND_DONE, DIRECT, IDLE_STEPS, LASTING, RESET, UNACKNOWLEDGED, is_over,
};
use kube_vip_common::frontend::CLIENT_AFFINITY;
use kube_vip_common::nat::TcpFlags;
use kube_vip_common::stats::Reason;

use crate::family::{Family, Ports, Record};
use crate::ingress::netfilter;
use crate::maps::{self, BACKENDS, Entries as _};
use crate::{count, flow_cache, handshake};

/// The backend of a connection that is known here, by the tuple client → VIP.
#[inline(always)]
pub fn flow<F: Family>(flow: &F::Tuple) -> Option<F::Endpoint> {
    maps::record(F::flows(), flow)
}

/// The VIP of a known connection, by the tuple backend → client.
#[inline(always)]
pub fn reply<F: Family>(reply: &F::Tuple) -> Option<F::Endpoint> {
    maps::record(F::replies(), reply)
}

/// The record of a half-open connection, by the tuple of either direction.
#[inline(always)]
pub fn half<F: Family>(tuple: &F::Tuple) -> Option<F::Endpoint> {
    maps::record(F::half(), tuple)
}

/// The backend of a half-open connection, by the tuple client → VIP.
#[inline(always)]
pub fn half_open_flow<F: Family>(flow: &F::Tuple) -> Option<F::Endpoint> {
    flow_cache::handshake::<F>(flow).or_else(|| half::<F>(flow))
}

/// The reply record of a half-open connection, if it has this backend and its own client port.
#[inline(always)]
pub fn half_open_reply<F: Family>(
    flow: &F::Tuple,
    backend: &F::Endpoint,
) -> Option<&'static F::Endpoint> {
    let (client, vip, ports) = F::tuple_parts(flow);
    let origin = maps::inlined(F::half(), &reply_tuple::<F>(client, ports, backend))?;

    let (address, port, _) = F::parts(origin);
    let is_ours = address == vip && port == ports.destination && origin.substitute_port() == 0;
    is_ours.then_some(origin)
}

/// The tuple of a backend's replies; `ports` are those of the client's packet.
#[inline(always)]
pub fn reply_tuple<F: Family>(client: F::Bytes, ports: Ports, backend: &F::Endpoint) -> F::Tuple {
    let (address, port, _) = F::parts(backend);
    let client_port = match backend.substitute_port() {
        0 => ports.source,
        changed => changed,
    };
    let ports = Ports { source: port, destination: client_port, ..ports };
    F::tuple(address, client, ports)
}

/// The tuple of the client's packets; `ports` are those of the backend's reply.
#[inline(always)]
pub fn flow_tuple<F: Family>(client: F::Bytes, ports: Ports, vip: &F::Endpoint) -> F::Tuple {
    let (address, port, _) = F::parts(vip);
    let client_port = match vip.substitute_port() {
        0 => ports.destination,
        changed => changed,
    };
    let ports = Ports { source: client_port, destination: port, ..ports };
    F::tuple(client, address, ports)
}

/// Promotes a half-open connection to established, given its records. Returns false if the reply's is gone or an insert
/// fails.
#[inline(always)]
pub fn confirm<F: Family>(
    flow: &F::Tuple,
    endpoint: &mut F::Endpoint,
    reply: &F::Tuple,
    origin: Option<&F::Endpoint>,
) -> bool {
    let now = maps::clock();
    let has_reply_record = origin.is_some_and(|origin| {
        let origin = &mut origin.copy();
        *origin.stamp() = now;
        *origin.flags() &= !ANSWERED;
        F::replies().insert(reply, origin, 0).is_ok()
    });

    *endpoint.stamp() = now;
    let endpoint = &*endpoint;
    if F::flows().insert(flow, endpoint, 0).is_err() || !has_reply_record {
        return false;
    }

    if origin.is_some_and(|origin| origin.marks() & ANSWERED != 0) {
        handshake::count(F::parts(endpoint).2, handshake::COMPLETED);
    }

    // The client's half-open record is either in the flow cache or in the table.
    if !flow_cache::remove_handshake::<F>(flow) {
        let _ = F::half().remove(flow);
    }
    let _ = F::half().remove(reply);
    replicate_affinity::<F>(flow);
    true
}

/// Replicates a flow with session affinity at once, because peers' tables may change at any moment.
#[inline(never)]
fn replicate_affinity<F: Family>(flow: &F::Tuple) {
    let (_, vip, ports) = F::tuple_parts(flow);
    let frontend = maps::frontend(F::frontend_key(vip, ports));
    if frontend.is_some_and(|frontend| frontend.flags & CLIENT_AFFINITY != 0) {
        replicate::<F>(flow);
    }
}

/// Notifies the agent of a new or changed flow, if replication is enabled.
#[inline(always)]
pub(crate) fn replicate<F: Family>(flow: &F::Tuple) {
    if maps::replicates() && !F::nat_notify(flow) {
        count::reason(Reason::NatUntold);
    }
}

/// Records a connection to backend `id` as established without seeing its handshake. `None` if an insert fails or
/// another flow has the reply tuple.
#[expect(
    clippy::needless_borrows_for_generic_args,
    reason = "a copy would cause misaligned stack access, which the verifier rejects"
)]
/// Records both directions of a flow to a local backend as established, without a handshake. `None` if the backend is
/// unknown, another flow has the reply tuple, or an insert fails.
#[inline(always)]
pub fn insert_established<F: Family>(flow: &F::Tuple, backend_id: u32) -> Option<F::Endpoint> {
    let (client, vip, ports) = F::tuple_parts(flow);
    let backend = BACKENDS.get(backend_id)?;
    let endpoint = match netfilter::label_for::<F>(flow, backend_id) {
        0 => F::endpoint(F::bytes(&backend.address), backend.port, backend_id),
        label => netfilter::endpoint::<F>(flow, backend_id, label),
    };

    let origin = F::endpoint(vip, ports.destination, backend_id);
    let reply = reply_tuple::<F>(client, ports, &endpoint);
    F::replies().insert(&reply, &origin, maps::NO_EXIST).ok()?;
    F::flows().insert(flow, &endpoint, 0).ok()?;
    Some(endpoint)
}

/// Packs FIN, RST and ACK into one word; a struct would be passed on the stack.
#[inline(always)]
pub const fn flag_bits(signs: TcpFlags) -> u32 {
    let (fin, rst, ack) = (signs.fin as u32, signs.rst as u32, signs.ack as u32);
    (fin * FIN_BIT) | (rst * RST_BIT) | (ack * ACK_BIT)
}

const FIN_BIT: u32 = 1;
const RST_BIT: u32 = 2;
const ACK_BIT: u32 = 4;

/// The bits that close a connection.
pub const CLOSE_BITS: u32 = FIN_BIT | RST_BIT;

/// Applies a segment's FIN, RST and ACK bits to its flow record. `done` has the flags that the sender's FIN sets.
#[inline(never)]
pub fn track_close<F: Family>(flow: &F::Tuple, flag_bits: u32, done: u16) {
    let now = maps::clock();
    maps::change(F::flows(), flow, |record| apply_close(record, flag_bits, done, now));
    flow_cache::remove_connection::<F>(flow);
}

/// Applies a segment's FIN, RST and ACK bits to a flow record, and restarts its idle count. `fin_flags` has the flags
/// that the sender's FIN sets.
#[inline(always)]
pub fn apply_close(record: &mut impl Record, flag_bits: u32, fin_flags: u16, now: u32) {
    let mut flags = record.marks() & !(UNACKNOWLEDGED | IDLE_STEPS);
    if flag_bits & RST_BIT != 0 {
        flags |= RESET;
    } else if flag_bits & ACK_BIT != 0 {
        // The connection goes on, so an earlier RST was forged or stale.
        flags &= !RESET;
    }
    if flag_bits & FIN_BIT != 0 {
        flags |= fin_flags;
    }

    *record.flags() = flags;
    // While the connection is open, `stamp` holds its start time.
    if is_over(flags) {
        *record.stamp() = now;
    }
}

/// Deletes the flow's record if the connection is closed, so that a new one can use its tuple.
#[inline(never)]
pub fn remove_if_closed<F: Family>(flow: &F::Tuple) {
    if maps::read(F::flows(), flow, |backend| is_over(backend.marks())) == Some(true) {
        // Removal fails only if the entry is already gone.
        let _ = F::flows().remove(flow);
    }
}

/// Like [`track_close`], for a reply. Rarely called, and not inlined to keep the caller's stack frame small.
#[inline(never)]
pub fn track_reply_close<F: Family>(reply: &F::Tuple, flag_bits: u32) {
    let (_, client, ports) = F::tuple_parts(reply);
    if let Some(vip) = maps::in_place(F::replies(), reply) {
        let flow = flow_tuple::<F>(client, ports, vip);
        track_close::<F>(&flow, flag_bits, BACKEND_DONE | UNACKNOWLEDGED);
    }
}

/// Records the backend's first reply and the acknowledgement expected from the client.
#[inline(always)]
pub fn answered<F: Family>(origin: &mut F::Endpoint, acknowledgement: u32) {
    let events = match origin.marks() & ANSWERED {
        0 => handshake::ANSWERED,
        // The backend has repeated its answer.
        _ if origin.seen() == acknowledgement => return,
        // A new connection has the ports of one that was never completed.
        _ => handshake::OPENED | handshake::ANSWERED,
    };
    *origin.stamp() = acknowledgement;
    *origin.flags() |= ANSWERED;
    handshake::count(F::parts(origin).2, events);
}

/// Notes a client's datagram in its flow record.
#[inline(always)]
pub fn touch(record: &mut impl Record, now: u32) {
    if record.seen() != now {
        *record.stamp() = now;
        *record.flags() |= LASTING;
    }
}

/// Sets [`DIRECT`] on the records of a reply.
#[inline(always)]
pub fn mark_direct<F: Family>(reply: &F::Tuple) {
    maps::change(F::replies(), reply, |vip| *vip.flags() |= DIRECT);
    maps::change(F::half(), reply, |vip| *vip.flags() |= DIRECT);
}

/// Whether [`DIRECT`] is set.
#[inline(always)]
pub fn is_direct<F: Family>(mut vip: F::Endpoint) -> bool {
    *vip.flags() & DIRECT != 0
}

/// Deletes the record of a connection that may be open, by the tuple client → VIP.
#[inline(always)]
pub fn remove_flow<F: Family>(flow: &F::Tuple) {
    let _ = F::flows().remove(flow);
    flow_cache::remove_connection::<F>(flow);
}

/// Deletes both directions of a connection from all flow tables.
#[inline(always)]
pub fn forget<F: Family>(flow: &F::Tuple, reply: &F::Tuple) {
    // Missing entries are expected.
    for map in [F::flows(), F::half()] {
        let _ = map.remove(flow);
    }
    flow_cache::remove_connection::<F>(flow);
    for map in [F::replies(), F::half()] {
        let _ = map.remove(reply);
    }
}

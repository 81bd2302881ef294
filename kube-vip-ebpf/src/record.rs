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

/// Returns the record for the backend's replies to a half-open `flow`, whose `flow_record` names that backend. Returns
/// `None` if there is no such record, if it belongs to another VIP or port, or if the client's port was substituted.
#[inline(always)]
pub fn half_open_reply<F: Family>(
    flow: &F::Tuple,
    flow_record: &F::Endpoint,
) -> Option<&'static F::Endpoint> {
    let (client, vip, ports) = F::tuple_parts(flow);
    let reply_record = maps::inlined(F::half(), &reply_tuple::<F>(client, ports, flow_record))?;

    let (recorded_vip, recorded_port, _) = F::parts(reply_record);
    let belongs_to_flow = recorded_vip == vip
        && recorded_port == ports.destination
        && reply_record.substitute_port() == 0;
    belongs_to_flow.then_some(reply_record)
}

/// Returns the 5-tuple of a backend's replies to `client`. `ports` are those of the client's packet. `flow_record`
/// names the backend, and may substitute the client's port to avoid a collision.
#[inline(always)]
pub fn reply_tuple<F: Family>(
    client: F::Bytes,
    ports: Ports,
    flow_record: &F::Endpoint,
) -> F::Tuple {
    let (backend, backend_port, _) = F::parts(flow_record);
    let client_port = match flow_record.substitute_port() {
        0 => ports.source,
        substitute => substitute,
    };
    let reply_ports = Ports { source: backend_port, destination: client_port, ..ports };
    F::tuple(backend, client, reply_ports)
}

/// Returns the 5-tuple of the client's packets to the VIP. `ports` are those of the backend's reply. `reply_record`
/// names the VIP, and has the client's original port if that was substituted.
#[inline(always)]
pub fn flow_tuple<F: Family>(
    client: F::Bytes,
    ports: Ports,
    reply_record: &F::Endpoint,
) -> F::Tuple {
    let (vip, vip_port, _) = F::parts(reply_record);
    let client_port = match reply_record.substitute_port() {
        0 => ports.destination,
        original => original,
    };
    let flow_ports = Ports { source: client_port, destination: vip_port, ..ports };
    F::tuple(client, vip, flow_ports)
}

/// Moves both records of a connection from the half-open table to the tables of established flows, and counts its
/// handshake as completed if the backend has answered. `flow_tuple` is the direction from the client, and `reply_tuple`
/// that from the backend.
///
/// Returns false, and keeps the half-open records, if `reply_record` is missing or an insert fails.
#[inline(always)]
pub fn confirm<F: Family>(
    flow_tuple: &F::Tuple,
    flow_record: &mut F::Endpoint,
    reply_tuple: &F::Tuple,
    reply_record: Option<&F::Endpoint>,
) -> bool {
    let now = maps::clock();
    let is_reply_inserted =
        reply_record.is_some_and(|record| insert_confirmed_reply::<F>(reply_tuple, record, now));

    *flow_record.stamp() = now;
    let flow_record = &*flow_record;
    if F::flows().insert(flow_tuple, flow_record, 0).is_err() || !is_reply_inserted {
        return false;
    }

    if reply_record.is_some_and(|record| record.marks() & ANSWERED != 0) {
        handshake::count(flow_record.backend_id(), handshake::COMPLETED);
    }

    // The client's half-open record is either in the flow cache or in the table.
    if !flow_cache::remove_handshake::<F>(flow_tuple) {
        let _ = F::half().remove(flow_tuple);
    }
    let _ = F::half().remove(reply_tuple);

    replicate_affinity::<F>(flow_tuple);
    true
}

/// Copies the half-open record for a backend's replies into the table of established flows, with the time `now` and
/// without its handshake flag. Returns false if the insert fails.
#[inline(always)]
fn insert_confirmed_reply<F: Family>(
    reply_tuple: &F::Tuple,
    half_open_record: &F::Endpoint,
    now: u32,
) -> bool {
    let record = &mut half_open_record.copy();
    *record.stamp() = now;
    *record.flags() &= !ANSWERED;
    F::replies().insert(reply_tuple, record, 0).is_ok()
}

/// If the flow's frontend has session affinity, has the agent report the flow to its peers at once, because their
/// tables may change at any moment.
#[inline(never)]
fn replicate_affinity<F: Family>(flow: &F::Tuple) {
    let (_, vip, ports) = F::tuple_parts(flow);
    let frontend = maps::frontend(F::frontend_key(vip, ports));
    if frontend.is_some_and(|frontend| frontend.flags & CLIENT_AFFINITY != 0) {
        replicate::<F>(flow);
    }
}

/// Tells the agent of a new or changed flow, so that it copies the flow to its peers, if replication is enabled. Counts
/// a failure if the ring buffer is full.
#[inline(always)]
pub(crate) fn replicate<F: Family>(flow: &F::Tuple) {
    if maps::replicates() && !F::nat_notify(flow) {
        count::reason(Reason::NatUntold);
    }
}

/// Records both directions of a flow to a local backend as established, without a handshake, and returns the record
/// for the client's direction. Returns `None` if the backend is unknown, another flow has the reply tuple, or an insert
/// fails.
#[expect(
    clippy::needless_borrows_for_generic_args,
    reason = "a copy would cause misaligned stack access, which the verifier rejects"
)]
#[inline(always)]
pub fn insert_established<F: Family>(flow: &F::Tuple, backend_id: u32) -> Option<F::Endpoint> {
    let (client, vip, ports) = F::tuple_parts(flow);
    let backend = BACKENDS.get(backend_id)?;
    // A label other than 0 means that netfilter translates this flow, and not these programs.
    let flow_record = match netfilter::label_for::<F>(flow, backend_id) {
        0 => F::endpoint(F::bytes(&backend.address), backend.port, backend_id),
        label => netfilter::endpoint::<F>(flow, backend_id, label),
    };

    let reply_record = F::endpoint(vip, ports.destination, backend_id);
    let reply = reply_tuple::<F>(client, ports, &flow_record);
    F::replies().insert(&reply, &reply_record, maps::NO_EXIST).ok()?;
    F::flows().insert(flow, &flow_record, 0).ok()?;
    Some(flow_record)
}

/// Packs FIN, RST and ACK into one word; a struct would be passed on the stack.
#[inline(always)]
pub const fn flag_bits(flags: TcpFlags) -> u32 {
    let fin = flags.fin as u32;
    let rst = flags.rst as u32;
    let ack = flags.ack as u32;
    (fin * FIN_BIT) | (rst * RST_BIT) | (ack * ACK_BIT)
}

const FIN_BIT: u32 = 1;
const RST_BIT: u32 = 2;
const ACK_BIT: u32 = 4;

/// The bits that close a connection.
pub const CLOSE_BITS: u32 = FIN_BIT | RST_BIT;

/// Applies a segment's FIN, RST and ACK bits to its flow record, and removes the record's copy from the flow cache.
/// `fin_flags` are the record flags to set if the segment has a FIN.
#[inline(never)]
pub fn track_close<F: Family>(flow: &F::Tuple, flag_bits: u32, fin_flags: u16) {
    let now = maps::clock();
    maps::change(F::flows(), flow, |record| apply_close(record, flag_bits, fin_flags, now));
    flow_cache::remove_connection::<F>(flow);
}

/// Applies a segment's FIN, RST and ACK bits to a flow record, and restarts its idle count. `fin_flags` are the record
/// flags to set if the segment has a FIN; they say which side has closed.
#[inline(always)]
pub fn apply_close(record: &mut impl Record, flag_bits: u32, fin_flags: u16, now: u32) {
    // A segment resets the idle count, and the flag for a client that has been silent since the backend's FIN.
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
    // `stamp` holds the start time while the connection is open, and the time of its last packet once it has ended.
    if is_over(flags) {
        *record.stamp() = now;
    }
}

/// Deletes the flow's record if the connection is closed, so that a new one can use its tuple.
#[inline(never)]
pub fn remove_if_closed<F: Family>(flow: &F::Tuple) {
    if maps::read(F::flows(), flow, |record| is_over(record.marks())) == Some(true) {
        // Removal fails only if the entry is already gone.
        let _ = F::flows().remove(flow);
    }
}

/// Applies the FIN, RST and ACK bits of a backend's reply to its flow's record. Rarely called, and not inlined to keep
/// the caller's stack frame small.
#[inline(never)]
pub fn track_reply_close<F: Family>(reply: &F::Tuple, flag_bits: u32) {
    let (_, client, ports) = F::tuple_parts(reply);
    if let Some(reply_record) = maps::in_place(F::replies(), reply) {
        let flow = flow_tuple::<F>(client, ports, reply_record);
        track_close::<F>(&flow, flag_bits, BACKEND_DONE | UNACKNOWLEDGED);
    }
}

/// Marks a half-open flow's reply record as answered by the backend, stores the `acknowledgement` number that is
/// expected from the client, and counts the handshake event. A repeated answer changes nothing.
#[inline(always)]
pub fn answered<F: Family>(reply_record: &mut F::Endpoint, acknowledgement: u32) {
    // For a half-open reply, `seen` and `stamp` access the stored acknowledgement number.
    let events = if reply_record.marks() & ANSWERED == 0 {
        handshake::ANSWERED
    } else if reply_record.seen() == acknowledgement {
        // The backend has only repeated its answer.
        return;
    } else {
        // A new connection has the ports of one that was never completed.
        handshake::OPENED | handshake::ANSWERED
    };

    *reply_record.stamp() = acknowledgement;
    *reply_record.flags() |= ANSWERED;
    handshake::count(reply_record.backend_id(), events);
}

/// Refreshes a UDP flow's timestamp for a client's datagram. The flag `LASTING` records that the client was still
/// sending after the second in which the flow was confirmed.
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
    maps::change(F::replies(), reply, |record| *record.flags() |= DIRECT);
    maps::change(F::half(), reply, |record| *record.flags() |= DIRECT);
}

/// Whether [`DIRECT`] is set.
#[inline(always)]
pub fn is_direct<F: Family>(mut record: F::Endpoint) -> bool {
    *record.flags() & DIRECT != 0
}

/// Deletes the record of a connection that may be open, by the tuple client → VIP.
#[inline(always)]
pub fn remove_flow<F: Family>(flow: &F::Tuple) {
    let _ = F::flows().remove(flow);
    flow_cache::remove_connection::<F>(flow);
}

/// Deletes both directions of a connection from the tables of established and half-open flows, and removes its copy
/// among the flow cache's open connections.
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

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
pub fn flow<F: Family>(flow: &F::Tuple) -> Option<F::FlowRecord> {
    maps::record(F::flows(), flow)
}

/// Looks up the record for a backend's replies on an established flow, which holds the VIP to restore.
#[inline(always)]
pub fn established_reply<F: Family>(reply_tuple: &F::Tuple) -> Option<F::FlowRecord> {
    maps::record(F::replies(), reply_tuple)
}

/// The record of a half-open connection, by the tuple of either direction.
#[inline(always)]
pub fn half_open<F: Family>(tuple: &F::Tuple) -> Option<F::FlowRecord> {
    maps::record(F::half_open_table(), tuple)
}

/// Looks up the record of the client's direction of a half-open connection, which names its backend. It is either in
/// the flow cache or in the half-open table.
#[inline(always)]
pub fn half_open_flow<F: Family>(flow: &F::Tuple) -> Option<F::FlowRecord> {
    flow_cache::find_handshake::<F>(flow).or_else(|| half_open::<F>(flow))
}

/// Returns the record for the backend's replies to a half-open `flow`, whose `flow_record` names that backend. Returns
/// `None` if there is no such record, or if it belongs to another flow.
#[inline(always)]
pub fn half_open_reply<F: Family>(
    flow: &F::Tuple,
    flow_record: &F::FlowRecord,
) -> Option<&'static F::FlowRecord> {
    let (client, vip, ports) = F::tuple_parts(flow);
    let reply_record =
        maps::get_inlined(F::half_open_table(), &reply_tuple::<F>(client, ports, flow_record))?;

    let (recorded_vip, recorded_port, _) = F::record_parts(reply_record);
    // The record must restore this flow's VIP and port, and must leave the client's port unchanged (0).
    let belongs_to_flow = recorded_vip == vip
        && recorded_port == ports.destination
        && reply_record.translated_client_port() == 0;
    belongs_to_flow.then_some(reply_record)
}

/// Returns the 5-tuple of a backend's replies to `client`. `ports` are those of the client's packet. `flow_record`
/// names the backend, and may substitute the client's port to avoid a collision.
#[inline(always)]
pub fn reply_tuple<F: Family>(
    client: F::Bytes,
    ports: Ports,
    flow_record: &F::FlowRecord,
) -> F::Tuple {
    let (backend, backend_port, _) = F::record_parts(flow_record);
    let client_port = match flow_record.translated_client_port() {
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
    reply_record: &F::FlowRecord,
) -> F::Tuple {
    let (vip, vip_port, _) = F::record_parts(reply_record);
    // A reply record rewrites the client port back to the original, or has 0 if that was never replaced.
    let client_port = match reply_record.translated_client_port() {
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
/// Returns false, and keeps the half-open records, if `reply_record` is missing or an insert fails. A successful insert
/// is not undone, because each direction works with its record in either table.
#[inline(always)]
pub fn confirm<F: Family>(
    flow_tuple: &F::Tuple,
    flow_record: &mut F::FlowRecord,
    reply_tuple: &F::Tuple,
    reply_record: Option<&F::FlowRecord>,
) -> bool {
    let now = maps::clock();
    let is_reply_inserted =
        reply_record.is_some_and(|record| insert_confirmed_reply::<F>(reply_tuple, record, now));

    *flow_record.timestamp_mut() = now;
    let flow_record = &*flow_record;
    // This insert is tried even if that of the reply has failed. Flags of 0 let it replace an old record.
    if F::flows().insert(flow_tuple, flow_record, 0).is_err() || !is_reply_inserted {
        return false;
    }

    if reply_record.is_some_and(|record| record.flags() & ANSWERED != 0) {
        handshake::count(flow_record.backend_id(), handshake::COMPLETED);
    }

    // The client's half-open record is either in the flow cache or in the table.
    if !flow_cache::remove_handshake::<F>(flow_tuple) {
        let _ = F::half_open_table().remove(flow_tuple);
    }
    let _ = F::half_open_table().remove(reply_tuple);

    // With session affinity, the peers must learn of the flow at once.
    replicate_affinity::<F>(flow_tuple);
    true
}

/// Copies the half-open record for a backend's replies into the table of established flows, with the time `now`.
/// Returns false if the insert fails.
#[inline(always)]
fn insert_confirmed_reply<F: Family>(
    reply_tuple: &F::Tuple,
    half_open_record: &F::FlowRecord,
    now: u32,
) -> bool {
    let record = &mut half_open_record.copy();
    *record.timestamp_mut() = now;
    // This flag is only for half-open records, where it says that the backend has answered the handshake.
    *record.flags_mut() &= !ANSWERED;
    F::replies().insert(reply_tuple, record, 0).is_ok()
}

/// Asks the agent to report a flow to its peers at once, if its frontend has session affinity. The peers' Maglev tables
/// may change at any moment.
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
    if maps::replicates_flows() && !F::nat_notify(flow) {
        // NAT flows and local flows share the ring buffer, and this counter of lost notifications.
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
pub fn insert_established<F: Family>(flow: &F::Tuple, backend_id: u32) -> Option<F::FlowRecord> {
    let (client, vip, ports) = F::tuple_parts(flow);
    let backend = BACKENDS.get(backend_id)?;
    // If netfilter translates this flow instead of these programs, it has a label: a hash that tells netfilter's rule
    // the backend. Otherwise the label is 0.
    let flow_record = match netfilter::label_for::<F>(flow, backend_id) {
        0 => F::new_record(F::bytes(&backend.address), backend.port, backend_id),
        label => netfilter::new_flow_record::<F>(flow, backend_id, label),
    };

    let reply_record = F::new_record(vip, ports.destination, backend_id);
    let reply = reply_tuple::<F>(client, ports, &flow_record);
    // The reply record comes first, because it fails if another flow has the tuple. The flow's own record may replace
    // an old one (flags 0).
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
    maps::change(F::flows(), flow, |record| apply_segment(record, flag_bits, fin_flags, now));
    flow_cache::remove_connection::<F>(flow);
}

/// Applies a segment's FIN, RST and ACK bits to a flow record, and restarts its idle count. `fin_flags` are the record
/// flags to set if the segment has a FIN; they say which side has closed.
#[inline(always)]
pub fn apply_segment(record: &mut impl Record, tcp_bits: u32, fin_flags: u16, now: u32) {
    // A segment clears the idle count (`IDLE_STEPS`), and `UNACKNOWLEDGED`, which says that the client has been silent
    // since the backend's FIN.
    let mut record_flags = record.flags() & !(UNACKNOWLEDGED | IDLE_STEPS);
    if tcp_bits & RST_BIT != 0 {
        record_flags |= RESET;
    } else if tcp_bits & ACK_BIT != 0 {
        // The connection goes on, so an earlier RST was forged or stale.
        record_flags &= !RESET;
    }
    if tcp_bits & FIN_BIT != 0 {
        record_flags |= fin_flags;
    }

    *record.flags_mut() = record_flags;
    // The timestamp is the start time while the connection is open, and the time of its last packet once it has ended.
    if is_over(record_flags) {
        *record.timestamp_mut() = now;
    }
}

/// Deletes the flow's record if the connection is closed, so that a new one can use its tuple.
#[inline(never)]
pub fn remove_if_closed<F: Family>(flow: &F::Tuple) {
    if maps::read(F::flows(), flow, |record| is_over(record.flags())) == Some(true) {
        // Removal fails only if the entry is already gone.
        let _ = F::flows().remove(flow);
    }
}

/// Applies the FIN, RST and ACK bits of a backend's reply to its flow's record. Rarely called, and not inlined to keep
/// the caller's stack frame small.
#[inline(never)]
pub fn track_reply_close<F: Family>(reply: &F::Tuple, flag_bits: u32) {
    let (_, client, ports) = F::tuple_parts(reply);
    if let Some(reply_record) = maps::get(F::replies(), reply) {
        let flow = flow_tuple::<F>(client, ports, reply_record);
        // A FIN sets these flags: the backend has closed, and the client has sent nothing since.
        track_close::<F>(&flow, flag_bits, BACKEND_DONE | UNACKNOWLEDGED);
    }
}

/// Marks a half-open flow's reply record as answered by the backend, stores the `acknowledgement` number that is
/// expected from the client, and counts the handshake event. A repeated answer changes nothing.
#[inline(always)]
pub fn mark_answered<F: Family>(reply_record: &mut F::FlowRecord, acknowledgement: u32) {
    // A half-open reply record keeps the acknowledgement number in place of a timestamp. `ANSWERED` is the record's
    // flag, whereas `handshake::ANSWERED` selects a counter.
    let events = if reply_record.flags() & ANSWERED == 0 {
        handshake::ANSWERED
    } else if reply_record.timestamp() == acknowledgement {
        // The backend has only repeated its answer.
        return;
    } else {
        // A new connection has the ports of one that was never completed.
        handshake::OPENED | handshake::ANSWERED
    };

    *reply_record.timestamp_mut() = acknowledgement;
    *reply_record.flags_mut() |= ANSWERED;
    handshake::count(reply_record.backend_id(), events);
}

/// Refreshes the timestamp of an established UDP flow for a client's datagram.
///
/// Timestamps count whole seconds. A flow that outlives its first second gets the flag `LASTING`, which lets the agent
/// tell a session from a brief exchange.
#[inline(always)]
pub fn touch(record: &mut impl Record, now: u32) {
    if record.timestamp() != now {
        *record.timestamp_mut() = now;
        *record.flags_mut() |= LASTING;
    }
}

/// Notes that the client has reused a flow's port to connect directly to the backend. The flag [`DIRECT`] makes the
/// backend's next SYN-ACK delete the old flow.
///
/// The record for the `reply` tuple may be established or half-open, so both tables are tried.
#[inline(always)]
pub fn mark_direct<F: Family>(reply: &F::Tuple) {
    maps::change(F::replies(), reply, |record| *record.flags_mut() |= DIRECT);
    maps::change(F::half_open_table(), reply, |record| *record.flags_mut() |= DIRECT);
}

/// Whether the record has the flag [`DIRECT`]: its client has connected to the backend's own address, and not to a VIP.
#[inline(always)]
pub fn is_direct<F: Family>(mut record: F::FlowRecord) -> bool {
    *record.flags_mut() & DIRECT != 0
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
    for map in [F::flows(), F::half_open_table()] {
        let _ = map.remove(flow);
    }
    flow_cache::remove_connection::<F>(flow);
    for map in [F::replies(), F::half_open_table()] {
        let _ = map.remove(reply);
    }
}

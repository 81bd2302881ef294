//! Delivers a packet to a local backend by DNAT. The source address is preserved for conntrack, network policies and
//! the backend.

use kube_vip_common::backend::{DOWN, IN_USE};
use kube_vip_common::flow::{CLIENT_DONE, STATE, has_ended};
use kube_vip_common::mark;
use kube_vip_common::stats::Reason;

use super::transport::Transport;
use super::{Action, BackendChoice, Verdict};
use crate::family::{Family, Record as _};
use crate::hook::Hook;
use crate::maps::{self, BACKENDS, SETTINGS};
use crate::{count, record};

/// Delivers a packet of an established flow to its local backend, and tracks the flow's state. `length` is the frame's
/// size, for the counters.
///
/// Returns `None` if the flow has no live record, or if the packet is a SYN. A SYN may also remove the record of an
/// earlier connection with the same 5-tuple.
#[inline(always)]
pub(super) fn if_established<F: Family>(
    ctx: impl Hook,
    ip: &mut F::Header,
    transport: Transport<'_>,
    length: u64,
    choice: BackendChoice,
) -> Option<Verdict> {
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);

    // Ports are reused, so a SYN always goes through flow creation, here or on another host.
    if transport.opens_connection {
        remove_earlier_record::<F>(&flow, &choice);
        return None;
    }

    let flow_record = maps::get(F::flows(), &flow)?;
    if transport.is_udp() {
        // UDP flows end only by timeout or backend removal.
        if !refresh_if_alive::<F>(&flow, flow_record) {
            return None;
        }
    } else {
        let tcp_flags = transport.tcp_flags;
        let record_flags = flow_record.flags();
        // Only a closing segment, or a record with FIN, RST or idle bits (`STATE`), needs an update.
        if tcp_flags.fin || tcp_flags.rst || record_flags & STATE != 0 {
            // The recorded connection has ended, and another host may serve its 5-tuple by now. The segment may then
            // belong to a newer connection on that host.
            if choice.may_be_elsewhere()
                && has_ended(record_flags, flow_record.timestamp(), maps::clock())
            {
                return None;
            }
            record::track_close::<F>(&flow, record::flag_bits(tcp_flags), CLIENT_DONE);
        }
    }

    Some(to_backend::<F>(ctx, ip, transport, flow_record, length, choice))
}

/// Removes the record of an earlier connection whose 5-tuple a SYN reuses, but only if that record could send the new
/// connection's segments to the wrong backend.
#[inline(always)]
fn remove_earlier_record<F: Family>(flow: &F::Tuple, choice: &BackendChoice) {
    if !choice.is_handled_here() {
        // The new connection goes to another host. The earlier one may have died without a FIN or RST, so even an open
        // record must go.
        record::remove_flow::<F>(flow);
    } else if choice.may_be_elsewhere() {
        // This host takes the SYN, but the table may have changed, so a closed connection's record may name another
        // backend.
        record::remove_if_closed::<F>(flow);
    }
}

/// Readdresses a packet to the local backend in `flow_record`, counts it, and passes it to the kernel.
#[inline(always)]
pub(super) fn to_backend<F: Family>(
    ctx: impl Hook,
    ip: &mut F::Header,
    transport: Transport<'_>,
    flow_record: &F::FlowRecord,
    length: u64,
    choice: BackendChoice,
) -> Verdict {
    let backend = rewrite::<F>(ctx, ip, transport, flow_record, choice.is_from_peer());
    count::sent(ctx, backend, length);
    Verdict::done(Action::Pass)
}

/// Readdresses the packet to the backend in `flow_record` (DNAT), and returns that backend's id. If the client's port
/// has collided with another flow, the source port is replaced too.
///
/// A peer marks the packets that it forwards with a reserved TTL. With `is_from_peer`, that becomes an ordinary TTL
/// again.
#[inline(always)]
pub(super) fn rewrite<F: Family>(
    ctx: impl Hook,
    ip: &mut F::Header,
    mut transport: Transport<'_>,
    flow_record: &F::FlowRecord,
    is_from_peer: bool,
) -> u32 {
    let (address, port, backend) = F::record_parts(flow_record);
    let address_delta = F::checksum_delta(F::destination(ip), address);

    F::set_destination(ctx, ip, address);
    transport.set_destination(ctx, port, address_delta);
    if flow_record.translated_client_port() != 0 {
        transport.set_source(ctx, flow_record.translated_client_port());
    }

    if is_from_peer {
        F::set_ttl(ctx, ip, mark::delivered(F::ttl(ip)));
        count::reason(Reason::DeliveredForPeer);
    }
    backend
}

/// Refreshes a UDP flow's timestamp and returns true, if its backend is still in service and its client has sent within
/// the idle timeout. A flow that only the backend keeps alive is found later, in `ingress/resume.rs`.
#[inline(always)]
fn refresh_if_alive<F: Family>(flow: &F::Tuple, flow_record: &F::FlowRecord) -> bool {
    if !is_in_service::<F>(flow_record) {
        return false;
    }

    let now = maps::clock();
    let is_alive = !has_udp_timed_out(now, flow_record.timestamp());
    if is_alive && flow_record.timestamp() != now {
        maps::change(F::flows(), flow, |stored| record::touch(stored, now));
    }
    is_alive
}

/// Whether the UDP idle timeout has passed since `seen`.
#[inline(always)]
pub(super) fn has_udp_timed_out(now: u32, seen: u32) -> bool {
    let limit = SETTINGS.get(0).map_or(0, |settings| settings.udp_idle);
    now.wrapping_sub(seen) > limit
}

/// Whether the backend in `flow_record` still exists under its id, and is not failing this host's health checks.
#[inline(always)]
pub(super) fn is_in_service<F: Family>(flow_record: &F::FlowRecord) -> bool {
    let (address, port, id) = F::record_parts(flow_record);
    is_healthy_backend_at::<F>(id, address, port)
}

/// Whether `id` still refers to a healthy backend with this address and port.
#[inline(always)]
pub(super) fn is_healthy_backend_at<F: Family>(id: u32, address: F::Bytes, port: u16) -> bool {
    BACKENDS.get(id).is_some_and(|backend| {
        backend.flags & (IN_USE | DOWN) == IN_USE
            && backend.port == port
            && F::bytes(&backend.address) == address
    })
}

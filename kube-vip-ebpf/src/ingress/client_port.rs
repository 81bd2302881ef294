//! Resolves source port collisions. Flows from one client port to several VIPs have the same reply tuple if they
//! share a backend, and so has a direct connection to that backend. Later ones get a substitute port.

use kube_vip_common::flow::{has_ended, is_forgotten};
use kube_vip_common::stats::Reason;

use super::deliver::has_udp_timed_out;
use super::{Action, BackendChoice, Verdict, transport};
use crate::family::{Family, Ports, Record as _, protocol};
use crate::hook::Hook;
use crate::maps::Entries as _;
use crate::maps::{self, BACKENDS};
use crate::packet::Packet;
use crate::{count, direct_flows, record};

stage!(run[client_port4, client_port6, tc_client_port4, tc_client_port6] = raw(stage));

/// Number of ports to try, including the client's own.
pub(super) const PORT_ATTEMPTS: u32 = 8;

/// Each port is tried twice, the second time by force. The stage runs once per round, so it is verified only once.
pub(super) const ROUNDS: u32 = 2 * PORT_ATTEMPTS;

/// The multiplier of Fibonacci hashing.
const GOLDEN_RATIO: u32 = 0x9e37_79b1;

/// Runs one round of the search for a free client port. `arguments` packs the chosen backend and the round's number.
/// Returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, arguments: u64) -> u64 {
    let verdict =
        handle::<F>(packet, BackendChoice::unpack(arguments), Verdict::search_round(arguments));
    verdict.unwrap_or(Verdict::done(Action::Drop)).pack()
}

/// Runs one `round` of the search for a client port that no other flow uses towards the chosen backend. The search
/// makes two passes over the same `PORT_ATTEMPTS` candidates, and the first candidate is the client's own port.
///
/// The verdict starts the flow with that port, or asks for the next round. `None` drops the packet: parsing failed or
/// no port is free.
#[inline(always)]
fn handle<F: Family>(
    packet: &mut Packet<'_, impl Hook>,
    choice: BackendChoice,
    round: u8,
) -> Option<Verdict> {
    let (_, ip, transport::Transport { ports, .. }) = transport::headers::<F>(packet)?;
    let backend = BACKENDS.get(choice.slot.backend())?;

    let candidate_index = u32::from(round) % PORT_ATTEMPTS;
    let seed = port_seed::<F>(ip, ports);
    let is_own_port = candidate_index == 0;
    let port = if is_own_port { ports.source } else { candidate_port(seed, candidate_index) };

    // SCTP can only keep its own port, because its checksum covers the ports (RFC 9260 §6.8). Port 0 is reserved (RFC
    // 6335 §6).
    if (is_own_port || ports.protocol != protocol::SCTP) && port != 0 {
        let reply_ports = Ports { source: backend.port, destination: port, ..ports };
        let reply = F::tuple(F::bytes(&backend.address), F::source(ip), reply_ports);

        // In the second pass, half-open flows and flows in TIME-WAIT must give up their port.
        let is_second_pass = u32::from(round) >= PORT_ATTEMPTS;
        if try_free_reply_tuple::<F>(&reply, is_second_pass) {
            return Some(Verdict::create_flow(choice, port));
        }
    }

    if u32::from(round) + 1 < ROUNDS {
        return Some(Verdict::search_client_port(choice, round + 1));
    }
    // A lack of free ports shares its counter with a full table.
    count::reason(Reason::FlowTableFull);
    None
}

/// Hashes the client's port and the packet's destination to the seed for a flow's substitute ports. A socket that talks
/// to many VIPs thus has other candidates for each.
#[inline(always)]
pub(super) fn port_seed<F: Family>(ip: &F::Header, ports: Ports) -> u32 {
    // `v4` returns the last four bytes, also of an IPv6 address.
    let vip_low_bits = u32::from_be_bytes(F::address(F::destination(ip)).v4());
    vip_low_bits.wrapping_mul(GOLDEN_RATIO)
        ^ u32::from(ports.source)
        ^ u32::from(ports.destination) << 8
}

/// Returns the source port to try in this `attempt` when the client's own is taken. It is hashed, to avoid collisions
/// with clients that allocate ports sequentially.
#[inline(always)]
pub(super) const fn candidate_port(seed: u32, attempt: u32) -> u16 {
    /// Excludes the system ports (RFC 6335 §6).
    const FIRST: u32 = 1024;

    let mixed = (seed ^ attempt << 16).wrapping_mul(GOLDEN_RATIO);
    (FIRST + (mixed >> 16) % (65536 - FIRST)) as u16
}

/// Tries to free the 5-tuple of a backend's replies for a new flow, and returns whether it is free. A direct connection
/// to the backend always keeps it. With `force`, half-open flows and those in TIME-WAIT give it up too.
#[inline(always)]
pub(super) fn try_free_reply_tuple<F: Family>(reply: &F::Tuple, force: bool) -> bool {
    !direct_flows::uses_reply_tuple::<F>(reply) && try_free_from_vip_flow::<F>(reply, force)
}

/// Tries to free the 5-tuple of a backend's replies for a new flow, by removing the reply record of an earlier flow to
/// a VIP that has finished. Returns whether the tuple is free.
///
/// With `force`, half-open flows and connections that have ended give it up before they time out.
#[inline(never)]
fn try_free_from_vip_flow<F: Family>(reply: &F::Tuple, force: bool) -> bool {
    let (server, client, ports) = F::tuple_parts(reply);
    // A half-open flow may have the tuple.
    if let Some(reply_record) = maps::get(F::half_open_table(), reply) {
        if !force {
            return false;
        }
        // Removal fails only if the entry is already gone.
        let _ = F::half_open_table().remove(record::flow_tuple::<F>(client, ports, reply_record));
        let _ = F::half_open_table().remove(reply);
    }

    let Some(reply_record) = maps::get(F::replies(), reply) else {
        return true;
    };

    // An established flow has the tuple. Its reply record leads to the record of the client's direction.
    let flow = record::flow_tuple::<F>(client, ports, reply_record);
    let now = maps::clock();
    let is_ongoing = maps::read(F::flows(), &flow, |flow_record| {
        is_using_tuple::<F>(flow_record, reply_record, &server, &ports, now, force)
    });
    if is_ongoing == Some(true) {
        return false;
    }

    // The table of replies is keyed by this tuple, so removing that one record frees it.
    let _ = F::replies().remove(reply);
    true
}

/// Whether an earlier flow still needs the 5-tuple of its replies, which come from `server` with `reply_ports`.
///
/// A closed connection needs it until its TIME-WAIT is over. `ignores_time_wait` shortens that to a few seconds.
#[inline(always)]
fn is_using_tuple<F: Family>(
    flow_record: &F::FlowRecord,
    reply_record: &F::FlowRecord,
    server: &F::Bytes,
    reply_ports: &Ports,
    now: u32,
    ignores_time_wait: bool,
) -> bool {
    let (backend_address, backend_port, _) = F::record_parts(flow_record);
    if backend_address != *server || backend_port != reply_ports.source {
        // The client's tuple has been reused by a flow to another backend.
        return false;
    }

    let flags = flow_record.flags();
    let last_seen = flow_record.timestamp();
    if reply_ports.protocol == protocol::UDP {
        // A UDP flow is alive until both directions are idle.
        !has_udp_timed_out(now, last_seen) || !has_udp_timed_out(now, reply_record.timestamp())
    } else if ignores_time_wait {
        // The connection is open, or closed only moments ago.
        !has_ended(flags, last_seen, now)
    } else {
        // The connection is open, or the backend may still have it in TIME-WAIT.
        !is_forgotten(flags, last_seen, now)
    }
}

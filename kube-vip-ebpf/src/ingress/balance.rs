//! Looks up a packet's frontend and Maglev slot, then delivers it locally or forwards it.

use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend, HOST_ADDRESS};
use kube_vip_common::hash::FlowHash;
use kube_vip_common::mark::{self, PROBE_TTL};
use kube_vip_common::table::Slot;
use network_types::eth::EthHdr;

use super::transport::Transport;
use super::{Action, Arrival, BackendChoice, Verdict, agent, deliver, forward, pick};
use crate::family::{Family, Ports, protocol};
use crate::hook::Hook;
use crate::packet::frame_length;
use crate::{count, maps};

/// Load-balances a TCP, UDP or SCTP packet: looks up its frontend (VIP and port), and hashes it to a slot of the Maglev
/// table, which names a backend and its host.
///
/// The packet is delivered if it has an established flow here, or forwarded if its backend is on a peer. Otherwise the
/// verdict names the processing stage that continues.
#[inline(always)]
pub(super) fn handle<F: Family>(
    arrival: Arrival,
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    transport: Transport<'_>,
) -> Verdict {
    let ports = transport.ports;
    let Some(frontend) = maps::frontend(F::frontend_key(F::destination(ip), ports)) else {
        return Verdict::NO_FRONTEND;
    };

    // A peer's health check, which has a reserved TTL, must reach the backend that it is addressed to.
    if frontend.flags & HOST_ADDRESS != 0 && F::ttl(ip) == PROBE_TTL {
        return Verdict::done(Action::Pass);
    }

    let bytes = frame_length(ctx, F::total_length(ip));
    count::frontend(ctx, frontend.id, bytes);

    let slot = select_slot::<F>(&frontend, ip, &ports);
    // A peer encodes in the TTL how often the packet was passed on. `attempt` is that count, or `None` for a packet
    // that comes directly from a client.
    let attempt = match arrival {
        Arrival::Link => agent::attempt_if_from_peer::<F>(ethernet, ip),
        Arrival::Tunnel => mark::position(F::ttl(ip)),
    };

    // Hiding the value lets the verifier walk the following code once, and not once for each path above.
    let choice = BackendChoice::new(frontend.flags, slot, attempt).hidden_from_verifier();
    let is_handled_here = choice.is_handled_here();
    // This is used only if the packet is forwarded below. It includes a SYN, which must remove any NAT entry of an
    // earlier connection from the same port.
    let may_have_nat_entry = transport.is_tcp();

    // The flow may have a record here if its slot is or was on this host. A recorded flow continues even if the
    // frontend has no backends left.
    if is_handled_here || choice.slot.was_here() {
        let is_mid_connection = transport.is_connection_oriented() && !transport.opens_connection;
        if let Some(verdict) = deliver::if_established::<F>(ctx, ip, transport, bytes, choice) {
            return verdict;
        }

        // No established flow matches, so later stages look in the other tables or start a new flow.
        if ports.protocol == protocol::UDP {
            return Verdict::find_udp_session(choice);
        }
        if is_handled_here {
            return if is_mid_connection {
                Verdict::try_nat_flow(choice)
            } else {
                Verdict::admit_flow(choice)
            };
        }
    }

    // If the slot has moved, a third host may have reported that it has this UDP session. The next stage looks for such
    // a report.
    if choice.slot.has_history() && ports.protocol == protocol::UDP && maps::replicates_flows() {
        return Verdict::find_udp_session(choice);
    }
    forward::handle::<F>(ctx, ethernet, ip, choice, may_have_nat_entry)
}

/// Returns the packet's slot in the frontend's Maglev table, or the one to which session affinity has pinned its
/// client.
#[inline(always)]
fn select_slot<F: Family>(frontend: &Frontend, ip: &F::Header, ports: &Ports) -> Slot {
    let hash = hash::<F>(*frontend, F::source(ip), F::destination(ip), *ports);
    let mut slot = pick::slot(*frontend, hash);
    if frontend.flags & CLIENT_AFFINITY != 0 {
        slot = maps::pinned_slot_or(F::address(F::source(ip)), frontend.id, slot);
    }
    slot
}

/// The hash that selects the slot: of the 5-tuple, or of the client address with session affinity.
#[inline(always)]
pub(super) fn hash<F: Family>(
    frontend: Frontend,
    client: F::Bytes,
    vip: F::Bytes,
    ports: Ports,
) -> FlowHash {
    if frontend.flags & CLIENT_AFFINITY == 0 {
        F::hash_flow(frontend.seed, client, vip, ports)
    } else {
        F::hash_client(frontend.seed, client)
    }
}

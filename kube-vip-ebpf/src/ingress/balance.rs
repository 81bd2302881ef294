//! Looks up a packet's frontend and Maglev slot, then delivers it locally or forwards it.

use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend, HOST_ADDRESS};
use kube_vip_common::hash::FlowHash;
use kube_vip_common::mark::{self, PROBE_TTL};
use network_types::eth::EthHdr;

use super::transport::Transport;
use super::{Action, Arrival, Chosen, Verdict, agent, deliver, forward, pick};
use crate::family::{Family, Ports, protocol};
use crate::hook::Hook;
use crate::packet::length;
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
        return Verdict::UNBALANCED;
    };

    // A peer's health check must reach the exact backend.
    if frontend.flags & HOST_ADDRESS != 0 && F::ttl(ip) == PROBE_TTL {
        return Verdict::done(Action::Pass);
    }

    let bytes = length(ctx, F::length(ip));
    count::frontend(ctx, frontend.id, bytes);

    let hash = hash::<F>(frontend, F::source(ip), F::destination(ip), ports);
    let mut slot = pick::slot(frontend, hash);
    if frontend.flags & CLIENT_AFFINITY != 0 {
        slot = maps::affinity(F::address(F::source(ip)), frontend.id, slot);
    }

    // A peer marks the packets that it forwards in their TTL. `position` is `None` for a client's own packet.
    let position = match arrival {
        Arrival::Link => agent::position::<F>(ethernet, ip),
        Arrival::Tunnel => mark::position(F::ttl(ip)),
    };
    // `merged` changes nothing, but makes the verifier walk the rest of this function only once.
    let chosen = Chosen::new(frontend.flags, slot, position).merged();
    let is_ours = chosen.is_ours();
    // Any TCP segment may have a NAT entry. Even a SYN must remove that of an earlier connection from the same port.
    let may_be_translated = transport.is_tcp();

    // The flow may be here if the slot is or was on this host. It continues even if the frontend has no backends.
    if is_ours || chosen.slot.was_here() {
        let is_mid_connection = transport.has_connections() && !transport.opens;
        if let Some(verdict) = deliver::known::<F>(ctx, ip, transport, bytes, chosen) {
            return verdict;
        }
        if ports.protocol == protocol::UDP {
            return Verdict::resume(chosen);
        }
        if is_ours {
            return if is_mid_connection { Verdict::stray(chosen) } else { Verdict::open(chosen) };
        }
    }

    // If the slot has moved, a third host may have reported that it has this UDP session. The `resume` stage checks.
    if chosen.slot.has_history() && ports.protocol == protocol::UDP && maps::replicates() {
        return Verdict::resume(chosen);
    }
    forward::handle::<F>(ctx, ethernet, ip, chosen, may_be_translated)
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

//! Handles packets to an address in `VIPS` that match no frontend.

use kube_vip_common::node::THIS_NODE;
use kube_vip_common::settings::{ADDRESSES_EXPIRE, REPLICATES};
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::{ANYONE, GUARDED, HELD, OWN, ROUTED, SERVED, VIRTUAL, Vip};
use kube_vip_common::{filter, node};
use network_types::eth::EthHdr;

use super::transport;
use super::{Action, Refusal, UNKNOWN_OWNER, Verdict, agent, echo, is_for_other_host, is_unicast};
use crate::family::{Family, PackedPayload, Payload, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::maps::{self, FILTER, SETTINGS};
use crate::packet::Packet;
use crate::{count, log, ownership};

stage!(run[unbalanced4, unbalanced6, tc_unbalanced4, tc_unbalanced6] = raw(stage));

/// Decides on a packet to one of our addresses that matches no frontend, and returns a packed [`Verdict`]. The stage
/// needs no argument.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).pack()
}

/// Decides on a packet to one of our addresses that matches no frontend.
///
/// One that a peer has forwarded is usually dropped. At one of the host's own addresses, the packet may be a peer's
/// probe, or a direct connection to a local backend. Packets to a VIP or Service address continue in [`handle_at_vip`].
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Verdict {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let (Some(ethernet), Some(ip)) = (cursor.take::<EthHdr>(), cursor.take::<F::Header>()) else {
        return Verdict::done(Action::Next);
    };

    let Some(address_entry) = maps::vip(&F::address(F::destination(ip))) else {
        // The bitmap that preselects our addresses has false positives.
        return Verdict::done(Action::Next);
    };
    if is_for_other_host(ctx, ethernet) {
        return Verdict::done(Action::Pass);
    }

    // Look at the ports, if there are any. The kind of payload is kept packed, because older verifiers reject the
    // enum's uninitialised byte.
    let packed_payload = PackedPayload::from(F::skip_to_payload(ctx, ip, &mut cursor));
    let mut is_for_backend = false;
    let mut may_be_tcp_probe = false;
    let mut opens_connection = false;
    if let Some(protocol @ (protocol::TCP | protocol::UDP | protocol::SCTP)) =
        packed_payload.unpack().protocol()
        && let Some(transport) = transport::parse(&mut cursor, protocol)
    {
        // `OWN` marks the one host address to which peers send their probes.
        if address_entry.flags & OWN != 0 && is_probe_port(transport.ports.destination) {
            if transport.is_udp() {
                return Verdict::PROBE;
            }
            may_be_tcp_probe = true;
        }
        opens_connection = transport.opens_connection;
        // `SERVED` marks an address on which local backends listen.
        is_for_backend = address_entry.flags & SERVED != 0
            && may_be_local_backend::<F>(ip, transport.ports.destination);
    }

    let is_from_peer = agent::attempt_if_from_peer::<F>(ethernet, ip).is_some();
    // A host address is assigned here (`HELD`) and is not a VIP (`VIRTUAL`).
    let is_host_address = address_entry.flags & VIRTUAL == 0 && address_entry.flags & HELD != 0;
    if is_from_peer && (!is_host_address || node::is_tunnelled(&ethernet.src_addr)) {
        // A peer has forwarded this for a frontend that is not known here yet, and an RST would kill a valid
        // connection. Unless it is for a host address, the kernel would route it in a loop. A packet out of a tunnel is
        // dropped even then, so that tunnels cannot reach the host's own ports.
        count::reason(Reason::UnknownFromAgent);
        log::rare(ctx, Reason::UnknownFromAgent, ethernet.src_addr);
        return Verdict::done(Action::Drop);
    }

    // The address is neither a VIP nor a Service address (`GUARDED`).
    if address_entry.flags & (VIRTUAL | GUARDED) == 0 {
        if is_for_backend {
            return Verdict::DIRECT_CONNECTION;
        }
        return if may_be_tcp_probe { Verdict::PROBE } else { Verdict::done(Action::Next) };
    }

    handle_at_vip::<F>(
        ctx,
        ethernet,
        ip,
        &mut cursor,
        address_entry,
        packed_payload,
        opens_connection,
    )
}

/// Decides on a packet to a VIP or Service address that matches no frontend. Echo requests are answered, and the rest
/// reaches the kernel only if the address is assigned to this host (`HELD`).
///
/// For an ICMP packet, the cursor is at the ICMP header. `opens_connection` says that the packet is a SYN or an SCTP
/// INIT.
#[inline(always)]
fn handle_at_vip<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    cursor: &mut Cursor<'_>,
    vip: &Vip,
    packed_payload: PackedPayload,
    opens_connection: bool,
) -> Verdict {
    if packed_payload.unpack() == Payload::Protocol(F::ICMP)
        && let Some(action) = echo::handle::<F>(ctx, ethernet, ip, cursor, vip)
    {
        return Verdict::done(action);
    }

    if vip.flags & HELD == 0 {
        // Drop instead of resetting if a retry may succeed in a moment. Any packet may succeed if the address comes
        // back to this host. If it has moved to another host, only a new connection can.
        if may_regain_address(vip) || (opens_connection && has_moved(vip)) {
            count::reason(Reason::Unsettled);
            return Verdict::done(Action::Drop);
        }
        return reject_not_held::<F>(ethernet, packed_payload.unpack());
    }

    // A `GUARDED` address, such as a Service's, does not expose the host's other ports. Only replies to the host's own
    // connections pass.
    if vip.flags & GUARDED != 0 {
        return Verdict::REPLIES_ONLY;
    }

    // The address is local, so the kernel handles its other ports.
    count::reason(Reason::PassedUp);
    Verdict::done(Action::Pass)
}

/// Whether the bitmap of hashed backend addresses and ports has the packet's destination and `port`.
#[inline(always)]
fn may_be_local_backend<F: Family>(ip: &F::Header, port: u16) -> bool {
    let bit = F::filter_bit(F::destination(ip)).with_port(port);
    FILTER.get(filter::BACKENDS).is_some_and(|filter| bit.is_set(filter))
}

#[inline(always)]
fn is_probe_port(port: u16) -> bool {
    port != 0 && SETTINGS.get(0).is_some_and(|settings| settings.probe_port == port)
}

/// Whether this host may get a VIP back in a moment, as after the agent's restart. The kernel then still has the
/// connections, which a reset would end.
#[inline(always)]
fn may_regain_address(vip: &Vip) -> bool {
    let has_other_owner = match vip.owner {
        // No owner is known. If hosts elect one, it may become this host. Otherwise it is assumed to be another host.
        // The agent sets either of these two flags only if there is an election.
        UNKNOWN_OWNER => SETTINGS
            .get(0)
            .is_none_or(|settings| settings.flags & (ADDRESSES_EXPIRE | REPLICATES) == 0),
        // `ANYONE` stands for an owner that may not be a known peer, so it is not certain that another host has the
        // VIP.
        ANYONE => false,
        owner => owner != THIS_NODE.into(),
    };

    // Only a VIP (`VIRTUAL`) that is not `ROUTED` has a single owner. A host that has owned it for a second
    // (`is_settled`) would have assigned it already.
    vip.flags & (VIRTUAL | ROUTED) == VIRTUAL && !has_other_owner && !ownership::is_settled(vip)
}

/// Whether a known peer owns the VIP. Once that peer has announced the VIP, a client's repeated SYN will reach it.
#[inline(always)]
fn has_moved(vip: &Vip) -> bool {
    let is_owned_by_peer =
        vip.owner != UNKNOWN_OWNER && vip.owner != ANYONE && vip.owner != THIS_NODE.into();
    // Only a VIP (`VIRTUAL`) that is not `ROUTED` has a single owner.
    is_owned_by_peer && vip.flags & (VIRTUAL | ROUTED) == VIRTUAL
}

/// Rejects a packet for a VIP that is not a local address, which the kernel would route out again. Unicast TCP gets an
/// RST, and other unicast protocols but ICMP get an ICMP error. Everything else is dropped and counted.
#[inline(always)]
fn reject_not_held<F: Family>(ethernet: &EthHdr, payload: Payload) -> Verdict {
    let reason = match payload {
        Payload::Malformed => Reason::Malformed,
        Payload::LaterFragment => Reason::Fragment,
        Payload::Protocol(protocol::TCP) if is_unicast(ethernet) => {
            return Verdict::refuse(Refusal::Reset(Reason::NoFrontendReset));
        }
        Payload::Protocol(protocol) | Payload::FirstFragment(protocol)
            if protocol != F::ICMP && protocol != protocol::TCP && is_unicast(ethernet) =>
        {
            return Verdict::refuse(Refusal::Unreachable(Reason::NoFrontendUnreachable));
        }
        _ => Reason::Unanswerable,
    };

    count::reason(reason);
    Verdict::done(Action::Drop)
}

//! Handles packets to an address in `VIPS` that match no frontend.

use kube_vip_common::node;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::{GUARDED, HELD, OWN, SERVED, VIRTUAL};
use network_types::eth::EthHdr;

use super::transport;
use super::{Action, Refusal, Verdict, agent, direct, echo, is_for_other_host, is_unicast};
use crate::family::{Family, PackedPayload, Payload, protocol};
use crate::frame::Cursor;
use crate::hook::Hook;
use crate::maps::{self, SETTINGS};
use crate::packet::Packet;
use crate::{count, log};

stage!(run[unbalanced4, unbalanced6, tc_unbalanced4, tc_unbalanced6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).pack()
}

#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Verdict {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let (Some(ethernet), Some(ip)) = (cursor.take::<EthHdr>(), cursor.take::<F::Header>()) else {
        return Verdict::done(Action::Next);
    };
    let Some(vip) = maps::vip(&F::address(F::destination(ip))) else {
        // A false positive of the filter.
        return Verdict::done(Action::Next);
    };
    if is_for_other_host(ctx, ethernet) {
        return Verdict::done(Action::Pass);
    }
    let payload = PackedPayload::from(F::payload(ctx, ip, &mut cursor));
    if let Some(protocol @ (protocol::TCP | protocol::UDP | protocol::SCTP)) =
        payload.payload().protocol()
        && let Some(transport) = transport::parse(&mut cursor, protocol)
    {
        if vip.flags & OWN != 0 && transport.is_udp() && is_probe(transport.ports.destination) {
            return Verdict::PROBE;
        }
        if vip.flags & SERVED != 0 {
            direct::handle::<F>(ip, &transport);
        }
    }
    let from_agent = agent::position::<F>(ethernet, ip).is_some();
    let is_kernels = vip.flags & VIRTUAL == 0 && vip.flags & HELD != 0;
    if from_agent && (!is_kernels || node::is_tunnelled(&ethernet.src_addr)) {
        // The frontend is not known here yet. The kernel would route the packet in a loop, and an RST would kill a
        // valid connection. Dropping also keeps tunnels from reaching the host's own ports.
        count::reason(Reason::UnknownFromAgent);
        log::rare(ctx, Reason::UnknownFromAgent, ethernet.src_addr);
        return Verdict::done(Action::Drop);
    }
    if vip.flags & (VIRTUAL | GUARDED) == 0 {
        return Verdict::done(Action::Next);
    }
    if payload.payload() == Payload::Protocol(F::ICMP)
        && let Some(action) = echo::handle::<F>(ctx, ethernet, ip, &mut cursor, vip)
    {
        return Verdict::done(action);
    }
    if vip.flags & HELD == 0 {
        return not_held::<F>(ethernet, payload.payload());
    }
    if vip.flags & GUARDED != 0 {
        return Verdict::GUARDED;
    }
    // The address is local, so the kernel handles its other ports.
    count::reason(Reason::PassedUp);
    Verdict::done(Action::Pass)
}

#[inline(always)]
fn is_probe(port: u16) -> bool {
    port != 0 && SETTINGS.get(0).is_some_and(|settings| settings.probe_port == port)
}

/// Rejects a packet for a VIP that is not a local address, which the kernel would route out again.
#[inline(always)]
fn not_held<F: Family>(ethernet: &EthHdr, payload: Payload) -> Verdict {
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

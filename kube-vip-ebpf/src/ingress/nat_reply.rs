//! Translates a backend's replies to a NAT flow and sends them to the client.
//!
//! Every election candidate checks for them, because after a failover neighbours may still send them to the previous
//! owner.

use kube_vip_common::egress;
use kube_vip_common::nat::{FIRST_PORT, REPLIED};
use kube_vip_common::settings::TRANSLATES;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::EGRESS;
use network_types::eth::EthHdr;

use super::{Action, Verdict, is_for_other_host, locate, nat};
use crate::family::{Family, NatEntry as _, protocol};
use crate::hook::Hook;
use crate::maps::{self, SETTINGS};
use crate::packet::Packet;
use crate::{count, handshake, ownership, refusal};

stage!(run[nat_reply4, nat_reply6, tc_nat_reply4, tc_nat_reply6] = raw(stage));

#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    handle::<F>(packet).unwrap_or(Verdict::NO_FRONTEND).pack()
}

/// Translates a backend's reply to a NAT flow and sends it to the client. Returns `None` if the packet is not a NAT
/// reply.
///
/// The reply is dropped if it cannot be delivered yet, or if it is an RST that the client should not see.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<Verdict> {
    let ctx = packet.context();
    if SETTINGS.get(0)?.flags & TRANSLATES == 0 {
        return None;
    }

    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    let flow = F::tuple(F::source(ip), F::destination(ip), transport.ports);
    let Some(entry) = F::nat_entry(&flow).filter(|entry| entry.is_reply()) else {
        // The entry may still be on its way: from the old maps during an upgrade, or from the VIP's previous owner.
        if !may_await_entry::<F>(ctx, ethernet, ip, transport.ports.destination) {
            return None;
        }
        // The kernel would answer with an RST, whereas a dropped reply is retransmitted.
        count::reason(Reason::Unsettled);
        return Some(Verdict::done(Action::Drop));
    };

    // Interface 0 means that the next hop to the client is not known yet.
    if entry.link().ifindex == 0 {
        count::reason(Reason::NatClientUnknown);
        return Some(Verdict::done(Action::Drop));
    }

    // A backend's refusal of a connection may be hidden from the client, so that it retries. Hiding it deletes the
    // flow, so a frame that the switch has flooded for another host does not count.
    if transport.tcp_flags.rst
        && !is_for_other_host(ctx, ethernet)
        && withhold_refusal::<F>(&flow, transport.ack_number)
    {
        return Some(Verdict::done(Action::Drop));
    }

    // The last argument is the choice of backend, which a reply does not have.
    nat::translate_existing::<F>(ctx, ethernet, ip, transport, &flow, entry, None)
}

/// Whether a packet to `port` may be the reply of a NAT flow whose entry has not arrived yet, because an upgrade or the
/// VIP's previous owner is still copying flows. The caller drops such a packet, so that the kernel does not reset the
/// connection.
#[inline(always)]
fn may_await_entry<F: Family>(
    ctx: impl Hook,
    ethernet: &EthHdr,
    ip: &F::Header,
    port: u16,
) -> bool {
    let vip = maps::vip(&F::address(F::destination(ip)));
    // The ports of Pods' outgoing connections need no such protection, because nftables drops unknown packets to them.
    // `is_usable` tests whether the port's block of 256 can be used for such connections.
    if vip.is_some_and(|vip| vip.flags & EGRESS != 0) && egress::is_usable(egress::block(port)) {
        return false;
    }

    let is_copying_flows =
        maps::is_upgrade_copying_flows() || vip.is_some_and(ownership::awaits_replication);
    // NAT uses no port below `FIRST_PORT`.
    is_copying_flows && port >= FIRST_PORT && !is_for_other_host(ctx, ethernet)
}

/// Decides whether to drop the RST with which a NAT backend refuses a connection, so that the client repeats its SYN.
/// If so, the flow is deleted, and that SYN selects a backend afresh.
///
/// `acknowledgement` has the RST's ACK number in its low 32 bits and a marker bit above them. It is 0 if the RST has no
/// ACK.
#[inline(never)]
fn withhold_refusal<F: Family>(reply: &F::Tuple, acknowledgement: u64) -> bool {
    let Some(entry) = F::nat_entry(reply) else { return false };
    // Only a reset that is the backend's first reply, and has an ACK, refuses the connection.
    if entry.tracking().state & REPLIED != 0 || acknowledgement == 0 {
        return false;
    }

    // The reply entry rewrites the source to the VIP and its port, which are the frontend's key.
    let frontend_key = F::frontend_key(entry.source(), entry.ports(protocol::TCP).reversed());
    // This agrees only if a retry could reach another backend. It remembers the SYN, so that no second reset is
    // dropped.
    if !refusal::withhold(frontend_key, entry.backend(), acknowledgement as u32) {
        return false;
    }

    handshake::count(entry.backend(), handshake::REFUSED);
    nat::remove_flow::<F>(reply, entry);
    true
}

//! Admits a new NAT flow. The VIP's owner proceeds to port allocation; other hosts forward the packet to the owner.
//! Routed VIPs are translated by the receiving host.

use kube_vip_common::node::THIS_NODE;
use kube_vip_common::stats::Reason;
use kube_vip_common::vip::ROUTED;
use network_types::eth::EthHdr;

use super::forward::Target;
use super::nat::{drop_if_unforwardable, link_of};
use super::{
    Action, BackendChoice, Verdict, drop_for_other_host, forward, is_for_other_host, locate,
    source_ranges,
};
use crate::family::Family;
use crate::hook::Hook;
use crate::maps::{self, NODES};
use crate::packet::Packet;
use crate::{count, log};

stage!(run[nat_open4, nat_open6, tc_nat_open4, tc_nat_open6] = raw(stage));

/// Admits a new NAT flow. `arguments` packs the chosen backend. Returns a packed [`Verdict`].
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, arguments: u64) -> u64 {
    handle::<F>(packet, arguments).unwrap_or(Verdict::done(Action::Drop)).pack()
}

/// Admits a new NAT flow, and returns the verdict that starts the search for its source port. Unless the VIP is routed
/// to all hosts, only its owner may translate, so other hosts forward the packet there. The packet is dropped if it
/// cannot be sent to the backend, or the client is outside the source ranges.
///
/// `packed_choice` holds the selected backend. Returns `None` if parsing or a map lookup fails.
#[inline(always)]
fn handle<F: Family>(packet: &mut Packet<'_, impl Hook>, packed_choice: u64) -> Option<Verdict> {
    let ctx = packet.context();
    let choice = BackendChoice::unpack(packed_choice);
    let (ethernet, ip, transport) = locate::headers::<F>(packet)?;
    if is_for_other_host(ctx, ethernet) {
        return Some(Verdict::done(drop_for_other_host()));
    }

    let vip = maps::vip(&F::address(F::destination(ip)))?;
    if vip.owner != THIS_NODE.into() && vip.flags & ROUTED == 0 {
        return Some(forward_to_owner::<F>(ctx, ethernet, ip, choice, vip.owner));
    }

    let to_backend = link_of(F::hop(maps::node(choice.slot)?));
    if to_backend.ifindex == 0 {
        return Some(drop_and_log(ctx, Reason::NoNextHop, ethernet));
    }
    if let Some(verdict) = drop_if_unforwardable::<F>(ctx, ethernet, ip, &to_backend) {
        return Some(verdict);
    }

    if choice.has_source_ranges
        && let Some(verdict) =
            source_ranges::drop_if_excluded::<F>(ctx, ethernet, ip, transport.ports)
    {
        return Some(verdict);
    }

    Some(Verdict::start_nat_port_search(packed_choice))
}

/// Forwards the packet to the VIP's `owner`, which alone gets the replies and so may translate. Drops it if the owner
/// is unreachable, or a peer has forwarded it already.
#[inline(always)]
fn forward_to_owner<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    choice: BackendChoice,
    owner: u32,
) -> Verdict {
    if choice.is_from_peer() {
        return drop_and_log(ctx, Reason::NatNotOwner, ethernet);
    }

    match NODES.get(owner).map(F::hop).filter(|hop| hop.ifindex != 0) {
        Some(hop) => forward::to_next_hop::<F>(
            ctx,
            ethernet,
            ip,
            hop,
            Target::via(owner as u16, choice.slot),
        ),
        None => drop_and_log(ctx, Reason::NatNoOwner, ethernet),
    }
}

/// Counts and logs the drop of a frame, and returns the verdict for it.
#[inline(always)]
fn drop_and_log(ctx: impl Hook, reason: Reason, ethernet: &EthHdr) -> Verdict {
    count::reason(reason);
    log::rare(ctx, reason, ethernet.src_addr);
    Verdict::done(Action::Drop)
}

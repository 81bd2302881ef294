//! Stateless forwarding to a peer. On the same L2 network it only rewrites the MAC addresses and sets the TTL mark.
//! Peers behind a router go to [`tunnel`](super::tunnel).

use kube_vip_common::mark;
use kube_vip_common::node::{Hop, LINK, NAT, Node};
use kube_vip_common::stats::Reason;
use kube_vip_common::table::Slot;
use network_types::eth::EthHdr;

use super::{Action, BackendChoice, Verdict, drop_for_other_host, is_for_other_host};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::frame_length;
use crate::{count, log, maps};

/// Arguments of the tunnel stage.
#[derive(Clone, Copy)]
pub struct TunnelTarget {
    pub target: Target,
    /// The attempt number for the TTL mark.
    pub attempt: u8,
}

/// Where a packet is forwarded to: a slot's backend, and its node unless another one is named.
#[derive(Clone, Copy)]
pub struct Target {
    slot: Slot,
    node: u16,
}

impl Target {
    /// Targets the slot's backend on the slot's own host. Node 0 stands for that host.
    #[inline(always)]
    pub(super) const fn of(slot: Slot) -> Self {
        Self { slot, node: 0 }
    }

    /// Targets the slot's backend, but sends the packet to `node` instead of the slot's own host.
    #[inline(always)]
    pub(super) const fn via(node: u16, slot: Slot) -> Self {
        Self { slot, node }
    }

    #[inline(always)]
    pub(super) const fn backend(self) -> u32 {
        self.slot.backend()
    }

    /// Returns the index into `NODES` of the host to send to. A stored 0 stands for the slot's own host.
    #[inline(always)]
    pub(super) fn node(self) -> u32 {
        if self.node == 0 { maps::node_index(self.slot) } else { self.node.into() }
    }
}

impl TunnelTarget {
    /// Packs the slot (bits 0–31), the attempt number (bits 32–39) and the node (bits 40–55).
    #[inline(always)]
    pub const fn pack(self) -> u64 {
        let Target { slot, node } = self.target;
        slot.to_bits() as u64 | (self.attempt as u64) << 32 | (node as u64) << 40
    }

    /// Unpacks the slot (bits 0–31), the attempt number (bits 32–39) and the node (bits 40–55).
    #[inline(always)]
    pub const fn unpack(word: u64) -> Self {
        let target = Target { slot: Slot::from_bits(word as u32), node: (word >> 40) as u16 };
        Self { target, attempt: (word >> 32) as u8 }
    }
}

/// Forwards the packet to the peer that has its chosen backend, or drops it if that peer is unreachable or has routed
/// it back. If the backend's replies would bypass our eBPF programs there, the verdict names the NAT stage instead.
///
/// With `may_have_nat_entry`, this host first looks for an older NAT flow, if it has served the slot before.
#[inline(always)]
pub(super) fn handle<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    choice: BackendChoice,
    may_have_nat_entry: bool,
) -> Verdict {
    let node = maps::node(choice.slot);
    let Some(node) = node.filter(|node| F::hop(node).ifindex != 0) else {
        return drop_and_log(ctx, Reason::NoNextHop, ethernet.src_addr);
    };

    let hop = F::hop(node);
    // `hop.way` says how the node is reached: on our link, by a tunnel, or by NAT if it has no agent. A frame from the
    // node's MAC address normally comes from a client on that node, whatever its IP address.
    let is_from_node = hop.way == LINK && hop.mac.octets == ethernet.src_addr;
    // A node that does not know the VIP yet routes our forwarded packet back, which leaves `RETURNED_TTL`. That packet
    // is dropped, and the client retries.
    if is_from_node && F::ttl(ip) == mark::RETURNED_TTL {
        return drop_and_log(ctx, Reason::BackToSender, ethernet.src_addr);
    }

    // The node's eBPF programs normally restore the VIP in replies. NAT is needed if it has none, or if the client runs
    // on that node, where replies bypass them. NAT is also needed if the client came through a secondary interface of
    // this host (a side device), because the node may have no route to that client.
    if hop.way == NAT
        || is_from_node
        || is_client_on_node::<F>(ip, node)
        || ctx.is_from_side_device()
    {
        return Verdict::nat(choice);
    }
    if may_have_nat_entry && choice.slot.was_here() {
        return Verdict::try_nat_then_peer(choice);
    }
    to_next_hop::<F>(ctx, ethernet, ip, hop, Target::of(choice.slot))
}

/// Whether the client runs on `node`, so that a backend's reply there would bypass the egress program.
#[inline(always)]
pub(super) fn is_client_on_node<F: Family>(ip: &F::Header, node: &Node) -> bool {
    is_address_of::<F>(F::source(ip), node)
}

/// Whether `client` is the node's own address, or that of one of its Pods.
#[inline(always)]
pub(super) fn is_address_of<F: Family>(client: F::Bytes, node: &Node) -> bool {
    client == F::node_address(node) || F::is_pod_of(node, client)
}

/// Forwards the packet to a peer through the next hop `hop`: directly on the same link, or by a verdict for the tunnel
/// stage. Drops it if it is for another host, has no TTL left, or would return to its sender.
#[inline(always)]
pub(super) fn to_next_hop<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    hop: &Hop,
    target: Target,
) -> Verdict {
    let is_same_interface = hop.ifindex == ctx.ifindex();
    // A switch may flood a frame to all hosts. Only the host that it is addressed to forwards it. On the next hop's
    // interface, `hop` has this host's MAC address, which saves a map lookup.
    let is_flooded = if is_same_interface {
        ethernet.dst_addr != hop.source_mac.octets && !ctx.is_for_host()
    } else {
        is_for_other_host(ctx, ethernet)
    };
    if is_flooded {
        return Verdict::done(drop_for_other_host());
    }

    // Drop a packet whose TTL has expired. NAT uses the same drop counter.
    if mark::is_spent(F::ttl(ip)) {
        return drop_and_log(ctx, Reason::NatTtlExceeded, ethernet.src_addr);
    }
    // A peer that is not on our link is reached by a tunnel. On both paths, the packet gets a reserved TTL that counts
    // how often it is passed on. `mark::entry` gives the initial count.
    if hop.way != LINK {
        return Verdict::tunnel(TunnelTarget { target, attempt: mark::entry(F::ttl(ip)) });
    }
    if hop.mac.octets == ethernet.src_addr {
        return drop_and_log(ctx, Reason::BackToSender, ethernet.src_addr);
    }

    count::sent(ctx, target.backend(), frame_length(ctx, F::total_length(ip)));
    over_link::<F>(ctx, ethernet, ip, hop, mark::entry(F::ttl(ip)))
}

/// Sends the packet to a peer on the same link: rewrites the MAC addresses for `hop`, and sets the reserved TTL that
/// marks it as forwarded. That TTL encodes `attempt`, which counts the forwarding attempts.
#[inline(always)]
pub(super) fn over_link<F: Family>(
    ctx: impl Hook,
    ethernet: &mut EthHdr,
    ip: &mut F::Header,
    hop: &Hop,
    attempt: u8,
) -> Verdict {
    ethernet.dst_addr = hop.mac.octets;
    ethernet.src_addr = hop.source_mac.octets;
    F::set_ttl(ctx, ip, mark::ttl(attempt));
    transmit(ctx, hop)
}

/// The verdict that transmits on the next hop's interface.
#[inline(always)]
pub(super) fn transmit(ctx: impl Hook, hop: &Hop) -> Verdict {
    if hop.ifindex == ctx.ifindex() {
        return Verdict::done(Action::Transmit);
    }
    Verdict::redirect(hop.ifindex)
}

/// Counts and logs the drop of a frame from the source address `mac`, and returns the verdict for it.
#[inline(always)]
pub(super) fn drop_and_log(ctx: impl Hook, reason: Reason, mac: [u8; 6]) -> Verdict {
    count::reason(reason);
    log::rare(ctx, reason, mac);
    Verdict::done(Action::Drop)
}

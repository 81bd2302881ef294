//! Recognises frames forwarded by a peer. See [`kube_vip_common::mark`] for the TTL mark and when it is trusted.

use kube_vip_common::node::THIS_NODE;
use kube_vip_common::vip::{HELD, VIRTUAL};
use kube_vip_common::{mark, node};
use network_types::eth::EthHdr;

use crate::family::Family;
use crate::frame::is_same_mac;
use crate::maps::{self, NODES};
use crate::ownership;

/// How a packet has come to this host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    /// Directly on the link; the sender is not identified yet.
    Link,
    /// Decapsulated from a peer's tunnel, which only its data plane uses.
    Tunnel,
}

/// Returns how often the packet was passed on since a peer first forwarded it, or `None` if no peer has sent it.
///
/// Peers encode this attempt number in a reserved range of TTLs.
#[inline(always)]
pub(super) fn attempt_if_from_peer<F: Family>(ethernet: &EthHdr, ip: &F::Header) -> Option<u8> {
    let attempt = mark::position(F::ttl(ip))?;

    // A client's TTL can fall into that range by chance, so the sender must be a known peer. The exception is `LAST`,
    // which forbids further forwarding. To prevent loops, a host that clients do not send to accepts it from anyone.
    let is_trusted = is_from_peer::<F>(ethernet, ip)
        || (attempt == mark::LAST && !receives_traffic_for::<F>(F::destination(ip)));
    is_trusted.then_some(attempt)
}

/// Whether a peer's data plane has sent the frame, and not a client on that peer's host.
#[inline(always)]
pub(super) fn is_from_peer<F: Family>(ethernet: &EthHdr, ip: &F::Header) -> bool {
    let Some(node_index) = maps::peer(ethernet.src_addr) else {
        return false;
    };
    let Some(node) = NODES.get(node_index) else {
        return false;
    };
    if node_index == u32::from(THIS_NODE) {
        return false;
    }

    // A client on the peer's host has the peer's MAC address too, but it also has the peer's IP address. That test does
    // not apply to a packet out of a tunnel, which decapsulation has given the pseudo MAC address `node::tunnelled`.
    F::source(ip) != F::node_address(node)
        || is_same_mac(&node::tunnelled(node_index).octets, &ethernet.src_addr)
}

/// Whether clients send packets for `destination` to this host. Rarely called, and not inlined to keep callers' stack
/// frames small.
#[inline(never)]
pub(super) fn receives_traffic_for<F: Family>(destination: F::Bytes) -> bool {
    let Some(vip) = maps::vip(&F::address(destination)) else {
        return false;
    };

    // An ordinary address must be assigned to this host. A VIP, which moves between hosts, must be owned or routed.
    if vip.flags & VIRTUAL == 0 { vip.flags & HELD != 0 } else { ownership::receives(vip) }
}

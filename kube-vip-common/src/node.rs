//! `NODES`: the member hosts and their next hops. `PEERS`: node indices by MAC address.

use crate::address::{Address, MacAddress};
use crate::assert_size;

/// Index of this host in `NODES`. 0 is never a host, so that an empty entry points nowhere.
pub const THIS_NODE: u16 = 1;

/// The most entries of `NODES`: Kubernetes' 5,000 nodes, and paths to them.
pub const MAX_ENTRIES: u32 = 1 << 13;

/// Where an index into `NODES` has only a byte, this value stands for itself and all greater ones. The index is then
/// in `FAR_NODES` or `FAR_TUNNELS`, so that small clusters keep small tables and need no further lookup.
pub const FAR: u16 = 255;

/// The bit in [`Node::rank`] of a host that has stopped answering. It is above those of any position.
pub const SILENT_RANK: u32 = 1 << 16;

/// Value of `NODES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// Next hop for IPv4.
    pub hop4: Hop,
    /// Next hop for IPv6, which may be a different router.
    pub hop6: Hop,
    /// Host address, IPv4-mapped; zero if it has none.
    pub v4: Address,
    /// Host address; zero if it has none.
    pub v6: Address,
    /// IPv4 Pod CIDR.
    pub pods4: Range4,
    /// IPv6 Pod CIDR.
    pub pods6: Range6,
    /// Position in the second-chance order. Hosts agree on the order, though not always on the numbers. A host that has
    /// stopped answering also has the bit [`SILENT_RANK`].
    pub rank: u32,
    /// Always 0.
    pub pad: u32,
}

/// The next hop to a host for one IP version.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hop {
    /// Destination MAC address; zero while unresolved.
    pub mac: MacAddress,
    /// MAC address of the egress interface.
    pub source_mac: MacAddress,
    /// Egress interface; 0 while the host is unreachable.
    pub ifindex: u32,
    /// Forwarding mode: [`LINK`], [`TUNNEL`] or [`NAT`].
    pub way: u32,
    /// Path MTU in bytes, including tunnel headers.
    pub mtu: u32,
}

/// [`Hop::way`]: a peer on the same L2 network, reached by rewriting MAC addresses.
pub const LINK: u32 = 0;
/// [`Hop::way`]: an agent behind a router, by IPIP or IP6IP6.
pub const TUNNEL: u32 = 1;
/// [`Hop::way`]: a host without an agent, reached by NAT. The entry describes only the next hop; the destination
/// address comes from the backend.
pub const NAT: u32 = 2;

/// An IPv4 prefix.
#[repr(C, align(4))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range4 {
    pub network: [u8; 4],
    pub mask: [u8; 4],
}

/// An IPv6 prefix.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range6 {
    pub network: Address,
    pub mask: Address,
}

impl Range4 {
    /// Matches no address, since a zero mask never yields all ones.
    pub const EMPTY: Self = Self { network: [0xff; 4], mask: [0; 4] };
}

impl Range6 {
    /// Matches no address.
    pub const EMPTY: Self =
        Self { network: Address::from_v6([0xff; 16]), mask: Address::from_v6([0; 16]) };
}

impl Default for Range4 {
    fn default() -> Self {
        Self::EMPTY
    }
}

impl Default for Range6 {
    fn default() -> Self {
        Self::EMPTY
    }
}

/// Value of `PEERS` and `PEER_IPS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// Index into `NODES`. In `PEER_IPS` it may include the flag [`LINKED`].
    pub node: u32,
}

/// Flag of [`Peer::node`]: the peer forwards over a shared link, so tunnel packets with its address are not from its
/// agent.
pub const LINKED: u32 = 1 << 31;

/// The pseudo MAC address that identifies a peer on decapsulated frames, replacing the router's. It is locally
/// administered (IEEE 802 §8.4), so no NIC has it.
#[inline(always)]
pub const fn tunnelled(node: u32) -> MacAddress {
    let [.., high, low] = node.to_be_bytes();
    MacAddress::new([0x06, b'k', b'v', b'i', high, low])
}

/// Whether `mac` was produced by [`tunnelled`].
#[inline(always)]
pub const fn is_tunnelled(mac: &[u8; 6]) -> bool {
    matches!(mac, [0x06, b'k', b'v', b'i', ..])
}

/// Key of `PEERS`.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PeerKey {
    /// Source address of the frame.
    pub mac: MacAddress,
    /// Always 0.
    pub pad: [u8; 2],
}

/// Value of `UPLINKS`; the key is an interface index.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uplink {
    /// MAC address of the interface.
    pub mac: MacAddress,
    /// Always 0.
    pub pad: [u8; 2],
}

assert_size!(Hop: 24, Range4: 8, Range6: 32, Node: 128, Peer: 4, PeerKey: 8, Uplink: 8);

impl PeerKey {
    #[inline(always)]
    pub const fn new(mac: [u8; 6]) -> Self {
        Self { mac: MacAddress::new(mac), pad: [0; 2] }
    }
}

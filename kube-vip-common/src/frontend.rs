//! `FRONTENDS`: the balanced ports. `FRONTEND_IDS` and `FRONTEND_LIST` form a lookup cache for it.
//!
//! A hash map lookup costs more than the rest of forwarding, whereas array lookups are inlined. [`place`] hashes a
//! key to an index that holds an id, and the id selects the cached key and value. If that key differs (a collision or
//! stale entry), the lookup falls back to the hash map.

use crate::address::Address;
use crate::assert_size;

/// Transport protocols that are balanced, with their IP protocol numbers.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// RFC 9293.
    Tcp = 6,
    /// RFC 768.
    Udp = 17,
    /// RFC 9260.
    Sctp = 132,
}

impl Protocol {
    /// The lower-case protocol name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// The packet fields that are hashed to select a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Affinity {
    /// The 5-tuple: each connection is balanced independently.
    #[default]
    None,
    /// The client's address: all connections of a client go to one backend.
    ClientIp,
}

/// Key of `FRONTENDS`.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FrontendKey {
    /// The VIP.
    pub address: Address,
    /// Port, host order.
    pub port: u16,
    /// IP protocol number.
    pub protocol: u16,
    /// Always 0.
    pub pad: u32,
}

/// Value of `FRONTENDS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Frontend {
    /// Seed of the flow hash, identical on all hosts.
    pub seed: u64,
    /// Index into `TABLES` or `TABLES_SIZED`, and into `FRONTEND_STATS`.
    pub id: u32,
    /// Table size. A resized table gets a new id, so that `id` and `slots` are always consistent.
    pub slots: u32,
    /// Any of [`CLIENT_AFFINITY`], [`HOST_ADDRESS`], [`FROM_NODE`], [`RESTRICTED`], [`SILENT`], [`PROXY_SERVES_PODS`].
    pub flags: u32,
    /// Per-client [`rate`](crate::rate) limit, in nanoseconds between new connections; 0 is unlimited.
    pub interval: u32,
}

/// Value of `FRONTEND_LIST`, by [`Frontend::id`].
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    pub key: FrontendKey,
    pub frontend: Frontend,
}

/// Number of elements in `FRONTEND_IDS`.
pub const CACHE_BUCKETS: usize = 1 << 16;

/// Hashes a frontend key, given as [`FrontendKey::words`], to a 16-bit index into the lookup cache `FRONTEND_IDS`.
#[inline(always)]
pub const fn place([high, low, port_and_protocol]: [u64; 3]) -> u32 {
    // For IPv4 the lower half of `low` is constant, so port and protocol can be mixed into it without collisions. The
    // rotation keeps equal halves of an IPv6 address from cancelling out.
    let folded = high.rotate_left(23) ^ low ^ port_and_protocol;
    // Fibonacci hashing: multiply by 2^64 divided by the golden ratio, and keep the top bits.
    (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u32
}

impl FrontendKey {
    /// Returns the key's bytes as three native-endian words: two for the address, and one for port, protocol and
    /// padding.
    pub fn words(&self) -> [u64; 3] {
        let [a0, a1, a2, a3, a4, a5, a6, a7, address_low @ ..] = self.address.octets;
        let address_high = [a0, a1, a2, a3, a4, a5, a6, a7];

        let [port0, port1] = self.port.to_ne_bytes();
        let [protocol0, protocol1] = self.protocol.to_ne_bytes();
        let [pad0, pad1, pad2, pad3] = self.pad.to_ne_bytes();
        let port_and_protocol = [port0, port1, protocol0, protocol1, pad0, pad1, pad2, pad3];

        [address_high, address_low, port_and_protocol].map(u64::from_ne_bytes)
    }
}

/// Flag of [`Frontend`]: the client's address alone chooses the backend.
pub const CLIENT_AFFINITY: u32 = 1;

/// Flag of [`Frontend`]: packets of unknown flows pass to the kernel, which may have its own connections on the port.
/// Set for host addresses and for ports that are left to a service proxy.
pub const HOST_ADDRESS: u32 = 2;

/// Flag of [`Frontend`]: SNAT uses the host's address and the port range in `SETTINGS` instead of the VIP.
pub const FROM_NODE: u32 = 4;

/// Flag of [`Frontend`]: only clients in its [`source`](crate::source) ranges are admitted.
pub const RESTRICTED: u32 = 8;

/// Flag of [`Frontend`]: drop instead of rejecting when there is no backend. With [`CLIENT_AFFINITY`], the table may
/// name a silent host, so datagrams visit no previous hosts.
pub const SILENT: u32 = 1 << 8;

/// Flag of [`Frontend`]: if there is a service proxy, sockets in other network namespaces are not redirected.
pub const PROXY_SERVES_PODS: u32 = 1 << 9;

/// Flag of [`Frontend`]: a refused connection could go to another backend.
pub const HAS_SPARE_BACKEND: u32 = 1 << 10;

/// Flag of [`Frontend`]: new flows to local backends get a label instead of a new destination.
pub const THROUGH_NETFILTER: u32 = 1 << 11;

/// Flag of [`Frontend`]: segments of unknown connections are dropped instead of reset.
pub const AWAITS_BACKEND: u32 = 1 << 12;

/// Flag of [`Frontend`]: the service proxy of any node reaches all backends, and replies for them.
pub const PROXY_CAN_SERVE: u32 = 1 << 13;

/// Flag of [`Frontend`]: it only remains for its open connections, so sockets are not redirected.
pub const RETIRED: u32 = 1 << 14;

assert_size!(FrontendKey: 24, Frontend: 24, Listed: 48);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use super::*;

    fn places(keys: impl Iterator<Item = (IpAddr, u16)>) -> usize {
        let key = |(ip, port): (IpAddr, u16)| FrontendKey {
            address: ip.into(),
            port,
            protocol: Protocol::Tcp as u16,
            pad: 0,
        };
        keys.map(|pair| place(key(pair).words())).collect::<BTreeSet<_>>().len()
    }

    #[test]
    fn ports_and_neighbouring_addresses_have_separate_buckets() {
        // About 7 of 1000 random keys collide.
        let v4 = |low: u16| IpAddr::from(Ipv4Addr::from_bits(0x0a00_0000 | u32::from(low)));
        let v6 = |low: u16| IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, low));
        for address in [v4 as fn(u16) -> IpAddr, v6] {
            assert!(places((1..=1000).map(|port| (address(100), port))) > 980);
            assert!(places((1..=1000).map(|host| (address(host), 443))) > 980);
            let both = (1..=100).flat_map(|host| (1..=10).map(move |port| (address(host), port)));
            assert!(places(both) > 980);
        }
    }
}

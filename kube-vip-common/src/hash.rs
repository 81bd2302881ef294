//! The flow hash, which maps a packet to a Maglev table slot.
//!
//! All hosts must compute the same value, so it depends only on the packet and the shared seed. Two multiply-shift
//! rounds with the constants of the `MurmurHash3` finaliser mix well and cost about 2 ns.

use core::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Version of the hash function. Hosts with different versions compute different tables.
pub const HASH_VERSION: u16 = 1;

/// Incremental hash state.
#[derive(Clone, Copy, Debug)]
pub struct FlowHash(u64);

impl FlowHash {
    /// Starts with the frontend's seed.
    #[inline(always)]
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Mixes in eight bytes, given as a number that is the same on hosts of either byte order.
    #[inline(always)]
    #[must_use]
    pub const fn mix(self, word: u64) -> Self {
        // Two multiply-shift rounds, with the constants of the MurmurHash3 finaliser.
        let mut h = self.0 ^ word;
        h = h.wrapping_mul(0xff51_afd7_ed55_8ccd);
        h ^= h >> 32;
        h = h.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        Self(h ^ (h >> 29))
    }

    pub const fn value(self) -> u64 {
        self.0
    }

    /// Maps the hash to `0..slots` by multiplication, which is cheaper than a modulo.
    #[inline(always)]
    pub const fn slot(self, slots: u32) -> u32 {
        (((self.0 >> 32) * slots as u64) >> 32) as u32
    }
}

/// Packs ports and protocol into one hash input.
#[inline(always)]
pub const fn ports(source: u16, destination: u16, protocol: u8) -> u64 {
    (protocol as u64) << 32 | (source as u64) << 16 | destination as u64
}

/// Packs two IPv4 addresses (`u32::from_be_bytes`) into one hash input.
#[inline(always)]
pub const fn addresses4(source: u32, destination: u32) -> u64 {
    (source as u64) << 32 | destination as u64
}

/// Hashes a client's address for session affinity, with the same result as the eBPF programs.
pub fn of_client(seed: u64, client: IpAddr) -> FlowHash {
    let hash = FlowHash::new(seed);
    match client {
        IpAddr::V4(client) => hash.mix(u32::from(client).into()),
        IpAddr::V6(client) => {
            let (high, low) = halves(client);
            hash.mix(high).mix(low)
        }
    }
}

/// Hashes a connection's 5-tuple, with the same result as the eBPF programs. Returns `None` if `client` and `vip` have
/// different IP versions.
pub fn of_flow(seed: u64, client: SocketAddr, vip: SocketAddr, protocol: u8) -> Option<FlowHash> {
    let hash = match (client.ip(), vip.ip()) {
        (IpAddr::V4(client), IpAddr::V4(vip)) => {
            FlowHash::new(seed).mix(addresses4(client.into(), vip.into()))
        }
        (IpAddr::V6(client), IpAddr::V6(vip)) => {
            // The VIP is folded into one word, which is mixed into the hash of the client's address.
            let (high, low) = halves(vip);
            of_client(seed, client.into()).mix(high ^ low.rotate_left(32))
        }
        _ => return None,
    };
    Some(hash.mix(ports(client.port(), vip.port(), protocol)))
}

fn halves(address: Ipv6Addr) -> (u64, u64) {
    let bits = address.to_bits();
    ((bits >> 64) as u64, bits as u64)
}

#[cfg(test)]
mod tests {
    use std::vec;

    use super::*;

    #[test]
    fn hash_is_the_same_for_ever() {
        // Hosts of different versions must agree: a change here needs a new `HASH_VERSION`, and a
        // new layout version.
        let hash =
            FlowHash::new(1).mix(addresses4(0x0a00_0001, 0x0a00_0064)).mix(ports(40000, 80, 6));
        assert_eq!(hash.slot(4093), 1176);
    }

    #[test]
    fn neighbouring_ports_and_addresses_spread_evenly() {
        for (slots, flows) in [(251u32, 251_000u32), (4093, 4_093_000)] {
            let mut counts = vec![0u32; slots as usize];
            for i in 0..flows {
                let (client, port) = (0x0a00_0000 + i / 1000, 40_000 + (i % 1000) as u16);
                let hash =
                    FlowHash::new(42).mix(addresses4(client, 0x0a00_0064)).mix(ports(port, 80, 6));
                counts[hash.slot(slots) as usize] += 1;
            }
            // 1000 expected in each; a Poisson count deviates by more than 6 sigma once in 10^9.
            let (min, max) = (*counts.iter().min().unwrap(), *counts.iter().max().unwrap());
            assert!(min > 800 && max < 1200, "{slots} slots: {min}..{max}");
        }
    }
}

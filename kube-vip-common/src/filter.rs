//! `FILTER`: bitmaps of hashed addresses and ports, so that unrelated packets cost only one array access. False
//! positives are resolved by the hash maps.

use crate::assert_size;

/// Value of `FILTER`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Filter {
    /// Bit n of word m stands for hash m * 64 + n.
    pub words: [u64; WORDS],
}

/// Words of a filter: 65536 bits.
pub const WORDS: usize = 1024;

/// Element of `FILTER` with the addresses in `VIPS`.
pub const ADDRESSES: u32 = 0;
/// Element of `FILTER` with the addresses and ports of local backends.
pub const BACKENDS: u32 = 1;
/// Element of `FILTER` for plain TCP and UDP: addresses whose ports are all handled, and individual address/port
/// pairs. Unlike [`ADDRESSES`], it does not match a host address as a whole, so the host's own servers stay fast.
pub const TRANSPORT: u32 = 2;

/// Number of elements in `FILTER`.
pub const FILTERS: usize = 3;

assert_size!(Filter: 8192);

/// Index of a bit in a [`Filter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bit(u16);

impl Bit {
    /// Hashes an IPv4 address, given as `u32::from_ne_bytes` of its octets.
    #[inline(always)]
    pub const fn of_v4(address: u32) -> Self {
        // Fibonacci hashing: multiply by 2^32 divided by the golden ratio, and keep the top 16 bits.
        Self((address.wrapping_mul(0x9e37_79b1) >> 16) as u16)
    }

    /// Hashes an IPv6 address, given as two native-endian halves.
    #[inline(always)]
    pub const fn of_v6(high: u64, low: u64) -> Self {
        let folded = high.rotate_left(23) ^ low;
        Self((folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u16)
    }

    /// Mixes a port into an address hash.
    #[inline(always)]
    pub const fn with_port(self, port: u16) -> Self {
        Self(self.0 ^ port.wrapping_mul(0x9e37))
    }

    /// Hashes an address of either family to its bit in the filter.
    pub const fn of_ip(ip: core::net::IpAddr) -> Self {
        match ip {
            core::net::IpAddr::V4(v4) => Self::of_v4(u32::from_ne_bytes(v4.octets())),
            core::net::IpAddr::V6(v6) => {
                let [a, b, c, d, e, f, g, h, low @ ..] = v6.octets();
                let high = [a, b, c, d, e, f, g, h];
                Self::of_v6(u64::from_ne_bytes(high), u64::from_ne_bytes(low))
            }
        }
    }

    #[inline(always)]
    pub const fn is_set(self, filter: &Filter) -> bool {
        filter.words[self.0 as usize / 64] >> (self.0 % 64) & 1 == 1
    }

    pub const fn set(self, filter: &mut Filter) {
        filter.words[self.0 as usize / 64] |= 1 << (self.0 % 64);
    }
}

impl Filter {
    pub const EMPTY: Self = Self { words: [0; WORDS] };
}

#[cfg(test)]
mod tests {
    use core::net::IpAddr;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn filter_never_forgets(ips: std::vec::Vec<(IpAddr, u16)>) {
            let mut filter = Filter::EMPTY;
            for (ip, port) in &ips {
                Bit::of_ip(*ip).with_port(*port).set(&mut filter);
            }
            for (ip, port) in &ips {
                prop_assert!(Bit::of_ip(*ip).with_port(*port).is_set(&filter));
            }
        }
    }

    #[test]
    fn neighbours_in_a_subnet_have_bits_of_their_own() {
        let mut filter = Filter::EMPTY;
        let places = (0..=255u8).map(|host| Bit::of_ip(IpAddr::from([10, 0, 0, host])));
        for place in places {
            assert!(!place.is_set(&filter));
            place.set(&mut filter);
        }
    }
}

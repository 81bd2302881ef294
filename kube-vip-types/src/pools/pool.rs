//! Parses an address pool, and iterates over its addresses.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{
    IpAddrRange, IpNet, IpSubnets, Ipv4AddrRange, Ipv4Subnets, Ipv6AddrRange, Ipv6Subnets,
};
use serde::{Deserialize, Serialize};

/// Characters of invalid input that an error message quotes.
const MAX_QUOTED_CHARS: usize = 60;

/// Overlaps are checked pairwise.
const MAX_ENTRIES: usize = 1024;

/// An IP version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Parses an `ipFamilies` value.
    pub fn read(word: &str) -> Option<Self> {
        match word {
            "IPv4" => Some(Self::V4),
            "IPv6" => Some(Self::V6),
            _ => None,
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// An inclusive range of addresses of one IP family.
type Range = (IpAddr, IpAddr);

/// A set of allocatable addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Pool {
    /// Sorted and disjoint.
    ranges: Vec<Range>,
    /// [Reserved](is_reserved) addresses are allocated too.
    #[serde(rename = "has_ends")]
    allocates_reserved: bool,
}

impl Pool {
    /// Parses comma-separated CIDRs, ranges and addresses. `skips_ends` excludes the first and last address of IPv4
    /// CIDRs.
    pub fn read(text: &str, skips_ends: bool) -> Result<Self, String> {
        let mut ranges = Vec::new();
        for word in text.split(',').map(str::trim) {
            if !word.is_empty() {
                ranges.push(parse_range(word, skips_ends)?);
            }
        }
        Ok(Self { ranges: merge_overlapping(ranges), allocates_reserved: false })
    }

    /// Parses each entry, a CIDR, range or address, into a pool of its own, in the same order. Entries must not
    /// overlap, nor be `0.0.0.0` or `::`, which stand for DHCP.
    pub fn read_each(entries: &[String]) -> Result<Vec<Self>, String> {
        if entries.len() > MAX_ENTRIES {
            return Err(format!("more than {MAX_ENTRIES} entries"));
        }

        let mut pools: Vec<Self> = Vec::new();
        for entry in entries {
            // Keep a CIDR's whole range. Its reserved addresses, such as .0 and .255, are skipped when allocating.
            let (first, last) = parse_range(entry.trim(), /* skips_ends */ false)?;
            let pool = Self { ranges: vec![(first, last)], allocates_reserved: false };
            if first.is_unspecified() {
                return Err(format!("{first} asks for DHCP, which needs a cidr- key"));
            }
            if pools.iter().any(|earlier| earlier.overlaps(&pool)) {
                return Err(format!("{first}-{last} overlaps an earlier entry"));
            }
            pools.push(pool);
        }
        Ok(pools)
    }

    /// Sets whether the pool allocates the addresses at the ends of networks: .0 and .255 in IPv4, and the first of
    /// each /64 in IPv6.
    ///
    /// A pool with only IPv6 ranges always gets them. A pool with any IPv4 range gets them, for both versions, only if
    /// `also_for_ipv4` is set. That serves MetalLB's `avoidBuggyIPs`.
    pub fn include_ends(&mut self, also_for_ipv4: bool) {
        let has_ipv4 = self.ranges_of(Family::V4).next().is_some();
        self.allocates_reserved = also_for_ipv4 || !has_ipv4;
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.ranges.iter().any(|(first, last)| {
            other.ranges.iter().any(|(start, end)| first <= end && start <= last)
        })
    }

    /// The ranges of one IP version, without the entry that stands for DHCP.
    fn ranges_of(&self, family: Family) -> impl Iterator<Item = Range> {
        let fits = move |(first, last): &Range| {
            Family::of(*first) == family && !first.is_unspecified() && first <= last
        };
        self.ranges.iter().copied().filter(fits)
    }

    /// The number of allocatable addresses of one IP version, up to `u64::MAX`. It is computed without iterating over
    /// them.
    pub fn size(&self, family: Family) -> u64 {
        let mut total: u128 = 0;
        for (first, last) in self.ranges_of(family) {
            // Both counts start at the bottom of the address space and include their argument. So their difference
            // leaves out `first`, which is added if it is allocatable.
            let after_first =
                self.allocatable_up_to(last).saturating_sub(self.allocatable_up_to(first));
            let is_first_allocatable = self.contains(first);
            let in_range = if is_first_allocatable { after_first + 1 } else { after_first };
            total = total.saturating_add(in_range);
        }
        total.try_into().unwrap_or(u64::MAX)
    }

    /// Counts the addresses from 1 up to and including `address`, without reserved ones unless this pool allocates
    /// those. It ignores the pool's ranges: the caller subtracts two counts to get the size of a range.
    fn allocatable_up_to(&self, address: IpAddr) -> u128 {
        match address {
            IpAddr::V4(v4) if self.allocates_reserved => v4.to_bits().into(),
            IpAddr::V6(v6) if self.allocates_reserved => v6.to_bits(),
            IpAddr::V4(v4) => {
                // Each /24 has 254 allocatable addresses, without .0 and .255.
                let full_networks = v4.to_bits() / 256;
                let host = v4.to_bits() % 256;
                u128::from(full_networks * 254 + host.min(254))
            }
            IpAddr::V6(v6) => {
                // The first address of each /64 is reserved. The upper 64 bits count the /64 networks that begin in
                // this span.
                let reserved = v6.to_bits() >> 64;
                v6.to_bits() - reserved
            }
        }
    }

    /// How many of `addresses` are in this pool.
    pub fn count(&self, family: Family, addresses: &BTreeSet<IpAddr>) -> u64 {
        let inside = self.ranges_of(family).flat_map(|(first, last)| addresses.range(first..=last));
        inside.filter(|address| self.contains(**address)).count() as u64
    }

    /// The prefix length of the largest network that the pool includes.
    pub fn shortest_prefix(&self) -> Option<u8> {
        let networks = self.ranges.iter().copied().filter_map(split_into_networks).flatten();
        networks.map(|network| network.prefix_len()).min()
    }

    /// Whether `address` lies in one of the pool's ranges. Unlike [`Self::contains`], this includes reserved addresses,
    /// which are not allocated.
    pub fn spans(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|(first, last)| (*first..=*last).contains(&address))
    }

    /// Whether `address` can be allocated from this pool.
    pub fn contains(&self, address: IpAddr) -> bool {
        // `0.0.0.0` and `::` look like reserved network addresses, but in a pool they stand for DHCP.
        let is_dhcp = address.is_unspecified();
        self.spans(address) && (self.allocates_reserved || is_dhcp || !is_reserved(address))
    }

    /// `0.0.0.0` or `::`, if the pool leaves that IP version to DHCP.
    pub fn dhcp(&self, family: Family) -> Option<IpAddr> {
        let mut starts = self.ranges.iter().map(|(first, _)| *first);
        starts.find(|first| first.is_unspecified() && Family::of(*first) == family)
    }

    /// The allocatable addresses, in ascending order.
    pub fn addresses(&self, family: Family) -> impl DoubleEndedIterator<Item = IpAddr> {
        let ranges = self.ranges.iter().filter_map(move |range| match (*range, family) {
            ((IpAddr::V4(first), IpAddr::V4(last)), Family::V4) => {
                Some(IpAddrRange::V4(Ipv4AddrRange::new(first, last)))
            }
            ((IpAddr::V6(first), IpAddr::V6(last)), Family::V6) => {
                Some(IpAddrRange::V6(Ipv6AddrRange::new(first, last)))
            }
            _ => None,
        });
        ranges.flatten().filter(|address| self.allocates_reserved || !is_reserved(*address))
    }
}

/// Splits an inclusive address range into the fewest CIDR networks; `None` if it mixes IP versions.
fn split_into_networks(range: Range) -> Option<IpSubnets> {
    const MIN_PREFIX_LENGTH: u8 = 0;

    match range {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            Some(IpSubnets::V4(Ipv4Subnets::new(first, last, MIN_PREFIX_LENGTH)))
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => {
            Some(IpSubnets::V6(Ipv6Subnets::new(first, last, MIN_PREFIX_LENGTH)))
        }
        _ => None,
    }
}

/// Sorts inclusive address ranges, and joins those that overlap.
fn merge_overlapping(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.sort_unstable();

    let mut merged: Vec<Range> = Vec::new();
    for (first, last) in ranges {
        match merged.last_mut() {
            Some((_, previous_last)) if first <= *previous_last => {
                *previous_last = last.max(*previous_last);
            }
            _ => merged.push((first, last)),
        }
    }
    merged
}

/// Parses and validates one CIDR, range or address. `0.0.0.0` and `::` alone are allowed, and stand for DHCP.
/// `skips_ends` excludes the network and broadcast addresses of an IPv4 CIDR.
fn parse_range(word: &str, skips_ends: bool) -> Result<Range, String> {
    let shown: String = word.chars().take(MAX_QUOTED_CHARS).collect();
    let Some((first, last)) = parse_ends(word, skips_ends) else {
        return Err(format!(
            "invalid entry {shown:?}: expected a CIDR like 10.0.0.0/24 or a range like \
             10.0.0.10-10.0.0.20"
        ));
    };

    let is_dhcp = first == last && first.is_unspecified();
    if is_dhcp {
        return Ok((first, last));
    }
    if Family::of(first) != Family::of(last) {
        return Err(format!("{shown:?} mixes IPv4 and IPv6"));
    }
    if first > last {
        return Err(format!("{shown:?} ends before it begins"));
    }

    for end in [first, last] {
        if is_special(end) {
            return Err(format!("{shown:?} contains {end}, which is not a valid Service address"));
        }
    }
    Ok((first, last))
}

/// The first and last address of a CIDR, range or address. With `skips_ends`, an IPv4 network
/// larger than a /31 loses its network and broadcast addresses.
fn parse_ends(word: &str, skips_ends: bool) -> Option<Range> {
    if !word.contains('/') {
        let (first, last) = word.split_once('-').unwrap_or((word, word));
        return Some((first.trim().parse().ok()?, last.trim().parse().ok()?));
    }

    match word.parse::<IpNet>().ok()? {
        IpNet::V4(network) if skips_ends && network.prefix_len() < 31 => {
            let first = Ipv4Addr::from_bits(network.network().to_bits() + 1);
            let last = Ipv4Addr::from_bits(network.broadcast().to_bits() - 1);
            Some((first.into(), last.into()))
        }
        network => Some((network.network(), network.broadcast())),
    }
}

/// Whether an address is never allocated: IPv4 addresses ending in .0 or .255, as in Go kube-vip, and the IPv6
/// subnet-router anycast address (RFC 4291 §2.6.1).
fn is_reserved(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => matches!(v4.octets()[3], 0 | 255),
        IpAddr::V6(v6) => v6.to_bits() & u128::from(u64::MAX) == 0,
    }
}

/// Whether an address is link-local, loopback, multicast or unspecified, and so cannot be a Service's address.
fn is_special(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    is_link_local || address.is_loopback() || address.is_multicast() || address.is_unspecified()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first ten allocatable addresses of each IP family.
    fn shown(text: &str, skips_ends: bool) -> String {
        let pool = Pool::read(text, skips_ends).unwrap_or_else(|error| panic!("{text}: {error}"));
        let of = |family| pool.addresses(family).take(10).map(|it| it.to_string());
        let shown = [Family::V4, Family::V6].into_iter().flat_map(of);
        shown.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn pools_accept_cidrs_ranges_and_addresses() {
        for (text, skips_ends, expected) in [
            ("10.0.0.8/30", false, "10.0.0.8 10.0.0.9 10.0.0.10 10.0.0.11"),
            ("10.0.0.9/30", true, "10.0.0.9 10.0.0.10"),
            ("10.0.0.8/31,10.0.0.4/32", true, "10.0.0.4 10.0.0.8 10.0.0.9"),
            ("10.0.0.9 - 10.0.0.10, 10.0.0.5,", true, "10.0.0.5 10.0.0.9 10.0.0.10"),
            ("10.0.0.254-10.0.1.1", false, "10.0.0.254 10.0.1.1"),
            (
                "10.0.0.4-10.0.0.6,10.0.0.5/32,10.0.0.6-10.0.0.7",
                false,
                "10.0.0.4 10.0.0.5 10.0.0.6 10.0.0.7",
            ),
            ("fd00::/126,10.0.0.1/32", true, "10.0.0.1 fd00::1 fd00::2 fd00::3"),
        ] {
            assert_eq!(shown(text, skips_ends), expected, "{text}");
            let pool = Pool::read(text, skips_ends).unwrap();
            assert_eq!(
                pool.size(Family::V4) + pool.size(Family::V6),
                expected.split(' ').count() as u64,
                "{text}"
            );
        }
        let pool = Pool::read("10.0.0.0/24,fd00::/64", false).unwrap();
        assert_eq!(pool.addresses(Family::V4).next_back(), Some([10, 0, 0, 254].into()));
        for (address, expected) in
            [("10.0.0.1", true), ("10.0.0.0", false), ("10.0.1.1", false), ("fd00::1", true)]
        {
            assert_eq!(pool.contains(address.parse().unwrap()), expected, "{address}");
        }
    }

    #[test]
    fn an_invalid_pool_is_reported_with_a_remedy() {
        for (text, expected) in [
            ("10.0.0.0/24,10.0.1/24", "invalid entry \"10.0.1/24\": expected a CIDR like"),
            ("10.0.0.1-", "invalid entry \"10.0.0.1-\""),
            ("10.0.0.9-10.0.0.1", "\"10.0.0.9-10.0.0.1\" ends before it begins"),
            ("10.0.0.9-fd00::1", "\"10.0.0.9-fd00::1\" mixes IPv4 and IPv6"),
            ("224.0.0.0/24", "\"224.0.0.0/24\" contains 224.0.0.0, which is not a valid"),
        ] {
            let error = Pool::read(text, false).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}

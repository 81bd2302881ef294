//! A set of addresses as text: `10.0.0.1-10.0.0.9,10.0.0.20`.
//!
//! Long lists continue with `+DISTANCE` from the previous address, in hexadecimal, so that 16,384 random addresses of
//! one IPv6 /64 fit in an annotation.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Bytes of a list that are written as plain addresses.
const READABLE_LENGTH: usize = 1024;

/// Writes the addresses as a comma-separated list, with consecutive ones as a range.
pub(super) fn encode(addresses: &BTreeSet<IpAddr>) -> String {
    let mut text = String::new();
    let mut previous = None;
    let mut addresses = addresses.iter().copied().peekable();
    while let Some(first) = addresses.next() {
        // Extend the range for as long as the addresses are consecutive.
        let mut last = first;
        while let Some(next) = addresses.next_if(|next| distance(last, *next) == Some(1)) {
            last = next;
        }

        push_address(&mut text, ',', previous, first);
        if last != first {
            push_address(&mut text, '-', Some(first), last);
        }
        previous = Some(last);
    }
    text
}

/// Appends an address to the list, after `separator` if there is a `previous` one. Once the text is
/// long, it saves space by writing `+` and the hexadecimal distance from `previous`.
fn push_address(text: &mut String, separator: char, previous: Option<IpAddr>, address: IpAddr) {
    if previous.is_some() {
        text.push(separator);
    }

    let _ = match previous.and_then(|previous| distance(previous, address)) {
        Some(distance) if text.len() > READABLE_LENGTH => write!(text, "+{distance:x}"),
        _ => write!(text, "{address}"),
    };
}

/// Parses a comma-separated list of addresses and ranges (`FIRST-LAST`), in which `+N` is the hexadecimal distance from
/// the previous address. Subtracts the number of addresses from `max_addresses`. `None` for an invalid list, or one
/// with too many.
pub(super) fn decode(text: &str, max_addresses: &mut usize) -> Option<BTreeSet<IpAddr>> {
    let mut addresses = Vec::new();
    for item in text.split(',') {
        // A single address is a range that ends at distance 0.
        let (first, last) = item.split_once('-').unwrap_or((item, "+0"));
        let first = parse_address(first, addresses.last().copied())?;
        let last = parse_address(last, Some(first))?;
        let span = distance(first, last)?;

        let count = usize::try_from(span).ok()?.checked_add(1)?;
        *max_addresses = max_addresses.checked_sub(count)?;
        addresses.extend((0..=span).filter_map(|offset| add(first, offset)));
    }
    Some(addresses.into_iter().collect())
}

/// Parses an IP address, or `+` and a hexadecimal distance from the `previous` one.
fn parse_address(word: &str, previous: Option<IpAddr>) -> Option<IpAddr> {
    match word.strip_prefix('+') {
        Some(distance) => add(previous?, u128::from_str_radix(distance, 16).ok()?),
        None => word.parse().ok(),
    }
}

/// How far `to` is above `from`; `None` if it is lower or of the other IP version.
fn distance(from: IpAddr, to: IpAddr) -> Option<u128> {
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            to.to_bits().checked_sub(from.to_bits()).map(u128::from)
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => to.to_bits().checked_sub(from.to_bits()),
        _ => None,
    }
}

/// The address that is `offset` above `address`; `None` on overflow.
fn add(address: IpAddr, offset: u128) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(v4) => {
            Ipv4Addr::from_bits(v4.to_bits().checked_add(offset.try_into().ok()?)?).into()
        }
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits().checked_add(offset)?).into(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;
    use crate::ownership::registry::MAX_BYTES;

    #[test]
    fn consecutive_addresses_form_ranges() {
        let text = "10.0.0.0-10.0.63.255,10.1.0.1,fd00::1-fd00::2";
        let addresses = decode(text, &mut 16_387).unwrap();
        assert_eq!((addresses.len(), &*encode(&addresses)), (16_387, text));
        assert_eq!(decode(text, &mut 16_386), None);
    }

    #[test]
    fn invalid_and_huge_lists_are_rejected() {
        for text in
            ["", "+1", "10.0.0.2-10.0.0.1", "10.0.0.1-::1", "255.255.255.255,+1", "::-ffff::"]
        {
            assert_eq!(decode(text, &mut 1000), None, "{text}");
        }
    }

    #[test]
    fn the_largest_sparse_ipv6_list_fits_the_size_limit() {
        let host = |index: u64| u128::from(index.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let addresses =
            (0..16_384).map(|index| Ipv6Addr::from_bits(0xfd77 << 112 | host(index)).into());
        assert!(encode(&addresses.collect()).len() < MAX_BYTES);
    }

    proptest! {
        #[test]
        fn round_trip(dense in btree_set(0..600u32, 1..400), sparse in btree_set(any::<IpAddr>(), 0..100)) {
            let addresses = dense.into_iter().map(|bits| Ipv4Addr::from_bits(bits).into()).chain(sparse).collect();
            prop_assert_eq!(decode(&encode(&addresses), &mut 500), Some(addresses));
        }
    }
}

//! Turns the bytes with which a rule compares a packet's fields into regions.

use std::net::IpAddr;

use crate::view::firewall::Region;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Source,
    Address4,
    Address6,
    Port,
    Protocol,
}

impl Field {
    pub(super) fn is_address(self) -> bool {
        matches!(self, Self::Address4 | Self::Address6)
    }

    pub(super) fn length(self) -> usize {
        match self {
            Self::Source | Self::Address4 => 4,
            Self::Address6 => 16,
            Self::Port => 2,
            Self::Protocol => 1,
        }
    }

    /// Limits this field of `region`, the destinations that a firewall rule matches, to the values that equal `value`
    /// in the bits of `mask`.
    pub(super) fn restrict_to_prefix(self, region: &mut Region, value: &[u8], mask: &[u8]) {
        let first = value;
        let last = value;
        self.restrict_to_range(region, first, last, mask);
    }

    /// Limits this field of `region`, the destinations that a firewall rule matches, to the values from `first` to
    /// `last`.
    ///
    /// The bounds are big-endian. Bits that are clear in `mask` may have any value, and so may trailing bytes that a
    /// bound or the mask omits, as with a network prefix.
    pub(super) fn restrict_to_range(
        self,
        region: &mut Region,
        first: &[u8],
        last: &[u8],
        mask: &[u8],
    ) {
        let (low, high) = self.numeric_bounds(first, last, mask);
        match self {
            // A region describes only destinations.
            Self::Source => {}
            Self::Address4 => {
                let low = IpAddr::V4((low as u32).into());
                let high = IpAddr::V4((high as u32).into());
                region.addresses = Some(low..=high);
            }
            Self::Address6 => {
                region.addresses = Some(IpAddr::V6(low.into())..=IpAddr::V6(high.into()));
            }
            Self::Port => region.ports = Some(low as u16..=high as u16),
            Self::Protocol => region.protocols = Some(low as u8..=high as u8),
        }
    }

    /// Converts the big-endian bounds of this packet field to the lowest and highest number that they allow. Bits that
    /// are clear in `mask`, and trailing bytes that any of the three slices lacks, may have any value.
    fn numeric_bounds(self, first: &[u8], last: &[u8], mask: &[u8]) -> (u128, u128) {
        let mut low = 0_u128;
        let mut high = 0_u128;
        for index in 0..self.length() {
            let (lowest, highest) = match (first.get(index), last.get(index), mask.get(index)) {
                (Some(first), Some(last), Some(mask)) => (first & mask, last | !mask),
                _ => (0, u8::MAX),
            };
            low = low << 8 | u128::from(lowest);
            high = high << 8 | u128::from(highest);
        }
        (low, high)
    }
}

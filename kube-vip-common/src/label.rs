//! The label by which the programs tell netfilter which backend they have selected for a packet.
//!
//! At TC it is the packet's priority. XDP has no such field, and uses the source MAC address.

use crate::address::Address;
use crate::flow::{STATE, UNTRANSLATED};
use crate::hash::FlowHash;

/// The start of a source MAC address that holds a label. It is locally administered (RFC 9542 §2.1.1).
pub const MAC_PREFIX: [u8; 2] = [0x02, 0x6b];

/// The bits of a flow record's flags that repeat those of its label.
const FLAG_BITS: u16 = 0xf000;

const _: () = assert!(FLAG_BITS & STATE == 0, "a segment must not change the label");

/// Keeps labels apart from 0, and from the priorities that sockets use.
const HIGH_BIT: u32 = 1 << 31;

/// Hashes a backend's address and port to a label, the number that tells netfilter which backend was selected for a
/// packet. It only has to differ from the labels of the frontend's other backends on this host.
#[inline(always)]
pub fn of(address: &Address, port: u16) -> u32 {
    let number = u128::from_le_bytes(address.octets);
    let hash = FlowHash::new(0).mix(number as u64).mix((number >> 64) as u64).mix(port.into());
    // The high bit keeps labels apart from 0, and from the priorities that sockets use.
    (hash.value() >> 32) as u32 | HIGH_BIT
}

#[inline(always)]
pub const fn to_mac(label: u32) -> [u8; 6] {
    let bytes = label.to_ne_bytes();
    [MAC_PREFIX[0], MAC_PREFIX[1], bytes[0], bytes[1], bytes[2], bytes[3]]
}

/// Returns the flags for the record of a new flow that netfilter translates. `UNTRANSLATED` says that the eBPF programs
/// leave its packets unchanged.
///
/// The flags also keep four bits of `label`, the hash of the backend's address and port. If the backend's id is reused
/// later, those bits will probably not match the new backend's label.
#[inline(always)]
pub const fn to_flags(label: u32) -> u16 {
    UNTRANSLATED | (label as u16 & FLAG_BITS)
}

/// Whether a flow record's `flags` were made by [`to_flags`] from this backend `label`, as far as its stored bits can
/// tell.
#[inline(always)]
pub const fn matches_flags(label: u32, flags: u16) -> bool {
    flags & (UNTRANSLATED | FLAG_BITS) == to_flags(label)
}

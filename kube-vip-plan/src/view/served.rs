//! The set of VIPs with frontends that agents advertise to each other. During a rolling VIP change, it stops peers
//! from forwarding to hosts that lack the new address.

use std::net::IpAddr;

use kube_vip_common::hash::FlowHash;

/// The number of VIPs that fit in a notice.
const MAX_VIPS: usize = 8;

/// The encoded size in bytes, appended to a notice.
pub const LENGTH: usize = MAX_VIPS * 4;

/// A set of 32-bit VIP hashes; 0 marks an empty slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served([u32; MAX_VIPS]);

impl Served {
    /// Builds the set of VIPs that this host tells its peers it serves. Returns `None` if there are more than the
    /// message to the peers has room for.
    pub fn new(vips: impl Iterator<Item = IpAddr>) -> Option<Self> {
        let mut hashes: Vec<u32> = vips.map(hash).collect();
        hashes.sort_unstable();
        hashes.dedup();
        if hashes.len() > MAX_VIPS {
            return None;
        }

        let mut slots = [0; MAX_VIPS];
        slots[..hashes.len()].copy_from_slice(&hashes);
        Some(Self(slots))
    }

    pub fn contains(&self, vip: IpAddr) -> bool {
        self.0.contains(&hash(vip))
    }

    /// Encodes the set for a message to the peers: each slot's hash as four big-endian bytes.
    pub fn bytes(&self) -> [u8; LENGTH] {
        let mut bytes = [0; LENGTH];
        let (slots, _) = bytes.as_chunks_mut();
        for (slot, hash) in slots.iter_mut().zip(self.0) {
            *slot = hash.to_be_bytes();
        }
        bytes
    }

    /// Decodes the set of VIPs from a peer's message. Each four big-endian bytes are the hash of one VIP, or 0 for an
    /// empty slot.
    pub fn read(bytes: &[u8; LENGTH]) -> Self {
        let (words, _) = bytes.as_chunks::<4>();
        let mut slots = [0; MAX_VIPS];
        for (slot, word) in slots.iter_mut().zip(words) {
            *slot = u32::from_be_bytes(*word);
        }
        Self(slots)
    }
}

/// Hashes a VIP to 32 bits. The lowest bit is always set, because 0 marks an empty slot.
fn hash(vip: IpAddr) -> u32 {
    let address = match vip {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    };

    let number = u128::from(address);
    let hash = FlowHash::new((number >> 64) as u64).mix(number as u64);
    (hash.value() >> 32) as u32 | 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vips(count: u8) -> impl Iterator<Item = IpAddr> {
        (0..count).map(|n| IpAddr::from([10, 0, 0, n]))
    }

    #[test]
    fn the_list_round_trips() {
        let served = Served::new(vips(3).chain(["fd00::100".parse().unwrap()])).unwrap();
        let heard = Served::read(&served.bytes());
        assert_eq!(heard, served);
        assert!(vips(3).all(|vip| heard.contains(vip)));
        assert!(heard.contains("fd00::100".parse().unwrap()));
        assert!(!heard.contains([10, 0, 0, 3].into()) && !heard.contains("::".parse().unwrap()));
    }

    #[test]
    fn an_oversized_list_is_omitted() {
        assert!(Served::new(vips(MAX_VIPS as u8)).is_some());
        assert_eq!(Served::new(vips(MAX_VIPS as u8 + 1)), None);
    }
}

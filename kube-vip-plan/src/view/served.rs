//! Which VIPs a host's data plane has ports for, as agents tell each other: while an address is changed host by host,
//! those that do not have it yet would lose what is sent to them for it.

use std::net::IpAddr;

use kube_vip_common::hash::FlowHash;

/// So many fit into a notice.
const MOST: usize = 8;

/// Bytes of a notice behind its message.
pub const LENGTH: usize = MOST * 4;

/// Some VIPs, each by a number that follows from it. 0 is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served([u32; MOST]);

impl Served {
    /// These VIPs; nothing where they are too many to be told.
    pub fn new(vips: impl Iterator<Item = IpAddr>) -> Option<Self> {
        let mut numbers: Vec<u32> = vips.map(number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let mut all = [0; MOST];
        all.get_mut(..numbers.len())?.copy_from_slice(&numbers);
        Some(Self(all))
    }

    /// Whether the VIP is one of them.
    pub fn contains(&self, vip: IpAddr) -> bool {
        self.0.contains(&number(vip))
    }

    /// As they travel.
    pub fn bytes(&self) -> [u8; LENGTH] {
        let mut bytes = [0; LENGTH];
        for (to, number) in bytes.chunks_exact_mut(4).zip(self.0) {
            to.copy_from_slice(&number.to_be_bytes());
        }
        bytes
    }

    /// Out of what travelled.
    pub fn read(bytes: &[u8; LENGTH]) -> Self {
        let (words, _) = bytes.as_chunks::<4>();
        let mut all = [0; MOST];
        all.iter_mut().zip(words).for_each(|(to, word)| *to = u32::from_be_bytes(*word));
        Self(all)
    }
}

fn number(vip: IpAddr) -> u32 {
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
    fn what_is_told_is_understood() {
        let served = Served::new(vips(3).chain(["fd00::100".parse().unwrap()])).unwrap();
        let heard = Served::read(&served.bytes());
        assert_eq!(heard, served);
        assert!(vips(3).all(|vip| heard.contains(vip)));
        assert!(heard.contains("fd00::100".parse().unwrap()));
        assert!(!heard.contains([10, 0, 0, 3].into()) && !heard.contains("::".parse().unwrap()));
    }

    #[test]
    fn more_than_fit_are_not_told_of() {
        assert!(Served::new(vips(MOST as u8)).is_some());
        assert_eq!(Served::new(vips(MOST as u8 + 1)), None);
    }
}

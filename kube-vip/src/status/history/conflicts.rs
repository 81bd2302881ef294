//! Tracks address conflicts and decides when to defend a VIP. Performs no I/O and reads no clock.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::view::Mac;

/// `DEFEND_INTERVAL` of RFC 5227 §1.1: an address is defended at most this often.
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// How long a claim is reported after it was last seen.
const RETENTION: Duration = Duration::from_secs(600);

/// Bounds the memory that spoofed claims can use.
const MAX_CLAIMS: usize = 64;

/// Another host's ARP or NDP claim to a VIP.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    pub address: IpAddr,
    /// The claimant's MAC address.
    pub mac: Mac,
    /// The interface that received the claim.
    pub interface: String,
    /// The protocol: `ARP` or `neighbour discovery`.
    pub by: &'static str,
}

/// When a claim was first and last seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClaimTimes {
    pub first: Instant,
    pub last: Instant,
}

/// Recent claims, and when each VIP was last defended.
#[derive(Debug, Default)]
pub(crate) struct Conflicts {
    claims: BTreeMap<Claim, ClaimTimes>,
    defended: BTreeMap<IpAddr, Instant>,
}

impl Conflicts {
    /// Records that another host has claimed a VIP, and returns whether to defend the VIP with an announcement (RFC
    /// 5227 §2.4 (c)). A VIP is defended at most once per `DEFEND_INTERVAL`, and never against a peer, because the
    /// election settles such a conflict.
    pub(crate) fn note(&mut self, claim: Claim, is_from_peer: bool, now: Instant) -> bool {
        let address = claim.address;
        self.expire(now);
        self.record(claim, now);

        let was_recently_defended = self
            .defended
            .get(&address)
            .is_some_and(|defended_at| now.duration_since(*defended_at) < DEFEND_INTERVAL);
        if is_from_peer || was_recently_defended {
            return false;
        }

        self.defended.insert(address, now);
        true
    }

    /// Records that `claim` was seen at `now`. A new claim is dropped if the table is full.
    fn record(&mut self, claim: Claim, now: Instant) {
        if let Some(times) = self.claims.get_mut(&claim) {
            times.last = now;
        } else if self.claims.len() < MAX_CLAIMS {
            self.claims.insert(claim, ClaimTimes { first: now, last: now });
        }
    }

    pub(crate) fn recent(&self, now: Instant) -> impl Iterator<Item = (&Claim, &ClaimTimes)> {
        self.claims.iter().filter(move |(_, times)| now.duration_since(times.last) < RETENTION)
    }

    fn expire(&mut self, now: Instant) {
        self.claims.retain(|_, times| now.duration_since(times.last) < RETENTION);
        self.defended.retain(|_, at| now.duration_since(*at) < DEFEND_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(last: u8) -> Claim {
        let address = [10, 0, 0, 100].into();
        let mac = Mac([2, 0, 0, 0, 0, last]);
        Claim { address, mac, interface: "eth0".into(), by: "ARP" }
    }

    #[test]
    fn a_vip_is_defended_at_most_once_in_ten_seconds() {
        let mut conflicts = Conflicts::default();
        let start = Instant::now();
        let mut at =
            |seconds, who| conflicts.note(claim(who), false, start + Duration::from_secs(seconds));
        assert_eq!(
            [at(0, 1), at(1, 1), at(9, 2), at(10, 2), at(19, 1), at(20, 1)],
            [true, false, false, true, false, true]
        );
        let mut other = claim(1);
        other.address = [10, 0, 0, 101].into();
        assert!(conflicts.note(other, false, start + Duration::from_secs(20)));
    }

    #[test]
    fn a_vip_is_not_defended_against_peers() {
        let mut conflicts = Conflicts::default();
        let now = Instant::now();
        assert!(!conflicts.note(claim(1), true, now));
        assert_eq!(conflicts.recent(now).count(), 1);
        assert!(conflicts.note(claim(2), false, now), "a stranger is answered all the same");
    }

    #[test]
    fn claims_expire_and_are_limited() {
        let mut conflicts = Conflicts::default();
        let start = Instant::now();
        for who in 0..=u8::MAX {
            conflicts.note(claim(who), false, start);
        }
        let later = start + Duration::from_secs(60);
        conflicts.note(claim(0), false, later);
        let count = |at: Instant| conflicts.recent(at).count();
        assert_eq!(
            [count(later), count(start + RETENTION), count(later + RETENTION)],
            [MAX_CLAIMS, 1, 0]
        );
        let (_, heard) = conflicts.recent(later).next().expect("a claim");
        assert_eq!((heard.first, heard.last), (start, later));
    }
}

//! Keeps a group's election working while its hosts list different VIPs. No I/O.
//!
//! keepalived discards advertisements with another list (RFC 3768 §7.1), and becomes a second master. So each
//! advertisement is repeated with the list that the peer has sent.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_vrrp::Advertisement;

#[derive(Default)]
pub(super) struct PeerList {
    differing: Option<DifferingList>,
    /// The last advertisement that was no repetition.
    last_original: Option<Arrival>,
}

/// A peer's list of VIPs that is not this host's.
#[derive(Clone)]
struct DifferingList {
    source: IpAddr,
    addresses: Vec<IpAddr>,
}

struct Arrival {
    source: IpAddr,
    priority: u8,
    time: Duration,
}

impl PeerList {
    /// Compares the VIP list in a peer's advertisement (`other`) with this host's `own`, and returns whether they
    /// differ.
    ///
    /// keepalived discards advertisements whose list is not its own. So a differing list is remembered, and this host
    /// sends each advertisement a second time with that list. A kube-vip peer does the same, and its second copies are
    /// ignored here.
    pub(super) fn observe(
        &mut self,
        own: &Advertisement,
        other: &Advertisement,
        source: IpAddr,
        now: Duration,
    ) -> bool {
        if self.is_repetition(other, source, now) {
            return false;
        }

        self.last_original = Some(Arrival { source, priority: other.priority, time: now });

        let differs = !is_same(&own.addresses, &other.addresses);
        if differs {
            self.differing = Some(DifferingList { source, addresses: other.addresses.clone() });
        } else if self.differing.as_ref().is_some_and(|list| list.source == source) {
            // The peer whose list differed has the same one now.
            self.differing = None;
        }
        differs
    }

    /// Whether `other` follows its sender's last advertisement too closely to be the next periodic one.
    fn is_repetition(&self, other: &Advertisement, source: IpAddr, now: Duration) -> bool {
        let Some(last) = &self.last_original else { return false };
        last.source == source
            && last.priority == other.priority
            && now < last.time + other.interval / 4
    }

    /// A copy of `own` with the VIP list of a peer that has a different one, because keepalived discards advertisements
    /// whose list is not its own.
    ///
    /// Returns `None` if there is no such peer, or if its list has only unrelated addresses.
    pub(super) fn repetition(&self, own: &Advertisement) -> Option<Advertisement> {
        let addresses = self.differing.clone()?.addresses;
        let is_related =
            addresses.is_empty() || addresses.iter().any(|address| own.addresses.contains(address));
        if !is_related || is_same(&own.addresses, &addresses) {
            return None;
        }
        Some(Advertisement { addresses, ..own.clone() })
    }
}

fn is_same(one: &[IpAddr], other: &[IpAddr]) -> bool {
    BTreeSet::from_iter(one) == BTreeSet::from_iter(other)
}

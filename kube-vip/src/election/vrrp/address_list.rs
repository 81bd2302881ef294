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
    differing_list: Option<DifferingList>,
    /// The last advertisement that was not a second copy.
    last_first_copy: Option<Arrival>,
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
        if self.is_second_copy(other, source, now) {
            return false;
        }

        self.last_first_copy = Some(Arrival { source, priority: other.priority, time: now });

        let differs = !is_same(&own.addresses, &other.addresses);
        if differs {
            self.differing_list =
                Some(DifferingList { source, addresses: other.addresses.clone() });
        } else if self.differing_list.as_ref().is_some_and(|list| list.source == source) {
            // The peer whose list differed has the same one now.
            self.differing_list = None;
        }
        differs
    }

    /// Whether `received` is a second copy of its sender's last advertisement, which a peer sends with another VIP
    /// list. Such a copy follows too closely to be the next periodic advertisement.
    fn is_second_copy(&self, received: &Advertisement, source: IpAddr, now: Duration) -> bool {
        let Some(last) = &self.last_first_copy else { return false };
        last.source == source
            && last.priority == received.priority
            && now < last.time + received.interval / 4
    }

    /// A copy of `own` with the VIP list of a peer that has a different one, because keepalived discards advertisements
    /// whose list is not its own.
    ///
    /// Returns `None` if there is no such peer, or if it lists addresses and none of them is a VIP of this group.
    pub(super) fn copy_with_peer_list(&self, own: &Advertisement) -> Option<Advertisement> {
        let addresses = self.differing_list.clone()?.addresses;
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

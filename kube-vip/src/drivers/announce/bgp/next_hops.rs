//! A session's next hops: its local address, and one of the other family on the same interface.

use std::net::IpAddr;

use kube_vip_bgp::NextHops;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{
    AddressHeader, AddressHeaderFlags, AddressMessage, AddressScope,
};
use tracing::debug;

use crate::config::Router;
use crate::linux::netlink::{Events, NetlinkError, Requests, local_address};

/// A small netlink buffer suffices, because an overflow also triggers a refresh.
const EVENT_BUFFER: usize = 16 << 10;

/// Network managers remove and restore addresses when they restart, which a session survives.
const MAX_TIMES_MISSING: u32 = 2;

/// Follows the host's addresses for one connection.
pub(super) struct Tracker {
    local: IpAddr,
    /// The next hop of the other family.
    other: Option<IpAddr>,
    /// Consecutive refreshes without `local`; `None` if it was never an interface's address.
    times_local_missing: Option<u32>,
    /// Address changes since the last successful refresh. They avoid listing thousands of VIPs at rest.
    events: Option<Events>,
}

impl Tracker {
    pub(super) fn new(local: IpAddr) -> Self {
        Self { local, other: None, times_local_missing: None, events: None }
    }

    /// Rereads the host's addresses if they may have changed. A failure keeps the previous next hops. Cancel safe.
    pub(super) async fn refresh(&mut self) {
        // The addresses are known to be unchanged only if the netlink subscription exists and has no event.
        let is_unchanged = self.events.as_mut().is_some_and(|events| events.try_next().is_none());
        // While the connection's own address is missing, keep looking, to tell a brief absence from its removal.
        let is_local_missing = self.times_local_missing.is_some_and(|times| times > 0);
        if is_unchanged && !is_local_missing {
            return;
        }

        // Subscribe before listing, so that no change falls between the two.
        self.events = None;
        let groups = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
        let events = Events::open(&groups, EVENT_BUFFER).ok();
        match addresses().await {
            Ok(addresses) => {
                self.select(&addresses);
                self.events = events;
            }
            Err(error) => debug!(%error, "failed to refresh the BGP next hops"),
        }
    }

    /// Whether the connection's own address was removed from the host: several refreshes in a row have not found it.
    ///
    /// Without this check, the session would notice only when its hold timer expires.
    pub(super) fn is_local_removed(&self) -> bool {
        self.times_local_missing.is_some_and(|times| times >= MAX_TIMES_MISSING)
    }

    /// Returns the IPv4 and IPv6 next hops to announce to `router`.
    ///
    /// For the IP version of the BGP connection, that is the connection's local address. For the other version, it is
    /// the configured next hop, or else an address found on the same interface.
    pub(super) fn next_hops(&self, router: &Router) -> NextHops {
        let Router { next_hop4: configured4, next_hop6: configured6, .. } = *router;
        let (found4, found6) = match self.other {
            Some(IpAddr::V4(other)) => (Some(other), None),
            Some(IpAddr::V6(other)) => (None, Some(other)),
            None => (None, None),
        };

        match self.local {
            IpAddr::V4(own) => {
                NextHops { v4: Some(own), v6: configured6.or(found6), link_local: None }
            }
            // On an unnumbered link the router has no subnet in which to resolve any other next hop.
            IpAddr::V6(own) if own.is_unicast_link_local() => {
                NextHops { v4: configured4, v6: configured6, link_local: Some(own) }
            }
            IpAddr::V6(own) => {
                NextHops { v4: configured4.or(found4), v6: Some(own), link_local: None }
            }
        }
    }

    /// Picks the next hop for the IP version that the BGP connection does not use, and stores it in `self.other`. It is
    /// a global address on the same interface as the connection's local address.
    ///
    /// If the local address is not among the host's `addresses`, this only counts how often it has been missing.
    fn select(&mut self, addresses: &[(AddressHeader, IpAddr)]) {
        let Some((own, _)) = addresses.iter().find(|(_, address)| *address == self.local) else {
            self.times_local_missing =
                self.times_local_missing.map(|times| times.saturating_add(1));
            return;
        };
        self.times_local_missing = Some(0);

        // Ruling out deprecated addresses rules out VIPs, including those that the Go kube-vip has added.
        let unfit = AddressHeaderFlags::Deprecated
            | AddressHeaderFlags::Tentative
            | AddressHeaderFlags::Secondary;
        let mut candidates = Vec::new();
        for (header, address) in addresses {
            let is_global_on_interface =
                header.index == own.index && header.scope == AddressScope::Universe;
            let is_other_family = address.is_ipv4() != self.local.is_ipv4();
            let is_fit = !header.flags.intersects(unfit);
            let is_current = Some(*address) == self.other;
            if is_global_on_interface && is_other_family && (is_fit || is_current) {
                // The lowest rank wins: a fit address first, and then the current one, because a new next hop makes the
                // router rehash connections.
                let rank = (!is_fit, !is_current);
                candidates.push((rank, *address));
            }
        }

        let best = candidates.into_iter().min_by_key(|(rank, _)| *rank);
        self.other = best.map(|(_, address)| address);
    }
}

async fn addresses() -> Result<Vec<(AddressHeader, IpAddr)>, NetlinkError> {
    let query = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let answers = Requests::open()?.dump("list the addresses", query).await?;

    let mut addresses = Vec::new();
    for answer in answers {
        if let RouteNetlinkMessage::NewAddress(message) = answer
            && let Some(address) = local_address(&message)
        {
            addresses.push((message.header, address));
        }
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a list of addresses in which `!` marks deprecated ones; returns the next hop of the other family.
    fn select(tracker: &mut Tracker, addresses: &str) -> String {
        let parse = |text: &str| {
            let mut header = AddressHeader::default();
            header.flags.set(AddressHeaderFlags::Deprecated, text.starts_with('!'));
            (header, text.trim_start_matches('!').parse().unwrap())
        };
        tracker.select(&addresses.split(' ').map(parse).collect::<Vec<_>>());
        tracker.other.map(|address| address.to_string()).unwrap_or_default()
    }

    #[test]
    fn the_next_hop_changes_only_when_necessary_and_is_never_a_vip() {
        let mut tracker = Tracker::new([10, 0, 0, 1].into());
        for (addresses, expected) in [
            ("10.0.0.1 !fd00::99 fd00::1", "fd00::1"),
            ("10.0.0.1 fd00::2 fd00::1", "fd00::1"),
            ("10.0.0.1 !fd00::99 !fd00::1", "fd00::1"),
            ("10.0.0.1 !fd00::1 fd00::2", "fd00::2"),
            ("10.0.0.1 !fd00::99", ""),
        ] {
            assert_eq!(select(&mut tracker, addresses), expected, "{addresses}");
        }
    }

    #[test]
    fn a_briefly_missing_local_address_is_tolerated() {
        let mut tracker = Tracker::new([10, 0, 0, 1].into());
        for addresses in ["10.0.0.2", "10.0.0.2", "10.0.0.1", "10.0.0.2", "10.0.0.1", "10.0.0.2"] {
            select(&mut tracker, addresses);
            assert!(!tracker.is_local_removed());
        }
        select(&mut tracker, "10.0.0.2");
        assert!(tracker.is_local_removed());
    }
}

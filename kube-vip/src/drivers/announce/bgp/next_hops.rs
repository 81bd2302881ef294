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
    /// The next hop for the IP version that the connection does not use.
    other_family_next_hop: Option<IpAddr>,
    /// Consecutive refreshes without `local`; `None` if it was never an interface's address.
    local_address_misses: Option<u32>,
    /// Address changes since the last successful refresh. They avoid listing thousands of VIPs at rest.
    events: Option<Events>,
}

impl Tracker {
    pub(super) fn new(local: IpAddr) -> Self {
        Self { local, other_family_next_hop: None, local_address_misses: None, events: None }
    }

    /// Rereads the host's addresses if they may have changed. A failure keeps the previous next hops. Cancel safe.
    pub(super) async fn refresh(&mut self) {
        // The addresses are known to be unchanged only if the netlink subscription exists and has no event.
        let is_unchanged = self.events.as_mut().is_some_and(|events| events.try_next().is_none());
        // While the connection's own address is missing, keep looking, to tell a brief absence from its removal. The
        // count is `None` if that address has never been seen on an interface.
        let is_local_missing = self.local_address_misses.is_some_and(|times| times > 0);
        if is_unchanged && !is_local_missing {
            return;
        }

        // Drop the subscription until the listing has succeeded. If this call fails or is cancelled, the next one then
        // lists the addresses again.
        self.events = None;

        // Subscribe before listing, so that no change falls between the two.
        let groups = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
        let events = Events::open(&groups, EVENT_BUFFER).ok();
        match list_addresses().await {
            Ok(addresses) => {
                self.update(&addresses);
                self.events = events;
            }
            Err(error) => debug!(%error, "failed to refresh the BGP next hops"),
        }
    }

    /// Whether the connection's own address was removed from the host: several refreshes in a row have not found it.
    ///
    /// Without this check, the session would notice only when its hold timer expires.
    pub(super) fn is_local_removed(&self) -> bool {
        self.local_address_misses.is_some_and(|times| times >= MAX_TIMES_MISSING)
    }

    /// Returns the IPv4 and IPv6 next hops to announce to `router`.
    ///
    /// For the IP version of the BGP connection, that is the connection's local address. For the other version, it is
    /// the configured next hop, or else an address found on the same interface. A link-local connection has its own
    /// address as the link-local next hop, and otherwise only the configured ones.
    pub(super) fn next_hops(&self, router: &Router) -> NextHops {
        let Router { next_hop4: configured4, next_hop6: configured6, .. } = *router;
        let (found4, found6) = match self.other_family_next_hop {
            Some(IpAddr::V4(other)) => (Some(other), None),
            Some(IpAddr::V6(other)) => (None, Some(other)),
            None => (None, None),
        };

        match self.local {
            IpAddr::V4(own) => {
                NextHops { v4: Some(own), v6: configured6.or(found6), link_local: None }
            }
            // A link-local connection means an unnumbered link. The router has no subnet there in which to resolve an
            // address that was merely found on the interface.
            IpAddr::V6(own) if own.is_unicast_link_local() => {
                NextHops { v4: configured4, v6: configured6, link_local: Some(own) }
            }
            IpAddr::V6(own) => {
                NextHops { v4: configured4.or(found4), v6: Some(own), link_local: None }
            }
        }
    }

    /// Updates the tracker from a fresh list of the host's `addresses`.
    ///
    /// If the BGP connection's local address is among them, this picks the next hop for the other IP version from the
    /// same interface. Otherwise it counts a miss, provided that the local address has been seen before.
    fn update(&mut self, addresses: &[(AddressHeader, IpAddr)]) {
        let local_entry = addresses.iter().find(|(_, address)| *address == self.local);
        let Some((local_header, _)) = local_entry else {
            if let Some(times) = &mut self.local_address_misses {
                *times = times.saturating_add(1);
            }
            return;
        };

        self.local_address_misses = Some(0);
        self.other_family_next_hop =
            self.choose_other_family_next_hop(addresses, local_header.index);
    }

    /// Chooses the next hop for the IP version that the BGP connection does not use, among the global `addresses` on
    /// `interface`.
    ///
    /// The current next hop is preferred, because a new one makes the router rehash connections. If it has become
    /// unsuitable, as by deprecation, it is kept only while there is no suitable address.
    fn choose_other_family_next_hop(
        &self,
        addresses: &[(AddressHeader, IpAddr)],
        interface: u32,
    ) -> Option<IpAddr> {
        // Ruling out deprecated addresses rules out VIPs, including those that the Go kube-vip has added.
        let unsuitable_flags = AddressHeaderFlags::Deprecated
            | AddressHeaderFlags::Tentative
            | AddressHeaderFlags::Secondary;
        let mut first_suitable = None;
        let mut unsuitable_current = None;

        for (header, address) in addresses {
            let is_global_on_interface =
                header.index == interface && header.scope == AddressScope::Universe;
            let is_other_family = address.is_ipv4() != self.local.is_ipv4();
            if !is_global_on_interface || !is_other_family {
                continue;
            }

            let is_suitable = !header.flags.intersects(unsuitable_flags);
            let is_current = Some(*address) == self.other_family_next_hop;
            if is_suitable && is_current {
                return Some(*address);
            }
            if is_suitable {
                first_suitable.get_or_insert(*address);
            } else if is_current {
                unsuitable_current = Some(*address);
            }
        }
        first_suitable.or(unsuitable_current)
    }
}

/// Lists the IP addresses of all interfaces, each with its netlink header.
async fn list_addresses() -> Result<Vec<(AddressHeader, IpAddr)>, NetlinkError> {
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
        tracker.update(&addresses.split(' ').map(parse).collect::<Vec<_>>());
        tracker.other_family_next_hop.map(|address| address.to_string()).unwrap_or_default()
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

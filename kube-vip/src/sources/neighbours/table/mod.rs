//! The cache of routes and neighbour entries, updated by netlink events. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::view::{Hop, Mac};

/// The size at which the kernel starts to delete entries that are five seconds old (`gc_thresh2`, `neigh_alloc` in
/// net/core/neighbour.c).
const EVICTION_THRESHOLD: usize = 512;

/// The result of a route lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Here,
    OnLink { interface: u32 },
    Via { gateway: IpAddr, interface: u32, mtu: Option<u32> },
    None,
}

/// The state of a kernel neighbour entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Neighbour {
    /// No entry, or one that was never used.
    Missing,
    /// Resolution is in progress.
    Incomplete,
    /// Resolution timed out.
    Failed,
    /// Resolved dynamically; needs periodic confirmation.
    Known(Mac),
    /// A permanent or NOARP entry.
    Fixed(Mac),
    /// The entry was deleted or garbage-collected. Its MAC address stays in use until the next resolution attempt, to
    /// avoid flapping.
    Vanished(Mac),
    /// The neighbour has no Ethernet address.
    Unusable,
}

impl Neighbour {
    /// Converts a netlink neighbour message into the state of that entry. An all-zero or non-Ethernet link address
    /// counts as none.
    pub(super) fn read(message: &NeighbourMessage) -> Self {
        let mac = message.attributes.iter().find_map(|attribute| match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => {
                let mac = bytes.as_slice().try_into().map(Mac).ok()?;
                (mac != Mac::default()).then_some(mac)
            }
            _ => None,
        });

        match (message.header.state, mac) {
            (NeighbourState::Incomplete, _) => Self::Incomplete,
            (NeighbourState::Failed, _) => Self::Failed,
            (NeighbourState::None, _) => Self::Missing,
            (NeighbourState::Permanent | NeighbourState::NoArp, Some(mac)) => Self::Fixed(mac),
            (_, Some(mac)) => Self::Known(mac),
            (_, None) => Self::Unusable,
        }
    }

    /// Whether resolution must be triggered, because the kernel will not start it itself.
    pub(super) fn needs_resolution(self) -> bool {
        matches!(self, Self::Missing | Self::Failed | Self::Vanished(_))
    }

    /// The state once the kernel has deleted the entry. A resolved MAC address stays in use until the neighbour is
    /// resolved again.
    fn after_deletion(self) -> Self {
        match self {
            Self::Known(mac) => Self::Vanished(mac),
            _ => Self::Missing,
        }
    }
}

/// The IP address that a neighbour entry is for.
pub(super) fn neighbour_address(message: &NeighbourMessage) -> Option<IpAddr> {
    // A forwarding entry has an IP address too: that of the VXLAN endpoint behind which its MAC address is.
    if message.header.family == AddressFamily::Bridge {
        return None;
    }

    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => Some((*address).into()),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => {
            Some((*address).into())
        }
        _ => None,
    })
}

/// An address to resolve: a wanted address, or its gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) address: IpAddr,
    /// For a gateway, its interface, since a link-local address may exist on several.
    pub(super) router_interface: Option<u32>,
}

impl Target {
    pub(super) fn is_router(self) -> bool {
        self.router_interface.is_some()
    }
}

impl From<IpAddr> for Target {
    fn from(address: IpAddr) -> Self {
        Self { address, router_interface: None }
    }
}

/// The action that an event requires, besides looking up dirty entries.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Nothing,
    /// These neighbour entries were deleted and must be resolved again.
    Vanished(Vec<Target>),
}

/// What has happened to an entry of the kernel's neighbour table.
#[derive(Clone, Copy)]
enum NeighbourEvent {
    Changed,
    Deleted,
}

#[derive(Debug)]
struct Entry {
    /// `None` until it was looked up.
    route: Option<Route>,
    neighbour: Neighbour,
    dirty: bool,
}

/// The wanted addresses and their gateways.
#[derive(Debug, Default)]
pub(super) struct Table {
    entries: BTreeMap<Target, Entry>,
}

impl Table {
    /// How many addresses and routers are followed.
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Replaces the set of wanted addresses.
    pub(super) fn set_targets(&mut self, addresses: &BTreeSet<IpAddr>) {
        self.entries.retain(|target, _| target.is_router() || addresses.contains(&target.address));
        for address in addresses {
            let unknown_route = None;
            self.entries.entry((*address).into()).or_insert(Entry::new(unknown_route));
        }
        self.drop_unused_routers();
    }

    /// Records the result of a lookup. If the route leads through a router, that router becomes a target too, because
    /// its MAC address is needed.
    pub(super) fn record_lookup(&mut self, target: Target, route: Route, neighbour: Neighbour) {
        let Some(entry) = self.entries.get_mut(&target) else { return };
        *entry = Entry { route: Some(route), neighbour, dirty: false };

        if let Some(router) = entry.router() {
            let route_to_router =
                router.router_interface.map(|interface| Route::OnLink { interface });
            self.entries.entry(router).or_insert(Entry::new(route_to_router));
        }
    }

    /// Removes the routers through which no route leads any more.
    pub(super) fn drop_unused_routers(&mut self) {
        let used_routers: BTreeSet<Target> =
            self.entries.values().filter_map(Entry::router).collect();
        self.entries.retain(|target, _| !target.is_router() || used_routers.contains(target));
    }

    pub(super) fn mark_dirty(&mut self, target: Target) {
        if let Some(entry) = self.entries.get_mut(&target) {
            entry.dirty = true;
        }
    }

    pub(super) fn mark_all_dirty(&mut self) {
        for entry in self.entries.values_mut() {
            entry.dirty = true;
        }
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.entries.values().any(|entry| entry.dirty)
    }

    pub(super) fn dirty_targets(&self) -> Vec<Target> {
        self.entries.iter().filter(|(_, entry)| entry.dirty).map(|(target, _)| *target).collect()
    }

    pub(super) fn on_link_interface(&self, target: Target) -> Option<u32> {
        self.entries.get(&target)?.interface()
    }

    /// The last state of a neighbour whose entry was deleted; retained until the next resolution attempt.
    pub(super) fn last_known_if_deleted(
        &self,
        target: Target,
        interface: u32,
    ) -> Option<Neighbour> {
        let entry =
            self.entries.get(&target).filter(|entry| entry.interface() == Some(interface))?;
        matches!(entry.neighbour, Neighbour::Vanished(_)).then_some(entry.neighbour)
    }

    /// The on-link neighbours that await resolution, sorted. The [evicted](Self::evicted) ones are left out.
    pub(super) fn unresolved(&self) -> Vec<Target> {
        self.awaiting_resolution().filter(|target| !self.was_evicted(*target)).collect()
    }

    /// Whether any neighbour's resolution must be retried. Neighbours that the kernel has evicted from its full table
    /// do not count, because restoring them at once would only evict others.
    pub(super) fn has_unresolved(&self) -> bool {
        self.awaiting_resolution().any(|target| !self.was_evicted(target))
    }

    /// The neighbours whose entries the kernel has deleted to make room. They are not resolved again at once, but only
    /// when their periodic probe is due.
    pub(super) fn evicted(&self) -> Vec<Target> {
        self.awaiting_resolution().filter(|target| self.was_evicted(*target)).collect()
    }

    /// Whether the kernel has deleted the target's entry, presumably to make room for others.
    fn was_evicted(&self, target: Target) -> bool {
        self.is_under_eviction_pressure(target)
            && self
                .entries
                .get(&target)
                .is_some_and(|entry| matches!(entry.neighbour, Neighbour::Vanished(_)))
    }

    /// Whether there are so many targets that the kernel evicts neighbour entries to make room. Restoring an entry at
    /// once would then only evict another. Routers are exempt, because many targets depend on them.
    pub(super) fn is_under_eviction_pressure(&self, target: Target) -> bool {
        self.entries.len() > EVICTION_THRESHOLD && !target.is_router()
    }

    /// The on-link targets whose MAC address must be resolved, for the first time or again.
    fn awaiting_resolution(&self) -> impl Iterator<Item = Target> {
        self.entries.iter().filter(|(_, entry)| entry.is_unresolved()).map(|(target, _)| *target)
    }

    /// Returns the neighbours that ARP or NDP has resolved, with their interfaces. Unlike static entries, they need
    /// periodic probes.
    pub(super) fn known_neighbours(&self) -> Vec<(Target, u32)> {
        let known =
            self.entries.iter().filter(|(_, entry)| matches!(entry.neighbour, Neighbour::Known(_)));
        known.filter_map(|(target, entry)| Some((*target, entry.interface()?))).collect()
    }

    /// Marks routed addresses dirty, because path MTU changes raise no event.
    pub(super) fn mark_routed_dirty(&mut self, is_due: impl Fn(Target) -> bool) {
        for (target, entry) in &mut self.entries {
            entry.dirty |= matches!(entry.route, Some(Route::Via { .. })) && is_due(*target);
        }
    }

    /// The next hop of each wanted address that has been looked up.
    pub(super) fn hops(&self) -> BTreeMap<IpAddr, Hop> {
        self.hops_of_wanted_addresses().collect()
    }

    /// Whether the table's next hops equal `hops`. It builds no map, which matters among thousands of nodes.
    pub(super) fn hops_equal(&self, hops: &BTreeMap<IpAddr, Hop>) -> bool {
        self.hops_of_wanted_addresses()
            .eq(hops.iter().map(|(address, hop)| (*address, hop.clone())))
    }

    /// Yields each wanted address that has been looked up, with its next hop. Routers are left out: they are in the
    /// table only to supply their MAC addresses to those next hops.
    fn hops_of_wanted_addresses(&self) -> impl Iterator<Item = (IpAddr, Hop)> {
        let wanted = self.entries.iter().filter(|(target, _)| !target.is_router());
        wanted.filter_map(|(target, entry)| Some((target.address, self.hop(entry)?)))
    }

    /// Returns the next hop for an entry, from its route and the MAC address of the neighbour or router. Returns `None`
    /// if the route has not been looked up yet.
    fn hop(&self, entry: &Entry) -> Option<Hop> {
        Some(match entry.route? {
            Route::Here => Hop::Here,
            Route::Via { gateway, interface, mtu } => {
                let router = entry.router().and_then(|router| self.entries.get(&router));
                Hop::Routed { gateway, interface, mac: router.and_then(Entry::mac), mtu }
            }
            Route::None => Hop::Unreachable,
            Route::OnLink { interface } => match entry.mac() {
                Some(mac) => Hop::Neighbour { mac, interface },
                None => Hop::Unresolved { interface },
            },
        })
    }

    /// Applies a netlink event: updates a neighbour's state, or marks the addresses whose route may have changed as
    /// dirty, so that they are looked up again. Returns `Effect::Vanished` with the neighbours whose kernel entries
    /// were deleted, if any.
    pub(super) fn apply(&mut self, message: &RouteNetlinkMessage) -> Effect {
        use RouteNetlinkMessage as Message;
        match message {
            Message::NewNeighbour(message) => {
                self.apply_neighbour_event(message, NeighbourEvent::Changed)
            }
            Message::DelNeighbour(message) => {
                self.apply_neighbour_event(message, NeighbourEvent::Deleted)
            }
            Message::NewRoute(message) | Message::DelRoute(message) => {
                self.apply_route_event(message);
                Effect::Nothing
            }
            // Routes that are removed along with a link or address raise no route event (fib_sync_down_dev in
            // net/ipv4/fib_semantics.c).
            Message::NewLink(_)
            | Message::DelLink(_)
            | Message::NewAddress(_)
            | Message::DelAddress(_)
            | Message::NewRule(_)
            | Message::DelRule(_) => {
                self.mark_all_dirty();
                Effect::Nothing
            }
            _ => Effect::Nothing,
        }
    }

    /// Applies a netlink event for an entry of the kernel's neighbour table. Returns the targets that must be resolved
    /// again because that entry is gone.
    fn apply_neighbour_event(
        &mut self,
        message: &NeighbourMessage,
        event: NeighbourEvent,
    ) -> Effect {
        if message.header.flags.contains(NeighbourFlags::Proxy) {
            return Effect::Nothing;
        }
        let Some(address) = neighbour_address(message) else { return Effect::Nothing };

        // The address may be tracked twice.
        let interface = message.header.ifindex;
        let as_destination = Target::from(address);
        let as_router = Target { address, router_interface: Some(interface) };

        let mut vanished = Vec::new();
        for target in [as_destination, as_router] {
            let Some(entry) = self.entries.get_mut(&target) else { continue };
            if entry.interface() != Some(interface) {
                continue;
            }

            match event {
                NeighbourEvent::Changed => entry.neighbour = Neighbour::read(message),
                NeighbourEvent::Deleted => {
                    entry.neighbour = entry.neighbour.after_deletion();
                    vanished.push(target);
                }
            }
        }

        if vanished.is_empty() { Effect::Nothing } else { Effect::Vanished(vanished) }
    }

    /// Marks the tracked addresses inside a changed route's destination prefix as dirty, so that they are looked up
    /// again.
    fn apply_route_event(&mut self, message: &RouteMessage) {
        let destination = message.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => Some((*address).into()),
            RouteAttribute::Destination(RouteAddress::Inet6(address)) => Some((*address).into()),
            _ => None,
        });
        // A default route has no destination attribute, so the unspecified address stands in.
        let unspecified = match message.header.address_family {
            AddressFamily::Inet => IpAddr::from([0; 4]),
            AddressFamily::Inet6 => IpAddr::from([0; 16]),
            _ => return,
        };
        let length = message.header.destination_prefix_length;
        let Ok(network) = IpNet::new(destination.unwrap_or(unspecified), length) else { return };

        for (target, entry) in &mut self.entries {
            entry.dirty |= network.contains(&target.address);
        }
    }
}

impl Entry {
    /// An entry that awaits its lookup.
    fn new(route: Option<Route>) -> Self {
        Self { route, neighbour: Neighbour::Missing, dirty: true }
    }

    fn interface(&self) -> Option<u32> {
        match self.route {
            Some(Route::OnLink { interface }) => Some(interface),
            _ => None,
        }
    }

    /// Whether this is an on-link neighbour whose MAC address must be resolved. Only on-link entries have an interface.
    fn is_unresolved(&self) -> bool {
        let is_being_resolved = self.neighbour == Neighbour::Incomplete;
        let must_be_started = self.neighbour.needs_resolution();
        (is_being_resolved || must_be_started) && self.interface().is_some()
    }

    /// The route's gateway, if any.
    fn router(&self) -> Option<Target> {
        match self.route {
            Some(Route::Via { gateway, interface, .. }) => {
                Some(Target { address: gateway, router_interface: Some(interface) })
            }
            _ => None,
        }
    }

    fn mac(&self) -> Option<Mac> {
        match self.neighbour {
            Neighbour::Known(mac) | Neighbour::Fixed(mac) | Neighbour::Vanished(mac) => Some(mac),
            Neighbour::Missing
            | Neighbour::Incomplete
            | Neighbour::Failed
            | Neighbour::Unusable => None,
        }
    }
}

#[cfg(test)]
mod tests;

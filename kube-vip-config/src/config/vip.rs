//! Per-VIP configuration.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_bgp::Attributes;
use kube_vip_types::lease::LeaseName;

use super::{Election, Macvlan};

/// A VIP's configuration, excluding its address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Vip {
    /// `None` selects the primary uplink.
    pub interface: Option<VipInterface>,
    pub owner: Owner,
    pub announce: Announce,
    /// BGP path attributes of the VIP's route.
    pub attributes: Attributes,
    pub holding: Holding,
    /// The macvlan that gets the address instead of `interface`.
    pub macvlan: Option<Arc<Macvlan>>,
    /// Announce the VIP only while [`Config::local_server`](super::Config::local_server) is healthy.
    pub needs_local_server: bool,
    /// The VIP comes from a control plane DNS name or a ConfigMap, so it is skipped if this host cannot serve it.
    pub named: bool,
    /// Only Services use the VIP, so its owner records it in the address registry.
    pub of_service: bool,
    /// Drop traffic except to load-balanced ports.
    pub guarded: bool,
    /// Delete the VIP's conntrack entries on takeover.
    pub flushed: bool,
    /// Pods use the VIP as their egress source address.
    pub egress: bool,
}

impl Vip {
    /// A VIP on the first uplink, announced there.
    pub fn new(owner: Owner) -> Self {
        Self { owner, ..Self::default() }
    }

    /// The VIP's Lease, unless it uses the main Lease or none.
    pub fn lease(&self) -> Option<&LeaseName> {
        match &self.owner {
            Owner::Lease { name, .. } => name.as_ref(),
            Owner::File | Owner::Hosts { .. } | Owner::Vrrp | Owner::Everyone => None,
        }
    }

    /// Whether traffic reaches the VIP by routing rather than ARP and NDP.
    pub fn is_routed(&self) -> bool {
        self.announce != Announce::Link
    }
}

/// How a VIP's owner is chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum Owner {
    /// Statically, in the configuration file.
    #[default]
    File,
    /// By the Raft quorum.
    Hosts {
        /// Host ids in order of preference.
        prefer: Vec<String>,
    },
    /// The holder of a Kubernetes Lease, or of a key in etcd.
    Lease {
        /// `None` is the main Lease, which the settings name.
        name: Option<LeaseName>,
        /// Leases of the other Services at the address. Go kube-vip answers under any of them.
        tied: BTreeSet<LeaseName>,
    },
    /// The master of the VRRP group that lists the VIP.
    Vrrp,
    /// All hosts at once: routers choose among them.
    Everyone,
}

impl Owner {
    /// Creates the default way to choose a VIP's owner under `election`. A quorum chooses among its hosts without a
    /// preference, and a Lease election uses the main Lease.
    pub fn by(election: &Election) -> Self {
        match election {
            Election::File => Self::File,
            Election::Quorum(_) => Self::Hosts { prefer: Vec::new() },
            Election::Lease { .. } => Self::lease(None),
            Election::Vrrp(_) => Self::Vrrp,
        }
    }

    /// Ownership by the named Lease; `None` is the main Lease.
    pub fn lease(name: Option<LeaseName>) -> Self {
        let leases_of_sharing_services = BTreeSet::new();
        Self::Lease { name, tied: leases_of_sharing_services }
    }
}

/// How a VIP is announced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Announce {
    /// By ARP and neighbour discovery on its interface.
    #[default]
    Link,
    /// By BGP.
    Routers,
    /// By a route in a kernel table, which a routing daemon reads.
    Table,
    /// By its owner's handshake with a WireGuard hub.
    WireGuard,
}

/// The device that a VIP is assigned to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Holding {
    /// The VIP's own interface.
    #[default]
    Interface,
    /// A device that receives no external traffic, such as `lo`.
    Device(Symbol),
    /// Unassigned, so that the VIP exposes none of the host's own ports.
    Nowhere,
}

/// The interface name that requests selection by subnet.
const AUTO: &str = "auto";

/// The interface of a VIP that is not on the first uplink.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum VipInterface {
    Named(String),
    /// Not resolved yet: the interface whose subnet contains the VIP.
    Auto,
    /// Like `Auto`, restricted to these interfaces.
    OneOf(Arc<[String]>),
    /// This host has no matching interface. It delivers forwarded packets, but cannot own the VIP.
    Missing,
}

impl VipInterface {
    /// Parses a setting or annotation; `None` if it is empty.
    pub fn read(text: &str) -> Option<Self> {
        match text.trim() {
            "" => None,
            AUTO => Some(Self::Auto),
            name => Some(Self::Named(name.to_owned())),
        }
    }
}

/// The VIPs by address. Thousands of Services have equal records, and share one.
#[derive(Clone, Default)]
pub struct Vips {
    all: CowMap<IpAddr, Arc<Vip>>,
    /// Each distinct record, with the number of its addresses.
    records: Arc<HashMap<Arc<Vip>, usize>>,
}

impl PartialEq for Vips {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl Eq for Vips {}

impl fmt::Debug for Vips {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all.fmt(f)
    }
}

impl Vips {
    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn contains(&self, address: &IpAddr) -> bool {
        self.all.contains_key(address)
    }

    pub fn get(&self, address: &IpAddr) -> Option<&Vip> {
        self.all.get(address).map(Arc::as_ref)
    }

    /// Changes the record of an address, for that address alone.
    pub fn update(&mut self, address: &IpAddr, change: impl FnOnce(&mut Vip)) {
        if let Some(mut vip) = self.get(address).cloned() {
            change(&mut vip);
            self.insert(*address, vip);
        }
    }

    /// [`Vip::lease`] of an address.
    pub fn lease(&self, address: &IpAddr) -> Option<&LeaseName> {
        self.get(address)?.lease()
    }

    /// [`Vip::macvlan`] of an address.
    pub fn macvlan(&self, address: &IpAddr) -> Option<&Macvlan> {
        self.get(address)?.macvlan.as_deref()
    }

    /// All addresses, in ascending order.
    pub fn addresses(&self) -> impl Iterator<Item = &IpAddr> + Clone {
        self.all.keys()
    }

    pub fn has_ipv6(&self) -> bool {
        // The addresses are sorted, with IPv6 after IPv4, so it is enough to test the last.
        self.all.keys().next_back().is_some_and(IpAddr::is_ipv6)
    }

    /// The addresses that have one owner at a time, in ascending order.
    pub fn elected(&self) -> impl Iterator<Item = &IpAddr> {
        self.iter().filter(|(_, vip)| vip.owner != Owner::Everyone).map(|(address, _)| address)
    }

    /// All addresses with their records, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (&IpAddr, &Vip)> + Clone {
        self.all.iter().map(|(address, vip)| (address, &**vip))
    }

    /// Each distinct record, in no order.
    pub fn records(&self) -> impl Iterator<Item = &Vip> {
        self.records.keys().map(Arc::as_ref)
    }

    /// The VIPs that are not on the first uplink, with their interfaces.
    pub fn interfaces(&self) -> impl Iterator<Item = (&IpAddr, &VipInterface)> {
        self.iter().filter_map(|(address, vip)| Some((address, vip.interface.as_ref()?)))
    }

    /// Adds a VIP, or replaces its settings. VIPs with equal settings share one reference-counted record of them.
    pub fn insert(&mut self, address: IpAddr, vip: impl Into<Arc<Vip>>) {
        let vip = vip.into();
        if self.all.get(&address) == Some(&vip) {
            return;
        }

        self.release_settings(&address);
        let shared = share_record(Arc::make_mut(&mut self.records), vip);
        self.all.insert(address, shared);
    }

    /// Adds, replaces or removes a VIP.
    pub fn set(&mut self, address: IpAddr, vip: Option<&Vip>) {
        match vip {
            Some(vip) => self.insert(address, vip.clone()),
            None => self.remove(&address),
        }
    }

    pub fn remove(&mut self, address: &IpAddr) {
        self.release_settings(address);
        self.all.remove(address);
    }

    /// Notes that `address` no longer uses its settings. VIPs with equal settings share one copy, which `records` holds
    /// with a use count. The copy is dropped when that count reaches zero.
    fn release_settings(&mut self, address: &IpAddr) {
        let Some(vip) = self.all.get(address) else { return };
        let use_counts = Arc::make_mut(&mut self.records);
        let Entry::Occupied(mut use_count) = use_counts.entry(Arc::clone(vip)) else { return };

        *use_count.get_mut() -= 1;
        if *use_count.get() == 0 {
            use_count.remove();
        }
    }

    /// Replaces the interface of each VIP that has its own interface setting. `choose` gets the address and that
    /// setting, and returns the new one.
    pub fn set_interfaces(
        &mut self,
        mut choose: impl FnMut(IpAddr, &VipInterface) -> Option<VipInterface>,
    ) {
        let snapshot = self.clone();
        for (address, vip) in snapshot.iter() {
            let Some(configured) = &vip.interface else { continue };
            let interface = choose(*address, configured);
            if interface != vip.interface {
                self.insert(*address, Vip { interface, ..vip.clone() });
            }
        }
    }

    /// The addresses that only one of two maps has, or that have different records, in ascending order.
    pub fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a IpAddr> {
        self.all.changes(&other.all).map(|change| change.key)
    }
}

impl<V: Into<Arc<Vip>>> FromIterator<(IpAddr, V)> for Vips {
    /// Collects the VIPs, and lets those with equal settings share one record of them.
    fn from_iter<I: IntoIterator<Item = (IpAddr, V)>>(vips: I) -> Self {
        let mut all: CowMap<_, Arc<Vip>> =
            vips.into_iter().map(|(address, vip)| (address, vip.into())).collect();

        let mut records = HashMap::new();
        for vip in all.values_mut() {
            *vip = share_record(&mut records, Arc::clone(vip));
        }
        Self { all, records: Arc::new(records) }
    }
}

/// Returns the record in `use_counts` that equals `vip`, and increments its count. If there is none, `vip` becomes it.
fn share_record(use_counts: &mut HashMap<Arc<Vip>, usize>, vip: Arc<Vip>) -> Arc<Vip> {
    let entry = use_counts.entry(vip);
    let shared = Arc::clone(entry.key());
    *entry.or_default() += 1;
    shared
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn address(number: u16) -> IpAddr {
        std::net::Ipv4Addr::from(u32::from(number)).into()
    }

    proptest! {
        #[test]
        fn diff_lists_the_addresses_with_changed_records(
            count in 0..500_u16,
            edits in vec((0..600_u16, any::<Option<bool>>()), 0..8),
        ) {
            let old: Vips = (0..count).map(|it| (address(it), Vip::default())).collect();
            let mut new = old.clone();
            for (number, guarded) in edits {
                match guarded {
                    Some(guarded) => new.insert(address(number), Vip { guarded, ..Vip::default() }),
                    None => new.remove(&address(number)),
                }
            }
            let expected = (0..600).map(address).filter(|it| old.get(it) != new.get(it));
            prop_assert!(old.differences(&new).copied().eq(expected.clone()));
            prop_assert!(new.differences(&old).copied().eq(expected));
            let records: HashSet<&Vip> = new.iter().map(|(_, vip)| vip).collect();
            prop_assert_eq!(new.records().count(), records.len());
            prop_assert!(new.records().all(|vip| records.contains(vip)));
        }
    }

    #[test]
    fn updating_a_shared_record_affects_only_one_address() {
        let shared = Arc::new(Vip { interface: Some(VipInterface::Auto), ..Vip::default() });
        let mut vips: Vips = (0..3).map(|it| (address(it), Arc::clone(&shared))).collect();
        vips.update(&address(0), |vip| vip.guarded = true);
        vips.set_interfaces(|vip, _| (vip == address(1)).then_some(VipInterface::Missing));
        let found: Vec<_> = vips.iter().map(|(_, it)| (it.guarded, it.interface.clone())).collect();
        assert_eq!(found, [(true, None), (false, Some(VipInterface::Missing)), (false, None)]);
    }
}

//! `VIPS` and `FILTER`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsFd as _;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_common::address::Address;
use kube_vip_common::filter::{self, Bit, Filter};
use kube_vip_common::frontend::Protocol;
use kube_vip_common::vip::{ANYONE, GUARDED, HELD, OWN, ROUTED, SERVED, VIRTUAL, Vip};

use super::super::maps::Maps;
use super::super::sys;
use super::leases::NO_LEASE;
use super::{Mirror, SyncError, ignore_missing, map_error};
use crate::config::TransportAddr;
use crate::plan::{self, DataPlane};

/// All that `VIPS` and `FILTER` follow from, but for what is delivered here.
#[derive(PartialEq)]
pub(super) struct Origin {
    pub(super) vips: CowMap<IpAddr, plan::Vip>,
    /// By which numbers owners are known; nothing where they cannot be told from others yet.
    owners: BTreeMap<Symbol, Option<u32>>,
    unlisted_owners: bool,
    own: Vec<IpAddr>,
    sources: Vec<IpAddr>,
    probe_port: u16,
}

/// What may be in `VIPS` where the kernel has refused to write many at once. Nothing desired is like it.
const UNSURE: Vip = Vip { flags: u32::MAX, lease: NO_LEASE, owner: ANYONE };

impl Mirror {
    /// Writes `VIPS`, and before that `FILTER`, without removing anything. `served`: where packets may be
    /// delivered here from now on. Returns how many have changed.
    pub(super) fn add_vips(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        mut served: BTreeSet<TransportAddr>,
    ) -> Result<usize, SyncError> {
        let known = self.served.len();
        self.served.append(&mut served);
        if self.served.len() == known && self.has_vips_of(desired) {
            return Ok(0);
        }
        let vips = self.vips_of(desired);
        self.write_filters(maps, &self.vips.iter().chain(&vips), desired)?;
        let new = vips.into_iter().filter(|(address, vip)| self.vips.get(address) != Some(vip));
        let mut new: BTreeMap<IpAddr, Vip> = new.collect();
        let keys: Vec<Address> = new.keys().map(|address| Address::from(*address)).collect();
        let values: Vec<Vip> = new.values().copied().collect();
        let written = sys::update_batch(maps.vips_fd.as_fd(), "VIPS", &keys, &values);
        if written.is_err() {
            // Some are there now: whatever is desired next, they are written again or removed.
            new.values_mut().for_each(|vip| *vip = UNSURE);
        }
        self.vips.append(&mut new);
        Ok(written.map(|()| keys.len())?)
    }

    /// Has packets delivered to these backends here too. Returns how many addresses are new.
    pub(super) fn serve(
        &mut self,
        maps: &mut Maps,
        backends: impl Iterator<Item = TransportAddr>,
    ) -> Result<usize, SyncError> {
        let new: BTreeSet<TransportAddr> =
            backends.filter(|it| !self.served.contains(it)).collect();
        if new.is_empty() {
            return Ok(0);
        }
        let of_port = |(address, port, _): &TransportAddr| Bit::of_ip(*address).with_port(*port);
        for index in [filter::ADDRESSES, filter::TRANSPORT, filter::BACKENDS] {
            let bit = |it: &TransportAddr| match index {
                filter::ADDRESSES => Bit::of_ip(it.0),
                _ => of_port(it),
            };
            let filter = maps.filter.get(&index, 0).map_err(map_error("FILTER"))?;
            let mut filter = Box::new(filter);
            new.iter().for_each(|backend| bit(backend).set(&mut filter));
            maps.filter.set(index, *filter, 0).map_err(map_error("FILTER"))?;
        }
        let mut added = 0;
        for (address, ..) in new.iter().copied() {
            let known = self.vips.get(&address).copied();
            let mut vip = known.unwrap_or(Vip { flags: HELD, lease: NO_LEASE, owner: 0 });
            vip.flags |= SERVED;
            if known != Some(vip) {
                maps.vips.insert(Address::from(address), vip, 0).map_err(map_error("VIPS"))?;
                self.vips.insert(address, vip);
                added += 1;
            }
        }
        self.served.extend(new);
        Ok(added)
    }

    /// Whether programs that nobody minded for long have emptied `FILTER`.
    pub(super) fn has_lost_filters(&self, maps: &Maps) -> bool {
        let filter = maps.filter.get(&filter::ADDRESSES, 0);
        !self.vips.is_empty() && filter.is_ok_and(|filter| filter == Filter::EMPTY)
    }

    /// Removes what is ours no more. Returns how many there were.
    pub(super) fn remove_vips(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<usize, SyncError> {
        if self.has_vips_of(desired) {
            // Programs that nobody minded for long have emptied them.
            self.write_filters(maps, &self.vips.iter(), desired)?;
            return Ok(0);
        }
        let vips = self.vips_of(desired);
        let gone: Vec<_> = self.vips.keys().filter(|ip| !vips.contains_key(ip)).copied().collect();
        for address in &gone {
            let removed = maps.vips.remove(&Address::from(*address));
            ignore_missing(removed).map_err(map_error("VIPS"))?;
            self.vips.remove(address);
        }
        self.write_filters(maps, &self.vips.iter(), desired)?;
        self.vips_from = Some(self.origin(desired));
        Ok(gone.len())
    }

    /// Whether `VIPS` has been written for these already.
    fn has_vips_of(&self, desired: &DataPlane) -> bool {
        // First what is the same most of the time and takes the longest.
        let same = |it: &Origin| it.vips == desired.vips;
        self.vips_from.as_ref().filter(|it| same(it)).is_some_and(|it| {
            let Origin { owners, unlisted_owners, own, sources, probe_port, .. } = it;
            (unlisted_owners, probe_port) == (&desired.unlisted_owners, &desired.probe_port)
                && *owners == self.owners(desired)
                && own.iter().copied().eq(own_addresses(desired))
                && sources.iter().copied().eq(nat_sources(desired))
        })
    }

    fn origin(&self, desired: &DataPlane) -> Origin {
        Origin {
            vips: desired.vips.clone(),
            owners: self.owners(desired),
            unlisted_owners: desired.unlisted_owners,
            own: own_addresses(desired).collect(),
            sources: nat_sources(desired).collect(),
            probe_port: desired.probe_port,
        }
    }

    /// The number of each host that may own something, where the way to it is known.
    fn owners(&self, desired: &DataPlane) -> BTreeMap<Symbol, Option<u32>> {
        let number = |name: &String| self.node_id(desired, name);
        let hosts = desired.nodes.keys();
        let known = hosts.map(|it| (it.into(), number(it).filter(|_| is_reached(desired, it))));
        known.collect()
    }

    /// `VIPS` as it should be: the desired addresses, this host's own, and those that packets are
    /// delivered to here.
    fn vips_of(&self, desired: &DataPlane) -> BTreeMap<IpAddr, Vip> {
        let owners = self.owners(desired);
        let mut vips: BTreeMap<_, _> = desired
            .vips
            .iter()
            .map(|(address, vip)| {
                // A routed VIP that the kernel has is left to the kernel, as the Go program leaves it.
                let mut flags =
                    if vip.host_address || vip.routed && vip.held { 0 } else { VIRTUAL };
                flags |= if vip.routed { ROUTED } else { 0 };
                flags |= if vip.held { HELD } else { 0 };
                flags |= if vip.guarded { GUARDED } else { 0 };
                let owner = match vip.owner {
                    _ if vip.host_address => 0,
                    _ if vip.routed => ANYONE,
                    // Until its Ethernet address is known, nobody else's can be told from it.
                    Some(owner) => owners.get(&owner).copied().flatten().unwrap_or(ANYONE),
                    None if desired.unlisted_owners => ANYONE,
                    None => 0,
                };
                let lease = self.leases.get(address).filter(|_| !vip.routed).unwrap_or(NO_LEASE);
                (*address, Vip { flags, lease, owner })
            })
            .collect();
        for address in own_addresses(desired) {
            let vip = vips.entry(address).or_insert(Vip { flags: HELD, lease: NO_LEASE, owner: 0 });
            vip.flags |= OWN;
        }
        for (address, ..) in &self.served {
            let vip =
                vips.entry(*address).or_insert(Vip { flags: HELD, lease: NO_LEASE, owner: 0 });
            vip.flags |= SERVED;
        }
        vips
    }

    /// `FILTER`, for these entries of `VIPS`, what is desired, and what the maps have of before.
    fn write_filters<'a>(
        &self,
        maps: &mut Maps,
        vips: &(impl Iterator<Item = (&'a IpAddr, &'a Vip)> + Clone),
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        let sources: Vec<IpAddr> = nat_sources(desired).collect();
        let mut write = |index, fill: &mut dyn FnMut(&mut Filter)| {
            let mut filter = Box::new(Filter::EMPTY);
            fill(&mut filter);
            maps.filter.set(index, *filter, 0).map_err(map_error("FILTER"))
        };
        let served = |filter: &mut Filter| {
            let bit = |(address, port, _): &TransportAddr| Bit::of_ip(*address).with_port(*port);
            self.served.iter().for_each(|it| bit(it).set(filter));
        };
        write(filter::ADDRESSES, &mut |filter| {
            let addresses = vips.clone().map(|(ip, _)| ip).chain(&sources);
            addresses.for_each(|ip| Bit::of_ip(*ip).set(filter));
        })?;
        write(filter::TRANSPORT, &mut |filter| {
            let with = |flag| vips.clone().filter(move |(_, vip)| vip.flags & flag != 0);
            let balanced = self.ports.keys().map(|(ip, ..)| ip);
            let whole = with(VIRTUAL).map(|(ip, _)| ip).chain(desired.vips.keys());
            whole.chain(balanced).chain(&sources).for_each(|ip| Bit::of_ip(*ip).set(filter));
            let probed = with(OWN).filter(|_| desired.probe_port != 0);
            let probed = probed.map(|(ip, _)| Bit::of_ip(*ip).with_port(desired.probe_port));
            probed.for_each(|bit| bit.set(filter));
            served(filter);
        })?;
        write(filter::BACKENDS, &mut |filter| served(filter))
    }
}

/// Where segments are refused: the closed port on this host's first address of each family.
pub(super) fn closed_ports(desired: &DataPlane, port: u16) -> impl Iterator<Item = TransportAddr> {
    let local = desired.nodes.values().find(|node| node.local && port != 0);
    let addresses = local.map(|node| node.addresses.as_slice()).unwrap_or_default();
    addresses.iter().map(move |ip| (*ip, port, Protocol::Tcp))
}

/// This host's own addresses that translated connections come from.
fn nat_sources(desired: &DataPlane) -> impl Iterator<Item = IpAddr> {
    let local = desired.nodes.values().filter(|node| node.local && !desired.nat_ports.is_empty());
    local.flat_map(|node| node.addresses.iter().copied())
}

/// The addresses that other agents know this host by; none where there are no others.
fn own_addresses(desired: &DataPlane) -> impl Iterator<Item = IpAddr> {
    let others = desired.nodes.values().any(|node| !node.local);
    let local = desired.nodes.values().filter(move |node| node.local && others);
    local.flat_map(|node| node.addresses.iter().copied())
}

/// Whether the way to a host, or that it is this one, is known.
fn is_reached(desired: &DataPlane, node: &str) -> bool {
    let node = desired.nodes.get(node);
    node.is_some_and(|it| it.local || it.hop(true).or(it.hop(false)).is_some())
}

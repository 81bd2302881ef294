//! Writes `VIPS`, and the `FILTER` bitmaps that let unrelated packets skip its lookup.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsFd as _;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_common::address::Address;
use kube_vip_common::filter::{self, Bit, Filter};
use kube_vip_common::frontend::Protocol;
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::vip::{
    ANYONE, CONFINED, EGRESS, GUARDED, HELD, OWN, PROXIED, ROUTED, SERVED, VIRTUAL, VIRTUAL_MAC,
    Vip,
};

use super::leases::NO_LEASE;
use super::{MapSync, SyncError, ignore_missing, map_error};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::sys;
use crate::plan::{self, DataPlane};

/// The inputs of `VIPS` and `FILTER`, apart from local backends.
#[derive(Clone, PartialEq)]
pub(super) struct VipInputs {
    pub(super) vips: CowMap<IpAddr, plan::Vip>,
    /// The node id of each possible owner; `None` until its next hop is known.
    owners: BTreeMap<Symbol, Option<u32>>,
    unlisted_owners: bool,
    own: Vec<IpAddr>,
    sources: Vec<IpAddr>,
    probe_port: u16,
    proxy_flags: BTreeMap<IpAddr, u32>,
}

/// Marks an entry whose state is unknown after a failed batch. It differs from every desired value.
const UNKNOWN_ENTRY: Vip = Vip { flags: u32::MAX, lease: NO_LEASE, owner: ANYONE };

/// While `VIPS` has fewer entries than this, every update rebuilds `FILTER`.
const ALWAYS_REBUILD_BELOW: usize = 256;

/// A large `FILTER` is rebuilt when one in this many addresses is stale.
const STALE_RATIO: usize = 16;

impl MapSync {
    /// Adds to `FILTER` and then to `VIPS`, removing nothing. `changed` lists the addresses whose plan may differ,
    /// and `served` the local backends to add. Returns the number of written entries, and the addresses to remove.
    pub(super) fn add_vips(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        changed: &[IpAddr],
        served: impl Iterator<Item = TransportAddr>,
    ) -> Result<(usize, Vec<IpAddr>), SyncError> {
        let served: Vec<TransportAddr> = served.filter(|it| self.served.insert(*it)).collect();
        let origin = self.origin(desired);
        let has_same_rest =
            |it: &VipInputs| *it == VipInputs { vips: it.vips.clone(), ..origin.clone() };
        // Programs that yielded to a successor have also marked entries of `VIPS`.
        let has_yielded = self.has_lost_filters(maps);
        let is_whole = has_yielded || !self.vips_from.as_ref().is_some_and(has_same_rest);
        let mut addresses: Vec<IpAddr> = match is_whole {
            true => {
                let known = self.vips.keys().chain(desired.vips.keys()).chain(&origin.own);
                known.chain(self.served.iter().map(|it| &it.0)).copied().collect()
            }
            false => changed.iter().chain(served.iter().map(|it| &it.0)).copied().collect(),
        };
        addresses.sort_unstable();
        addresses.dedup();
        let (mut new, mut unwanted) = (BTreeMap::new(), Vec::new());
        for address in addresses {
            match (self.vips.get(&address), self.vip_of(address, desired, &origin)) {
                (Some(_), None) => unwanted.push(address),
                (known, Some(vip)) if has_yielded || known != Some(&vip) => {
                    new.insert(address, vip);
                }
                _ => {}
            }
        }
        let (planned, gone): (Vec<IpAddr>, Vec<IpAddr>) =
            changed.iter().partition(|it| desired.vips.contains_key(it));
        if is_whole {
            self.write_filters(maps, &self.vips.iter().chain(&new), desired)?;
            self.stale_bits = usize::MAX;
        } else if !planned.is_empty() || !served.is_empty() {
            extend_filters(maps, &planned, &served)?;
        }
        self.stale_bits = self.stale_bits.saturating_add(gone.len());
        let keys: Vec<Address> = new.keys().map(|address| Address::from(*address)).collect();
        let values: Vec<Vip> = new.values().copied().collect();
        let written = sys::update_batch(maps.vips_fd.as_fd(), "VIPS", &keys, &values);
        if written.is_err() {
            // The batch may be partly applied, so the next update must rewrite or remove all its entries.
            new.values_mut().for_each(|vip| *vip = UNKNOWN_ENTRY);
        }
        self.vips.extend(new);
        self.vips_from = Some(origin);
        Ok(written.map(|()| (keys.len(), unwanted))?)
    }

    /// Whether the programs have cleared `FILTER` because they considered the agent dead.
    fn has_lost_filters(&self, maps: &Maps) -> bool {
        let filter = maps.filter.get(&filter::ADDRESSES, 0);
        !self.vips.is_empty() && filter.is_ok_and(|filter| filter == Filter::EMPTY)
    }

    /// Removes addresses from `VIPS`. A stale bit in `FILTER` costs only one lookup, so rebuilding it may be
    /// deferred.
    pub(super) fn remove_vips(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        unwanted: &[IpAddr],
    ) -> Result<(), SyncError> {
        for address in unwanted {
            let removed = maps.vips.remove(&Address::from(*address));
            ignore_missing(removed).map_err(map_error("VIPS"))?;
            self.vips.remove(address);
        }
        if self.vips.len() < ALWAYS_REBUILD_BELOW || self.stale_bits > self.vips.len() / STALE_RATIO
        {
            self.write_filters(maps, &self.vips.iter(), desired)?;
            self.stale_bits = 0;
        }
        Ok(())
    }

    fn origin(&self, desired: &DataPlane) -> VipInputs {
        VipInputs {
            vips: desired.vips.clone(),
            owners: self.owners(desired),
            unlisted_owners: desired.unlisted_owners,
            own: own_addresses(desired).collect(),
            sources: nat_sources(desired).collect(),
            probe_port: desired.probe_port,
            proxy_flags: proxy_flags(desired),
        }
    }

    /// The node id of each host; `None` until its next hop is known.
    fn owners(&self, desired: &DataPlane) -> BTreeMap<Symbol, Option<u32>> {
        let number = |name: &String| self.node_id(desired, name);
        let hosts = desired.nodes.keys();
        let known = hosts.map(|it| (it.into(), number(it).filter(|_| is_reachable(desired, it))));
        known.collect()
    }

    /// The desired `VIPS` entry for a VIP, a node address or a local backend's address; `None` for any other address.
    fn vip_of(&self, address: IpAddr, desired: &DataPlane, origin: &VipInputs) -> Option<Vip> {
        let planned = desired.vips.get(&address).map(|vip| {
            // As in Go kube-vip, the kernel handles a routed VIP that is configured locally.
            let mut flags = if vip.host_address || vip.routed && vip.held { 0 } else { VIRTUAL };
            flags |= if vip.routed { ROUTED } else { 0 };
            flags |= if vip.held { HELD } else { 0 };
            flags |= if vip.guarded { GUARDED } else { 0 };
            flags |= if vip.has_virtual_mac { VIRTUAL_MAC } else { 0 };
            flags |= if vip.egress { EGRESS } else { 0 };
            flags |= if vip.is_confined { CONFINED } else { 0 };
            if vip.held || vip.routed {
                flags |= origin.proxy_flags.get(&address).unwrap_or(&0);
            }
            let owner = match vip.owner {
                _ if vip.host_address && vip.held => THIS_NODE.into(),
                _ if vip.host_address => 0,
                _ if vip.routed || vip.has_virtual_mac && vip.grant.is_none() => ANYONE,
                // Accept any peer until the owner's MAC address is known.
                Some(owner) => origin.owners.get(&owner).copied().flatten().unwrap_or(ANYONE),
                None if desired.unlisted_owners => ANYONE,
                None => 0,
            };
            let lease = self.leases.get(&address).filter(|_| !vip.routed).unwrap_or(NO_LEASE);
            Vip { flags, lease, owner }
        });
        let next_served = self.served.range((address, 0, Protocol::Tcp)..).next();
        let more = if origin.own.contains(&address) { OWN } else { 0 }
            | if next_served.is_some_and(|it| it.0 == address) { SERVED } else { 0 };
        let plain = (more != 0).then_some(Vip { flags: HELD, lease: NO_LEASE, owner: 0 });
        planned.or(plain).map(|vip| Vip { flags: vip.flags | more, ..vip })
    }

    /// Rebuilds `FILTER` from `vips`, the desired state, and the frontends and backends still in the maps.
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
        let served = |filter: &mut Filter| self.served.iter().for_each(|it| bit(it).set(filter));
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

/// The flags that let packets through to the service proxy, for the addresses that need any.
fn proxy_flags(desired: &DataPlane) -> BTreeMap<IpAddr, u32> {
    let mut all = BTreeMap::new();
    for port in &desired.service_proxy_ports {
        let flags = all.entry(port.0).or_insert(PROXIED);
        if !desired.frontends.contains_key(port) {
            *flags |= HELD;
        }
    }
    all
}

/// Sets the filter bits of new VIPs and local backends.
fn extend_filters(
    maps: &mut Maps,
    vips: &[IpAddr],
    served: &[TransportAddr],
) -> Result<(), SyncError> {
    for index in [filter::ADDRESSES, filter::TRANSPORT, filter::BACKENDS] {
        let mut filter = Box::new(maps.filter.get(&index, 0).map_err(map_error("FILTER"))?);
        let vips = vips.iter().filter(|_| index != filter::BACKENDS).map(|it| Bit::of_ip(*it));
        let served = served.iter().map(|it| match index {
            filter::ADDRESSES => Bit::of_ip(it.0),
            _ => bit(it),
        });
        vips.chain(served).for_each(|bit| bit.set(&mut filter));
        maps.filter.set(index, *filter, 0).map_err(map_error("FILTER"))?;
    }
    Ok(())
}

fn bit((address, port, _): &TransportAddr) -> Bit {
    Bit::of_ip(*address).with_port(*port)
}

/// The closed port on each node address, to which segments are redirected to be reset.
pub(super) fn closed_ports(desired: &DataPlane, port: u16) -> impl Iterator<Item = TransportAddr> {
    let local = desired.nodes.values().find(|node| node.local && port != 0);
    let addresses = local.map(|node| node.addresses.as_slice()).unwrap_or_default();
    addresses.iter().map(move |ip| (*ip, port, Protocol::Tcp))
}

/// The node addresses used as NAT sources.
fn nat_sources(desired: &DataPlane) -> impl Iterator<Item = IpAddr> {
    let local = desired.nodes.values().filter(|node| node.local && !desired.nat_ports.is_empty());
    local.flat_map(|node| &node.addresses).chain(desired.hop_sources.values().flatten()).copied()
}

/// The node addresses that peers use; empty if there are no peers.
fn own_addresses(desired: &DataPlane) -> impl Iterator<Item = IpAddr> {
    let others = desired.nodes.values().any(|node| !node.local);
    let local = desired.nodes.values().filter(move |node| node.local && others);
    local.flat_map(|node| node.addresses.iter().copied())
}

/// Whether a node is local or has a known next hop.
fn is_reachable(desired: &DataPlane, node: &str) -> bool {
    let node = desired.nodes.get(node);
    node.is_some_and(|it| it.local || it.hop(true).or(it.hop(false)).is_some())
}

//! Writes `VIPS`, and the `FILTER` bitmaps that let unrelated packets skip its lookup.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsFd as _;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_common::address::Address;
use kube_vip_common::filter::{self, Bit, Filter};
use kube_vip_common::frontend::{PROXY_CAN_SERVE, Protocol};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::vip::{
    ANYONE, CONFINED, EGRESS, GUARDED, HELD, OWN, PROXIED, ROUTED, SERVED, VIRTUAL, VIRTUAL_MAC,
    Vip,
};

use super::delta::Delta;
use super::leases::NO_LEASE;
use super::{MapSync, SyncError, flag_if, ignore_missing, map_error};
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

impl VipInputs {
    fn equals_apart_from_vips(&self, other: &Self) -> bool {
        *self == Self { vips: self.vips.clone(), ..other.clone() }
    }

    /// The value of [`Vip::flags`] that follows from a VIP's plan.
    fn flags(&self, address: IpAddr, vip: &plan::Vip) -> u32 {
        // As in Go kube-vip, the kernel handles a routed VIP that is configured locally.
        let is_left_to_kernel = vip.host_address || (vip.routed && vip.held);
        let mut flags = flag_if(VIRTUAL, !is_left_to_kernel)
            | flag_if(ROUTED, vip.routed)
            | flag_if(HELD, vip.held)
            | flag_if(GUARDED, vip.guarded)
            | flag_if(VIRTUAL_MAC, vip.has_virtual_mac)
            | flag_if(EGRESS, vip.egress)
            | flag_if(CONFINED, vip.is_confined);

        if vip.held || vip.routed {
            flags |= self.proxy_flags.get(&address).unwrap_or(&0);
        }
        flags
    }

    /// The value of [`Vip::owner`]: the node whose claims of the VIP are accepted, [`ANYONE`], or 0 for none.
    fn owner_id(&self, vip: &plan::Vip) -> u32 {
        if vip.host_address {
            return if vip.held { THIS_NODE.into() } else { 0 };
        }
        if vip.routed || (vip.has_virtual_mac && vip.grant.is_none()) {
            return ANYONE;
        }

        match vip.owner {
            // Accept any peer until the owner's MAC address is known.
            Some(owner) => self.owners.get(&owner).copied().flatten().unwrap_or(ANYONE),
            None if self.unlisted_owners => ANYONE,
            None => 0,
        }
    }
}

/// How much of `VIPS` an update covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Only the changed addresses are compared with their entries.
    Incremental,
    /// All addresses are compared with their entries.
    Full,
    /// All entries are written, even if they seem unchanged.
    Rewrite,
}

/// Pending changes to `VIPS`.
struct VipChanges {
    updates: BTreeMap<IpAddr, Vip>,
    unwanted: Vec<IpAddr>,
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
        let newly_served = self.add_served(served);
        self.update_nat_sources(desired);

        let inputs = self.vip_inputs(desired);
        let scope = self.vip_scope(maps, &inputs);
        let is_incremental = scope == Scope::Incremental;
        let addresses = if is_incremental {
            distinct_addresses(changed, &newly_served)
        } else {
            let all = self.vips.keys().chain(desired.vips.keys()).chain(&inputs.own);
            distinct_addresses(all, &self.served)
        };
        let VipChanges { updates, unwanted } = self.vip_changes(addresses, &inputs, scope);

        let (planned, removed): (Vec<IpAddr>, Vec<IpAddr>) =
            changed.iter().partition(|address| desired.vips.contains_key(address));
        if !is_incremental {
            self.write_filters(maps, &self.vips.iter().chain(&updates), desired)?;
            // This filter still has the addresses that are about to be removed, so `remove_vips` must rebuild it.
            self.stale_bits = usize::MAX;
        } else if !planned.is_empty() || !newly_served.is_empty() {
            extend_filters(maps, &planned, &newly_served)?;
        }
        self.stale_bits = self.stale_bits.saturating_add(removed.len());

        self.applied_vips = Some(inputs);
        let written = self.write_vips(maps, updates)?;
        Ok((written, unwanted))
    }

    /// Records local backends, and returns those that are new.
    fn add_served(&mut self, backends: impl Iterator<Item = TransportAddr>) -> Vec<TransportAddr> {
        let mut new = Vec::new();
        for backend in backends {
            if self.served.insert(backend) {
                new.push(backend);
            }
        }
        new
    }

    /// Adds the plan's NAT source addresses. Former ones stay while there are NAT ports.
    fn update_nat_sources(&mut self, desired: &DataPlane) {
        if desired.nat_ports.is_empty() {
            self.nat_sources.clear();
        }
        self.nat_sources.extend(nat_sources(desired));
    }

    /// How much of `VIPS` must be examined to apply `inputs`.
    fn vip_scope(&self, maps: &Maps, inputs: &VipInputs) -> Scope {
        // Programs that considered the agent dead have cleared `FILTER` and marked entries of `VIPS`.
        if self.has_lost_filters(maps) {
            Scope::Rewrite
        } else if self.applied_vips.as_ref().is_some_and(|old| old.equals_apart_from_vips(inputs)) {
            Scope::Incremental
        } else {
            Scope::Full
        }
    }

    /// Compares the entries that `addresses` should have with the current ones.
    fn vip_changes(&self, addresses: Vec<IpAddr>, inputs: &VipInputs, scope: Scope) -> VipChanges {
        let mut updates = Vec::new();
        let mut unwanted = Vec::new();
        for address in addresses {
            let current = self.vips.get(&address);
            match self.vip_entry(address, inputs) {
                Some(entry) if scope == Scope::Rewrite || current != Some(&entry) => {
                    updates.push((address, entry));
                }
                None if current.is_some() => unwanted.push(address),
                _ => {}
            }
        }
        VipChanges { updates: BTreeMap::from_iter(updates), unwanted }
    }

    /// Shows the egress program the service proxy's replies, which confirm the flows that a peer has returned.
    pub(super) fn watch_proxy_replies(
        &self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<(), SyncError> {
        let mut new_ports = Vec::new();
        for (port, _) in &delta.changed {
            let is_watched =
                self.ports.get(port).is_some_and(|old| old.flags & PROXY_CAN_SERVE != 0);
            if !is_watched && self.proxy_can_serve(port) {
                new_ports.push(*port);
            }
        }
        if new_ports.is_empty() {
            return Ok(());
        }

        let mut backends = read_filter(maps, filter::BACKENDS)?;
        set_port_bits(&mut backends, &new_ports);
        write_filter(maps, filter::BACKENDS, &backends)
    }

    /// Writes entries to `VIPS` and to its copy in memory, and returns their number.
    fn write_vips(
        &mut self,
        maps: &Maps,
        mut entries: BTreeMap<IpAddr, Vip>,
    ) -> Result<usize, SyncError> {
        let keys: Vec<Address> = entries.keys().copied().map(Address::from).collect();
        let values: Vec<Vip> = entries.values().copied().collect();

        if let Err(error) = sys::update_batch(maps.vips_fd.as_fd(), "VIPS", &keys, &values) {
            // The batch may be partly applied, so the next update must rewrite or remove all its entries.
            for address in entries.into_keys() {
                self.vips.insert(address, UNKNOWN_ENTRY);
            }
            return Err(error.into());
        }

        // `append` rebuilds the whole tree, but searches for no key.
        if entries.len() > self.vips.len() / 8 {
            self.vips.append(&mut entries);
        } else {
            self.vips.extend(entries);
        }
        Ok(keys.len())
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

        let is_small = self.vips.len() < ALWAYS_REBUILD_BELOW;
        let is_stale = self.stale_bits > self.vips.len() / STALE_RATIO;
        if is_small || is_stale {
            self.write_filters(maps, &self.vips.iter(), desired)?;
            self.stale_bits = 0;
        }
        Ok(())
    }

    fn vip_inputs(&self, desired: &DataPlane) -> VipInputs {
        VipInputs {
            vips: desired.vips.clone(),
            owners: self.owners(desired),
            unlisted_owners: desired.unlisted_owners,
            own: own_addresses(desired),
            sources: self.nat_sources.iter().copied().collect(),
            probe_port: desired.probe_port,
            proxy_flags: proxy_flags(desired),
        }
    }

    /// The node id of each host; `None` until its next hop is known.
    fn owners(&self, desired: &DataPlane) -> BTreeMap<Symbol, Option<u32>> {
        let mut owners = BTreeMap::new();
        for (name, node) in &desired.nodes {
            let is_reachable = node.local || node.hop4.is_some() || node.hop6.is_some();
            let id = if is_reachable { self.node_id(desired, name) } else { None };
            owners.insert(name.into(), id);
        }
        owners
    }

    /// The desired `VIPS` entry for a VIP, a node address or a local backend's address; `None` for any other address.
    fn vip_entry(&self, address: IpAddr, inputs: &VipInputs) -> Option<Vip> {
        let local_flags = flag_if(OWN, inputs.own.contains(&address))
            | flag_if(SERVED, self.has_local_backend_at(address));

        let Some(vip) = inputs.vips.get(&address) else {
            if local_flags == 0 {
                return None;
            }
            return Some(Vip { flags: HELD | local_flags, lease: NO_LEASE, owner: 0 });
        };

        let lease = if vip.routed { None } else { self.leases.get(&address) };
        Some(Vip {
            flags: inputs.flags(address, vip) | local_flags,
            lease: lease.unwrap_or(NO_LEASE),
            owner: inputs.owner_id(vip),
        })
    }

    fn has_local_backend_at(&self, address: IpAddr) -> bool {
        let next = self.served.range((address, 0, Protocol::Tcp)..).next();
        next.is_some_and(|(ip, ..)| *ip == address)
    }

    /// Rebuilds `FILTER` from `vips`, the desired state, and the frontends and backends still in the maps.
    fn write_filters<'a>(
        &self,
        maps: &mut Maps,
        vips: &(impl Iterator<Item = (&'a IpAddr, &'a Vip)> + Clone),
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        // Each filter has a bit for every address, or address and port, whose packets need a lookup.
        let mut addresses = Box::new(Filter::EMPTY);
        set_address_bits(&mut addresses, vips.clone().map(|(ip, _)| ip));
        set_address_bits(&mut addresses, &self.nat_sources);
        write_filter(maps, filter::ADDRESSES, &addresses)?;

        let mut transport = Box::new(Filter::EMPTY);
        for (ip, vip) in vips.clone() {
            if vip.flags & VIRTUAL != 0 {
                Bit::of_ip(*ip).set(&mut transport);
            }
            if vip.flags & OWN != 0 && desired.probe_port != 0 {
                Bit::of_ip(*ip).with_port(desired.probe_port).set(&mut transport);
            }
        }
        set_address_bits(&mut transport, desired.vips.keys());
        set_address_bits(&mut transport, self.ports.keys().map(|(ip, ..)| ip));
        set_address_bits(&mut transport, &self.nat_sources);
        set_port_bits(&mut transport, &self.served);
        write_filter(maps, filter::TRANSPORT, &transport)?;

        let mut backends = Box::new(Filter::EMPTY);
        set_port_bits(&mut backends, &self.served);
        let proxied = self.ports.iter().filter(|(_, entry)| entry.flags & PROXY_CAN_SERVE != 0);
        set_port_bits(&mut backends, proxied.map(|(port, _)| port));
        write_filter(maps, filter::BACKENDS, &backends)
    }
}

/// Merges `addresses` with those of `backends`, in ascending order.
fn distinct_addresses<'a>(
    addresses: impl IntoIterator<Item = &'a IpAddr>,
    backends: impl IntoIterator<Item = &'a TransportAddr>,
) -> Vec<IpAddr> {
    let mut merged: Vec<IpAddr> = addresses.into_iter().copied().collect();
    merged.extend(backends.into_iter().map(|(ip, ..)| *ip));
    // This sort merges the runs that are in order already.
    merged.sort();
    merged.dedup();
    merged
}

/// The flags that let packets through to the service proxy, for the addresses that need any.
fn proxy_flags(desired: &DataPlane) -> BTreeMap<IpAddr, u32> {
    let mut all = BTreeMap::new();
    for port in &desired.service_proxy_ports {
        let (address, ..) = *port;
        let flags = all.entry(address).or_insert(PROXIED);
        // Packets to a port without a frontend must pass to the kernel.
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
    let mut addresses = read_filter(maps, filter::ADDRESSES)?;
    set_address_bits(&mut addresses, vips);
    set_address_bits(&mut addresses, served.iter().map(|(ip, ..)| ip));
    write_filter(maps, filter::ADDRESSES, &addresses)?;

    let mut transport = read_filter(maps, filter::TRANSPORT)?;
    set_address_bits(&mut transport, vips);
    set_port_bits(&mut transport, served);
    write_filter(maps, filter::TRANSPORT, &transport)?;

    let mut backends = read_filter(maps, filter::BACKENDS)?;
    set_port_bits(&mut backends, served);
    write_filter(maps, filter::BACKENDS, &backends)
}

fn read_filter(maps: &Maps, index: u32) -> Result<Box<Filter>, SyncError> {
    let filter = maps.filter.get(&index, 0).map_err(map_error("FILTER"))?;
    Ok(Box::new(filter))
}

fn write_filter(maps: &mut Maps, index: u32, filter: &Filter) -> Result<(), SyncError> {
    maps.filter.set(index, filter, 0).map_err(map_error("FILTER"))
}

fn set_address_bits<'a>(filter: &mut Filter, addresses: impl IntoIterator<Item = &'a IpAddr>) {
    for address in addresses {
        Bit::of_ip(*address).set(filter);
    }
}

fn set_port_bits<'a>(filter: &mut Filter, ports: impl IntoIterator<Item = &'a TransportAddr>) {
    for (address, port, _) in ports {
        Bit::of_ip(*address).with_port(*port).set(filter);
    }
}

/// The closed port on each node address, to which segments are redirected to be reset.
pub(super) fn closed_ports(desired: &DataPlane, port: u16) -> impl Iterator<Item = TransportAddr> {
    let addresses = match desired.nodes.values().find(|node| node.local) {
        Some(node) if port != 0 => node.addresses.as_slice(),
        _ => &[],
    };
    addresses.iter().map(move |ip| (*ip, port, Protocol::Tcp))
}

/// The node addresses used as NAT sources.
fn nat_sources(desired: &DataPlane) -> Vec<IpAddr> {
    let mut sources = Vec::new();
    if !desired.nat_ports.is_empty() {
        sources.extend(local_addresses(desired));
    }
    sources.extend(desired.hop_sources.values().flatten());
    sources
}

/// The node addresses that peers use; empty if there are no peers.
fn own_addresses(desired: &DataPlane) -> Vec<IpAddr> {
    let has_peers = desired.nodes.values().any(|node| !node.local);
    if !has_peers {
        return Vec::new();
    }
    local_addresses(desired).collect()
}

fn local_addresses(desired: &DataPlane) -> impl Iterator<Item = IpAddr> {
    let local_nodes = desired.nodes.values().filter(|node| node.local);
    local_nodes.flat_map(|node| node.addresses.iter().copied())
}

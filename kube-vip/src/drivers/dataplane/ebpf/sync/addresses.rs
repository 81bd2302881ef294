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
    ANYONE, CONFINED, EGRESS, GUARDED, HELD, OF_SERVICE, OWN, PROXIED, ROUTED, SERVED, VIRTUAL,
    VIRTUAL_MAC, Vip,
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
    node_addresses: Vec<IpAddr>,
    nat_sources: Vec<IpAddr>,
    probe_port: u16,
    proxy_flags: BTreeMap<IpAddr, u32>,
}

impl VipInputs {
    /// Whether all fields except `vips` are equal.
    fn equals_apart_from_vips(&self, other: &Self) -> bool {
        *self == Self { vips: self.vips.clone(), ..other.clone() }
    }

    /// Translates the plan of the VIP at `address` into the flags of its entry in the eBPF map `VIPS`.
    fn flags(&self, address: IpAddr, vip: &plan::Vip) -> u32 {
        let is_assigned_here = vip.held;
        let allows_only_balanced_ports = vip.guarded;
        let answers_only_on_own_interface = vip.is_confined;

        // The kernel handles ARP, neighbour discovery and resets for a host's own fixed address. As in Go kube-vip, it
        // also does for an assigned VIP that is reached by routing. Otherwise the programs do (`VIRTUAL`).
        let is_left_to_kernel = vip.host_address || (vip.routed && is_assigned_here);
        let mut flags = flag_if(VIRTUAL, !is_left_to_kernel)
            | flag_if(ROUTED, vip.routed)
            | flag_if(HELD, is_assigned_here)
            | flag_if(GUARDED, allows_only_balanced_ports)
            | flag_if(VIRTUAL_MAC, vip.has_virtual_mac)
            | flag_if(OF_SERVICE, vip.of_service)
            | flag_if(EGRESS, vip.egress)
            | flag_if(CONFINED, answers_only_on_own_interface);

        // These further flags let packets through to the service proxy, such as kube-proxy. They apply only if the
        // VIP's packets are meant to arrive here.
        if (is_assigned_here || vip.routed)
            && let Some(proxy_flags) = self.proxy_flags.get(&address)
        {
            flags |= proxy_flags;
        }
        flags
    }

    /// The value of [`Vip::owner`], which says whose ARP and neighbour discovery claims of the address the programs
    /// accept: an index into `NODES`, [`ANYONE`], or [`UNKNOWN_OWNER`].
    fn owner_id(&self, vip: &plan::Vip) -> u32 {
        // A host's fixed address never moves. It belongs to this host if it is assigned here (`held`).
        if vip.host_address {
            return if vip.held { THIS_NODE.into() } else { UNKNOWN_OWNER };
        }
        // A routed VIP has no single owner, and a virtual MAC address does not show which other host has it.
        let is_owned_here = vip.grant.is_some();
        if vip.routed || (vip.has_virtual_mac && !is_owned_here) {
            return ANYONE;
        }

        let Some(owner) = vip.owner else {
            // No owner is known, but it may be a host that this one has never heard of.
            return if self.unlisted_owners { ANYONE } else { UNKNOWN_OWNER };
        };
        // An owner has no id here until its MAC address is known. Until then, any host is accepted.
        let owner_id = self.owners.get(&owner).copied().flatten();
        owner_id.unwrap_or(ANYONE)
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

/// The value of [`Vip::owner`] while no owner is known. The programs then accept the claims of peers only.
const UNKNOWN_OWNER: u32 = 0;

/// Marks an entry whose state is unknown after a failed batch. It differs from every desired value.
const UNKNOWN_ENTRY: Vip = Vip { flags: u32::MAX, lease: NO_LEASE, owner: ANYONE };

/// While `VIPS` has fewer entries than this, every update rebuilds `FILTER`.
const ALWAYS_REBUILD_BELOW: usize = 256;

/// A large `FILTER` is rebuilt when one in this many addresses is stale.
const STALE_RATIO: usize = 16;

/// A number of stale bits that makes the next removal of VIPs rebuild `FILTER`.
pub(super) const FORCE_FILTER_REBUILD: usize = usize::MAX;

impl MapSync {
    /// Adds and updates entries in the eBPF map `VIPS`. Removes nothing. `changed_vips` lists the addresses whose plan
    /// may differ. The addresses of `local_backends` get entries too.
    ///
    /// The programs look an address up only if its bit is set in the bitmaps of `FILTER`, so those are written first.
    /// They also cover the node addresses that NAT uses as its source.
    ///
    /// Returns the number of written entries, and the addresses that the caller must pass to
    /// [`remove_vips`](Self::remove_vips) later.
    pub(super) fn add_vips(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        changed_vips: &[IpAddr],
        local_backends: Vec<TransportAddr>,
    ) -> Result<(usize, Vec<IpAddr>), SyncError> {
        let new_backends = self.add_local_backends(local_backends);
        self.update_nat_sources(desired);

        let inputs = self.vip_inputs(desired);
        // The update is incremental unless an input that affects all entries has changed, or the bitmaps were lost.
        let scope = self.vip_scope(maps, &inputs);
        let addresses_to_compare = if scope == Scope::Incremental {
            union_of_addresses(changed_vips, &new_backends)
        } else {
            self.current_and_planned_addresses(&inputs)
        };
        let VipChanges { updates, unwanted } =
            self.vip_changes(addresses_to_compare, &inputs, scope);

        if scope == Scope::Incremental {
            self.add_changes_to_filters(maps, desired, changed_vips, &new_backends)?;
        } else {
            let old_and_new_entries = self.vips.iter().chain(&updates);
            self.write_filters(maps, &old_and_new_entries, desired)?;
            // These bitmaps still have the unwanted addresses, so make `remove_vips` rebuild them.
            self.stale_filter_addresses = FORCE_FILTER_REBUILD;
        }

        self.applied_vip_inputs = Some(inputs);
        let written = self.write_vips(maps, updates)?;
        Ok((written, unwanted))
    }

    /// All addresses that have an entry in the eBPF map `VIPS` or should get one, in ascending order. That includes
    /// those of the local backends.
    fn current_and_planned_addresses(&self, inputs: &VipInputs) -> Vec<IpAddr> {
        let addresses = self.vips.keys().chain(inputs.vips.keys()).chain(&inputs.node_addresses);
        union_of_addresses(addresses, &self.known_local_backends)
    }

    /// Sets the bits in the bitmaps of `FILTER` for `new_backends`, and for those of `changed_vips` that are still
    /// planned. The bits of the removed VIPs stay set, and are counted as stale.
    fn add_changes_to_filters(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        changed_vips: &[IpAddr],
        new_backends: &[TransportAddr],
    ) -> Result<(), SyncError> {
        let (planned_vips, removed_vips): (Vec<IpAddr>, Vec<IpAddr>) =
            changed_vips.iter().partition(|address| desired.vips.contains_key(address));

        if !planned_vips.is_empty() || !new_backends.is_empty() {
            extend_filters(maps, &planned_vips, new_backends)?;
        }
        self.stale_filter_addresses =
            self.stale_filter_addresses.saturating_add(removed_vips.len());
        Ok(())
    }

    /// Records local backends, and returns those that are new.
    fn add_local_backends(&mut self, backends: Vec<TransportAddr>) -> Vec<TransportAddr> {
        let mut new = Vec::new();
        for backend in backends {
            if self.known_local_backends.insert(backend) {
                new.push(backend);
            }
        }
        new
    }

    /// Remembers the node addresses that the plan uses as NAT sources. Those of earlier plans stay, because removed
    /// backends may still reply to them. They are forgotten only once the plan has no NAT source ports at all.
    fn update_nat_sources(&mut self, desired: &DataPlane) {
        if desired.nat_ports.is_empty() {
            self.nat_sources.clear();
        }
        self.nat_sources.extend(nat_sources(desired));
    }

    /// How much of `VIPS` must be examined to apply `inputs`.
    fn vip_scope(&self, maps: &Maps, inputs: &VipInputs) -> Scope {
        // If the programs took the agent for dead, they have emptied `FILTER` and changed flags in `VIPS`. The agent's
        // copy of `VIPS` is then unreliable, so even entries that seem unchanged must be written.
        if self.is_address_bitmap_cleared(maps) {
            Scope::Rewrite
        } else if self
            .applied_vip_inputs
            .as_ref()
            .is_some_and(|old| old.equals_apart_from_vips(inputs))
        {
            Scope::Incremental
        } else {
            // An input that affects every entry may have changed, so all are compared, and written if they differ.
            Scope::Full
        }
    }

    /// Compares the entries that `addresses` should have in the eBPF map `VIPS` with the current ones, and returns the
    /// entries to write and the addresses to remove. With [`Scope::Rewrite`], unchanged entries are written too.
    fn vip_changes(&self, addresses: Vec<IpAddr>, inputs: &VipInputs, scope: Scope) -> VipChanges {
        let mut updates = Vec::new();
        let mut unwanted = Vec::new();
        for address in addresses {
            let current = self.vips.get(&address);
            if let Some(wanted) = self.vip_entry(address, inputs) {
                if scope == Scope::Rewrite || current != Some(&wanted) {
                    updates.push((address, wanted));
                }
            } else if current.is_some() {
                unwanted.push(address);
            }
        }
        VipChanges { updates: BTreeMap::from_iter(updates), unwanted }
    }

    /// Makes the egress program see the replies that the service proxy (such as kube-proxy) sends from new frontends.
    ///
    /// The proxy serves a flow if the backend's node has no route to the client. The flow's record stays half-open
    /// until the egress program sees a reply. That program checks only the sources in the bitmap of local backends, so
    /// the frontends that the proxy can serve are added there.
    pub(super) fn watch_proxy_replies(
        &self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<(), SyncError> {
        let mut new_ports = Vec::new();
        for (port, _) in &delta.changed {
            let is_watched =
                self.frontend_entries.get(port).is_some_and(|old| old.flags & PROXY_CAN_SERVE != 0);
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

        // `append` rebuilds the whole tree but searches for no key, so it is faster only for many entries.
        if entries.len() > self.vips.len() / 8 {
            self.vips.append(&mut entries);
        } else {
            self.vips.extend(entries);
        }
        Ok(keys.len())
    }

    /// Whether the programs have cleared the bitmap of the addresses that they handle. They do that when they consider
    /// the agent dead.
    fn is_address_bitmap_cleared(&self, maps: &Maps) -> bool {
        let filter = maps.filter.get(&filter::ADDRESSES, 0);
        !self.vips.is_empty() && filter.is_ok_and(|filter| filter == Filter::EMPTY)
    }

    /// Removes the `unwanted` addresses from the eBPF map `VIPS`.
    ///
    /// The map `FILTER` has bitmaps of these addresses, which let other packets skip the lookup. Only a rebuild can
    /// clear a bit. A stale bit costs only one lookup, so with many VIPs the rebuild waits until enough are stale.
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

        // `stale_filter_addresses` includes these addresses already: it is updated when the plan's changes are
        // compared.
        let is_small = self.vips.len() < ALWAYS_REBUILD_BELOW;
        let is_stale = self.stale_filter_addresses > self.vips.len() / STALE_RATIO;
        if is_small || is_stale {
            self.write_filters(maps, &self.vips.iter(), desired)?;
            self.stale_filter_addresses = 0;
        }
        Ok(())
    }

    /// Collects everything that the maps `VIPS` and `FILTER` are computed from, apart from the local backends.
    fn vip_inputs(&self, desired: &DataPlane) -> VipInputs {
        VipInputs {
            vips: desired.vips.clone(),
            owners: self.node_ids_by_host(desired),
            // Whether hosts that are unknown here may own VIPs.
            unlisted_owners: desired.unlisted_owners,
            node_addresses: addresses_reached_by_peers(desired),
            nat_sources: self.nat_sources.iter().copied().collect(),
            probe_port: desired.probe_port,
            // For each address, the flags that let its packets through to the service proxy.
            proxy_flags: proxy_flags(desired),
        }
    }

    /// The node id of each host; `None` until its next hop is known.
    fn node_ids_by_host(&self, desired: &DataPlane) -> BTreeMap<Symbol, Option<u32>> {
        let mut owners = BTreeMap::new();
        for (name, node) in &desired.nodes {
            let is_reachable = node.local || node.hop4.is_some() || node.hop6.is_some();
            let id = if is_reachable { self.node_id(desired, name) } else { None };
            owners.insert(name.into(), id);
        }
        owners
    }

    /// The desired `VIPS` entry for a VIP, a node address or a local backend's address; `None` for any other address.
    /// `Vip` is the map's value type, and `plan::Vip` the planner's description from which it is derived.
    fn vip_entry(&self, address: IpAddr, inputs: &VipInputs) -> Option<Vip> {
        let is_node_address = inputs.node_addresses.contains(&address);
        let is_backend_address = self.has_local_backend_at(address);

        // `OWN` marks this node's own address, and `SERVED` one at which a local backend listens.
        let local_flags = flag_if(OWN, is_node_address) | flag_if(SERVED, is_backend_address);

        let Some(planned) = inputs.vips.get(&address) else {
            if local_flags == 0 {
                return None;
            }
            // The address is no VIP, so it has no lease and no owner. `HELD` says that it is assigned to this host, so
            // the programs pass its other traffic to the kernel.
            return Some(Vip { flags: HELD | local_flags, lease: NO_LEASE, owner: UNKNOWN_OWNER });
        };

        // A routed VIP has no single owner, and so no lease.
        let lease = if planned.routed { None } else { self.lease_indices.get(&address) };
        Some(Vip {
            flags: inputs.flags(address, planned) | local_flags,
            lease: lease.unwrap_or(NO_LEASE),
            owner: inputs.owner_id(planned),
        })
    }

    /// Whether a current or former local backend has this address, at any port.
    fn has_local_backend_at(&self, address: IpAddr) -> bool {
        let next = self.known_local_backends.range((address, 0, Protocol::Tcp)..).next();
        next.is_some_and(|(ip, ..)| *ip == address)
    }

    /// Rebuilds the three bitmaps of `FILTER` from `vips`, the desired state, and the frontends and backends that are
    /// still in the maps. The programs skip their hash map lookups for a packet whose bit is not set.
    fn write_filters<'a>(
        &self,
        maps: &mut Maps,
        vips: &(impl Iterator<Item = (&'a IpAddr, &'a Vip)> + Clone),
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        write_filter(maps, filter::ADDRESSES, &self.address_filter(vips.clone()))?;
        write_filter(maps, filter::TRANSPORT, &self.transport_filter(vips.clone(), desired))?;
        write_filter(maps, filter::BACKENDS, &self.backend_filter())
    }

    /// Builds the bitmap of every address that the programs handle in any way: those of `vips`, and the NAT sources.
    fn address_filter<'a>(&self, vips: impl Iterator<Item = (&'a IpAddr, &'a Vip)>) -> Box<Filter> {
        let mut bitmap = Box::new(Filter::EMPTY);
        set_address_bits(&mut bitmap, vips.map(|(ip, _)| ip));
        set_address_bits(&mut bitmap, &self.nat_sources);
        bitmap
    }

    /// Builds the bitmap of the destinations whose TCP and UDP packets the programs must examine. `vips` are entries of
    /// the eBPF map `VIPS`, which also has this host's own addresses.
    ///
    /// VIPs, frontend addresses and NAT sources are covered as a whole. Of the host's other addresses, only the probe
    /// port and the backends' ports are, so that the host's own servers stay fast.
    fn transport_filter<'a>(
        &self,
        vips: impl Iterator<Item = (&'a IpAddr, &'a Vip)>,
        desired: &DataPlane,
    ) -> Box<Filter> {
        let mut bitmap = Box::new(Filter::EMPTY);
        for (ip, vip) in vips {
            // This covers the VIPs that are still in the map. The planned ones are added below.
            if vip.flags & VIRTUAL != 0 {
                Bit::of_ip(*ip).set(&mut bitmap);
            }
            if vip.flags & OWN != 0 && desired.probe_port != 0 {
                Bit::of_ip(*ip).with_port(desired.probe_port).set(&mut bitmap);
            }
        }

        set_address_bits(&mut bitmap, desired.vips.keys());
        set_address_bits(&mut bitmap, self.frontend_entries.keys().map(|(ip, ..)| ip));
        set_address_bits(&mut bitmap, &self.nat_sources);
        set_port_bits(&mut bitmap, &self.known_local_backends);
        bitmap
    }

    /// Builds the bitmap of the sources whose replies the egress program must see: local backends, and the frontends
    /// for which the service proxy may reply.
    fn backend_filter(&self) -> Box<Filter> {
        let mut bitmap = Box::new(Filter::EMPTY);
        set_port_bits(&mut bitmap, &self.known_local_backends);

        let proxied =
            self.frontend_entries.iter().filter(|(_, entry)| entry.flags & PROXY_CAN_SERVE != 0);
        set_port_bits(&mut bitmap, proxied.map(|(port, _)| port));
        bitmap
    }
}

/// Merges `addresses` with those of `backends`, in ascending order.
fn union_of_addresses<'a>(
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

/// For each address at which the service proxy (such as kube-proxy) serves a port, the flags in the eBPF map `VIPS`
/// that let its packets through to that proxy.
fn proxy_flags(desired: &DataPlane) -> BTreeMap<IpAddr, u32> {
    let mut flags_by_address = BTreeMap::new();
    for port in &desired.service_proxy_ports {
        let (address, ..) = *port;
        let flags = flags_by_address.entry(address).or_insert(PROXIED);
        // The service proxy needs the packets for ports that are not balanced here. The programs pass such packets to
        // the kernel only for an address that is assigned to this host, so mark it as one (`HELD`).
        if !desired.frontends.contains_key(port) {
            *flags |= HELD;
        }
    }
    flags_by_address
}

/// Adds new VIPs and local backends to the three bitmaps of `FILTER`, without clearing any bit. The programs skip their
/// hash map lookups for a packet whose bit is not set.
fn extend_filters(
    maps: &mut Maps,
    vips: &[IpAddr],
    local_backends: &[TransportAddr],
) -> Result<(), SyncError> {
    // `ADDRESSES` has every address that the programs handle in any way.
    let mut addresses = read_filter(maps, filter::ADDRESSES)?;
    set_address_bits(&mut addresses, vips);
    set_address_bits(&mut addresses, local_backends.iter().map(|(ip, ..)| ip));
    write_filter(maps, filter::ADDRESSES, &addresses)?;

    // `TRANSPORT` has the destinations whose TCP and UDP packets are examined. A backend is listed with its port, so
    // that other servers at its address stay fast.
    let mut transport = read_filter(maps, filter::TRANSPORT)?;
    set_address_bits(&mut transport, vips);
    set_port_bits(&mut transport, local_backends);
    write_filter(maps, filter::TRANSPORT, &transport)?;

    // `BACKENDS` has the sources whose replies the egress program examines.
    let mut backends = read_filter(maps, filter::BACKENDS)?;
    set_port_bits(&mut backends, local_backends);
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

/// The TCP `port` at each of this node's addresses. Nothing listens there, so the programs redirect segments to it to
/// have them reset. Empty if `port` is 0, which means that none is reserved.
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
    // Some NAT next hops are reached from another address of this host, at which their replies arrive.
    sources.extend(desired.hop_sources.values().flatten());
    sources
}

/// This host's own addresses, to which peers send tunnel packets and probes. Empty if there are no peers.
fn addresses_reached_by_peers(desired: &DataPlane) -> Vec<IpAddr> {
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

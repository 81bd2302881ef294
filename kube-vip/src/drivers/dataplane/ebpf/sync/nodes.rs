//! Writes `NODES`, and its indexes by MAC address (`PEERS`) and IP address (`PEER_IPS`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use aya::maps::MapError;
use ipnet::IpNet;
use kube_vip_common::address::{Address, MacAddress};
use kube_vip_common::node::{
    Hop, LINK, LINKED, NAT, Node, Peer, PeerKey, Range4, Range6, SILENT_RANK, THIS_NODE, TUNNEL,
    tunnelled,
};

use super::{MapSync, SyncError, ignore_missing, map_error};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::plan::{self, DataPlane, HopKind, NextHop};
use crate::view::Mac;

/// Converts planned next hops to their form in `NODES`.
struct HopEncoder<'a> {
    desired: &'a DataPlane,
    /// The source address on an interface that is no uplink.
    default_source: Mac,
}

impl<'a> HopEncoder<'a> {
    /// Creates an encoder for the next hops in `desired`. This node's own MAC address is the source on any interface
    /// that is not an uplink.
    fn new(desired: &'a DataPlane) -> Self {
        let local_node = desired.nodes.values().find(|node| node.local);
        // The local node's "next hop" is its primary uplink, and is the same for IPv4 and IPv6.
        let local_hop = local_node.and_then(|node| node.hop4.as_ref());
        Self { desired, default_source: local_hop.map(|hop| hop.mac).unwrap_or_default() }
    }

    /// Builds the `NODES` entry for the next hop `name`, through which backends are reached with NAT. Its addresses are
    /// the NAT source addresses for that hop.
    fn nat_entry(&self, name: &str, hop: &NextHop) -> Node {
        let hop = self.encode(Some(hop));
        let (v4, v6) = first_addresses(self.desired.hop_sources.get(name).into_iter().flatten());
        Node { hop4: hop, hop6: hop, v4, v6, ..Node::default() }
    }

    /// Converts a planned next hop to its form in the eBPF map `NODES`. An unresolved hop becomes the default value,
    /// whose interface index is 0.
    fn encode(&self, hop: Option<&NextHop>) -> Hop {
        let Some(hop) = hop else { return Hop::default() };
        let source = uplink_mac(self.desired, hop).unwrap_or(self.default_source);
        Hop {
            mac: mac_address(hop.mac),
            source_mac: mac_address(source),
            ifindex: hop.interface,
            way: hop_kind(hop),
            mtu: hop.mtu,
        }
    }
}

impl MapSync {
    /// The index into the eBPF map `NODES` of a host, alternate path or next hop; `None` if it has none yet.
    pub(super) fn node_id(&self, desired: &DataPlane, name: &str) -> Option<u32> {
        match desired.nodes.get(name) {
            Some(node) if node.local => Some(u32::from(THIS_NODE)),
            _ => self.node_ids.get(&name.to_owned()),
        }
    }

    /// Computes the contents of the eBPF map `PEERS`: for each source MAC address from which a host's frames arrive,
    /// that host's node id.
    fn node_ids_by_source_mac(&self, desired: &DataPlane) -> BTreeMap<MacAddress, u32> {
        let mut senders = BTreeMap::new();
        for (mac, name) in &desired.senders {
            if let Some(id) = self.node_id(desired, name) {
                senders.insert(mac_address(*mac), id);
            }
        }

        for (name, node) in &desired.nodes {
            let Some(id) = self.node_id(desired, name) else { continue };
            if let Some(mac) = on_link_mac(node) {
                senders.insert(mac, id);
            }
            // The programs give the frames that they decapsulate from a peer's tunnel a synthetic source address.
            if !node.local {
                senders.insert(tunnelled(id), id);
            }
        }
        senders
    }

    /// Writes the entries of `NODES` for all hosts, alternate paths to hosts, and NAT next hops. Also writes the maps
    /// that find a host by its IP or MAC address. Removes nothing.
    pub(super) fn add_nodes(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        let encoder = HopEncoder::new(desired);

        // Inherited tables and flows refer to a previous agent's node ids, so those are restored first.
        self.restore_host_ids(desired);
        self.restore_nat_hop_ids(desired, &encoder);
        self.inherited_hops.expire(Instant::now());

        // The following steps count the entries that find no room in the maps.
        self.omitted_paths = 0;
        self.add_hosts(maps, desired, &encoder)?;
        self.add_peer_macs(maps, desired)?;
        self.add_alternate_paths(maps, desired, &encoder)?;
        self.add_nat_hops(maps, desired, &encoder)
    }

    /// Writes each host's entry in the eBPF map `NODES`, and its IP addresses in `PEER_IPS`. A host that finds no room
    /// is skipped.
    fn add_hosts(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        encoder: &HopEncoder<'_>,
    ) -> Result<(), SyncError> {
        // A host's id is its index into `NODES`, and differs between hosts. Its rank is its position in name order, on
        // which all hosts agree.
        for (rank, (name, node)) in (0..).zip(&desired.nodes) {
            let id = if node.local {
                Some(THIS_NODE.into())
            } else {
                self.get_or_allocate_node_id(name)
            };
            let Some(id) = id else { continue };

            let mut entry = Node { rank, ..host_entry(node, encoder) };
            // The programs search the hosts for an unknown connection in the order of their ranks. This high bit moves
            // a host that has stopped answering to the end.
            let silent_hosts = &self.open_flows.silent;
            if silent_hosts.contains(name) {
                entry.rank |= SILENT_RANK;
            }
            // A previous agent's next hops to the host are used until this agent has resolved its own.
            self.inherited_hops.fill_in_if_unresolved(id, &mut entry);

            self.write_node(maps, id, entry)?;
            self.add_peer_ips(maps, node, id)?;
        }
        Ok(())
    }

    /// Maps each IP address of a peer to its node `id` in the eBPF map `PEER_IPS`. Unchanged entries are skipped.
    fn add_peer_ips(
        &mut self,
        maps: &mut Maps,
        node: &plan::Node,
        id: u32,
    ) -> Result<(), SyncError> {
        // `LINKED` marks a peer that forwards over a shared link, and so sends no tunnel packets.
        let peer = Peer { node: if node.linked { id | LINKED } else { id } };
        for &address in peer_addresses(node) {
            if self.peer_ips.get(&address) == Some(&peer.node) {
                continue;
            }

            let result = maps.peer_ips.insert(&Address::from(address), &peer, 0);
            if self.note_insertion("PEER_IPS", result)? {
                self.peer_ips.insert(address, peer.node);
            }
        }
        Ok(())
    }

    /// Maps the hosts' source MAC addresses to their node ids in the eBPF map `PEERS`. Unchanged entries are skipped.
    ///
    /// An entry that does not fit into the map is only counted, and is tried again in the next update.
    fn add_peer_macs(&mut self, maps: &mut Maps, desired: &DataPlane) -> Result<(), SyncError> {
        for (mac, id) in self.node_ids_by_source_mac(desired) {
            if self.peers.get(&mac) == Some(&id) {
                continue;
            }

            let result = maps.peers.insert(&PeerKey::new(mac.octets), &Peer { node: id }, 0);
            let had_room = self.note_insertion("PEERS", result)?;
            if had_room {
                self.peers.insert(mac, id);
            }
        }
        Ok(())
    }

    /// Returns the index into `NODES` for a host, alternate path or next hop, and allocates one if necessary.
    ///
    /// Returns `None` if the map is full. That is only counted, because it affects just the backends behind that entry,
    /// and the next update tries again.
    fn get_or_allocate_node_id(&mut self, name: &String) -> Option<u32> {
        let id = self.node_ids.get_or_take(name, "nodes").ok();
        if id.is_none() {
            self.omitted_paths += 1;
        }
        id
    }

    /// Interprets the `result` of an insertion into the eBPF hash map `map`, and returns whether the entry was stored.
    /// A full map (`E2BIG`) is no error: it only increments `omitted_paths`, about which the operator is warned.
    fn note_insertion(
        &mut self,
        map: &'static str,
        result: Result<(), MapError>,
    ) -> Result<bool, SyncError> {
        match result {
            Ok(()) => Ok(true),
            Err(MapError::SyscallError(error))
                if error.io_error.raw_os_error() == Some(libc::E2BIG) =>
            {
                self.omitted_paths += 1;
                Ok(false)
            }
            Err(source) => Err(SyncError::Map { map, source }),
        }
    }

    /// A warning for the operator if the last update found no room in the node maps for some hosts or paths.
    pub(crate) fn capacity_warning(&self) -> Option<String> {
        if self.omitted_paths == 0 {
            return None;
        }

        let (_, limit) = self.node_ids.usage();
        Some(format!(
            "{} paths to hosts exceed the limit of {limit}, and their backends get no connections; put \
             backends without an agent behind a router, which counts once",
            self.omitted_paths
        ))
    }

    /// Whether a node id denotes a NAT next hop instead of a host.
    pub(super) fn is_nat_hop(&self, id: u32) -> bool {
        // `way` is the kind of forwarding. A NAT entry has the same next hop for IPv4 and IPv6, so either will do.
        self.node_values.get(&id).is_some_and(|node| node.hop4.way == NAT)
    }

    /// Writes an entry of the eBPF map `NODES`, unless it already has this value.
    fn write_node(&mut self, maps: &mut Maps, id: u32, value: Node) -> Result<(), SyncError> {
        if self.node_values.get(&id) != Some(&value) {
            maps.nodes.set(id, &value, 0).map_err(map_error("NODES"))?;
            self.node_values.insert(id, value);
        }
        Ok(())
    }

    /// Adds a `NODES` entry for each alternate path to a peer. The entry is a copy of that peer's, with other next
    /// hops.
    fn add_alternate_paths(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        encoder: &HopEncoder<'_>,
    ) -> Result<(), SyncError> {
        let alternate_paths = &desired.detours;
        for (name, alternate) in alternate_paths {
            let Some(peer_id) = self.node_id(desired, &alternate.peer) else { continue };
            let Some(&peer) = self.node_values.get(&peer_id) else { continue };
            let value = Node {
                hop4: encoder.encode(alternate.hop4.as_ref()),
                hop6: encoder.encode(alternate.hop6.as_ref()),
                ..peer
            };

            // If `NODES` is full, the path is skipped, and the operator gets a warning.
            let Some(id) = self.get_or_allocate_node_id(name) else { continue };
            self.write_node(maps, id, value)?;
        }
        Ok(())
    }

    /// Adds a `NODES` entry for each NAT next hop.
    fn add_nat_hops(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        encoder: &HopEncoder<'_>,
    ) -> Result<(), SyncError> {
        for (name, hop) in &desired.hops {
            if let Some(id) = self.get_or_allocate_node_id(name) {
                self.write_node(maps, id, encoder.nat_entry(name, hop))?;
            }
        }
        Ok(())
    }

    /// Gives each NAT next hop the index into `NODES` at which a previous agent left an identical entry. Call this
    /// before a new host can take that index.
    fn restore_nat_hop_ids(&mut self, desired: &DataPlane, encoder: &HopEncoder<'_>) {
        for (name, hop) in &desired.hops {
            let entry = encoder.nat_entry(name, hop);
            if let Some((&id, _)) = self.inherited_nodes.iter().find(|(_, old)| **old == entry) {
                self.inherited_nodes.remove(&id);
                self.node_ids.adopt(name.clone(), id);
            }
        }
    }

    /// Gives each host, and each alternate path to one, the index into `NODES` that it had under the previous agent.
    /// Old entries are matched by their IP addresses.
    fn restore_host_ids(&mut self, desired: &DataPlane) {
        // Entries that forward by NAT are no hosts, and are restored separately.
        let old_hosts: Vec<_> =
            self.inherited_nodes.extract_if(.., |_, node| node.hop4.way != NAT).collect();
        if old_hosts.is_empty() {
            return;
        }

        let peers = peers_by_addresses(desired);
        for (id, old_entry) in old_hosts {
            // Keep the old next hops for a while, to use until this agent has resolved its own.
            self.inherited_hops.insert(id, old_entry, Instant::now());

            if let Some(&(host, node)) = peers.get(&[old_entry.v4.octets, old_entry.v6.octets])
                && let Some(path_name) = self.matching_path(desired, host, node, &old_entry)
            {
                self.node_ids.adopt(path_name, id);
            } else {
                // The installed tables may still name this index, so no new host may get it during this update. Reserve
                // it under a placeholder name. No real name contains a newline.
                let placeholder = format!("\n{id}");
                self.node_ids.adopt(placeholder, id);
            }
        }
    }

    /// Returns the name of the path to `host` that a previous agent's `old_entry` stood for: the direct path or an
    /// alternate one.
    ///
    /// Only paths without an id are candidates. The one whose IPv4 next hop has the same interface and kind (`way`) is
    /// preferred. Otherwise the first is chosen.
    fn matching_path(
        &self,
        desired: &DataPlane,
        host: &String,
        planned_host: &plan::Node,
        old_entry: &Node,
    ) -> Option<String> {
        let mut paths = vec![(host, planned_host.hop4.as_ref())];
        for (name, alternate) in &desired.detours {
            if alternate.peer == *host {
                paths.push((name, alternate.hop4.as_ref()));
            }
        }
        // A path that has an id has been matched already.
        paths.retain(|(name, _)| self.node_ids.get(name).is_none());

        for &(name, hop) in &paths {
            if let Some(hop) = hop
                && hop.interface == old_entry.hop4.ifindex
                && hop_kind(hop) == old_entry.hop4.way
            {
                return Some(name.clone());
            }
        }
        paths.first().map(|&(name, _)| name.clone())
    }

    /// The node ids of all planned hosts and of the detours (alternate paths) to them, except those listed as stopped.
    pub(super) fn running_nodes(&self, desired: &DataPlane) -> BTreeSet<u32> {
        let names = desired.nodes.keys().chain(desired.detours.keys());
        let mut ids: BTreeSet<u32> = names.filter_map(|name| self.node_id(desired, name)).collect();

        for name in &desired.stopped {
            if let Some(id) = self.node_id(desired, name) {
                ids.remove(&id);
            }
        }
        ids
    }

    /// Removes the hosts, alternate paths and NAT next hops that the plan no longer has from the eBPF map `NODES`, and
    /// frees their ids. First removes the stale MAC and IP addresses that lead to such ids.
    pub(super) fn release_nodes(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        self.remove_peer_macs(maps, desired)?;
        self.remove_peer_ips(maps, desired)?;

        let names = self.node_ids.iter().map(|(name, _)| name);
        let unused: Vec<_> = names.filter(|name| !needs_node_id(desired, name)).cloned().collect();
        for name in unused {
            if let Some(id) = self.node_ids.release(&name) {
                maps.nodes.set(id, &Node::default(), 0).map_err(map_error("NODES"))?;
                self.node_values.remove(&id);
            }
        }
        Ok(())
    }

    /// Removes the MAC addresses that no host sends from any more from the eBPF map `PEERS`.
    fn remove_peer_macs(&mut self, maps: &mut Maps, desired: &DataPlane) -> Result<(), SyncError> {
        let current = self.node_ids_by_source_mac(desired);
        let stale: Vec<_> =
            self.peers.keys().filter(|mac| !current.contains_key(mac)).copied().collect();

        for mac in stale {
            let removed = maps.peers.remove(&PeerKey::new(mac.octets));
            ignore_missing(removed).map_err(map_error("PEERS"))?;
            self.peers.remove(&mac);
        }
        Ok(())
    }

    /// Removes the IP addresses that no peer has any more from the eBPF map `PEER_IPS`.
    fn remove_peer_ips(&mut self, maps: &mut Maps, desired: &DataPlane) -> Result<(), SyncError> {
        let current: BTreeSet<_> = desired.nodes.values().flat_map(peer_addresses).collect();
        let stale: Vec<_> =
            self.peer_ips.keys().filter(|ip| !current.contains(ip)).copied().collect();

        for address in stale {
            let removed = maps.peer_ips.remove(&Address::from(address));
            ignore_missing(removed).map_err(map_error("PEER_IPS"))?;
            self.peer_ips.remove(&address);
        }
        Ok(())
    }
}

/// The name and plan of each peer, by the octets of its first IPv4 and its first IPv6 address.
fn peers_by_addresses(desired: &DataPlane) -> BTreeMap<[[u8; 16]; 2], (&String, &plan::Node)> {
    let mut peers = BTreeMap::new();
    for (name, node) in &desired.nodes {
        if !node.local {
            let (v4, v6) = first_addresses(&node.addresses);
            peers.insert([v4.octets, v6.octets], (name, node));
        }
    }
    peers
}

/// Whether `name` needs an allocated index into the eBPF map `NODES`. That map has an entry for everything to which
/// packets are forwarded: peers, NAT next hops (`hops`), and alternate paths to peers (`detours`).
fn needs_node_id(desired: &DataPlane, name: &str) -> bool {
    let is_peer = desired.nodes.get(name).is_some_and(|node| !node.local);
    is_peer || desired.hops.contains_key(name) || desired.detours.contains_key(name)
}

/// Builds a host's entry in the eBPF map `NODES`: its next hops, addresses and Pod CIDRs. The caller sets `rank`.
fn host_entry(node: &plan::Node, encoder: &HopEncoder<'_>) -> Node {
    let mut hop4 = encoder.encode(node.hop4.as_ref());
    let mut hop6 = encoder.encode(node.hop6.as_ref());
    if node.local {
        // This host needs no next hop to itself. The interface index 0 means none.
        hop4.ifindex = 0;
        hop6.ifindex = 0;
    }

    let (v4, v6) = first_addresses(&node.addresses);
    Node { hop4, hop6, v4, v6, ..node_with_pod_ranges(node) }
}

/// The first IPv4 and the first IPv6 address. A missing one is all zeros.
fn first_addresses<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> (Address, Address) {
    let mut v4 = None;
    let mut v6 = None;
    for address in addresses {
        let first = if address.is_ipv4() { &mut v4 } else { &mut v6 };
        first.get_or_insert(Address::from(*address));
    }
    (v4.unwrap_or_default(), v6.unwrap_or_default())
}

/// A `Node` with only the Pod CIDRs set.
fn node_with_pod_ranges(node: &plan::Node) -> Node {
    let mut value = Node::default();
    for net in &node.pods {
        match net {
            IpNet::V4(net) => {
                let network = net.network().octets();
                let mask = net.netmask().octets();
                value.pods4 = Range4 { network, mask };
            }
            IpNet::V6(net) => {
                let network = Address::from_v6(net.network().octets());
                let mask = Address::from_v6(net.netmask().octets());
                value.pods6 = Range6 { network, mask };
            }
        }
    }
    value
}

fn hop_kind(hop: &NextHop) -> u32 {
    match hop.through {
        HopKind::Link => LINK,
        HopKind::Tunnel => TUNNEL,
        HopKind::Nat => NAT,
    }
}

/// The source addresses of a peer's tunnel packets and probes.
fn peer_addresses(node: &plan::Node) -> &[IpAddr] {
    if node.local { &[] } else { &node.addresses }
}

/// A host's MAC address; `None` unless it is on-link.
fn on_link_mac(node: &plan::Node) -> Option<MacAddress> {
    let hop = node.hop4.iter().chain(&node.hop6).find(|hop| hop.through == HopKind::Link)?;
    Some(mac_address(hop.mac))
}

/// The MAC address of a next hop's outgoing interface.
pub(super) fn uplink_mac(desired: &DataPlane, hop: &NextHop) -> Option<Mac> {
    let uplink = desired.uplinks.values().find(|uplink| uplink.index == hop.interface)?;
    Some(uplink.mac)
}

fn mac_address(Mac(octets): Mac) -> MacAddress {
    MacAddress::new(octets)
}

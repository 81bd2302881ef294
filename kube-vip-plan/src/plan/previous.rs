//! Compares against the previous plan. Unchanged entries keep their `Arc`, so that drivers can skip them by pointer.

use std::net::IpAddr;
use std::sync::Arc;

use super::backend_paths::Topology;
use super::frontends::side_networks;
use super::nodes::{IPV4, IPV6};
use super::stateful::BlockedPeers;
use super::{Desired, Frontend, delivery, peers};
use crate::config::{Config, LoadBalancer, TransportAddr};
use crate::view::View;
use crate::view::firewall::Rule;

/// The previous plan and the view that it was computed from.
#[derive(Clone, Copy)]
pub struct PreviousPlan<'a> {
    pub view: &'a View,
    pub desired: &'a Desired,
}

impl<'a> PreviousPlan<'a> {
    /// Whether everything that the paths to backends depend on, apart from the Services, is the same in `topology` as
    /// it was for this plan.
    pub(super) fn has_same_paths(&self, topology: &Topology<'_>) -> bool {
        let old_view = self.view;
        let old_dataplane = &self.desired.dataplane;
        let Topology { view, seed, nodes, alternate_paths, .. } = *topology;

        has_same_path_settings(&old_view.config, &view.config)
            // The data plane stores the hash seed as its `digest`.
            && old_dataplane.digest == seed
            // The default next hops to all hosts, and their alternate paths, which are stored as `detours`.
            && old_dataplane.nodes == *nodes
            && old_dataplane.detours == *alternate_paths
            && has_same_network_and_peer_state(old_view, view)
            // The subnets on this node's secondary interfaces.
            && side_networks::find(old_view) == topology.side_networks
            // The peers behind a stateful firewall.
            && BlockedPeers::of(old_view) == topology.blocked_peers
            // The peers whose probe results rule out forwarding.
            && peer_obstacles(old_view, seed) == peer_obstacles(view, seed)
    }

    /// Whether a VIP has been added or removed whose address is also that of a Service's backend. Such a backend loses
    /// or regains its path, because VIPs are not used as backends.
    pub(super) fn is_backend_address_among_changed_vips(&self, topology: &Topology<'_>) -> bool {
        let mut candidates: Vec<IpAddr> = Vec::new();
        for change in self.desired.dataplane.vips.changes(topology.vips) {
            let is_added_or_removed = change.old.is_none() || change.new.is_none();
            // The last plan's index of backend subnets rules out most addresses cheaply. It lacks newer backends, but
            // their ports are replanned anyway.
            if is_added_or_removed && self.desired.networks.may_be_backend_address(*change.key) {
                candidates.push(*change.key);
            }
        }
        if candidates.is_empty() {
            return false;
        }

        // `candidates` is sorted, because changes come in key order.
        let mut backends = topology.view.ports.values().flat_map(|port| port.backends.iter());
        backends.any(|backend| candidates.binary_search(&backend.address).is_ok())
    }

    /// Whether the Service port at `address` still has the very same `balancer` as in this plan, and thus the same
    /// Pods. Only the pointers are compared.
    pub(super) fn has_same_pods(
        &self,
        address: &TransportAddr,
        balancer: &Arc<LoadBalancer>,
    ) -> bool {
        self.view.ports.get(address).is_some_and(|known| Arc::ptr_eq(known, balancer))
    }

    /// The previous frontend of a Service port.
    pub(super) fn frontend(&self, address: &TransportAddr) -> Option<&'a Arc<Frontend>> {
        let known = self.desired.dataplane.frontends.get(address);
        // A host-address frontend shadows a Service on the same port, and must not be reused for it.
        known.filter(|known| !known.host_address)
    }
}

/// Whether the settings that backend paths depend on are unchanged.
fn has_same_path_settings(old: &Arc<Config>, new: &Arc<Config>) -> bool {
    if Arc::ptr_eq(old, new) {
        return true;
    }

    old.local_peer == new.local_peer
        && old.remote_peers == new.remote_peers
        && old.single_node == new.single_node
        && old.interface == new.interface
        && old.uplinks == new.uplinks
        && old.nat_ports == new.nat_ports
        && old.link_addresses == new.link_addresses
        && !has_moved_vip(old, new)
}

/// Whether a VIP has changed its interface, or the way in which it is announced.
fn has_moved_vip(old: &Config, new: &Config) -> bool {
    // The rules of an address pool can add routes to a VIP that is announced on a link.
    for change in old.features.rules.changes(&new.features.rules) {
        if old.is_also_anycast(change.key) != new.is_also_anycast(change.key) {
            return true;
        }
    }

    for vip in old.vips.differences(&new.vips) {
        let Some(before) = old.vips.get(vip) else { continue };
        let Some(now) = new.vips.get(vip) else { continue };
        if before.interface != now.interface || before.announce != now.announce {
            return true;
        }
    }
    false
}

/// Whether the two views agree on everything observed about the network, the peers and the firewall that the choice of
/// forwarding paths depends on.
fn has_same_network_and_peer_state(old: &View, new: &View) -> bool {
    old.hops == new.hops
        && old.cut_off == new.cut_off
        && old.silent_hosts() == new.silent_hosts()
        && old.outdated_ports() == new.outdated_ports()
        && old.proxy_ports() == new.proxy_ports()
        && old.stateful_paths() == new.stateful_paths()
        && old.untested_peers() == new.untested_peers()
        && delivery::requested_datapaths(old) == delivery::requested_datapaths(new)
        && forward_filters(old).eq(forward_filters(new))
        && old.dead_links() == new.dead_links()
        && link_properties(old) == link_properties(new)
        && assigned_local_addresses(old) == assigned_local_addresses(new)
}

fn forward_filters(view: &View) -> impl Iterator<Item = &Rule> {
    let rules = view.firewall().into_iter().flat_map(|firewall| &firewall.rules);
    rules.filter(|rule| rule.filters_forwarded_clients())
}

/// For each peer and IP family, the reason if it is unusable.
fn peer_obstacles(view: &View, seed: u64) -> Vec<Option<peers::Obstacle>> {
    let mut obstacles = Vec::new();
    for peer in view.config.probed_peers() {
        for v4 in [IPV4, IPV6] {
            obstacles.push(peers::probe_obstacle(seed, &view.probes, peer, v4));
        }
    }
    obstacles
}

/// The interface properties that affect paths: name, index and MTU.
fn link_properties(view: &View) -> Vec<(&String, u32, u32)> {
    view.links.iter().map(|(name, link)| (name, link.index, link.mtu)).collect()
}

/// Whether each configured local address is assigned to an interface.
fn assigned_local_addresses(view: &View) -> Vec<bool> {
    view.config.local_peer.addresses.iter().map(|address| view.is_assigned(*address)).collect()
}

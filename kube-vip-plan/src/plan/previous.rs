//! Compares against the previous plan. Unchanged entries keep their `Arc`, so that drivers can skip them by pointer.

use std::net::IpAddr;
use std::sync::Arc;

use super::backend_paths::Topology;
use super::frontends::side_networks;
use super::{Desired, Frontend, peers};
use crate::config::{LoadBalancer, TransportAddr};
use crate::view::View;

/// The previous plan and the view that it was computed from.
#[derive(Clone, Copy)]
pub struct PreviousPlan<'a> {
    pub view: &'a View,
    pub desired: &'a Desired,
}

impl<'a> PreviousPlan<'a> {
    /// Whether all inputs to backend paths are unchanged, apart from the Services.
    pub(super) fn has_same_paths(&self, topology: &Topology<'_>) -> bool {
        let Topology { view, seed, nodes, detours: alternate_paths, .. } = *topology;
        let (old, new, dataplane) = (&self.view.config, &view.config, &self.desired.dataplane);
        let has_moved = |vip: &IpAddr| {
            let records = old.vips.get(vip).zip(new.vips.get(vip));
            records.is_some_and(|(old, new)| {
                old.interface != new.interface || old.announce != new.announce
            })
        };
        let has_other_entries = |vip: &IpAddr| old.is_also_anycast(vip) != new.is_also_anycast(vip);
        let config = Arc::ptr_eq(old, new)
            || (&old.local_peer, &old.remote_peers, old.single_node)
                == (&new.local_peer, &new.remote_peers, new.single_node)
                && (&old.interface, &old.uplinks) == (&new.interface, &new.uplinks)
                && old.nat_ports == new.nat_ports
                && old.link_addresses == new.link_addresses
                && !old
                    .features
                    .rules
                    .changes(&new.features.rules)
                    .any(|it| has_other_entries(it.key))
                && !old.vips.differences(&new.vips).any(has_moved);
        let obstacles = |view: &View| -> Vec<Option<String>> {
            let peers = view.config.probed_peers();
            let families = peers.flat_map(|peer| [true, false].map(|v4| (peer, v4)));
            families
                .map(|(peer, v4)| peers::unusable_reason(seed, &view.probes, peer, v4))
                .collect()
        };
        config
            && dataplane.digest == seed
            && (&dataplane.nodes, &dataplane.detours) == (nodes, alternate_paths)
            && self.view.hops == view.hops
            && self.view.cut_off == view.cut_off
            && self.view.silent_hosts() == view.silent_hosts()
            && self.view.outdated_ports() == view.outdated_ports()
            && self.view.proxy_ports() == view.proxy_ports()
            && self.view.dead_links() == view.dead_links()
            && links(self.view) == links(view)
            && side_networks::of(self.view) == topology.side_networks
            && assigned_local_addresses(self.view) == assigned_local_addresses(view)
            && obstacles(self.view) == obstacles(view)
    }

    /// Whether a backend's address has become, or stopped being, a VIP.
    pub(super) fn moves_backend(&self, topology: &Topology<'_>) -> bool {
        let changes = self.desired.dataplane.vips.changes(topology.vips);
        let moved = changes.filter(|it| it.old.is_none() || it.new.is_none());
        // The old index suffices, because ports with changed backends are replanned anyway.
        let moved = moved.map(|it| *it.key).filter(|it| self.desired.networks.may_have(*it));
        let moved: Vec<IpAddr> = moved.collect();
        let mut backends = topology.view.ports.values().flat_map(|it| it.backends.iter());
        !moved.is_empty() && backends.any(|it| moved.binary_search(&it.address).is_ok())
    }

    /// Whether a Service port is unchanged, by pointer comparison.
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

/// The interface properties that affect paths: name, index and MTU.
fn links(view: &View) -> Vec<(&String, u32, u32)> {
    view.links.iter().map(|(name, link)| (name, link.index, link.mtu)).collect()
}

/// Whether each configured local address is assigned to an interface.
fn assigned_local_addresses(view: &View) -> Vec<bool> {
    let is_here = |own: &IpAddr| {
        view.links.values().any(|link| link.addresses.iter().any(|net| net.addr() == *own))
    };
    view.config.local_peer.addresses.iter().map(is_here).collect()
}

//! Builds a [`MapSnapshot`] from the synchronised state.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube_vip_base::Symbol;
use kube_vip_common::frontend::Affinity;
use kube_vip_common::node::FAR;

use super::MapSync;
use super::delta::Delta;
use super::nodes::uplink_mac;
use crate::config::Config;
use crate::drivers::dataplane::ebpf::records::Link;
use crate::drivers::dataplane::ebpf::snapshot::{FrontendSnapshot, MapSnapshot};
use crate::plan::{DataPlane, NextHop};

impl MapSync {
    /// A snapshot of the maps. `desired` must have been applied.
    pub fn snapshot(&self, desired: &DataPlane, config: &Config) -> MapSnapshot {
        let mut uplinks = BTreeMap::new();
        for (name, uplink) in &desired.uplinks {
            uplinks.insert(name.clone(), (uplink.index, uplink.mac));
        }

        let this_host_name = desired.local().map(|(name, _)| Symbol::from(name));
        let primary_uplink = uplinks.get(&config.interface).copied();
        let planned_vips = desired.vips.clone();
        let configured_vips = config.vips.clone();
        let mut snapshot = MapSnapshot {
            frontends: self.frontend_snapshots.clone(),
            vips: planned_vips,
            local: this_host_name,
            uplink: primary_uplink,
            records: configured_vips,
            uplinks,
            ..MapSnapshot::default()
        };
        self.add_node_names(&mut snapshot, desired);
        self.add_next_hops(&mut snapshot, desired);
        snapshot
    }

    /// Fills in the snapshot's two lookups between peers and their indices into `NODES`: `nodes` from name to index,
    /// and `names` from index to name. The latter has only the indices below 255, which fit into a Maglev slot's one
    /// byte.
    fn add_node_names(&self, snapshot: &mut MapSnapshot, desired: &DataPlane) {
        for (name, node) in &desired.nodes {
            if !node.local
                && let Some(index) = self.node_id(desired, name)
            {
                snapshot.nodes.insert(name.clone(), index);
                if let Some(short_index) = as_slot_node_id(index) {
                    snapshot.names.insert(short_index, name.into());
                }
            }
        }

        // An alternate path to a peer has an index of its own, which gets that peer's name.
        let alternate_paths = &desired.detours;
        for (path_name, path) in alternate_paths {
            if let Some(short_index) = self.node_id(desired, path_name).and_then(as_slot_node_id) {
                snapshot.names.insert(short_index, (&path.peer).into());
            }
        }
    }

    /// Fills in the snapshot's IPv4 and IPv6 next hops for each index into `NODES`: those of the peers, of the
    /// alternate paths to them, and of the NAT next hops.
    fn add_next_hops(&self, snapshot: &mut MapSnapshot, desired: &DataPlane) {
        let mut next_hops = Vec::new();
        for (name, node) in &desired.nodes {
            if !node.local {
                next_hops.push((name, node.hop4.as_ref(), node.hop6.as_ref()));
            }
        }
        let alternate_paths = &desired.detours;
        for (name, alternate) in alternate_paths {
            next_hops.push((name, alternate.hop4.as_ref(), alternate.hop6.as_ref()));
        }
        // The plan has a single entry for a NAT next hop, which serves both IP versions.
        let nat_hops = &desired.hops;
        for (name, hop) in nat_hops {
            next_hops.push((name, Some(hop), Some(hop)));
        }

        let next_hops_by_index = &mut snapshot.ways;
        for (name, hop4, hop6) in next_hops {
            if let Some(id) = self.node_id(desired, name) {
                next_hops_by_index.insert(
                    id as u16,
                    [resolve_next_hop(desired, hop4), resolve_next_hop(desired, hop6)],
                );
            }
        }
    }

    /// Applies `delta` to the frontends that are kept for snapshots of the maps: stores each changed one with the
    /// inputs of its installed Maglev table, and removes those that are gone or have no table.
    pub(super) fn update_snapshot_frontends(&mut self, delta: &Delta) {
        for (port, frontend) in &delta.changed {
            let table_spec = self.frontend_id(port).and_then(|id| self.installed_specs.get(&id));
            let snapshot = table_spec.map(|table_spec| FrontendSnapshot {
                // Whether source NAT uses the node's address.
                from_node: frontend.from_node,
                // Whether only the client's address is hashed.
                by_client: frontend.affinity == Affinity::ClientIp,
                frontend: Arc::clone(frontend),
                table_spec: Arc::clone(table_spec),
            });
            self.frontend_snapshots.set(port, snapshot);
        }

        for port in &delta.gone {
            self.frontend_snapshots.remove(port);
        }
    }
}

/// An index into `NODES` as the single byte that a table slot has for it; `None` if it does not fit. The byte's highest
/// value, [`FAR`], is reserved to mark larger indices.
fn as_slot_node_id(node: u32) -> Option<u8> {
    (node < FAR.into()).then_some(node as u8)
}

/// The interface and the MAC addresses with which to send to `hop`; `None` unless it is known and on an uplink.
fn resolve_next_hop(desired: &DataPlane, hop: Option<&NextHop>) -> Option<Link> {
    let hop = hop?;
    let source_mac = uplink_mac(desired, hop)?;
    let destination_mac = hop.mac;
    Some(Link { interface: hop.interface, there: destination_mac, own: source_mac })
}

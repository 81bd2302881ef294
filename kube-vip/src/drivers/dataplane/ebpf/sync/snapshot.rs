//! Builds a [`MapSnapshot`] from the synchronised state.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube_vip_base::Symbol;
use kube_vip_common::frontend::Affinity;
use kube_vip_common::node::FAR;

use super::MapSync;
use super::delta::Delta;
use crate::config::Config;
use crate::drivers::dataplane::ebpf::records::Link;
use crate::drivers::dataplane::ebpf::snapshot::{FrontendSnapshot, MapSnapshot};
use crate::plan::{DataPlane, NextHop};
use crate::view::Mac;

impl MapSync {
    /// A snapshot of the maps. `desired` must have been applied.
    pub fn snapshot(&self, desired: &DataPlane, config: &Config) -> MapSnapshot {
        let uplinks = desired.uplinks.iter().map(|(name, it)| (name.clone(), (it.index, it.mac)));
        let uplinks: BTreeMap<_, _> = uplinks.collect();
        let mut snapshot = MapSnapshot {
            frontends: self.balanced.clone(),
            vips: desired.vips.clone(),
            local: desired.local().map(|(name, _)| Symbol::from(name)),
            uplink: uplinks.get(&config.interface).copied(),
            records: config.vips.clone(),
            uplinks,
            ..MapSnapshot::default()
        };
        for (name, node) in &desired.nodes {
            if let Some(id) = self.node_id(desired, name).filter(|_| !node.local) {
                snapshot.nodes.insert(name.clone(), id);
                snapshot.names.extend(near_node_id(id).map(|id| (id, name.into())));
            }
        }
        for (name, alternate) in &desired.detours {
            if let Some(id) = self.node_id(desired, name).and_then(near_node_id) {
                snapshot.names.insert(id, (&alternate.peer).into());
            }
        }
        let link = |hop: &NextHop| {
            Some(Link { interface: hop.interface, there: hop.mac, own: source(desired, hop)? })
        };
        let nodes = desired.nodes.iter().filter(|(_, node)| !node.local);
        let nodes = nodes.map(|(name, node)| (name, [true, false].map(|v4| node.hop(v4))));
        let alternate_paths = desired.detours.iter();
        let alternate_paths =
            alternate_paths.map(|(name, it)| (name, [true, false].map(|v4| it.hop(v4))));
        let hops = desired.hops.iter().map(|(name, hop)| (name, [Some(hop); 2]));
        let ways = nodes.chain(alternate_paths).chain(hops).filter_map(|(name, hops)| {
            Some((self.node_id(desired, name)? as u16, hops.map(|hop| hop.and_then(link))))
        });
        snapshot.ways = ways.collect();
        snapshot
    }

    /// Updates the snapshot entries of the changed frontends.
    pub(super) fn update_snapshot_frontends(&mut self, delta: &Delta) {
        for (port, frontend) in &delta.changed {
            let recipe = self.ports.get(port).and_then(|it| self.recipes.get(&it.id));
            let balanced = recipe.map(|recipe| FrontendSnapshot {
                from_node: frontend.from_node,
                by_client: frontend.affinity == Affinity::ClientIp,
                frontend: Arc::clone(frontend),
                recipe: Arc::clone(recipe),
            });
            self.balanced.set(port, balanced);
        }
        delta.gone.iter().for_each(|port| self.balanced.remove(port));
    }
}

fn near_node_id(node: u32) -> Option<u8> {
    (node < FAR.into()).then_some(node as u8)
}

/// The MAC address of a next hop's outgoing interface.
fn source(desired: &DataPlane, hop: &NextHop) -> Option<Mac> {
    let uplink = desired.uplinks.values().find(|uplink| uplink.index == hop.interface);
    Some(uplink?.mac)
}

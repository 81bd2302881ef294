//! What the maps say, in one piece: see [`World`].

use std::sync::Arc;

use kube_vip_base::Symbol;
use kube_vip_common::frontend::Affinity;

use super::super::records::Link;
use super::super::world::{Balanced, World};
use super::Mirror;
use crate::config::{Config, TransportAddr};
use crate::plan::{DataPlane, NextHop};
use crate::view::Mac;

impl Mirror {
    /// What the maps say once `desired` has been applied, by this configuration.
    pub fn world(&self, desired: &DataPlane, config: &Config) -> World {
        let uplink = |name| desired.uplinks.get(name).map(|uplink| (uplink.index, uplink.mac));
        let further = config.vips.interfaces().map(|(vip, _)| vip);
        let further = further.filter_map(|vip| Some((*vip, uplink(config.interface_of(vip)?)?)));
        let mut world = World {
            uplink: uplink(&config.interface),
            vip_uplinks: further.collect(),
            ..World::default()
        };
        for (name, node) in &desired.nodes {
            if let Some(id) = self.node_id(desired, name).filter(|_| !node.local) {
                world.nodes.insert(name.clone(), id);
                world.names.insert(id as u8, name.into());
            }
        }
        for (name, detour) in &desired.detours {
            if let Some(id) = self.node_id(desired, name) {
                world.names.insert(id as u8, (&detour.peer).into());
            }
        }
        let local = desired.local().map(|(name, _)| Symbol::from(name));
        let vips = || desired.vips.iter().filter(|(_, vip)| !vip.host_address);
        let others = vips().filter_map(|(address, vip)| Some((*address, vip.owner?)));
        world.owners = others.filter(|(_, owner)| Some(*owner) != local).collect();
        let owned = vips()
            .filter(|(address, vip)| vip.grant.is_some() && !world.owners.contains_key(*address));
        world.owned = owned.map(|(address, _)| *address).collect();
        world.frontends = self.balanced(desired, desired.frontends.keys()).collect();
        let link = |hop: &NextHop| {
            Some(Link { interface: hop.interface, there: hop.mac, own: source(desired, hop)? })
        };
        let nodes = desired.nodes.iter().filter(|(_, node)| !node.local);
        let nodes = nodes.map(|(name, node)| (name, [true, false].map(|v4| node.hop(v4))));
        let detours = desired.detours.iter();
        let detours = detours.map(|(name, it)| (name, [true, false].map(|v4| it.hop(v4))));
        let hops = desired.hops.iter().map(|(name, hop)| (name, [Some(hop); 2]));
        let ways = nodes.chain(detours).chain(hops).filter_map(|(name, hops)| {
            Some((self.node_id(desired, name)? as u16, hops.map(|hop| hop.and_then(link))))
        });
        world.ways = ways.collect();
        world
    }

    /// What the maps say of these ports.
    pub fn balanced<'a>(
        &'a self,
        desired: &'a DataPlane,
        ports: impl Iterator<Item = &'a TransportAddr> + 'a,
    ) -> impl Iterator<Item = (TransportAddr, Balanced)> + 'a {
        ports.filter_map(|port| {
            let frontend = desired.frontends.get(port)?;
            let recipe = self.recipes.get(&self.ports.get(port)?.value.id)?;
            let balanced = Balanced {
                from_node: frontend.from_node,
                by_client: frontend.affinity == Affinity::ClientIp,
                frontend: Arc::clone(frontend),
                recipe: Arc::clone(recipe),
            };
            Some((*port, balanced))
        })
    }
}

/// This host's address on the interface of a next hop.
fn source(desired: &DataPlane, hop: &NextHop) -> Option<Mac> {
    let uplink = desired.uplinks.values().find(|uplink| uplink.index == hop.interface);
    Some(uplink?.mac)
}

//! Continues with the maps that a previous agent has left.

use std::sync::PoisonError;

use kube_vip_common::backend::{DOWN, IN_USE};
use kube_vip_common::node::{Node, Range4, Range6, THIS_NODE};
use kube_vip_common::table::TableSize;
use kube_vip_common::vip::{ROUTED, SERVED, VIRTUAL};
use tracing::warn;

use super::frontends::{port, protocol_of};
use super::{MapSync, drains, source_ranges};
use crate::drivers::dataplane::ebpf::frontend_cache::FrontendCache;
use crate::drivers::dataplane::ebpf::maps::Maps;

impl MapSync {
    /// Reads a previous agent's state from the maps, so that the ids in existing flows stay valid.
    pub fn recover(&mut self, maps: &Maps) {
        self.recover_frontends(maps);

        let pool = self.pool.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = pool.recover(maps, &self.table_pins) {
            warn!(%error, "failed to read the table pool; its free cells stay unused");
        }

        self.sources = source_ranges::recover(maps);
        self.recover_vips(maps);
        self.recover_backends(maps);

        match drains::recover(maps) {
            Ok(servers) => self.served.extend(servers),
            Err(error) => {
                warn!(%error, "failed to read the flow maps; connections to removed backends may break");
            }
        }
        if let Err(error) = self.recover_affinities(maps) {
            warn!(%error, "failed to restore session affinity; clients may switch backends");
        }

        self.recover_nodes(maps);
        if let Err(error) = self.far_nodes.recover(maps) {
            warn!(%error, "failed to read FAR_NODES; connections whose slot moves now may break");
        }
        self.recover_peers(maps);
    }

    fn recover_frontends(&mut self, maps: &Maps) {
        self.frontends.mark_inherited();
        self.frontend_cache = FrontendCache::unknown();

        for (key, frontend) in maps.frontends.iter().filter_map(Result::ok) {
            if let Some(size) = TableSize::from_slots(frontend.slots) {
                let port = port(&key);
                self.frontends.adopt((port, size), frontend.id);
                self.leftover_tables.insert(frontend.id);
                self.ports.insert(port, frontend);
            }
        }
    }

    fn recover_vips(&mut self, maps: &Maps) {
        let entries = maps.vips.iter().filter_map(Result::ok);
        self.vips = entries.map(|(address, vip)| (address.to_ip(), vip)).collect();

        let fenced = self.vips.iter().filter(|(_, vip)| vip.flags & (VIRTUAL | ROUTED) == VIRTUAL);
        self.leftover_leases = fenced.map(|(address, vip)| (*address, vip.lease)).collect();
    }

    /// `VIPS` must be recovered first, because it shows which backends are local.
    fn recover_backends(&mut self, maps: &Maps) {
        self.backends.mark_inherited();

        for id in 1..maps.backends.len() {
            let Ok(backend) = maps.backends.get(&id, 0) else { continue };
            if backend.flags & IN_USE == 0 {
                continue;
            }

            let address = backend.address.to_ip();
            let server = (address, backend.port, protocol_of(backend.protocol.into()));
            self.backends.adopt(server, id);
            if backend.flags & DOWN != 0 {
                self.down.insert(server);
            }
            if self.vips.get(&address).is_some_and(|vip| vip.flags & SERVED != 0) {
                self.served.insert(server);
            }
        }
    }

    fn recover_nodes(&mut self, maps: &Maps) {
        for id in u32::from(THIS_NODE) + 1..maps.nodes.len() {
            let Ok(node) = maps.nodes.get(&id, 0) else { continue };

            // An unwritten entry is all zeros, whereas the default has `EMPTY` Pod ranges.
            let without_pods = Node { pods4: Range4::EMPTY, pods6: Range6::EMPTY, ..node };
            if without_pods != Node::default() {
                self.leftover_nodes.insert(id, node);
            }
        }
    }

    fn recover_peers(&mut self, maps: &Maps) {
        let by_mac = maps.peers.iter().filter_map(Result::ok);
        self.peers = by_mac.map(|(key, peer)| (key.mac, peer.node)).collect();

        let by_ip = maps.peer_ips.iter().filter_map(Result::ok);
        self.peer_ips = by_ip.map(|(address, peer)| (address.to_ip(), peer.node)).collect();
    }
}

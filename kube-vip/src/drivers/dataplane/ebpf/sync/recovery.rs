//! Continues with the maps that a previous agent has left.

use kube_vip_common::backend::{DOWN, IN_USE};
use kube_vip_common::node::{Node, Range4, Range6, THIS_NODE};
use kube_vip_common::table::TableSize;
use kube_vip_common::vip::{ROUTED, SERVED, VIRTUAL};
use tracing::warn;

use super::frontends::{frontend_port, protocol_of};
use super::{MapSync, drains, source_ranges};
use crate::drivers::dataplane::ebpf::frontend_cache::FrontendCache;
use crate::drivers::dataplane::ebpf::maps::Maps;

impl MapSync {
    /// Reads a previous agent's state from the maps, so that the ids in existing flows stay valid.
    pub fn recover(&mut self, maps: &Maps) {
        self.recover_frontends(maps);

        // The pool is the shared storage for Maglev tables. Each of its cells holds one table.
        let pool = self.pool.get_mut();
        if let Err(error) = pool.recover(maps, &self.table_pins) {
            warn!(%error, "failed to read the table pool; its free cells stay unused");
        }

        self.source_ranges = source_ranges::recover(maps);
        self.recover_vips(maps);
        self.recover_backends(maps);

        match drains::backends_with_flows(maps) {
            Ok(servers) => self.known_local_backends.extend(servers),
            Err(error) => {
                warn!(%error, "failed to read the flow maps; connections to removed backends may break");
            }
        }
        if let Err(error) = self.recover_affinities(maps) {
            warn!(%error, "failed to restore session affinity; clients may switch backends");
        }

        self.recover_nodes(maps);

        // `FAR_NODES` holds the node indices that are too large for a Maglev slot.
        if let Err(error) = self.far_nodes.recover(maps) {
            warn!(%error, "failed to read FAR_NODES; connections whose slot moves now may break");
        }
        self.recover_peers(maps);
    }

    /// Reads a previous agent's frontends from the eBPF map `FRONTENDS`, so that they keep their ids and tables.
    fn recover_frontends(&mut self, maps: &Maps) {
        // Any id may have old counters, so have them cleared when the id is next handed out.
        self.frontend_ids.mark_inherited();

        // The frontends' lookup cache may hold anything.
        self.frontend_cache = FrontendCache::with_unknown_contents();

        for (key, frontend) in maps.frontends.iter().filter_map(Result::ok) {
            // The size is part of a frontend's identity, so an entry with an invalid size cannot be recovered.
            if let Some(size) = TableSize::from_slots(frontend.slots) {
                let port = frontend_port(&key);
                self.frontend_ids.adopt((port, size), frontend.id);
                self.inherited_tables.insert(frontend.id);
                self.frontend_entries.insert(port, frontend);
            }
        }
    }

    /// Reads a previous agent's `VIPS`, and remembers each VIP's index into `LEASES`, which the running programs still
    /// use.
    fn recover_vips(&mut self, maps: &Maps) {
        let entries = maps.vips.iter().filter_map(Result::ok);
        self.vips = entries.map(|(address, vip)| (address.to_ip(), vip)).collect();

        // Only addresses that move between hosts (`VIRTUAL`) have a lease, and of those not the routed ones.
        self.inherited_lease_indices.clear();
        for (address, vip) in &self.vips {
            if vip.flags & VIRTUAL != 0 && vip.flags & ROUTED == 0 {
                self.inherited_lease_indices.insert(*address, vip.lease);
            }
        }
    }

    /// Reads a previous agent's backends from the eBPF map `BACKENDS`, so that they keep their ids and health.
    ///
    /// The map `VIPS` must be recovered first, because it also lists the addresses of the backends on this host.
    fn recover_backends(&mut self, maps: &Maps) {
        // Any id may have old counters, so have them cleared when the id is next handed out.
        self.backend_ids.mark_inherited();

        // Id 0 means no backend.
        for id in 1..maps.backends.len() {
            let Ok(backend) = maps.backends.get(&id, 0) else { continue };
            if backend.flags & IN_USE == 0 {
                continue;
            }

            let address = backend.address.to_ip();
            let server = (address, backend.port, protocol_of(backend.protocol.into()));
            self.backend_ids.adopt(server, id);
            if backend.flags & DOWN != 0 {
                self.down.insert(server);
            }
            let is_local = self.vips.get(&address).is_some_and(|entry| entry.flags & SERVED != 0);
            if is_local {
                self.known_local_backends.insert(server);
            }
        }

        // Flow records may still name the ids that the previous agent released last, so delay their reuse.
        self.backend_ids.quarantine_inherited();
    }

    /// Remembers the entries of `NODES` that a previous agent has used for other hosts and next hops.
    fn recover_nodes(&mut self, maps: &Maps) {
        for id in u32::from(THIS_NODE) + 1..maps.nodes.len() {
            let Ok(node) = maps.nodes.get(&id, 0) else { continue };

            // An unused entry is either all zeros (never written) or `Node::default()` (released). The two differ only
            // in their Pod ranges, so those are set to the default's before comparing.
            let without_pods = Node { pods4: Range4::EMPTY, pods6: Range6::EMPTY, ..node };
            let is_in_use = without_pods != Node::default();
            if is_in_use {
                self.inherited_nodes.insert(id, node);
            }
        }
    }

    /// Reads a previous agent's maps from MAC and IP addresses to node ids.
    fn recover_peers(&mut self, maps: &Maps) {
        let by_mac = maps.peers.iter().filter_map(Result::ok);
        self.peers = by_mac.map(|(key, peer)| (key.mac, peer.node)).collect();

        let by_ip = maps.peer_ips.iter().filter_map(Result::ok);
        self.peer_ips = by_ip.map(|(address, peer)| (address.to_ip(), peer.node)).collect();
    }
}

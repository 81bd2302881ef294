//! Allocates backend ids and writes `BACKENDS`.

use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use kube_vip_base::reuse;
use kube_vip_common::backend::{Backend, DOWN, IN_USE};
use kube_vip_common::node::THIS_NODE;

use super::backend_refs::AffectedBackend;
use super::{MapSync, SyncError, server};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};
use crate::drivers::dataplane::ebpf::{counters, sys};
use crate::plan::{self, DataPlane, Frontend};

/// This many released ids wait before they are reused. Flow records still name the id of a removed backend, and the
/// "host unreachable" errors for a deleted Pod come seconds later. They must not count against a new backend.
pub(super) const QUARANTINED_IDS: u32 = 256;

/// A backend that has an id, but no entry in `BACKENDS` yet.
struct NewBackend {
    server: TransportAddr,
    id: u32,
}

impl MapSync {
    /// Adds the reachable backends of the `changed` frontends to the eBPF map `BACKENDS`, and returns the inputs of
    /// each frontend's Maglev table, in the same order.
    pub(super) fn add_backends(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        changed: &[(TransportAddr, Arc<Frontend>)],
    ) -> Result<Vec<(TransportAddr, Arc<TableSpec>)>, SyncError> {
        let mut new_backends = Vec::new();
        let result = match self.build_table_specs(desired, changed, &mut new_backends) {
            Ok(specs) => self.write_new_backends(maps, &new_backends).map(|()| specs),
            Err(error) => Err(error),
        };

        if result.is_err() {
            // A backend that has an id counts as written. Release the new ids, so that the next attempt writes them.
            for backend in &new_backends {
                self.backend_ids.release(&backend.server);
            }
        }
        result
    }

    /// Writes new backends to the eBPF map `BACKENDS`, after clearing the counters that a previous user of their id
    /// left.
    fn write_new_backends(&mut self, maps: &mut Maps, new: &[NewBackend]) -> Result<(), SyncError> {
        for backend in new {
            if self.backend_ids.take_reuse_flag(backend.id) {
                counters::clear(&mut maps.backend_stats, backend.id);
                maps.handshakes.remove(backend.id);
            }
        }

        let ids: Vec<_> = new.iter().map(|backend| backend.id).collect();
        let values: Vec<_> =
            new.iter().map(|backend| backend_entry(&backend.server, IN_USE)).collect();
        Ok(sys::update_batch(maps.backends_fd.as_fd(), "BACKENDS", &ids, &values)?)
    }

    /// Returns the inputs of the Maglev table of each changed frontend. Backends that had no id get one, and are
    /// appended to `new`.
    fn build_table_specs(
        &mut self,
        desired: &DataPlane,
        changed: &[(TransportAddr, Arc<Frontend>)],
        new: &mut Vec<NewBackend>,
    ) -> Result<Vec<(TransportAddr, Arc<TableSpec>)>, SyncError> {
        let mut specs = Vec::with_capacity(changed.len());
        for (port, frontend) in changed {
            let entries = self.assign_table_entries(desired, port, frontend, new)?;
            specs.push((*port, self.table_spec(port, frontend, entries)));
        }
        Ok(specs)
    }

    /// Builds the inputs of a frontend's Maglev table from `entries`, which are its reachable backends. Returns the
    /// previous inputs if those are equal.
    fn table_spec(
        &self,
        port: &TransportAddr,
        frontend: &Frontend,
        mut entries: Vec<Entry>,
    ) -> Arc<TableSpec> {
        let previous_spec = self.ref_counted_specs.get(port);

        // A local Pod that has just been replaced stays listed for a while with weight 0, because peers with the old
        // table still send it new flows.
        if let Some(pods) = self.retained.replaced_pods.get(port)
            && let Some(previous_spec) = previous_spec
        {
            entries.extend(entries_for_replaced_pods(previous_spec, pods));
        }

        // If the Service's own list of backends equals `entries`, the spec refers to it instead of copying it.
        let service_backends = frontend.pods.as_ref().map(|pods| &pods.balancer.backends);
        let mut spec = TableSpec::new(frontend.size, frontend.seed, &entries, service_backends);

        // If a client's session covers all ports of a Service, the tables of all of them must select the same Pod.
        let service_port = self.service_ports.get(port);
        spec.ignores_ports = service_port.is_some_and(|balancer| plan::shares_sessions(balancer));
        reuse(previous_spec, spec)
    }

    /// Returns a Maglev table entry for each reachable backend of a frontend. Backends that had no id get one, and are
    /// appended to `new`. Also records in `incomplete_frontends` whether a backend had to be left out for now.
    fn assign_table_entries(
        &mut self,
        desired: &DataPlane,
        port: &TransportAddr,
        frontend: &Frontend,
        new: &mut Vec<NewBackend>,
    ) -> Result<Vec<Entry>, SyncError> {
        let (.., protocol) = *port;
        let all_backends = frontend.served_by();
        self.incomplete_frontends.remove(port);

        let mut entries = Vec::with_capacity(all_backends.len());
        for (address, backend) in all_backends.iter() {
            // The path to a backend is named after its host, an alternate path to that, or a NAT next hop. Each path
            // has an index into `NODES`. An unreachable backend has no path.
            let Some(path_name) = backend.path_name() else { continue };
            let Some(path_index) = self.node_id(desired, &path_name) else {
                // The path has no index yet, so the next update revisits this frontend.
                self.incomplete_frontends.insert(*port);
                continue;
            };

            let backend_key = server(protocol, *address);
            let id = self.assign_backend_id(backend_key, new)?;
            entries.push(Entry {
                address: address.ip(),
                port: address.port(),
                // This is 0 while the backend fails its health checks.
                weight: backend.share(),
                is_down: backend.excluded,
                backend: id,
                node: path_index as u16,
            });
        }
        Ok(entries)
    }

    /// Returns the id of the backend `server`. If it has none, allocates one and appends the backend to `new`.
    fn assign_backend_id(
        &mut self,
        server: TransportAddr,
        new: &mut Vec<NewBackend>,
    ) -> Result<u32, SyncError> {
        if let Some(id) = self.backend_ids.get(&server) {
            return Ok(id);
        }

        let id = self.backend_ids.take(server, "backends")?;
        new.push(NewBackend { server, id });
        Ok(id)
    }

    /// Sets or clears the flag `DOWN` in the eBPF map `BACKENDS` for the backends whose health has changed, and then
    /// records that in `self.down`. Call this after installing the tables, so that the UDP flows of a failed backend
    /// find another one.
    pub(super) fn update_down_flags(
        &mut self,
        maps: &Maps,
        affected_backends: &[AffectedBackend],
    ) -> Result<(), SyncError> {
        let mut ids = Vec::new();
        let mut values = Vec::new();
        let mut changed = Vec::new();
        for AffectedBackend { server, id, ref_counts } in affected_backends {
            // A backend without an id has been removed from the map.
            let Some(id) = *id else { continue };

            // Each frontend checks health separately. A backend is down if all frontends that refer to it say so.
            let is_down = ref_counts.is_down();
            if is_down != self.down.contains(server) {
                ids.push(id);
                values.push(backend_entry(server, if is_down { IN_USE | DOWN } else { IN_USE }));
                changed.push((*server, is_down));
            }
        }

        sys::update_batch(maps.backends_fd.as_fd(), "BACKENDS", &ids, &values)?;
        for (server, is_down) in changed {
            if is_down {
                self.down.insert(server);
            } else {
                self.down.remove(&server);
            }
        }
        Ok(())
    }

    /// Frees the ids of the backends that no frontend references any more, and clears their entries in the eBPF maps
    /// `FAR_NODES` and `BACKENDS`.
    pub(super) fn release_backends(
        &mut self,
        maps: &mut Maps,
        affected_backends: &[AffectedBackend],
    ) -> Result<(), SyncError> {
        let mut ids = Vec::new();
        for AffectedBackend { server, ref_counts, .. } in affected_backends {
            if ref_counts.is_unused() {
                ids.extend(self.backend_ids.release(server));
                self.down.remove(server);
            }
        }

        self.far_nodes.release(maps, &ids)?;
        let values = vec![Backend::default(); ids.len()];
        Ok(sys::update_batch(maps.backends_fd.as_fd(), "BACKENDS", &ids, &values)?)
    }
}

/// Builds a backend's entry for the eBPF map `BACKENDS`.
fn backend_entry((address, port, protocol): &TransportAddr, flags: u16) -> Backend {
    Backend {
        address: (*address).into(),
        port: *port,
        flags,
        protocol: *protocol as u8,
        pad: [0; 3],
    }
}

/// Returns table entries for local `pods` that other Pods have just replaced. Peers with the old table still send them
/// new flows, so they must stay listed as local backends.
///
/// The entries are copied from the `previous` table, with weight 0 so that they get no slots. A Pod that the previous
/// table lacks is skipped, because its backend id may have been released.
fn entries_for_replaced_pods(previous: &TableSpec, pods: &[SocketAddr]) -> Vec<Entry> {
    let mut entries = Vec::new();
    for entry in previous.entries() {
        let address = SocketAddr::new(entry.address, entry.port);
        if entry.node == THIS_NODE && pods.contains(&address) {
            entries.push(Entry { weight: 0, ..entry });
        }
    }
    entries
}

/// The backends whose packets are passed to this host's network stack.
pub(super) fn local_backends(tables: &[(TransportAddr, Arc<TableSpec>)]) -> Vec<TransportAddr> {
    let mut local = Vec::new();
    for ((.., protocol), table) in tables {
        for entry in table.entries().filter(|entry| entry.node == THIS_NODE) {
            local.push((entry.address, entry.port, *protocol));
        }
    }
    local
}

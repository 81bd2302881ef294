//! Allocates backend ids and writes `BACKENDS`.

use std::borrow::Cow;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use kube_vip_base::reuse;
use kube_vip_common::backend::{Backend, DOWN, IN_USE};

use super::backend_refs::Touched;
use super::{MapSync, SyncError, server};
use crate::config::{Protocol, TransportAddr};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};
use crate::drivers::dataplane::ebpf::{counters, sys};
use crate::plan::{self, DataPlane, ForwardingPath, Frontend};

impl MapSync {
    /// Adds the reachable backends of the changed frontends, and returns each frontend's table inputs.
    pub(super) fn add_backends(
        &mut self,
        maps: &mut Maps,
        desired: &DataPlane,
        changed: &[(TransportAddr, Arc<Frontend>)],
    ) -> Result<Vec<(TransportAddr, Arc<TableSpec>)>, SyncError> {
        let mut new = Vec::new();
        let recipes = self.assign_backend_ids(desired, changed, &mut new).and_then(|recipes| {
            let ids: Vec<u32> = new.iter().map(|(_, id, _)| *id).collect();
            let values: Vec<Backend> = new.iter().map(|(.., value)| *value).collect();
            for id in ids.iter().filter(|id| self.backends.take_reused(**id)) {
                counters::clear(&mut maps.backend_stats, *id);
            }
            sys::update_batch(maps.backends_fd.as_fd(), "BACKENDS", &ids, &values)?;
            Ok(recipes)
        });
        if recipes.is_err() {
            // Release the unwritten ids, so that the next attempt writes them.
            for (server, ..) in &new {
                self.backends.release(server);
            }
        }
        recipes
    }

    fn assign_backend_ids(
        &mut self,
        desired: &DataPlane,
        changed: &[(TransportAddr, Arc<Frontend>)],
        new: &mut Vec<(TransportAddr, u32, Backend)>,
    ) -> Result<Vec<(TransportAddr, Arc<TableSpec>)>, SyncError> {
        let mut recipes = Vec::with_capacity(changed.len());
        for (port, frontend) in changed {
            let backends = frontend.served_by();
            let mut entries = Vec::with_capacity(backends.len());
            self.partial.remove(port);
            for (address, backend) in backends.iter() {
                let Some(name) = usable(backend) else { continue };
                let Some(node) = self.node_id(desired, &name) else {
                    self.partial.insert(*port);
                    continue;
                };
                let server = server(port.2, *address);
                let node = node as u16;
                let id = match self.backends.get(&server) {
                    Some(id) => id,
                    None => {
                        let id = self.backends.take(server, "backends")?;
                        new.push((server, id, value(&server, IN_USE)));
                        id
                    }
                };
                let (weight, is_down) = (backend.share(), backend.excluded);
                let (address, port) = (address.ip(), address.port());
                entries.push(Entry { address, port, weight, is_down, backend: id, node });
            }
            if port.2 == Protocol::Udp
                && self.removed_ports.is_service_port(port)
                && let Some(previous) = self.counted.get(port)
            {
                entries.extend(self.replaced.keep(*port, previous, &entries, Instant::now()));
            }
            let known = frontend.pods.as_ref().map(|pods| &pods.balancer.backends);
            let recipe = TableSpec::new(frontend.size, frontend.seed, &entries, known);
            recipes.push((*port, reuse(self.counted.get(port), recipe)));
        }
        Ok(recipes)
    }

    /// Updates the backends' `DOWN` flags. Call this after swapping the tables, so that UDP flows find a new backend.
    pub(super) fn mark_down(&mut self, maps: &Maps, touched: &[Touched]) -> Result<(), SyncError> {
        let (mut ids, mut values, mut changed) = (Vec::new(), Vec::new(), Vec::new());
        for Touched { server, id, uses } in touched {
            let (Some(id), is_down) = (*id, uses.is_down()) else { continue };
            if is_down != self.down.contains(server) {
                ids.push(id);
                values.push(value(server, if is_down { IN_USE | DOWN } else { IN_USE }));
                changed.push((*server, is_down));
            }
        }
        sys::update_batch(maps.backends_fd.as_fd(), "BACKENDS", &ids, &values)?;
        for (server, is_down) in changed {
            if is_down {
                self.down.insert(server)
            } else {
                self.down.remove(&server)
            };
        }
        Ok(())
    }

    /// Releases the ids of unreferenced backends.
    pub(super) fn release_backends(
        &mut self,
        maps: &mut Maps,
        touched: &[Touched],
    ) -> Result<(), SyncError> {
        let free = touched.iter().filter(|it| it.uses.is_free()).map(|it| &it.server);
        let mut ids = Vec::new();
        for server in free {
            ids.extend(self.backends.release(server));
            self.down.remove(server);
        }
        self.far_nodes.release(maps, &ids)?;
        let values = vec![Backend::default(); ids.len()];
        Ok(sys::update_batch(maps.backends_fd.as_fd(), "BACKENDS", &ids, &values)?)
    }
}

fn value((address, port, protocol): &TransportAddr, flags: u16) -> Backend {
    Backend {
        address: (*address).into(),
        port: *port,
        flags,
        protocol: *protocol as u8,
        pad: [0; 3],
    }
}

/// The name of the node through which a backend is reached; `None` if it is unreachable.
pub(super) fn usable(backend: &plan::Backend) -> Option<Cow<'_, str>> {
    match &backend.way {
        ForwardingPath::Here | ForwardingPath::Peer => backend.node.as_deref().map(Cow::Borrowed),
        ForwardingPath::Tunnel => {
            backend.node.as_deref().map(|peer| Cow::Owned(plan::AlternatePath::tunnel(peer)))
        }
        ForwardingPath::Link(name) | ForwardingPath::Nat(name) | ForwardingPath::Kernel(name) => {
            Some(Cow::Borrowed(name))
        }
        ForwardingPath::None(_) => None,
    }
}

/// The backends whose packets are passed to this host's network stack.
pub(super) fn local_backends(frontends: &[(TransportAddr, Arc<Frontend>)]) -> Vec<TransportAddr> {
    let mut here = Vec::new();
    for (port, frontend) in frontends {
        let backends = frontend.served_by();
        let local = backends.iter().filter(|(_, backend)| {
            matches!(backend.way, ForwardingPath::Here | ForwardingPath::Kernel(_))
        });
        here.extend(local.map(|(address, _)| server(port.2, *address)));
    }
    here
}

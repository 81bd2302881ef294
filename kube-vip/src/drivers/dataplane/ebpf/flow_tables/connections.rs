//! Counts the open connections of each server.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use kube_vip_common::nat;

use super::FlowTables;
use super::classification::{LocalFlows, NatFlows};
use super::sweep::{Classification, ClassifiedTable};
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version};
use crate::drivers::dataplane::ebpf::sys::SysError;

/// By the balanced port, the IP protocol and the server.
type Counts = BTreeMap<(SocketAddr, u8, SocketAddr), u64>;

pub(crate) struct ConnectionCounter(Arc<FlowTables>);

impl ConnectionCounter {
    pub(crate) fn new(tables: &Arc<FlowTables>) -> Self {
        Self(Arc::clone(tables))
    }

    /// Counts the open connections to each backend, both local and through NAT. This reads whole flow tables, so it
    /// blocks.
    pub(crate) fn count(&self) -> Result<Counts, SysError> {
        let mut counts = Counts::new();
        self.add_version::<V4>(&mut counts)?;
        self.add_version::<V6>(&mut counts)?;
        Ok(counts)
    }

    /// Adds the open connections of one IP version to `counts`.
    fn add_version<V: Version>(&self, counts: &mut Counts) -> Result<(), SysError> {
        add(counts, &LocalFlows::<V>::new(&self.0)?, |endpoint| {
            let server = V::address(endpoint);
            Some(server)
        })?;

        add(counts, &NatFlows::<V>::new(&self.0)?, |record| {
            // A NAT flow has a record for each direction, and must count only once.
            let direction = V::direction(record);
            (direction.flags & nat::REPLY == 0).then_some(direction.destination)
        })
    }
}

/// Adds the open flows of a table to `counts`. `server_of` returns `None` for a record that must not count.
fn add<S: ClassifiedTable>(
    counts: &mut Counts,
    table: &S,
    server_of: impl Fn(&S::Value) -> Option<SocketAddr>,
) -> Result<(), SysError> {
    table.flow_table().read_batches(|keys: &[S::Key], values: &[S::Value]| {
        for (key, value) in keys.iter().zip(values) {
            let Classification { flow, class, .. } = table.classify(key, value);
            if class.is_open()
                && let Some(server) = server_of(value)
            {
                *counts.entry((flow.vip, flow.protocol, server)).or_default() += 1;
            }
        }
    })
}

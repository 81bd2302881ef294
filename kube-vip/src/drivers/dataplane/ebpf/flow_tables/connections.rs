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
        self.count_ip_version::<V4>(&mut counts)?;
        self.count_ip_version::<V6>(&mut counts)?;
        Ok(counts)
    }

    /// Adds the open connections of IP version `V` to `counts`: those to local backends, and those through NAT.
    fn count_ip_version<V: Version>(&self, counts: &mut Counts) -> Result<(), SysError> {
        let Self(tables) = self;

        let local_flows = LocalFlows::<V>::new(tables)?;
        count_open_flows(counts, &local_flows, |record| Some(V::address(record)))?;

        let nat_flows = NatFlows::<V>::new(tables)?;
        count_open_flows(counts, &nat_flows, |record| {
            // A NAT flow has a record for each direction, and must count only once.
            let direction = V::direction(record);
            let is_from_client = direction.flags & nat::REPLY == 0;
            is_from_client.then_some(direction.destination)
        })
    }
}

/// Adds the open flows of a table to `counts`, by frontend, IP protocol and backend. `server_of` gives a record's
/// backend, or `None` for a record that must not count.
fn count_open_flows<S: ClassifiedTable>(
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

//! Finds the slots of the local flows that a new agent inherits.
//!
//! While no agent ran, peers sent connections here by tables that this host never had. Unless their slots are marked,
//! this host would forward its own connections once it receives them from the clients.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_common::frontend::{CLIENT_AFFINITY, Frontend};
use kube_vip_common::hash;

use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::flow_tables::FlowTables;
use crate::drivers::dataplane::ebpf::records::Flow;
use crate::drivers::dataplane::ebpf::records::ip_version::{self, V4, V6, Version};
use crate::drivers::dataplane::ebpf::sys::SysError;

/// By frontend id.
pub(super) type UsedSlots = BTreeMap<u32, BTreeSet<u32>>;

type Frontends = BTreeMap<TransportAddr, Frontend>;

/// Finds the Maglev slots to which this host's established flows hash, by frontend id.
pub(super) fn used_slots(
    tables: &FlowTables,
    frontends: &Frontends,
) -> Result<UsedSlots, SysError> {
    let mut used = UsedSlots::new();
    add_slots::<V4>(tables, frontends, &mut used)?;
    add_slots::<V6>(tables, frontends, &mut used)?;
    Ok(used)
}

/// Adds the Maglev slot of each established flow of IP version `V` to `used`, under its frontend's id.
fn add_slots<V: Version>(
    tables: &FlowTables,
    frontends: &Frontends,
    used: &mut UsedSlots,
) -> Result<(), SysError> {
    tables.established::<V>().read_batches(|keys: &[V::Tuple], _: &[V::Endpoint]| {
        for flow in keys.iter().map(ip_version::flow::<V>) {
            if let Some(frontend) = flow.port().and_then(|port| frontends.get(&port)) {
                used.entry(frontend.id).or_default().extend(slot(frontend, &flow));
            }
        }
    })
}

/// The slot of a frontend's Maglev table to which a flow hashes. With session affinity, only the client's address is
/// hashed.
fn slot(frontend: &Frontend, flow: &Flow) -> Option<u32> {
    let hash = if frontend.flags & CLIENT_AFFINITY == 0 {
        hash::of_flow(frontend.seed, flow.client, flow.vip, flow.protocol)?
    } else {
        hash::of_client(frontend.seed, flow.client.ip())
    };
    Some(hash.slot(frontend.slots))
}

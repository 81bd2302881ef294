//! The hosts in the plan's [`OpenFlows`], as indices into `NODES`.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_common::stray::Stray;

use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::flow_tables::FlowTables;
use crate::drivers::dataplane::ebpf::ids::Ids;
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version, flow};
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::plan::OpenFlows;

#[derive(Default, PartialEq, Eq)]
pub(super) struct AbsentNodes {
    /// The hosts whose programs run without an agent. They stay in the slot histories of UDP frontends.
    pub(super) without_agent: BTreeSet<u32>,
    /// These leave a frontend's slot histories and stray reports. No segment then finds them, so it is reset.
    pub(super) lost: BTreeMap<TransportAddr, BTreeSet<u32>>,
}

impl AbsentNodes {
    /// Translates the names of absent hosts to their node ids: the hosts whose programs run without an agent, and those
    /// that each frontend has given up as lost. Hosts without an id are skipped.
    pub(super) fn new(flows: &OpenFlows, ids: &Ids<String>) -> Self {
        let mut lost = BTreeMap::new();
        for (port, names) in &flows.lost {
            lost.insert(*port, names.iter().filter_map(|name| ids.get(name)).collect());
        }

        let without_agent = flows.unattended.iter().filter_map(|name| ids.get(name)).collect();
        Self { without_agent, lost }
    }

    /// Whether the host `node` counts as lost for the frontend `port`: the planner has stopped waiting for it to
    /// return.
    pub(super) fn is_lost(&self, port: &TransportAddr, node: u32) -> bool {
        self.lost.get(port).is_some_and(|nodes| nodes.contains(&node))
    }

    /// Forgets the flows that lost peers have reported as their own. A peer is lost if the planner has stopped waiting
    /// for it to return, which is decided for each frontend.
    pub(super) fn remove_flows_on_lost_peers(&self, tables: &FlowTables) -> Result<(), SysError> {
        if self.lost.is_empty() {
            return Ok(());
        }
        self.remove_flows_on_lost_peers_for_version::<V4>(tables)?;
        self.remove_flows_on_lost_peers_for_version::<V6>(tables)
    }

    /// Forgets the flows of IP version `V` that lost peers have reported as their own, so that their packets are no
    /// longer forwarded there. A peer is lost if the planner has stopped waiting for it, which is decided for each
    /// frontend.
    fn remove_flows_on_lost_peers_for_version<V: Version>(
        &self,
        tables: &FlowTables,
    ) -> Result<(), SysError> {
        tables.strays::<V>().remove_if(|key: &V::Tuple, stray: &Stray| {
            flow::<V>(key).port().is_some_and(|port| self.is_lost(&port, stray.node))
        })
    }
}

//! Writes `EGRESS_TUNNELS` and `FAR_TUNNELS`.

use std::collections::HashMap;

use kube_vip_common::egress::Tunnels;
use kube_vip_common::node::FAR;

use super::{MapSync, SyncError};
use crate::drivers::dataplane::ebpf::devices::replace;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::plan::DataPlane;

impl MapSync {
    /// Writes the maps from which the programs find the node that an egress VIP's packets are tunnelled to. The VIP's
    /// source ports are divided into 256 blocks, and the maps hold the id of the node that has claimed each block, or
    /// 0.
    pub(super) fn write_egress_tunnels(
        &self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        let mut short_ids = HashMap::new();
        let mut whole_ids = HashMap::new();
        for (vip, claims) in &desired.egress_tunnels {
            let mut nodes = [0; 256];
            for (node, blocks) in claims {
                let id = self.node_id(desired, node).unwrap_or(0) as u16;
                for block in blocks {
                    nodes[usize::from(*block)] = id;
                }
            }

            // `EGRESS_TUNNELS` has one byte for an id. The value `FAR` refers to the whole id in `FAR_TUNNELS`.
            short_ids.insert((*vip).into(), Tunnels { nodes: nodes.map(|id| id.min(FAR) as u8) });
            if nodes.iter().any(|id| *id >= FAR) {
                whole_ids.insert((*vip).into(), nodes);
            }
        }

        replace(&mut maps.far_tunnels, "FAR_TUNNELS", &whole_ids)?;
        replace(&mut maps.egress_tunnels, "EGRESS_TUNNELS", &short_ids)
    }
}

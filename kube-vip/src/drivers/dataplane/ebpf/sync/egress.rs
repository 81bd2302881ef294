//! Writes `EGRESS_TUNNELS` and `FAR_TUNNELS`.

use std::collections::HashMap;

use kube_vip_common::egress::Tunnels;
use kube_vip_common::node::FAR;

use super::{MapSync, SyncError};
use crate::drivers::dataplane::ebpf::devices::replace;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::plan::DataPlane;

impl MapSync {
    pub(super) fn write_egress_tunnels(
        &self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        let mut near = HashMap::new();
        let mut far = HashMap::new();
        for (vip, claims) in &desired.egress_tunnels {
            let mut nodes = [0; 256];
            for (node, blocks) in claims {
                let id = self.node_id(desired, node).unwrap_or(0) as u16;
                for block in blocks {
                    nodes[usize::from(*block)] = id;
                }
            }

            near.insert((*vip).into(), Tunnels { nodes: nodes.map(|id| id.min(FAR) as u8) });
            if nodes.iter().any(|id| *id >= FAR) {
                far.insert((*vip).into(), nodes);
            }
        }

        replace(&mut maps.far_tunnels, "FAR_TUNNELS", &far)?;
        replace(&mut maps.egress_tunnels, "EGRESS_TUNNELS", &near)
    }
}

//! Writes `EGRESS_TUNNELS` and `FAR_TUNNELS`.

use std::collections::HashMap;

use kube_vip_common::egress::Tunnels;
use kube_vip_common::node::FAR;

use super::{MapSync, SyncError};
use crate::drivers::dataplane::ebpf::devices::replace;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::plan::DataPlane;
use crate::view::Blocks;

/// The number of blocks into which an egress VIP's source ports are divided.
const PORT_BLOCKS: usize = 256;

impl MapSync {
    /// Writes the maps from which the programs find the node that an egress VIP's replies are tunnelled to. The VIP's
    /// source ports are divided into blocks, and the maps hold the id of the node that has claimed each block.
    pub(super) fn write_egress_tunnels(
        &self,
        maps: &mut Maps,
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        let mut one_byte_ids = HashMap::new();
        let mut two_byte_ids = HashMap::new();
        for (vip, claims) in &desired.egress_tunnels {
            let node_ids = self.node_ids_by_port_block(desired, claims);

            // `EGRESS_TUNNELS` has one byte for an id. A larger id is stored as the overflow marker `FAR`, and the
            // programs then read it from `FAR_TUNNELS`, which has two bytes for it.
            let nodes = node_ids.map(|id| id.min(FAR) as u8);
            one_byte_ids.insert((*vip).into(), Tunnels { nodes });
            if node_ids.iter().any(|id| *id >= FAR) {
                two_byte_ids.insert((*vip).into(), node_ids);
            }
        }

        replace(&mut maps.far_tunnels, "FAR_TUNNELS", &two_byte_ids)?;
        replace(&mut maps.egress_tunnels, "EGRESS_TUNNELS", &one_byte_ids)
    }

    /// For each block of an egress VIP's source ports, the id of the node that has claimed it; 0 if there is none.
    /// `claims` has the name and the blocks of each node.
    fn node_ids_by_port_block(
        &self,
        desired: &DataPlane,
        claims: &[(String, Blocks)],
    ) -> [u16; PORT_BLOCKS] {
        let mut node_ids = [0; PORT_BLOCKS];
        for (name, blocks) in claims {
            let id = self.node_id(desired, name).unwrap_or(0) as u16;
            for block in blocks {
                node_ids[usize::from(*block)] = id;
            }
        }
        node_ids
    }
}

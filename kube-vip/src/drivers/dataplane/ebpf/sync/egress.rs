//! Writes `EGRESS_TUNNELS`.

use std::collections::HashMap;

use kube_vip_common::egress::Tunnels;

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
        let mut entries = HashMap::new();
        for (vip, claims) in &desired.egress_tunnels {
            let mut nodes = [0; 256];
            for (node, blocks) in claims {
                let id = self.node_id(desired, node).unwrap_or(0) as u8;
                for block in blocks {
                    nodes[usize::from(*block)] = id;
                }
            }
            entries.insert((*vip).into(), Tunnels { nodes });
        }
        replace(&mut maps.egress_tunnels, "EGRESS_TUNNELS", &entries)
    }
}

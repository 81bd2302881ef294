//! A node's port claim as an annotation of the Lease object `kube-vip-egress`. Format 1:
//!
//! ```text
//! egress.kube-vip.io/HASH: {"node":"n1","tunnels":true,"active":{"192.0.2.7":[[4,108]]},"draining":{}}
//! ```
//!
//! Each pair is the first and last block of a run. Unknown fields are ignored.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::table::consecutive_ranges;
use crate::instance::tag;
use crate::view::{Blocks, PortClaim};

type Runs = BTreeMap<IpAddr, Vec<(u8, u8)>>;

#[derive(Deserialize, Serialize)]
struct Record {
    node: String,
    tunnels: bool,
    active: Runs,
    draining: Runs,
}

/// The annotation key for the port claim of a kube-vip `instance` on `node`. It consists of two 32-bit hashes, because
/// node names can be longer than annotation keys.
pub(super) fn key(node: &str, instance: &str) -> String {
    let node_hash = tag(node);
    let instance_hash = tag(&format!("{instance}/{node}"));
    format!("egress.kube-vip.io/{node_hash:08x}{instance_hash:08x}")
}

/// Parses the JSON `text` of an annotation into a node's name and its claim on source ports. Returns `None` if it is
/// invalid.
pub(super) fn parse(text: &str) -> Option<(String, PortClaim)> {
    let Record { node, tunnels, active, draining } = serde_json::from_str(text).ok()?;
    Some((
        node,
        PortClaim {
            tunnels,
            active: ranges_to_blocks(active),
            draining: ranges_to_blocks(draining),
        },
    ))
}

/// Expands each VIP's stored runs of port blocks, given as first and last, into a set of block numbers.
fn ranges_to_blocks(all: Runs) -> BTreeMap<IpAddr, Blocks> {
    // There are only so many blocks. The limit bounds the work for a record with overlapping runs.
    const MAX_BLOCKS: usize = 256;

    let mut unpacked = BTreeMap::new();
    for (vip, runs) in all {
        let blocks = runs.into_iter().flat_map(|(first, last)| first..=last);
        unpacked.insert(vip, blocks.take(MAX_BLOCKS).collect());
    }
    unpacked
}

/// Compresses each VIP's set of port blocks into runs of consecutive blocks, given as first and last.
fn blocks_to_ranges(blocks_by_vip: &BTreeMap<IpAddr, Blocks>) -> Runs {
    blocks_by_vip.iter().map(|(vip, blocks)| (*vip, consecutive_ranges(blocks))).collect()
}

/// Serialises a node's claim on source ports as the JSON text of its annotation.
pub(super) fn format(node: &str, claim: &PortClaim) -> String {
    let record = Record {
        node: node.to_owned(),
        tunnels: claim.tunnels,
        active: blocks_to_ranges(&claim.active),
        draining: blocks_to_ranges(&claim.draining),
    };
    serde_json::to_string(&record).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_stable() {
        let text = r#"{"node":"n1","tunnels":true,"active":{"192.0.2.7":[[4,6],[255,255]]},"draining":{}}"#;
        let (node, claim) = parse(text).unwrap();
        assert_eq!(claim.blocks(&[192, 0, 2, 7].into()), [4, 5, 6, 255].into());
        assert_eq!(format(&node, &claim), text);
        assert_eq!(parse(&text.replace("255]", "256]")), None);
    }
}

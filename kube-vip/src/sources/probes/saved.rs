//! Hands the blocked paths to the next agent, which would otherwise use them until it has found out for itself.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::linux::{StateFile, run_dir};
use crate::view::{PathState, Paths, Probe, Probes, StatefulPaths, StatefulSides};

pub(crate) type Blockages = BTreeMap<IpAddr, Vec<Blockage>>;

/// What the network drops between this host and one address of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Blockage {
    Direct,
    OtherLinks,
    Tunnel,
    Replies,
    OneWayTcp,
    PeerDirect,
    PeerReplies,
    PeerOneWayTcp,
    /// From a later release.
    #[serde(other)]
    Unknown,
}

pub(crate) struct SavedPaths {
    file: StateFile,
    blockages: Blockages,
}

impl SavedPaths {
    /// Loads the blocked network paths that the previous agent of this `instance` has saved; none if there is no valid
    /// file.
    pub(crate) fn read(instance: &str) -> Self {
        let file = StateFile::new(&run_dir(), instance, "paths", "");
        let (blockages, _age) = file.read().unwrap_or_default();
        Self { file, blockages }
    }

    pub(crate) fn blockages(&self) -> &Blockages {
        &self.blockages
    }

    /// Saves which network paths to each peer are blocked, if that has changed, so that the next agent need not find
    /// out again. A peer that does not answer at present keeps its saved entry.
    pub(crate) fn update(&mut self, probes: &Probes, stateful: &StatefulPaths) {
        if probes.is_empty() {
            return;
        }

        let mut blockages = Blockages::new();
        for (address, probe) in probes {
            let found = match probe {
                Probe::Answered(answer) => list_blockages(
                    &answer.paths,
                    stateful.get(address).copied().unwrap_or_default(),
                ),
                _ => self.blockages.get(address).cloned().unwrap_or_default(),
            };
            if !found.is_empty() {
                blockages.insert(*address, found);
            }
        }

        if blockages != self.blockages {
            if let Err(error) = self.file.write(&blockages) {
                debug!(%error, "failed to save the blocked paths");
            }
            self.blockages = blockages;
        }
    }
}

/// Lists what the network blocks between this host and one peer, in the form that is saved. `paths` has the results of
/// both hosts' path probes, and `sides` says which of them is behind a stateful firewall.
fn list_blockages(paths: &Paths, sides: StatefulSides) -> Vec<Blockage> {
    let report = paths.report.unwrap_or_default();

    let mut blockages = Vec::new();
    for (blockage, applies) in [
        (Blockage::Direct, paths.direct == PathState::Blocked),
        (Blockage::OtherLinks, paths.other_links == PathState::Blocked),
        (Blockage::Tunnel, paths.tunnel == PathState::Blocked),
        (Blockage::Replies, paths.from_vip == PathState::Blocked),
        (Blockage::OneWayTcp, sides.here),
        (Blockage::PeerDirect, report.needs_tunnel),
        (Blockage::PeerReplies, report.replies_blocked),
        (Blockage::PeerOneWayTcp, sides.at_peer),
    ] {
        if applies {
            blockages.push(blockage);
        }
    }
    blockages
}

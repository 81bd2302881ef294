//! The ports that pass no frames, on nodes that are still heard on another link.

use std::collections::{BTreeMap, BTreeSet};

use super::Link;

/// Links are named by the index of this host's interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadLinks {
    /// Those on which this host receives nothing.
    pub own: BTreeSet<u32>,
    /// Those on which a peer is silent, by its id.
    pub peers: BTreeMap<String, BTreeSet<u32>>,
}

impl DeadLinks {
    pub fn is_empty(&self) -> bool {
        self.own.is_empty() && self.peers.is_empty()
    }

    pub fn has_peer(&self, id: &str, link: u32) -> bool {
        self.peers.get(id).is_some_and(|links| links.contains(&link))
    }

    /// Describes each link that seems dead, with a remedy: an interface of this host that has a carrier but receives
    /// nothing, or one on which a peer does not answer although it does elsewhere.
    pub fn problems(&self, links: &BTreeMap<String, Link>) -> Vec<String> {
        const REMEDY: &str = "check its cable, switch port and VLAN";

        let mut problems = Vec::new();
        for (name, link) in links {
            if self.own.contains(&link.index) && link.carrier {
                problems.push(format!("{name} has a carrier, but receives nothing; {REMEDY}"));
            }
            for id in self.peers.keys().filter(|id| self.has_peer(id, link.index)) {
                problems.push(format!(
                    "{id} does not answer on {name}, but does on another link; {REMEDY}"
                ));
            }
        }
        problems
    }
}

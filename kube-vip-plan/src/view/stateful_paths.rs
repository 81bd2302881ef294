//! The results of the TCP test. They are stored like the observations in `transient`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{Probe, View};
use crate::config::Peer;

/// By peer address, only for paths with a stateful firewall.
pub type StatefulPaths = BTreeMap<IpAddr, StatefulSides>;

/// Which ends of a path have a firewall that must see both directions of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatefulSides {
    pub here: bool,
    pub at_peer: bool,
}

/// The nodes whose agent has appeared, and whose paths have no result yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct UntestedPeers(BTreeSet<String>);

impl View {
    /// The ids of the nodes whose agent has just appeared, and for which the probes of the network path have no result
    /// yet.
    pub(crate) fn untested_peers(&self) -> &BTreeSet<String> {
        static NONE: UntestedPeers = UntestedPeers(BTreeSet::new());
        let UntestedPeers(ids) = self.config.features.data.get::<UntestedPeers>().unwrap_or(&NONE);
        ids
    }

    /// Updates this view's set of untested peers, to which nothing is forwarded yet. A peer joins the set if its agent
    /// has appeared since the `previous` view, and leaves it when the probes of the path to it have a result.
    pub fn find_untested_peers(&mut self, previous: &Self) {
        let mut untested = BTreeSet::new();
        for peer in self.config.probed_peers() {
            let has_new_agent = !previous.config.may_have_agent(&peer.id);
            let needs_test = has_new_agent || previous.untested_peers().contains(&peer.id);
            if needs_test && !self.has_probe_results(peer) {
                untested.insert(peer.id.clone());
            }
        }

        if untested != *self.untested_peers() {
            self.store_by_type(UntestedPeers(untested));
        }
    }

    /// Whether the peer is probed at any address, and none of those probes is still pending.
    fn has_probe_results(&self, peer: &Peer) -> bool {
        let mut probes = peer.addresses.iter().filter_map(|address| self.probes.get(address));
        probes.clone().next().is_some() && probes.all(|probe| *probe != Probe::Pending)
    }

    /// The peer addresses whose path from this host crosses a stateful firewall, each with the ends of the path that
    /// have one.
    pub fn stateful_paths(&self) -> &StatefulPaths {
        static NONE: StatefulPaths = StatefulPaths::new();
        self.config.features.data.get::<StatefulPaths>().unwrap_or(&NONE)
    }

    /// Records the paths to peers on which a stateful firewall has been detected.
    pub fn set_stateful_paths(&mut self, paths: &StatefulPaths) {
        if paths != self.stateful_paths() {
            self.store_by_type(paths.clone());
        }
    }
}

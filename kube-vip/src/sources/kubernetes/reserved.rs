//! Addresses that pools must not allocate, in addition to those in Node objects.

use std::net::IpAddr;

use kube_vip_kubernetes::nodes::Nodes;
use tokio::sync::watch;

use super::claims::ClusterState;
use super::control_plane;
use super::link_addresses::{self, LinkAddresses};
use crate::settings::Manager;
use crate::sources::dns::Names;
use crate::sources::links::Links;

/// The VIPs of all control planes, the nodes' addresses on additional interfaces, and the ends of their networks.
pub struct Reserved {
    pub(super) manager: Manager,
    pub(super) names: watch::Receiver<Names>,
    pub(super) links: watch::Receiver<Links>,
    pub(super) facts: watch::Receiver<ClusterState>,
}

impl Reserved {
    /// The currently reserved addresses.
    pub fn addresses(&self, nodes: &watch::Receiver<Option<Nodes>>) -> Vec<IpAddr> {
        let mut all = control_plane::resolved_vips(&self.manager, &self.names.borrow());
        all.extend(self.manager.control_plane.iter().flat_map(|plane| &plane.vips));
        all.extend(self.facts.borrow().control_planes.keys());
        for link in self.links.borrow().values() {
            let networks =
                link.addresses.iter().filter(|it| it.max_prefix_len() - it.prefix_len() > 1);
            all.extend(networks.flat_map(|it| [it.network(), it.broadcast()]));
        }
        if let Some(nodes) = &*nodes.borrow() {
            all.extend(
                link_addresses::published(nodes, &LinkAddresses::new()).into_values().flatten(),
            );
        }
        all
    }
}

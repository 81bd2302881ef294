//! The addresses that no pool may give to a Service, besides those in the Nodes' objects.

use std::net::IpAddr;

use kube_vip_kubernetes::nodes::Nodes;
use tokio::sync::watch;

use super::claims::Facts;
use super::control_plane;
use super::link_addresses::{self, Told};
use crate::settings::Manager;
use crate::source::dns::Names;

/// The VIPs of all control planes, and the addresses of nodes on further links.
pub struct Reserved {
    pub(super) manager: Manager,
    pub(super) names: watch::Receiver<Names>,
    pub(super) facts: watch::Receiver<Facts>,
}

impl Reserved {
    /// The addresses as they are known now.
    pub fn addresses(&self, nodes: &watch::Receiver<Option<Nodes>>) -> Vec<IpAddr> {
        let mut all = control_plane::named(&self.manager, &self.names.borrow());
        all.extend(self.manager.control_plane.iter().flat_map(|plane| &plane.vips));
        all.extend(self.facts.borrow().control_planes.keys());
        if let Some(nodes) = &*nodes.borrow() {
            all.extend(link_addresses::told(nodes, &Told::new()).into_values().flatten());
        }
        all
    }
}

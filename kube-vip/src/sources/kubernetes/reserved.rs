//! Addresses that pools must not allocate, in addition to those in Node objects.

use std::net::IpAddr;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::Nodes;
use tokio::sync::watch;

use super::claims::{ClusterState, server_address};
use super::control_plane;
use super::link_addresses::{self, LinkAddresses};
use crate::settings::Manager;
use crate::sources::dns::Names;
use crate::sources::links::Links;
use crate::sources::routes::next_hops::NextHops;

/// The VIPs of all control planes, the nodes' addresses on additional interfaces, and the ends of their networks.
pub(crate) struct Reserved {
    pub(super) manager: Manager,
    pub(super) server: Access,
    pub(super) names: watch::Receiver<Names>,
    pub(super) links: watch::Receiver<Links>,
    pub(super) next_hops: watch::Receiver<NextHops>,
    pub(super) cluster: watch::Receiver<ClusterState>,
}

impl Reserved {
    /// Returns addresses that no pool may allocate: the control planes' VIPs, the API server's address, routers, the
    /// network and broadcast addresses of this node's subnets, and the nodes' addresses on additional interfaces. The
    /// addresses in the Nodes' status are not included.
    pub(crate) fn addresses(&self, nodes: &watch::Receiver<Option<Nodes>>) -> Vec<IpAddr> {
        // The control plane's VIPs are given as DNS names or as addresses.
        let mut reserved = control_plane::resolved_vips(&self.manager, &self.names.borrow());
        if let Some(plane) = &self.manager.control_plane {
            reserved.extend(&plane.vips);
        }
        reserved.extend(self.cluster.borrow().control_planes.keys());
        let api_server_url = self.server.server();
        reserved.extend(api_server_url.as_deref().and_then(server_address));
        reserved.extend(&self.next_hops.borrow().all);

        for link in self.links.borrow().values() {
            for subnet in &link.addresses {
                let host_bits = subnet.max_prefix_len() - subnet.prefix_len();
                // Point-to-point subnets and single addresses reserve nothing.
                if host_bits > 1 {
                    reserved.extend([subnet.network(), subnet.broadcast()]);
                }
            }
        }

        if let Some(nodes) = &*nodes.borrow() {
            // Read the addresses from the Nodes' annotations. There is no earlier result to fall back on for a Node
            // without one.
            let last_known = LinkAddresses::new();
            let published = link_addresses::published(nodes, &last_known);
            reserved.extend(published.into_values().flatten());
        }
        reserved
    }
}

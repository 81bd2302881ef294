//! Keeps a node's own address while its kubelet reports a Service's as the `InternalIP`.
//!
//! On Talos, the kubelet gets the node's lowest address. Refusing that VIP would remove it from the node, upon which
//! the kubelet would report the old address again, and so on.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_kubernetes::nodes::{Node, Nodes};
use kube_vip_kubernetes::services::Services;
use tokio::sync::watch;
use tracing::warn;

use crate::config::is_network;
use crate::sources::links::Links;
use crate::sources::peer_annotation;

/// The agent's own node.
pub(super) struct LocalNode {
    pub(super) name: String,
    pub(super) interface: String,
    pub(super) links: watch::Receiver<Links>,
}

/// Passes the Nodes on with their own addresses.
pub(super) fn follow(
    mut nodes: watch::Receiver<Option<Nodes>>,
    mut services: watch::Receiver<Option<Services>>,
    local: LocalNode,
) -> watch::Receiver<Option<Nodes>> {
    let (sender, receiver) = watch::channel(None);
    let mut corrector = Corrector { local, replaced: BTreeMap::new() };

    tokio::spawn(async move {
        loop {
            let known = services.borrow_and_update().clone();
            let mut current = nodes.borrow_and_update().clone();
            if let Some(nodes) = &mut current {
                corrector.correct(nodes, known.as_ref());
            }
            if *sender.borrow() != current {
                sender.send_replace(current);
            }

            tokio::select! {
                () = sender.closed() => return,
                Ok(()) = nodes.changed() => {}
                Ok(()) = services.changed(), if known.is_none() => {}
            }
        }
    });
    receiver
}

struct Corrector {
    local: LocalNode,
    /// The own address, by node and reported VIP. A kubelet may report the VIP for longer than its Service exists.
    replaced: BTreeMap<(String, IpAddr), IpAddr>,
}

impl Corrector {
    /// Replaces each node address that is really a Service's with the node's own. `services` is
    /// `None` until they are listed.
    fn correct(&mut self, nodes: &mut Nodes, services: Option<&Services>) {
        let replaced_before = std::mem::take(&mut self.replaced);
        for (name, node) in nodes {
            for (index, reported) in node.addresses.clone().into_iter().enumerate() {
                let key = (name.clone(), reported);
                if let Some(own) = replaced_before.get(&key) {
                    node.addresses[index] = *own;
                    self.replaced.insert(key, *own);
                    continue;
                }

                let Some(own) = self.other_address(name, node, reported) else { continue };
                // Until the Services are known, the replacement is provisional.
                if let Some(services) = services {
                    if !is_service_address(services, reported) {
                        continue;
                    }
                    warn!(
                        "the kubelet of {name} reports a Service's address, {reported}, as its \
                         InternalIP; restart it with --node-ip {own}"
                    );
                    self.replaced.insert(key, own);
                }
                node.addresses[index] = own;
            }
        }
    }

    /// The address by which the node's agent is known, if that is not the `reported` one.
    fn other_address(&self, name: &str, node: &Node, reported: IpAddr) -> Option<IpAddr> {
        let mut known = peer_annotation::node_addresses(node);
        if known.is_empty() && name == self.local.name {
            known = self.local.addresses_instead_of(reported);
        }

        if known.contains(&reported) {
            return None;
        }
        known.into_iter().find(|address| address.is_ipv4() == reported.is_ipv4())
    }
}

impl LocalNode {
    /// The uplink's addresses, if this host no longer has the reported one. A stopped agent has handed its VIPs over.
    fn addresses_instead_of(&self, reported: IpAddr) -> Vec<IpAddr> {
        let links = self.links.borrow();
        let mut all = links.values().flat_map(|link| &link.addresses);
        if all.any(|address| address.addr() == reported) {
            return Vec::new();
        }

        let Some(uplink) = links.get(&self.interface) else { return Vec::new() };
        uplink
            .addresses
            .iter()
            .filter(|address| is_network(address))
            .map(ipnet::IpNet::addr)
            .collect()
    }
}

fn is_service_address(services: &Services, address: IpAddr) -> bool {
    let mut entries = services.values().flat_map(|service| &service.ingress);
    entries.any(|entry| entry.address() == Some(address))
}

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

/// Spawns a task that republishes `nodes` with their addresses corrected: where a kubelet reports a Service's VIP as
/// the node's address, the node's real address is put in its place.
pub(super) fn follow(
    mut nodes: watch::Receiver<Option<Nodes>>,
    mut services: watch::Receiver<Option<Services>>,
    local: LocalNode,
) -> watch::Receiver<Option<Nodes>> {
    let (sender, receiver) = watch::channel(None);
    let mut corrector = Corrector { local, replaced: BTreeMap::new() };

    tokio::spawn(async move {
        loop {
            let listed_services = services.borrow_and_update().clone();
            let mut current = nodes.borrow_and_update().clone();
            if let Some(nodes) = &mut current {
                corrector.correct(nodes, listed_services.as_ref());
            }
            if *sender.borrow() != current {
                sender.send_replace(current);
            }

            tokio::select! {
                () = sender.closed() => return,
                Ok(()) = nodes.changed() => {}
                // Of the Services' changes, only their first list triggers a correction.
                Ok(()) = services.changed(), if listed_services.is_none() => {}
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
    /// Replaces each address in `nodes` that is really a Service's VIP with the node's own address. `services` is
    /// `None` until they have been listed.
    fn correct(&mut self, nodes: &mut Nodes, services: Option<&Services>) {
        let replaced_before = std::mem::take(&mut self.replaced);
        for (name, node) in nodes {
            for (index, reported) in node.addresses.clone().into_iter().enumerate() {
                let key = (name.clone(), reported);
                // An earlier replacement stays, because a kubelet may report a VIP for longer than its Service exists.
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

    /// Returns the address that the node's agent says it has, in the IP version of `reported`, which is the kubelet's
    /// claim. Returns `None` if the two agree, or the agent's address is unknown.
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
    /// Returns the uplink's addresses as replacements for the address that the kubelet has `reported`, or nothing if
    /// this host still has that address. It may have been a VIP, which a stopping agent has handed over to another
    /// node.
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

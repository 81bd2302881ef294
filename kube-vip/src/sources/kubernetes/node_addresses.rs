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
        let earlier_replacements = std::mem::take(&mut self.replaced);
        for (name, node) in nodes {
            for (index, reported) in node.addresses.clone().into_iter().enumerate() {
                // An earlier replacement stays, because a kubelet may report a VIP for longer than its Service exists.
                let key = (name.clone(), reported);
                if let Some(&own_address) = earlier_replacements.get(&key) {
                    node.addresses[index] = own_address;
                    self.replaced.insert(key, own_address);
                    continue;
                }

                // Each agent knows its node's real addresses. Go on only if the kubelet has reported a different one.
                let Some(own_address) = self.conflicting_agent_address(name, node, reported) else {
                    continue;
                };
                match services {
                    // Until the Services are known, `reported` may be a VIP. Replace it, but do not remember that.
                    None => node.addresses[index] = own_address,
                    Some(services) if is_service_address(services, reported) => {
                        warn!(
                            "the kubelet of {name} reports a Service's address, {reported}, as its \
                             InternalIP; restart it with --node-ip {own_address}"
                        );
                        self.replaced.insert(key, own_address);
                        node.addresses[index] = own_address;
                    }
                    Some(_) => {}
                }
            }
        }
    }

    /// Compares the address that a node's kubelet has `reported` with those that the node's agent knows as its own.
    /// Returns the agent's address of the same IP version if the two disagree, and `None` if they agree or it has none.
    fn conflicting_agent_address(
        &self,
        name: &str,
        node: &Node,
        reported: IpAddr,
    ) -> Option<IpAddr> {
        // Agents publish their addresses in an annotation. Until this agent has done so, use those of its own uplink.
        // That list is empty if this host has the `reported` address.
        let mut agent_addresses = peer_annotation::node_addresses(node);
        if agent_addresses.is_empty() && name == self.local.name {
            agent_addresses = self.local.uplink_addresses_unless_assigned(reported);
        }

        if agent_addresses.contains(&reported) {
            return None;
        }
        agent_addresses.into_iter().find(|address| address.is_ipv4() == reported.is_ipv4())
    }
}

impl LocalNode {
    /// Returns the uplink's addresses, except /32, /128, loopback and link-local ones. They are the candidates to
    /// replace the address that the kubelet has `reported` for this node. Returns none if this host really has that
    /// address.
    ///
    /// The host may lack that address because it was a VIP, which a stopping agent has handed over to another node.
    fn uplink_addresses_unless_assigned(&self, reported: IpAddr) -> Vec<IpAddr> {
        let links = self.links.borrow();
        let is_assigned =
            links.values().flat_map(|link| &link.addresses).any(|net| net.addr() == reported);
        if is_assigned {
            return Vec::new();
        }

        let Some(uplink) = links.get(&self.interface) else { return Vec::new() };
        let with_subnet = uplink.addresses.iter().filter(|net| is_network(net));
        with_subnet.map(ipnet::IpNet::addr).collect()
    }
}

fn is_service_address(services: &Services, address: IpAddr) -> bool {
    let mut entries = services.values().flat_map(|service| &service.ingress);
    entries.any(|entry| entry.address() == Some(address))
}

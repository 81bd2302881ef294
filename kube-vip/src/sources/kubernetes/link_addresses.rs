//! Node addresses on additional interfaces, which the Node status lacks. Agents publish them in an annotation, so
//! that they can reach each other on every link that has VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use kube_vip_kubernetes::nodes::Nodes;
use tokio::sync::watch;

use crate::config::{Config, Peer, is_network};
use crate::sources::links::Links;
use crate::sources::peer_annotation;
use crate::sources::routes::next_hops::NextHops;

/// How many addresses, subnets and routers a node publishes, of each.
const MAX_ADDRESSES: usize = 16;

/// What other agents must know of this node's networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnNetworks {
    /// Those with a subnet that are neither its main addresses nor in its Pod CIDRs.
    pub(crate) addresses: Vec<IpAddr>,
    subnets: Vec<IpNet>,
    routers: BTreeSet<IpAddr>,
}

impl OwnNetworks {
    fn new(local: &Peer, links: &Links, next_hops: &NextHops) -> Self {
        let is_for_pods =
            |subnet: &&IpNet| local.pods.iter().any(|pods| pods.contains(&subnet.addr()));
        let own = || subnets(links).filter(|subnet| !is_for_pods(subnet));
        let additional =
            own().map(IpNet::addr).filter(|address| !local.addresses.contains(address));
        Self {
            addresses: additional.take(MAX_ADDRESSES).collect(),
            subnets: own().map(IpNet::trunc).take(MAX_ADDRESSES).collect(),
            routers: next_hops.all.clone(),
        }
    }

    /// The subnets, and the routers as single addresses. Pod networks route through every other node, by its address or
    /// the first of its Pod CIDR; those are reserved anyway, and would crowd out the rest.
    pub(crate) fn subnets_and_routers(&self, nodes: &Nodes) -> Vec<IpNet> {
        let mut routers = self.routers.clone();
        for node in nodes.values() {
            for address in
                node.addresses.iter().copied().chain(node.pods.iter().map(IpNet::network))
            {
                routers.remove(&address);
            }
        }
        let routers = routers.into_iter().take(MAX_ADDRESSES).map(IpNet::from);
        self.subnets.iter().copied().chain(routers).collect()
    }
}

/// Follows this node's networks, because an interface or route may be added while the agent runs.
pub(super) fn watch_own(
    local: Peer,
    mut links: watch::Receiver<Links>,
    mut next_hops: watch::Receiver<NextHops>,
) -> watch::Receiver<OwnNetworks> {
    let (sender, receiver) =
        watch::channel(OwnNetworks::new(&local, &links.borrow(), &next_hops.borrow()));
    tokio::spawn(async move {
        loop {
            tokio::select! {
                Ok(()) = links.changed() => {}
                Ok(()) = next_hops.changed() => {}
                () = sender.closed() => return,
            }
            let networks = OwnNetworks::new(&local, &links.borrow(), &next_hops.borrow());
            if networks != *sender.borrow() {
                sender.send_replace(networks);
            }
        }
    });
    receiver
}

/// Addresses on additional interfaces, by node name.
pub(super) type LinkAddresses = BTreeMap<String, Vec<IpAddr>>;

/// Returns the addresses on additional interfaces that each node's agent has published in a Node annotation. A stopping
/// agent removes its annotation but may leave its data plane running, so its `last_known` addresses are kept.
pub(super) fn published(nodes: &Nodes, last_known: &LinkAddresses) -> LinkAddresses {
    let mut published = LinkAddresses::new();
    for (name, node) in nodes {
        if let Some(addresses) = peer_annotation::link_addresses(node) {
            published.insert(name.clone(), addresses);
        } else if let Some(addresses) = last_known.get(name) {
            published.insert(name.clone(), addresses.clone());
        }
    }
    published
}

/// Returns for each remote peer those of its `published` additional addresses that are in one of this node's subnets,
/// and so can be reached directly.
pub(super) fn on_link_peer_addresses(
    config: &Config,
    links: &Links,
    published: &LinkAddresses,
) -> LinkAddresses {
    let mut by_peer = LinkAddresses::new();
    for peer in &config.remote_peers {
        let Some(addresses) = published.get(&peer.id) else { continue };
        let on_link = addresses.iter().copied().filter(|address| is_neighbour(links, *address));
        by_peer.insert(peer.id.clone(), on_link.collect());
    }
    by_peer
}

fn is_neighbour(links: &Links, address: IpAddr) -> bool {
    subnets(links).any(|subnet| subnet.contains(&address) && subnet.addr() != address)
}

/// Returns the addresses of all interfaces with their prefix lengths, except /32, /128, loopback and link-local ones.
pub(super) fn subnets(links: &Links) -> impl Iterator<Item = &IpNet> {
    links.values().flat_map(|link| &link.addresses).filter(|address| is_network(address))
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::annotation::SERVICES_PEER;
    use kube_vip_kubernetes::nodes::Node;
    use kube_vip_quorum::transport::Keys;

    use super::*;
    use crate::testing::link as numbered;

    fn links() -> Links {
        let link = |addresses: &[&str]| numbered(2, addresses);
        let links = [
            ("cni0", link(&["10.244.1.1/24"])),
            ("eth0", link(&["10.0.0.1/24", "fe80::1/64"])),
            ("eth1", link(&["10.1.0.1/24", "10.1.0.9/32", "fd01::1/64"])),
        ];
        links.map(|(name, link)| (name.to_owned(), link)).into()
    }

    fn config() -> Config {
        let text = "localPeer: {id: n1, address: 10.0.0.1, podCIDR: 10.244.1.0/24}\n\
                    remotePeers: [{id: n2, address: 10.0.0.2}]\ninterface: eth0\nvip: 10.0.0.9\n";
        Config::parse(text, "test", "n1").unwrap()
    }

    #[test]
    fn a_node_publishes_the_addresses_that_its_object_lacks() {
        let published: Vec<_> =
            OwnNetworks::new(&config().local_peer, &links(), &NextHops::default())
                .addresses
                .iter()
                .map(ToString::to_string)
                .collect();
        assert_eq!(published, ["10.1.0.1", "fd01::1"]);
    }

    #[test]
    fn published_addresses_apply_on_shared_links_until_replaced() {
        let key = Keys::random().unwrap().public();
        let nodes = |addresses: Option<&str>| {
            let card =
                |published| format!(r#"{{"port":10001,"key":"{key}","addresses":[{published}]}}"#);
            let peers =
                addresses.map(|published| (SERVICES_PEER, card(published))).into_iter().collect();
            Nodes::from([("n2".to_owned(), Node { peers, ..Node::default() })])
        };
        let known = |addresses, before: &_| {
            on_link_peer_addresses(&config(), &links(), &published(&nodes(addresses), before))
        };
        let first = known(Some(r#""10.1.0.2","192.0.2.1","10.1.0.1""#), &BTreeMap::new());
        assert_eq!(first["n2"], ["10.1.0.2".parse::<IpAddr>().unwrap()]);
        assert_eq!(known(None, &first), first, "its agent has ended");
        assert_eq!(known(Some(""), &first)["n2"], [] as [IpAddr; 0]);
        assert!(known(None, &BTreeMap::new()).is_empty());
    }
}

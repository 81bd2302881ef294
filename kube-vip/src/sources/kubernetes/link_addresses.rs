//! Node addresses on additional interfaces, which the Node status lacks. Agents publish them in an annotation, so
//! that they can reach each other on every link that has VIPs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use kube_vip_kubernetes::nodes::Nodes;
use tokio::sync::watch;

use crate::config::{Config, Peer, is_network};
use crate::sources::links::Links;
use crate::sources::peer_annotation;

/// Maximum number of addresses that a node publishes.
const MAX_ADDRESSES: usize = 16;

/// Returns a channel with this node's addresses on additional interfaces, which it publishes to its peers. It follows
/// `links`, because an interface for Services may be added while the agent runs.
pub(super) fn watch_own(
    local: Peer,
    mut links: watch::Receiver<Links>,
) -> watch::Receiver<Vec<IpAddr>> {
    let (sender, receiver) = watch::channel(own_addresses(&local, &links.borrow()));
    tokio::spawn(async move {
        while links.changed().await.is_ok() && !sender.is_closed() {
            let addresses = own_addresses(&local, &links.borrow());
            if addresses != *sender.borrow() {
                sender.send_replace(addresses);
            }
        }
    });
    receiver
}

/// Returns this node's additional addresses: those with a subnet that are neither its main addresses nor in its Pod
/// CIDRs.
fn own_addresses(local: &Peer, links: &Links) -> Vec<IpAddr> {
    subnets(links)
        .map(IpNet::addr)
        .filter(|address| !local.addresses.contains(address))
        .filter(|address| !local.pods.iter().any(|network| network.contains(address)))
        .take(MAX_ADDRESSES)
        .collect()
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
            own_addresses(&config().local_peer, &links()).iter().map(ToString::to_string).collect();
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

//! Finds each backend's host and chooses the forwarding path to it.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::Symbol;

use super::features::wireguard;
use super::frontends::side_networks;
use super::vips::Vips;
use super::{
    AlternatePath, Backend, ForwardingPath, HopKind, Node, NodePaths, nat, nodes, peers, seed,
    uplinks,
};
use crate::config::{self, Forwarding, LoadBalancer, Peer};
use crate::view::{Hop, Mac, View};

/// Path cache key: whether IPv4, the VIP's interface, and whether the client IP must be preserved.
type PathKey<'a> = (bool, Option<&'a String>, bool);

/// The most nodes whose paths the frontends share.
const MAX_SHARED_PATHS: usize = 64;

/// Link types that connect a host to its local Pods.
const POD_LINK_KINDS: [&str; 2] = ["veth", "bridge"];

/// The hosts and next hops from which backend paths are chosen.
pub(super) struct Topology<'a> {
    pub(super) view: &'a View,
    pub(super) seed: u64,
    pub(super) nodes: &'a BTreeMap<String, Node>,
    pub(super) detours: &'a BTreeMap<String, AlternatePath>,
    pub(super) vips: &'a Vips,
    /// The addresses of all hosts.
    pub(super) hosts: HashSet<IpAddr>,
    /// See [`side_networks::of`].
    pub(super) side_networks: Vec<(u32, IpNet)>,
    /// Host ids by MAC address, computed lazily.
    by_mac: OnceCell<BTreeMap<Mac, String>>,
    /// For IPv6 and IPv4, computed lazily.
    is_cut_off: [OnceCell<bool>; 2],
    /// Cache of the paths to each node's Pods.
    ways: RefCell<BTreeMap<PathKey<'a>, Arc<NodePaths>>>,
}

impl<'a> Topology<'a> {
    pub(super) fn new(
        view: &'a View,
        nodes: &'a BTreeMap<String, Node>,
        alternate_paths: &'a BTreeMap<String, AlternatePath>,
        vips: &'a Vips,
    ) -> Self {
        let hosts = view.config.peers().flat_map(|peer| &peer.addresses).copied().collect();
        let (by_mac, paths) = (OnceCell::new(), RefCell::default());
        Self {
            view,
            seed: seed::of(view),
            nodes,
            detours: alternate_paths,
            vips,
            hosts,
            side_networks: side_networks::of(view),
            by_mac,
            is_cut_off: Default::default(),
            ways: paths,
        }
    }

    /// Whether several other hosts have an address of this family, and none answers there.
    pub(super) fn is_cut_off(&self, v4: bool) -> bool {
        *self.is_cut_off[usize::from(v4)].get_or_init(|| {
            let addresses =
                self.view.config.probed_peers().filter_map(|it| nodes::primary_address(it, v4));
            let mut hops = addresses.map(|address| self.view.hops.get(&address));
            hops.clone().nth(1).is_some()
                && hops.all(|hop| matches!(hop, Some(Hop::Unresolved { .. })))
        })
    }

    /// Whether an address is a virtual IP.
    pub(super) fn is_virtual(&self, address: &IpAddr) -> bool {
        self.vips.get(address).is_some_and(|vip| !vip.host_address)
    }

    /// The paths to the nodes of a Service port's Pods, for traffic to `vip`.
    ///
    /// In a small cluster, all ports share the paths to all nodes. In a large one, any node's change would then
    /// replace every frontend, and each port that changes alone would keep a copy.
    pub(super) fn node_paths(&self, balancer: &LoadBalancer, vip: IpAddr) -> Arc<NodePaths> {
        let (v4, preserves_client_ip) = (vip.is_ipv4(), nat::preserves_client_ip(balancer));
        let config = &self.view.config;
        let path = |peer: &Peer| match peers::unusable(self.view, self.seed, peer, v4) {
            _ if peer.id == config.local_peer.id => ForwardingPath::Here,
            None => self.to_peer(peer, vip),
            Some(why) if preserves_client_ip => ForwardingPath::None(why),
            Some(why) => {
                nat::path_to_pods(self.view, peer, v4).unwrap_or(ForwardingPath::None(why))
            }
        };
        let entry = |peer: &Peer| (peer.id.clone(), path(peer));
        if config.remote_peers.len() > MAX_SHARED_PATHS {
            let nodes = balancer.backends.iter().filter_map(|it| it.node.as_deref());
            let peer = |node| {
                let is_local = node == config.local_peer.id;
                if is_local { Some(&config.local_peer) } else { config.remote_peer(node) }
            };
            return Arc::new(nodes.filter_map(peer).map(entry).collect());
        }
        let key = (v4, config.interface_of(&vip), preserves_client_ip);
        let mut known = self.ways.borrow_mut();
        Arc::clone(
            known.entry(key).or_insert_with(|| Arc::new(config.peers().map(entry).collect())),
        )
    }

    /// Determines a backend's host and forwarding path.
    pub(super) fn of(
        &self,
        balancer: &LoadBalancer,
        backend: &config::Backend,
        vip: IpAddr,
    ) -> Backend {
        let Self { view, nodes, detours: alternate_paths, .. } = *self;
        let config = &view.config;
        let address = backend.address;
        let at =
            |node: Option<&str>, path| Backend::new(node.map(Symbol::from), backend.weight, path);
        let local = &config.local_peer;
        let own = || {
            view.links.values().any(|link| link.addresses.iter().any(|net| net.addr() == address))
        };
        if local.addresses.contains(&address) || own() && !self.is_virtual(&address) {
            let path = if own() {
                ForwardingPath::Here
            } else {
                ForwardingPath::None(format!("{address} is no longer assigned to this host"))
            };
            return at(Some(&local.id), path);
        }
        let method = balancer.forwarding;
        let excluded = |why: &str| {
            ForwardingPath::None(format!("forwardingMethod is {}: {why}", method.word()))
        };
        let node = backend.node.as_deref();
        let host = node.or_else(|| self.host_of(address));
        if host == Some(&local.id) {
            // A local Pod, which the kernel routes to.
            return at(host, ForwardingPath::Here);
        }
        let named = host.filter(|_| !self.hosts.contains(&address));
        let runs_on = |peer: &&Peer| Some(&*peer.id) == host || peer.addresses.contains(&address);
        let peer = match named {
            Some(host) => config.remote_peer(host),
            None => config.remote_peers.iter().find(runs_on),
        };
        let path = match (method, peer) {
            _ if config.wireguard.is_some() => wireguard::forwarding_path(view, balancer),
            _ if method != Forwarding::Local && view.forwards.is_some() => {
                let forwards = view.forwards.clone().unwrap_or_default();
                nat::by_nftables(view, &forwards, address)
            }
            (Forwarding::Local, _) => excluded("only backends on this host are used"),
            (Forwarding::Masquerade, _) | (Forwarding::Auto, None) => {
                nat::forwarding_path(view, balancer, address, node)
            }
            (Forwarding::Tunnel | Forwarding::DirectRoute, None) => {
                excluded("the backend is not on a peer")
            }
            (_, Some(peer)) => {
                let v4 = address.is_ipv4();
                let hop = nodes.get(&peer.id).and_then(|node| node.hop(v4));
                let through = hop.map(|hop| hop.through);
                let obstacle = peers::unusable_for(view, self.seed, balancer, peer, v4)
                    .or_else(|| peers::missing_frontend_error(view, balancer, peer, vip));
                match (through, obstacle) {
                    (Some(HopKind::Tunnel), _) if method == Forwarding::DirectRoute => {
                        excluded("the peer can only be reached through a tunnel")
                    }
                    (Some(HopKind::Link), None) if method == Forwarding::Tunnel => {
                        let tunnel = alternate_paths.get(&AlternatePath::tunnel(&peer.id));
                        match tunnel.and_then(|tunnel| tunnel.hop(v4)) {
                            Some(_) => ForwardingPath::Tunnel,
                            None => excluded("this host or the peer has no address of the family"),
                        }
                    }
                    (_, None) => self.to_peer(peer, vip),
                    // Fall back to NAT, as for a host without an agent.
                    (_, Some(why)) if method == Forwarding::Auto => {
                        match nat::forwarding_path(view, balancer, address, node) {
                            ForwardingPath::None(_) => ForwardingPath::None(why),
                            path => path,
                        }
                    }
                    (_, Some(why)) => ForwardingPath::None(why),
                }
            }
            (Forwarding::Bypass, None) => excluded("packets are left to the kernel"),
        };
        at(peer.map(|peer| peer.id.as_str()), path)
    }

    /// Infers a backend's host from the Pod CIDRs, or else from the next hop to its address.
    fn host_of(&self, address: IpAddr) -> Option<&str> {
        let (view, config) = (self.view, &self.view.config);
        let has_pod = |peer: &&Peer| peer.pods.iter().any(|range| range.contains(&address));
        if let Some(peer) = config.peers().find(has_pod) {
            return Some(&peer.id);
        }
        match view.hops.get(&address)? {
            Hop::Neighbour { mac, interface } if uplinks::is_uplink_index(view, *interface) => {
                self.by_mac.get_or_init(|| nodes::senders(view)).get(mac).map(String::as_str)
            }
            Hop::Neighbour { interface, .. } | Hop::Unresolved { interface } => {
                let mut links = view.links.values().filter(|link| link.index == *interface);
                let is_of_pods = links.any(|link| POD_LINK_KINDS.contains(&link.kind.as_str()));
                let is_here = is_of_pods && !uplinks::is_uplink_index(view, *interface);
                is_here.then_some(&*config.local_peer.id)
            }
            Hop::Routed { gateway, .. } => {
                let mut peers = config.remote_peers.iter();
                Some(&*peers.find(|peer| peer.addresses.contains(gateway))?.id)
            }
            Hop::Here | Hop::Unreachable => None,
        }
    }

    /// The path to a usable peer, for traffic to `vip`.
    pub(super) fn to_peer(&self, peer: &Peer, vip: IpAddr) -> ForwardingPath {
        // However a packet reached the peer, its reply would leave by the VIP's link.
        if let Some(name) = self.view.config.interface_of(&vip)
            && let Some(link) = self.view.links.get(name)
            && self.view.dead_links().has_peer(&peer.id, link.index)
        {
            return ForwardingPath::None(format!("{} does not answer on {name}", peer.id));
        }

        let v4 = vip.is_ipv4();
        match self.nodes.get(&peer.id).and_then(|node| node.hop(v4)) {
            Some(_) => self.over_link(vip, peer).map_or(ForwardingPath::Peer, ForwardingPath::Link),
            None => ForwardingPath::None(nodes::no_next_hop_reason(self.view, peer, v4)),
        }
    }

    /// The name of the alternate path to a peer over the VIP's link, if there is one.
    fn over_link(&self, vip: IpAddr, peer: &Peer) -> Option<String> {
        if self.detours.is_empty() {
            return None;
        }
        let interface = self.view.config.interface_of(&vip)?;
        let name = AlternatePath::over(interface, &peer.id);
        let hop = self.detours.get(&name)?.hop(vip.is_ipv4())?;
        (hop.interface == self.view.links.get(interface)?.index).then_some(name)
    }
}

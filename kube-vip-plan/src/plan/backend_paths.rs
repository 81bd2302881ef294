//! Finds each backend's host and chooses the forwarding path to it.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::Symbol;

use super::features::wireguard;
use super::frontends::side_networks;
use super::stateful::BlockedPeers;
use super::vips::Vips;
use super::{
    AlternatePath, Backend, ForwardingPath, HopKind, Node, NodePaths, nat, nodes, peers, seed,
    uplinks,
};
use crate::config::{self, Forwarding, LoadBalancer, Peer};
use crate::view::{Hop, Mac, View};

/// What the paths of a Service port depend on.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PathKey<'a> {
    v4: bool,
    interface: Option<&'a String>,
    preserves_client_ip: bool,
    avoids_blocked_peers: bool,
}

/// The most nodes whose paths the frontends share.
const MAX_SHARED_PATHS: usize = 64;

/// Link types that connect a host to its local Pods.
const POD_LINK_KINDS: [&str; 2] = ["veth", "bridge"];

/// The hosts and next hops from which backend paths are chosen.
pub(super) struct Topology<'a> {
    pub(super) view: &'a View,
    pub(super) seed: u64,
    pub(super) nodes: &'a BTreeMap<String, Node>,
    pub(super) alternate_paths: &'a BTreeMap<String, AlternatePath>,
    pub(super) vips: &'a Vips,
    /// The addresses of all hosts.
    pub(super) host_addresses: HashSet<IpAddr>,
    /// See [`side_networks::find`].
    pub(super) side_networks: Vec<(u32, IpNet)>,
    pub(super) blocked_peers: BlockedPeers<'a>,
    /// Host ids by MAC address, computed lazily.
    hosts_by_mac: OnceCell<BTreeMap<Mac, String>>,
    /// For IPv6 and IPv4, computed lazily.
    is_cut_off: [OnceCell<bool>; 2],
    /// Cache of the paths to each node's Pods.
    path_cache: RefCell<BTreeMap<PathKey<'a>, Arc<NodePaths>>>,
}

impl<'a> Topology<'a> {
    pub(super) fn new(
        view: &'a View,
        nodes: &'a BTreeMap<String, Node>,
        alternate_paths: &'a BTreeMap<String, AlternatePath>,
        vips: &'a Vips,
    ) -> Self {
        let host_addresses =
            view.config.peers().flat_map(|peer| &peer.addresses).copied().collect();

        Self {
            view,
            seed: seed::from_view(view),
            nodes,
            alternate_paths,
            vips,
            host_addresses,
            side_networks: side_networks::find(view),
            blocked_peers: BlockedPeers::of(view),
            hosts_by_mac: OnceCell::new(),
            is_cut_off: Default::default(),
            path_cache: RefCell::default(),
        }
    }

    /// Whether this host seems isolated in IPv4 (if `v4`) or IPv6: at least two peers have an address of that family,
    /// and none of them answers ARP or neighbour discovery. The result is cached.
    pub(super) fn is_cut_off(&self, v4: bool) -> bool {
        *self.is_cut_off[usize::from(v4)].get_or_init(|| {
            let peers = self.view.config.probed_peers();
            let mut addresses = peers.filter_map(|peer| nodes::primary_address(peer, v4));

            let has_several = addresses.clone().nth(1).is_some();
            has_several && addresses.all(|address| self.view.is_unresolved(&address))
        })
    }

    /// Whether an address is a virtual IP.
    pub(super) fn is_vip(&self, address: &IpAddr) -> bool {
        self.vips.get(address).is_some_and(|vip| !vip.host_address)
    }

    /// The paths to the nodes of a Service port's Pods, for traffic to `vip`.
    ///
    /// In a small cluster, the result is a cached map of all nodes, which the ports share. In a large one, each port
    /// gets a map of only its own nodes. A map of all nodes would cost too much there: a change to any node would alter
    /// every frontend, and each port that is replanned on its own would hold another copy of the map.
    pub(super) fn node_paths(&self, balancer: &LoadBalancer, vip: IpAddr) -> Arc<NodePaths> {
        let config = &self.view.config;
        if config.remote_peers.len() > MAX_SHARED_PATHS {
            let nodes = balancer.backends.iter().filter_map(|backend| backend.node.as_deref());
            let hosts = nodes.filter_map(|node| self.find_host(node));
            return self.paths_to_nodes(hosts, balancer, vip);
        }

        let key = PathKey {
            v4: vip.is_ipv4(),
            interface: config.interface_of(&vip),
            preserves_client_ip: nat::preserves_client_ip(balancer),
            avoids_blocked_peers: self.blocked_peers.applies_to(self.view, balancer),
        };
        let mut cache = self.path_cache.borrow_mut();
        let paths =
            cache.entry(key).or_insert_with(|| self.paths_to_nodes(config.peers(), balancer, vip));
        Arc::clone(paths)
    }

    fn find_host(&self, id: &str) -> Option<&'a Peer> {
        let config = &self.view.config;
        if id == config.local_peer.id {
            return Some(&config.local_peer);
        }
        config.remote_peer(id)
    }

    fn paths_to_nodes(
        &self,
        hosts: impl Iterator<Item = &'a Peer>,
        balancer: &LoadBalancer,
        vip: IpAddr,
    ) -> Arc<NodePaths> {
        let paths = hosts.map(|host| (host.id.clone(), self.path_to_node(host, balancer, vip)));
        Arc::new(paths.collect())
    }

    /// Chooses how packets for `vip` reach the Pods on `host`.
    ///
    /// They are normally forwarded to the load balancer on that host. If it cannot take them, this host uses NAT
    /// instead, unless the Service must preserve the client's address.
    fn path_to_node(&self, host: &Peer, balancer: &LoadBalancer, vip: IpAddr) -> ForwardingPath {
        if host.id == self.view.config.local_peer.id {
            return ForwardingPath::Here;
        }

        let Some(reason) = self.forwarding_obstacle(balancer, host, vip.is_ipv4()) else {
            return self.path_to_peer(host, vip);
        };

        if nat::preserves_client_ip(balancer) {
            return ForwardingPath::None(reason);
        }
        nat::path_to_pods(self.view, host, vip.is_ipv4()).unwrap_or(ForwardingPath::None(reason))
    }

    /// Explains why the packets of `balancer` cannot be forwarded to `peer` over IPv4 (if `v4`) or IPv6. Returns `None`
    /// if they can.
    pub(super) fn forwarding_obstacle(
        &self,
        balancer: &LoadBalancer,
        peer: &Peer,
        v4: bool,
    ) -> Option<String> {
        peers::unusable_reason_for_balancer(self.view, self.seed, balancer, peer, v4).or_else(
            || self.blocked_peers.describe_blocking_firewall(self.view, balancer, peer, v4),
        )
    }

    /// Finds the host on which a backend runs, and the path by which packets for `vip` get there. The result has no
    /// health state yet.
    pub(super) fn locate_backend(
        &self,
        balancer: &LoadBalancer,
        backend: &config::Backend,
        vip: IpAddr,
    ) -> Backend {
        let local_id = &self.view.config.local_peer.id;
        if let Some(path) = self.path_to_own_address(backend.address) {
            return Backend::new(Some(local_id.into()), backend.weight, path);
        }

        let host_id = backend.node.as_deref().or_else(|| self.infer_host(backend.address));
        if host_id == Some(local_id) {
            // The backend is a Pod on this host, to which the kernel has a route.
            return Backend::new(Some(local_id.into()), backend.weight, ForwardingPath::Here);
        }

        let peer = self.find_peer(host_id, backend.address);
        let path = self.remote_path(balancer, backend, peer, vip);
        Backend::new(peer.map(|peer| Symbol::from(&peer.id)), backend.weight, path)
    }

    /// The path to a backend whose address belongs to this host: local delivery, or no path if the address is
    /// configured for this host but missing from its interfaces. Returns `None` for any other address.
    fn path_to_own_address(&self, address: IpAddr) -> Option<ForwardingPath> {
        let is_configured = self.view.config.local_peer.addresses.contains(&address);
        let is_assigned = self.view.is_assigned(address);

        // A VIP does not belong to this host merely because it is assigned here at the moment.
        if is_assigned && (is_configured || !self.is_vip(&address)) {
            return Some(ForwardingPath::Here);
        }
        if is_configured {
            let reason = format!("{address} is no longer assigned to this host");
            return Some(ForwardingPath::None(reason));
        }
        None
    }

    /// Finds the peer on which a backend runs, by the host's `id` if that is known, or by the backend's `address`.
    fn find_peer(&self, id: Option<&str>, address: IpAddr) -> Option<&'a Peer> {
        let config = &self.view.config;
        // If no host has the address, as with a Pod's, only the id can match.
        if let Some(id) = id
            && !self.host_addresses.contains(&address)
        {
            return config.remote_peer(id);
        }

        config
            .remote_peers
            .iter()
            .find(|peer| Some(peer.id.as_str()) == id || peer.addresses.contains(&address))
    }

    /// Chooses the path to a backend that is not on this host. `peer` is the backend's host, if that is a member of the
    /// cluster. `ForwardingPath::None` means that the backend cannot be used, and carries the reason.
    fn remote_path(
        &self,
        balancer: &LoadBalancer,
        backend: &config::Backend,
        peer: Option<&Peer>,
        vip: IpAddr,
    ) -> ForwardingPath {
        let view = self.view;
        let method = balancer.forwarding;

        if view.config.wireguard.is_some() {
            return wireguard::forwarding_path(view, balancer);
        }
        // The nftables data plane reaches all remote backends by NAT. `view.forwards` is `Some` only with that data
        // plane, and says whether the kernel's IP forwarding works.
        if let Some(ip_forwarding) = &view.forwards
            && method != Forwarding::Local
        {
            return nat::nftables_path(view, ip_forwarding, backend.address);
        }

        match (method, peer) {
            (Forwarding::Local, _) => ruled_out_by(method, "only backends on this host are used"),
            (Forwarding::Masquerade, _) | (Forwarding::Auto, None) => {
                nat::forwarding_path(view, balancer, backend.address, backend.node.as_deref())
            }
            (Forwarding::Tunnel | Forwarding::DirectRoute, None) => {
                ruled_out_by(method, "the backend is not on a peer")
            }
            (Forwarding::Bypass, None) => ruled_out_by(method, "packets are left to the kernel"),
            (_, Some(peer)) => self.path_via_peer(balancer, backend, peer, vip),
        }
    }

    /// Chooses the path to a backend that runs on `peer`. If the load balancer's forwarding method or the peer's state
    /// rules out every path, the result is `ForwardingPath::None` with the reason.
    fn path_via_peer(
        &self,
        balancer: &LoadBalancer,
        backend: &config::Backend,
        peer: &Peer,
        vip: IpAddr,
    ) -> ForwardingPath {
        let method = balancer.forwarding;
        let v4 = backend.address.is_ipv4();
        let default_hop = self.nodes.get(&peer.id).and_then(|node| node.hop(v4));
        let hop_kind = default_hop.map(|hop| hop.through);

        if method == Forwarding::DirectRoute && hop_kind == Some(HopKind::Tunnel) {
            return ruled_out_by(method, "the peer can only be reached through a tunnel");
        }

        // If the peer cannot take forwarded packets, NAT may still reach the backend.
        let obstacle = self
            .forwarding_obstacle(balancer, peer, v4)
            .or_else(|| peers::missing_frontend_error(self.view, balancer, peer, vip));
        if let Some(reason) = obstacle {
            return self.nat_fallback(balancer, backend).unwrap_or(ForwardingPath::None(reason));
        }

        if method == Forwarding::Tunnel && hop_kind == Some(HopKind::Link) {
            return self.forced_tunnel(peer, v4);
        }
        self.path_to_peer(peer, vip)
    }

    /// The path to an on-link peer for a load balancer whose forwarding method demands a tunnel, over IPv4 if `v4` and
    /// else over IPv6.
    fn forced_tunnel(&self, peer: &Peer, v4: bool) -> ForwardingPath {
        let tunnel = self.alternate_paths.get(&AlternatePath::tunnel(&peer.id));
        if tunnel.is_some_and(|tunnel| tunnel.hop(v4).is_some()) {
            return ForwardingPath::Tunnel;
        }
        ruled_out_by(Forwarding::Tunnel, "this host or the peer has no address of the family")
    }

    /// The NAT path to a backend whose host cannot take forwarded packets. `None` if the forwarding method is not
    /// `Auto`, or if NAT is impossible too.
    fn nat_fallback(
        &self,
        balancer: &LoadBalancer,
        backend: &config::Backend,
    ) -> Option<ForwardingPath> {
        if balancer.forwarding != Forwarding::Auto {
            return None;
        }

        match nat::forwarding_path(self.view, balancer, backend.address, backend.node.as_deref()) {
            ForwardingPath::None(_) => None,
            path => Some(path),
        }
    }

    /// Infers the name of the host on which a backend runs: from the hosts' Pod CIDRs, or else from the kernel's next
    /// hop to the backend's address.
    fn infer_host(&self, address: IpAddr) -> Option<&str> {
        let view = self.view;
        let config = &view.config;
        for peer in config.peers() {
            if peer.pods.iter().any(|range| range.contains(&address)) {
                return Some(&peer.id);
            }
        }

        match view.hops.get(&address)? {
            Hop::Neighbour { mac, interface } if uplinks::is_uplink_index(view, *interface) => {
                // A neighbour on an uplink is the peer that has this MAC address, if any.
                let peers_by_mac = self.hosts_by_mac.get_or_init(|| nodes::hosts_by_mac(view));
                peers_by_mac.get(mac).map(String::as_str)
            }
            Hop::Neighbour { interface, .. } | Hop::Unresolved { interface } => {
                // A neighbour behind a local veth or bridge is a Pod on this host.
                let mut links = view.links.values().filter(|link| link.index == *interface);
                let is_pod_link = links.any(|link| POD_LINK_KINDS.contains(&link.kind.as_str()));
                let is_here = is_pod_link && !uplinks::is_uplink_index(view, *interface);
                is_here.then_some(&*config.local_peer.id)
            }
            Hop::Routed { gateway, .. } => {
                let router =
                    config.remote_peers.iter().find(|peer| peer.addresses.contains(gateway))?;
                Some(&router.id)
            }
            Hop::Here | Hop::Unreachable => None,
        }
    }

    /// Chooses the path over which packets for `vip` are forwarded to `peer`: over the VIP's own link if such a path is
    /// planned, or else the default path. The caller has checked that the peer accepts forwarded packets.
    ///
    /// The result is `ForwardingPath::None` if the peer does not answer on the VIP's link, or has no next hop.
    pub(super) fn path_to_peer(&self, peer: &Peer, vip: IpAddr) -> ForwardingPath {
        // The peer's replies leave by the VIP's link, so no other path helps if that link is dead.
        if let Some(name) = self.view.config.interface_of(&vip)
            && let Some(link) = self.view.links.get(name)
            && self.view.dead_links().has_peer(&peer.id, link.index)
        {
            return ForwardingPath::None(format!("{} does not answer on {name}", peer.id));
        }

        let v4 = vip.is_ipv4();
        let next_hop = self.nodes.get(&peer.id).and_then(|node| node.hop(v4));
        if next_hop.is_none() {
            return ForwardingPath::None(nodes::no_next_hop_reason(self.view, peer, v4));
        }

        match self.path_over_vip_link(vip, peer) {
            Some(path_name) => ForwardingPath::Link(path_name),
            None => ForwardingPath::Peer,
        }
    }

    /// The name of the planned path to `peer` over the VIP's link, if there is one and that link works.
    fn path_over_vip_link(&self, vip: IpAddr, peer: &Peer) -> Option<String> {
        if self.alternate_paths.is_empty() {
            return None;
        }

        let interface = self.view.config.interface_of(&vip)?;
        let path_name = AlternatePath::over(interface, &peer.id);
        let next_hop = self.alternate_paths.get(&path_name)?.hop(vip.is_ipv4())?;

        // The path over a failed link stays in the plan, but with the next hop of the default link.
        let vip_link = self.view.links.get(interface)?;
        (next_hop.interface == vip_link.index).then_some(path_name)
    }
}

fn ruled_out_by(method: Forwarding, reason: &str) -> ForwardingPath {
    ForwardingPath::None(format!("forwardingMethod is {}: {reason}", method.word()))
}

//! The configuration of one agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use super::{
    Egress, Election, FeatureOptions, HealthCheck, HttpBalancer, Limits, LoadBalancer,
    LocalClients, Mirror, MssClamp, Network, PortRange, ReplyDevices, Routing, ServicesByName,
    Tunnel, Vip, VipInterface, Vips, WireGuard, XdpMode,
};

/// Default of `abandonedAfter`: long enough for any agent restart.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Default UDP idle timeout. Clients rely on the two minutes of RFC 4787 §4.3 and Linux conntrack.
const UDP_IDLE: Duration = Duration::from_secs(120);

/// A validated agent configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Separates agents on one host; part of the names of pins, locks and sockets.
    pub instance: String,
    /// The primary uplink, and the default interface for VIPs.
    pub interface: String,
    /// Additional interfaces for client and peer traffic.
    pub uplinks: Vec<String>,
    pub reply_devices: ReplyDevices,
    pub local_peer: Peer,
    pub remote_peers: Vec<Peer>,
    /// Peers' addresses on additional links, by peer id.
    pub link_addresses: BTreeMap<String, Vec<IpAddr>>,
    pub vips: Vips,
    /// The Kubernetes Services to serve.
    pub services: ServicesByName,
    /// What Services and the control plane request from the network.
    pub network: Arc<Network>,
    /// BGP or routing table configuration, in those modes.
    pub routing: Option<Routing>,
    /// The tunnels, in WireGuard mode.
    pub wireguard: Option<Arc<WireGuard>>,
    /// Announce by gratuitous ARP and unsolicited neighbour advertisements.
    pub gratuitous_arp: bool,
    /// Probe for a duplicate address before a VIP's first use, and skip the VIP if it is taken.
    pub conflict_detection: bool,
    /// Give no new connections to a backend that fails both clients and a probe.
    pub outlier_detection: bool,
    /// Further options of the optional features; `Arc::default()` has none.
    pub features: Arc<FeatureOptions>,
    /// Time between two announcements after the first burst.
    pub announce_interval: Duration,
    /// Idle timeout of UDP flows.
    pub udp_idle: Duration,
    /// The eBPF programs pass all traffic after this long without an agent.
    pub abandoned_after: Duration,
    pub mss_clamp: MssClamp,
    /// How long a draining backend keeps its flows; `None` is unlimited.
    pub drain_timeout: Option<Duration>,
    /// There are no other hosts; ownership never ends.
    pub single_node: bool,
    /// This host owns the VIPs with `election: file`, or may bootstrap the quorum.
    pub start_as_leader: bool,
    pub election: Election,
    /// L4 load balancers, excluding [`ServicePorts`](super::ServicePorts).
    pub load_balancers: Vec<LoadBalancer>,
    pub http_balancers: Vec<HttpBalancer>,
    /// The address and health check of the local server that serves the VIPs without load balancing.
    pub local_server: Option<(SocketAddr, HealthCheck)>,
    /// The Services whose Pods connect from a VIP.
    pub egress: Arc<Egress>,
    pub mirror: Option<Mirror>,
    pub xdp_mode: XdpMode,
    /// Source ports for NAT from the host's own address.
    pub nat_ports: Option<PortRange>,
    pub local_clients: LocalClients,
    /// The cgroup2 directory for socket load balancing; detected if `None`.
    pub cgroup_root: Option<PathBuf>,
    /// Enable logging on the eBPF programs' slow paths.
    pub log_data_plane: bool,
    /// Leave the data plane running on SIGTERM, for the next agent.
    pub keep_on_exit: bool,
    /// Listen address of the metrics and health endpoints.
    pub prometheus_server: Option<SocketAddr>,
    /// Expose all metrics to remote clients, not only those of Go kube-vip.
    pub prometheus_details: bool,
    /// Port of the health endpoints, on all host addresses.
    pub health_check_port: Option<u16>,
    pub limits: Limits,
    /// Warnings to log, such as for settings that have no effect.
    pub notices: Vec<String>,
}

impl Config {
    /// A host with the defaults, and without VIPs or peers.
    pub fn new(instance: String, interface: String, local_peer: Peer) -> Self {
        Self {
            instance,
            interface,
            uplinks: Vec::new(),
            reply_devices: ReplyDevices::default(),
            local_peer,
            remote_peers: Vec::new(),
            link_addresses: BTreeMap::new(),
            vips: Vips::default(),
            services: ServicesByName::new(),
            network: Arc::default(),
            routing: None,
            wireguard: None,
            gratuitous_arp: true,
            conflict_detection: true,
            outlier_detection: true,
            features: Arc::default(),
            announce_interval: Duration::from_secs(3),
            udp_idle: UDP_IDLE,
            abandoned_after: ABANDONED_AFTER,
            mss_clamp: MssClamp::default(),
            drain_timeout: None,
            single_node: false,
            start_as_leader: false,
            election: Election::default(),
            load_balancers: Vec::new(),
            http_balancers: Vec::new(),
            local_server: None,
            egress: Arc::default(),
            mirror: None,
            xdp_mode: XdpMode::default(),
            nat_ports: None,
            local_clients: LocalClients::default(),
            cgroup_root: None,
            log_data_plane: false,
            keep_on_exit: false,
            prometheus_server: None,
            prometheus_details: false,
            health_check_port: None,
            limits: Limits::default(),
            notices: Vec::new(),
        }
    }

    /// The name of the interface that carries an address; `None` if this host has none for it. An address that is no
    /// VIP gets the default interface.
    pub fn interface_of(&self, address: &IpAddr) -> Option<&String> {
        match self.vips.get(address) {
            Some(vip) => self.interface_for(vip),
            None => Some(&self.interface),
        }
    }

    /// The name of the interface that carries a VIP: its own, or else the default one. `None` if its interface is
    /// missing or has yet to be chosen.
    pub fn interface_for<'a>(&'a self, vip: &'a Vip) -> Option<&'a String> {
        match &vip.interface {
            None => Some(&self.interface),
            Some(VipInterface::Named(name)) => Some(name),
            Some(VipInterface::Auto | VipInterface::OneOf(_) | VipInterface::Missing) => None,
        }
    }

    /// A VIP's WireGuard tunnel.
    pub fn tunnel(&self, vip: &IpAddr) -> Option<&Tunnel> {
        self.wireguard.as_ref()?.tunnels.get(vip).map(Arc::as_ref)
    }

    /// In WireGuard mode, the VIPs that cannot be served because they have no tunnel. Empty in other modes.
    pub fn vips_without_tunnel(&self) -> impl Iterator<Item = &IpAddr> {
        // `take(0)` gives an empty iterator of the same type, which an early return could not.
        let vips_to_check = if self.wireguard.is_some() { self.vips.len() } else { 0 };
        self.vips.addresses().take(vips_to_check).filter(|vip| self.tunnel(vip).is_none())
    }

    /// Whether the configurations are equal apart from VIPs and Services.
    pub fn has_same_rest(&self, other: &Self) -> bool {
        // Copy the two ignored fields from `other`, so that `==` can only find differences in the rest.
        let vips = other.vips.clone();
        let services = other.services.clone();
        Self { vips, services, ..self.clone() } == *other
    }

    /// A copy with IPv6 support turned off, and with the IPv6 VIPs removed, also from the load balancers.
    pub fn of_ipv4(&self) -> Self {
        let mut config = self.clone();
        config.limits.ipv6 = false;

        for vip in self.vips.addresses().filter(|vip| vip.is_ipv6()) {
            config.vips.remove(vip);
        }
        for balancer in &mut config.load_balancers {
            if let Some(vips) = &mut balancer.vips {
                vips.retain(IpAddr::is_ipv4);
            }
        }
        config
    }

    /// All uplinks, starting with the primary.
    pub fn interfaces(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.interface).chain(&self.uplinks)
    }

    /// This host and the others.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        std::iter::once(&self.local_peer).chain(&self.remote_peers)
    }

    /// Another host, by id.
    pub fn remote_peer(&self, id: &str) -> Option<&Peer> {
        // In Kubernetes there may be thousands of peers, and they are sorted by id, so try a binary search first. The
        // peers of a configuration file can be in any order, so a miss must be confirmed by a linear search.
        match self.remote_peers.binary_search_by(|peer| peer.id.as_str().cmp(id)) {
            Ok(index) => self.remote_peers.get(index),
            Err(_) if id == self.local_peer.id => None,
            Err(_) => self.remote_peers.iter().find(|peer| peer.id == id),
        }
    }

    pub fn may_have_agent(&self, node: &str) -> bool {
        !self.features.agentless_nodes.contains(node)
    }

    /// The other hosts that may run an agent: all remote peers, except the nodes that are known to run none.
    pub fn probed_peers(&self) -> impl Iterator<Item = &Peer> + Clone {
        // Fast path for agentless nodes, of which there may be thousands. In Kubernetes, both lists are sorted by name,
        // so such a peer is the next item of `agentless_nodes`, and needs no set lookup.
        let mut agentless_nodes = self.features.agentless_nodes.iter().peekable();
        self.remote_peers.iter().filter(move |peer| {
            if agentless_nodes.peek() == Some(&&peer.id) {
                agentless_nodes.next();
                return false;
            }
            // All remaining peers are looked up in the set, which is correct for any order of the lists.
            self.may_have_agent(&peer.id)
        })
    }
}

/// A member host of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Unique host name.
    pub id: String,
    /// The host's addresses, primary first.
    pub addresses: Vec<IpAddr>,
    /// Port for traffic between agents.
    pub port: u16,
    /// The host's Pod CIDRs, at most one per IP family.
    pub pods: Vec<IpNet>,
}

impl Peer {
    pub const DEFAULT_PORT: u16 = 10000;

    /// Where the host's agent listens.
    pub fn socket_addresses(&self) -> Vec<SocketAddr> {
        self.addresses.iter().map(|ip| SocketAddr::new(*ip, self.port)).collect()
    }
}

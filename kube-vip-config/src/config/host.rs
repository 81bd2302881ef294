//! The configuration of one agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use super::{
    Egress, Election, HealthCheck, HttpBalancer, Limits, LoadBalancer, LocalClients, Mirror,
    MssClamp, Network, PortRange, ReplyDevices, Routing, ServicesByName, Tunnel, Vip, VipInterface,
    Vips, WireGuard, XdpMode,
};

/// Whoever restarts an agent has done so by then.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Below two minutes a NAT must not forget a UDP flow (RFC 4787 §4.3), and Linux's connection
/// tracking does not either, so clients count on it.
const UDP_IDLE: Duration = Duration::from_secs(120);

/// A configuration that has been checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Tells several agents on one host apart: pins, locks and sockets carry it.
    pub instance: String,
    /// The first uplink: VIPs are held and announced there, unless their record names another.
    pub interface: String,
    /// Further interfaces where packets arrive, and through which peers are reached.
    pub uplinks: Vec<String>,
    /// Where replies leave besides.
    pub reply_devices: ReplyDevices,
    /// This host.
    pub local_peer: Peer,
    /// The other hosts.
    pub remote_peers: Vec<Peer>,
    /// Addresses that other hosts have on further links, by id.
    pub link_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The virtual addresses.
    pub vips: Vips,
    /// The Kubernetes Services that are to be served, by VIPs of their own.
    pub services: ServicesByName,
    /// DHCP clients, VLAN links and UPnP mappings.
    pub network: Arc<Network>,
    /// How routers learn of VIPs, where they do.
    pub routing: Option<Routing>,
    /// The tunnels, in WireGuard mode.
    pub wireguard: Option<Arc<WireGuard>>,
    /// Announce by gratuitous ARP and unsolicited neighbour advertisements.
    pub gratuitous_arp: bool,
    /// Leave to others what they answer for when it is first to be owned.
    pub conflict_detection: bool,
    /// Time between two announcements after the first burst.
    pub announce_interval: Duration,
    /// A UDP flow ends when nothing has come for this long.
    pub udp_idle: Duration,
    /// The kernel programs let everything pass once no agent has been there for this long.
    pub abandoned_after: Duration,
    /// Whether clients are told to send smaller TCP segments than backends take.
    pub mss_clamp: MssClamp,
    /// How long a backend that takes no new flows keeps those it has; as long as they live if unset.
    pub drain_timeout: Option<Duration>,
    /// There are no other hosts; ownership never ends.
    pub single_node: bool,
    /// This host owns the VIPs where the files say who does; where the hosts agree it may begin.
    pub start_as_leader: bool,
    /// Who says who owns the VIPs.
    pub election: Election,
    /// What is balanced; [`ServicePorts`](super::ServicePorts) are besides.
    pub load_balancers: Vec<LoadBalancer>,
    /// What is proxied by the agent.
    pub http_balancers: Vec<HttpBalancer>,
    /// Where the kernel leads clients of the VIPs to a server of this host: how that is looked at.
    pub local_server: Option<(SocketAddr, HealthCheck)>,
    /// The Services whose Pods connect from a VIP.
    pub egress: Arc<Egress>,
    /// Where traffic is copied.
    pub mirror: Option<Mirror>,
    /// How arriving packets are to be handled.
    pub xdp_mode: XdpMode,
    /// Ports of the hosts' own addresses for connections that are translated to come from there.
    pub nat_ports: Option<PortRange>,
    /// Whose sockets on this host are led to backends.
    pub local_clients: LocalClients,
    /// The cgroup2 directory whose processes those are, where it is not to be looked for.
    pub cgroup_root: Option<PathBuf>,
    /// Let the kernel programs write log lines on their rare paths.
    pub log_data_plane: bool,
    /// At SIGTERM the data plane stays for the next agent.
    pub keep_on_exit: bool,
    /// Where metrics and health are told over HTTP.
    pub prometheus_server: Option<SocketAddr>,
    /// Others than this host are told more there than the Go program's metrics.
    pub prometheus_details: bool,
    /// The port where health is told over HTTP, on all addresses of this host.
    pub health_check_port: Option<u16>,
    /// Sizes of the maps.
    pub limits: Limits,
    /// One line for each setting that was understood and has no effect yet, for the log.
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
            prometheus_details: true,
            health_check_port: None,
            limits: Limits::default(),
            notices: Vec::new(),
        }
    }

    /// The interface that a VIP is on; nothing where this host has none for it.
    pub fn interface_of(&self, vip: &IpAddr) -> Option<&String> {
        self.vips.get(vip).map_or(Some(&self.interface), |vip| self.interface_for(vip))
    }

    /// The same by its record.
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

    /// The VIPs that cannot be served in WireGuard mode.
    pub fn vips_without_tunnel(&self) -> impl Iterator<Item = &IpAddr> {
        let vips = self.wireguard.iter().flat_map(|_| self.vips.addresses());
        vips.filter(|vip| self.tunnel(vip).is_none())
    }

    /// Whether another one is equal to this but for its VIPs and Services.
    pub fn has_same_rest(&self, other: &Self) -> bool {
        let (vips, services) = (other.vips.clone(), other.services.clone());
        Self { vips, services, ..self.clone() } == *other
    }

    /// The same without the VIPs of IPv6.
    pub fn of_ipv4(&self) -> Self {
        let mut config = self.clone();
        self.vips.addresses().filter(|vip| vip.is_ipv6()).for_each(|vip| config.vips.remove(vip));
        let own = config.load_balancers.iter_mut().filter_map(|it| it.vips.as_mut());
        own.for_each(|vips| vips.retain(IpAddr::is_ipv4));
        config.limits.ipv6 = false;
        config
    }

    /// The uplinks, the first one first.
    pub fn interfaces(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.interface).chain(&self.uplinks)
    }

    /// This host and the others.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        std::iter::once(&self.local_peer).chain(&self.remote_peers)
    }
}

/// A host that takes part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its name, unique among the peers.
    pub id: String,
    /// Its addresses; the first one is the one it is known by.
    pub addresses: Vec<IpAddr>,
    /// Port for the agents' own talk.
    pub port: u16,
    /// Addresses of its Pods, or whatever else sends from behind it: one range of each family at most.
    pub pods: Vec<IpNet>,
}

impl Peer {
    /// The port where none is written.
    pub const DEFAULT_PORT: u16 = 10000;
}

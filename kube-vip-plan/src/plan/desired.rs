//! The desired state of this host, as plain data.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_base::{CowMap, CowSet, Symbol};
use kube_vip_common::frontend::Affinity;
use kube_vip_common::nat::PortRange;
use kube_vip_common::table::TableSize;
use kube_vip_types::services::Name;

use super::{Announcements, BackendNetworks, Status};
use crate::config::{
    HttpBackend, LoadBalancer, LocalClients, Service, TransportAddr, Trust, XdpMode,
};
use crate::view::{Blocks, Health, Mac};

/// The output of the plan; each driver reads its own part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// The VIPs to assign to local interfaces.
    pub addresses: CowSet<HeldAddress>,
    pub dataplane: DataPlane,
    pub announcements: Announcements,
    pub wireguard: super::WireGuardPlan,
    /// Proxies by listen address.
    pub proxies: BTreeMap<SocketAddr, Proxy>,
    /// The Service statuses that this host should write.
    pub statuses: CowMap<Name, Status>,
    /// The Services for which this host emits Kubernetes events.
    pub news: CowMap<Name, Arc<Service>>,
    pub network: NetworkPlan,
    pub egress: super::egress::EgressPlan,
    /// An index of backend subnets, kept for incremental planning.
    pub networks: BackendNetworks,
}

/// The plan for the `sublinks`, `dhcp` and `upnp` drivers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkPlan {
    /// The links to create or keep, by name.
    pub links: BTreeMap<String, super::Sublink>,
    /// The indices of links to delete.
    pub stale_links: Vec<u32>,
    /// The DHCP clients that this host is responsible for, or why it cannot run them.
    pub dhcp: BTreeMap<String, Result<super::Attachment, String>>,
    /// The MAC addresses of the nodes, from which Go kube-vip derives DHCPv6 IAIDs.
    pub node_macs: BTreeSet<Mac>,
    /// The local VIPs with UPnP, each with the interface index and local address for searches.
    pub upnp: BTreeMap<IpAddr, (u32, IpAddr)>,
}

/// A port that is proxied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxy {
    pub name: String,
    /// Whether this host should listen: it owns the VIP, or the port is on host addresses.
    pub here: bool,
    /// Certificate verification for HTTPS backends.
    pub trust: Option<Trust>,
    /// All usable backends fail their checks, so none is excluded (fail open).
    pub all_down: bool,
    /// The backends, in configuration order.
    pub upstreams: Vec<Upstream>,
}

/// A proxied backend and its health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    pub backend: HttpBackend,
    /// The backend fails its health check and gets no requests.
    pub excluded: bool,
    /// The local health check result, if any.
    pub health: Option<Health>,
}

impl Upstream {
    /// The effective weight: 0 if excluded.
    pub fn share(&self) -> u16 {
        if self.excluded { 0 } else { self.backend.weight }
    }
}

/// A VIP that is a local address of this host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeldAddress {
    pub interface: Symbol,
    /// The address; it is held as /32 or /128.
    pub address: IpAddr,
}

/// The desired contents and attachments of the data plane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataPlane {
    /// Interfaces the programs are attached to, by name.
    pub uplinks: BTreeMap<String, Uplink>,
    /// Other interfaces that carry replies, by name. They get only the egress program.
    pub reply_devices: BTreeMap<String, Uplink>,
    /// The addresses that the data plane handles: VIPs, and host addresses with frontends.
    pub vips: CowMap<IpAddr, Vip>,
    /// The VIPs may be owned by hosts that are not known here.
    pub unlisted_owners: bool,
    /// Host ids by the source MAC addresses that they may use.
    pub senders: BTreeMap<Mac, String>,
    /// All member hosts, by id.
    pub nodes: BTreeMap<String, Node>,
    /// Names in `nodes` and `detours` that get no second chances: the host's programs were removed, so its service
    /// proxy would reset a segment instead of passing it on.
    pub stopped: BTreeSet<String>,
    /// Alternate paths to peers, by path name.
    pub detours: BTreeMap<String, AlternatePath>,
    /// Next hops of NAT traffic (routers, or hosts without an agent), by name.
    pub hops: BTreeMap<String, NextHop>,
    /// Source ports for NAT from this host's own address.
    pub nat_ports: PortRange,
    /// By NAT next hop, this host's addresses towards it, where they replace those of `localPeer`. One more entry has
    /// those at which replies may still arrive.
    pub hop_sources: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Load-balanced ports. Unchanged frontends keep the same `Arc` across plans.
    pub frontends: CowMap<TransportAddr, Arc<Frontend>>,
    /// The ports that are never balanced here. Without eBPF programs, it lists only those of guarded VIPs, which stay
    /// open for the service proxy.
    pub service_proxy_ports: BTreeSet<TransportAddr>,
    /// The nodes that egress replies reach only by tunnel, with their port blocks, by VIP.
    pub egress_tunnels: BTreeMap<IpAddr, Vec<(String, Blocks)>>,
    /// The interfaces of `mirror_dest_interface`, if both exist.
    pub mirror: Option<kube_vip_common::device::Mirror>,
    /// Socket load balancing for local processes.
    pub clients: Clients,
    /// Enable logging on the eBPF programs' slow paths.
    pub logging: bool,
    /// Idle timeout of UDP flows, in whole seconds.
    pub udp_idle: Duration,
    /// The eBPF programs pass all traffic after this long without an agent; zero disables the timeout.
    pub abandoned_after: Duration,
    /// Give assigned VIPs a finite lifetime, so that they expire if the agent dies.
    pub addresses_expire: bool,
    /// Routed traffic no longer depends on this data plane soon after the agent was killed.
    pub routes_expire: bool,
    /// See [`View::cut_off`](crate::view::View::cut_off).
    pub cut_off: bool,
    /// The maximum TCP MSS advertised to clients.
    pub mss: Mss,
    /// How long a draining backend keeps its flows.
    pub drain_timeout: Option<Duration>,
    /// The UDP port for peer probes; 0 without peers.
    pub probe_port: u16,
    /// Digest of the hash seed's inputs; hosts need equal digests to compute equal tables.
    pub digest: u64,
    /// Replicate NAT flows to peers, because VIPs can fail over.
    pub replicates: bool,
}

impl DataPlane {
    /// Whether the address is a VIP, with a lease, rather than a host address.
    pub fn has_lease(&self, vip: &IpAddr) -> bool {
        self.vips.get(vip).is_some_and(|vip| !vip.host_address)
    }

    /// This host's id and node entry.
    pub fn local(&self) -> Option<(&String, &Node)> {
        self.nodes.iter().find(|(_, node)| node.local)
    }

    /// Whether `client` is an address of this host, of one of its Pods, or a VIP. Packets from there pass no uplink, so
    /// the balancer never sees them.
    pub fn is_local_client(&self, client: IpAddr) -> bool {
        let Some((_name, this_node)) = self.local() else { return false };
        this_node.addresses.contains(&client)
            || this_node.pods.iter().any(|range| range.contains(&client))
            || self.vips.contains_key(&client)
    }

    /// The VIPs, whose ownership is leased to one host at a time, each with the election's grant if this host is the
    /// owner. The hosts' own addresses are also in `vips`, but have no lease and are left out.
    pub fn leases(&self) -> impl Iterator<Item = (&IpAddr, Option<Grant>)> {
        let vips = self.vips.iter().filter(|(_, vip)| !vip.host_address);
        vips.map(|(address, vip)| (address, vip.grant))
    }
}

/// The TCP MSS limit per IP version, in bytes; 0 is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mss {
    pub v4: u16,
    pub v6: u16,
}

/// Socket load balancing for local processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clients {
    /// Which sockets are redirected to backends.
    pub whose: LocalClients,
    /// Do not redirect UDP sockets. A connected socket would stick to a deleted Pod, whereas a service proxy moves
    /// its flow.
    pub leaves_udp: bool,
    /// The cgroup to attach to; detected if `None`.
    pub cgroup: Option<PathBuf>,
    /// Ports of owned VIPs without a local listener. Local clients can reach them only through redirection.
    pub ports: BTreeSet<TransportAddr>,
}

/// An interface the programs are attached to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uplink {
    pub index: u32,
    pub mac: Mac,
    /// The ingress hook to use.
    pub xdp: XdpMode,
    /// Why the planner chose TC over XDP.
    pub reason: Option<String>,
    /// A native program of an earlier agent stays native, because detaching it might reset the link.
    pub keeps_native: bool,
    /// The indexes of a bond's ports, where native XDP runs, or of a bridge's.
    pub ports: Vec<u32>,
    /// Another uplink, such as a VLAN, is stacked on this one.
    pub has_upper_uplink: bool,
    /// This uplink's VIPs, if it is a macvlan above another uplink.
    pub macvlan_vips: Vec<IpAddr>,
    /// This uplink's VIPs that have their own MAC address.
    pub virtual_macs: BTreeMap<IpAddr, Mac>,
    /// An L3 device: packets begin with the IP header.
    pub lacks_ethernet: bool,
}

/// The data plane state of a VIP or load-balanced host address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vip {
    /// A host's own address (`bindToVip: false`), for which the data plane does no ARP, fencing or resets.
    pub host_address: bool,
    /// The address is assigned locally, so traffic without a frontend passes to the kernel.
    pub held: bool,
    /// Drop traffic that matches no frontend.
    pub guarded: bool,
    /// The VIP is routed, so the programs neither answer ARP for it nor fence it.
    pub routed: bool,
    /// The VIP has its own MAC address, which moves on failover.
    pub has_virtual_mac: bool,
    /// Pods use the VIP as their egress source address.
    pub egress: bool,
    /// No other interface than its own answers for it.
    pub is_confined: bool,
    pub of_service: bool,
    /// Set if this host owns the VIP.
    pub grant: Option<Grant>,
    /// The owner's id, if known.
    pub owner: Option<Symbol>,
}

/// Ownership of a VIP, granted by the election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Increases with each new grant.
    pub epoch: u64,
}

/// A member host and the next hops to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Whether the node is this host.
    pub local: bool,
    /// The IPv4 next hop; `None` if forwarding is impossible.
    pub hop4: Option<NextHop>,
    /// The IPv6 next hop; `None` if forwarding is impossible.
    pub hop6: Option<NextHop>,
    pub addresses: Vec<IpAddr>,
    /// The node's Pod CIDRs, at most one per IP family.
    pub pods: Vec<IpNet>,
    /// The node reaches this host over a shared link, never through a tunnel.
    pub linked: bool,
}

impl Node {
    /// The next hop for an IP family.
    pub fn hop(&self, v4: bool) -> Option<&NextHop> {
        if v4 { self.hop4.as_ref() } else { self.hop6.as_ref() }
    }
}

/// An alternate path to a peer: a forced tunnel, or another shared link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlternatePath {
    /// The peer's id.
    pub peer: String,
    pub hop4: Option<NextHop>,
    pub hop6: Option<NextHop>,
}

impl AlternatePath {
    /// The name of the tunnel path to a peer. The leading space avoids collisions with peer ids.
    pub fn tunnel(peer: &str) -> String {
        format!(" tunnel to {peer}")
    }

    /// Builds the name of the path that reaches `peer` over `interface`. The leading space avoids collisions with peer
    /// ids.
    pub fn over(interface: &str, peer: &str) -> String {
        format!(" over {interface} to {peer}")
    }

    /// The next hop for an IP family.
    pub fn hop(&self, v4: bool) -> Option<&NextHop> {
        if v4 { self.hop4.as_ref() } else { self.hop6.as_ref() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// The MAC address of the host or its gateway.
    pub mac: Mac,
    /// Index of the outgoing interface.
    pub interface: u32,
    pub through: HopKind,
    /// The effective path MTU, in bytes.
    pub mtu: u32,
    /// The MTU according to interfaces and routes, before probing lowers it.
    pub full: u32,
}

/// How packets are forwarded to a next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HopKind {
    /// Directly, on a shared L2 link.
    Link,
    /// Encapsulated in an IP tunnel.
    Tunnel,
    /// By NAT, to a host without an agent.
    Nat,
}

/// A balanced port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frontend {
    pub name: Arc<str>,
    /// Size of the Maglev table.
    pub size: TableSize,
    pub affinity: Affinity,
    /// With `ClientIP` affinity, how long a client keeps its backend after its last new connection.
    pub affinity_timeout: Duration,
    /// The hash seed, equal on all hosts.
    pub seed: u64,
    /// The frontend is on a host's own address, not a VIP.
    pub host_address: bool,
    /// The VIP is routed, so packets may arrive at any host.
    pub routed: bool,
    /// Drop rather than refuse connections if there is no backend.
    pub silent: bool,
    /// Maximum new connections per second and client.
    pub rate_limit: Option<u32>,
    /// Allowed client networks of the frontend's IP family; `None` allows all.
    pub sources: Option<BTreeSet<IpNet>>,
    /// All usable backends fail their checks, so none is excluded (fail open).
    pub all_down: bool,
    /// NAT uses this host's address as the source instead of the frontend's.
    pub from_node: bool,
    /// The backends of the frontend's IP family, ready or not, excluding those in `pods`.
    pub backends: BTreeMap<SocketAddr, Backend>,
    /// A Service's backends in compact form, if all are Pods on known nodes.
    pub pods: Option<Pods>,
    /// Why new connections are left to the service proxy, which is then a local backend at the frontend's own
    /// address. The other backends only keep their connections.
    pub delegated: Option<Box<str>>,
}

/// Backends whose path depends only on their node. Shares the load balancer's list, which may total 100,000 Pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pods {
    /// Holds the backends of both IP families.
    pub balancer: Arc<LoadBalancer>,
    /// Selects the IPv4 backends rather than IPv6.
    pub v4: bool,
    /// The path to each node that has some of them, and possibly to others.
    pub ways: Arc<NodePaths>,
}

/// How the Pods of each node are reached.
pub type NodePaths = BTreeMap<String, ForwardingPath>;

impl Frontend {
    /// Returns all backends of the frontend's IP family, ready or not.
    ///
    /// A frontend may store Pods in compact form, as a list in `pods` with one path per node. They are expanded here,
    /// and merged with the entries of `backends`.
    pub fn served_by(&self) -> Cow<'_, BTreeMap<SocketAddr, Backend>> {
        let Some(Pods { balancer, v4, ways: paths }) = &self.pods else {
            return Cow::Borrowed(&self.backends);
        };

        let mut backends = Vec::new();
        for pod in balancer.backends.iter().filter(|pod| pod.address.is_ipv4() == *v4) {
            // The compact form is used only if every Pod has a node with a path, so these two lookups skip none.
            let Some(node) = pod.node.as_deref() else { continue };
            let Some(path) = paths.get(node) else { continue };

            let address = SocketAddr::new(pod.address, pod.port);
            // If the port is left to the service proxy, that gets all new connections instead of the Pods.
            let is_left_to_proxy = self.delegated.is_some();
            let weight = if is_left_to_proxy { 0 } else { pod.weight };
            backends.push((address, Backend::new(pod.node, weight, path.clone())));
        }

        backends.extend(self.backends.clone());
        Cow::Owned(BTreeMap::from_iter(backends))
    }

    /// Whether the frontend must wait for a backend to become reachable again: at least one has no forwarding path, and
    /// none is usable. Resetting the clients' connections would then not help them.
    pub fn awaits_backend(&self) -> bool {
        let all_backends = self.served_by();
        let lacks_path = |backend: &Backend| matches!(backend.way, ForwardingPath::None(_));
        all_backends.values().any(lacks_path) && !all_backends.values().any(Backend::is_usable)
    }

    /// Replaces all backends, including the Pods that are stored in compact form.
    pub(super) fn replace_backends(&mut self, backends: BTreeMap<SocketAddr, Backend>) {
        self.backends = backends;
        self.pods = None;
    }

    /// Whether any backend needs a NAT next hop of its own. The Pods in `self.pods` never do, because they share the
    /// next hop to their node.
    pub(super) fn has_nat_backend(&self) -> bool {
        self.backends.values().any(|backend| matches!(backend.way, ForwardingPath::Nat(_)))
    }
}

/// A server behind a frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    /// Id of the host it runs on, where that is a peer or this host.
    pub node: Option<Symbol>,
    pub weight: u16,
    /// The forwarding path, or why there is none.
    pub way: ForwardingPath,
    /// The local health check result, if any.
    pub health: Option<Box<Health>>,
    /// The cluster-wide health verdict; `None` without consensus or a health check.
    pub agreed: Option<bool>,
    /// The backend is down and gets no new connections from this host.
    pub excluded: bool,
}

impl Backend {
    /// Creates a backend without health state.
    pub fn new(node: Option<Symbol>, weight: u16, way: ForwardingPath) -> Self {
        Self { node, weight, way, health: None, agreed: None, excluded: false }
    }

    /// Whether the backend counts as down. The cluster's verdict decides if there is one, so that all hosts compute the
    /// same tables; otherwise this host's own health check does.
    ///
    /// A local failure overrules a healthy verdict in two cases: the backend is so new that the cluster may not have
    /// voted on it, or this host owns the VIP and is thus the only one that reaches the backend, by NAT.
    pub(super) fn is_down(&self, owns_vip: bool) -> bool {
        let fails_locally = self.health.as_ref().is_some_and(|health| !health.up);
        let has_too_few_results = self.health.as_ref().is_some_and(|health| !health.sure);
        let is_own_nat = owns_vip && matches!(self.way, ForwardingPath::Nat(_));

        let cluster_verdict = self.agreed;
        let Some(is_up_for_cluster) = cluster_verdict else { return fails_locally };
        !is_up_for_cluster || (fails_locally && (has_too_few_results || is_own_nat))
    }

    /// The effective weight for new connections: 0 if excluded.
    pub fn share(&self) -> u16 {
        if self.excluded { 0 } else { self.weight }
    }

    /// The name of the path over which the backend is reached: its host's id, or the name of an alternate path or NAT
    /// next hop. Returns `None` if the backend is unreachable.
    pub fn path_name(&self) -> Option<Cow<'_, str>> {
        match &self.way {
            ForwardingPath::Here | ForwardingPath::Peer => self.node.as_deref().map(Cow::Borrowed),
            ForwardingPath::Tunnel => {
                self.node.as_deref().map(|peer| Cow::Owned(AlternatePath::tunnel(peer)))
            }
            ForwardingPath::Link(name)
            | ForwardingPath::Nat(name)
            | ForwardingPath::Kernel(name) => Some(Cow::Borrowed(name)),
            ForwardingPath::None(_) => None,
        }
    }

    /// Whether the backend has a path and a non-zero weight, regardless of health.
    pub(super) fn is_usable(&self) -> bool {
        self.weight > 0 && !matches!(self.way, ForwardingPath::None(_))
    }
}

/// How packets get to a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardingPath {
    /// Local delivery.
    Here,
    /// Forwarded to the backend's host over the default path.
    Peer,
    /// Tunnelled to the backend's host, although it is on-link.
    Tunnel,
    /// Forwarded over the VIP's link, by the named alternate path.
    Link(String),
    /// NAT through the named next hop, for hosts without an agent or that cannot reply directly.
    Nat(String),
    /// Routed and masqueraded by the local kernel. Holds this host's id.
    Kernel(String),
    /// Unreachable for the given reason, and left out of the table.
    None(String),
}

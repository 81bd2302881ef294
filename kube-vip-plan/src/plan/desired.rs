//! What should be true on this host, as plain data.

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
use kube_vip_kubernetes::services::Name;

use super::{Announcements, BackendNetworks, Status};
use crate::config::{
    self, HttpBackend, LoadBalancer, LocalClients, Service, TransportAddr, Trust, XdpMode,
};
use crate::view::{Blocks, Health, Mac};

/// The output of the plan; each driver reads its own part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// For the address driver: what this host holds.
    pub addresses: CowSet<HeldAddress>,
    /// For the data plane driver.
    pub dataplane: DataPlane,
    /// For the announcers.
    pub announcements: Announcements,
    /// For the WireGuard driver.
    pub wireguard: super::WireGuardPlan,
    /// For the proxy: where it may listen.
    pub proxies: BTreeMap<SocketAddr, Proxy>,
    /// For the Kubernetes API: what Services should say.
    pub statuses: CowMap<Name, Status>,
    /// For the Kubernetes API: Services that this host has something to tell of.
    pub news: CowMap<Name, Arc<Service>>,
    /// For the drivers of sublinks, DHCP and UPnP.
    pub network: super::NetworkPlan,
    /// For the egress driver.
    pub egress: super::egress::EgressPlan,
    /// For the next plan.
    pub networks: BackendNetworks,
}

/// An HTTP port that is proxied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxy {
    /// Name for people.
    pub name: String,
    /// This host listens there: it owns the VIP, or it is about the host's own addresses.
    pub here: bool,
    /// Which certificates of https backends are believed.
    pub trust: Option<Trust>,
    /// Every backend that could be used fails its checks, so all are kept.
    pub all_down: bool,
    /// Who serves it, in the file's order.
    pub upstreams: Vec<Upstream>,
}

/// A server behind a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    /// Where it is, and what it is called.
    pub backend: HttpBackend,
    /// It fails its checks, and gets nothing.
    pub excluded: bool,
    /// What this host's own probes say; nothing where there are none.
    pub health: Option<Health>,
}

impl Upstream {
    /// Its share of the requests: none where it is excluded.
    pub fn share(&self) -> u16 {
        if self.excluded { 0 } else { self.backend.weight }
    }
}

/// A VIP that is a local address of this host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeldAddress {
    /// Interface name.
    pub interface: Symbol,
    /// The address; it is held as /32 or /128.
    pub address: IpAddr,
}

/// What the kernel programs should know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataPlane {
    /// Interfaces the programs are attached to, by name.
    pub uplinks: BTreeMap<String, Uplink>,
    /// Interfaces through which replies leave besides, by name: only the egress program is there.
    pub reply_devices: BTreeMap<String, Uplink>,
    /// Addresses that are ours to judge.
    pub vips: CowMap<IpAddr, Vip>,
    /// The VIPs may be owned by hosts that are not known here.
    pub unlisted_owners: bool,
    /// Ethernet addresses that hosts may send from, besides the one each is reached at: id by address.
    pub senders: BTreeMap<Mac, String>,
    /// Hosts that take part, by id.
    pub nodes: BTreeMap<String, Node>,
    /// Names in `nodes` and `detours` that get no second chances: the host's programs were removed, so its service
    /// proxy would reset a segment instead of passing it on.
    pub stopped: BTreeSet<String>,
    /// Of `nodes`, peers that some packets go to in another way, by [`Detour`]'s name.
    pub detours: BTreeMap<String, Detour>,
    /// Where translated packets go next, by a name for each: hosts without agent, or routers.
    pub hops: BTreeMap<String, NextHop>,
    /// Ports of this host's own address for connections that are translated to come from it.
    pub nat_ports: PortRange,
    /// Balanced ports. What has not changed is the same from one plan to the next.
    pub frontends: CowMap<TransportAddr, Arc<Frontend>>,
    /// Without eBPF programs: the ports of guarded VIPs that stay open for the service proxy.
    pub service_proxy_ports: BTreeSet<TransportAddr>,
    /// The nodes that egress replies reach only by tunnel, with their port blocks, by VIP.
    pub egress_tunnels: BTreeMap<IpAddr, Vec<(String, Blocks)>>,
    /// The interfaces of `mirror_dest_interface`, if both exist.
    pub mirror: Option<kube_vip_common::device::Mirror>,
    /// How processes of this host reach the VIPs.
    pub clients: Clients,
    /// Rare paths write log lines.
    pub logging: bool,
    /// A UDP flow ends when nothing has come for this long; whole seconds count.
    pub udp_idle: Duration,
    /// The kernel programs let everything pass once no agent has been there for this long; zero where
    /// that never happens.
    pub abandoned_after: Duration,
    /// The addresses that this host holds go by themselves once no agent is here.
    pub addresses_expire: bool,
    /// Routed traffic no longer depends on this data plane soon after the agent was killed.
    pub routes_expire: bool,
    /// See [`View::cut_off`](crate::view::View::cut_off).
    pub cut_off: bool,
    /// The most that clients may be told to send in a TCP segment.
    pub mss: Mss,
    /// How long a backend that takes no new flows keeps those it has.
    pub drain_timeout: Option<Duration>,
    /// The UDP port that other agents' probes come to; 0 where there are no others.
    pub probe_port: u16,
    /// Of what seeds come from: hosts with the same digest have the same tables.
    pub digest: u64,
    /// The VIPs may become another host's: it is told of connections that are translated here.
    pub replicates: bool,
}

impl DataPlane {
    /// Whether there is a lease of that address.
    pub fn has_lease(&self, vip: &IpAddr) -> bool {
        self.vips.get(vip).is_some_and(|vip| !vip.host_address)
    }

    /// This host among those that take part.
    pub fn local(&self) -> Option<(&String, &Node)> {
        self.nodes.iter().find(|(_, node)| node.local)
    }

    /// The VIPs that there are leases of, with the grant of each that this host holds.
    pub fn leases(&self) -> impl Iterator<Item = (&IpAddr, Option<Grant>)> {
        let vips = self.vips.iter().filter(|(_, vip)| !vip.host_address);
        vips.map(|(address, vip)| (address, vip.grant))
    }
}

/// A maximum segment size of each IP version, in bytes; 0 where there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mss {
    /// Over IPv4.
    pub v4: u16,
    /// Over IPv6.
    pub v6: u16,
}

/// How processes of this host reach the VIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clients {
    /// Whose sockets are led to backends.
    pub whose: LocalClients,
    /// UDP sockets are not led. A connected one would stay with a Pod that is gone, while a service proxy moves its flow.
    pub leaves_udp: bool,
    /// The cgroup whose processes those are; looked for where it is not given.
    pub cgroup: Option<PathBuf>,
    /// Balanced ports of VIPs that this host owns, and at which nobody listens here: its own clients come to nobody
    /// there unless they are led.
    pub ports: BTreeSet<TransportAddr>,
}

/// An interface the programs are attached to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uplink {
    /// The kernel's number for it.
    pub index: u32,
    /// Its hardware address.
    pub mac: Mac,
    /// How arriving packets are to be handled.
    pub xdp: XdpMode,
    /// Why that is not the best of the modes, where the plan decided so.
    pub reason: Option<String>,
    /// A native program of an earlier agent stays native, because detaching it might reset the link.
    pub keeps_native: bool,
    /// The indexes of a bond's ports, where native XDP runs.
    pub ports: Vec<u32>,
    /// Another uplink is stacked on it.
    pub has_upper_uplink: bool,
    /// The VIPs on it, if it is a macvlan above another uplink.
    pub macvlan_vips: Vec<IpAddr>,
    /// The VIPs on it that have their own MAC address.
    pub virtual_macs: BTreeMap<IpAddr, Mac>,
    /// Its packets begin with the IP header.
    pub lacks_ethernet: bool,
}

/// An address that is ours to judge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vip {
    /// A host's own address with balanced ports (`bindToVip: false`): no ARP, fence or RST of ours.
    pub host_address: bool,
    /// It is a local address here: what has no frontend goes up to the kernel.
    pub held: bool,
    /// Nobody is to reach this host by it, but for what has a frontend.
    pub guarded: bool,
    /// Routers lead its packets here: the programs neither answer for it nor fence it.
    pub routed: bool,
    /// It has its own MAC address, which moves with it.
    pub has_virtual_mac: bool,
    /// Pods connect from it.
    pub egress: bool,
    /// The grant of the election, where this host owns it.
    pub grant: Option<Grant>,
    /// The owner's id where it is known.
    pub owner: Option<Symbol>,
}

/// Ownership by the election's word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Number of the grant; a later one has a higher number.
    pub epoch: u64,
}

/// A host that takes part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// It is this host.
    pub local: bool,
    /// The way of IPv4 packets to it; absent while they cannot be forwarded.
    pub hop4: Option<NextHop>,
    /// The way of IPv6 packets to it.
    pub hop6: Option<NextHop>,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Addresses of its Pods: at most one range of each family.
    pub pods: Vec<IpNet>,
    /// It sends to this host over a link that both are on, and never through a tunnel.
    pub linked: bool,
}

impl Node {
    /// The way of one family's packets to it.
    pub fn hop(&self, v4: bool) -> Option<&NextHop> {
        if v4 { self.hop4.as_ref() } else { self.hop6.as_ref() }
    }
}

/// Another way to a peer than the usual one: through a tunnel though it is on this L2 network, or over another
/// link that it is on too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detour {
    /// The peer's id.
    pub peer: String,
    /// The way of IPv4 packets.
    pub hop4: Option<NextHop>,
    /// The way of IPv6 packets.
    pub hop6: Option<NextHop>,
}

impl Detour {
    /// What the tunnel to a peer is called. No peer has an id that begins with a space.
    pub fn tunnel(peer: &str) -> String {
        format!(" tunnel to {peer}")
    }

    /// What the way to a peer over an interface is called.
    pub fn over(interface: &str, peer: &str) -> String {
        format!(" over {interface} to {peer}")
    }

    /// The way of one family's packets.
    pub fn hop(&self, v4: bool) -> Option<&NextHop> {
        if v4 { self.hop4.as_ref() } else { self.hop6.as_ref() }
    }
}

/// Where packets to a host go next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// Hardware address there: the host's own, or its router's.
    pub mac: Mac,
    /// The interface they leave through.
    pub interface: u32,
    /// What they leave as.
    pub through: Through,
    /// Largest IP packet that fits on the way, in bytes.
    pub mtu: u32,
    /// The same as interfaces and routes have it, whether it is true or not.
    pub full: u32,
}

/// What packets to a host travel through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Through {
    /// The link this host is on too.
    Link,
    /// Routers, in a tunnel.
    Tunnel,
    /// Whatever there is, to a host without agent.
    Nat,
}

/// A balanced port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frontend {
    /// Name for people.
    pub name: Arc<str>,
    /// Slots of its table.
    pub size: TableSize,
    /// What is hashed.
    pub affinity: Affinity,
    /// How long a client stays with its backend after its last connection began, where its address is hashed.
    pub affinity_timeout: Duration,
    /// Agreed among all hosts.
    pub seed: u64,
    /// It is on a host's own address, not on a VIP.
    pub host_address: bool,
    /// Its packets may arrive at any host.
    pub routed: bool,
    /// Clients that find no backend are not answered.
    pub silent: bool,
    /// So many new connections a client may open in a second; nothing: as many as it likes.
    pub rate_limit: Option<u32>,
    /// The networks of its IP version whose clients may use it; nothing: everybody may.
    pub sources: Option<BTreeSet<IpNet>>,
    /// Every backend that could be used fails its checks, so all are kept.
    pub all_down: bool,
    /// Translated connections come from this host's own address, not from the frontend's.
    pub from_node: bool,
    /// All its backends of the family, ready or not, by identity; but for `pods`.
    pub backends: BTreeMap<SocketAddr, Backend>,
    /// Who serves a Service there, where that can be said in short.
    pub pods: Option<Pods>,
    /// Why new connections are left to the service proxy, which is then a local backend at the frontend's own
    /// address. The other backends only keep their connections.
    pub delegated: Option<Box<str>>,
}

/// Pods that are reached as the nodes are that they run on. There may be a hundred thousand of them, so they are not
/// written down once more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pods {
    /// They, among others.
    pub balancer: Arc<LoadBalancer>,
    /// Those of IPv4 are meant, or those of IPv6.
    pub v4: bool,
    /// To each node.
    pub ways: Arc<Ways>,
}

/// How the Pods of each node are reached.
pub type Ways = BTreeMap<String, Way>;

impl Frontend {
    /// All its backends of the family, ready or not, by identity.
    pub fn served_by(&self) -> Cow<'_, BTreeMap<SocketAddr, Backend>> {
        let Some(Pods { balancer, v4, ways }) = &self.pods else {
            return Cow::Borrowed(&self.backends);
        };
        let of = |it: &config::Backend| {
            let way = ways.get(it.node.as_deref()?)?.clone();
            let weight = if self.delegated.is_some() { 0 } else { it.weight };
            let backend = Backend::new(it.node, weight, way);
            Some((SocketAddr::new(it.address, it.port), backend))
        };
        let backends = balancer.backends.iter().filter(|it| it.address.is_ipv4() == *v4);
        Cow::Owned(backends.filter_map(of).chain(self.backends.clone()).collect())
    }

    /// Whether packets to any backend are translated for it alone. Those to `pods` are as their nodes are reached.
    pub(super) fn has_hops(&self) -> bool {
        self.backends.values().any(|backend| matches!(backend.way, Way::Nat(_)))
    }
}

/// A server behind a frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    /// Id of the host it runs on, where that is a peer or this host.
    pub node: Option<Symbol>,
    /// Its share.
    pub weight: u16,
    /// How packets get there, or why they cannot.
    pub way: Way,
    /// What this host's own probes say; nothing where there are none.
    pub health: Option<Box<Health>>,
    /// Whether it takes connections by what the hosts have agreed on; nothing where they do not
    /// agree among themselves, or do not look at it.
    pub agreed: Option<bool>,
    /// It is down, and gets nothing new from this host.
    pub excluded: bool,
}

impl Backend {
    /// One that is not looked at.
    pub fn new(node: Option<Symbol>, weight: u16, way: Way) -> Self {
        Self { node, weight, way, health: None, agreed: None, excluded: false }
    }

    /// Whether it is to be left out. The hosts' word counts, so that all have the same table; but to
    /// a host without agent the VIP's owner is the only way, so there its own checks count too.
    pub(super) fn is_down(&self, owned: bool) -> bool {
        let seen = self.health.as_ref().is_some_and(|health| !health.up);
        match self.agreed {
            Some(up) => !up || seen && owned && matches!(self.way, Way::Nat(_)),
            None => seen,
        }
    }

    /// Its share of what is new: none where it is excluded.
    pub fn share(&self) -> u16 {
        if self.excluded { 0 } else { self.weight }
    }

    /// It would get something new if its checks let it.
    pub(super) fn is_usable(&self) -> bool {
        self.weight > 0 && !matches!(self.way, Way::None(_))
    }
}

/// How packets get to a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Way {
    /// It runs here.
    Here,
    /// To the peer it runs on, which delivers it.
    Peer,
    /// The same in a tunnel, though the peer is on this L2 network.
    Tunnel,
    /// The same over the link that the VIP is on, by the detour of that name.
    Link(String),
    /// To a host without agent, or to one that would not answer through this one: by address
    /// translation, to the next hop of that name.
    Nat(String),
    /// To another host, routed and masqueraded by the kernel of this one, which has that id.
    Kernel(String),
    /// Not now, for this reason; it is left out of the table.
    None(String),
}

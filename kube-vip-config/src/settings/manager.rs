//! What the settings tell the agent to do, in types: the view that `kube-vip manager` works with.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_kubernetes::etcd::Endpoints;
use kube_vip_kubernetes::services::{Families, Name};

use super::OtherFamily;
use crate::config::{
    Announce, EgressSettings, Forwarding, Peer, Router, RoutingTable, SecretSource, Speaker,
    VipInterface, XdpMode,
};

/// What `kube-vip manager` is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manager {
    /// This node's name, in small letters: what a Lease says of its holder.
    pub node: String,
    /// Tells several agents on one host apart.
    pub instance: String,
    /// How the network learns of virtual IPs.
    pub mode: Mode,
    /// The routers of [`Mode::Bgp`].
    pub bgp: Option<Bgp>,
    /// The table of [`Mode::RoutingTable`].
    pub table: Option<RoutingTable>,
    /// The namespace of the Secret of [`Mode::WireGuard`].
    pub wireguard_namespace: Option<String>,
    /// Virtual IPs that routers learn of are addresses of the interface too.
    pub attaches: bool,
    /// Virtual IPs on `lo` have global scope.
    pub global_scope: bool,
    /// Where virtual IPs live; the default route's if nobody says.
    pub interface: Option<String>,
    /// What becomes of ownership while it is down.
    pub unlinked: Unlinked,
    /// Which addresses count of names that stand for virtual IPs.
    pub dns_mode: DnsMode,
    /// How addresses are leased.
    pub dhcp: Dhcp,
    /// A virtual IP stays on it until another node is known to own it.
    pub keeps_address: bool,
    /// SIGTERM leaves the data plane to the next agent.
    pub keeps_data_plane: bool,
    /// What somebody else has is not taken.
    pub conflict_detection: bool,
    /// The cgroup2 directory whose processes are led to backends, where it is not to be looked for.
    pub cgroup_root: Option<PathBuf>,
    /// The hook for arriving packets.
    pub xdp_mode: XdpMode,
    /// The owner's Node has a label.
    pub label_node: bool,
    /// Time between two announcements after the first burst.
    pub announce_interval: Duration,
    /// The way to the API.
    pub kubernetes: Kubernetes,
    /// The port at which agents speak to each other.
    pub peer_port: u16,
    /// Where metrics and health are told over HTTP.
    pub prometheus_server: Option<SocketAddr>,
    /// Others than this node are told more there than the Go program's metrics.
    pub prometheus_details: bool,
    /// Port of the pages about health alone.
    pub health_check_port: Option<u16>,
    /// The virtual IP in front of the API servers, if there is to be one.
    pub control_plane: Option<ControlPlane>,
    /// Which Services are to be served, if any are.
    pub services: Option<Services>,
}

/// How the network learns of virtual IPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The owner answers and announces, by ARP and neighbour discovery.
    Arp,
    /// Hosts tell routers.
    Bgp,
    /// Hosts put routes into a table.
    RoutingTable,
    /// By tunnels.
    WireGuard,
}

impl Mode {
    /// Whether routers lead packets to the nodes.
    pub fn is_routed(self) -> bool {
        matches!(self, Self::Bgp | Self::RoutingTable)
    }

    /// How the network learns of each virtual IP.
    pub fn announce(self) -> Announce {
        match self {
            Self::Arp => Announce::Link,
            Self::WireGuard => Announce::WireGuard,
            Self::Bgp => Announce::Routers,
            Self::RoutingTable => Announce::Table,
        }
    }
}

/// This node as a BGP speaker, and where its routers are named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bgp {
    /// This node.
    pub speaker: Speaker,
    /// The interface whose first IPv4 address is the router ID, unless the speaker has one.
    pub router_interface: Option<String>,
    /// The routers that the settings name.
    pub routers: Vec<Router>,
    /// The next hops for routers that are named elsewhere.
    pub other_family: OtherFamily,
    /// The prefix of the Node's annotations that name further routers.
    pub annotations: Option<String>,
    /// The Secret that names further routers, as `NAME` or `NAMESPACE/NAME`.
    pub secret: Option<String>,
}

/// The settings of DHCP clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dhcp {
    /// The IP versions to lease for a DNS name.
    pub families: Families,
    /// Attempts at a first lease before a long pause; 0 is unlimited.
    pub attempts: u32,
}

/// The way to the Kubernetes API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kubernetes {
    /// The kubeconfig; where there is none, the Pod's service account is used.
    pub config: PathBuf,
    /// Where the API is, instead of what the kubeconfig says.
    pub address: Option<String>,
    /// Look for the API server of this node by the addresses in its certificate.
    pub detect: bool,
}

/// The virtual IP of the control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlPlane {
    /// How the network learns of its addresses.
    pub announce: Announce,
    /// One node at a time answers for them, instead of all.
    pub elected: bool,
    /// Its addresses.
    pub vips: Vec<IpAddr>,
    /// DNS names that lead to further ones.
    pub names: Vec<String>,
    /// The addresses of `names` are leased by DHCP.
    pub ddns: bool,
    /// Port of the API servers.
    pub port: u16,
    /// Who owns it.
    pub lease: Lease,
    /// Where the nodes agree on that.
    pub agreement: Agreement,
    /// What its connections are spread over, if they are to be.
    pub balancer: Option<Balancer>,
    /// How this node's API server is looked at where all nodes announce the virtual IP.
    pub health: Option<HealthCheck>,
}

/// The Lease by which hosts agree on an owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Its namespace, where its name says one.
    pub namespace: Option<String>,
    /// The namespace where neither its name nor the Pod says one.
    pub fallback_namespace: String,
    /// Its name.
    pub name: String,
    /// Others take over from an owner that has been silent for this long.
    pub duration: Duration,
    /// An owner that cannot renew for this long gives up.
    pub renew_deadline: Duration,
    /// Time between two attempts to get or renew it.
    pub retry_period: Duration,
    /// Annotations it is to have.
    pub annotations: BTreeMap<String, String>,
}

/// Where nodes agree on an owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Agreement {
    /// In the Lease.
    Lease,
    /// Among themselves.
    Raft(Raft),
    /// In etcd, under the Lease's names and with its times.
    Etcd(Endpoints),
}

/// How the nodes of the control plane agree among themselves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Raft {
    /// This is the first node of a new cluster.
    pub first: bool,
    /// Other nodes, besides those that the API names.
    pub peers: Vec<Peer>,
    /// What protects what nodes say to each other.
    pub secret: SecretSource,
    /// The Kubernetes Secret that the secret's file is made of where there is none: its namespace, if
    /// one is said, and its name.
    pub secret_object: Option<(Option<String>, String)>,
    /// Where a node keeps what it has promised.
    pub state_dir: PathBuf,
}

/// The load balancer of the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Balancer {
    /// Port of the virtual IP.
    pub port: u16,
    /// Ways to other nodes.
    pub forwarding: Forwarding,
    /// Time between two looks at an API server.
    pub interval: Duration,
}

/// How this node's API server is looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// Answers with status 200 while it is well.
    pub url: String,
    /// Time between two checks.
    pub period: Duration,
    /// A check without answer has failed after this time.
    pub timeout: Duration,
    /// So many failures in a row are too many.
    pub failures: u32,
    /// Certificates that are trusted besides the system's.
    pub ca: Option<PathBuf>,
}

/// Which Services are served, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Services {
    /// How the network learns of their addresses.
    pub announce: Announce,
    /// The holder of `lease` answers for addresses without a Lease of their own. Otherwise all nodes do, and the holder
    /// only writes the statuses.
    pub elected: bool,
    /// Who owns the addresses of all of them; each has its own Lease besides if `elect_each`.
    pub lease: Lease,
    /// How many Leases the addresses are spread over, with that one.
    pub leases: u32,
    /// Each Service has an owner of its own.
    pub elect_each: bool,
    /// Those have one that ask for it by an annotation.
    pub elect_on_demand: bool,
    /// Only those of this namespace.
    pub namespace: Option<String>,
    /// Where the addresses of those are that do not say it, if not with the others.
    pub interface: Option<VipInterface>,
    /// They have addresses of these networks only, unless their Namespace names others; nothing: of any.
    pub networks: Option<Vec<IpNet>>,
    /// They may name these interfaces only; nothing is said.
    pub interfaces: Option<Vec<String>>,
    /// Nobody reaches a node by their addresses, but at their ports.
    pub guards: bool,
    /// Balancing is left to the service proxy, unless a Service's annotation says otherwise.
    pub announce_only: bool,
    /// Their status and an annotation say where they are found.
    pub writes: bool,
    /// Their class.
    pub class: Class,
    /// The ConfigMap with the pools that they get addresses from, if this is to give them any.
    pub pools: Option<Name>,
    /// The most DHCP leases of one namespace.
    pub dhcp_limit: usize,
    /// Services may have the gateway forward their ports.
    pub upnp: bool,
    /// How their Pods connect from their addresses.
    pub egress: EgressSettings,
    /// The interface that gets a copy of their interface's traffic.
    pub mirror: Option<String>,
    /// The prefix lengths of IPv4 and IPv6 subnets on VLAN links.
    pub prefixes: [Option<u8>; 2],
}

/// Which classes of Services are served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Class {
    /// The class's name.
    pub name: String,
    /// Not those without a class.
    pub required: bool,
    /// Those without a class are served, as before there were classes.
    pub legacy: bool,
}

impl Class {
    /// Whether Services of a class are served, or those without one.
    pub fn serves(&self, class: Option<&str>) -> bool {
        match class {
            Some(name) => name == self.name,
            None if self.legacy => !self.required,
            None => self.name.is_empty(),
        }
    }
}

impl ControlPlane {
    /// How the nodes agree among themselves, if they do.
    pub fn raft(&self) -> Option<&Raft> {
        match &self.agreement {
            Agreement::Raft(raft) => Some(raft),
            Agreement::Lease | Agreement::Etcd(_) => None,
        }
    }
}

impl Lease {
    /// The namespace it is in; `pod` is that of the Pod's service account.
    pub fn namespace<'a>(&'a self, pod: Option<&'a str>) -> &'a str {
        self.namespace.as_deref().or(pod).unwrap_or(&self.fallback_namespace)
    }
}

/// What a host does while its uplink is down; unless said it owns nothing then.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unlinked {
    /// It keeps what it owns for so long.
    pub patience: Duration,
    /// It owns what nobody else does, for its own processes.
    pub alone: bool,
}

/// Which of a name's addresses count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DnsMode {
    /// One: of IPv4 where there is any.
    #[default]
    First,
    /// One of IPv4.
    Ipv4,
    /// One of IPv6.
    Ipv6,
    /// One of each.
    Dual,
}

impl DnsMode {
    /// The lowest ones. Servers give them in changing order, and all nodes are to choose the same.
    pub fn choose(self, addresses: &BTreeSet<IpAddr>) -> Vec<IpAddr> {
        let lowest = |v4| addresses.iter().find(|it| it.is_ipv4() == v4).copied();
        let (v4, v6) = (lowest(true), lowest(false));
        let chosen = match self {
            Self::First => [v4.or(v6), None],
            Self::Ipv4 => [v4, None],
            Self::Ipv6 => [v6, None],
            Self::Dual => [v4, v6],
        };
        chosen.into_iter().flatten().collect()
    }
}

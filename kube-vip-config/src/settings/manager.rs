//! The typed, validated settings of `kube-vip manager`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_types::etcd::Endpoints;
use kube_vip_types::services::{Families, Name};

use super::OtherFamily;
use crate::config::{
    Announce, EgressSettings, Forwarding, Peer, PreferredNode, Router, RoutingTable, SecretSource,
    Speaker, VipInterface, XdpMode, vrrp,
};

/// The validated settings of `kube-vip manager`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manager {
    /// The lowercase node name, used as the Lease holder identity.
    pub node: String,
    /// Separates agents on one host.
    pub instance: String,
    pub mode: Mode,
    /// The routers of [`Mode::Bgp`], or those for Services beside [`Mode::Arp`].
    pub bgp: Option<Bgp>,
    /// The table of [`Mode::RoutingTable`].
    pub table: Option<RoutingTable>,
    /// The namespace of the Secret of [`Mode::WireGuard`].
    pub wireguard_namespace: Option<String>,
    /// Also assign BGP-announced VIPs to the interface.
    pub attaches: bool,
    /// Virtual IPs on `lo` have global scope.
    pub global_scope: bool,
    /// The interface for VIPs; defaults to that of the default route.
    pub interface: Option<String>,
    /// Ownership policy while the interface is down.
    pub unlinked: LinkDownPolicy,
    pub dns_mode: DnsMode,
    pub dhcp: Dhcp,
    /// Keep a lost VIP on the interface until a new owner is known.
    pub keeps_address: bool,
    /// Own a VIP only while its Lease is renewed.
    pub strict_lease: bool,
    /// SIGTERM leaves the data plane to the next agent.
    pub keeps_data_plane: bool,
    /// Do not take a VIP that another device already uses.
    pub conflict_detection: bool,
    /// Give no new connections to a backend that fails both clients and a probe.
    pub outlier_detection: bool,
    /// The cgroup2 directory for socket load balancing; detected if `None`.
    pub cgroup_root: Option<PathBuf>,
    pub xdp_mode: XdpMode,
    /// Label the Node with the VIPs that it serves.
    pub label_node: bool,
    /// Time between two announcements after the first burst.
    pub announce_interval: Duration,
    pub kubernetes: Kubernetes,
    /// Port for traffic between agents.
    pub peer_port: u16,
    /// Listen address of the metrics and health endpoints.
    pub prometheus_server: Option<SocketAddr>,
    /// Expose all metrics to remote clients, not only those of Go kube-vip.
    pub prometheus_details: bool,
    /// Port that serves only the health endpoints.
    pub health_check_port: Option<u16>,
    pub preferred_node: Option<PreferredNode>,
    /// `None` without `cp_enable`.
    pub control_plane: Option<ControlPlane>,
    /// `None` if this agent serves no Services.
    pub services: Option<Services>,
}

/// How VIPs are announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The owner answers and announces, by ARP and neighbour discovery.
    Arp,
    Bgp,
    /// Routes in a kernel table, for a routing daemon.
    RoutingTable,
    WireGuard,
}

impl Mode {
    /// Whether VIPs are announced as routes.
    pub fn is_routed(self) -> bool {
        matches!(self, Self::Bgp | Self::RoutingTable)
    }

    /// The per-VIP announcement method for this mode.
    pub fn announce(self) -> Announce {
        match self {
            Self::Arp => Announce::Link,
            Self::WireGuard => Announce::WireGuard,
            Self::Bgp => Announce::Routers,
            Self::RoutingTable => Announce::Table,
        }
    }
}

/// The local BGP speaker and the sources of its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bgp {
    pub speaker: Speaker,
    /// The interface whose first IPv4 address is the router ID, unless the speaker has one.
    pub router_interface: Option<String>,
    /// The peers from `bgp_peers` and `bgp_peeraddress`.
    pub routers: Vec<Router>,
    /// Default MP-BGP next hops for peers from annotations or the Secret.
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

/// Kubernetes API client settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kubernetes {
    /// Kubeconfig path; if the file is missing, the Pod's service account is used.
    pub config: PathBuf,
    /// Overrides the kubeconfig's API server address.
    pub address: Option<String>,
    /// Reach this node's API server at localhost.
    pub detect: bool,
}

/// The virtual IP of the control plane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlPlane {
    pub announce: Announce,
    /// Only an elected node announces the VIPs, rather than all nodes.
    pub elected: bool,
    pub vips: Vec<IpAddr>,
    /// DNS names that resolve to additional VIPs.
    pub names: Vec<String>,
    /// The addresses of `names` are leased by DHCP.
    pub ddns: bool,
    /// Port of the API servers.
    pub port: u16,
    pub lease: Lease,
    /// The election backend.
    pub agreement: ElectionBackend,
    pub balancer: Option<Balancer>,
    /// Health check of the local API server, used when all nodes announce the VIP.
    pub health: Option<HealthCheck>,
}

/// The name and timers of a leader election Lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Set if the name was given as `NAMESPACE/NAME`.
    pub namespace: Option<String>,
    /// Used if neither the name nor the Pod provides a namespace.
    pub fallback_namespace: String,
    pub name: String,
    /// Time without renewal after which another node takes over.
    pub duration: Duration,
    /// `vip_renewdeadline`. It does not end ownership.
    pub renew_deadline: Duration,
    /// Interval between attempts to acquire or renew the Lease.
    pub retry_period: Duration,
    pub annotations: BTreeMap<String, String>,
}

/// The leader election backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ElectionBackend {
    /// A Kubernetes Lease.
    Lease,
    /// Raft among the agents.
    Raft(Raft),
    /// etcd, with the configured Lease name and timers.
    Etcd(Endpoints),
    Vrrp(Box<vrrp::Group>),
}

/// Raft settings for control plane nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Raft {
    /// This is the first node of a new cluster.
    pub first: bool,
    /// Static peers, in addition to discovered Nodes.
    pub peers: Vec<Peer>,
    /// The shared secret that protects peer traffic.
    pub secret: SecretSource,
    /// The optional namespace and the name of the Secret that initialises a missing secret file.
    pub secret_object: Option<(Option<String>, String)>,
    /// Directory for persistent Raft state.
    pub state_dir: PathBuf,
}

/// The load balancer of the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Balancer {
    /// Port of the virtual IP.
    pub port: u16,
    pub forwarding: Forwarding,
    /// API server health check interval.
    pub interval: Duration,
}

/// Health check of the local API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// Must return status 200.
    pub url: String,
    /// Time between two checks.
    pub period: Duration,
    pub timeout: Duration,
    /// Consecutive failures that mark the server down.
    pub failures: u32,
    /// CA bundle to trust in addition to the system's.
    pub ca: Option<PathBuf>,
}

/// Which Services are served, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Services {
    pub announce: Announce,
    /// The holder of `lease` answers for addresses without a Lease of their own. Otherwise all nodes do, and the holder
    /// only writes the statuses.
    pub elected: bool,
    /// The Lease shared by all Services. With `elect_each`, each also has its own.
    pub lease: Lease,
    /// The number of Leases that VIPs are sharded over, including `lease`.
    pub leases: u32,
    /// Run a separate election for each Service.
    pub elect_each: bool,
    /// Run a separate election for Services that request it by annotation.
    pub elect_on_demand: bool,
    /// Serve only this namespace.
    pub namespace: Option<String>,
    /// The default interface for Service VIPs; `None` is the primary uplink.
    pub interface: Option<VipInterface>,
    /// Networks allowed for Service VIPs, unless a Namespace overrides them; `None` allows any.
    pub networks: Option<Vec<IpNet>>,
    /// Interfaces that Services may request; `None` if not configured.
    pub interfaces: Option<Vec<String>>,
    /// Drop traffic to Service VIPs except on Service ports.
    pub guards: bool,
    /// The node's own ports do not answer at a Service's address.
    pub protects_node: bool,
    /// Balancing is left to the service proxy, unless a Service's annotation says otherwise.
    pub announce_only: bool,
    /// Announce VIPs without ready endpoints, unless a Service's annotation says otherwise.
    pub allow_without_endpoints: bool,
    /// Update Service statuses and annotations.
    pub writes: bool,
    pub class: Class,
    /// The address pool ConfigMap; `None` disables allocation.
    pub pools: Option<Name>,
    /// The namespace of MetalLB's objects, if they are read.
    pub metallb: Option<String>,
    /// Maximum DHCP leases per namespace.
    pub dhcp_limit: usize,
    /// Services may have the gateway forward their ports.
    pub upnp: bool,
    pub egress: EgressSettings,
    /// The interface to mirror the Service interface's traffic to.
    pub mirror: Option<String>,
    /// The prefix lengths of IPv4 and IPv6 subnets on VLAN links.
    pub prefixes: [Option<u8>; 2],
}

/// Selects Services by `loadBalancerClass`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Class {
    pub name: String,
    /// Ignore Services without a class.
    pub required: bool,
    /// Serve Services without a class, unless `required` is set.
    pub legacy: bool,
}

impl Class {
    /// Whether kube-vip handles a Service with this `loadBalancerClass`.
    ///
    /// A Service without a class is handled if no class name is configured. With `lb_class_legacy_handling` (`legacy`),
    /// it is handled unless `lb_class_only` (`required`) is set.
    pub fn serves(&self, class: Option<&str>) -> bool {
        match class {
            Some(name) => name == self.name,
            None if self.legacy => !self.required,
            None => self.name.is_empty(),
        }
    }
}

impl ControlPlane {
    /// The Raft settings; `None` with another election backend.
    pub fn raft(&self) -> Option<&Raft> {
        let election_backend = &self.agreement;
        match election_backend {
            ElectionBackend::Raft(raft) => Some(raft),
            ElectionBackend::Lease | ElectionBackend::Etcd(_) | ElectionBackend::Vrrp(_) => None,
        }
    }
}

impl Lease {
    /// The effective namespace: the configured one, or else that of the agent's Pod, or else the fallback.
    pub fn namespace<'a>(&'a self, pod_namespace: Option<&'a str>) -> &'a str {
        self.namespace.as_deref().or(pod_namespace).unwrap_or(&self.fallback_namespace)
    }
}

/// Ownership policy while the uplink is down. By default the host releases all VIPs at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkDownPolicy {
    /// Grace period before VIPs are released.
    pub patience: Duration,
    /// Take unowned VIPs anyway, for local processes.
    pub alone: bool,
}

/// Which addresses of a DNS name become VIPs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DnsMode {
    /// One address, preferably IPv4.
    #[default]
    First,
    Ipv4,
    Ipv6,
    /// One address per IP family.
    Dual,
}

impl DnsMode {
    /// Picks the VIPs from the addresses of a DNS name: at most one per IP family that this mode asks for. It takes the
    /// lowest, so that all nodes agree regardless of the order of DNS responses.
    pub fn choose(self, addresses: &BTreeSet<IpAddr>) -> Vec<IpAddr> {
        let v4 = addresses.iter().copied().find(IpAddr::is_ipv4);
        let v6 = addresses.iter().copied().find(IpAddr::is_ipv6);

        let chosen = match self {
            Self::First => [v4.or(v6), None],
            Self::Ipv4 => [v4, None],
            Self::Ipv6 => [v6, None],
            Self::Dual => [v4, v6],
        };
        chosen.into_iter().flatten().collect()
    }
}

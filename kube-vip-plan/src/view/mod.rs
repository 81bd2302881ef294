//! A snapshot of this host's configuration and observed state.

mod dead_links;
mod egress;
pub mod firewall;
mod paths;
pub mod served;
mod service_proxy;
mod stateful_paths;
mod transient;
mod unreachable;
mod unrouted;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_types::lease::LeaseName;
use kube_vip_types::services::Name;
use tokio::time::Instant;

pub use self::dead_links::DeadLinks;
pub use self::egress::{Blocks, EgressPod, EgressPods, EgressPorts, PortClaim};
pub use self::paths::{PathReport, PathState, PathTarget, Paths, ProbeHop};
pub use self::served::Served;
pub use self::service_proxy::ProxyPorts;
pub use self::stateful_paths::{StatefulPaths, StatefulSides};
pub use self::transient::{
    LastOwned, Lead, LostSessions, OutdatedPorts, Silence, SilentHost, SilentHosts,
};
use crate::config::{self, Config, HealthCheck, HttpProbe, ServicePorts};

/// The input of the plan.
#[derive(Clone, Debug)]
pub struct View {
    /// The active configuration; rejected changes never appear here.
    pub config: Arc<Config>,
    /// Service ports. The planner ignores those whose address is not a configured VIP.
    pub ports: ServicePorts,
    /// This host's interfaces by name.
    pub links: BTreeMap<String, Link>,
    /// Resolved next hops of peers and backends.
    pub hops: BTreeMap<IpAddr, Hop>,
    /// Peer probe results; unprobed addresses are absent.
    pub probes: Probes,
    /// Local health check results; checks that have not started are absent.
    pub health: BTreeMap<Check, Health>,
    /// The backends that the cluster agrees are down, by [`Check::question`]. If `None`, local results apply.
    pub unready: Option<BTreeSet<String>>,
    /// The hash seed derived from the shared secret, if any.
    pub secret: Option<u64>,
    /// Election state by VIP; an absent VIP has no owner.
    pub standings: VipRoles,
    /// Whether this host holds the main Lease; `None` if there is no such Lease.
    pub leads: Option<bool>,
    /// The Leases of DHCP clients that this host holds.
    pub held_leases: BTreeSet<Option<LeaseName>>,
    /// The gateway's external address, for each Service that it has been asked about.
    pub external_addresses: BTreeMap<Name, Option<IpAddr>>,
    /// The indices of the interfaces on which DHCP clients run or have yet to send a release.
    pub dhcp_interfaces: BTreeSet<u32>,
    /// The local Pods of Services with egress.
    pub egress_pods: Arc<EgressPods>,
    /// The source ports that each node uses for egress.
    pub egress_ports: Arc<EgressPorts>,
    /// The kernel fence stops this host from announcing VIPs that it does not own.
    pub fenced: bool,
    /// This host forwards as the others do, so routers may send it connections that began elsewhere.
    pub converged: bool,
    /// This host may not know its peers' connections, as after a partition, and must not reset any.
    pub cut_off: bool,
    /// kube-proxy or a replacement runs on this node, and knows the addresses of Services.
    pub has_service_proxy: bool,
    /// This host should withdraw all its routes.
    pub drained: bool,
    /// IP forwarding status if the nftables data plane is in use; `None` with eBPF.
    pub forwards: Option<IpForwarding>,
}

impl View {
    /// Creates the view at startup, before any probe or election result.
    pub fn beginning(
        config: Arc<Config>,
        ports: ServicePorts,
        links: BTreeMap<String, Link>,
    ) -> Self {
        Self {
            config,
            ports,
            links,
            hops: BTreeMap::new(),
            probes: Probes::new(),
            health: BTreeMap::new(),
            // The cluster has no verdict on the backends' health.
            unready: None,
            // The hash seed from the shared secret is not known yet.
            secret: None,
            // This host has no role in any election: neither in a VIP's, nor in that of the main Lease.
            standings: VipRoles::default(),
            leads: None,
            held_leases: BTreeSet::new(),
            external_addresses: BTreeMap::new(),
            dhcp_interfaces: BTreeSet::new(),
            egress_pods: Arc::default(),
            egress_ports: Arc::default(),
            // The kernel does not yet block the VIPs that this host does not own.
            fenced: false,
            // This host has not learned its peers yet.
            converged: false,
            // This host is not known to be partitioned from its peers.
            cut_off: false,
            has_service_proxy: false,
            drained: false,
            // The data plane is taken to be eBPF. Only the nftables fallback sets this, to the state of IP forwarding.
            forwards: None,
        }
    }

    /// Whether the agent runs outside Kubernetes, from a host's configuration file. This is inferred from the absence
    /// of everything that only a Kubernetes node has.
    pub fn is_plain_host(&self) -> bool {
        let config = &self.config;
        let has_services = self.expects_services() || !self.ports.is_empty();
        // A host's file can configure none of these: a Lease, VRRP peers that are discovered from Nodes, a local API
        // server, or announcements by BGP or a routing table.
        let has_cluster = config.election.is_by_lease()
            || config.election.vrrp().is_some_and(|vrrp| vrrp.discovered)
            || config.local_server.is_some()
            || config.routing.is_some();
        if has_services || has_cluster {
            return false;
        }

        let mut backends =
            config.load_balancers.iter().flat_map(|balancer| balancer.backends.iter());
        backends.all(|backend| backend.node.is_none())
    }

    /// Whether this host's data plane is the nftables fallback. That leaves Services to the service proxy, whose rules
    /// are equivalent.
    pub(crate) fn uses_nftables(&self) -> bool {
        self.forwards.is_some()
    }

    /// Whether this host's data plane is the eBPF programs.
    pub(crate) fn uses_ebpf(&self) -> bool {
        // Only the nftables data plane records the state of IP forwarding.
        self.forwards.is_none()
    }

    /// Whether a load balancer is a port of a Kubernetes Service, rather than one of the configuration.
    pub(crate) fn is_service_port(&self, balancer: &config::LoadBalancer) -> bool {
        !self.config.load_balancers.contains(balancer)
    }

    /// The configured uplinks that exist.
    pub(crate) fn uplinks(&self) -> impl Iterator<Item = &Link> {
        self.config.interfaces().filter_map(|name| self.links.get(name))
    }

    pub(crate) fn is_uplink(&self, name: &str) -> bool {
        self.config.interfaces().any(|uplink| uplink == name)
    }

    pub(crate) fn link_by_index(&self, index: u32) -> Option<&Link> {
        self.links.values().find(|link| link.index == index)
    }

    /// Whether any interface of this host has the address.
    pub(crate) fn is_assigned(&self, address: IpAddr) -> bool {
        self.links.values().flat_map(|link| &link.addresses).any(|net| net.addr() == address)
    }

    /// Whether an address is on-link, but has not answered ARP or NDP.
    pub(crate) fn is_unresolved(&self, address: &IpAddr) -> bool {
        matches!(self.hops.get(address), Some(Hop::Unresolved { .. }))
    }

    /// The index of the interface on whose link an address is, whether it answers or not.
    pub(crate) fn neighbour_interface(&self, address: &IpAddr) -> Option<u32> {
        match self.hops.get(address)? {
            Hop::Neighbour { interface, .. } | Hop::Unresolved { interface } => Some(*interface),
            _ => None,
        }
    }

    pub(crate) fn is_local_pod(&self, pod: &config::Backend) -> bool {
        pod.node.as_deref() == Some(&self.config.local_peer.id)
    }
}

/// Why kernel IP forwarding is unavailable, per IP version; `None` if it works.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpForwarding {
    pub v4: Option<String>,
    pub v6: Option<String>,
}

/// A periodic health check of one backend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Check {
    pub backend: SocketAddr,
    pub how: HealthCheck,
}

impl Check {
    /// The address to probe.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.backend.ip(), self.how.port.unwrap_or(self.backend.port()))
    }

    /// The text that identifies this health check on all hosts, so that they can compare their results. It does not
    /// depend on timers or CA settings.
    pub fn question(&self) -> String {
        let settings = &self.how;
        let Some(test) = settings.test() else { return self.describe_target() };

        // A custom test of the response may be long, and may hold a password, so only its hash is included. `seed`
        // serves as the hash function.
        let digest = crate::plan::seed(format!("{test:?}").as_bytes()) as u32;
        format!("{} #{digest:08x}", self.describe_target())
    }

    /// Whether the check is configured to send its request as HTTP/1.0.
    pub fn is_http_1_0(&self) -> bool {
        let settings = &self.how;
        settings.options.as_ref().is_some_and(|options| options.is_http_1_0)
    }

    /// Describes what is probed and which responses pass, such as `tcp://10.0.0.1:80` or
    /// `http://10.0.0.1:80/healthz of example.com for 200-399`.
    fn describe_target(&self) -> String {
        let address = self.address();
        let settings = &self.how;
        match &settings.probe {
            config::Probe::Tcp => format!("tcp://{address}"),
            config::Probe::Http(HttpProbe { path, host, status, tls }) => {
                let scheme = if tls.is_some() { "https" } else { "http" };
                let host = host.as_ref().map(|host| format!(" of {host}")).unwrap_or_default();
                let version = if self.is_http_1_0() { " by HTTP/1.0" } else { "" };
                let (min_status, max_status) = status;
                format!("{scheme}://{address}{path}{host}{version} for {min_status}-{max_status}")
            }
        }
    }
}

impl std::fmt::Display for Check {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // A custom test, such as a database login, goes beyond the basic TCP or HTTP probe.
        let settings = &self.how;
        let has_custom_test = settings.test().is_some();
        if has_custom_test {
            return write!(f, "the check of {}", self.address());
        }

        match &settings.probe {
            config::Probe::Tcp => write!(f, "connecting to {}", self.address()),
            config::Probe::Http(HttpProbe { path, tls, .. }) => {
                let scheme = if tls.is_some() { "https" } else { "http" };
                write!(f, "GET {scheme}://{}{path}", self.address())
            }
        }
    }
}

/// The state of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    pub up: bool,
    /// Enough probes have completed for `up` to be reliable.
    pub sure: bool,
    /// When `up` last changed.
    pub since: Instant,
    /// The last probe's error, if it failed.
    pub error: Option<String>,
}

impl Health {
    /// The first stage of a check. Errors begin with the stage that failed.
    pub const CONNECT: &str = "connect";

    /// Whether the backend gets no connections because its first check has not finished.
    pub fn is_pending(&self) -> bool {
        let has_enough_results = self.sure;
        !self.up && !has_enough_results && self.error.is_none()
    }

    /// The initial state of a backend that is trusted until it fails.
    pub fn unknown(now: Instant) -> Self {
        Self { up: true, sure: false, since: now, error: None }
    }
}

/// An interface of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    /// Hardware address; all zero where the link has none.
    pub mac: Mac,
    /// The link type, such as `veth` or `bond`; empty for a physical device.
    pub kind: String,
    /// Largest packet in bytes, without the Ethernet header.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// `IFF_LOWER_UP`.
    pub carrier: bool,
    /// Addresses with their prefix lengths, as the kernel lists them.
    pub addresses: Vec<ipnet::IpNet>,
    /// Alternative names (`ip link property`, Linux 5.5).
    pub other_names: Vec<String>,
    /// The parent interface's index, if it is in the same network namespace.
    pub parent: Option<u32>,
    /// The index of the bond or bridge that it is a port of.
    pub controller: Option<u32>,
    /// The driver of a physical device; empty if unknown.
    pub driver: String,
    /// An L3 device: packets begin with the IP header.
    pub lacks_ethernet: bool,
    /// The device group (`IFLA_GROUP`).
    pub group: u32,
    /// The VLAN ID of a VLAN link.
    pub vlan: Option<u16>,
}

/// The next hop to an address, from the kernel's route and neighbour tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hop {
    /// A local address.
    Here,
    /// On-link, with a resolved MAC address.
    Neighbour {
        mac: Mac,
        /// Index of the outgoing interface.
        interface: u32,
    },
    /// On-link, but without an ARP or NDP reply so far.
    Unresolved {
        /// Index of the outgoing interface.
        interface: u32,
    },
    /// Behind a router.
    Routed {
        gateway: IpAddr,
        /// Index of the outgoing interface.
        interface: u32,
        /// The gateway's MAC address; `None` while unresolved.
        mac: Option<Mac>,
        /// The route's MTU, including a learnt path MTU. If `None`, the interface MTU applies.
        mtu: Option<u32>,
    },
    /// No route.
    Unreachable,
}

/// Probe results by peer address.
pub type Probes = BTreeMap<IpAddr, Probe>;

/// The configuration of the peer prober.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Targets {
    /// Source addresses: this host's primary address in each IP family.
    pub from: Vec<IpAddr>,
    /// The local UDP port for sending probes and receiving notices.
    pub port: u16,
    /// The peer addresses to probe.
    pub peers: BTreeMap<IpAddr, Target>,
    /// The paths to verify, by peer address.
    pub paths: BTreeMap<IpAddr, PathTarget>,
    /// The VIPs with configured frontends, to advertise to peers.
    pub served: Option<Served>,
}

/// Probe parameters for one peer address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The peer's UDP port.
    pub port: u16,
    /// The packet size in bytes for path MTU probing, if needed.
    pub size: Option<u16>,
}

/// The result of probing a peer's data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// No result yet.
    Pending,
    Answered(ProbeReply),
    /// Probes timed out.
    Silent,
    /// The peer's agent announced its shutdown.
    Left,
}

/// A peer's probe reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeReply {
    /// When the last reply arrived.
    pub at: Instant,
    /// The peer's version: major, minor, patch.
    pub version: [u8; 3],
    /// The peer's flow hash version.
    pub hash: u16,
    /// Digest of the inputs to the peer's hash seed.
    pub digest: u64,
    /// Seconds since the peer's agent last updated its data plane clock.
    pub age: u32,
    /// Treats the peer as having no agent. [`View::outdated_ports`] does so for single ports.
    pub stale: bool,
    /// Full-sized packets are lost without ICMP errors (an MTU black hole).
    pub narrow: bool,
    /// Path verification results.
    pub paths: Paths,
    /// The VIPs for which the peer reports configured frontends.
    pub served: Option<Served>,
}

/// Seconds without an agent after which a peer's data plane is considered outdated.
const AGENT_TIMEOUT_SECS: u32 = 30;

impl ProbeReply {
    /// Whether there is an agent that keeps the data plane up to date.
    pub fn has_agent(&self) -> bool {
        let seconds_since_agent_ran = self.age;
        // `stale` makes a peer count as having no agent, however recently that has run.
        seconds_since_agent_ran <= AGENT_TIMEOUT_SECS && !self.stale
    }
}

impl Probe {
    /// Whether two probe results are equal, apart from their timestamps. `age` and `stale` count only through
    /// [`ProbeReply::has_agent`].
    pub fn says(&self, other: &Self) -> bool {
        let (Self::Answered(left), Self::Answered(right)) = (self, other) else {
            return self == other;
        };

        // `hash` is the version of the peer's hash function, and `digest` identifies its hash seed. `narrow` means that
        // full-sized packets are lost, and `served` is the set of the peer's VIPs.
        left.version == right.version
            && left.hash == right.hash
            && left.digest == right.digest
            && left.narrow == right.narrow
            && left.served == right.served
            && left.paths == right.paths
            && left.has_agent() == right.has_agent()
    }
}

/// This host's election state per VIP; VIPs may have different owners.
pub type VipRoles = CowMap<IpAddr, VipRole>;

/// This host's role in the election for a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VipRole {
    Owner {
        /// Increases with each new grant.
        epoch: u64,
    },
    /// Another host owns the VIP, or none does.
    Follower {
        /// The owner's id, if known.
        owner: Option<Symbol>,
    },
}

/// An Ethernet address.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Accepts what Go's `net.ParseMAC` does: `00:00:5e:00:53:01`, `00-00-5e-00-53-01` and `0000.5e00.5301`.
    pub fn parse(text: &str) -> Option<Self> {
        // The separator, and the number of digits in each group.
        const FORMATS: [(char, usize); 3] = [(':', 2), ('-', 2), ('.', 4)];

        let (separator, _) = FORMATS.into_iter().find(|&(separator, length)| {
            text.split(separator).all(|group| group.len() == length)
        })?;

        // `from_str_radix` would accept a sign.
        let digits = text.replace(separator, "");
        if digits.len() != 12 || digits.starts_with('+') {
            return None;
        }

        // The address is the lowest six of the number's eight bytes.
        let [_, _, octets @ ..] = u64::from_str_radix(&digits, 16).ok()?.to_be_bytes();
        Some(Self(octets))
    }
}

impl std::fmt::Display for Mac {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl std::fmt::Debug for Mac {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

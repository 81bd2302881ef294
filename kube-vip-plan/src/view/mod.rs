//! Everything that is known on this host at one moment, as plain data.

mod egress;
mod paths;
pub mod served;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::Name;
use tokio::time::Instant;

pub use self::egress::{Blocks, EgressPod, EgressPods, EgressPorts, PortClaim};
pub use self::paths::{PathReport, PathState, PathTarget, Paths, ProbeHop};
pub use self::served::Served;
use crate::config::{self, Config, HealthCheck, HttpProbe, ServicePorts};

/// The input of the plan.
#[derive(Clone, Debug)]
pub struct View {
    /// The configuration in force; a refused change never gets here.
    pub config: Arc<Config>,
    /// Ports of Services. Those on addresses that the configuration does not have are left out.
    pub ports: ServicePorts,
    /// This host's interfaces by name.
    pub links: BTreeMap<String, Link>,
    /// How each peer's address is reached, for every address the configuration names.
    pub hops: BTreeMap<IpAddr, Hop>,
    /// What the data plane at each peer's address answers; addresses not asked yet are not there.
    pub probes: Probes,
    /// What this host's own probes say of backends. A check that is not there yet says nothing.
    pub health: BTreeMap<Check, Health>,
    /// What the hosts have agreed to leave out, by [`Check::question`]; nothing where they agree on
    /// nothing, so that each goes by its own probes.
    pub unready: Option<BTreeSet<String>>,
    /// A number that stands for the secret that the hosts share, where they share one.
    pub secret: Option<u64>,
    /// Where this host stands; a VIP that is not there is nobody's.
    pub standings: Standings,
    /// Whether this host has the Lease for all VIPs; nothing where there is none.
    pub leads: Option<bool>,
    /// The Leases of DHCP clients that this host holds.
    pub held_leases: BTreeSet<Option<LeaseName>>,
    /// The UPnP gateway's external address, for each Service that it has been asked about.
    pub external_addresses: BTreeMap<Name, Option<IpAddr>>,
    /// The indices of the interfaces on which DHCP clients run or have yet to send a release.
    pub dhcp_interfaces: BTreeSet<u32>,
    /// The local Pods of Services with egress.
    pub egress_pods: Arc<EgressPods>,
    /// The source ports that each node uses for egress.
    pub egress_ports: Arc<EgressPorts>,
    /// The kernel keeps this host silent about a VIP that it does not own.
    pub fenced: bool,
    /// This host forwards as the others do, so routers may send it connections that began elsewhere.
    pub converged: bool,
    /// This host has no way to the others, or had none a moment ago: it resets no connection that routers send it.
    pub cut_off: bool,
    /// kube-proxy or a replacement runs on this node, and knows the addresses of Services.
    pub has_service_proxy: bool,
    /// This host is to attract no routed VIP.
    pub drained: bool,
    /// Where rules of the packet filter balance instead of kernel programs: what they can do.
    pub forwards: Option<Forwards>,
}

impl View {
    /// What a host knows of itself before it knows anything of others.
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
            unready: None,
            secret: None,
            standings: Standings::default(),
            leads: None,
            held_leases: BTreeSet::new(),
            external_addresses: BTreeMap::new(),
            dhcp_interfaces: BTreeSet::new(),
            egress_pods: Arc::default(),
            egress_ports: Arc::default(),
            fenced: false,
            converged: false,
            cut_off: false,
            has_service_proxy: false,
            drained: false,
            forwards: None,
        }
    }
}

/// Why the kernel passes nothing on to other hosts, by IP version; nothing where it does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwards {
    /// IPv4.
    pub v4: Option<String>,
    /// IPv6.
    pub v6: Option<String>,
}

/// A look at a backend, from time to time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Check {
    /// The backend.
    pub backend: SocketAddr,
    /// How it is looked at.
    pub how: HealthCheck,
}

impl Check {
    /// Where it is looked at.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.backend.ip(), self.how.port.unwrap_or(self.backend.port()))
    }

    /// What is asked of whom, the same on all hosts, however often they ask and whomever they trust.
    pub fn question(&self) -> String {
        let address = self.address();
        match &self.how.probe {
            config::Probe::Tcp => format!("tcp://{address}"),
            config::Probe::Http(HttpProbe { path, host, status: (first, last), tls }) => {
                let scheme = if tls.is_some() { "https" } else { "http" };
                let host = host.as_ref().map(|host| format!(" of {host}")).unwrap_or_default();
                format!("{scheme}://{address}{path}{host} for {first}-{last}")
            }
        }
    }
}

impl std::fmt::Display for Check {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.how.probe {
            config::Probe::Tcp => write!(f, "connecting to {}", self.address()),
            config::Probe::Http(HttpProbe { path, tls, .. }) => {
                let scheme = if tls.is_some() { "https" } else { "http" };
                write!(f, "GET {scheme}://{}{path}", self.address())
            }
        }
    }
}

/// What a check says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// The backend serves, as far as is known.
    pub up: bool,
    /// It has been looked at often enough to say so.
    pub sure: bool,
    /// Since when it does, or does not.
    pub since: Instant,
    /// Why the last look failed, where it did.
    pub error: Option<String>,
}

impl Health {
    /// The first stage of a check. Errors begin with the stage that failed.
    pub const CONNECT: &str = "connect";

    /// Whether the backend is down because it accepts no connections.
    pub fn is_unreachable(&self) -> bool {
        !self.up && self.error.as_ref().is_some_and(|it| it.starts_with(Self::CONNECT))
    }

    /// Before the first look: up, so that the start of an agent drops nothing that works.
    pub fn unknown(now: Instant) -> Self {
        Self { up: true, sure: false, since: now, error: None }
    }
}

/// An interface of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The kernel's number for it.
    pub index: u32,
    /// Hardware address; all zero where the link has none.
    pub mac: Mac,
    /// What the kernel calls its kind (`veth`, `bridge`, `bond` …); empty for a device of its own.
    pub kind: String,
    /// Largest packet in bytes, without the Ethernet header.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// Something is plugged in (`IFF_LOWER_UP`).
    pub carrier: bool,
    /// Addresses with their prefix lengths, as the kernel lists them.
    pub addresses: Vec<ipnet::IpNet>,
    /// What it is called besides (`ip link property`, Linux 5.5).
    pub other_names: Vec<String>,
    /// The number of the interface that it stands on, where that is in the same network namespace.
    pub parent: Option<u32>,
    /// The index of the bond or bridge that it is a port of.
    pub controller: Option<u32>,
    /// The driver of a physical device; empty if unknown.
    pub driver: String,
    /// Its packets begin with the IP header.
    pub lacks_ethernet: bool,
    /// Its device group (`IFLA_GROUP`).
    pub group: u32,
    /// Its VLAN ID, if it is a VLAN link.
    pub vlan: Option<u16>,
}

/// The way to an address, as routes and neighbours have it now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hop {
    /// It is one of this host's own addresses.
    Here,
    /// On a network this host is on, with a known hardware address.
    Neighbour {
        /// Its hardware address.
        mac: Mac,
        /// The interface it is reached through.
        interface: u32,
    },
    /// On a network this host is on, but nobody answers for it (yet).
    Unresolved {
        /// The interface it would be reached through.
        interface: u32,
    },
    /// Behind a router.
    Routed {
        /// The router.
        gateway: IpAddr,
        /// The interface it is reached through.
        interface: u32,
        /// The router's hardware address; absent while it does not answer.
        mac: Option<Mac>,
        /// Largest packet in bytes that the route says fits, a learnt path MTU included; absent
        /// where it says nothing, so that the interface's counts.
        mtu: Option<u32>,
    },
    /// No route.
    Unreachable,
}

/// What is known of each address that is asked.
pub type Probes = BTreeMap<IpAddr, Probe>;

/// Who is asked, and from where.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Targets {
    /// This host's addresses, one of each family; the others know it by these.
    pub from: Vec<IpAddr>,
    /// The port that notices come to, and questions from.
    pub port: u16,
    /// The addresses that are asked.
    pub peers: BTreeMap<IpAddr, Target>,
    /// The paths to verify, by those addresses.
    pub paths: BTreeMap<IpAddr, PathTarget>,
    /// The VIPs that this host's data plane has ports of the configuration for, as the others are told.
    pub served: Option<Served>,
}

/// How an address is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// Its UDP port.
    pub port: u16,
    /// Largest packet that is sent there, in bytes, if it is to be seen whether such packets arrive.
    pub size: Option<u16>,
}

/// What is known of another host's data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// It has not been asked for long enough to be judged.
    Pending,
    /// It answers.
    Answered(Answer),
    /// It does not answer.
    Silent,
    /// Its agent has said that it leaves.
    Left,
}

/// What a data plane says of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// When it said so last.
    pub at: Instant,
    /// Version of its program: major, minor, patch.
    pub version: [u8; 3],
    /// Version of its flow hash.
    pub hash: u16,
    /// Of what its seeds come from.
    pub digest: u64,
    /// Seconds since its agent last moved the clock.
    pub age: u32,
    /// It has no agent, and has missed the removal of a local backend.
    pub stale: bool,
    /// Packets of full size do not get there, and nobody says so.
    pub narrow: bool,
    /// Which packets the network carries to and from it.
    pub paths: Paths,
    /// The VIPs that it has ports of the configuration for, as far as its agent says so.
    pub served: Option<Served>,
}

/// A data plane without an agent works, but of what changes it learns nothing.
const AGENT_GONE: u32 = 30;

impl Answer {
    /// Whether there is an agent that keeps the data plane up to date.
    pub fn has_agent(&self) -> bool {
        self.age <= AGENT_GONE && !self.stale
    }
}

impl Probe {
    /// Whether it says the same, whenever it said so.
    pub fn says(&self, other: &Self) -> bool {
        let timeless = |probe: &Self| match *probe {
            Self::Answered(answer) => {
                let Answer { version, hash, digest, narrow, served, paths, .. } = answer;
                (1, Some((version, hash, digest, narrow, served, paths, answer.has_agent())))
            }
            Self::Pending => (0, None),
            Self::Silent => (2, None),
            Self::Left => (3, None),
        };
        timeless(self) == timeless(other)
    }
}

/// Where this host stands, by VIP: each has a lease of its own, so that hosts can share them.
pub type Standings = CowMap<IpAddr, Standing>;

/// What the election says of this host and a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// This host holds it, and owns its VIPs.
    Owner {
        /// Number of the grant; a later grant has a higher one.
        epoch: u64,
    },
    /// Somebody else does, or nobody.
    Follower {
        /// The owner's id, where it is known.
        owner: Option<Symbol>,
    },
}

/// An Ethernet address.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Accepts what Go's `net.ParseMAC` does: `00:00:5e:00:53:01`, `00-00-5e-00-53-01` and `0000.5e00.5301`.
    pub fn parse(text: &str) -> Option<Self> {
        let digits = [(':', 2), ('-', 2), ('.', 4)].into_iter().find_map(|(separator, length)| {
            text.split(separator).all(|it| it.len() == length).then(|| text.replace(separator, ""))
        });
        let digits = digits.filter(|it| it.len() == 12 && !it.starts_with('+'))?;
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

//! How routers learn of VIPs: by BGP, or from a routing table that a daemon reads.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use kube_vip_bgp::Attributes;
use kube_vip_bgp::bfd::Timers;

/// What holds for all VIPs that routers learn of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// The sessions for [`Announce::Routers`](super::Announce::Routers).
    pub peerings: Vec<Peering>,
    /// The table for [`Announce::Table`](super::Announce::Table).
    pub table: Option<RoutingTable>,
    /// This host's Node asks for it to be taken out of the routers' paths.
    pub drained: bool,
    /// The other hosts have yet to be listed, so this host's tables may differ from theirs.
    pub awaits_hosts: bool,
    /// VIPs on `lo` have global scope instead of the host's.
    pub global_scope: bool,
}

impl Routing {
    /// Whether routers keep this host's routes while its agent restarts.
    pub fn restarts_gracefully(&self) -> bool {
        self.peerings.iter().any(|peering| peering.speaker.restart_time.is_some())
    }
}

/// The two ends of a BGP session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peering {
    /// This host.
    pub speaker: Speaker,
    /// The other end.
    pub router: Router,
}

/// This host as a BGP speaker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Speaker {
    /// Its autonomous system.
    pub local_as: u32,
    /// Its BGP identifier; unspecified in settings that leave it to the host's addresses.
    pub router_id: Ipv4Addr,
    /// The hold time that it proposes.
    pub hold_time: Duration,
    /// Time between two keepalives; zero is a third of the hold time.
    pub keepalive: Duration,
    /// How long routers keep its routes after a session has broken (RFC 4724).
    pub restart_time: Option<Duration>,
    /// The address that its sessions of that family come from.
    pub source_address: Option<IpAddr>,
    /// The interface that its sessions are bound to.
    pub source_interface: Option<String>,
}

/// A BGP peer. "Peer" alone is another agent everywhere else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Router {
    /// Where it is.
    pub address: RouterAddress,
    /// Its TCP port, or this host's where the session is passive.
    pub port: u16,
    /// Its autonomous system; an unnumbered one may be in any.
    pub remote_as: Option<u32>,
    /// The key for TCP MD5 signatures (RFC 2385).
    pub password: Option<Password>,
    /// The TTL of this host's segments, where it is not the usual one.
    pub ttl: Option<u8>,
    /// The router dials, and this host listens.
    pub passive: bool,
    /// The IPv4 next hop for a session over IPv6, where it is not to be looked for.
    pub next_hop4: Option<Ipv4Addr>,
    /// The IPv6 next hop for a session over IPv4, where it is not to be looked for.
    pub next_hop6: Option<Ipv6Addr>,
    /// The timers of BFD, where it is on.
    pub bfd: Option<Timers>,
    /// What all routes to it carry.
    pub attributes: Attributes,
    /// Only nodes whose labels meet all of these peer with it.
    pub nodes: Vec<LabelTerm>,
}

impl Router {
    /// The TTL of multihop sessions, as in the Go program.
    pub const MULTIHOP_TTL: u8 = 50;

    /// A directly connected router without any options.
    pub fn new(address: RouterAddress, remote_as: Option<u32>) -> Self {
        Self {
            address,
            port: kube_vip_bgp::PORT,
            remote_as,
            password: None,
            ttl: None,
            passive: false,
            next_hop4: None,
            next_hop6: None,
            bfd: None,
            attributes: Attributes::default(),
            nodes: Vec::new(),
        }
    }

    /// Whether both are the same end of a session, whatever their options.
    pub fn is_at(&self, other: &Self) -> bool {
        (&self.address, self.port) == (&other.address, other.port)
    }
}

/// Where a router is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouterAddress {
    /// At this address.
    Numbered(IpAddr),
    /// At the other end of this interface, by its IPv6 link-local address.
    Unnumbered(String),
}

impl fmt::Display for RouterAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Numbered(address) => address.fmt(f),
            Self::Unnumbered(interface) => write!(f, "unnumbered:{interface}"),
        }
    }
}

/// A key that is never shown.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(Vec<u8>);

impl Password {
    /// `TCP_MD5SIG_MAXKEYLEN` (include/uapi/linux/tcp.h).
    pub const LONGEST: usize = 80;

    /// Nothing for an empty one.
    ///
    /// # Errors
    /// It is longer than the kernel takes.
    pub fn new(bytes: &[u8]) -> Result<Option<Self>, String> {
        match bytes.len() {
            0 => Ok(None),
            1..=Self::LONGEST => Ok(Some(Self(bytes.to_vec()))),
            length => Err(format!(
                "the password has {length} bytes; TCP MD5 takes up to {}",
                Self::LONGEST
            )),
        }
    }

    /// At most [`Self::LONGEST`] bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// One term of a label selector: `key`, `!key`, `key=value` or `key!=value`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelTerm {
    /// The label's key.
    pub key: String,
    /// Its value; nothing stands for any.
    pub value: Option<String>,
    /// The term is met by nodes without that label.
    pub negated: bool,
}

impl LabelTerm {
    /// Whether a node with these labels meets it.
    pub fn is_met(&self, labels: &BTreeMap<String, String>) -> bool {
        let fits = |found: &String| self.value.as_ref().is_none_or(|value| value == found);
        labels.get(&self.key).is_some_and(fits) != self.negated
    }
}

/// The kernel's routing table that VIPs are written into.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutingTable {
    /// Its number.
    pub id: u32,
    /// The routes' `rtm_protocol`.
    pub protocol: u8,
    /// The routes' `rtm_type`.
    pub kind: u8,
    /// The routes' interface, where it is not that of each VIP.
    pub device: Option<String>,
    /// At the start, remove all routes of that protocol that are not wanted, whoever wrote them.
    pub cleans: bool,
    /// Write each route again this often, with another realm.
    pub reassert: Option<Duration>,
}

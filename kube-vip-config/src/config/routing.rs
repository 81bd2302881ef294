//! Configuration for announcing VIPs by BGP or through a kernel routing table.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use kube_vip_bgp::Attributes;
use kube_vip_bgp::bfd::Timers;

/// Settings shared by all routed VIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// The sessions for [`Announce::Routers`](super::Announce::Routers).
    pub peerings: Vec<Peering>,
    /// The table for [`Announce::Table`](super::Announce::Table).
    pub table: Option<RoutingTable>,
    /// The Node object requests that this host's routes be withdrawn.
    pub drained: bool,
    /// The other hosts have yet to be listed, so this host's tables may differ from theirs.
    pub awaits_hosts: bool,
    /// VIPs on `lo` have global instead of host scope.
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
    pub speaker: Speaker,
    pub router: Router,
}

/// This host as a BGP speaker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Speaker {
    pub local_as: u32,
    /// The BGP identifier; `0.0.0.0` means derive it from the host's addresses.
    pub router_id: Ipv4Addr,
    /// The hold time proposed in OPEN.
    pub hold_time: Duration,
    /// Time between two keepalives; zero is a third of the hold time.
    pub keepalive: Duration,
    /// Graceful restart time (RFC 4724).
    pub restart_time: Option<Duration>,
    /// Source address for sessions of the same IP family.
    pub source_address: Option<IpAddr>,
    /// The interface to bind sessions to.
    pub source_interface: Option<String>,
}

/// A BGP peer. "Peer" alone is another agent everywhere else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Router {
    pub address: RouterAddress,
    /// The router's TCP port, or the local port for a passive session.
    pub port: u16,
    /// `None` accepts any AS from an unnumbered peer.
    pub remote_as: Option<u32>,
    /// The key for TCP MD5 signatures (RFC 2385).
    pub password: Option<Password>,
    /// Overrides the TTL of outgoing segments.
    pub ttl: Option<u8>,
    /// The router dials, and this host listens.
    pub passive: bool,
    /// The IPv4 next hop for a session over IPv6; detected if `None`.
    pub next_hop4: Option<Ipv4Addr>,
    /// The IPv6 next hop for a session over IPv4; detected if `None`.
    pub next_hop6: Option<Ipv6Addr>,
    /// `None` disables BFD.
    pub bfd: Option<Timers>,
    /// Path attributes of all routes sent to this router.
    pub attributes: Attributes,
    /// Label selector for the nodes that peer with this router.
    pub nodes: Vec<LabelTerm>,
}

impl Router {
    /// The TTL of multihop sessions, as in Go kube-vip.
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

    /// Whether this router is at the same address and port as `other`.
    pub fn is_at(&self, other: &Self) -> bool {
        self.address == other.address && self.port == other.port
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouterAddress {
    Numbered(IpAddr),
    /// The IPv6 link-local neighbour on this interface.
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

/// A TCP MD5 key, redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(Vec<u8>);

impl Password {
    /// `TCP_MD5SIG_MAXKEYLEN` (include/uapi/linux/tcp.h).
    pub const LONGEST: usize = 80;

    /// Returns `None` for an empty password, and an error if it exceeds the kernel's limit.
    pub fn new(bytes: &[u8]) -> Result<Option<Self>, String> {
        match bytes.len() {
            0 => Ok(None),
            1..=Self::LONGEST => Ok(Some(Self(bytes.to_vec()))),
            length => Err(format!(
                "the password has {length} bytes; TCP MD5 allows at most {}",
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
    pub key: String,
    /// `None` matches any value.
    pub value: Option<String>,
    /// Inverts the match.
    pub negated: bool,
}

impl LabelTerm {
    /// Whether a node's labels satisfy this term of a label selector.
    pub fn is_met(&self, labels: &BTreeMap<String, String>) -> bool {
        let has_label = match &self.value {
            Some(value) => labels.get(&self.key) == Some(value),
            None => labels.contains_key(&self.key),
        };
        if self.negated { !has_label } else { has_label }
    }
}

/// The kernel's routing table that VIPs are written into.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutingTable {
    pub id: u32,
    /// The routes' `rtm_protocol`.
    pub protocol: u8,
    /// The routes' `rtm_type`.
    pub kind: u8,
    /// The routes' output interface; defaults to each VIP's interface.
    pub device: Option<String>,
    /// At startup, delete all stale routes of `protocol`, including other programs'.
    pub cleans: bool,
    /// Interval for rewriting each route with a new realm.
    pub reassert: Option<Duration>,
}

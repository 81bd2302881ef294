//! Balanced ports and their backends.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use super::{Affinity, Backend, HealthCheck, Protocol, TableSize, Trust, Vips};

/// Address, port and protocol, of a frontend or of a backend.
pub type TransportAddr = (IpAddr, u16, Protocol);

/// The default of Kubernetes.
pub(crate) const AFFINITY_TIMEOUT: Duration = Duration::from_secs(10800);

/// One port of the VIPs (or of the hosts) and who serves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadBalancer {
    /// Name for people.
    pub name: Arc<str>,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// Port clients connect to.
    pub port: u16,
    /// On the VIPs; otherwise on each host's own addresses.
    pub bind_to_vip: bool,
    /// Of the VIPs only these are meant; nothing: all of them.
    pub vips: Option<Vec<IpAddr>>,
    /// Slots of the Maglev table.
    pub table_size: TableSize,
    /// What is hashed to choose a backend.
    pub affinity: Affinity,
    /// How long a client stays with its backend after its last connection began, where its address is hashed.
    pub affinity_timeout: Duration,
    /// Which ways to the backends are taken.
    pub forwarding: Forwarding,
    /// Where translated connections come from.
    pub nat_source: NatSource,
    /// How they are looked at; nothing where they are not.
    pub health_check: Option<Box<HealthCheck>>,
    /// What is done while all of them fail their checks.
    pub all_down: AllDown,
    /// How clients are told that there is no backend.
    pub no_backend: NoBackend,
    /// So many new connections a client may open in a second; nothing: as many as it likes.
    pub rate_limit: Option<u32>,
    /// The networks whose clients may use it; nothing: everybody may.
    pub source_ranges: Option<Vec<IpNet>>,
    /// Who serves it.
    pub backends: Arc<[Backend]>,
}

impl LoadBalancer {
    /// A port on all VIPs, with the defaults and without health check.
    pub fn new(name: Arc<str>, protocol: Protocol, port: u16, backends: Arc<[Backend]>) -> Self {
        Self {
            name,
            protocol,
            port,
            bind_to_vip: true,
            vips: None,
            table_size: TableSize::default(),
            affinity: Affinity::None,
            affinity_timeout: AFFINITY_TIMEOUT,
            forwarding: Forwarding::default(),
            nat_source: NatSource::default(),
            health_check: None,
            all_down: AllDown::default(),
            no_backend: NoBackend::default(),
            rate_limit: None,
            source_ranges: None,
            backends,
        }
    }

    /// The addresses among `all` that the port is on.
    pub fn on<'a>(&'a self, all: &'a Vips) -> impl Iterator<Item = &'a IpAddr> {
        let all = self.vips.is_none().then(|| all.addresses());
        self.vips.iter().flatten().chain(all.into_iter().flatten())
    }
}

/// What is done while all backends of a load balancer fail their checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AllDown {
    /// All are kept: the checks may be wrong, and refusing everybody helps nobody.
    #[default]
    Keep,
    /// Clients are treated as if there were no backend.
    Refuse,
    /// As `Keep`, but if none even accepts connections, the port is left to a listener on the VIP's host.
    Local,
}

/// How clients are told that a load balancer has no backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NoBackend {
    /// By RST or port unreachable, so that they fail at once.
    #[default]
    Refuse,
    /// Not at all.
    Drop,
}

/// Which ways to its backends a load balancer takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Forwarding {
    /// For each backend the best there is.
    #[default]
    Auto,
    /// Only to backends on this host.
    Local,
    /// By address translation to every backend on another host.
    Masquerade,
    /// Tunnelled to every backend on another host.
    Tunnel,
    /// Only to backends here and on peers on this L2 network.
    DirectRoute,
    /// Not at all: packets are left to the kernel.
    Bypass,
}

impl Forwarding {
    /// Word and way, in the order they are documented.
    pub const ALL: [(&'static str, Self); 6] = [
        ("auto", Self::Auto),
        ("local", Self::Local),
        ("masquerade", Self::Masquerade),
        ("tunnel", Self::Tunnel),
        ("directroute", Self::DirectRoute),
        ("bypass", Self::Bypass),
    ];

    /// The word.
    pub fn word(self) -> &'static str {
        Self::ALL.iter().find(|(_, way)| *way == self).map_or("auto", |(word, _)| word)
    }
}

/// Where connections that are translated come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NatSource {
    /// The VIP.
    #[default]
    Vip,
    /// The owner's own address.
    Node,
    /// From nowhere: backends are to see their clients, so nothing is translated.
    Nobody,
}

/// A port whose HTTP requests are proxied by the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpBalancer {
    /// Name for people.
    pub name: String,
    /// Port clients connect to.
    pub port: u16,
    /// On the VIPs, by their owner; otherwise on all of each host's addresses.
    pub bind_to_vip: bool,
    /// What is done while all backends fail their checks.
    pub all_down: AllDown,
    /// How they are looked at; nothing where they are not.
    pub health_check: Option<HealthCheck>,
    /// Which certificates of https backends are believed.
    pub trust: Option<Trust>,
    /// Who serves it.
    pub backends: Vec<HttpBackend>,
}

/// A server behind a proxy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpBackend {
    /// Where it listens.
    pub address: SocketAddr,
    /// What it is called: name or address, with the port if that is written.
    pub authority: String,
    /// It speaks HTTPS.
    pub tls: bool,
    /// What is put before each request's path; without a slash at its end.
    pub prefix: String,
    /// Its share relative to the others'; 0 takes no new requests.
    pub weight: u16,
}

impl HttpBackend {
    /// Its URL.
    pub fn url(&self) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}{}", self.authority, self.prefix)
    }

    /// Name or address without the port.
    pub fn host(&self) -> &str {
        let parsed = self.authority.rsplit_once(':');
        let host = match parsed {
            Some((host, port)) if !port.contains(']') => host,
            _ => &self.authority,
        };
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

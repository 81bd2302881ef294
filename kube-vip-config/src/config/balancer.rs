//! Balanced ports and their backends.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use super::{Affinity, Backend, HealthCheck, Protocol, TableSize, Trust, Vips};

/// The address, port and protocol of a frontend or backend.
pub type TransportAddr = (IpAddr, u16, Protocol);

/// Kubernetes' default session affinity timeout.
pub(crate) const AFFINITY_TIMEOUT: Duration = Duration::from_secs(10800);

/// A load-balanced port on the VIPs or host addresses, and its backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadBalancer {
    pub name: Arc<str>,
    pub protocol: Protocol,
    /// Port clients connect to.
    pub port: u16,
    /// Serve the port on the VIPs instead of each host's own addresses.
    pub bind_to_vip: bool,
    /// Restricts the port to these VIPs; `None` means all.
    pub vips: Option<Vec<IpAddr>>,
    /// Slots of the Maglev table.
    pub table_size: TableSize,
    pub affinity: Affinity,
    /// With `ClientIP` affinity, how long a client keeps its backend after its last new connection.
    pub affinity_timeout: Duration,
    pub forwarding: Forwarding,
    pub nat_source: NatSource,
    pub health_check: Option<Box<HealthCheck>>,
    pub all_down: AllDown,
    pub no_backend: NoBackend,
    /// Maximum new connections per second and client.
    pub rate_limit: Option<u32>,
    /// Allowed client networks; `None` allows all.
    pub source_ranges: Option<Vec<IpNet>>,
    pub backends: Arc<[Backend]>,
}

impl LoadBalancer {
    /// Leaves a Service port to the service proxy, so that it takes no room in the data plane.
    #[must_use]
    pub fn without_frontend(self) -> Self {
        // For a Service port, this combination is only a marker, which `lacks_frontend` tests.
        Self { forwarding: Forwarding::Bypass, bind_to_vip: false, ..self }
    }

    /// Whether this Service port is left entirely to the service proxy, and has no entry in the data plane.
    ///
    /// [`Self::without_frontend`] marks such a port with two values. `Bypass` alone is not enough, because a port that
    /// is still served on its VIPs (`bind_to_vip`) keeps its entry.
    pub fn lacks_frontend(&self) -> bool {
        self.forwarding == Forwarding::Bypass && !self.bind_to_vip
    }

    /// The backends of a Service port that can serve traffic: the ready and the terminating ones.
    ///
    /// The weight alone does not show this: a terminating backend has weight 0 while others are ready, but still serves
    /// its connections. So an IP family is skipped only if none of its backends has a weight. The families are judged
    /// separately, because a backend serves only its own.
    pub fn serving_endpoints(&self) -> impl Iterator<Item = &Backend> {
        let with_weight = || self.backends.iter().filter(|backend| backend.weight > 0);
        let serves_ipv4 = with_weight().any(|backend| backend.address.is_ipv4());
        let serves_ipv6 = with_weight().any(|backend| backend.address.is_ipv6());

        self.backends.iter().filter(move |backend| match backend.address {
            IpAddr::V4(_) => serves_ipv4,
            IpAddr::V6(_) => serves_ipv6,
        })
    }

    /// Creates a load balancer that serves `port` on all VIPs, with the default settings and no health check.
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
            // What happens if there are backends, but all fail their health checks.
            all_down: AllDown::default(),
            // What clients get if there is no backend to use.
            no_backend: NoBackend::default(),
            rate_limit: None,
            source_ranges: None,
            backends,
        }
    }

    /// Returns the VIPs on which this load balancer serves its port: those that it lists, or `all_vips` if it has no
    /// list.
    pub fn on<'a>(&'a self, all_vips: &'a Vips) -> impl Iterator<Item = &'a IpAddr> {
        // At most one of the two iterators yields anything. Chaining them gives both cases the same type.
        let listed = self.vips.iter().flatten();
        let fallback = self.vips.is_none().then(|| all_vips.addresses());
        listed.chain(fallback.into_iter().flatten())
    }
}

/// Policy for when all backends fail their health checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AllDown {
    /// Fail open: keep using all backends, since the checks may be wrong.
    #[default]
    Keep,
    /// Clients are treated as if there were no backend. A Service port without one gets no route.
    Refuse,
    /// As `Keep`, but if none even accepts connections, the port is left to a listener on the VIP's host.
    Local,
}

/// Response to clients when a load balancer has no backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NoBackend {
    /// Send TCP RST or ICMP port unreachable, so that clients fail fast.
    #[default]
    Refuse,
    /// Drop packets silently.
    Drop,
}

/// How a load balancer forwards packets to its backends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Forwarding {
    /// Choose the best available path for each backend.
    #[default]
    Auto,
    /// Use only backends on this host.
    Local,
    /// Use NAT for every remote backend.
    Masquerade,
    /// Use a tunnel for every remote backend.
    Tunnel,
    /// Use only local backends and those on peers in the same L2 network.
    DirectRoute,
    /// Do not balance; pass packets to the kernel.
    Bypass,
}

impl Forwarding {
    /// Each method with its configuration name, in documentation order.
    pub const ALL: [(&'static str, Self); 6] = [
        ("auto", Self::Auto),
        ("local", Self::Local),
        ("masquerade", Self::Masquerade),
        ("tunnel", Self::Tunnel),
        ("directroute", Self::DirectRoute),
        ("bypass", Self::Bypass),
    ];

    /// The method's name in the configuration.
    pub fn word(self) -> &'static str {
        Self::ALL.iter().find(|(_, method)| *method == self).map_or("auto", |(word, _)| word)
    }
}

/// The source address of NAT flows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NatSource {
    #[default]
    Vip,
    /// The owner's own address.
    Node,
    /// Disables NAT, because backends must see the client's address.
    Nobody,
}

/// A port whose HTTP requests are proxied by the agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpBalancer {
    pub name: String,
    /// Port clients connect to.
    pub port: u16,
    /// Listen on the VIPs while owning them, instead of on all host addresses.
    pub bind_to_vip: bool,
    pub all_down: AllDown,
    pub health_check: Option<HealthCheck>,
    /// Certificate verification for HTTPS backends.
    pub trust: Option<Trust>,
    pub backends: Vec<HttpBackend>,
}

/// An upstream server of the HTTP proxy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpBackend {
    pub address: SocketAddr,
    /// The URL's `host[:port]`; empty in TCP mode.
    pub authority: String,
    pub tls: bool,
    /// Prepended to each request path; has no trailing slash.
    pub prefix: String,
    /// Relative weight; a backend with 0 gets no new requests.
    pub weight: u16,
}

impl HttpBackend {
    /// The backend's URL; `tcp://ADDRESS:PORT` in TCP mode, where it has no authority.
    pub fn url(&self) -> String {
        if self.authority.is_empty() {
            return format!("tcp://{}", self.address);
        }
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}{}", self.authority, self.prefix)
    }

    /// The DNS name or IP address in the backend's URL, without the port and without the brackets of an IPv6 address.
    pub fn host(&self) -> &str {
        let host = match self.authority.rsplit_once(':') {
            // In `[fd00::1]`, the last colon is a part of the address, and no port follows.
            Some((host, port)) if !port.contains(']') => host,
            _ => &self.authority,
        };
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

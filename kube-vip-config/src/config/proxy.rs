//! Settings of a port that the agent relays in user space.

use std::time::Duration;

use ipnet::IpNet;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxyOptions {
    /// Each HTTP request gets its own backend.
    pub is_http: bool,
    /// The end of a range that begins at the load balancer's port.
    pub last_port: Option<u16>,
    pub timeouts: Timeouts,
    /// How often a failed connection attempt is repeated. Without it, each of a few backends is tried once.
    pub retries: Option<u8>,
    /// A client that belongs to one backend fails with it, instead of moving on its last retry.
    pub never_redispatches: bool,
    /// The limit of each backend that has none of its own.
    pub max_connections: Option<u32>,
    pub adds_forwarded_for: bool,
    /// These clients are proxies that add the header themselves.
    pub forwarded_for_except: Vec<IpNet>,
    pub access_log: Option<LogFormat>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timeouts {
    pub connect: Option<Duration>,
    pub queue: Option<Duration>,
    pub client: Option<Duration>,
    pub server: Option<Duration>,
    pub tunnel: Option<Duration>,
    pub client_fin: Option<Duration>,
    pub server_fin: Option<Duration>,
    pub request: Option<Duration>,
    pub keep_alive: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

impl Timeouts {
    /// How long a connection that is relayed byte by byte may be idle.
    pub fn idle(&self) -> Option<Duration> {
        let shorter_side = [self.client, self.server].into_iter().flatten().min();
        self.tunnel.or(shorter_side)
    }
}

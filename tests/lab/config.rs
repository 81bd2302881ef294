//! Generates agent configuration files for tests.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use crate::build::{Lab, VIPS};
use crate::host::Host;
use crate::{SECRET, STATE_DIR};

/// A configuration; `to_string` is the file.
#[derive(Clone, Debug)]
pub struct Config {
    pub local: Peer,
    pub remotes: Vec<Peer>,
    pub vips: Vec<IpAddr>,
    /// Comma-separated uplinks.
    pub interface: &'static str,
    /// Whether this host owns the VIPs in the absence of an election.
    pub start_as_leader: bool,
    /// `auto` by default, and `native` in a lab that is made for it.
    pub xdp_mode: &'static str,
    /// The scope of socket-level load balancing (default: `host`).
    pub local_clients: &'static str,
    pub gratuitous_arp: bool,
    pub balancers: Vec<Balancer>,
    /// YAML appended verbatim.
    pub extra: String,
}

/// A host with an agent.
#[derive(Clone, Debug)]
pub struct Peer {
    pub id: String,
    pub addresses: Vec<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Tcp,
    Udp,
}

/// One entry of `loadBalancers`.
#[derive(Clone, Debug)]
pub struct Balancer {
    pub name: String,
    pub transport: Transport,
    /// The port clients use.
    pub port: u16,
    /// Whether to listen on the VIPs instead of each host's own addresses.
    pub bind_to_vip: bool,
    pub backends: Vec<SocketAddr>,
    /// The backends that accept no new connections.
    pub draining: Vec<SocketAddr>,
    /// Extra YAML lines.
    pub settings: Vec<String>,
}

impl Config {
    /// The file of a witness in this host's place.
    pub fn as_witness(&self) -> String {
        let remotes: Vec<_> = self.remotes.iter().map(ToString::to_string).collect();
        let (local, remotes) = (&self.local, remotes.join(", "));
        format!(
            "localPeer: {local}\nremotePeers: [{remotes}]\nsecret: {SECRET}\nquorum: {{witness: true, stateDir: {STATE_DIR}}}\n"
        )
    }

    /// A configuration for `host`, all nodes of the lab being peers, n1 being the owner.
    pub fn of(lab: &Lab, host: &Host, balancers: &[Balancer]) -> Self {
        let peer = |host: &Host| Peer {
            id: host.name().to_owned(),
            addresses: vec![host.v4().into(), host.v6().into()],
        };
        Self {
            local: peer(host),
            remotes: lab.nodes().filter(|node| node.name() != host.name()).map(peer).collect(),
            vips: VIPS.to_vec(),
            interface: "eth0",
            start_as_leader: host.name() == "n1",
            xdp_mode: if lab.is_native() { "native" } else { "auto" },
            local_clients: "host",
            gratuitous_arp: true,
            balancers: balancers.to_vec(),
            extra: String::new(),
        }
    }
}

impl Balancer {
    /// `name` on the virtual addresses at `port`, served by `backends`.
    pub fn new(name: &str, transport: Transport, port: u16, backends: Vec<SocketAddr>) -> Self {
        Self {
            name: name.to_owned(),
            transport,
            port,
            bind_to_vip: true,
            backends,
            draining: vec![],
            settings: Vec::new(),
        }
    }

    /// Adds a setting, such as `noBackend: drop`.
    pub fn with(mut self, setting: &str) -> Self {
        self.settings.push(setting.to_owned());
        self
    }

    /// Listens on the hosts' own addresses instead of the VIPs.
    pub fn on_own_addresses(mut self) -> Self {
        self.bind_to_vip = false;
        self
    }
}

/// Both addresses of these hosts at `port`.
pub fn backends<'a>(hosts: impl IntoIterator<Item = &'a Host>, port: u16) -> Vec<SocketAddr> {
    let both = |host: &Host| [(host.v4(), port).into(), (host.v6(), port).into()];
    hosts.into_iter().flat_map(both).collect()
}

impl fmt::Display for Config {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "localPeer: {}", self.local)?;
        if !self.remotes.is_empty() {
            writeln!(out, "remotePeers:")?;
        }
        for peer in &self.remotes {
            writeln!(out, "- {peer}")?;
        }
        let vips = self.vips.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",");
        writeln!(out, "vip: \"{vips}\"\ninterface: {}", self.interface)?;
        writeln!(out, "xdpMode: {}", self.xdp_mode)?;
        // A lab host is not in the root cgroup, like a node that runs in a container.
        writeln!(out, "localClients: {}\ncgroupRoot: /sys/fs/cgroup", self.local_clients)?;
        writeln!(out, "gratuitousARP: {}", self.gratuitous_arp)?;
        writeln!(out, "startAsLeader: {}", self.start_as_leader)?;
        // Most suites test the data plane and need a fixed owner.
        if !self.extra.contains("election:") {
            writeln!(out, "election: file")?;
        }
        if !self.balancers.is_empty() {
            writeln!(out, "loadBalancers:")?;
        }
        for balancer in &self.balancers {
            let kind = match balancer.transport {
                Transport::Tcp => "tcp",
                Transport::Udp => "udp",
            };
            writeln!(out, "- name: {}\n  type: {kind}\n  port: {}", balancer.name, balancer.port)?;
            for setting in &balancer.settings {
                writeln!(out, "  {setting}")?;
            }
            writeln!(out, "  bindToVip: {}\n  backends:", balancer.bind_to_vip)?;
            for backend in &balancer.backends {
                let (address, port) = (backend.ip(), backend.port());
                let drain = if balancer.draining.contains(backend) { ", drain: true" } else { "" };
                writeln!(out, "  - {{address: \"{address}\", port: {port}{drain}}}")?;
            }
        }
        out.write_str(&self.extra)
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = self.addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",");
        write!(out, "{{id: {}, address: \"{addresses}\", port: 10000}}", self.id)
    }
}

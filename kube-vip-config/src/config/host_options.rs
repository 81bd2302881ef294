//! Settings that only the file of a plain host has.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ipnet::IpNet;

use super::vrrp::{Command, Group};
use super::{Config, HealthCheck, LoadBalancer, ProxyOptions, Test};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostOptions {
    /// By load balancer; most have none.
    pub balancers: BTreeMap<Arc<str>, BalancerOptions>,
    /// In the order of the VRRP groups.
    pub groups: Vec<GroupOptions>,
    /// The VIPs that were written with a prefix length.
    pub subnets: Vec<IpNet>,
    pub routes: Vec<VipRoute>,
    /// `natPorts` is chosen from the kernel's settings.
    pub has_auto_nat_ports: bool,
    /// Commands get all of root's privileges.
    pub has_privileged_commands: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BalancerOptions {
    /// The TCP proxy serves the VIPs too, and the kernel balances nothing.
    pub is_proxied: bool,
    /// Further addresses, on which the TCP proxy listens.
    pub listen: Vec<IpAddr>,
    /// `::` in `listen` does not include IPv4.
    pub is_ipv6_only: bool,
    /// The proxies with this name give a client the same server.
    pub affinity_group: Option<String>,
    pub algorithm: Algorithm,
    pub proxy: ProxyOptions,
    pub proxy_protocol: Option<ProxyProtocol>,
    /// A backend that fails its check loses its connections.
    pub closes_failed: bool,
    /// So does a backup that is no longer needed.
    pub closes_backups: bool,
    pub uses_all_backups: bool,
    pub slow_start: Option<Duration>,
    /// Most backends have none.
    pub backends: BTreeMap<SocketAddr, BackendOptions>,
    /// The file's source resolves these to further backends.
    pub names: Vec<NamedBackend>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackendOptions {
    /// Set for a backup; the lowest is used first.
    pub backup_rank: Option<usize>,
    /// `check` replaces the load balancer's.
    pub has_own_check: bool,
    pub check: Option<HealthCheck>,
    pub max_connections: Option<u32>,
    /// In a range of ports, it listens on the port that the client has used.
    pub follows_port: bool,
    /// Although it has no weight, clients with session affinity still get it.
    pub keeps_clients: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedBackend {
    pub name: String,
    pub port: u16,
    pub weight: u16,
    pub options: BackendOptions,
}

/// How the TCP proxy chooses a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Algorithm {
    #[default]
    RoundRobin,
    LeastConnections,
    /// One backend gets all connections until it fails.
    Single,
    /// A hash of the client's address, which is the same on all hosts.
    Source,
    /// The first backend that is below its limit.
    First,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProxyProtocol {
    V1,
    V2,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupOptions {
    /// Groups with the same name have the same master.
    pub sync_group: Option<String>,
    /// A failure of the group's own interface is no fault.
    pub ignores_interface: bool,
    pub multicast_group: Option<IpAddr>,
}

/// A route that exists while this host holds a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipRoute {
    pub vip: IpAddr,
    pub destination: IpNet,
    pub gateway: Option<IpAddr>,
    pub interface: Option<String>,
    pub source: Option<IpAddr>,
    pub metric: Option<u32>,
    pub table: Option<u32>,
}

impl BalancerOptions {
    /// Whether a wildcard address in [`Self::listen`], `0.0.0.0` or `::`, includes `address`.
    pub fn covers(&self, address: IpAddr) -> bool {
        self.listen.iter().filter(|listen| listen.is_unspecified()).any(|wildcard| {
            let is_same_family = wildcard.is_ipv4() == address.is_ipv4();
            let is_dual_stack = wildcard.is_ipv6() && !self.is_ipv6_only;
            is_same_family || is_dual_stack
        })
    }

    pub fn backup_rank(&self, backend: &SocketAddr) -> Option<usize> {
        self.backends.get(backend)?.backup_rank
    }

    /// The backends' own health checks, whether a backend is given by address or by DNS name.
    fn backend_checks(&self) -> impl Iterator<Item = &HealthCheck> {
        let by_address = self.backends.values();
        let by_dns_name = self.names.iter().map(|backend| &backend.options);
        by_address.chain(by_dns_name).filter_map(|backend| backend.check.as_ref())
    }
}

impl Config {
    pub fn options_of(&self, balancer: &str) -> &BalancerOptions {
        static NONE: LazyLock<BalancerOptions> = LazyLock::new(BalancerOptions::default);
        self.features.host.balancers.get(balancer).unwrap_or(&NONE)
    }

    /// The health check that applies to a backend: its own setting if it has one, or else its load balancer's.
    pub fn check_of<'a>(
        &'a self,
        balancer: &'a LoadBalancer,
        backend: &SocketAddr,
    ) -> Option<&'a HealthCheck> {
        match self.options_of(&balancer.name).backends.get(backend) {
            Some(options) if options.has_own_check => options.check.as_ref(),
            _ => balancer.health_check.as_deref(),
        }
    }

    /// All health checks of backends, each with its load balancer's name: those of L4 load balancers, those of HTTP
    /// load balancers, and those that single backends have of their own.
    pub fn health_checks(&self) -> impl Iterator<Item = (&str, &HealthCheck)> {
        let l4_checks = self.load_balancers.iter().filter_map(|balancer| {
            let check = balancer.health_check.as_deref()?;
            Some((&*balancer.name, check))
        });
        let http_checks = self.http_balancers.iter().filter_map(|balancer| {
            let check = balancer.health_check.as_ref()?;
            Some((balancer.name.as_str(), check))
        });
        l4_checks.chain(http_checks).chain(self.per_backend_checks())
    }

    /// The checks that single backends have instead of their load balancer's, each with that load balancer's name.
    fn per_backend_checks(&self) -> impl Iterator<Item = (&str, &HealthCheck)> {
        let options_by_balancer = &self.features.host.balancers;
        options_by_balancer.iter().flat_map(|(name, options)| {
            let name: &str = name;
            options.backend_checks().map(move |check| (name, check))
        })
    }

    /// Every external command that the agent may run: the scripts of VRRP groups, and the commands of health checks.
    pub fn commands(&self) -> impl Iterator<Item = &Command> {
        let vrrp_commands = self.election.vrrp_groups().iter().flat_map(Group::commands);
        let check_commands = self.health_checks().filter_map(|(_, check)| match check.test() {
            Some(Test::Command(command)) => Some(command),
            _ => None,
        });
        vrrp_commands.chain(check_commands)
    }
}

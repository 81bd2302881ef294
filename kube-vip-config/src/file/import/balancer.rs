//! A load balancer as either program describes it, and its YAML.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use kube_vip_common::table::DEFAULT_TABLE_SLOTS;

use super::map::Map;
use super::statement::Statement;
use crate::file::balancers::MAX_WEIGHT;
use crate::file::proxy::MAX_CONNECTION_LIMIT;
use crate::text::yaml::Node;

#[derive(Clone, Default)]
pub(super) struct Balancer<'a> {
    /// The keys that need no further decision.
    pub(super) map: Map,
    pub(super) vips: Vec<IpAddr>,
    pub(super) listen: Vec<IpAddr>,
    pub(super) servers: Vec<Server<'a>>,
    pub(super) needs_proxy: bool,
    /// The section whose session affinity it has. Other ports may have the same.
    pub(super) affinity_section: Option<&'a Statement>,
}

#[derive(Clone)]
pub(super) struct Server<'a> {
    pub(super) statement: &'a Statement,
    /// An address or a DNS name.
    pub(super) host: String,
    /// `None` in a range, for the port that the client has used.
    pub(super) port: Option<u16>,
    pub(super) weight: u32,
    pub(super) max_connections: Option<u32>,
    pub(super) is_backup: bool,
    /// Clients with session affinity stay on it while it is on standby.
    pub(super) keeps_clients: bool,
    pub(super) check: Option<Map>,
}

impl Server<'_> {
    /// The server's health check, or one of type `none` if it has no check.
    fn explicit_check(&self) -> Map {
        self.check.clone().unwrap_or_else(|| Map::default().text("type", Some("none")))
    }

    /// Builds this server's entry for `backends`, with its weight divided by `weight_divisor`. The entry lists a health
    /// check only if that differs from `common_check_text`, the load balancer's check as YAML. Settings that need the
    /// TCP proxy are dropped unless `is_proxied`.
    fn backend_node(
        &self,
        weight_divisor: u32,
        common_check_text: Option<&str>,
        is_proxied: bool,
    ) -> Node {
        let weight = self.weight.div_ceil(weight_divisor);
        let max_connections = if is_proxied { self.max_connections } else { None };
        let check = self.explicit_check();
        let has_own_check = Some(check.rendered().as_str()) != common_check_text;

        Map::for_statement(self.statement)
            .text("address", Some(&self.host))
            .number("port", self.port)
            .number("weight", (weight != 1).then_some(weight))
            .true_if("backup", self.is_backup)
            .true_if("keepClients", self.keeps_clients && is_proxied)
            .number("maxConnections", max_connections)
            .nested("healthCheck", has_own_check.then_some(check))
            .into_node()
    }
}

impl Balancer<'_> {
    /// Whether the TCP proxy serves this load balancer, rather than the kernel.
    pub(super) fn is_proxied(&self) -> bool {
        self.needs_proxy || self.is_only_on_host_addresses()
    }

    /// Whether it listens only on specific addresses of the host, and on no VIP or wildcard address.
    pub(super) fn is_only_on_host_addresses(&self) -> bool {
        self.vips.is_empty() && !self.listen.iter().any(IpAddr::is_unspecified)
    }

    /// Merges servers with the same host and port by adding their weights and connection limits. HAProxy and keepalived
    /// allow such duplicates, but kube-vip does not.
    ///
    /// Backups come last in the list. One that repeats an earlier server is dropped without adding anything to it.
    fn merge_duplicates(&mut self) {
        let mut positions: BTreeMap<_, usize> = BTreeMap::new();
        for server in std::mem::take(&mut self.servers) {
            let key = (server.host.clone(), server.port);
            let Some(&position) = positions.get(&key) else {
                positions.insert(key, self.servers.len());
                self.servers.push(server);
                continue;
            };
            if server.is_backup {
                continue;
            }

            let first = &mut self.servers[position];
            first.weight = first.weight.saturating_add(server.weight);
            first.max_connections = match (first.max_connections, server.max_connections) {
                (Some(one), Some(other)) => Some((one + other).min(MAX_CONNECTION_LIMIT)),
                // If either has no limit, the merged server has none.
                _ => None,
            };
        }
    }

    /// Builds this load balancer's YAML entry for `loadBalancers`, after merging duplicate servers.
    ///
    /// The first server's health check becomes that of the load balancer. A backend lists its own only if it differs.
    pub(super) fn into_node(mut self) -> Node {
        self.merge_duplicates();

        let common_check = self.servers.first().map(Server::explicit_check);
        let common_check_text = common_check.as_ref().map(Map::rendered);
        let is_proxied = self.is_proxied();
        let weight_divisor = weight_divisor(&self.servers);
        let backends = self.servers.iter().map(|server| {
            server.backend_node(weight_divisor, common_check_text.as_deref(), is_proxied)
        });

        self.map
            .texts("vip", self.vips)
            .texts("listen", self.listen)
            .text("forwardingMethod", is_proxied.then_some("proxy"))
            // NAT uses the host's address as its source rather than the VIP, because existing backends already allow
            // that address, and may have the VIP on their own loopback.
            .text("natSource", (!is_proxied).then_some("node"))
            .text("allDown", Some("refuse"))
            .nested("healthCheck", common_check)
            .list("backends", backends)
            .into_node()
    }
}

/// The number by which all servers' weights must be divided, so that the largest is at most [`MAX_WEIGHT`].
fn weight_divisor(servers: &[Server<'_>]) -> u32 {
    let largest_weight = servers.iter().map(|server| server.weight).max().unwrap_or(0);
    largest_weight.div_ceil(MAX_WEIGHT).max(1)
}

/// Refuses more servers than a load balancer can have, before they are converted.
pub(super) fn check_server_count(section: &Statement, count: usize) -> Result<()> {
    ensure!(
        count <= DEFAULT_TABLE_SLOTS as usize,
        section
            .error(format!("has {count} servers; at most {DEFAULT_TABLE_SLOTS} can be imported"))
    );
    Ok(())
}

/// Adds the steps of an SMTP check (RFC 5321 §4.3) to `check`: wait for the mail server's banner, send `greeting`,
/// expect success, and quit.
pub(super) fn add_smtp_steps(check: Map, greeting: &str) -> Map {
    const SUCCESS: &str = r"(?m)^2\d\d[ \r]";

    let banner = Map::default().text("expectRegex", Some(SUCCESS));
    let hello = smtp_command(greeting).text("expectRegex", Some(SUCCESS));
    let quit = smtp_command("QUIT");
    check.list("steps", [banner.into_node(), hello.into_node(), quit.into_node()])
}

fn smtp_command(command: &str) -> Map {
    Map::default().text("send", Some(format!("{command}\r\n")))
}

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
    pub(super) affinity_of: Option<&'a Statement>,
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
    fn check_or_none(&self) -> Map {
        self.check.clone().unwrap_or_else(|| Map::default().text("type", Some("none")))
    }
}

impl Balancer<'_> {
    pub(super) fn is_proxied(&self) -> bool {
        self.needs_proxy || self.vips.is_empty() && !self.listen.iter().any(IpAddr::is_unspecified)
    }

    /// Merges servers with the same host and port by adding their weights and connection limits. HAProxy and keepalived
    /// allow such duplicates, but kube-vip does not.
    ///
    /// Backups come last, and add nothing to an earlier entry.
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
                _ => None,
            };
        }
    }

    /// Builds this load balancer's YAML entry for `loadBalancers`.
    ///
    /// The first server's health check becomes that of the load balancer. A backend lists its own only if it differs.
    pub(super) fn node(mut self) -> Node {
        self.merge_duplicates();

        let common_check = self.servers.first().map(Server::check_or_none);
        let common_check_text = common_check.as_ref().map(Map::rendered);
        let is_proxied = self.is_proxied();
        // All weights are divided alike, so that the largest is at most `MAX_WEIGHT`.
        let divisor =
            self.servers.iter().map(|server| server.weight.div_ceil(MAX_WEIGHT)).fold(1, u32::max);

        let backends = self.servers.iter().map(|server| {
            let weight = server.weight.div_ceil(divisor);
            let max_connections = if is_proxied { server.max_connections } else { None };
            let check = server.check_or_none();
            let has_own_check = Some(check.rendered()) != common_check_text;

            Map::of(server.statement)
                .text("address", Some(&server.host))
                .number("port", server.port)
                .number("weight", (weight != 1).then_some(weight))
                .switch("backup", server.is_backup)
                .switch("keepClients", server.keeps_clients && is_proxied)
                .number("maxConnections", max_connections)
                .nested("healthCheck", has_own_check.then_some(check))
                .node()
        });

        self.map
            .texts("vip", self.vips)
            .texts("listen", self.listen)
            .text("forwardingMethod", is_proxied.then_some("proxy"))
            // Backends already allow the host's address, and may have the VIP on their own loopback.
            .text("natSource", (!is_proxied).then_some("node"))
            .text("allDown", Some("refuse"))
            .nested("healthCheck", common_check)
            .list("backends", backends)
            .node()
    }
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

/// Adds a check that greets a mail server (RFC 5321 §4.3).
pub(super) fn smtp(check: Map, greeting: &str) -> Map {
    const SUCCESS: &str = r"(?m)^2\d\d[ \r]";

    let banner = Map::default().text("expectRegex", Some(SUCCESS));
    let hello = smtp_command(greeting).text("expectRegex", Some(SUCCESS));
    let quit = smtp_command("QUIT");
    check.list("steps", [banner.node(), hello.node(), quit.node()])
}

fn smtp_command(command: &str) -> Map {
    Map::default().text("send", Some(format!("{command}\r\n")))
}

//! The configuration under construction, as a YAML tree.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::statement::Statement;
use crate::file::Overrides;
use crate::file::balancers::MAX_WEIGHT;
use crate::text::yaml::{Entry, Node, Value};

/// Bounds what address ranges and shared backend sections can expand to.
const MAX_ENTRIES: usize = 100_000;

/// A YAML map, and the id of the statement that it comes from.
#[derive(Clone, Default)]
pub(super) struct Map(u64, Vec<Entry>);

impl Map {
    pub(super) fn of(statement: &Statement) -> Self {
        Self(statement.id, Vec::new())
    }

    pub(super) fn with(mut self, key: &str, value: Option<Value>) -> Self {
        let line = self.0;
        self.1.extend(value.map(|value| Entry {
            key: key.to_owned(),
            line,
            value: Node { line, value },
        }));
        self
    }

    pub(super) fn text<T: ToString>(self, key: &str, value: Option<T>) -> Self {
        self.with(key, value.map(|it| Value::Text(it.to_string())))
    }

    pub(super) fn number<T: Into<i128>>(self, key: &str, value: Option<T>) -> Self {
        self.with(key, value.map(|it| Value::Int(it.into())))
    }

    pub(super) fn flag(self, key: &str, value: Option<bool>) -> Self {
        self.with(key, value.map(Value::Bool))
    }

    pub(super) fn duration(self, key: &str, value: Option<Duration>) -> Self {
        let text = |it: Duration| match it.subsec_millis() {
            0 => format!("{}s", it.as_secs()),
            _ => format!("{}ms", it.as_millis()),
        };
        self.text(key, value.map(text))
    }

    pub(super) fn list(self, key: &str, items: impl IntoIterator<Item = Node>) -> Self {
        let items = Vec::from_iter(items);
        self.with(key, (!items.is_empty()).then_some(Value::List(items)))
    }

    pub(super) fn addresses(self, key: &str, addresses: &[IpAddr]) -> Self {
        let line = self.0;
        self.list(key, addresses.iter().map(|it| Node { line, value: Value::Text(it.to_string()) }))
    }

    pub(super) fn node(self) -> Node {
        Node { line: self.0, value: Value::Map(self.1) }
    }
}

/// A backend's health check.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Check {
    pub(super) kind: &'static str,
    pub(super) port: Option<u16>,
    pub(super) period: Duration,
    pub(super) timeout: Duration,
    pub(super) fall: u32,
    pub(super) rise: u32,
    pub(super) path: Option<String>,
    pub(super) host: Option<String>,
    pub(super) status: Option<String>,
    pub(super) ca_file: Option<String>,
}

pub(super) struct Server<'a> {
    pub(super) statement: &'a Statement,
    pub(super) address: SocketAddr,
    pub(super) weight: u32,
    pub(super) check: Option<Check>,
}

#[derive(Default)]
pub(super) struct Draft {
    flags: Overrides,
    pub(super) interface: Option<String>,
    pub(super) groups: Vec<Node>,
    /// This host's address, and the other hosts'.
    pub(super) hosts: Option<(IpAddr, Vec<IpAddr>)>,
    vips: BTreeSet<IpAddr>,
    vip_nodes: Vec<Node>,
    balancers: Vec<Node>,
    entries: usize,
    uses_host_addresses: bool,
}

impl Draft {
    pub(super) fn new(flags: &Overrides) -> Self {
        Self { flags: flags.clone(), ..Self::default() }
    }

    fn has_flag(&self, key: &str) -> bool {
        let mut root = Map::default().node();
        self.flags.apply_to(&mut root);
        matches!(root.value, Value::Map(entries) if entries.iter().any(|it| it.is(key)))
    }

    pub(super) fn has_vips(&self) -> bool {
        !self.vips.is_empty() || self.has_flag("vip")
    }

    /// Counts generated entries against the limit.
    pub(super) fn reserve(&mut self, statement: &Statement, entries: usize) -> Result<()> {
        self.entries += entries;
        ensure!(
            self.entries <= MAX_ENTRIES,
            statement.error(format!("expands to more than {MAX_ENTRIES} entries"))
        );
        Ok(())
    }

    pub(super) fn add_vip(&mut self, statement: &Statement, vip: IpAddr) {
        if self.vips.insert(vip) {
            self.vip_nodes.push(Node { line: statement.id, value: Value::Text(vip.to_string()) });
        }
    }

    /// Whether a port can be served on `address`. Without VRRP, the address becomes a VIP.
    pub(super) fn can_serve(&mut self, statement: &Statement, address: IpAddr) -> bool {
        if self.groups.is_empty() && !address.is_loopback() {
            self.add_vip(statement, address);
        }
        let is_vip = self.vips.contains(&address);
        if !is_vip {
            statement.note(format!("not imported: {address} is not an address of a vrrp_instance"));
        }
        is_vip
    }

    /// Completes a load balancer on `vips`; if that is empty, on all VIPs, or else on the host's addresses.
    pub(super) fn add_balancer(&mut self, balancer: Map, vips: &[IpAddr], servers: &[Server<'_>]) {
        let first = servers.iter().find(|server| server.check.is_some());
        let check = first.and_then(|server| server.check.clone());
        for (server, first) in
            servers.iter().filter(|it| it.check != check).filter_map(|it| Some((it, first?)))
        {
            server.statement.note(format!(
                "all backends of a port share the check of line {}",
                first.statement.line
            ));
        }
        let divisor = servers.iter().map(|it| it.weight.div_ceil(MAX_WEIGHT)).fold(1, u32::max);
        let backends = servers.iter().map(|server| {
            Map::of(server.statement)
                .text("address", Some(server.address.ip()))
                .number("port", Some(server.address.port()))
                .number("weight", Some(server.weight.div_ceil(divisor)).filter(|it| *it != 1))
                .node()
        });
        let map = first.map_or_else(Map::default, |it| Map::of(it.statement));
        let check = match check {
            Some(check) => check.add_to(map),
            None => map.text("type", Some("none")),
        };
        self.uses_host_addresses |= !self.has_vips();
        let balancer = balancer.flag("bindToVip", Some(self.has_vips())).addresses("vip", vips);
        let balancer =
            balancer.text("allDown", Some("refuse")).with("healthCheck", Some(check.node().value));
        self.balancers.push(balancer.list("backends", backends).node());
    }

    /// The file with the flags applied; `None` if it would be empty.
    pub(super) fn finish(mut self, notes: &mut Vec<String>) -> Option<Node> {
        if self.groups.is_empty() && self.balancers.is_empty() {
            return None;
        }
        if self.interface.is_none() && !self.has_flag("interface") {
            notes.push("the files name no interface; assuming eth0 (--interface)".to_owned());
        }
        let is_alone = self.groups.is_empty() && !self.has_flag("remotePeers");
        if is_alone {
            notes.push("there is no vrrp_instance, so the result is for a single host".to_owned());
        }
        let peer = |address: IpAddr| {
            Map::default().text("id", Some(address)).text("address", Some(address)).node()
        };
        let (local, remote) = self.hosts.take().unzip();
        let mut root = Map::default()
            .text("interface", self.interface.as_deref().or(Some("eth0")))
            .flag("singleNode", is_alone.then_some(true))
            .with("localPeer", local.map(|it| peer(it).value))
            .list("remotePeers", remote.into_iter().flatten().map(peer))
            .list("vip", self.vip_nodes)
            .text("election", (!self.groups.is_empty()).then_some("vrrp"))
            .list("vrrp", self.groups)
            .text("natPorts", self.uses_host_addresses.then_some("61000-65000"))
            .list("loadBalancers", self.balancers)
            .node();
        self.flags.apply_to(&mut root);
        Some(root)
    }
}

impl Check {
    fn add_to(self, map: Map) -> Map {
        map.text("type", Some(self.kind))
            .number("port", self.port)
            .text("path", self.path)
            .text("host", self.host)
            .text("status", self.status)
            .flag(
                "insecureSkipVerify",
                (self.kind == "https" && self.ca_file.is_none()).then_some(true),
            )
            .text("caFile", self.ca_file)
            .duration("period", Some(self.period))
            .duration("timeout", Some(self.timeout.min(self.period)))
            .number("fall", Some(self.fall))
            .number("rise", Some(self.rise))
    }
}

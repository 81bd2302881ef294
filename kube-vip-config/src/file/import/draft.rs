//! The configuration under construction.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use ipnet::IpNet;

use super::balancer::Balancer;
use super::map::Map;
use super::messages::Messages;
use super::statement::Statement;
use super::{Environment, Options};
use crate::config::is_network;
use crate::file::Overrides;
use crate::text::yaml::{Node, Value};

/// Bounds what address ranges and shared backend sections can expand to.
const MAX_ENTRIES: usize = 100_000;

const KERNEL_FIREWALL_NOTE: &str = "\
    the kernel balances ahead of the host's firewall (limit clients with `sourceRanges`), and a backend \
    on a kube-vip host sees the client's address, which that host's firewall must admit to the backend's \
    port; `forwardingMethod: proxy` avoids both";

#[derive(Clone)]
pub(super) struct Draft<'a> {
    flags: &'a Overrides,
    pub(super) environment: &'a dyn Environment,
    pub(super) options: Options,
    pub(super) interface: Option<String>,
    pub(super) groups: Vec<Node>,
    pub(super) routes: Vec<Node>,
    pub(super) balancers: Vec<Balancer<'a>>,
    pub(super) hosts: Option<Hosts>,
    pub(super) has_commands: bool,
    pub(super) vips: BTreeSet<IpAddr>,
    vip_nodes: Vec<Node>,
    entries: usize,
}

/// The addresses of this host and of the other hosts.
#[derive(Clone)]
pub(super) struct Hosts {
    pub(super) local: IpAddr,
    pub(super) remote: Vec<IpAddr>,
}

impl Hosts {
    fn add_peer_keys(&self, map: Map) -> Map {
        let remote_peers = self.remote.iter().map(|address| peer(*address).into_node());
        map.nested("localPeer", Some(peer(self.local))).list("remotePeers", remote_peers)
    }
}

impl<'a> Draft<'a> {
    pub(super) fn new(
        flags: &'a Overrides,
        environment: &'a dyn Environment,
        options: Options,
    ) -> Self {
        Self {
            flags,
            environment,
            options,
            interface: None,
            groups: Vec::new(),
            routes: Vec::new(),
            balancers: Vec::new(),
            hosts: None,
            has_commands: false,
            vips: BTreeSet::new(),
            vip_nodes: Vec::new(),
            entries: 0,
        }
    }

    /// Whether the command line's flags set the top-level configuration key `key`.
    pub(super) fn has_flag(&self, key: &str) -> bool {
        let mut root = Map::default().into_node();
        self.flags.apply_to(&mut root);
        matches!(root.value, Value::Map(entries) if entries.iter().any(|entry| entry.is(key)))
    }

    pub(super) fn has_vips(&self) -> bool {
        !self.vips.is_empty() || self.has_flag("vip")
    }

    /// Adds to the number of generated entries. Fails, naming `statement`, if the import grows too large.
    pub(super) fn count_toward_limit(
        &mut self,
        statement: &Statement,
        entries: usize,
    ) -> Result<()> {
        self.entries += entries;
        ensure!(
            self.entries <= MAX_ENTRIES,
            statement.error(format!(
                "expands to more than {MAX_ENTRIES} entries; import fewer ports or servers"
            ))
        );
        Ok(())
    }

    /// Counts the work of converting a section's servers toward the limit on the size of an import. Each server scans
    /// all statements of the section for its settings, so a huge section would take quadratic time.
    pub(super) fn count_lookups_toward_limit(
        &mut self,
        section: &Statement,
        server_count: usize,
        statement_count: usize,
    ) -> Result<()> {
        /// Scanning this many statements counts as much as generating one entry.
        const LOOKUPS_PER_ENTRY: usize = 64;

        let lookups = server_count.saturating_mul(statement_count);
        self.count_toward_limit(section, lookups / LOOKUPS_PER_ENTRY)
    }

    /// Adds a VIP to the generated configuration, unless it is there already. `statement` is the line that defines it,
    /// for error messages. The prefix length is written only if it describes a subnet.
    pub(super) fn add_vip(&mut self, statement: &Statement, vip: IpNet) {
        if self.vips.insert(vip.addr()) {
            let text = if is_network(&vip) { vip.to_string() } else { vip.addr().to_string() };
            self.vip_nodes.push(Node { line: statement.id, value: Value::Text(text) });
        }
    }

    /// Makes a load balancer's `address` a VIP if this host does not have it and no `vrrp_instance` defines the VIPs,
    /// and tells the user so.
    pub(super) fn add_vip_if_not_local(&mut self, statement: &Statement, address: IpAddr) {
        // Only a `vrrp_instance` sets the interface.
        let has_vrrp_instance = self.interface.is_some();
        if has_vrrp_instance || address.is_unspecified() || self.is_local(address) {
            return;
        }

        statement.report_difference(format!(
            "this host lacks {address}, so it becomes a VIP; no other host may have it"
        ));
        self.add_vip(statement, address.into());
    }

    /// Whether an address is this host's own: loopback, on one of its interfaces, or named as local by the imported
    /// files.
    pub(super) fn is_local(&self, address: IpAddr) -> bool {
        address.is_loopback()
            || self.environment.is_local(address)
            || self.hosts.as_ref().is_some_and(|hosts| hosts.local == address)
    }

    /// Whether the kernel, rather than the TCP proxy, serves any of the load balancers.
    pub(super) fn uses_kernel(&self) -> bool {
        self.balancers.iter().any(|balancer| !balancer.is_proxied())
    }

    /// Builds the generated file's YAML tree, with the command line's flags applied, and adds the warnings about the
    /// file as a whole to `messages`. Returns `None` if there is neither a VIP nor a load balancer.
    pub(super) fn finish(mut self, messages: &mut Messages) -> Option<Node> {
        if !self.has_vips() && self.balancers.is_empty() {
            return None;
        }

        let interface = self.take_interface(messages);
        let uses_kernel = self.uses_kernel();
        if uses_kernel {
            messages.report_difference(KERNEL_FIREWALL_NOTE);
        }

        let uses_vrrp = !self.groups.is_empty();
        let mut map = Map::default()
            .text("interface", Some(interface.as_deref().unwrap_or("eth0")))
            .true_if("singleNode", !uses_vrrp && !self.has_flag("remotePeers"));

        // Only the kernel's balancer needs to know the peers.
        if uses_kernel && let Some(hosts) = &self.hosts {
            map = hosts.add_peer_keys(map);
        }

        let mut root = map
            .list("vip", self.vip_nodes)
            .list("routes", self.routes)
            .text("election", uses_vrrp.then_some("vrrp"))
            .true_if("privilegedCommands", self.has_commands)
            .list("vrrp", self.groups)
            .text("natPorts", uses_kernel.then_some("auto"))
            .list("loadBalancers", self.balancers.into_iter().map(Balancer::into_node))
            .into_node();
        self.flags.apply_to(&mut root);
        Some(root)
    }

    /// Takes the interface that the imported files name, or else returns that of the default route. Warns if there is
    /// neither and the command line's flags name none.
    fn take_interface(&mut self, messages: &mut Messages) -> Option<String> {
        let interface = self.interface.take().or_else(|| self.environment.interface());
        if interface.is_none() && !self.has_flag("interface") {
            messages.report_difference("the files name no interface; assuming eth0 (--interface)");
        }
        interface
    }
}

fn peer(address: IpAddr) -> Map {
    Map::default().text("id", Some(address)).text("address", Some(address))
}

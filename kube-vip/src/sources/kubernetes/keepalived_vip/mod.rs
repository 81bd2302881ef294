//! The configuration source that replaces kube-keepalived-vip: a ConfigMap assigns VIPs to Services.

pub(crate) mod entries;
mod evaluate;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::{self, NodeFilter, Nodes};
use kube_vip_kubernetes::services::Name;
use kube_vip_kubernetes::services::keepalived_vip::{
    self as api, Entries, NodeAddress, Ports, Subsets, Watch,
};
use tokio::sync::mpsc;
use tokio::time::sleep;

use self::evaluate::{Evaluator, Objects};
use super::cache::Cache;
use super::control_plane::{self, Host};
use crate::config::{Config, ConfigError, ServicePorts};
use crate::settings::Manager;
use crate::sources::{Change, Source, links};

/// Batches changes, since each evaluation covers all entries.
const BATCH_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub struct Options {
    pub config_map: Name,
    /// The agent's own Pod.
    pub pod: Name,
    /// The namespace of the Services; `None` for all.
    pub namespace: Option<String>,
    pub vrid: u8,
    pub unicast: bool,
}

struct Watches {
    entries: Watch<Option<Entries>>,
    ports: Watch<BTreeMap<Name, Ports>>,
    endpoints: Watch<BTreeMap<Name, Subsets>>,
    nodes: Watch<Nodes>,
    members: Watch<BTreeMap<String, NodeAddress>>,
}

/// Starts the configuration source that replaces kube-keepalived-vip, in which a ConfigMap assigns VIPs to Services.
/// Returns once all objects have been listed and the first configuration is built.
///
/// # Errors
/// This Pod or its node cannot be identified.
pub(crate) async fn follow(
    mut manager: Manager,
    options: Options,
    server: &Access,
) -> anyhow::Result<Source> {
    // The agent's own Pod tells which node it runs on, and by its `nodeSelector` which nodes form the VRRP group.
    let placement = api::placement(server.clone(), &options.pod).await.map_err(|error| {
        anyhow!("failed to read Pod {} (POD_NAMESPACE, POD_NAME): {error}", options.pod)
    })?;
    manager.node = placement.node;

    let mut watches = Watches {
        // The ConfigMap's entries, each of which assigns a VIP to a Service.
        entries: api::entries(server.clone(), &options.config_map),
        ports: api::ports(server.clone(), options.namespace.as_deref()),
        endpoints: api::endpoints(server.clone(), options.namespace.as_deref()),
        nodes: nodes::follow(server.clone(), NodeFilter::All),
        members: api::node_addresses(server.clone(), &placement.selector),
    };
    let links = links::snapshot().await.context("failed to list network interfaces")?;
    let (host, uplink) = watches.read(|objects| detect_host(&manager, objects, &links)).await?;

    let name = format!("ConfigMap {}", options.config_map);
    let rules = manager
        .services
        .clone()
        .context("svc_enable must not be false with --services-configmap")?;
    let evaluator = Evaluator { options, rules, cache: Cache::default(), limits: None };
    let mut node = Node { manager, host, uplink, evaluator };

    // The task gets a copy of the first result, to compare later ones with.
    let first_result = watches.read(|objects| node.evaluate(objects)).await;
    let (config, ports) = first_result.clone()?;

    let (sender, changes) = mpsc::channel(1);
    tokio::spawn(node.follow(first_result, watches, sender));
    Ok(Source { name, config, ports, changes })
}

type Evaluation = Result<(Config, ServicePorts), ConfigError>;

/// The state from which this node's configuration is built.
struct Node {
    manager: Manager,
    host: Host,
    /// The interface with this node's address, unless that is the VIP interface.
    uplink: Option<String>,
    evaluator: Evaluator,
}

impl Node {
    fn evaluate(&mut self, objects: &Objects<'_>) -> Evaluation {
        let control_plane_vips = &[];
        let mut config =
            control_plane::config(&self.manager, control_plane_vips, &self.host, objects.nodes)?;
        config.uplinks.extend(self.uplink.clone());
        Ok(self.evaluator.evaluate(config, objects))
    }

    /// Rebuilds the configuration whenever a watched object changes, and sends it to `changes` if it differs from
    /// `current`. Ends once that channel is closed.
    async fn follow(
        mut self,
        mut current: Evaluation,
        mut watches: Watches,
        changes: mpsc::Sender<Result<Change, ConfigError>>,
    ) {
        while !changes.is_closed() {
            watches.changed().await;
            let new = watches.read(|objects| self.evaluate(objects)).await;

            let is_changed = current != new;
            current = new.clone();
            if is_changed {
                let change = new.map(|(config, ports)| Change::All(Box::new(config), ports));
                let _ = changes.send(change).await;
            }

            sleep(BATCH_DELAY).await;
        }
    }
}

/// Determines this node's interface for VIPs and its own IPv4 address. If another interface has that address, its name
/// is returned too, as an additional uplink.
fn detect_host(
    manager: &Manager,
    objects: &Objects<'_>,
    links: &links::Links,
) -> anyhow::Result<(Host, Option<String>)> {
    let node = &manager.node;

    // The node has two candidate addresses, each found with its interface: the one that it uses for VRRP, and the first
    // in its Node object.
    let vrrp_address =
        objects.member_address(node).and_then(|address| find_interface_with(links, address));
    let internal_ip = locate_internal_ip(objects.nodes, node, links);
    let Some((node_interface, address)) = internal_ip.or(vrrp_address) else {
        bail!("no interface has an IPv4 address of node {node}; set `hostNetwork: true`");
    };

    let vip_interface = match (&manager.interface, vrrp_address) {
        (Some(configured), _) => configured,
        (None, Some((vrrp_interface, _))) => vrrp_interface,
        (None, None) => node_interface,
    };
    let uplink = if node_interface == vip_interface { None } else { Some(node_interface.clone()) };

    let host = Host { interface: vip_interface.clone(), addresses: vec![address], device: None };
    Ok((host, uplink))
}

/// The Node's first IPv4 address that this host has, with its interface.
fn locate_internal_ip<'a>(
    nodes: &Nodes,
    name: &str,
    links: &'a links::Links,
) -> Option<(&'a String, IpAddr)> {
    let node = nodes.get(name)?;
    let mut ipv4 = node.addresses.iter().copied().filter(IpAddr::is_ipv4);
    ipv4.find_map(|address| find_interface_with(links, address))
}

/// Pairs `address` with the interface that has it.
fn find_interface_with(links: &links::Links, address: IpAddr) -> Option<(&String, IpAddr)> {
    for (name, link) in links {
        if link.addresses.iter().any(|net| net.addr() == address) {
            return Some((name, address));
        }
    }
    None
}

impl Watches {
    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.entries.changed() => {}
            Ok(()) = self.ports.changed() => {}
            Ok(()) = self.endpoints.changed() => {}
            Ok(()) = self.nodes.changed() => {}
            Ok(()) = self.members.changed() => {}
            else => std::future::pending().await,
        }
    }

    /// Waits for the first lists, then passes the current objects to `read`.
    async fn read<T>(&mut self, mut read: impl FnMut(&Objects<'_>) -> T) -> T {
        loop {
            if let Some(result) = self.try_read(&mut read) {
                return result;
            }
            self.changed().await;
        }
    }

    /// Passes the current objects of all watches to `read`, and marks them as seen. Returns `None` if some watch has
    /// not completed its first list yet.
    fn try_read<T>(&mut self, read: impl FnOnce(&Objects<'_>) -> T) -> Option<T> {
        Some(read(&Objects {
            entries: self.entries.borrow_and_update().as_ref()?.as_ref(),
            ports: self.ports.borrow_and_update().as_ref()?,
            endpoints: self.endpoints.borrow_and_update().as_ref()?,
            nodes: self.nodes.borrow_and_update().as_ref()?,
            members: self.members.borrow_and_update().as_ref()?,
        }))
    }
}

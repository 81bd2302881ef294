//! The configuration source that replaces kube-keepalived-vip: a ConfigMap assigns VIPs to Services.

pub(crate) mod entries;
mod evaluate;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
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

/// Starts the source once all objects have been listed.
///
/// # Errors
/// This Pod or its node cannot be identified.
pub async fn follow(
    mut manager: Manager,
    options: Options,
    server: &Access,
) -> anyhow::Result<Source> {
    let placement = api::placement(server.clone(), &options.pod).await.map_err(|error| {
        anyhow!("failed to read Pod {} (POD_NAMESPACE, POD_NAME): {error}", options.pod)
    })?;
    manager.node = placement.node;
    let mut watches = Watches {
        entries: api::entries(server.clone(), &options.config_map),
        ports: api::ports(server.clone(), options.namespace.as_deref()),
        endpoints: api::endpoints(server.clone(), options.namespace.as_deref()),
        nodes: nodes::follow(server.clone(), NodeFilter::All),
        members: api::node_addresses(server.clone(), &placement.selector),
    };
    let links = links::snapshot().await.context("failed to list network interfaces")?;
    let (host, uplink) = watches.read(|objects| host(&manager, objects, &links)).await?;
    let name = format!("ConfigMap {}", options.config_map);
    let rules = manager
        .services
        .clone()
        .context("svc_enable must not be false with --services-configmap")?;
    let mut evaluator = Evaluator { options, rules, cache: Cache::default(), limits: None };
    let mut evaluate = move |objects: &Objects<'_>| -> Result<(Config, ServicePorts), ConfigError> {
        let mut config = control_plane::config(&manager, &[], &host, objects.nodes)?;
        config.uplinks.extend(uplink.clone());
        Ok(evaluator.evaluate(config, objects))
    };
    let mut current = watches.read(&mut evaluate).await;
    let ((config, ports), (sender, changes)) = (current.clone()?, mpsc::channel(1));
    tokio::spawn(async move {
        while !sender.is_closed() {
            watches.changed().await;
            let new = watches.read(&mut evaluate).await;
            if std::mem::replace(&mut current, new.clone()) != new {
                let _ = sender
                    .send(new.map(|(config, ports)| Change::All(Box::new(config), ports)))
                    .await;
            }
            sleep(BATCH_DELAY).await;
        }
    });
    Ok(Source { name, config, ports, changes })
}

/// This node's VIP interface and address, and that address's interface if it is another one.
fn host(
    manager: &Manager,
    objects: &Objects<'_>,
    links: &links::Links,
) -> anyhow::Result<(Host, Option<String>)> {
    let locate = |address| {
        let (name, _) = links
            .iter()
            .find(|(_, link)| link.addresses.iter().any(|net| net.addr() == address))?;
        Some((name.clone(), address))
    };
    let preferred = objects.members.get(&manager.node).and_then(|it| locate(it.0));
    let internal = objects.nodes.get(&manager.node).into_iter().flat_map(|node| &node.addresses);
    let (home, address) =
        (internal.filter(|it| it.is_ipv4()).find_map(|it| locate(*it)).or(preferred.clone()))
            .with_context(|| {
                format!(
                    "no interface has an IPv4 address of node {}; set `hostNetwork: true`",
                    manager.node
                )
            })?;
    let interface =
        manager.interface.clone().or(preferred.map(|(name, _)| name)).unwrap_or(home.clone());
    let uplink = (home != interface).then_some(home);
    Ok((Host { interface, addresses: vec![address], device: None }, uplink))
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

//! WireGuard mode's input: the Secret, the addresses of the hubs, and the API servers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ipnet::IpNet;
use kube_vip_config::wireguard::{SECRET, Secret, TUNNELS, parse_secret};
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::polled::Poller;
use kube_vip_kubernetes::saved::Part;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, warn};

use super::claims::ClusterState;
use crate::config::{
    Backend, Config, ServiceCondition, Tunnel, TunnelOptions, WireGuard, XdpMode, is_network,
};
use crate::linux::nss;
use crate::settings::Manager;
use crate::sources::links::Links;

const PERIOD: Duration = Duration::from_secs(5);
/// Long enough for the resolver to try a second server.
const DNS_TIMEOUT: Duration = Duration::from_secs(8);

/// The latest result; empty in other modes.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Input {
    pub(super) wireguard: Option<Arc<WireGuard>>,
    options: BTreeMap<IpAddr, TunnelOptions>,
    warnings: Vec<String>,
    api_servers: Vec<SocketAddr>,
}

/// The sources of the networks that a tunnel's route must not capture.
pub(super) struct Networks {
    pub(super) links: watch::Receiver<Links>,
    pub(super) nodes: Option<watch::Receiver<Option<Nodes>>>,
    pub(super) facts: watch::Receiver<ClusterState>,
}

/// The saved form of the last good configuration.
#[derive(Clone, PartialEq, Deserialize, Serialize)]
pub(super) struct SavedTunnels {
    /// The Secret's value, including the private keys.
    secret: Vec<u8>,
    /// The hubs' addresses, by tunnel.
    endpoints: BTreeMap<String, SocketAddr>,
    api_servers: Vec<SocketAddr>,
}

/// Makes the tunnels a required part of the saved state, since no Service is served without them.
pub(super) fn saved(server: &Access, manager: &Manager) -> Option<Part<SavedTunnels>> {
    manager.wireguard_namespace.as_ref().map(|_| Part::required(server.saved(), "wireguard"))
}

/// Returns with the restored tunnels, or after the first attempt, so that the first configuration usually has them.
pub(super) async fn follow(
    server: &Access,
    manager: &Manager,
    networks: Networks,
    saved: Option<Part<SavedTunnels>>,
) -> watch::Receiver<Input> {
    let Some((namespace, saved)) = manager.wireguard_namespace.clone().zip(saved) else {
        return watch::channel(Input::default()).1;
    };
    let mut reader = Reader {
        api: Poller::new(server.clone()),
        namespace,
        networks,
        saved,
        secret: Vec::new(),
        tunnels: Vec::new(),
        options: BTreeMap::new(),
        warnings: Vec::new(),
        errors: Vec::new(),
        api_servers: manager.control_plane.as_ref().map(|_| Vec::new()),
    };
    if !reader.restore() {
        let is_read = reader.read().await;
        if !is_read && server.saved().exists() && server.saved().restore().await {
            reader.restore();
        }
    }
    let (sender, receiver) = watch::channel(reader.input());
    tokio::spawn(async move {
        while !sender.is_closed() {
            sleep(PERIOD).await;
            reader.read().await;
            let new = reader.input();
            sender.send_if_modified(|known| std::mem::replace(known, new) != *known);
        }
    });
    receiver
}

impl Input {
    /// Whether no tunnel is known yet. Refusing all Services then would clear the statuses that other nodes serve.
    pub(super) fn is_pending(&self) -> bool {
        self.wireguard.as_ref().is_some_and(|it| it.tunnels.is_empty())
    }

    /// Completes a configuration that has no Services yet.
    pub(super) fn apply(&self, config: &mut Config) {
        let Some(mut wireguard) = self.wireguard.clone() else { return };
        if wireguard.errors.is_empty()
            && let Err(missing) = check(&wireguard, config.vips.addresses())
        {
            config.notices.push(missing.text.clone());
            Arc::make_mut(&mut wireguard).errors.push(missing.text);
        }
        Arc::make_mut(&mut wireguard).errors.extend_from_slice(&self.warnings);
        Arc::make_mut(&mut config.features).tunnels.clone_from(&self.options);
        config.wireguard = Some(wireguard);
        // Tunnels need TC. With it from the start, no failover changes the hook.
        if config.xdp_mode != XdpMode::None {
            config.xdp_mode = XdpMode::Tc;
        }
        // API servers need not run on nodes, but publish only one IP family.
        if let (Some(first), [balancer]) =
            (self.api_servers.first(), &mut config.load_balancers[..])
        {
            let backend = |it: &SocketAddr| Backend {
                address: it.ip(),
                port: it.port(),
                weight: 1,
                node: None,
            };
            let others =
                balancer.backends.iter().filter(|it| it.address.is_ipv4() != first.is_ipv4());
            balancer.backends =
                self.api_servers.iter().map(backend).chain(others.copied()).collect();
        }
    }
}

/// Refuses addresses without a tunnel.
pub(super) fn check<'a>(
    wireguard: &WireGuard,
    mut vips: impl Iterator<Item = &'a IpAddr>,
) -> Result<(), ServiceCondition> {
    let Some(vip) = vips.find(|it| !wireguard.tunnels.contains_key(it)) else { return Ok(()) };
    let text = format!("{vip} has no valid WireGuard tunnel; add one to the Secret {SECRET}");
    Err(ServiceCondition::new("NoTunnel", text))
}

struct Reader {
    api: Poller,
    namespace: String,
    networks: Networks,
    saved: Part<SavedTunnels>,
    /// The value that `tunnels` were parsed from.
    secret: Vec<u8>,
    /// The last good configuration.
    tunnels: Vec<Tunnel>,
    options: BTreeMap<IpAddr, TunnelOptions>,
    warnings: Vec<String>,
    errors: Vec<String>,
    /// `None` without a control plane.
    api_servers: Option<Vec<SocketAddr>>,
}

impl Reader {
    /// Adopts the saved configuration, and returns whether there was one.
    fn restore(&mut self) -> bool {
        let Some(SavedTunnels { secret, endpoints, api_servers }) = self.saved.get() else {
            return false;
        };
        Secret { tunnels: self.tunnels, options: self.options, errors: self.errors, .. } =
            parse_secret(&secret, &self.networks.reserved());
        for tunnel in &mut self.tunnels {
            tunnel.endpoint = endpoints.get(&tunnel.name).copied().or(tunnel.endpoint);
        }
        self.secret = secret;
        self.api_servers = self.api_servers.as_ref().map(|_| api_servers);
        true
    }

    /// Returns whether the API server has answered.
    async fn read(&mut self) -> bool {
        let secret = self.api.secret(&self.namespace, SECRET, TUNNELS).await;
        let is_answered = secret.is_ok();
        let result = secret.and_then(|bytes| self.adopt(bytes));
        let mut errors = Vec::from_iter(result.err().map(|error| {
            let kept =
                if self.tunnels.is_empty() { "" } else { "; keeping the last valid tunnels" };
            format!("failed to load Secret {}/{SECRET}: {error}{kept}", self.namespace)
        }));
        let resolved = join_all(self.tunnels.iter_mut().map(resolve)).await;
        errors.extend(resolved.into_iter().filter_map(Result::err));
        errors.dedup();
        errors.iter().filter(|it| !self.errors.contains(it)).for_each(|it| error!("{it}"));
        self.errors = errors;
        if let Some(known) = &mut self.api_servers {
            match self.api.api_servers().await {
                Ok(servers) => *known = servers,
                Err(error) => debug!("failed to read EndpointSlice default/kubernetes: {error}"),
            }
        }
        if !self.tunnels.is_empty() {
            let endpoint = |it: &Tunnel| Some((it.name.clone(), it.endpoint?));
            self.saved.set(SavedTunnels {
                secret: self.secret.clone(),
                endpoints: self.tunnels.iter().filter_map(endpoint).collect(),
                api_servers: self.api_servers.clone().unwrap_or_default(),
            });
        }
        is_answered
    }

    fn input(&self) -> Input {
        let tunnels = self.tunnels.iter().map(|it| (it.vip.addr(), Arc::new(it.clone()))).collect();
        Input {
            wireguard: Some(Arc::new(WireGuard { tunnels, errors: self.errors.clone() })),
            options: self.options.clone(),
            warnings: self.warnings.clone(),
            api_servers: self.api_servers.clone().unwrap_or_default(),
        }
    }

    /// A Secret with errors is refused whole, unless there is no earlier configuration to keep.
    fn adopt(&mut self, bytes: Option<Vec<u8>>) -> Result<(), String> {
        let bytes = bytes.ok_or_else(|| format!("it is missing, or has no key {TUNNELS}"))?;
        let Secret { mut tunnels, options, errors, warnings } =
            parse_secret(&bytes, &self.networks.reserved());
        warnings.iter().filter(|it| !self.warnings.contains(it)).for_each(|it| warn!("{it}"));
        self.warnings = warnings;
        if errors.is_empty() || self.tunnels.is_empty() {
            for new in tunnels.iter_mut().filter(|it| it.endpoint.is_none()) {
                new.endpoint =
                    self.tunnels.iter().find(|it| it.name == new.name).and_then(|it| it.endpoint);
            }
            self.tunnels = tunnels;
            self.options = options;
            self.secret = bytes;
        }
        if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
    }
}

/// Keeps the endpoint while it is among the answers, or if there are none. IPv4 comes first, as in Go kube-vip.
async fn resolve(tunnel: &mut Tunnel) -> Result<(), String> {
    let (host, port) = &tunnel.peer;
    let failed = |cause: String| {
        let kept = tunnel.endpoint.map(|it| format!(" and keeping {it}")).unwrap_or_default();
        format!("failed to resolve peerEndpoint {host}: {cause}; retrying every {PERIOD:?}{kept}")
    };
    let answer = timeout(DNS_TIMEOUT, nss::host_addresses(host)).await;
    let answer =
        answer.map_err(|_| failed("timeout".into()))?.map_err(|it| failed(it.to_string()))?;
    let answer = answer.into_iter().map(|address| SocketAddr::new(address, *port));
    let usable = answer.filter(|it| !it.ip().is_unspecified() && !tunnel.vip.contains(&it.ip()));
    let best = usable.min_by_key(|it| (Some(*it) != tunnel.endpoint, *it));
    let best = best.ok_or_else(|| failed(format!("no address outside {}", tunnel.vip.trunc())))?;
    tunnel.endpoint = Some(best);
    Ok(())
}

impl Networks {
    /// Devices without Ethernet are exempt: a node may itself be a member of the hub's network.
    fn reserved(&self) -> Vec<(IpNet, String)> {
        let mut all = Vec::new();
        for (name, link) in self.links.borrow().iter().filter(|(_, it)| !it.lacks_ethernet) {
            let networks = link.addresses.iter().filter(|it| is_network(it));
            all.extend(networks.map(|it| (it.trunc(), format!("the network of {name}"))));
        }
        if let Some(nodes) = &self.nodes {
            for (name, node) in nodes.borrow().iter().flatten() {
                all.extend(node.addresses.iter().map(|it| ((*it).into(), format!("node {name}"))));
                all.extend(node.pods.iter().map(|it| (*it, format!("the Pod network of {name}"))));
            }
        }
        let facts = self.facts.borrow();
        all.extend(
            facts
                .service_networks
                .values()
                .flat_map(|it| &it.0)
                .map(|it| (*it, "the Service network".to_owned())),
        );
        all
    }
}

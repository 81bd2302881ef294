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
use kube_vip_kubernetes::pools::networks;
use kube_vip_kubernetes::saved::Part;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, warn};

use super::channels::{self, send_if_changed};
use super::claims::ClusterState;
use crate::config::{
    Backend, Config, ServiceCondition, Tunnel, TunnelOptions, WireGuard, XdpMode, is_network,
};
use crate::linux::nss;
use crate::settings::Manager;
use crate::sources::links::Links;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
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
    pub(super) cluster: watch::Receiver<ClusterState>,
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

/// In WireGuard mode, registers the tunnels as a required part of the state that the agent saves on disk, because no
/// Service can be served without them. Returns the handle of that part.
pub(super) fn register_saved_tunnels(
    server: &Access,
    manager: &Manager,
) -> Option<Part<SavedTunnels>> {
    let is_wireguard_mode = manager.wireguard_namespace.is_some();
    if is_wireguard_mode { Some(Part::required(server.saved(), "wireguard")) } else { None }
}

/// Spawns a task that polls the Secret with the WireGuard tunnels, and returns a channel with the result. Outside
/// WireGuard mode, the channel stays empty.
///
/// First restores the `saved` tunnels, or else tries once to read the Secret, so that the first configuration usually
/// has them.
pub(super) async fn follow(
    server: &Access,
    manager: &Manager,
    networks: Networks,
    saved: Option<Part<SavedTunnels>>,
) -> watch::Receiver<Input> {
    let Some((namespace, saved)) = manager.wireguard_namespace.clone().zip(saved) else {
        return channels::constant(Input::default());
    };

    let mut reader = Reader::new(server, manager, namespace, networks, saved);
    // The reader finds saved tunnels only if the agent has already loaded its state from disk.
    let is_restored = reader.use_saved_tunnels();
    if !is_restored {
        let is_read = reader.read().await;
        // If the API server does not answer, load the agent's state from disk, and let the reader look again.
        if !is_read && server.saved().exists() && server.saved().restore().await {
            reader.use_saved_tunnels();
        }
    }

    let (sender, receiver) = watch::channel(reader.input());
    tokio::spawn(async move {
        while !sender.is_closed() {
            sleep(POLL_INTERVAL).await;
            reader.read().await;
            send_if_changed(&sender, reader.input());
        }
    });
    receiver
}

impl Input {
    /// Whether this agent is in WireGuard mode, but knows no tunnel yet.
    ///
    /// A Service without a tunnel is refused, and loses its status. Evaluating the Services in this state would
    /// therefore clear the statuses of all of them, although other nodes may serve them.
    pub(super) fn is_pending(&self) -> bool {
        self.wireguard.as_ref().is_some_and(|wireguard| wireguard.tunnels.is_empty())
    }

    /// In WireGuard mode, adds the tunnels and their errors to `config`, which has no Services yet. Also selects the TC
    /// hook, and makes the listed API servers the control plane's backends.
    pub(super) fn apply(&self, config: &mut Config) {
        let Some(wireguard) = &self.wireguard else { return };
        let mut wireguard = WireGuard::clone(wireguard);

        // Report a control-plane VIP that has no tunnel, unless there is already an error.
        if wireguard.errors.is_empty()
            && let Err(missing) = check_has_tunnels(&wireguard, config.vips.addresses())
        {
            config.notices.push(missing.text.clone());
            wireguard.errors.push(missing.text);
        }
        // `errors` lists all problems with the Secret, including mere warnings.
        wireguard.errors.extend_from_slice(&self.warnings);

        config.wireguard = Some(Arc::new(wireguard));
        // These are the tunnels' further options, by VIP.
        Arc::make_mut(&mut config.features).tunnels = self.options.clone();

        // Tunnels need the TC hook instead of XDP. It is used from the start, so that a failover need not switch hooks.
        // `XdpMode::None` turns the ingress program off at every hook, and stays as it is.
        if config.xdp_mode != XdpMode::None {
            config.xdp_mode = XdpMode::Tc;
        }

        self.replace_api_servers(config);
    }

    /// Replaces the backends of the control plane's load balancer with the API servers from the `kubernetes`
    /// EndpointSlice, since those need not run on nodes.
    ///
    /// That slice has only one IP family. The backends of the other family are kept.
    fn replace_api_servers(&self, config: &mut Config) {
        let Some(first) = self.api_servers.first() else { return };
        // No Services have been added yet, so the control plane's load balancer is the only one, if it is enabled.
        let [balancer] = &mut config.load_balancers[..] else { return };

        let published = self.api_servers.iter().map(backend);
        let other_family =
            balancer.backends.iter().filter(|old| old.address.is_ipv4() != first.is_ipv4());
        balancer.backends = published.chain(other_family.copied()).collect();
    }
}

fn backend(server: &SocketAddr) -> Backend {
    Backend { address: server.ip(), port: server.port(), weight: 1, node: None }
}

/// Refuses addresses without a tunnel.
pub(super) fn check_has_tunnels<'a>(
    wireguard: &WireGuard,
    mut vips: impl Iterator<Item = &'a IpAddr>,
) -> Result<(), ServiceCondition> {
    let Some(vip) = vips.find(|vip| !wireguard.tunnels.contains_key(vip)) else { return Ok(()) };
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
    /// Creates a reader for the Secret in `namespace`. The reader starts without any tunnels.
    fn new(
        server: &Access,
        manager: &Manager,
        namespace: String,
        networks: Networks,
        saved: Part<SavedTunnels>,
    ) -> Self {
        Self {
            api: Poller::new(server.clone()),
            namespace,
            networks,
            saved,
            secret: Vec::new(),
            tunnels: Vec::new(),
            options: BTreeMap::new(),
            warnings: Vec::new(),
            errors: Vec::new(),
            // Only an agent with a control-plane VIP tracks the API servers. For others this stays `None`.
            api_servers: manager.control_plane.as_ref().map(|_| Vec::new()),
        }
    }

    /// Loads the tunnels, their resolved endpoints and the API servers from the state saved on disk. Returns false if
    /// none was saved.
    fn use_saved_tunnels(&mut self) -> bool {
        let Some(SavedTunnels { secret, endpoints, api_servers }) = self.saved.get() else {
            return false;
        };

        let parsed = parse_secret(&secret, &self.networks.reserved());
        self.tunnels = parsed.tunnels;
        self.options = parsed.options;
        self.errors = parsed.errors;
        self.secret = secret;

        for tunnel in &mut self.tunnels {
            if let Some(endpoint) = endpoints.get(&tunnel.name) {
                tunnel.endpoint = Some(*endpoint);
            }
        }

        // `None` means that this agent has no control-plane VIP, and needs no API servers.
        if self.api_servers.is_some() {
            self.api_servers = Some(api_servers);
        }
        true
    }

    /// Reads the Secret with the WireGuard tunnels, resolves each tunnel's remote endpoint, lists the API servers, and
    /// saves the result. Returns whether the API server has answered the request for the Secret.
    async fn read(&mut self) -> bool {
        let secret = self.api.secret(&self.namespace, SECRET, TUNNELS).await;
        let is_answered = secret.is_ok();

        let mut errors = Vec::new();
        if let Err(error) = secret.and_then(|bytes| self.load_secret(bytes)) {
            errors.push(self.secret_error(&error));
        }

        let resolved = join_all(self.tunnels.iter_mut().map(resolve_endpoint)).await;
        errors.extend(resolved.into_iter().filter_map(Result::err));
        self.set_errors(errors);

        // `api_servers` is `None` if this agent has no control-plane VIP, and so needs no list of them.
        if let Some(api_servers) = &mut self.api_servers {
            match self.api.api_servers().await {
                Ok(servers) => *api_servers = servers,
                Err(error) => debug!("failed to read EndpointSlice default/kubernetes: {error}"),
            }
        }

        if !self.tunnels.is_empty() {
            self.save();
        }
        is_answered
    }

    /// Formats the message for a Secret that could not be loaded.
    fn secret_error(&self, cause: &str) -> String {
        let kept = if self.tunnels.is_empty() { "" } else { "; keeping the last valid tunnels" };
        format!("failed to load Secret {}/{SECRET}: {cause}{kept}", self.namespace)
    }

    /// Replaces the errors, and logs the new ones.
    fn set_errors(&mut self, mut errors: Vec<String>) {
        errors.dedup();
        for error in &errors {
            if !self.errors.contains(error) {
                error!("{error}");
            }
        }
        self.errors = errors;
    }

    /// Saves the Secret's value, the tunnels' resolved endpoints and the API servers, so that the agent can restart
    /// without the API server.
    fn save(&self) {
        let mut endpoints = BTreeMap::new();
        for tunnel in &self.tunnels {
            if let Some(endpoint) = tunnel.endpoint {
                endpoints.insert(tunnel.name.clone(), endpoint);
            }
        }

        self.saved.set(SavedTunnels {
            secret: self.secret.clone(),
            endpoints,
            api_servers: self.api_servers.clone().unwrap_or_default(),
        });
    }

    /// Returns the current tunnels by VIP, with their options, errors and warnings, in the form that the configuration
    /// needs.
    fn input(&self) -> Input {
        let tunnels = self
            .tunnels
            .iter()
            .map(|tunnel| (tunnel.vip.addr(), Arc::new(tunnel.clone())))
            .collect();
        Input {
            wireguard: Some(Arc::new(WireGuard { tunnels, errors: self.errors.clone() })),
            options: self.options.clone(),
            warnings: self.warnings.clone(),
            api_servers: self.api_servers.clone().unwrap_or_default(),
        }
    }

    /// Replaces the WireGuard tunnels with those in the Secret's value, and logs any new warnings. `bytes` is `None` if
    /// the Secret or its key is missing.
    ///
    /// Fails if the Secret has errors. Its valid tunnels are then used only if there are no earlier ones to keep.
    fn load_secret(&mut self, bytes: Option<Vec<u8>>) -> Result<(), String> {
        let bytes = bytes.ok_or_else(|| format!("it is missing, or has no key {TUNNELS}"))?;
        let Secret { mut tunnels, options, errors, warnings } =
            parse_secret(&bytes, &self.networks.reserved());

        for warning in &warnings {
            if !self.warnings.contains(warning) {
                warn!("{warning}");
            }
        }
        self.warnings = warnings;

        if errors.is_empty() || self.tunnels.is_empty() {
            inherit_endpoints(&mut tunnels, &self.tunnels);
            self.tunnels = tunnels;
            self.options = options;
            self.secret = bytes;
        }

        if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
    }
}

/// Gives each of the `new_tunnels` that has no resolved endpoint the one of the old tunnel with the same name. That
/// address serves until the peer's host name is resolved again.
fn inherit_endpoints(new_tunnels: &mut [Tunnel], old_tunnels: &[Tunnel]) {
    for new in new_tunnels {
        if new.endpoint.is_none()
            && let Some(old) = old_tunnels.iter().find(|old| old.name == new.name)
        {
            new.endpoint = old.endpoint;
        }
    }
}

/// Resolves the host name of the tunnel's remote peer, and updates its endpoint.
///
/// The current endpoint stays while it is among the answers, or if the lookup fails. Otherwise IPv4 is preferred, as in
/// Go kube-vip. Addresses inside the tunnel's own network are unusable.
async fn resolve_endpoint(tunnel: &mut Tunnel) -> Result<(), String> {
    let (host, port) = &tunnel.peer;
    let addresses = match timeout(DNS_TIMEOUT, nss::host_addresses(host)).await {
        Ok(Ok(addresses)) => addresses,
        Ok(Err(error)) => return Err(resolve_error(tunnel, &error.to_string())),
        Err(_) => return Err(resolve_error(tunnel, "timeout")),
    };

    // `tunnel.vip` is an address with a prefix length, and so also gives the tunnel's own network.
    let best = addresses
        .into_iter()
        .filter(|address| !address.is_unspecified() && !tunnel.vip.contains(address))
        .map(|address| SocketAddr::new(address, *port))
        .min_by_key(|endpoint| {
            // False sorts before true, and IPv4 before IPv6.
            let is_new = Some(*endpoint) != tunnel.endpoint;
            (is_new, *endpoint)
        });
    let Some(best) = best else {
        let cause = format!("no address outside {}", tunnel.vip.trunc());
        return Err(resolve_error(tunnel, &cause));
    };

    tunnel.endpoint = Some(best);
    Ok(())
}

fn resolve_error(tunnel: &Tunnel, cause: &str) -> String {
    let (host, _) = &tunnel.peer;
    let kept = match tunnel.endpoint {
        Some(endpoint) => format!(" and keeping {endpoint}"),
        None => String::new(),
    };
    format!(
        "failed to resolve peerEndpoint {host}: {cause}; retrying every {POLL_INTERVAL:?}{kept}"
    )
}

impl Networks {
    /// Returns the networks that no WireGuard tunnel's route may overlap, each with a description: this host's subnets,
    /// the nodes' addresses, and the Pod and Service networks.
    ///
    /// The subnets of devices without Ethernet are exempt, because a node may itself be a member of the tunnel's
    /// network.
    fn reserved(&self) -> Vec<(IpNet, String)> {
        let mut reserved = Vec::new();
        for (name, link) in self.links.borrow().iter().filter(|(_, link)| !link.lacks_ethernet) {
            for subnet in link.addresses.iter().filter(|address| is_network(address)) {
                reserved.push((subnet.trunc(), format!("the network of {name}")));
            }
        }

        if let Some(nodes) = &self.nodes {
            for (name, node) in nodes.borrow().iter().flatten() {
                for address in &node.addresses {
                    reserved.push((IpNet::from(*address), format!("node {name}")));
                }
                for network in &node.pods {
                    reserved.push((*network, format!("the Pod network of {name}")));
                }
            }
        }

        for networks::Networks(networks) in self.cluster.borrow().service_networks.values() {
            for network in networks {
                reserved.push((*network, "the Service network".to_owned()));
            }
        }
        reserved
    }
}

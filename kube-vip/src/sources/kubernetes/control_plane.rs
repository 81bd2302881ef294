//! Builds the base configuration: nodes as peers, and the control-plane VIP with the API servers as backends.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use hyper::Uri;
use ipnet::IpNet;
use kube_vip_kubernetes::nodes::{Node, Nodes};
use kube_vip_quorum::node::even_number;

use super::addresses::has_family_of;
use super::routing;
use crate::config::vrrp::{Group, Tracked, Tracker, Vrrp};
use crate::config::{
    AllDown, Backend, Config, ConfigError, Election, HealthCheck, HttpProbe, LoadBalancer, Owner,
    Peer, Probe, Protocol, Quorum, Trust, Vip,
};
use crate::instance;
use crate::settings::{ControlPlane, ElectionBackend, Manager, Raft};
use crate::sources::dns::Names;
use crate::sources::health::api_server::readyz;

/// The name of this source in messages.
pub(super) const NAME: &str = "Kubernetes";

/// Default interval and failure threshold of the local API server's health check.
const HEALTH_CHECK_PERIOD: Duration = Duration::from_secs(2);
const HEALTH_CHECK_FAILURES: u32 = 2;

/// This node's local network settings.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    /// The first uplink.
    pub(crate) interface: String,
    /// The uplink's addresses, excluding VIPs.
    pub(crate) addresses: Vec<IpAddr>,
    /// `vip_interface`, where that is a device like `lo` which only holds addresses.
    pub(crate) device: Option<String>,
}

/// The addresses that the control plane's DNS names resolve to.
pub(super) fn resolved_vips(manager: &Manager, names: &Names) -> Vec<IpAddr> {
    let Some(plane) = &manager.control_plane else { return Vec::new() };

    let mut vips = BTreeSet::<IpAddr>::new();
    for name in &plane.names {
        if let Some(resolution) = names.get(name) {
            vips.extend(&resolution.addresses);
        }
    }
    vips.into_iter().collect()
}

/// Builds and validates the base configuration, which has no Services yet: the control plane's `vips` with their
/// election and load balancer, and the other nodes as peers.
///
/// `nodes` may be empty, because the VIP must work while the first node bootstraps the cluster.
pub(super) fn config(
    manager: &Manager,
    vips: &[IpAddr],
    host: &Host,
    nodes: &Nodes,
) -> Result<Config, ConfigError> {
    let raft = manager.control_plane.as_ref().and_then(ControlPlane::raft);
    let nodes = &deduplicate_addresses(nodes, manager, vips, host);
    let balancer = load_balancer(manager, host, nodes);

    // Agents talk to each other only if they balance traffic.
    let has_peers = balancer.is_some() || manager.services.is_some();
    let local_peer = Peer {
        id: manager.node.clone(),
        addresses: host.addresses.clone(),
        port: if has_peers { manager.peer_port } else { Peer::DEFAULT_PORT },
        pods: nodes.get(&manager.node).map(|node| pod_cidrs(node, vips)).unwrap_or_default(),
    };

    // The VIP depends on the health check of this node's API server. VRRP runs that check itself, so `election` then
    // takes it out of `local_server`.
    let mut local_server = local_server(manager, host);
    let election = election(manager, vips, &mut local_server);

    let config = Config {
        vips: vips.iter().map(|vip| (*vip, vip_record(manager, host, &election, vip))).collect(),
        election,
        remote_peers: if has_peers { remote_peers(manager, vips, host, nodes) } else { Vec::new() },
        start_as_leader: raft.is_some_and(|raft| may_bootstrap(manager, raft, nodes)),
        load_balancers: balancer.into_iter().collect(),
        local_server,
        conflict_detection: manager.conflict_detection,
        outlier_detection: manager.outlier_detection,
        announce_interval: manager.announce_interval,
        prometheus_server: manager.prometheus_server,
        prometheus_details: manager.prometheus_details,
        health_check_port: manager.health_check_port,
        xdp_mode: manager.xdp_mode,
        cgroup_root: manager.cgroup_root.clone(),
        ..Config::new(instance::file_name(&manager.instance), host.interface.clone(), local_peer)
    };

    let mut config = config.checked(NAME)?;
    if raft.is_some() {
        // Warn if the Raft cluster has an even number of members.
        let members = config.remote_peers.len() + 1;
        config.notices.extend(even_number(members));
    }
    Ok(config)
}

/// Builds the election for the control plane's `vips`: VRRP, Raft, or by default a Kubernetes Lease.
///
/// `local_server` is the address and health check of this node's API server. VRRP runs that check itself, and so takes
/// it out.
fn election(
    manager: &Manager,
    vips: &[IpAddr],
    local_server: &mut Option<(SocketAddr, HealthCheck)>,
) -> Election {
    match manager.control_plane.as_ref().map(|plane| &plane.agreement) {
        Some(ElectionBackend::Vrrp(group)) => vrrp(group, vips, local_server.take()),
        Some(ElectionBackend::Raft(Raft { secret, state_dir, .. })) => {
            Election::Quorum(Box::new(Quorum::discovered(secret.clone(), state_dir.clone())))
        }
        _ => Election::Lease { keeps_address: manager.keeps_address },
    }
}

/// Builds the settings of one control-plane VIP: which nodes own it, and how they announce it.
fn vip_record(manager: &Manager, host: &Host, election: &Election, address: &IpAddr) -> Vip {
    let plane = manager.control_plane.as_ref();

    // Without an election, every node announces the VIP for as long as its own API server is healthy.
    let needs_local_server = plane.is_some_and(|plane| !plane.elected);
    let owner = if needs_local_server { Owner::Everyone } else { Owner::by(election) };
    let is_from_dns_name = plane.is_some_and(|plane| !plane.vips.contains(address));

    Vip {
        announce: plane.map(|plane| plane.announce).unwrap_or_default(),
        named: is_from_dns_name,
        holding: routing::control_plane_vip_device(manager, host.device.as_ref()),
        needs_local_server,
        ..Vip::new(owner)
    }
}

/// Builds the VRRP election for the control plane's `vips`. It tracks `local_server`, the address and health check of
/// this node's API server.
///
/// With preemption, a node whose API server is down gets the lowest priority. Without preemption, a lower priority
/// would not move the VIP. The node must then leave the election instead, which a tracker requests with the special
/// weight 0.
fn vrrp(
    group: &Group,
    vips: &[IpAddr],
    local_server: Option<(SocketAddr, HealthCheck)>,
) -> Election {
    let tracker = local_server.map(|(address, check)| {
        let can_preempt = group.preempt_delay.is_some();
        Tracker {
            name: "API server".to_owned(),
            // Close the connection after each probe (`held: false`).
            target: Tracked::Server(address, HealthCheck { held: false, ..check }),
            weight: if can_preempt { -i16::from(group.priority) } else { 0 },
        }
    });

    let group =
        Group { vips: vips.to_vec(), track: tracker.into_iter().collect(), ..group.clone() };
    // The peers are `discovered` from the Kubernetes Nodes, and not configured.
    Election::Vrrp(Box::new(Vrrp { groups: vec![group], secret: None, discovered: true }))
}

/// Returns the other agents that this one talks to: the nodes that have an address in one of this host's IP versions,
/// and the configured Raft members (`vip_peers`) that have no Node object.
fn remote_peers(manager: &Manager, vips: &[IpAddr], host: &Host, nodes: &Nodes) -> Vec<Peer> {
    let mut peers = Vec::new();
    for (name, node) in nodes {
        peers.push(Peer {
            id: name.clone(),
            addresses: reachable_addresses(node, host),
            port: manager.peer_port,
            pods: pod_cidrs(node, vips),
        });
    }

    if let Some(raft) = manager.control_plane.as_ref().and_then(ControlPlane::raft) {
        let unknown = raft.peers.iter().filter(|peer| !nodes.contains_key(&peer.id));
        peers.extend(unknown.cloned());
    }

    peers.retain(|peer| peer.id != manager.node && !peer.addresses.is_empty());
    peers
}

/// Returns the address and health check of this node's own API server, on which its announcement of the VIP depends.
///
/// Returns `None` if the VIP is both elected and load-balanced, because its owner can then forward to other nodes'
/// servers.
fn local_server(manager: &Manager, host: &Host) -> Option<(SocketAddr, HealthCheck)> {
    let plane = manager.control_plane.as_ref()?;
    if plane.balancer.is_some() && plane.elected {
        return None;
    }

    let node_address = *host.addresses.first()?;
    if plane.health.is_some() {
        return configured_check(plane, node_address);
    }

    let timeout = HEALTH_CHECK_PERIOD / 2;
    let check = http_check(readyz(), HEALTH_CHECK_PERIOD, timeout, HEALTH_CHECK_FAILURES);
    Some((SocketAddr::new(node_address, plane.port), check))
}

/// Converts the health check URL from the control plane's settings into an address to probe and an HTTP check. Returns
/// `None` if there is no URL, or it is unusable.
fn configured_check(
    plane: &ControlPlane,
    node_address: IpAddr,
) -> Option<(SocketAddr, HealthCheck)> {
    let health = plane.health.as_ref()?;
    let url: Uri = health.url.parse().ok()?;
    let is_tls = url.scheme_str() == Some("https");

    // Without a CA file, the server's certificate is not verified.
    let trust = health.ca.clone().map_or(Trust::Anybody, Trust::CaFile);
    let path = url.path_and_query().map_or("/", |path| path.as_str()).to_owned();
    // The remaining settings are those of the default check of `/readyz`.
    let mut probe =
        HttpProbe { path, status: (200, 200), tls: is_tls.then_some(trust), ..readyz() };

    let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let ip = match url.host()?.trim_matches(['[', ']']) {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        // Without an election, each node needs the health of its own server. A host name may resolve to another node,
        // so it is only sent as the `Host` header.
        name if !plane.elected && name.parse::<IpAddr>().is_err() => {
            probe.host = Some(name.to_owned());
            node_address
        }
        // With an election, the host must be an IP address. A host name makes the URL unusable.
        ip => ip.parse().ok()?,
    };

    let check = http_check(probe, health.period, health.timeout, health.failures);
    Some((SocketAddr::new(ip, port), check))
}

/// Builds the HTTP health check of an API server. It fails after `fall` failures in a row, and holds its connection
/// open between probes, to notice at once when the server stops.
fn http_check(probe: HttpProbe, period: Duration, timeout: Duration, fall: u32) -> HealthCheck {
    HealthCheck {
        probe: Probe::Http(probe),
        period,
        timeout: timeout.min(period),
        fall,
        rise: 1,
        held: true,
        ..HealthCheck::TCP
    }
}

/// A node's Pod CIDRs: at most one per family, excluding any that contains a VIP.
fn pod_cidrs(node: &Node, vips: &[IpAddr]) -> Vec<IpNet> {
    let mut ipv4 = None;
    let mut ipv6 = None;
    for network in &node.pods {
        if network.prefix_len() == 0 || vips.iter().any(|vip| network.contains(vip)) {
            continue;
        }

        let first = if network.addr().is_ipv4() { &mut ipv4 } else { &mut ipv6 };
        first.get_or_insert(network.trunc());
    }

    ipv4.into_iter().chain(ipv6).collect()
}

/// Whether this node may bootstrap the Raft cluster. That is a lone node that is configured as the first
/// (`vip_startleader`), or else the oldest Node, on which all agents agree. Raft still checks for an existing cluster
/// first.
fn may_bootstrap(manager: &Manager, raft: &Raft, nodes: &Nodes) -> bool {
    if raft.first && nodes.len() <= 1 {
        return true;
    }

    let oldest = nodes.iter().min_by_key(|(name, node)| (&node.created, *name));
    oldest.is_some_and(|(name, _)| *name == manager.node)
}

/// Returns a copy of `nodes` in which no other node has a VIP, one of this host's addresses, or the same address as a
/// newer Node. A node that was recreated under another name leaves its old object behind for a while.
fn deduplicate_addresses(nodes: &Nodes, manager: &Manager, vips: &[IpAddr], host: &Host) -> Nodes {
    let mut taken: BTreeSet<IpAddr> = vips.iter().chain(&host.addresses).copied().collect();
    let mut newest_first: Vec<_> = nodes.iter().collect();
    newest_first.sort_by(|(_, a), (_, b)| b.created.cmp(&a.created));

    let mut deduplicated = Nodes::new();
    for (name, node) in newest_first {
        let mut node = node.clone();
        if *name != manager.node {
            // `insert` returns false for an address that is already taken.
            node.addresses.retain(|address| taken.insert(*address));
        }
        deduplicated.insert(name.clone(), node);
    }
    deduplicated
}

/// The node's addresses in the families that this host also has.
fn reachable_addresses(node: &Node, host: &Host) -> Vec<IpAddr> {
    node.addresses
        .iter()
        .copied()
        .filter(|address| has_family_of(&host.addresses, *address))
        .collect()
}

/// Returns the API servers on the control-plane nodes as backends. Those on nodes that are not Ready get weight 0, and
/// so no new connections.
fn api_servers(manager: &Manager, port: u16, host: &Host, nodes: &Nodes) -> Vec<Backend> {
    // During bootstrap no node is Ready, because the CNI plugin is installed later.
    let any_ready = nodes.values().any(|node| node.control_plane && node.ready);

    let mut backends = Vec::new();
    for (name, node) in nodes.iter().filter(|(_, node)| node.control_plane) {
        let addresses =
            if *name == manager.node { &host.addresses } else { &reachable_addresses(node, host) };
        let weight = if any_ready && !node.ready { 0 } else { 1 };
        for &address in addresses {
            backends.push(Backend { address, port, weight, node: None });
        }
    }

    // This node counts as an API server even if its Node object is missing, or not marked as control plane.
    let includes_this_node = nodes.get(&manager.node).is_some_and(|node| node.control_plane);
    if !includes_this_node {
        for &address in &host.addresses {
            backends.push(Backend { address, port, weight: 1, node: None });
        }
    }
    backends
}

/// Builds the load balancer for the API servers, which checks their `/readyz` endpoint. Returns `None` if it is not
/// enabled.
fn load_balancer(manager: &Manager, host: &Host, nodes: &Nodes) -> Option<LoadBalancer> {
    let plane = manager.control_plane.as_ref()?;
    let balancer = plane.balancer.as_ref()?;

    let backends = api_servers(manager, plane.port, host, nodes).into();
    let check = HealthCheck {
        probe: Probe::Http(readyz()),
        period: balancer.interval,
        timeout: HealthCheck::TCP.timeout.min(balancer.interval),
        // Keep each probe's connection open (`held`), to notice at once when a server stops. One per node is
        // affordable.
        held: true,
        ..HealthCheck::TCP
    };

    Some(LoadBalancer {
        forwarding: balancer.forwarding,
        health_check: Some(Box::new(check)),
        // When all backends look down, `Keep` goes on using them, and `Local` leaves the port to a listener on this
        // host. `Local` is for API servers that really listen on the load balancer's port, as on MicroK8s.
        all_down: if balancer.port == plane.port { AllDown::Keep } else { AllDown::Local },
        ..LoadBalancer::new("control plane".into(), Protocol::Tcp, balancer.port, backends)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::settings::resolve;

    fn manager(more: &[(&str, &str)]) -> Manager {
        let usual = [
            ("vip_arp", "true"),
            ("cp_enable", "true"),
            ("address", "10.0.0.100,fd00::100"),
            ("vip_nodename", "n1"),
        ];
        let words = usual.iter().chain(more).map(|(name, it)| ((*name).into(), (*it).into()));
        resolve(&Vec::new(), &words.collect(), None).manager().unwrap()
    }

    fn host() -> Host {
        let addresses = ["10.0.0.1", "fd00::1"].map(|it| it.parse().unwrap()).into();
        Host { interface: "eth0".into(), addresses, device: None }
    }

    fn nodes(known: &[(&str, &[&str], bool)]) -> Nodes {
        let node = |addresses: &[&str], ready| Node {
            addresses: addresses.iter().map(|it| it.parse().unwrap()).collect(),
            ready,
            control_plane: true,
            ..Node::default()
        };
        let known = known.iter().map(|(name, at, ready)| ((*name).to_owned(), node(at, *ready)));
        known.collect::<BTreeMap<_, _>>()
    }

    fn config(manager: &Manager, nodes: &Nodes) -> Config {
        let vips = &manager.control_plane.as_ref().unwrap().vips;
        super::config(manager, vips, &host(), nodes).unwrap()
    }

    fn served(config: &Config) -> Vec<(String, bool)> {
        let backends = config.load_balancers.iter().flat_map(|lb| lb.backends.iter());
        backends
            .map(|it| (SocketAddr::new(it.address, it.port).to_string(), it.weight == 0))
            .collect()
    }

    #[test]
    fn without_a_balancer_only_addresses_are_configured() {
        let config = config(&manager(&[]), &nodes(&[("n2", &["10.0.0.2"], true)]));
        assert_eq!(config.vips.len(), 2);
        assert!(config.load_balancers.is_empty() && config.remote_peers.is_empty());
    }

    #[test]
    fn duplicate_node_addresses_and_the_vip_are_not_backends() {
        let manager = manager(&[("lb_enable", "true")]);
        let addresses: &[&str] = &["10.0.0.2", "10.0.0.100"];
        let known = nodes(&[("n1", &["10.0.0.1"], true), ("n2", addresses, true)]);
        let mut twice = known.clone();
        twice.insert("n9".to_owned(), known["n2"].clone());
        for known in [known, twice] {
            let config = config(&manager, &known);
            assert_eq!(served(&config).len(), 3, "{:?}", served(&config));
            assert_eq!(config.remote_peers.len(), 1);
        }
    }

    /// Nodes created in the order n3, n1, n2.
    fn aged(names: &[&str]) -> Nodes {
        let object = |name: &str| {
            let age = ["n3", "n1", "n2"].iter().position(|it| *it == name).unwrap();
            let created = format!("\"2026-01-01T00:00:0{age}Z\"");
            let address = [10, 0, 0, name.as_bytes()[1] - b'0'].into();
            let created = serde_json::from_str(&created).unwrap();
            let node = Node { addresses: vec![address], ready: true, created, ..Node::default() };
            (name.to_owned(), Node { control_plane: true, ..node })
        };
        names.iter().map(|name| object(name)).collect()
    }

    #[test]
    fn raft_nodes_know_their_peers_and_the_bootstrap_node() {
        let raft = ("vip_leaderelectiontype", "raft");
        let first = manager(&[raft, ("vip_startleader", "true")]);
        let later = manager(&[raft, ("vip_peers", "n2:10.0.0.2,n4:10.0.0.4:10001")]);
        for (manager, known, may_bootstrap) in [
            (&first, &[][..], true),
            (&first, &["n1"], true),
            // n1 was recreated: only the oldest node may bootstrap.
            (&first, &["n1", "n2", "n3"], false),
            (&later, &[], false),
            (&later, &["n1"], true),
            (&later, &["n1", "n2"], true),
            (&later, &["n1", "n2", "n3"], false),
            // A node that is not registered yet must not bootstrap.
            (&later, &["n2"], false),
        ] {
            let config = config(manager, &aged(known));
            assert_eq!(config.start_as_leader, may_bootstrap, "{known:?}");
            assert_eq!(config.load_balancers.len(), 1, "always balanced");
        }
        let config = config(&later, &aged(&["n1", "n2", "n3"]));
        let peers = config.remote_peers.iter();
        let peers: Vec<_> = peers.map(|it| format!("{}:{}", it.id, it.port)).collect();
        assert_eq!(peers, ["n2:10000", "n3:10000", "n4:10001"]);
    }

    #[test]
    fn the_first_node_serves_before_its_node_object_exists() {
        let manager = manager(&[("lb_enable", "true")]);
        let alone = [("10.0.0.1:6443".to_owned(), false), ("[fd00::1]:6443".to_owned(), false)];
        assert_eq!(served(&config(&manager, &Nodes::new())), alone);
        // A node that is not Ready for lack of a CNI plugin is still a backend.
        let first = nodes(&[("n1", &["10.0.0.1", "fd00::1"], false)]);
        assert_eq!(served(&config(&manager, &first)), alone);
    }

    #[test]
    fn unready_nodes_are_drained_while_others_are_ready() {
        let manager = manager(&[("lb_enable", "true"), ("lb_port", "443")]);
        let known = nodes(&[
            ("n1", &["10.0.0.1", "fd00::1"], true),
            ("n2", &["10.0.0.2"], false),
            ("n3", &["10.0.0.3"], true),
            ("n4", &[], true),
        ]);
        let config = config(&manager, &known);
        let balancer = &config.load_balancers[0];
        assert_eq!((balancer.port, balancer.bind_to_vip), (443, true));
        let expected = [
            ("10.0.0.1:6443", false),
            ("[fd00::1]:6443", false),
            ("10.0.0.2:6443", true),
            ("10.0.0.3:6443", false),
        ];
        assert_eq!(served(&config), expected.map(|(at, drain)| (at.to_owned(), drain)));
        let peers: Vec<_> = config.remote_peers.iter().map(|peer| peer.id.as_str()).collect();
        assert_eq!(peers, ["n2", "n3"]);
    }
}

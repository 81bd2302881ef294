//! Fuzz target for the evaluation of arbitrary Nodes, Services and endpoint slices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use kube_vip_kubernetes::fuzzing::Cluster;
use kube_vip_kubernetes::nodes::Nodes;

use super::cache::Cache;
use super::control_plane::{self, Host};
use super::watches::Snapshot;
use super::{link_addresses, services};
use crate::config::Holding;
use crate::config::{Config, LoadBalancer, ServicePorts, TransportAddr};
use crate::settings::{Manager, resolve};
use crate::sources::dns::Names;

/// This node's addresses.
const OWN: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1)),
];

/// Settings with control-plane load balancing and Services enabled.
static MANAGER: LazyLock<Manager> = LazyLock::new(|| {
    let words = [
        ("vip_arp", "true"),
        ("cp_enable", "true"),
        ("lb_enable", "true"),
        ("svc_enable", "true"),
        ("svc_election", "true"),
        ("address", "10.0.0.100,fd00::100"),
        ("vip_nodename", "n1"),
    ];
    let words = words.map(|(name, text)| (name.to_owned(), text.to_owned()));
    resolve(&Vec::new(), &words.into(), None).manager().expect("valid settings")
});

/// The configuration before any Node is known.
static ALONE: LazyLock<Config> = LazyLock::new(|| without_services(&Nodes::new()));

/// Applies one API object per line, and checks that cached and uncached evaluation agree.
pub fn cluster(bytes: &[u8]) {
    let (mut cluster, mut memory) = (Cluster::default(), Cache::default());
    let (mut nodes, mut plain) = (Nodes::new(), ALONE.clone());
    let mut known = evaluate(&cluster, plain.clone(), &mut memory);
    for object in bytes.split(|byte| *byte == b'\n') {
        let changes = cluster.slices.changes();
        if !cluster.hear(object) {
            continue;
        }
        if cluster.nodes != nodes {
            nodes.clone_from(&cluster.nodes);
            plain = without_services(&nodes);
        }
        match follow(&cluster, &mut memory, changes) {
            Some(ports) => known.1.extend(ports),
            None => known = evaluate(&cluster, plain.clone(), &mut memory),
        }
        let (config, ports) = evaluate(&cluster, plain.clone(), &mut Cache::default());
        assert_eq!(known.0, config);
        assert!(known.1 == ports, "{:?} instead of {ports:?}", known.1);
        check(&cluster, &config, &ports);
    }
}

/// The updated ports, if only endpoints have changed since the slice counter was `changes`.
fn follow(
    cluster: &Cluster,
    memory: &mut Cache,
    changes: u64,
) -> Option<Vec<(TransportAddr, Arc<LoadBalancer>)>> {
    let slices = &cluster.slices;
    let changed = slices.changed_since(changes).filter(|_| slices.changes() > changes)?;
    let ports = changed.map(|name| memory.apply_slices(name, slices.of(name)));
    Some(ports.collect::<Option<Vec<_>>>()?.into_iter().flatten().collect())
}

/// Builds the base configuration, which no Node object may cause to fail.
fn without_services(nodes: &Nodes) -> Config {
    let manager = &*MANAGER;
    let vips = manager.control_plane.as_ref().map_or(&[][..], |plane| &plane.vips);
    let host = Host { interface: "eth0".to_owned(), addresses: OWN.to_vec(), device: None };
    let config = control_plane::config(manager, vips, &host, nodes);
    let mut config = config.unwrap_or_else(|error| panic!("{error}"));
    services::prepare(&mut config);
    config
}

fn evaluate(cluster: &Cluster, mut config: Config, memory: &mut Cache) -> (Config, ServicePorts) {
    let (Cluster { nodes, services, slices }, names) = (cluster, Names::new());
    let known = Snapshot::new(nodes, Some((services, slices)), &names);
    let rules = MANAGER.services.as_ref().expect("Services are enabled");
    let ports = services::add(&mut config, (rules, Holding::Interface), &[], &known, memory);
    (config, ports)
}

/// Checks that no port uses a node's address, and that each skipped Service has a printable error.
fn check(cluster: &Cluster, config: &Config, ports: &ServicePorts) {
    let published = link_addresses::published(&cluster.nodes, &BTreeMap::new());
    assert!(published.keys().all(|name| cluster.nodes.contains_key(name)));
    let of_nodes: BTreeSet<&IpAddr> =
        cluster.nodes.values().flat_map(|node| &node.addresses).collect();
    for ((vip, ..), balancer) in ports.iter() {
        assert!(config.vips.contains(vip) && !of_nodes.contains(vip), "{vip}");
        assert!(balancer.vips.iter().flatten().any(|it| it == vip), "{vip}");
    }
    for service in config.services.values() {
        let is_said = service.troubles.iter().all(|it| !it.text.contains(char::is_control));
        assert!(is_said, "{:?}", service.troubles);
        assert!(!service.vips.is_empty() || !service.troubles.is_empty(), "{service:?}");
    }
}

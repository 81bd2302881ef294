//! What nodes, Services and those who serve them come to, whatever their objects say.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use kube_vip_kubernetes::fuzzing::Cluster;
use kube_vip_kubernetes::nodes::Nodes;

use super::cache::Memory;
use super::control_plane::{self, Host};
use super::watches::Snapshot;
use super::{link_addresses, services};
use crate::config::Holding;
use crate::config::{Config, LoadBalancer, ServicePorts, TransportAddr};
use crate::settings::{Manager, resolve};
use crate::source::dns::Names;

/// Where this node is.
const OWN: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1)),
];

/// An agent that balances over the control plane and serves Services.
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
    resolve(&Vec::new(), &words.into(), None).manager().expect("they go together")
});

/// What it goes by before it knows of any node.
static ALONE: LazyLock<Config> = LazyLock::new(|| without_services(&Nodes::new()));

/// Objects of the API, a line each, as a watch tells of them. What is remembered from one to the next must make
/// no difference.
pub fn cluster(bytes: &[u8]) {
    let (mut cluster, mut memory) = (Cluster::default(), Memory::default());
    let (mut nodes, mut plain) = (Nodes::new(), ALONE.clone());
    let mut known = look(&cluster, plain.clone(), &mut memory);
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
            None => known = look(&cluster, plain.clone(), &mut memory),
        }
        let (config, ports) = look(&cluster, plain.clone(), &mut Memory::default());
        assert_eq!(known.0, config);
        assert!(known.1 == ports, "{:?} instead of {ports:?}", known.1);
        check(&cluster, &config, &ports);
    }
}

/// What has changed of ports, where only those who serve them have since there were so many changes.
fn follow(
    cluster: &Cluster,
    memory: &mut Memory,
    changes: u64,
) -> Option<Vec<(TransportAddr, Arc<LoadBalancer>)>> {
    let slices = &cluster.slices;
    let changed = slices.changed_since(changes).filter(|_| slices.changes() > changes)?;
    let ports = changed.map(|name| memory.follow(name, slices.of(name)));
    Some(ports.collect::<Option<Vec<_>>>()?.into_iter().flatten().collect())
}

/// No node keeps the others from being known.
fn without_services(nodes: &Nodes) -> Config {
    let manager = &*MANAGER;
    let vips = manager.control_plane.as_ref().map_or(&[][..], |plane| &plane.vips);
    let host = Host { interface: "eth0".to_owned(), addresses: OWN.to_vec(), device: None };
    let config = control_plane::config(manager, vips, &host, nodes);
    let mut config = config.unwrap_or_else(|error| panic!("{error}"));
    services::prepare(&mut config);
    config
}

fn look(cluster: &Cluster, mut config: Config, memory: &mut Memory) -> (Config, ServicePorts) {
    let (Cluster { nodes, services, slices }, names) = (cluster, Names::new());
    let known = Snapshot::new(nodes, Some((services, slices)), &names);
    let rules = MANAGER.services.as_ref().expect("it serves them");
    let ports = services::add(&mut config, (rules, Holding::Interface), &[], &known, memory);
    (config, ports)
}

/// One Service that is wrong is left out and says why.
fn check(cluster: &Cluster, config: &Config, ports: &ServicePorts) {
    let told = link_addresses::told(&cluster.nodes, &BTreeMap::new());
    assert!(told.keys().all(|name| cluster.nodes.contains_key(name)));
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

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
const OWN_ADDRESSES: [IpAddr; 2] = [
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
static CONFIG_WITHOUT_NODES: LazyLock<Config> = LazyLock::new(|| base_config(&Nodes::new()));

/// Fuzz target. Applies each line of `bytes` to a model cluster as a Kubernetes API object, and asserts after each that
/// evaluating the Services with and without the cache gives the same result.
pub fn cluster(bytes: &[u8]) {
    let mut cluster = Cluster::default();
    let mut cache = Cache::default();
    let mut nodes = Nodes::new();
    let mut base = CONFIG_WITHOUT_NODES.clone();
    let mut cached = evaluate(&cluster, base.clone(), &mut cache);

    for object in bytes.split(|byte| *byte == b'\n') {
        // Remember the change counter, to find out afterwards which EndpointSlices this object has changed.
        let slice_counter = cluster.slices.changes();
        // Apply the object as if a watch had delivered it.
        let was_applied = cluster.hear(object);
        if !was_applied {
            continue;
        }
        if cluster.nodes != nodes {
            nodes.clone_from(&cluster.nodes);
            base = base_config(&nodes);
        }

        // Update the cached result, by the fast path for endpoint changes if possible.
        if let Some(changed) = apply_endpoint_changes(&cluster, &mut cache, slice_counter) {
            let (_, cached_ports) = &mut cached;
            cached_ports.extend(changed);
        } else {
            cached = evaluate(&cluster, base.clone(), &mut cache);
        }

        // Compare it with an evaluation from scratch.
        let (cached_config, cached_ports) = &cached;
        let (config, ports) = evaluate(&cluster, base.clone(), &mut Cache::default());
        assert_eq!(*cached_config, config);
        assert!(*cached_ports == ports, "{cached_ports:?} instead of {ports:?}");
        assert_invariants(&cluster, &config, &ports);
    }
}

/// Applies to `cache` the EndpointSlices that have changed since their change counter was at `last_counter`, and
/// returns the updated ports. Returns `None` if none has changed, or if a full evaluation is needed.
fn apply_endpoint_changes(
    cluster: &Cluster,
    cache: &mut Cache,
    last_counter: u64,
) -> Option<Vec<(TransportAddr, Arc<LoadBalancer>)>> {
    let slices = &cluster.slices;
    if slices.changes() <= last_counter {
        return None;
    }

    let mut ports = Vec::new();
    for name in slices.changed_since(last_counter)? {
        ports.extend(cache.apply_slices(name, slices.of(name))?);
    }
    Some(ports)
}

/// Builds the configuration without Services. Panics if that fails, because no content of a Node object may cause an
/// error.
fn base_config(nodes: &Nodes) -> Config {
    let manager = &*MANAGER;
    let vips = manager.control_plane.as_ref().map_or(&[][..], |plane| &plane.vips);
    let host =
        Host { interface: "eth0".to_owned(), addresses: OWN_ADDRESSES.to_vec(), device: None };

    let config = control_plane::config(manager, vips, &host, nodes);
    let mut config = config.unwrap_or_else(|error| panic!("{error}"));
    services::prepare(&mut config);
    config
}

/// Adds the cluster's Services to the base `config`, using `cache`. Returns the result and the Services' ports.
fn evaluate(cluster: &Cluster, mut config: Config, cache: &mut Cache) -> (Config, ServicePorts) {
    let Cluster { nodes, services, slices } = cluster;
    let names = Names::new();
    let snapshot = Snapshot::new(nodes, Some((services, slices)), &names);

    let rules = MANAGER.services.as_ref().expect("Services are enabled");
    let ports = services::add(&mut config, (rules, Holding::Interface), &[], &snapshot, cache);
    (config, ports)
}

/// Asserts the invariants of an evaluated configuration, for fuzzing.
fn assert_invariants(cluster: &Cluster, config: &Config, ports: &ServicePorts) {
    // Only existing nodes have published addresses.
    let published = link_addresses::published(&cluster.nodes, &BTreeMap::new());
    assert!(published.keys().all(|name| cluster.nodes.contains_key(name)));

    // Each port is on a VIP that its load balancer lists, and never on a node's address.
    let node_addresses: BTreeSet<&IpAddr> =
        cluster.nodes.values().flat_map(|node| &node.addresses).collect();
    for ((vip, ..), balancer) in ports.iter() {
        assert!(config.vips.contains(vip) && !node_addresses.contains(vip), "{vip}");
        assert!(balancer.vips.iter().flatten().any(|address| address == vip), "{vip}");
    }

    // Error messages are printable, and a Service without addresses has one.
    for service in config.services.values() {
        let is_printable =
            service.troubles.iter().all(|condition| !condition.text.contains(char::is_control));
        assert!(is_printable, "{:?}", service.troubles);
        assert!(!service.vips.is_empty() || !service.troubles.is_empty(), "{service:?}");
    }
}

//! Watches the cluster's Nodes, keeping the fields that load balancing needs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures_util::TryStreamExt as _;
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::runtime::watcher::Config;
use kube::{Api, ResourceExt as _};
use serde::{Deserialize, Deserializer, Serialize};
use tokio::sync::watch;

use crate::cache::{self, Cached};
use crate::client::Access;
use crate::objects::Node as Object;
use crate::saved::Spec;
use crate::saved::format::{self, Format};
use crate::{Symbol, annotation};

/// The label of nodes that run an API server.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// The label of nodes that load balancers are to leave out.
pub const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The taint of a node that has been shut down. It counts with any effect.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The condition of a node that its CNI plugin has not set up yet, as after a boot.
const WITHOUT_NETWORK: &str = "NetworkUnavailable";

/// A key in [`Node::peers`] for [`Node::is_only_cordoned`]. A new field would break struct literals.
const ONLY_CORDONED: &str = "only-cordoned";

/// The cached fields of a Node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Node {
    /// Its addresses of type `InternalIP`, in the order of the object.
    pub addresses: Vec<IpAddr>,
    /// Its condition `Ready` is true.
    pub ready: bool,
    /// The node should own Service addresses only as a last resort: it is excluded from load balancers, cordoned,
    /// evicting its Pods, or without a Pod network.
    pub spared: bool,
    pub created: Option<Time>,
    /// The node has the control-plane label.
    pub control_plane: bool,
    /// The node's Pod CIDRs.
    #[serde(with = "format::networks")]
    pub pods: Vec<IpNet>,
    /// The peer [annotations](crate::annotation) of the node's agents, by key.
    #[serde(deserialize_with = "peer_annotations")]
    pub peers: PeerAnnotations,
}

impl Node {
    /// Whether a cordon or a `NoExecute` taint is the only reason why this node owns addresses just as a last resort
    /// (is [spared](Self::spared)).
    pub fn is_only_cordoned(&self) -> bool {
        // The flag is stored as an extra key among the annotations in `peers`.
        self.peers.contains_key(ONLY_CORDONED)
    }

    /// Whether the Node's condition `NetworkUnavailable` is true.
    pub fn lacks_network(&self) -> bool {
        // The flag is stored as an extra key among the annotations in `peers`, because this public struct cannot get a
        // new field.
        self.peers.contains_key(WITHOUT_NETWORK)
    }
}

/// An alias, because serde would otherwise borrow the keys from its input.
type PeerAnnotations = BTreeMap<&'static str, String>;

/// Nodes by name.
pub type Nodes = BTreeMap<String, Node>;

/// Selects the Nodes to watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFilter {
    All,
    ControlPlane,
}

/// Watches Nodes until all receivers are dropped, and keeps them in the saved state for restarts. The value is `None`
/// before the first list, and is retained during API outages.
pub fn follow(server: Access, which: NodeFilter) -> watch::Receiver<Option<Nodes>> {
    let config = match which {
        NodeFilter::All => Config::default(),
        NodeFilter::ControlPlane => Config::default().labels(CONTROL_PLANE),
    };
    // A start without the API server needs the saved copy of this cache. While that copy is in use, the API resource is
    // reported as stale.
    let spec = Spec::required(/* name on disk */ "nodes").of(/* API resource */ "nodes");
    let (reflector, receiver) =
        cache::Reflector::saved(/* name in logs */ "nodes", &server, spec, Format::json());

    // Several installations of kube-vip can share a cluster, each with its own annotation for peer discovery. Move ours
    // to the default key in each Node, so that later code sees only our peers.
    let installation_key = server.installation().peer_annotation();
    let events = cache::events(server, Api::<Object>::all, config).map_ok(move |event| {
        event.modify(|node| use_installation_annotation(node, &installation_key))
    });
    cache::reflect::<Node, _>(reflector, events);
    receiver
}

/// Moves the Node annotation `installation_key`, with which this installation's Service agents find each other, to the
/// default key. That hides the agents of a separate kube-vip installation that uses the default key.
fn use_installation_annotation(node: &mut Object, installation_key: &str) {
    let annotations = node.annotations_mut();
    match annotations.remove(installation_key) {
        Some(text) => annotations.insert(annotation::SERVICES_PEER.to_owned(), text),
        None => annotations.remove(annotation::SERVICES_PEER),
    };
}

/// The Node's annotations that are among [`annotation::KEYS`].
fn read_peer_annotations(object: &Object) -> PeerAnnotations {
    let mut peers = PeerAnnotations::new();
    for key in annotation::KEYS {
        if let Some(text) = object.annotations().get(key) {
            peers.insert(key, text.clone());
        }
    }
    peers
}

/// Deserializes [`Node::peers`] from saved state. Keeps only the known keys, because the map's keys
/// are static strings.
fn peer_annotations<'de, D: Deserializer<'de>>(input: D) -> Result<PeerAnnotations, D::Error> {
    let mut saved = BTreeMap::<String, String>::deserialize(input)?;
    let keys = annotation::KEYS.into_iter().chain([ONLY_CORDONED, WITHOUT_NETWORK]);
    Ok(keys.filter_map(|key| Some((key, saved.remove(key)?))).collect())
}

impl Cached for Node {
    type Object = Object;
    type Name = String;

    fn name(object: &Object) -> String {
        object.name_any()
    }

    /// Extracts the fields that load balancing needs from a Node.
    fn read(object: &Object) -> Option<Self> {
        // Intern the Node's name here. If an EndpointSlice did so first, the name would count against its namespace's
        // quota of interned strings.
        Symbol::of_node(&object.name_any());

        let lacks_network = has_condition(object, WITHOUT_NETWORK);
        let is_excluded = object.labels().contains_key(EXCLUDED)
            || lacks_network
            || object.spec.taints.iter().any(|taint| taint.key == OUT_OF_SERVICE);
        let is_cordoned = object.spec.unschedulable
            || object.spec.taints.iter().any(|taint| taint.effect == "NoExecute");

        // Two flags are stored as extra keys among the peer annotations, because adding a field to this public
        // struct would break its users' struct literals.
        let mut peers = read_peer_annotations(object);
        if lacks_network {
            peers.insert(WITHOUT_NETWORK, String::new());
        }
        if is_cordoned && !is_excluded {
            peers.insert(ONLY_CORDONED, String::new());
        }

        Some(Self {
            addresses: internal_addresses(object),
            ready: has_condition(object, "Ready"),
            // A spared node owns Service addresses only as a last resort.
            spared: is_excluded || is_cordoned,
            created: object.metadata.creation_timestamp.clone(),
            control_plane: object.labels().contains_key(CONTROL_PLANE),
            pods: pod_cidrs(object),
            peers,
        })
    }
}

/// The Node's addresses of type `InternalIP` that other hosts can reach.
fn internal_addresses(node: &Object) -> Vec<IpAddr> {
    let internal = node.status.addresses.iter().filter(|entry| entry.kind == "InternalIP");
    internal.filter_map(|entry| parse_reachable_address(&entry.address)).collect()
}

/// The Node's Pod networks. `podCIDR` usually repeats the first of `podCIDRs`, and is returned only once.
fn pod_cidrs(node: &Object) -> Vec<IpNet> {
    let texts = node.spec.pod_cidr.iter().chain(&node.spec.pod_cidrs);
    let mut cidrs: Vec<IpNet> = texts.filter_map(|text| text.parse().ok()).collect();
    cidrs.dedup();
    cidrs
}

fn has_condition(node: &Object, kind: &str) -> bool {
    node.status
        .conditions
        .iter()
        .any(|condition| condition.kind == kind && condition.status == "True")
}

/// Parses a node address, rejecting those that other hosts cannot reach. The API server does not validate them, and
/// one invalid peer address would make every agent reject the whole configuration.
fn parse_reachable_address(text: &str) -> Option<IpAddr> {
    let address = text.parse::<IpAddr>().ok()?.to_canonical();
    let is_local = match address {
        IpAddr::V4(v4) => v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    let is_special = address.is_loopback() || address.is_unspecified() || address.is_multicast();
    (!is_local && !is_special).then_some(address)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::annotation::PEER;

    fn node(object: Value) -> Node {
        Node::read(&serde_json::from_value(object).unwrap()).expect("every node matters")
    }

    fn object(ready: &str) -> Value {
        json!({
            "metadata": { "name": "a" },
            "status": {
                "addresses": [
                    { "type": "Hostname", "address": "a" },
                    { "type": "InternalIP", "address": "10.0.0.1" },
                    { "type": "ExternalIP", "address": "192.0.2.1" },
                    { "type": "InternalIP", "address": "fd00::1" },
                    { "type": "InternalIP", "address": "nonsense" },
                ],
                "conditions": [
                    { "type": "DiskPressure", "status": "True" },
                    { "type": "Ready", "status": ready },
                ],
            },
        })
    }

    #[test]
    fn internal_addresses_and_readiness_are_parsed() {
        let addresses = ["10.0.0.1", "fd00::1"].map(|it| it.parse().unwrap()).to_vec();
        let expected = |ready| Node { addresses: addresses.clone(), ready, ..Node::default() };
        assert_eq!(node(object("True")), expected(true));
        assert_eq!(node(object("Unknown")), expected(false));
        let mut talks = object("True");
        talks["metadata"]["annotations"] = json!({ PEER: "so", "other": "so" });
        let peers = [(PEER, "so".to_owned())].into();
        assert_eq!(node(talks), Node { peers, ..expected(true) });
        assert_eq!(node(json!({})), Node::default());
    }

    #[test]
    fn unroutable_node_addresses_are_ignored() {
        let of = |text: &str| {
            let address = json!({ "type": "InternalIP", "address": text });
            node(json!({ "status": { "addresses": [address] } })).addresses
        };
        let mapped = [10, 0, 0, 9].into();
        assert_eq!(of("::ffff:10.0.0.9"), [IpAddr::V4(mapped)]);
        for text in ["127.0.0.1", "::1", "0.0.0.0", "::", "224.0.0.1", "255.255.255.255", "fe80::1"]
        {
            assert_eq!(of(text), [] as [IpAddr; 0], "{text}");
        }
    }

    #[test]
    fn excluded_cordoned_drained_or_networkless_nodes_avoid_ownership() {
        let taint =
            |key: &str, effect: &str| json!({ "taints": [{ "key": key, "effect": effect }] });
        let spared = |labels: Value, spec: Value| {
            node(json!({ "metadata": { "labels": labels }, "spec": spec })).spared
        };
        assert!(!spared(json!({}), taint("dedicated", "NoSchedule")));
        assert!(spared(json!({ EXCLUDED: "" }), json!({})));
        assert!(spared(json!({}), json!({ "unschedulable": true })));
        assert!(spared(json!({}), taint("dedicated", "NoExecute")));
        assert!(spared(json!({}), taint(OUT_OF_SERVICE, "NoSchedule")));
        for (status, expected) in [("True", true), ("False", false), ("Unknown", false)] {
            let conditions = json!([{ "type": WITHOUT_NETWORK, "status": status }]);
            let node = node(json!({ "status": { "conditions": conditions } }));
            assert_eq!(node.spared, expected, "{status}");
        }
    }

    #[test]
    fn pod_networks_are_deduplicated() {
        let ranges = ["10.244.1.0/24", "fd00:10:244:1::/64"];
        let node = node(json!({
            "metadata": { "labels": { CONTROL_PLANE: "" } },
            "spec": { "podCIDR": ranges[0], "podCIDRs": ranges },
        }));
        assert_eq!(node.pods, ranges.map(|it| it.parse().unwrap()));
        assert!(node.control_plane);
    }
}

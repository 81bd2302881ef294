use kube_vip_kubernetes::nodes::Node;
use kube_vip_kubernetes::pools::networks::{Allowed, Networks};
use kube_vip_kubernetes::services::{Ingress, Service};

use super::*;
use crate::testing::link as numbered;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn nodes() -> Nodes {
    let node = |own: &str, pods: &[&str]| Node {
        addresses: vec![ip(own)],
        pods: pods.iter().map(|it| it.parse().unwrap()).collect(),
        ..Node::default()
    };
    let n1 = node("10.0.0.11", &["10.244.1.0/24", "fd44::1:0/112"]);
    // An oversized Pod CIDR that contains the nodes.
    let n2 = node("10.0.0.12", &["10.0.0.0/24"]);
    [("n1".to_owned(), n1), ("n2".to_owned(), n2)].into()
}

fn links() -> Links {
    let link = |addresses: &[&str]| numbered(2, addresses);
    let eth0 = link(&["10.0.0.11/24", "10.0.0.77/32", "fd00::11/64", "fe80::1/64"]);
    [("eth0".to_owned(), eth0), ("ppp0".to_owned(), link(&["10.5.0.0/31"]))].into()
}

/// Why an address is refused to a namespace.
fn refusal(namespace: &str, address: &str, allowed: Option<&[IpNet]>) -> String {
    let nodes = nodes();
    let links = links();
    let published = [("n1", vec!["fd00::11", "10.0.0.88"]), ("n2", vec!["10.1.0.12"])];
    let published =
        published.map(|(node, all)| (node.to_owned(), all.into_iter().map(ip).collect())).into();
    let network = |it: &str| it.parse::<IpNet>().unwrap();
    let own = Networks(vec![network("10.96.0.0/16"), network("fd96::/112")]);
    let name = |it: &str| Name { namespace: "other".into(), name: it.into() };
    let single = Networks(vec![network("10.97.0.7/32")]);
    let service_networks = [(name("kubernetes"), own), (name("db"), single)].into();
    let class = Some("another/one".to_owned());
    let ingress = vec![Ingress { place: "10.0.0.60".into(), ports: Vec::new() }];
    let foreign = Service { class, ingress, ..Service::default() };
    let ingress = vec![Ingress { place: "10.0.0.88".into(), ports: Vec::new() }];
    let ours = Service { ingress, ..Service::default() };
    let services = [(name("foreign"), foreign.into()), (name("ours"), ours.into())].into();
    let lease = LeaseName { namespace: "lan".to_owned(), name: "vip".to_owned() };
    let namespaces = [("limited", "10.0.1.0/24, 10.0.2.7"), ("wrong", "10.0.1/24"), ("blank", " ")];
    let namespaces = namespaces.map(|(it, text)| (it.to_owned(), Allowed(text.into()))).into();
    let estate = AddressSources {
        nodes: &nodes,
        node_link_addresses: &published,
        links: &links,
        next_hops: NextHops {
            gateways: [ip("10.0.0.1")].into(),
            all: ["10.0.0.1", "10.0.0.2", "10.0.0.88"].map(ip).into(),
        },
        control_plane: &[ip("10.0.0.100")],
        other_control_planes: &[(ip("10.0.0.101"), lease)].into(),
        api_server: Some(ip("10.9.9.9")),
        service_networks: &service_networks,
        services: &services,
        class: &Class { name: "kube-vip.io/kube-vip-class".into(), required: false, legacy: true },
    };
    Admission::new(&estate, allowed, &namespaces)
        .refusal(namespace, ip(address))
        .unwrap_or_default()
}

#[test]
fn an_address_in_use_is_refused() {
    for (address, expected) in [
        ("10.0.0.11", "is the address of node n1"),
        ("10.0.0.12", "is the address of node n2"),
        ("10.1.0.12", "is the address of node n2"),
        ("fd00::11", "is the address of node n1"),
        // A VIP left on n1 by a killed agent.
        ("10.0.0.88", ""),
        ("10.0.0.100", "is the control plane's virtual IP"),
        ("10.0.0.101", "is the control plane's virtual IP, according to Lease lan/vip"),
        ("10.9.9.9", "is the API server's address"),
        ("10.0.0.60", "is assigned to Service other/foreign by another load balancer"),
        ("10.244.1.5", "is in 10.244.1.0/24, the Pod CIDR of node n1"),
        ("fd44::1:9", "is in fd44::1:0/112, the Pod CIDR of node n1"),
        ("10.96.0.10", "is in 10.96.0.0/16, the cluster's Service CIDR"),
        ("fd96::10", "is in fd96::/112, the cluster's Service CIDR"),
        ("10.97.0.7", "is the cluster IP of Service other/db"),
        ("10.0.0.255", "is the broadcast address"),
        ("10.0.0.0", "is the network address"),
        ("fd00::", "is the network address"),
        // A /31 has no network or broadcast address.
        ("10.5.0.1", ""),
        // A /32 on an interface is a VIP, not a subnet.
        ("10.0.0.77", ""),
        ("10.0.0.50", ""),
        ("10.244.2.5", ""),
        ("fd00::ffff:ffff:ffff:ffff", ""),
        ("8.8.8.8", ""),
    ] {
        let why = refusal("shop", address, None);
        assert!(why.starts_with(&format!("{address} {expected}")) || why == expected, "{why}");
        assert_eq!(why.is_empty(), expected.is_empty(), "{address}: {why}");
    }
}

#[test]
fn allowed_networks_apply_globally_and_per_namespace() {
    let networks: Vec<IpNet> = ["10.0.0.0/24", "fd00::/64"].map(|it| it.parse().unwrap()).into();
    for (namespace, address, expected) in [
        ("shop", "10.0.0.50", ""),
        ("shop", "fd00::50", ""),
        ("shop", "8.8.8.8", "8.8.8.8 is outside the allowed networks"),
        ("shop", "8.8.8.8", "10.0.0.0/24, fd00::/64 (svc_allowed_networks)"),
        ("shop", "10.0.0.11", "is the address of node n1"),
        (
            "limited",
            "10.0.0.50",
            "10.0.1.0/24, 10.0.2.7/32 (annotation kube-vip.io/allowed-networks",
        ),
        ("limited", "10.0.1.50", ""),
        ("limited", "10.0.2.7", ""),
        ("wrong", "10.0.1.50", "\"10.0.1/24\" in the annotation kube-vip.io/allowed-networks"),
        ("blank", "10.0.0.50", ""),
        ("blank", "10.0.1.50", "(svc_allowed_networks)"),
    ] {
        let why = refusal(namespace, address, Some(&networks));
        assert!(
            why.contains(expected) && why.is_empty() == expected.is_empty(),
            "{address}: {why}"
        );
    }
    assert!(!refusal("limited", "10.0.0.50", None).is_empty());
}

#[test]
fn a_router_is_refused_unless_it_is_a_service_of_ours() {
    for router in ["10.0.0.1", "10.0.0.2"] {
        assert!(refusal("shop", router, None).contains("a router of the nodes"), "{router}");
    }
    assert_eq!(refusal("shop", "10.0.0.88", None), "");
}

//! Combinations of MetalLB's advertisements and peers, changed while the agents run.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use lab::{MetalLb, Routed, Router, Services, eventually, frr_for_nodes};

use super::{NODES, TIMEOUT, expect_owner, install, label, on_one_link, without_agents};

/// The Services. Each has its name as a label, and so has each node.
const SERVICES: [&str; 2] = ["shop", "wiki"];

const PEER: &str = "peerAddress: 10.77.1.1, password: s3cret";

fn selectors(field: &str, labels: &[&str]) -> String {
    let all: Vec<_> = labels.iter().map(|key| format!("{{matchLabels: {{{key}: a}}}}")).collect();
    format!("{field}: [{}], ", all.join(", "))
}

fn nodes(labels: &[&str]) -> String {
    selectors("nodeSelectors", labels)
}

fn services(labels: &[&str]) -> String {
    selectors("serviceSelectors", labels)
}

fn prefer(weights: &[(&str, u8)]) -> String {
    let mut all = Vec::new();
    for (key, weight) in weights {
        all.push(format!("{{weight: {weight}, preference: {{matchLabels: {{{key}: a}}}}}}"));
    }
    format!("preferredNodeSelectors: [{}], ", all.join(", "))
}

/// The spec of an advertisement that applies to nothing.
fn unused() -> String {
    services(&["none"])
}

fn apply_both(cluster: &Services, kind: &str, specs: &[String; 2]) -> Result<()> {
    MetalLb::apply(&cluster.admin, kind, "first", &specs[0])?;
    MetalLb::apply(&cluster.admin, kind, "second", &specs[1])
}

/// Installs the agents, and returns the addresses of [`SERVICES`].
fn start(cluster: &mut Services, [first, last]: [&str; 2]) -> Result<[IpAddr; 2]> {
    MetalLb::install_crds(cluster, None)?;
    let pool = format!("addresses: [{first}-{last}]");
    MetalLb::apply(&cluster.admin, "IPAddressPool", "main", &pool)?;
    install(cluster, "kube-vip manifest install --metallb | kubectl apply -f -")?;

    cluster.run_pod("n1", "web")?;
    for node in NODES {
        label(cluster, &format!("nodes/{node}"), node, Some("a"))?;
    }
    for (name, address) in SERVICES.into_iter().zip([first, last]) {
        let labels = format!("labels: {{{name}: a}}");
        cluster.serve_with(name, "web", &labels, &format!("loadBalancerIP: {address}"))?;
    }
    Ok([first.parse()?, last.parse()?])
}

#[test]
fn layer_2_advertisements_choose_the_owner() -> Result<()> {
    let (n1, n2, n3) = (Some("n1"), Some("n2"), Some("n3"));
    let (shop, wiki) = (|| services(&["shop"]), || services(&["wiki"]));

    // Two advertisements, and the owner of each Service. Each row's owners differ from the last row's.
    let rows = [
        ([nodes(&["none", "n2"]), unused()], [n2, n2]),
        ([shop() + &nodes(&["n1"]), wiki() + &nodes(&["n3"])], [n1, n3]),
        ([shop() + &nodes(&["none"]), wiki() + &nodes(&["n2"])], [None, n2]),
        ([services(&SERVICES) + &nodes(&["n3"]), nodes(&["n3"])], [n3, n3]),
        ([shop() + "ipAddressPools: [other]", wiki() + "interfaces: [absent]"], [None, None]),
        ([nodes(&["n1"]) + &prefer(&[("n3", 90)]), unused()], [n1, n1]),
        ([nodes(&["n1", "n2"]) + &prefer(&[("n3", 90), ("n2", 5)]), unused()], [n2, n2]),
        ([prefer(&[("n1", 40), ("n3", 30)]), prefer(&[("n3", 30)])], [n3, n3]),
        ([prefer(&[("none", 9)]), shop() + &prefer(&[("n1", 9)])], [n1, n3]),
    ];

    without_agents(on_one_link()?)?.explain(|cluster| {
        let addresses = start(cluster, ["10.77.0.110", "10.77.0.111"])?;
        for (specs, owners) in rows {
            apply_both(cluster, "L2Advertisement", &specs)?;
            for (address, owner) in addresses.into_iter().zip(owners) {
                expect_owner(cluster, address, owner).with_context(|| format!("{specs:?}"))?;
            }
        }
        Ok(())
    })
}

#[test]
fn bgp_advertisements_and_peers_choose_the_routes() -> Result<()> {
    let lab = Routed::lab(3)?;
    let router = frr_for_nodes(&lab, "")?;

    without_agents(lab)?.explain(|cluster| {
        let addresses = start(cluster, ["10.99.0.1", "10.99.0.2"])?;
        let peer = format!("{PEER}, myASN: 65001, peerASN: 65100");
        MetalLb::apply(&cluster.admin, "BGPPeer", "first", &peer)?;

        communities(cluster, &router, addresses)?;
        peers(cluster, &router, addresses[0])
    })
}

fn communities(cluster: &Services, router: &Router, addresses: [IpAddr; 2]) -> Result<()> {
    let one = || "communities: ['1:1'], ".to_owned();
    let two = || "communities: ['2:2'], ".to_owned();
    let (shop, wiki) = (services(&["shop"]), services(&["wiki"]));

    // Two advertisements, and for each Service the communities from each node.
    let rows = [
        ([one(), two() + &shop], [["1:1 2:2"; 3], ["1:1"; 3]]),
        ([one() + &shop, two() + &wiki], [["1:1"; 3], ["2:2"; 3]]),
        ([one() + &nodes(&["n1", "n2"]), two() + &nodes(&["n2"])], [["1:1", "1:1 2:2", ""]; 2]),
        ([one() + &shop + &nodes(&["none"]), two() + &wiki], [[""; 3], ["2:2"; 3]]),
        ([one() + "peers: [first]", two() + "peers: [other]"], [["1:1"; 3]; 2]),
        ([one() + &wiki + &nodes(&["n3"]), unused()], [[""; 3], ["", "", "1:1"]]),
    ];
    for (specs, expected) in rows {
        apply_both(cluster, "BGPAdvertisement", &specs)?;
        for (address, expected) in addresses.into_iter().zip(expected) {
            expect_attribute(cluster, router, address, "community", expected)
                .with_context(|| format!("{specs:?}"))?;
        }
    }

    label(cluster, "namespaces/default/services/shop", "wiki", Some("a"))?;
    label(cluster, "nodes/n1", "n3", Some("a"))?;
    expect_attribute(cluster, router, addresses[0], "community", ["1:1", "", "1:1"])
}

fn peers(cluster: &Services, router: &Router, address: IpAddr) -> Result<()> {
    apply_both(cluster, "BGPAdvertisement", &[String::new(), unused()])?;

    // The peers of n1 and n2, and the AS path from each node.
    for (first, second, expected) in [
        ("myASN: 1, peerASN: 65100", "myASN: 2, peerASN: 65100", ["1", "2", ""]),
        ("myASN: 3, dynamicASN: external", "myASN: 2, dynamicASN: internal", ["3", "", ""]),
        ("myASN: 3, peerASN: 9", "myASN: 2, localASN: 4, peerASN: 65100", ["", "4", ""]),
    ] {
        let specs = [
            format!("{}{PEER}, {first}", nodes(&["n1"])),
            format!("{}{PEER}, {second}", nodes(&["n2"])),
        ];
        apply_both(cluster, "BGPPeer", &specs)?;
        expect_attribute(cluster, router, address, "aspath", expected)?;
    }
    Ok(())
}

/// Waits for an attribute of each node's path. An empty text stands for no path.
fn expect_attribute(
    cluster: &Services,
    router: &Router,
    address: IpAddr,
    attribute: &str,
    by_node: [&str; 3],
) -> Result<()> {
    let mut expected = BTreeMap::new();
    for (node, value) in NODES.into_iter().zip(by_node) {
        if !value.is_empty() {
            expected.insert(cluster.lab.host(node).v4().to_string(), value);
        }
    }

    eventually(TIMEOUT, "the router's paths", || {
        let paths = router.frr_paths(address)?;
        let mut found = BTreeMap::new();
        for path in &paths {
            let node = path["nexthops"][0]["ip"].as_str().context("a path without a next hop")?;
            found.insert(node.to_owned(), path[attribute]["string"].as_str().unwrap_or("none"));
        }
        ensure!(found == expected, "{address} has {found:?} instead of {expected:?}");
        Ok(())
    })
}

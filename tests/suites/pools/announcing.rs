//! One agent announces the control plane by ARP, and each pool in its own way.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use lab::{Routed, eventually};

use super::{NODES, TIMEOUT, expect_finding, expect_owner, expect_served, label, serve, set_pool};

const CONTROL_PLANE: &str = "10.77.1.100";

const SETTINGS: [(&str, &str); 10] = [
    ("vip_arp", "true"),
    ("vip_interface", "eth0"),
    ("bgp_peers", "10.77.1.1:65100:s3cret:false,10.77.1.2:65100::false"),
    ("pools_enable", "true"),
    ("cp_enable", "true"),
    ("lb_enable", "true"),
    ("address", CONTROL_PLANE),
    ("cp_preferred_node", "n2"),
    ("cp_failback_seconds", "4"),
    ("vip_leaderelection", "true"),
];

#[test]
fn the_announcement_belongs_to_the_address() -> Result<()> {
    Routed::start(3, &SETTINGS)?.explain(|routed| {
        routed.cluster.run_pod("n1", "web")?;
        let cluster = &routed.cluster;
        cluster.admin.apply(
            "{apiVersion: v1, kind: ConfigMap, metadata: {name: kubevip, namespace: kube-system}}",
        )?;
        label(cluster, "nodes/n3", "edge", Some(""))?;
        let mut addresses = Vec::new();
        for (name, address, fields, owner, paths) in [
            ("silent", "10.77.1.110", "announce: none", None, &[][..]),
            ("elsewhere", "10.99.0.3", "routers: 10.77.1.2", None, &[]),
            ("routed", "10.99.0.1", "communities: '65001:7'", None, &NODES),
            ("edge", "10.99.0.2", "nodes: edge, routers: 10.77.1.1", None, &["n3"]),
            ("link", "10.77.1.111", "interfaces: eth0, nodes: edge", Some("n3"), &[]),
            ("both", "10.77.1.112", "announce: [arp, bgp], nodes: edge", Some("n3"), &["n3"]),
        ] {
            set_pool(cluster, name, &format!("{{addresses: {address}, {fields}}}"))?;
            serve(cluster, name, &format!("kube-vip.io/pool: {name}"))?;
            cluster.expect_status(name, &[address])?;
            if owner.is_some() || !paths.is_empty() {
                expect_served(cluster, name, address)?;
            }
            addresses.push((address.parse()?, owner, paths));
        }
        let plane: IpAddr = CONTROL_PLANE.parse()?;
        for (address, owner, paths) in addresses.into_iter().chain([(plane, Some("n2"), &[][..])]) {
            expect_owner(cluster, address, owner)?;
            routed.expect_paths(&[address], paths)?;
        }
        let paths = routed.router.frr_paths("10.99.0.1".parse()?)?;
        ensure!(paths[0]["community"]["string"] == "65001:7", "{paths:?}");

        let moved = "10.77.1.111".parse()?;
        for (fields, owner, paths) in
            [("bgp", None, &NODES[..]), ("arp, nodes: edge", Some("n3"), &[])]
        {
            set_pool(cluster, "link", &format!("{{addresses: {moved}, announce: {fields}}}"))?;
            routed.expect_paths(&[moved], paths)?;
            expect_owner(cluster, moved, owner)?;
            cluster.expect_all_pods(moved)?;
        }

        link_and_routes(routed)?;
        local_policy(routed)?;
        deleted_pools(routed)?;

        let cluster = &mut routed.cluster;
        cluster.agent("n2").stop()?;
        eventually(TIMEOUT, "another owner", || lab::owner(cluster.server.host(), plane))?;
        cluster.agent("n2").restart()?;
        expect_owner(cluster, plane, Some("n2"))
    })
}

/// One node answers on the link, and all announce a route.
fn link_and_routes(routed: &Routed) -> Result<()> {
    let cluster = &routed.cluster;
    set_pool(cluster, "all", "{addresses: 10.77.1.114, announce: [arp, bgp]}")?;
    serve(cluster, "all", "kube-vip.io/pool: all")?;

    let address = expect_served(cluster, "all", "10.77.1.114")?;
    routed.expect_paths(&[address], &NODES)?;
    eventually(TIMEOUT, "one owner", || lab::owner(cluster.server.host(), address))?;
    cluster.expect_all_pods(address)
}

/// The only Pod is on n1.
fn local_policy(routed: &Routed) -> Result<()> {
    let cluster = &routed.cluster;
    set_pool(cluster, "near", "{addresses: 10.77.1.113, announce: [arp, bgp]}")?;
    set_pool(cluster, "far", "{addresses: 10.99.0.4, nodes: edge}")?;
    for name in ["near", "far"] {
        let annotations = format!("annotations: {{kube-vip.io/pool: {name}}}");
        cluster.serve_with(
            name,
            "web",
            &annotations,
            "ipFamilyPolicy: SingleStack, externalTrafficPolicy: Local",
        )?;
    }
    routed.expect_paths(&["10.77.1.113".parse()?], &["n1"])?;
    expect_finding(cluster, "no Pod runs on a node with the labels edge")
}

fn deleted_pools(routed: &Routed) -> Result<()> {
    routed.cluster.admin.delete("/api/v1/namespaces/kube-system/configmaps/kubevip")?;
    expect_finding(&routed.cluster, "whose last rules still apply")?;
    routed.expect_paths(&["10.77.1.110".parse()?, "10.77.1.111".parse()?], &[])?;
    routed.expect_paths(&["10.99.0.2".parse()?], &["n3"])
}

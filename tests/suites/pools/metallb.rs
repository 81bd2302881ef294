//! MetalLB's objects without MetalLB. Each check continues a [migration](super::migration).

use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{MetalLb, Router, Services, eventually};
use serde_json::{Value, json};

use super::{
    TIMEOUT, expect_finding, expect_owner, expect_problem, expect_served, label, reboot, serve,
};

pub(super) fn on_a_link(cluster: &mut Services) -> Result<()> {
    let apply = |kind, name, spec| MetalLb::apply(&cluster.admin, kind, name, spec);
    serve(cluster, "new", "")?;
    expect_served(cluster, "new", "10.77.0.120")?;
    let service = cluster.service("new")?;
    let annotations = &service["metadata"]["annotations"];
    ensure!(
        service["spec"]["loadBalancerIP"].is_null()
            && annotations["kube-vip.io/loadbalancerIPs"].is_null()
    );
    ensure!(annotations["metallb.io/ip-allocated-from-pool"] == "main", "{service}");
    cluster.serve_with("outside", "web", "", "loadBalancerIP: 10.77.0.99")?;
    cluster.expect_event("outside", "AddressRefused", "no address pool contains 10.77.0.99")?;
    expect_owner(cluster, "10.77.0.99".parse()?, None)?;
    serve(cluster, "annotated", "metallb.io/loadBalancerIPs: 10.77.0.98")?;
    let report = lab::Reader::administrator(cluster.lab.host("c1"), &cluster.server)?
        .types("kube-vip preflight --metallb || true")?;
    for (name, action) in [("new", "serve"), ("outside", "refuse"), ("annotated", "refuse")] {
        let row = report.lines().find(|line| line.contains(&format!("default/{name} ")));
        ensure!(row.is_some_and(|row| row.contains(action)), "{name}: {report}");
    }
    expect_counters(cluster, "main", 11, 9)?;
    dual_stack_follows_its_pools(cluster)?;
    node_address(cluster)?;

    apply(
        "IPAddressPool",
        "edge",
        "addresses: [10.77.0.140/30, 'fd77::140/126'], autoAssign: false",
    )?;
    cluster.serve(
        "edge",
        "web",
        "labels: {public: 'yes'}, annotations: {metallb.universe.tf/address-pool: edge}",
    )?;
    cluster.expect_event("edge", "NotAnnounced", "no L2Advertisement")?;
    let edge: [IpAddr; 2] = ["10.77.0.140".parse()?, "fd77::140".parse()?];
    let expect_edge =
        |cluster: &Services, node| edge.iter().try_for_each(|it| expect_owner(cluster, *it, node));
    expect_edge(cluster, None)?;
    label(cluster, "nodes/n3", "edge", Some("a"))?;
    let limited = "ipAddressPools: [edge], interfaces: [eth0], nodeSelectors: [{matchLabels: {edge: a}}], \
                   serviceSelectors: [{matchLabels: {public: 'yes'}}]";
    apply("L2Advertisement", "edge", limited)?;
    expect_edge(cluster, Some("n3"))?;
    cluster.admin.delete(&(MetalLb::path("L2Advertisement") + "/edge"))?;
    expect_edge(cluster, None)?;
    apply("L2Advertisement", "edge", limited)?;
    apply("IPAddressPool", "edge", "addresses: [10.77.0.0/24]")?;
    expect_problem(cluster, "IPAddressPool", "it overlaps pool main")?;
    expect_edge(cluster, Some("n3"))?;

    MetalLb::delete_crds(&cluster.admin)?;
    expect_finding(cluster, "no CRD for ipaddresspools.metallb.io")?;
    sleep(Duration::from_secs(3));
    expect_edge(cluster, Some("n3"))?;
    reboot(cluster)?;
    expect_edge(cluster, Some("n3"))?;
    expect_served(cluster, "new", "10.77.0.120")?;

    MetalLb::install_crds(cluster, None)?;
    expect_finding(cluster, "then all pools together")?;
    MetalLb::apply(&cluster.admin, "IPAddressPool", "restored", "addresses: [10.77.0.150/32]")?;

    // Saved state is written with a delay, and so are deletions.
    sleep(Duration::from_secs(5));
    cluster.server.process().kill()?;
    cluster.agent("n3").restart()?;
    cluster
        .agent("n3")
        .wait_until("the saved pools", |it| it["kubernetes"]["pools"]["usage"][0]["used"] == 1)?;
    expect_edge(cluster, Some("n3"))
}

pub(super) fn behind_a_router(cluster: &Services, router: &Router, address: IpAddr) -> Result<()> {
    let apply = |kind, name, spec: &str| MetalLb::apply(&cluster.admin, kind, name, spec);
    let expect_paths =
        |nodes: &[&str]| router.expect_paths(address, nodes.iter().map(|it| cluster.lab.host(it)));
    cluster.admin.apply(
        "{apiVersion: v1, kind: Secret, type: kubernetes.io/basic-auth, \
         metadata: {name: md5, namespace: metallb-system}, stringData: {password: s3cret}}",
    )?;
    apply("BFDProfile", "fast", "echoMode: true, detectMultiplier: 20")?;
    apply("Community", "names", "communities: [{name: gold, value: '65001:9'}]")?;
    let peer = "myASN: 65001, peerASN: 65100, peerAddress: 10.77.1.1, passwordSecret: {name: md5}, bfdProfile: fast";
    apply("BGPPeer", "core", peer)?;
    apply("BGPAdvertisement", "main", "peers: [core], communities: [gold], aggregationLength: 16")?;
    label(
        cluster,
        "nodes/n2",
        "node.kubernetes.io/exclude-from-external-load-balancers",
        Some(""),
    )?;
    expect_problem(cluster, "BFDProfile", "echoMode is not supported")?;
    expect_finding(cluster, "its aggregate is larger than its range")?;
    expect_paths(&["n1", "n3"])?;
    eventually(TIMEOUT, "BFD and communities", || {
        let paths = router.frr_paths(address)?;
        ensure!(
            paths.len() == 2
                && paths.iter().all(|it| it["community"]["string"] == "65001:9 no-export"),
            "{paths:?}"
        );
        ensure!(cluster.status_of("n1")?["routing"]["routers"][0]["bfd"] == "up");
        Ok(())
    })?;

    aggregates(cluster, router, address)?;

    for (status, nodes) in [("True", &["n1"][..]), ("False", &["n1", "n3"])] {
        let conditions = json!([{ "type": "Ready", "status": "True" }, { "type": "NetworkUnavailable", "status": status }]);
        cluster.admin.set_status("/api/v1/nodes/n3", &json!({ "conditions": conditions }))?;
        expect_paths(nodes)?;
    }

    apply("BGPPeer", "core", &format!("{peer}, vrf: red"))?;
    expect_problem(cluster, "BGPPeer", "vrf is not supported")?;
    expect_paths(&[])
}

/// The router gets the aggregate in place of host routes, then both, then only host routes.
fn aggregates(cluster: &Services, router: &Router, address: IpAddr) -> Result<()> {
    for (name, spec, expected) in
        [("main", "aggregationLength: 25", (2, 0)), ("hosts", "", (2, 2)), ("main", "", (0, 2))]
    {
        MetalLb::apply(&cluster.admin, "BGPAdvertisement", name, spec)?;
        eventually(TIMEOUT, "the router's paths", || {
            let text = router.vty("bgpd", "show bgp ipv4 unicast 10.99.0.0/25 json")?;
            let aggregate: Value = serde_json::from_str(&text)?;
            let counts = (
                aggregate["paths"].as_array().map_or(0, Vec::len),
                router.frr_paths(address)?.len(),
            );
            ensure!(counts == expected, "{counts:?} instead of {expected:?}");
            Ok(())
        })?;
        cluster.expect_all_pods(address)?;
    }
    Ok(())
}

fn expect_counters(cluster: &Services, pool: &str, assigned: u32, available: u32) -> Result<()> {
    eventually(TIMEOUT, "the pool's status", || {
        let status =
            &cluster.admin.get(&format!("{}/{pool}", MetalLb::path("IPAddressPool")))?["status"];
        ensure!(
            status["assignedIPv4"] == assigned && status["availableIPv4"] == available,
            "{status}"
        );
        Ok(())
    })
}

fn dual_stack_follows_its_pools(cluster: &Services) -> Result<()> {
    let apply = |name, addresses| {
        let allocation = "serviceAllocation: {serviceSelectors: [{matchLabels: {stack: dual}}]}";
        MetalLb::apply(
            &cluster.admin,
            "IPAddressPool",
            name,
            &format!("addresses: [{addresses}], {allocation}"),
        )
    };

    apply("one", "10.77.0.160/32, 'fd77::160/128'")?;
    apply("two", "10.77.0.161/32, 'fd77::161/128'")?;
    expect_counters(cluster, "two", 0, 1)?;
    cluster.serve("dual", "web", "labels: {stack: dual}")?;
    cluster.expect_status("dual", &["10.77.0.160", "fd77::160"])?;

    apply("one", "'fd77::160/128'")?;
    cluster.expect_status("dual", &["10.77.0.161", "fd77::161"])
}

/// Only kube-proxy serves it, and the node keeps it throughout.
fn node_address(cluster: &Services) -> Result<()> {
    let node = cluster.lab.host("n2");
    let _proxy = lab::kube_proxy(&cluster.server, node)?;
    let allow = |ports: &str| {
        let change =
            json!({ "metadata": { "annotations": { "kube-vip.io/node-address-ports": ports } } });
        cluster.admin.merge(&(MetalLb::path("IPAddressPool") + "/own"), &change)
    };

    MetalLb::apply(
        &cluster.admin,
        "IPAddressPool",
        "own",
        "addresses: [10.77.0.12/32], autoAssign: false",
    )?;
    serve(cluster, "own", "metallb.io/address-pool: own")?;
    cluster.expect_event("own", "AddressPoolExhausted", "kube-vip.io/node-address-ports")?;

    let report = cluster.server.host().shell(&format!(
        "KUBECONFIG='{}' '{}' doctor --arp --services --metallb --interface eth0 || true",
        cluster.server.kubeconfig().display(),
        lab::program()?.display()
    ))?;
    ensure!(report.contains("10.77.0.12 of node n2"), "{report}");

    allow("443")?;
    cluster.expect_event("own", "AddressRefused", "allows only the ports [443]")?;

    allow("80, 443")?;
    let address = expect_served(cluster, "own", "10.77.0.12")?;
    ensure!(
        !cluster.status_of("n2")?["vips"].to_string().contains("\"10.77.0.12\""),
        "it became a VIP"
    );

    allow("443")?;
    cluster.expect_status("own", &[])?;
    cluster.admin.delete("/api/v1/namespaces/default/services/own")?;
    expect_owner(cluster, address, Some("n2"))
}

//! Service updates and deletions, based on bug reports against other load balancers.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use lab::{Burst, Report, Services, eventually, who_has};
use serde_json::json;

use super::{NODES, TIMEOUT, annotated};

const FIRST: &str = "10.77.0.110";
const SECOND: &str = "10.77.0.111";

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn visit(cluster: &Services, address: &str, count: usize) -> Result<Report> {
    let report = cluster.client.connect(Burst::new((ip(address), 80), count))?;
    report.expect_all(count).with_context(|| format!("at {address}"))?;
    Ok(report)
}

/// Waits until only `pod` answers.
fn expect_pod(cluster: &Services, address: &str, pod: &str) -> Result<()> {
    eventually(TIMEOUT, pod, || {
        let report = visit(cluster, address, 20)?;
        ensure!(report.by_host.keys().eq([pod]), "{:?} instead of {pod}", report.by_host);
        Ok(())
    })
}

/// Waits until no node has or answers for `address`.
fn expect_gone(cluster: &Services, address: &str) -> Result<()> {
    eventually(TIMEOUT, &format!("nothing of {address}"), || {
        let answers = who_has(cluster.lab.host("c1"), ip(address))?;
        ensure!(answers.is_empty(), "{answers:?} answer");
        for node in NODES {
            let all = cluster.lab.host(node).run(&["ip", "-o", "address"])?;
            ensure!(!all.contains(&format!(" {address}/")), "{node} has it: {all}");
        }
        Ok(())
    })
}

#[test]
fn a_service_survives_any_edit_and_leaves_nothing_behind() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        let first = cluster.run_pod("n1", "web")?;
        let with_policy = |cluster: &Services, policy: &str| {
            let spec = format!("externalTrafficPolicy: {policy}");
            cluster.serve_with("web", "web", &annotated(&[FIRST]), &spec)
        };
        with_policy(cluster, "Local")?;
        cluster.expect_ingress("web", &[FIRST])?;
        expect_pod(cluster, FIRST, &first)?;
        let second = cluster.run_pod("n3", "web")?;
        cluster.end_pod(&first)?;
        expect_pod(cluster, FIRST, &second).context("its Pod has moved")?;
        for policy in ["Cluster", "Local", "Cluster"] {
            with_policy(cluster, policy)?;
            for _ in 0..20 {
                visit(cluster, FIRST, 20).with_context(|| format!("policy {policy}"))?;
            }
        }

        cluster.serve("web", "web", &annotated(&[SECOND]))?;
        cluster.expect_ingress("web", &[SECOND])?;
        expect_pod(cluster, SECOND, &second).context("another address")?;
        expect_gone(cluster, FIRST)?;

        // Deleting one of two Services that share an address keeps the address.
        let dns = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {
                "name": "more",
                "namespace": "default",
                "annotations": { "kube-vip.io/loadbalancerIPs": SECOND },
            },
            "spec": {
                "type": "LoadBalancer",
                "selector": { "app": "web" },
                "ports": [{ "name": "more", "port": 81, "targetPort": 8080 }],
            },
        });
        cluster.admin.apply(&dns.to_string())?;
        cluster.expect_ingress("more", &[SECOND])?;
        cluster.admin.delete("/api/v1/namespaces/default/services/more")?;
        for _ in 0..40 {
            visit(cluster, SECOND, 20).context("the other one has gone")?;
        }
        cluster.admin.delete("/api/v1/namespaces/default/services/web")?;
        expect_gone(cluster, SECOND)
    })
}

/// Mimics the built-in load balancer of k3s, which publishes the nodes' addresses in the status.
#[test]
fn node_addresses_published_by_another_controller_are_not_claimed() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        cluster.run_pod("n1", "web")?;
        cluster.serve("other", "web", "")?;
        let nodes: Vec<_> = NODES.map(|node| cluster.lab.host(node).clone()).into();
        let ingress: Vec<_> = nodes.iter().map(|node| json!({ "ip": node.v4() })).collect();
        let path = "/api/v1/namespaces/default/services/other";
        cluster.admin.set_status(path, &json!({ "loadBalancer": { "ingress": ingress } }))?;
        // Once this later Service is served, the agents have seen the first one.
        cluster.serve("web", "web", &annotated(&[FIRST]))?;
        cluster.expect_ingress("web", &[FIRST])?;
        visit(cluster, FIRST, 20)?;
        for node in &nodes {
            let answers = who_has(cluster.lab.host("c1"), node.v4().into())?;
            ensure!(answers == [node.mac()].into(), "{}: {answers:?}", node.name());
            let all = node.run(&["ip", "-o", "-4", "address", "show", "dev", "eth0"])?;
            let others = nodes.iter().filter(|it| it.name() != node.name());
            for other in others {
                ensure!(!all.contains(&format!(" {}/", other.v4())), "{}: {all}", node.name());
            }
        }
        let reported = cluster.ingress("other")?;
        ensure!(reported.len() == 3, "its status is that program's: {reported:?}");
        Ok(())
    })
}

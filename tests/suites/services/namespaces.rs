//! Services with a Lease each, in several namespaces.

use anyhow::{Context, Result, ensure};
use lab::{OwnerPoller, Services, expect_one_answer};

use super::workloads::{By, at, expect_hosts};
use super::{NODES, annotated};

#[test]
fn leases_of_several_namespaces_give_each_address_one_owner() -> Result<()> {
    let cluster = Services::start(&[("svc_election", "true")])?;
    cluster.server.create_namespace("a")?;
    cluster.server.create_namespace("b")?;
    cluster.cases(&[
        ("one name in two namespaces", same_name),
        ("one address and leaseName in two namespaces", same_address),
        ("a restart of the API server", restarted_server),
    ])
}

#[test]
fn namespaces_share_an_address_without_bpf() -> Result<()> {
    lab::without_bpf(leases_of_several_namespaces_give_each_address_one_owner)
}

/// Creates a Service whose endpoint is the newest Pod.
fn serve(
    cluster: &Services,
    [namespace, name]: [&str; 2],
    port: u16,
    metadata: &str,
) -> Result<()> {
    let pod = cluster.pods().last().context("no Pod")?;
    let (address, node) = (pod.host().v4(), pod.node().name());
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: {namespace}, \
         {metadata}}}, spec: {{type: LoadBalancer, ports: [{{name: it, port: {port}}}]}}}}"
    ))?;
    cluster.admin.apply(&format!(
        "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, metadata: \
         {{name: {name}, namespace: {namespace}, labels: {{kubernetes.io/service-name: {name}}}}}, \
         endpoints: [{{addresses: [{address}], nodeName: {node}}}], ports: [{{name: it, port: 8080}}]}}"
    ))
}

fn same_name(cluster: &mut Services) -> Result<()> {
    let mut served = Vec::new();
    for (namespace, node, address) in [("a", "n1", "10.77.0.110"), ("b", "n2", "10.77.0.111")] {
        served.push((cluster.run_pod(node, "web")?, at(address, 80)));
        serve(cluster, [namespace, "web"], 80, &annotated(&[address]))?;
    }
    served.iter().try_for_each(|(pod, target)| expect_hosts(cluster, By::Tcp, *target, &[pod]))?;
    cluster.admin.delete("/api/v1/namespaces/a/services/web")?;
    let (pod, target) = &served[1];
    expect_hosts(cluster, By::Tcp, *target, &[pod])
}

fn same_address(cluster: &mut Services) -> Result<()> {
    const SHARED: &str = "10.77.0.112";
    let metadata = format!(
        "annotations: {{kube-vip.io/loadbalancerIPs: {SHARED}, kube-vip.io/leaseName: shared}}"
    );
    let questions = OwnerPoller::start(cluster.lab.host("c1"), SHARED.parse()?)?;
    let mut served = Vec::new();
    for (namespace, node, port) in [("a", "n1", 80), ("b", "n2", 81)] {
        served.push((cluster.run_pod(node, "web")?, at(SHARED, port)));
        serve(cluster, [namespace, "shared"], port, &metadata)?;
    }
    for node in NODES {
        served
            .iter()
            .try_for_each(|(pod, target)| expect_hosts(cluster, By::Tcp, *target, &[pod]))?;
        ensure!(cluster.agent(node).stop()?.success());
        cluster.agent(node).restart()?;
        cluster.agent(node).wait_ready()?;
    }
    expect_one_answer(&questions.finish()?)
}

/// All watches end with the server.
fn restarted_server(cluster: &mut Services) -> Result<()> {
    let first = cluster.run_pod("n1", "web")?;
    serve(cluster, ["a", "old"], 80, &annotated(&["10.77.0.113"]))?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.113", 80), &[&first])?;
    cluster.server.restart()?;
    let second = cluster.run_pod("n2", "web")?;
    serve(cluster, ["a", "old"], 80, &annotated(&["10.77.0.113"]))?;
    serve(cluster, ["b", "new"], 80, &annotated(&["10.77.0.114"]))?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.113", 80), &[&second])?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.114", 80), &[&second])
}

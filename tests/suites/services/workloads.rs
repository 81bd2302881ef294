//! Services and Pods of the shapes that charts and operators give them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Burst, Services, eventually};
use serde_json::json;

use super::{NODES, TIMEOUT, annotated, visit};

/// Applies a Service for the Pods of an app.
pub(super) fn apply(cluster: &Services, name: &str, address: &str, spec: &str) -> Result<()> {
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: default, {}}}, \
         spec: {{type: LoadBalancer, {spec}}}}}",
        annotated(&[address])
    ))
}

pub(super) fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().expect("an address"), port)
}

#[derive(Clone, Copy, Debug)]
pub(super) enum By {
    Tcp,
    Udp,
}

/// Waits until exactly these hosts, in the order of their names, answer a client outside.
pub(super) fn expect_hosts(
    cluster: &Services,
    by: By,
    target: SocketAddr,
    hosts: &[&str],
) -> Result<()> {
    const COUNT: usize = 48;
    eventually(TIMEOUT / 2, &format!("{hosts:?} at {target} by {by:?}"), || {
        let burst = Burst::new(target, COUNT).timeout(Duration::from_secs(1));
        let report = match by {
            By::Tcp => cluster.client.connect(burst)?,
            By::Udp => cluster.client.send(burst)?,
        };
        report.expect_all(COUNT)?;
        ensure!(report.by_host.keys().eq(hosts), "{:?}", report.by_host);
        Ok(())
    })
}

#[test]
fn services_of_every_shape_are_served() -> Result<()> {
    Services::start(&[("pools_enable", "true")])?.cases(&[
        ("a shared address whose Pods are replaced", replaced_pods),
        ("publishNotReadyAddresses", unready_pods),
        ("two ports with one target port", one_target_port),
        ("a Service each for TCP and UDP", one_service_per_protocol),
        ("a Pod that calls its own Service", hairpin),
        ("a pool of single addresses", single_addresses),
        ("an IPv6 address asked for by loadBalancerIP", requested_ipv6),
        ("all nodes excluded from load balancers", excluded_nodes),
    ])
}

fn replaced_pods(cluster: &mut Services) -> Result<()> {
    const SHARED: &str = "10.77.0.110";
    let mut pods = [cluster.run_pod("n1", "a")?, cluster.run_pod("n2", "b")?];
    apply(cluster, "a", SHARED, "selector: {app: a}, ports: [{port: 80, targetPort: 8080}]")?;
    apply(cluster, "b", SHARED, "selector: {app: b}, ports: [{port: 81, targetPort: 8080}]")?;
    for (index, app, node) in [(0, "a", "n1"), (1, "b", "n3"), (0, "a", "n2")] {
        cluster.end_pod(&pods[index])?;
        pods[index] = cluster.run_pod(node, app)?;
        expect_hosts(cluster, By::Tcp, at(SHARED, 80), &[&pods[0]])?;
        expect_hosts(cluster, By::Tcp, at(SHARED, 81), &[&pods[1]])?;
    }
    Ok(())
}

fn unready_pods(cluster: &mut Services) -> Result<()> {
    let pod = cluster.run_pod("n2", "web")?;
    cluster.set_ready(&pod, false)?;
    cluster.serve_with(
        "web",
        "web",
        &annotated(&["10.77.0.111"]),
        "publishNotReadyAddresses: true",
    )?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.111", 80), &[&pod])
}

fn one_target_port(cluster: &mut Services) -> Result<()> {
    let pods = [cluster.run_pod("n1", "web")?, cluster.run_pod("n3", "web")?];
    let spec = "selector: {app: web}, ports: [{name: a, port: 80, targetPort: 8080}, \
                {name: b, port: 443, targetPort: 8080}]";
    apply(cluster, "web", "10.77.0.112", spec)?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.112", 80), &[&pods[0], &pods[1]])?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.112", 443), &[&pods[0], &pods[1]])
}

fn one_service_per_protocol(cluster: &mut Services) -> Result<()> {
    let pod = cluster.run_pod("n2", "dns")?;
    for protocol in ["TCP", "UDP"] {
        let port = format!("{{protocol: {protocol}, port: 53, targetPort: 8080}}");
        let spec = format!("selector: {{app: dns}}, ports: [{port}]");
        apply(cluster, &protocol.to_lowercase(), "10.77.0.113", &spec)?;
    }
    expect_hosts(cluster, By::Tcp, at("10.77.0.113", 53), &[&pod])?;
    expect_hosts(cluster, By::Udp, at("10.77.0.113", 53), &[&pod])
}

fn hairpin(cluster: &mut Services) -> Result<()> {
    let address: IpAddr = "10.77.0.114".parse()?;
    let pod = cluster.run_pod("n3", "web")?;
    cluster.serve_with(
        "web",
        "web",
        &annotated(&["10.77.0.114"]),
        "externalTrafficPolicy: Local",
    )?;
    expect_hosts(cluster, By::Tcp, (address, 80).into(), &[&pod])?;
    let inside = cluster.pods().first().context("no Pod")?.host();
    ["tcp", "udp"].into_iter().try_for_each(|kind| visit(inside, kind, address, 10))
}

fn set_pool(cluster: &Services, addresses: &str) -> Result<()> {
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: kubevip, namespace: kube-system}}, \
         data: {{range-global: \"{addresses}\"}}}}"
    ))
}

/// Both Services want port 80.
fn single_addresses(cluster: &mut Services) -> Result<()> {
    set_pool(cluster, "10.77.0.129,10.77.0.134")?;
    for (app, address) in [("a", "10.77.0.129"), ("b", "10.77.0.134")] {
        let pod = cluster.run_pod("n1", app)?;
        cluster.serve_with(app, app, "", "ipFamilyPolicy: SingleStack")?;
        cluster.expect_ingress(app, &[address])?;
        expect_hosts(cluster, By::Tcp, at(address, 80), &[&pod])?;
    }
    Ok(())
}

fn requested_ipv6(cluster: &mut Services) -> Result<()> {
    set_pool(cluster, "10.77.0.120-10.77.0.125,fd77::120-fd77::125")?;
    let pod = cluster.run_pod("n2", "web")?;
    cluster.serve_with("web", "web", "", "ipFamilies: [IPv6], loadBalancerIP: \"fd77::123\"")?;
    cluster.expect_ingress("web", &["fd77::123"])?;
    expect_hosts(cluster, By::Tcp, at("fd77::123", 80), &[&pod])
}

/// kubeadm sets the exclusion label on all control-plane nodes.
fn excluded_nodes(cluster: &mut Services) -> Result<()> {
    let label = json!({ "node.kubernetes.io/exclude-from-external-load-balancers": "" });
    for node in NODES {
        let change = json!({ "metadata": { "labels": label } });
        cluster.admin.merge(&format!("/api/v1/nodes/{node}"), &change)?;
    }
    let pod = cluster.run_pod("n1", "web")?;
    set_pool(cluster, "10.77.0.116")?;
    cluster.serve("web", "web", &annotated(&["10.77.0.116"]))?;
    expect_hosts(cluster, By::Tcp, at("10.77.0.116", 80), &[&pod])
}

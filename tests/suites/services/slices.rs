//! EndpointSlices that the cluster's own controllers have not written.

use anyhow::{Context, Result, ensure};
use lab::{Burst, Server, Services, eventually};

use super::{TIMEOUT, annotated};

const ADDRESS: &str = "10.77.0.110";

/// VIP of a Service whose endpoint is outside the cluster.
const OUTSIDE: &str = "10.77.0.111";

/// Database operators write EndpointSlices without `nodeName`.
#[test]
fn endpoints_without_a_node_name_are_served() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        for node in ["n1", "n2", "n3"] {
            cluster.run_pod(node, "db")?;
        }
        cluster.admin.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: db, namespace: default, annotations: \
             {{kube-vip.io/loadbalancerIPs: {ADDRESS}}}}}, spec: {{type: LoadBalancer, ports: \
             [{{name: web, port: 80}}, {{name: dns, protocol: UDP, port: 80}}]}}}}"
        ))?;
        let pods = cluster.pods().iter();
        let pods = pods.map(|pod| format!("{{addresses: [{}]}}", pod.host().v4()));
        let pods = pods.collect::<Vec<_>>().join(", ");
        cluster.admin.apply(&format!(
            "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, metadata: \
             {{name: db-1, namespace: default, labels: {{kubernetes.io/service-name: db}}}}, \
             endpoints: [{pods}], ports: [{{name: web, port: 8080}}, \
             {{name: dns, protocol: UDP, port: 8080}}]}}"
        ))?;
        cluster.expect_all_pods(ADDRESS.parse()?)?;
        a_machine_outside(cluster).context("a machine outside the cluster")
    })
}

/// An external endpoint needs NAT, so it is used with policy Cluster but not with Local.
fn a_machine_outside(cluster: &Services) -> Result<()> {
    let machine = cluster.lab.host("x1").clone();
    let _server = Server::on_port(&machine, 8080)?;
    let with_policy = |policy: &str| {
        cluster.admin.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: old, namespace: default, {}}}, spec: \
             {{type: LoadBalancer, externalTrafficPolicy: {policy}, ports: [{{name: web, port: 80}}]}}}}",
            annotated(&[OUTSIDE])
        ))
    };
    with_policy("Local")?;
    cluster.admin.apply(&format!(
        "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, metadata: \
         {{name: old-1, namespace: default, labels: {{kubernetes.io/service-name: old}}}}, \
         endpoints: [{{addresses: [{}]}}], ports: [{{name: web, port: 8080}}]}}",
        machine.v4()
    ))?;
    eventually(TIMEOUT, "the reason in the status", || {
        let status = cluster.status_of("n1")?.to_string();
        ensure!(status.contains("NAT would hide the client IP"), "{status}");
        Ok(())
    })?;
    with_policy("Cluster")?;
    eventually(TIMEOUT, "its answers", || {
        let burst = Burst::new((OUTSIDE.parse::<std::net::IpAddr>()?, 80), 20);
        let report = cluster.client.connect(burst.timeout(TIMEOUT / 60))?;
        report.expect_all(20)?;
        ensure!(report.by_host.keys().eq([machine.name()]), "{:?}", report.by_host);
        Ok(())
    })
}

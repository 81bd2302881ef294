//! The guides for Services.

use anyhow::{Result, ensure};
use lab::{
    Connection, Lab, MetalLb, Routed, Speakers, Topology, VIPS, eventually, frr_for_nodes,
    garbage_collector,
};
use serde_json::json;

use super::cluster::Cluster;
use super::{TIMEOUT, Terminal as _};

/// The objects that the guide deletes.
const METALLB: &str = "
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: speaker, namespace: metallb-system}, spec: {
  selector: {matchLabels: {app: a}}, template: {metadata: {labels: {app: a}}, spec: {containers: [{name: a, image: a}]}}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: controller, namespace: metallb-system}, spec: {
  selector: {matchLabels: {app: b}}, template: {metadata: {labels: {app: b}}, spec: {containers: [{name: b, image: b}]}}}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration,
  metadata: {name: metallb-webhook-configuration}}";

pub(super) fn on_one_link() -> Result<Lab> {
    Lab::new(&Topology::bridge(2, 1)?.and("x1")?)
}

/// Creates the Service `web`, with the addresses that another load balancer gave it.
fn create_service(cluster: &mut Cluster, metadata: &str, addresses: &[&str]) -> Result<()> {
    let services = &mut cluster.services;
    services.run_pod("n2", "web")?;
    services.serve_with("web", "web", metadata, "ipFamilyPolicy: SingleStack")?;
    let ingress = Vec::from_iter(addresses.iter().map(|address| json!({ "ip": address })));
    let status = json!({ "loadBalancer": { "ingress": ingress } });
    services.admin.set_status("/api/v1/namespaces/default/services/web", &status)
}

/// Repeats a section until its output contains `text`.
fn expect_output(cluster: &mut Cluster, guide: &str, heading: &str, text: &str) -> Result<()> {
    eventually(TIMEOUT, text, || {
        let output = cluster.follow(guide, heading)?;
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
}

#[test]
fn a_first_service_is_diagnosed_upgraded_and_uninstalled() -> Result<()> {
    Cluster::test(on_one_link()?, |cluster| {
        cluster.follow("first-service", "# A first Service")?;
        upgrade(cluster)?;
        cluster.web = None;
        cluster.follow("troubleshooting", "# Troubleshooting")?;

        let _collector = garbage_collector(&cluster.services.server)?;
        cluster.follow("upgrade", "## Uninstall from Kubernetes")?;
        for node in cluster.services.lab.nodes() {
            ensure!(!node.has_balancer("eth0")?, "{} still has the programs", node.name());
        }
        Ok(())
    })
}

/// Upgrades and goes back, while a connection to a second Service stays open.
fn upgrade(cluster: &mut Cluster) -> Result<()> {
    let address = [10, 77, 0, 101].into();
    cluster.services.serve_with("echo", "web", "", "ipFamilyPolicy: SingleStack")?;
    cluster.services.expect_all_pods(address)?;
    let mut connection = Connection::open(cluster.services.lab.host("c1"), (address, 80).into())?;
    connection.echo("before")?;
    for (guide, heading) in
        [("upgrade", "## Upgrade in Kubernetes"), ("first-service", "## Install")]
    {
        cluster.follow(guide, heading)?;
        cluster.services.expect_all_pods(address)?;
        connection.echo("after")?;
    }
    Ok(())
}

#[test]
fn a_service_of_servicelb_gets_a_pool_address() -> Result<()> {
    Cluster::test(on_one_link()?, |cluster| {
        let finalizer = "finalizers: [service.kubernetes.io/load-balancer-cleanup]";
        create_service(cluster, finalizer, &["10.77.0.11", "10.77.0.12"])?;
        cluster.follow("first-service", "## Install")?;
        expect_output(cluster, "from-servicelb", "# Coming from ServiceLB", " 10.77.0.100 ")?;
        cluster.services.expect_all_pods(VIPS[0])?;
        cluster.run("kubectl delete service web --timeout 60s").map(drop)
    })
}

/// This agent stands in for Go's. `migration::go` replaces the real one.
#[test]
fn a_daemon_set_of_go_kube_vip_is_replaced() -> Result<()> {
    Cluster::test(on_one_link()?, |cluster| {
        create_service(cluster, "annotations: {kube-vip.io/loadbalancerIPs: 10.77.0.100}", &[])?;
        for kind in ["rbac", "daemonset"] {
            cluster.run(&format!(
                "kube-vip manifest {kind} --services --inCluster --arp --interface eth0 --noBPF \
                 --image ghcr.io/kube-vip/kube-vip:v1.0.1 | kubectl apply -f -"
            ))?;
        }
        let output = cluster.follow("from-go", "# Coming from Go kube-vip")?;
        ensure!(output.contains("svc_enable"), "{output}");
        cluster.services.expect_all_pods(VIPS[0])
    })
}

/// `pools::migration` measures the interruption, and goes back.
#[test]
fn metallb_is_replaced() -> Result<()> {
    Cluster::test(on_one_link()?, |cluster| {
        create_service(cluster, "", &["10.77.0.100"])?;
        let services = &cluster.services;
        MetalLb::install_crds(services, None)?;
        MetalLb::apply(&services.admin, "IPAddressPool", "main", "addresses: [10.77.0.100/30]")?;
        MetalLb::apply(&services.admin, "L2Advertisement", "main", "")?;
        let metallb =
            MetalLb::start(services, &Speakers::ArpStandIn(vec![[10, 77, 0, 100].into()]))?;
        metallb.set_ready(&services.admin)?;
        cluster.run(&format!("echo '---{METALLB}' | kubectl create -f -"))?;

        cluster.follow("from-metallb", "## Install")?;
        cluster.follow("from-metallb", "## Check")?;
        cluster.follow("from-metallb", "## Remove MetalLB")?;
        metallb.remove(&cluster.services.admin)?;
        cluster.services.expect_all_pods(VIPS[0])
    })
}

/// `bgp::documented` runs the routers' configurations.
#[test]
fn a_service_is_announced_by_bgp() -> Result<()> {
    let lab = Routed::lab(2)?;
    let router = frr_for_nodes(&lab, "")?;
    Cluster::test(lab, |cluster| {
        let address = [10, 99, 0, 1].into();
        cluster.follow("bgp", "## Install")?;
        create_service(cluster, "", &[])?;
        router.expect_paths(address, cluster.services.lab.nodes())?;
        cluster.follow("bgp", "## Verify")?;
        cluster.services.expect_all_pods(address)
    })
}

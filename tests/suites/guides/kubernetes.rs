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

const PEER_CRD: &str =
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/bgppeers.metallb.io";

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
        cluster.follow("upgrade", "## Uninstall with Argo CD or Flux")?;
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
        expect_output(cluster, "from-servicelb", "## Move to new addresses", " 10.77.0.100 ")?;
        cluster.services.expect_all_pods(VIPS[0])?;
        cluster.run("kubectl delete service web --timeout 60s").map(drop)
    })
}

#[test]
fn a_service_of_servicelb_keeps_a_nodes_address() -> Result<()> {
    Cluster::test(on_one_link()?, |cluster| {
        create_service(cluster, "", &["10.77.0.11", "10.77.0.12"])?;
        let _proxy = lab::kube_proxy(&cluster.services.server, cluster.services.lab.host("n1"))?;
        cluster.follow("from-servicelb", "## Keep a node's address")?;

        let services = &cluster.services;
        services.expect_status("web", &["10.77.0.11"])?;
        let target = "10.77.0.11:80".parse()?;
        eventually(TIMEOUT, "kube-proxy", || {
            Connection::open(services.lab.host("c1"), target)?.who()
        })?;

        // Neither a port in use nor one of the node's own can be taken.
        for (name, port, reason) in [("twin", 80, "PortTaken"), ("ssh", 22, "AddressRefused")] {
            services.admin.apply(&format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: default}}, spec: {{type: LoadBalancer, \
                 loadBalancerIP: 10.77.0.11, selector: {{app: web}}, ports: [{{port: {port}}}]}}}}"
            ))?;
            services.expect_event(name, reason, &format!("port {port}"))?;
            services.expect_status(name, &[])?;
        }
        Ok(())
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

        expect_differences(cluster)?;
        cluster.follow("from-metallb", "## Install")?;
        cluster.follow("from-metallb", "## Check")?;
        cluster.follow("from-metallb", "## Remove MetalLB")?;
        metallb.remove(&cluster.services.admin)?;
        let crd = cluster.services.admin.get(PEER_CRD)?;
        ensure!(crd["spec"]["conversion"]["strategy"] == "None", "{crd}");
        switch_over(cluster)
    })
}

/// `doctor` names what would change, before anything is installed.
fn expect_differences(cluster: &mut Cluster) -> Result<()> {
    let admin = &cluster.services.admin;
    admin.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: nodes, namespace: default}, \
         spec: {podSelector: {matchLabels: {app: web}}, ingress: [{from: [{ipBlock: {cidr: 10.77.0.8/29}}]}]}}",
    )?;
    MetalLb::apply(admin, "BFDProfile", "echo", "echoMode: true")?;
    let service = json!({ "namespace": "metallb-system", "name": "gone" });
    let webhook =
        json!({ "conversionReviewVersions": ["v1"], "clientConfig": { "service": service } });
    admin.merge(
        PEER_CRD,
        &json!({ "spec": { "conversion": { "strategy": "Webhook", "webhook": webhook } } }),
    )?;
    cluster.run("ip route add default dev eth0; iptables-nft -A FORWARD -m conntrack --ctorigdst 10.77.0.100 -j ACCEPT")?;

    let report = cluster.follow("from-metallb", "## Look for differences")?;
    for text in
        ["NetworkPolicy nodes admits", "echoMode", "names its address", "conversion webhook"]
    {
        ensure!(report.contains(text), "no {text:?} in {report}");
    }
    Ok(())
}

/// A connection through kube-proxy outlasts the switch to kube-vip's balancing.
fn switch_over(cluster: &mut Cluster) -> Result<()> {
    let services = &cluster.services;
    let proxies = services.lab.nodes().map(|node| lab::kube_proxy(&services.server, node));
    let _proxies = proxies.collect::<Result<Vec<_>>>()?;

    services.expect_ingress("web", &["10.77.0.100"])?;
    let client = services.lab.host("c1");
    let mut connection =
        eventually(TIMEOUT, "kube-proxy", || Connection::open(client, (VIPS[0], 80).into()))?;
    ensure!(connection.who()?.client.ip() != client.v4(), "kube-vip balances already");

    cluster.follow("from-metallb", "## Switch the Services over")?;
    cluster.services.expect_all_pods(VIPS[0])?;
    connection.echo("after")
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

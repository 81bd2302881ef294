//! Egress with BGP, with tunnels, and with other permissions and settings.

use anyhow::{Result, ensure};
use lab::{Agent, Lab, Routed, Server, Services, Topology, container, eventually, program};

use super::traffic::{expect_all_protocols, portless};
use super::{NODES, PORT, TIMEOUT, by_role, run_pod, serve, server, vips};
use crate::balancing::paths::secure_port;

#[test]
fn replies_reach_any_node_by_bgp() -> Result<()> {
    Routed::start(3, &[])?.explain(|routed| {
        let vips = ["192.0.2.50".parse()?, "2001:db8::50".parse()?];
        let _server = Server::on_port(routed.cluster.lab.host("c1"), PORT)?;
        let pod = run_pod(&mut routed.cluster, "n1", "app")?;
        routed.cluster.set_ready(pod.name(), false)?;
        serve(&routed.cluster, "app", vips, "Local")?;
        routed.expect_paths(&vips, &NODES)?;
        routed.cluster.run_pod("n2", "app")?;
        routed.expect_paths(&vips, &["n2"])?;
        vips.into_iter()
            .try_for_each(|vip| expect_all_protocols(&pod, server(&routed.cluster, vip), vip))
    })
}

#[test]
fn secured_ports_get_a_tunnel_or_an_event() -> Result<()> {
    let (lab, vips) = (Lab::new(&Topology::bridge(3, 1)?.and("x1")?.native())?, vips(110));
    NODES.iter().try_for_each(|node| secure_port(&lab, node, &vips))?;
    let _server = Server::on_port(lab.host("c1"), PORT)?;
    Services::start_in(lab, &[("vip_xdpmode", "native")])?.explain(|cluster| {
        // With policy Local, the address would follow the Pod.
        serve(cluster, "app", vips, "Cluster")?;
        let [_, node, _] = by_role(cluster, vips[0])?;
        let pod = run_pod(cluster, node, "app")?;
        for vip in vips {
            let target = server(cluster, vip);
            expect_all_protocols(&pod, target, vip)?;
            portless(&pod, vip, (cluster.lab.host("c1"), target.ip()), 100)?;
        }
        secure_port(&cluster.lab, node, &[])?;
        cluster.expect_event("app", "EgressFailed", "allow the VIP as source address")?;
        let attempt =
            lab::Attempt::to(&pod, server(cluster, vips[0]), std::time::Duration::from_secs(1))?;
        ensure!(attempt == lab::Attempt::Silence, "an untranslated connection: {attempt:?}");
        Ok(())
    })
}

/// Rules as Go kube-vip's two implementations write them, and one of the administrator's.
const LEFTOVERS: &str = "nft 'table ip kube_vip_v4 { chain kube_vip_snat_1 { \
    type nat hook postrouting priority srcnat; ip saddr 10.244.9.9 snat to 10.77.0.99; }; }'
    iptables -t nat -A POSTROUTING -s 10.244.9.9 -j SNAT --to 10.77.0.99 \
    -m comment --comment a3ViZS12aXAK=kube-vip-default
    iptables -t nat -A POSTROUTING -s 10.244.8.8 -j SNAT --to 10.77.0.98";

#[test]
fn printed_manifests_work_once_they_have_the_permission() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 3)?.and("x1")?)?;
    lab.pod_network()?;
    let _servers = ["c1", "c2", "c3"]
        .iter()
        .map(|it| Server::on_port(lab.host(it), PORT))
        .collect::<Result<Vec<_>>>()?;
    let (node, [vip, _]) = (lab.host("n1").clone(), vips(110));
    node.shell(LEFTOVERS)?;
    let mut cluster = Services::without_agents(lab)?;
    let print = |what: &str| {
        node.shell(&format!("egress_clean=true egress_servicecidr=10.77.0.203/32 {} manifest {what} --services --arp --interface eth0", program()?.display()))
    };
    cluster.admin.apply(&print("rbac --features events")?)?;
    eventually(TIMEOUT, "the controller manager's Pod", || {
        cluster.admin.apply(
"{apiVersion: v1, kind: Pod, metadata: {name: manager, namespace: kube-system, \
             labels: {component: kube-controller-manager}}, \
             spec: {containers: [{name: it, image: it, command: [it, --cluster-cidr=10.77.0.202/32]}]}}")
    })?;
    let launch =
        container(&print("daemonset --inCluster")?, &node, &cluster.server, &cluster.admin)?;
    let _agent = Agent::start_as(&node, "", &launch)?;
    let pod = run_pod(&mut cluster, "n1", "app")?;
    serve(&cluster, "app", vips(110), "Cluster")?;
    cluster.expect_event("app", "EgressFailed", "--features egress")?;
    cluster.admin.apply(&print("rbac --features events,egress")?)?;
    for (host, source) in [("c1", vip), ("c2", node.v4().into()), ("c3", node.v4().into())] {
        pod.expect_source((cluster.lab.host(host).v4(), PORT).into(), source)?;
    }
    let rules = node.shell("nft list ruleset")?;
    ensure!(!rules.contains("10.244.9.9") && rules.contains("10.244.8.8"), "{rules}");
    Ok(())
}

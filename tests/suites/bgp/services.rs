//! Services behind a router that spreads connections over all nodes.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Attempt, Burst, Launch, ROUTED_VIPS as VIPS, Routed, Server, eventually, who_has};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{TIMEOUT, contains_text};
use crate::services::restart::{expect_saved, restart_from_saved_state};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const BOTH: &str = "kube-vip.io/loadbalancerIPs: '10.99.0.1,fd99::1'";

fn annotated(annotations: &str) -> String {
    format!("annotations: {{{annotations}}}")
}

fn annotate(routed: &Routed, node: &str, metadata: &Value) -> Result<()> {
    routed.cluster.admin.merge(&format!("/api/v1/nodes/{node}"), &json!({ "metadata": metadata }))
}

#[test]
fn ecmp_rehashing_breaks_no_connection() -> Result<()> {
    Routed::start(4, &[])?.explain(|routed| {
        let survival = routed.reshuffle(600, 5)?;
        println!("{survival:?}");
        ensure!(
            survival.broken.is_empty(),
            "{} broke: {:#?}",
            survival.broken.len(),
            survival.broken.first()
        );
        ensure!(survival.requests >= 10 * 400, "{survival:?}");
        Ok(())
    })
}

#[test]
fn all_nodes_announce_a_service_until_the_last_one_at_its_address_has_gone() -> Result<()> {
    Routed::start(3, &[])?.explain(|routed| {
        let requests = format!("{BOTH}, kube-vip.io/bgp-communities: '65001:7, no-export', kube-vip.io/bgp-med: many");
        routed.cluster.serve("web", "web", &annotated(&requests))?;
        routed.cluster.expect_event("web", "NoEndpoints", "no ready endpoints")?;
        routed.cluster.expect_status("web", &["10.99.0.1", "fd99::1"])?;
        routed.expect_paths(&VIPS, &[])?;
        let pods = [routed.cluster.run_pod("n1", "web")?, routed.cluster.run_pod("n2", "web")?];
        routed.expect_paths(&VIPS, &NODES)?;
        let cluster = &mut routed.cluster;
        cluster.expect_event("web", "AnnotationUnclear", "kube-vip.io/bgp-med is ignored")?;
        let (client, neighbour) = (cluster.lab.host("c1").clone(), cluster.lab.host("x1").clone());
        let _ssh = cluster.lab.nodes().map(|it| Server::start(it, &[(Ipv4Addr::UNSPECIFIED, 22).into()])).collect::<Result<Vec<_>>>()?;
        for vip in VIPS {
            cluster.expect_all_pods(vip)?;
            ensure!(routed.router.frr_paths(vip)?.iter().all(|it| it["community"]["string"] == "65001:7 no-export"));
            client.run(&["ping", "-c1", "-W5", &vip.to_string()])?;
            ensure!(who_has(&neighbour, vip)?.is_empty(), "{vip} is answered for on the link");
            ensure!(Attempt::to(&client, (vip, 22).into(), TIMEOUT)? == Attempt::Refused);
        }
        // These packets reach a node with the TTL that agents use as their last forwarding mark.
        client.sysctl(&[("net.ipv4.ip_default_ttl", "245")])?;
        cluster.client.connect(Burst::new((VIPS[0], 80), 100))?.expect_all(100)?;
        let table = cluster.agent("n3").cli(&["status"])?;
        ensure!(table.lines().any(|it| it.contains("/web ") && it.contains("any node")), "{table}");
        let output = cluster.agent("n3").cli(&["explain", "tcp", "10.77.2.201:40000", "10.99.0.1:80"])?;
        ensure!(output.contains("any node, by the router's choice"), "{output}");
        println!("{}", cluster.agent("n3").cli(&["status"])?);
        let events = cluster.admin.get("/api/v1/events?fieldSelector=reason%3DBGPSessionUp")?;
        ensure!(events["items"].as_array().is_some_and(|all| all.len() >= NODES.len()), "{events}");

        // Cordoning keeps the routes. The drain annotation withdraws them, even across an agent restart.
        cluster.admin.merge("/api/v1/nodes/n1", &json!({ "spec": { "unschedulable": true } }))?;
        annotate(routed, "n2", &json!({ "annotations": { "kube-vip.io/drain": "true" } }))?;
        routed.expect_paths(&VIPS, &["n1", "n3"])?;
        let agent = routed.cluster.agent("n2");
        agent.process().kill()?;
        agent.restart()?;
        agent.wait_until("drained", |it| it["ready"] == true && contains_text(&it["vips"][0]["route"], "this node is drained"))?;
        ensure!(agent.cli(&["drain", "--undo"]).is_err());
        routed.expect_paths(&VIPS, &["n1", "n3"])?;
        routed.cluster.expect_all_pods(VIPS[0])?;
        annotate(routed, "n2", &json!({ "annotations": { "kube-vip.io/drain": null } }))?;
        routed.expect_paths(&VIPS, &NODES)?;

        routed.cluster.admin.apply(
            "{apiVersion: v1, kind: Service, metadata: {name: shop, namespace: default}, spec: {type: LoadBalancer, \
             loadBalancerIP: 10.99.0.1, selector: {app: web}, ports: [{port: 81, targetPort: 8080}]}}",
        )?;
        routed.cluster.expect_status("shop", &["10.99.0.1"])?;
        routed.cluster.admin.delete("/api/v1/namespaces/default/services/web")?;
        routed.expect_paths(&VIPS[1..], &[])?;
        routed.expect_paths(&VIPS[..1], &NODES)?;
        pods.iter().try_for_each(|pod| routed.cluster.end_pod(pod))?;
        routed.expect_paths(&VIPS, &[])
    })
}

#[test]
fn a_local_service_keeps_a_path_through_a_rolling_update() -> Result<()> {
    Routed::start(3, &[])?.explain(|routed| {
        let mut old = (routed.cluster.run_pod("n1", "web")?, "n1");
        let spec = "externalTrafficPolicy: Local, ipFamilyPolicy: PreferDualStack";
        routed.cluster.serve_with("web", "web", &annotated(BOTH), spec)?;
        routed.expect_paths(&VIPS, &["n1"])?;
        ensure!(contains_text(
            &routed.cluster.status_of("n2")?["vips"][0]["route"],
            "no endpoint on this node"
        ));
        let serves = |routed: &Routed| {
            VIPS.iter().try_for_each(|vip| {
                routed.cluster.client.connect(Burst::new((*vip, 80), 50))?.expect_all(50)
            })
        };
        for node in ["n2", "n3"] {
            // The old Pod starts terminating before the new one is ready.
            routed.cluster.drain_pod(&old.0)?;
            std::thread::sleep(Duration::from_secs(1));
            serves(routed).context("by a terminating Pod")?;
            let new = routed.cluster.run_pod(node, "web")?;
            routed.expect_paths(&VIPS, &[old.1, node])?;
            serves(routed).context("by both nodes")?;
            routed.cluster.end_pod(&std::mem::replace(&mut old, (new, node)).0)?;
            routed.expect_paths(&VIPS, &[node])?;
            serves(routed).context("by the new Pod")?;
        }
        Ok(())
    })
}

#[test]
fn only_the_holder_announces_a_service_with_its_own_election() -> Result<()> {
    let more = [
        ("per_service_election_on_demand", "true"),
        ("bgp_attach_ip_to_interface", "true"),
        ("enable_service_security", "true"),
    ];
    Routed::start(3, &more)?.explain(|routed| {
        let other: IpAddr = "10.99.0.2".parse()?;
        routed.cluster.run_pod("n1", "web")?;
        routed.cluster.serve(
            "all",
            "web",
            &annotated(&format!("kube-vip.io/loadbalancerIPs: {other}")),
        )?;
        routed.cluster.serve(
            "web",
            "web",
            &annotated(&format!("{BOTH}, kube-vip.io/forcePerServiceElection: 'true'")),
        )?;
        routed.expect_paths(&[other], &NODES)?;
        let n2 = routed.cluster.lab.host("n2").clone();
        ensure!(n2.run(&["ip", "address", "show", "lo"])?.contains("10.99.0.2/32"));
        let client = routed.cluster.lab.host("c1").clone();
        ensure!(
            Attempt::to(&client, (other, 2112).into(), Duration::from_secs(1))? == Attempt::Silence
        );
        let mut drained = Vec::new();
        for _ in 0..2 {
            let holder = eventually(TIMEOUT, "a holder", || {
                let lease = routed
                    .cluster
                    .admin
                    .get("/apis/coordination.k8s.io/v1/namespaces/default/leases/kubevip-web")?;
                let holder = NODES
                    .into_iter()
                    .find(|it| lease["spec"]["holderIdentity"] == *it && !drained.contains(it));
                let holder = holder.context("none")?;
                let found = routed.router.gateways(VIPS[0])?;
                ensure!(
                    found == [routed.cluster.lab.host(holder).v4().into()].into(),
                    "{found:?} and {holder}"
                );
                Ok(holder)
            })?;
            routed.cluster.expect_all_pods(VIPS[0])?;
            routed.cluster.agent(holder).cli(&["drain"])?;
            drained.push(holder);
        }
        Ok(())
    })
}

#[test]
fn the_holder_announces_without_bpf() -> Result<()> {
    lab::without_bpf(only_the_holder_announces_a_service_with_its_own_election)
}

#[test]
fn routers_come_from_annotations_and_a_secret_while_the_agents_run() -> Result<()> {
    let more = [("bgp_peers", ""), ("annotation", "metal.example"), ("bgp_secretname", "routers")];
    Routed::start(3, &more)?.explain(|routed| {
        routed.cluster.run_pod("n1", "web")?;
        routed.cluster.serve("web", "web", &annotated(BOTH))?;
        let waits = |it: &Value| it["ready"] == false && contains_text(&it["notices"], "annotation metal.example/peer-ip");
        routed.cluster.agent("n1").wait_until("what it waits for", waits)?;
        let annotations = json!({
            "metal.example/node-asn": "65007",
            "metal.example/peer-asn": "65100",
            "metal.example/peer-ip": "10.77.1.1",
            "metal.example/src-ip": "10.77.1.11",
            "metal.example/bgp-pass": "czNjcmV0",
        });
        annotate(routed, "n1", &json!({ "annotations": annotations }))?;
        routed.expect_paths(&VIPS, &["n1"])?;
        ensure!(routed.router.frr_paths(VIPS[0])?[0]["aspath"]["string"] == "65007");

        let secret = |routed: &Routed, peers: &str| {
            routed.cluster.admin.apply(&format!(
                "{{apiVersion: v1, kind: Secret, metadata: {{name: routers, namespace: kube-system}}, stringData: {{peers: '{peers}'}}}}"
            ))
        };
        secret(routed, "10.77.1.1:65100:s3cret:::nodes=rack=a")?;
        annotate(routed, "n2", &json!({ "labels": { "rack": "a" } }))?;
        routed.expect_paths(&VIPS, &["n1", "n2"])?;
        secret(routed, "10.77.1.1:AS65100:s3cret")?;
        let status = routed.cluster.agent("n2").wait_until("the mistake", |it| contains_text(&it["notices"], "router 1: AS:"))?;
        ensure!(status["routing"]["routers"][0]["announced"] == 2 && !contains_text(&status, "s3cret"), "{status}");
        secret(routed, "10.77.1.1:65100:s3cret:::nodes=rack!=a")?;
        routed.expect_paths(&VIPS, &["n1", "n3"])?;
        let first = routed.cluster.status_of("n1")?["routing"]["routers"].take();
        ensure!(first[0]["last_error"].is_null() && first[1].is_null(), "{first}");
        Ok(())
    })
}

#[test]
fn a_restarted_agent_announces_during_an_api_outage() -> Result<()> {
    let more = [("bgp_peers", ""), ("bgp_secretname", "routers")];
    Routed::start(3, &more)?.explain(|routed| {
        routed.cluster.admin.apply(
            "{apiVersion: v1, kind: Secret, metadata: {name: routers, namespace: kube-system}, \
             stringData: {peers: '10.77.1.1:65100:s3cret'}}",
        )?;
        let pod = routed.cluster.run_pod("n1", "web")?;
        routed.cluster.serve("web", "web", &annotated(BOTH))?;
        routed.expect_paths(&VIPS, &NODES)?;
        let (node, pod) = (routed.cluster.lab.host("n1"), routed.cluster.pod_host(&pod)?);
        expect_saved(node, "secret", "peers")?;
        expect_saved(node, "services", "default/web")?;
        for vip in VIPS {
            expect_saved(node, "endpointslices", &pod.address_like(vip).to_string())?;
        }
        routed.cluster.server.process().kill()?;
        routed.cluster.agent("n1").process().kill()?;
        routed.expect_paths(&VIPS, &["n2", "n3"])?;
        restart_from_saved_state(&mut routed.cluster, "n1")?;
        routed.expect_paths(&VIPS, &NODES)?;
        VIPS.into_iter().try_for_each(|vip| routed.cluster.expect_all_pods(vip))
    })
}

#[test]
fn a_pod_on_a_node_without_agent_is_reached_from_each_nodes_own_address() -> Result<()> {
    Routed::start(3, &[])?.explain(|routed| {
        routed.cluster.run_pod("n3", "web")?;
        routed.cluster.serve("web", "web", &annotated(BOTH))?;
        routed.expect_paths(&VIPS, &NODES)?;
        let process = routed.cluster.agent("n3").process();
        process.signal(Signal::SIGINT)?;
        process.wait(TIMEOUT)?.context("it has not ended")?;
        routed.expect_paths(&VIPS, &NODES[..2])?;
        for vip in VIPS {
            let mut report = routed.cluster.client.connect(Burst::new((vip, 80), 100).hold())?;
            report.expect_all(100)?;
            let mut seen: Vec<IpAddr> =
                report.held.iter().map(|(who, _)| who.client.ip()).collect();
            seen.sort_unstable();
            seen.dedup();
            ensure!(
                seen == ["n1", "n2"].map(|it| routed.cluster.lab.host(it).address_like(vip)),
                "{seen:?}"
            );
            report.held[0].1.download(1_000_000)?;
        }
        Ok(())
    })
}

#[test]
fn without_ebpf_kube_proxy_serves_the_traffic() -> Result<()> {
    Routed::with_kube_proxy(2, Launch::without_programs)?.explain(|routed| {
        routed.cluster.run_pod("n1", "web")?;
        routed.cluster.serve("web", "web", &annotated("kube-vip.io/loadbalancerIPs: 10.99.0.1"))?;
        routed.expect_paths(&VIPS[..1], &["n1", "n2"])?;
        eventually(TIMEOUT, "kube-proxy's rules", || {
            routed
                .cluster
                .client
                .connect(Burst::new((VIPS[0], 80), 50).timeout(Duration::from_secs(2)))?
                .expect_all(50)
        })?;
        ensure!(!routed.cluster.lab.host("n1").run(&["ip", "address"])?.contains("10.99.0.1"));
        Ok(())
    })
}

//! Connections that must not leave with the node's address.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lab::{Attempt, Connection, Host, Server, Services, eventually, has_bpf};

use super::isolation::report_pod;
use super::{TIMEOUT, by_role, run_pod, serve, server, vips};

const PORT: u16 = 9002;

pub(super) fn restart(cluster: &mut Services) -> Result<()> {
    let vips = vips(117);
    serve(cluster, "steady", vips, "Cluster")?;
    let [_, node, _] = by_role(cluster, vips[0])?;
    let pod = run_pod(cluster, node, "steady")?;
    let targets = vips.map(|vip| (server(cluster, vip), vip));
    targets.iter().try_for_each(|(target, vip)| pod.expect_source(*target, *vip).map(drop))?;
    thread::scope(|scope| {
        let agent = cluster.agent(node);
        let restart = scope.spawn(|| {
            ensure!(agent.stop()?.success());
            agent.restart()?;
            agent
                .wait_until("its ports", |status| status["egress"][0]["ports"].as_u64() > Some(0))
                .map(drop)
        });
        for (target, vip) in targets.iter().cycle().take_while(|_| !restart.is_finished()) {
            let source = Connection::open(&pod, *target)?.who()?.client.ip();
            ensure!(source == *vip, "left as {source}");
            thread::sleep(Duration::from_millis(20));
        }
        restart.join().map_err(|_| anyhow!("the restart panicked"))?
    })
}

pub(super) fn strict(cluster: &mut Services) -> Result<()> {
    let [vip, _] = vips(118);
    serve(cluster, "strict", vips(118), "Cluster")?;
    cluster.annotate("strict", &[("egress-strict", "true")])?;
    let [_, name, _] = by_role(cluster, vip)?;
    let (node, outside) = (cluster.lab.host(name).clone(), cluster.lab.host("c1").clone());
    eventually(TIMEOUT, "the strict rules", || node.shell("nft list tables | grep strict"))?;
    let firewall = Server::on_port(&outside, PORT)?;
    let pods = [cluster.lab.pod(name, 251, 8080)?, cluster.lab.pod(name, 252, 8080)?];
    let [own, other] = pods.each_ref().map(lab::Pod::host);
    Connection::open(other, (own.v4(), 8080).into())?.echo("not held in the cluster")?;
    ensure!(first_source(cluster, &node, own, "strict", PORT)? == vip);
    ensure!(first_source(cluster, &node, other, "bystander", super::PORT)? == node.v4());

    // A strict Pod may get the bystander's address while that is still reported.
    let mac = other.mac();
    eventually(TIMEOUT, "the bystander's MAC address", || {
        node.shell(&format!("nft list ruleset | grep {mac}"))
    })?;
    other.shell("ip link set eth0 address 02:44:00:00:98:98")?;
    node.shell("ip neigh flush dev cni0")?;
    ensure!(
        Attempt::to(other, (outside.v4(), PORT).into(), Duration::from_secs(1))?
            == Attempt::Silence
    );

    // A restarted agent does not know the last valid value.
    cluster.annotate("strict", &[("egress-denied-networks", "typo")])?;
    cluster.agent(name).restart()?;
    let expect_dropped = || {
        let attempt = Attempt::to(own, (outside.v4(), PORT).into(), Duration::from_secs(1))?;
        ensure!(attempt == Attempt::Silence, "{attempt:?}");
        Ok(())
    };
    eventually(TIMEOUT, "dropped connections", expect_dropped)?;
    ensure!(cluster.agent(name).cli(&["status"])?.contains("default/strict: egress drops"));

    cluster.annotate("strict", &[("egress-strict", "false")])?;
    eventually(TIMEOUT, "the end of the strict rules", || {
        node.shell("! nft list tables | grep strict")
    })?;
    expect_dropped()?;
    let seen = firewall.tcp_clients();
    ensure!(seen.iter().all(|client| client.ip() == vip), "{seen:?}");

    cluster.annotate("strict", &[("egress", "false")])?;
    own.expect_source(server(cluster, vip), node.v4().into()).map(drop)
}

pub(super) fn unreported_pod(cluster: &mut Services) -> Result<()> {
    let [vip, _] = vips(119);
    serve(cluster, "early", vips(119), "Cluster")?;
    let [_, name, _] = by_role(cluster, vip)?;
    let node = cluster.lab.host(name).clone();
    let pods = [cluster.lab.pod(name, 248, 8080)?, cluster.lab.pod(name, 249, 8080)?];
    let [own, stranger] = pods.each_ref().map(lab::Pod::host);
    let target = server(cluster, vip);
    let open = |pod| Connection::open_from(pod, target, None, TIMEOUT)?.who();
    Connection::open(stranger, target).context("while no selected Pod lacks an address")?;

    if !has_bpf() {
        println!("not checked: Go kube-vip's RBAC allows no watch, so a new Pod is noticed late");
        return Ok(());
    }
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: early, namespace: default, labels: {{app: early}}}}, \
         spec: {{nodeName: {name}, containers: [{{name: it, image: it}}]}}}}"
    ))?;
    eventually(TIMEOUT, "the rules for unknown Pods", || {
        node.shell("nft list tables | grep strict")
    })?;

    let since = Instant::now();
    ensure!(open(stranger)?.client.ip() == node.v4());
    ensure!(since.elapsed() < Duration::from_secs(16), "it has waited {:?}", since.elapsed());

    ensure!(first_source(cluster, &node, own, "early", super::PORT)? == vip);
    eventually(TIMEOUT, "the end of the wait", || node.shell("! nft list tables | grep strict"))
        .map(drop)
}

/// The source of a connection that a Pod opens before the kubelet has reported its address.
fn first_source(
    cluster: &Services,
    node: &Host,
    pod: &Host,
    app: &str,
    port: u16,
) -> Result<IpAddr> {
    let target = (cluster.lab.host("c1").v4(), port).into();
    thread::scope(|scope| {
        let early = scope.spawn(|| Connection::open_from(pod, target, None, TIMEOUT)?.who());
        thread::sleep(Duration::from_millis(300));
        report_pod(cluster, ("default", app), node, pod)?;
        Ok(early.join().map_err(|_| anyhow!("the client panicked"))??.client.ip())
    })
}

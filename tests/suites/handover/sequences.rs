//! Changes of Services and election modes among current agents, beside Kubernetes' garbage collector.

use std::thread::sleep;

use anyhow::{Context as _, Result, ensure};
use lab::{Launch, Services, eventually, garbage_collector, program, who_has};

use super::{
    ADDRESSES, LEASE, NODES, TIMEOUT, addresses, cluster, create, delete, expect_warning, holder,
    observed, others, owner, update,
};

const REGISTRY: &str =
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-vip-addresses";

#[test]
fn one_owner_with_bpf() -> Result<()> {
    run(cluster(|launch| launch)?)
}

#[test]
fn one_owner_without_bpf() -> Result<()> {
    run(cluster(Launch::without_programs)?)
}

fn run(cluster: Services) -> Result<()> {
    let _collector = garbage_collector(&cluster.server)?;
    cluster.cases(&[
        ("a successor starts after the replacement", successor_starts_late),
        ("a waiting successor stops", successor_stops),
        ("the owner's watches are silent", silent_watches),
        ("two Services share an address", shared_address),
        ("svc_election is switched off and on", rolling_mode_change),
    ])
}

/// Creates a Service once the previous case's address is gone. Returns its owner.
fn begin(cluster: &mut Services, name: &str) -> Result<String> {
    for node in NODES {
        cluster.agent(node).wait_until("no VIP", |it| {
            it["ready"] == true && !it["vips"].to_string().contains(ADDRESSES[0])
        })?;
    }
    cluster.run_pod("n1", "web")?;
    create(cluster, name, 80)?;
    let owner = owner(cluster, &NODES)?;
    cluster.expect_ingress(name, &ADDRESSES)?;
    Ok(owner)
}

fn successor_starts_late(cluster: &mut Services) -> Result<()> {
    let first = begin(cluster, "a")?;
    observed(cluster, |cluster| {
        others(&first).iter().try_for_each(|node| cluster.agent(node).stop().map(drop))?;
        cluster.lab.partition(&[&first], &["x1"])?;
        delete(cluster, "a")?;
        create(cluster, "b", 80)?;
        // The registry alone must keep the nodes apart.
        others(&first).iter().try_for_each(|node| {
            cluster.agent(node).restart_with("vip_conflictdetection", "false")
        })?;
        owner(cluster, &others(&first)).map(drop)
    })
}

fn successor_stops(cluster: &mut Services) -> Result<()> {
    let first = begin(cluster, "c")?;
    observed(cluster, |cluster| {
        cluster.lab.partition(&[&first], &["x1"])?;
        delete(cluster, "c")?;
        create(cluster, "d", 80)?;
        let successor = holder(cluster, "d", &others(&first))?;
        cluster.agent(&successor).stop()?;
        let result = owner(cluster, &others(&first)).map(drop);
        cluster.agent(&successor).restart().and(result)
    })
}

fn silent_watches(cluster: &mut Services) -> Result<()> {
    let first = begin(cluster, "e")?;
    let (node, server) = (cluster.lab.host(&first).clone(), cluster.lab.host("x1").clone());
    let sockets = node.run(&["ss", "-Htn", "dst", &cluster.server.address().to_string()])?;
    let ports: Vec<_> =
        sockets.lines().filter_map(|it| it.split_whitespace().nth(3)?.rsplit(':').next()).collect();
    let rule = format!("ip daddr {} tcp dport {{ {} }} drop", node.v4(), ports.join(", "));
    let table = format!(
        "table ip silence {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}\n"
    );
    server.feed(&["nft", "-f", "-"], &table)?;
    let result = observed(cluster, |cluster| {
        delete(cluster, "e")?;
        create(cluster, "f", 80)?;
        sleep(3 * LEASE);
        server.run(&["nft", "flush", "table", "ip", "silence"])?;
        cluster.expect_ingress("f", &ADDRESSES)
    });
    result.and(owner(cluster, &NODES).map(drop))
}

fn shared_address(cluster: &mut Services) -> Result<()> {
    let first = begin(cluster, "g")?;
    observed(cluster, |cluster| {
        create(cluster, "h", 81)?;
        holder(cluster, "h", &[&first]).context("a Go agent could take the second Lease")?;
        delete(cluster, "g")?;
        let registry = eventually(TIMEOUT, "a claim under the second Lease only", || {
            let registry = cluster.admin.get(REGISTRY)?.to_string();
            ensure!(
                registry.contains("kubevip-h ") && !registry.contains("kubevip-g "),
                "{registry}"
            );
            Ok(registry)
        })?;
        sleep(LEASE);
        let later = cluster.admin.get(REGISTRY)?.to_string();
        ensure!(later == registry, "the registry was written at rest");
        ensure!(
            who_has(cluster.lab.host("c1"), addresses()[0])?
                == [cluster.lab.host(&first).mac()].into()
        );
        Ok(())
    })
}

fn rolling_mode_change(cluster: &mut Services) -> Result<()> {
    begin(cluster, "i")?;
    observed(cluster, |cluster| {
        for svc_election in [false, true] {
            let first = owner(cluster, &NODES)?;
            let [second, third] = others(&first);
            update(cluster, second, &program()?, svc_election)?;
            expect_warning(cluster, second, &format!("waiting for {first}/default to release"))?;
            for node in [&first, third] {
                update(cluster, node, &program()?, svc_election)?;
                cluster.agent(node).wait_ready()?;
                owner(cluster, &NODES)?;
            }
        }
        Ok(())
    })
}

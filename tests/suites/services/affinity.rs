//! Services with `sessionAffinity: ClientIP`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result, ensure};
use lab::{Burst, Services, eventually};
use serde_json::Value;

use super::{NODES, TIMEOUT, WEB, addresses, annotated};

const CLIENTS: u8 = 40;

/// The Pod that each client reaches.
type PodByClient = BTreeMap<IpAddr, String>;

/// The IPv4 and IPv6 address of each client.
fn clients() -> impl Iterator<Item = [IpAddr; 2]> {
    let v6 = |number| Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 9, number);
    (0..CLIENTS).map(move |number| {
        [Ipv4Addr::new(10, 77, 0, 210 + number).into(), v6(number.into()).into()]
    })
}

fn visit(cluster: &Services) -> Result<PodByClient> {
    let mut led = PodByClient::new();
    for (client, address) in clients().flat_map(|both| both.into_iter().zip(addresses())) {
        let report = cluster.client.connect(Burst::new((address, 80), 2).source(client))?;
        report.expect_all(2).with_context(|| format!("{client}"))?;
        let [pod] = report.by_host.keys().collect::<Vec<_>>()[..] else {
            anyhow::bail!("{client} came to {:?}", report.by_host);
        };
        led.insert(client, pod.clone());
    }
    Ok(led)
}

/// Counts clients that changed Pods although their previous Pod still exists.
fn moved(before: &PodByClient, now: &PodByClient, gone: Option<&str>) -> usize {
    let stays = |pod: &String| gone != Some(pod.as_str());
    now.iter().filter(|(client, pod)| before[*client] != **pod && stays(&before[*client])).count()
}

/// Waits until all nodes balance over `count` Pods.
fn expect_shares(cluster: &Services, count: usize) -> Result<()> {
    eventually(TIMEOUT, &format!("{count} Pods in all tables"), || {
        for node in NODES {
            let status = cluster.status_of(node)?;
            let frontends = status["frontends"].as_array().context("no frontends")?;
            let serving = |it: &Value| {
                let backends = it["backends"].as_array().into_iter().flatten();
                backends.filter(|it| it["share"].as_f64() > Some(0.0)).count()
            };
            let whole = frontends.iter().filter(|it| serving(it) == count).count();
            ensure!(whole == 4, "{node} has {whole} frontends of {count} Pods");
        }
        Ok(())
    })
}

#[test]
fn a_client_keeps_its_pod_across_endpoint_changes_and_failover() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        let host = cluster.lab.host("c1").clone();
        for [v4, v6] in clients() {
            host.run(&["ip", "address", "add", &format!("{v4}/24"), "dev", "eth0"])?;
            host.run(&["ip", "address", "add", &format!("{v6}/64"), "dev", "eth0", "nodad"])?;
        }
        let mut pods = Vec::new();
        for node in ["n1", "n2", "n3", "n2"] {
            pods.push(cluster.run_pod(node, "web")?);
        }
        let spec = "sessionAffinity: ClientIP, ipFamilyPolicy: PreferDualStack";
        cluster.serve_with("web", "web", &annotated(&WEB), spec)?;
        expect_shares(cluster, 4)?;
        let before = visit(cluster)?;
        ensure!(before.values().collect::<BTreeSet<_>>().len() == 4);

        pods.push(cluster.run_pod("n3", "web")?);
        expect_shares(cluster, 5)?;
        let now = visit(cluster)?;
        println!("{} of {} clients moved for a fifth Pod", moved(&before, &now, None), now.len());
        ensure!(now == before, "{now:?}\ninstead of {before:?}");

        let owner = cluster.lab.owner_of(addresses()[0])?;
        ensure!(cluster.agent(&owner).stop()?.success(), "the owner exited with an error");
        eventually(TIMEOUT, "another owner", || {
            let now = cluster.lab.owner_of(addresses()[0])?;
            ensure!(now != owner, "still {owner}");
            Ok(())
        })?;
        let now = visit(cluster)?;
        println!("{} moved with the owner", moved(&before, &now, None));
        ensure!(now == before, "{now:?}\ninstead of {before:?}");
        cluster.agent(&owner).restart()?;
        cluster.agent(&owner).wait_until("ready", |status| status["ready"] == true)?;

        let gone = pods.remove(0);
        cluster.end_pod(&gone)?;
        expect_shares(cluster, 4)?;
        let now = visit(cluster)?;
        let count = moved(&before, &now, Some(&gone));
        println!("{count} moved when another Pod than theirs ended");
        ensure!(count == 0, "{now:?}\ninstead of {before:?}");
        Ok(())
    })
}

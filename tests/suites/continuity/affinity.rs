//! A client with session affinity keeps its Pod while that Pod's node is briefly silent or has no agent, and while
//! the Pod turns others away. So does one that sends single datagrams while Pods are added.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Attempt, Burst, Connection, Services};
use serde_json::json;

use super::silence::silence;
use super::{SETTLE_TIME, SinglePod, patch, serve_single_pod, web};

/// By then the peers know that an agent has missed a change.
const NOTICE_TIME: Duration = Duration::from_secs(6);

pub(super) fn silent_node_and_absent_agent(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, node, pod } = serve_single_pod(cluster)?;
    patch(cluster, &json!({ "spec": { "sessionAffinity": "ClientIP" } }))?;
    sleep(SETTLE_TIME);
    expect_pod(cluster, &pod)?;
    sleep(SETTLE_TIME);
    cluster.run_pod(&owner, "web")?;
    sleep(SETTLE_TIME);

    // The connection begins after the silence is noticed, and its SYN is retransmitted after the end.
    let lab = &cluster.lab;
    silence(lab, &node)?;
    sleep(Duration::from_millis(700));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            sleep(Duration::from_millis(200));
            lab.heal().expect("the silence ends");
        });
        expect_pod(cluster, &pod).context("during a silence")
    })?;

    cluster.agent(&node).stop()?;
    sleep(Duration::from_secs(35));
    let result = expect_pod(cluster, &pod).context("without an agent");
    cluster.agent(&node).restart()?;
    cluster.agent(&node).wait_ready()?;
    result
}

pub(super) fn new_pods_without_agents(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, node, pod } = serve_single_pod(cluster)?;
    patch(cluster, &json!({ "spec": { "sessionAffinity": "ClientIP" } }))?;
    sleep(SETTLE_TIME);
    expect_pod(cluster, &pod)?;
    sleep(SETTLE_TIME);

    let third = cluster.node_names().into_iter().find(|name| *name != owner && *name != node);
    let third = third.context("no third node")?;

    // The first of these nodes gets its first Pod, and the second one another beside the client's.
    for name in [&third, &node] {
        cluster.agent(name).stop()?;
        cluster.run_pod(name, "web")?;
        sleep(NOTICE_TIME);
        let result = expect_pod(cluster, &pod);

        cluster.agent(name).restart()?;
        cluster.agent(name).wait_ready()?;
        result.with_context(|| format!("while {name} has no agent"))?;

        sleep(SETTLE_TIME);
        expect_pod(cluster, &pod).with_context(|| format!("after the agent of {name} is back"))?;
    }
    Ok(())
}

pub(super) fn refusing_pod(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, pod, .. } = serve_single_pod(cluster)?;
    patch(cluster, &json!({ "spec": { "sessionAffinity": "ClientIP" } }))?;
    sleep(SETTLE_TIME);
    expect_pod(cluster, &pod)?;
    cluster.run_pod(&owner, "web")?;
    sleep(SETTLE_TIME);

    cluster.set_listening(&pod, false)?;
    for _ in 0..10 {
        let attempt = Attempt::to(cluster.client.host(), (web()[0], 80).into(), SETTLE_TIME)?;
        ensure!(attempt == Attempt::Refused, "{attempt:?} while the Pod reloads");
        sleep(Duration::from_millis(200));
    }

    cluster.set_listening(&pod, true)?;
    expect_pod(cluster, &pod).context("after a reload")
}

pub(super) fn closed_connection_to_former_pod(cluster: &mut Services) -> Result<()> {
    let SinglePod { owner, pod: first_pod, .. } = serve_single_pod(cluster)?;
    patch(cluster, &json!({ "spec": { "sessionAffinity": "ClientIP" } }))?;
    sleep(SETTLE_TIME);
    let mut connection = Connection::open(cluster.client.host(), (web()[0], 80).into())?;
    connection.who()?;

    let second_pod = cluster.run_pod(&owner, "web")?;
    cluster.set_ready(&first_pod, false)?;
    sleep(SETTLE_TIME);
    expect_pod(cluster, &second_pod)?;
    sleep(SETTLE_TIME);

    cluster.set_ready(&first_pod, true)?;
    sleep(SETTLE_TIME);
    drop(connection);
    sleep(SETTLE_TIME);
    expect_pod(cluster, &second_pod).context("after the older connection has closed")
}

pub(super) fn single_datagrams(cluster: &mut Services) -> Result<()> {
    let SinglePod { pod, .. } = serve_single_pod(cluster)?;
    patch(cluster, &json!({ "spec": { "sessionAffinity": "ClientIP" } }))?;
    sleep(SETTLE_TIME);
    ask(cluster)?;
    sleep(SETTLE_TIME);

    // The hash alone would leave both families with their Pod in one run of a hundred.
    for node in cluster.node_names() {
        for _ in 0..3 {
            cluster.run_pod(&node, "web")?;
        }
    }
    sleep(SETTLE_TIME);

    let reached = ask(cluster)?;
    ensure!(reached == BTreeSet::from([pod.clone()]), "reached {reached:?} instead of {pod}");
    Ok(())
}

/// Sends one datagram to each address, and returns the Pods that answer.
fn ask(cluster: &Services) -> Result<BTreeSet<String>> {
    let mut pods = BTreeSet::new();
    for address in web() {
        let report = cluster.client.send(Burst::new((address, 80), 1))?;
        report.expect_all(1)?;
        pods.extend(report.by_host.into_keys());
    }
    Ok(pods)
}

fn expect_pod(cluster: &Services, pod: &str) -> Result<()> {
    let report = cluster.client.connect(Burst::new((web()[0], 80), 1).hold())?;
    report.expect_all(1)?;

    let client = cluster.client.host().address_like(web()[0]);
    ensure!(report.by_client.contains_key(&client), "served by kube-proxy: {report}");
    ensure!(report.held[0].0.host == pod, "not served by {pod}: {report}");
    Ok(())
}

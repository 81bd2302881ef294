//! A quorum of this version and the last release.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{
    Burst, Cluster, Lab, Launch, STATE_DIR, Setup, VIPS, by_quorum, eventually, program, web,
};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(30);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

#[test]
#[ignore = "needs the path of a release in KUBE_VIP_RELEASED"]
fn versions_exchange_votes_entries_and_snapshots() -> Result<()> {
    let released: PathBuf =
        std::env::var_os("KUBE_VIP_RELEASED").context("set KUBE_VIP_RELEASED")?.into();
    let current = program()?;
    let lab = Lab::bridge(3, 1)?;
    let balancers = web(&lab);
    let setup =
        Setup { adapt: by_quorum, launch: Launch::default().program(&released), hosts: None };

    Cluster::start_as(lab, &balancers, setup)?.explain(|cluster| {
        // After 1,000 entries the log is compacted, so an empty host needs a snapshot.
        let drain = format!("'{}' drain n3", released.display());
        let toggle = format!("for i in $(seq 600); do {drain}; {drain} --undo; done >/dev/null");
        cluster.host("n1").shell(&format!("{toggle}; find {STATE_DIR} -name snapshot | grep ."))?;
        let mut open = cluster.client.connect(Burst::new((VIPS[0], 80), 30).hold())?;
        open.expect_all(30)?;

        for program in [&current, &released] {
            // The first host of the other version gets its snapshot from a leader of this one.
            let leader = settle(cluster)?;
            let mut nodes = NODES;
            nodes.sort_by_key(|node| *node == leader);
            replace(cluster, nodes[0], program, &format!("rm -r {STATE_DIR}"))?;
            cluster.host(nodes[0]).shell(&format!("find {STATE_DIR} -name snapshot | grep ."))?;

            // The leader's successor needs the votes of both versions.
            replace(cluster, nodes[2], program, "true")?;
            replace(cluster, nodes[1], program, "true")?;
            cluster.client.connect(Burst::new((VIPS[0], 80), 30))?.expect_all(30)?;
            for (_, connection) in &mut open.held {
                connection.echo("still open")?;
            }
        }
        Ok(())
    })
}

/// Kills an agent, runs a command while the others elect, and starts `program` in its place.
fn replace(cluster: &mut Cluster, node: &str, program: &Path, meanwhile: &str) -> Result<()> {
    cluster.agents.on(node).process().kill()?;
    cluster.host(node).shell(meanwhile)?;
    for vip in VIPS {
        cluster.lab.owner_other_than(node, vip)?;
    }

    cluster.agents.on(node).replace_program(program);
    cluster.agents.on(node).restart()?;
    settle(cluster)?;
    VIPS.into_iter().try_for_each(|vip| {
        eventually(TIMEOUT, "one owner", || cluster.lab.owner_of(vip).map(drop))
    })
}

/// Waits until each host sees three voters, and returns their leader.
fn settle(cluster: &mut Cluster) -> Result<String> {
    eventually(TIMEOUT, "three voters", || {
        let mut leader = None;
        for agent in cluster.agents.all() {
            ensure!(agent.status()?["ready"] == true, "{} is not ready", agent.host().name());
            let quorum: Value =
                serde_json::from_str(&agent.cli(&["peers", "list", "-o", "json"])?)?;
            let hosts = quorum["hosts"].as_array().context("no hosts")?;
            ensure!(hosts.iter().filter(|host| host["role"] == "voter").count() == 2, "{quorum}");
            leader =
                hosts.iter().find(|host| host["role"] == "leader").map(|host| host["id"].clone());
        }
        Ok(leader.context("no leader")?.as_str().context("no name")?.to_owned())
    })
}

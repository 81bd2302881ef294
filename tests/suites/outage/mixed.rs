//! Failover between this agent and a released one that sends claims.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use lab::Services;

use super::{
    API, briefly, expect_survivors, hold_connections, lab, link_is_partitioned, owner_loses_power,
    power_returns, settle, start,
};

#[test]
#[ignore = "needs the path of an agent that outlasts API outages in KUBE_VIP_RELEASED"]
fn each_release_succeeds_the_other() -> Result<()> {
    let released =
        PathBuf::from(std::env::var_os("KUBE_VIP_RELEASED").context("set KUBE_VIP_RELEASED")?);
    let current = lab::program()?;

    start(lab(3)?, &[])?.explain(|cluster| {
        for (on_owner, on_standbys) in [(&released, &current), (&current, &released)] {
            mix(cluster, on_owner, on_standbys)?;
            let (old, new) = owner_loses_power(cluster, &[API])?;
            power_returns(cluster, &[API, &old], &new)?;

            mix(cluster, on_owner, on_standbys)?;
            link_is_partitioned(cluster)?;
        }
        Ok(())
    })
}

/// Rolls `on_owner` out to all nodes, and then `on_standbys` to those that own nothing.
fn mix(cluster: &mut Services, on_owner: &Path, on_standbys: &Path) -> Result<()> {
    settle(cluster, "link")?;
    let mut open = hold_connections(cluster)?;
    for node in cluster.node_names() {
        replace_agent(cluster, &node, on_owner)?;
    }

    let owner = settle(cluster, "link")?;
    for node in cluster.node_names().iter().filter(|node| **node != owner) {
        replace_agent(cluster, node, on_standbys)?;
    }

    ensure!(settle(cluster, "link")? == owner, "a restarting standby has moved the address");
    expect_survivors(cluster, &mut open, "")
}

fn replace_agent(cluster: &mut Services, node: &str, program: &Path) -> Result<()> {
    briefly(cluster, &format!("{} on {node}", program.display()), |cluster| {
        let agent = cluster.agent(node);
        ensure!(agent.stop()?.success(), "the agent exited with an error");

        agent.replace_program(program);
        agent.restart()?;
        agent.wait_ready()?;
        settle(cluster, "link").map(drop)
    })
}

//! The effects of a data plane that outlives its agent.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::eventually;

use super::shared::{NODES, on_cluster};
use crate::rig::Site;

/// Allows for ARP and TCP retries on a busy machine.
const MAX_OUTAGE: Duration = Duration::from_secs(3);

const TIMEOUT: Duration = Duration::from_secs(60);

/// Removes a node's static Pod and waits for the agent to exit.
fn remove_agent(site: &Site, node: &str) -> Result<()> {
    site.remove_manifest(node)?;
    eventually(TIMEOUT, "the agent has ended", || {
        ensure!(site.agent(node).is_err(), "the agent is still running");
        Ok(())
    })
}

/// A node that is not the owner.
fn bystander(owner: &str) -> &'static str {
    NODES.into_iter().find(|node| *node != owner).expect("three nodes")
}

#[test]
fn a_node_whose_agent_is_gone_still_reaches_the_address_when_the_owner_changes() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let owner = site.holder("n1")?;
        let without = bystander(&owner);
        remove_agent(site, without)?;
        let clients = site.watch()?;
        let pid = site.agent(&owner)?.to_string();
        site.node(&owner).run(&["kill", "-TERM", &pid])?;
        eventually(TIMEOUT, "another owner", || {
            ensure!(site.holder(without)? != owner, "{owner} has the Lease");
            Ok(())
        })?;
        site.reaches_address(without)?;
        std::thread::sleep(Duration::from_secs(5));
        clients.finish()?.expect_outage_below(MAX_OUTAGE)
    })
}

#[test]
fn an_agent_without_ebpf_replaces_one_with_it() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let manifest = site.other_manifest("n3", "--noBPF")?;
        site.set_manifest("n3", &manifest)?;
        site.wait_ready(&NODES)?;
        for node in ["n1", "n2"] {
            remove_agent(site, node)?;
        }
        eventually(TIMEOUT, "n3 as the owner", || {
            ensure!(site.holder("n3")? == "n3", "n3 does not hold the Lease");
            Ok(())
        })?;
        let clients = site.watch()?;
        std::thread::sleep(Duration::from_secs(5));
        clients.finish()?.expect_outage_below(MAX_OUTAGE)
    })
}

#[test]
fn cleaning_up_on_the_host_leaves_the_agent_in_its_container_alone() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let owner = site.holder("n1")?;
        let clients = site.watch()?;
        // The output and exit status do not matter here.
        let output = site.node(&owner).shell("kube-vip cleanup --all 2>&1 || true")?;
        std::thread::sleep(Duration::from_secs(20));
        let seen = clients.finish()?;
        seen.expect_outage_below(MAX_OUTAGE)?;
        let pins = site.node(&owner).shell("ls /sys/fs/bpf/kube-vip/control-plane")?;
        ensure!(!pins.trim().is_empty(), "its data plane is gone; cleanup said: {output}");
        Ok(())
    })
}

//! VIP availability when an agent is killed, frozen or upgraded.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::eventually;

use super::shared::{NODES, on_cluster};

/// Allows for ARP and TCP retries on a busy machine.
const MAX_OUTAGE: Duration = Duration::from_secs(2);

#[test]
fn a_killed_agent_restarts_with_little_disruption() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let owner = site.holder("n1")?;
        let clients = site.watch()?;
        let old = site.agent(&owner)?;
        site.node(&owner).run(&["kill", "-KILL", &old.to_string()])?;
        eventually(Duration::from_secs(60), "its container runs again", || {
            let new = site.agent(&owner)?;
            ensure!(new != old, "the old agent is still running");
            Ok(())
        })?;
        site.wait_ready(&NODES)?;
        sleep(Duration::from_secs(2));
        clients.finish()?.expect_outage_below(MAX_OUTAGE)
    })
}

#[test]
fn a_new_image_rolls_out_node_by_node() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let clients = site.watch()?;
        for node in NODES {
            let manifest = site.manifest(node)?;
            let line = manifest.lines().find(|line| line.trim().starts_with("image:"));
            let image = line.expect("a manifest names an image").trim_end();
            site.set_manifest(node, &manifest.replace(image, &format!("{image}-again")))?;
            site.wait_ready(&NODES)?;
        }
        clients.finish()?.expect_outage_below(MAX_OUTAGE)
    })
}

#[test]
fn a_frozen_agent_is_replaced() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let owner = site.holder("n1")?;
        let clients = site.watch()?;
        let old = site.agent(&owner)?;
        site.node(&owner).run(&["kill", "-STOP", &old.to_string()])?;
        // Three failed liveness probes plus the termination grace period.
        eventually(Duration::from_mins(3), "a new container", || {
            ensure!(site.agent(&owner)? != old, "the old agent is still running");
            Ok(())
        })?;
        site.wait_ready(&NODES)?;
        clients.finish()?.expect_outage_below(MAX_OUTAGE)
    })
}

/// Deleting a mirror Pod does not stop the static Pod.
#[test]
fn a_deleted_static_pod_is_recreated() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let owner = site.holder("n1")?;
        let clients = site.watch()?;
        site.kubectl("n1", &format!("-n kube-system delete pod kube-vip-{owner}"))?;
        site.wait_ready(&NODES)?;
        clients.finish()?.expect_outage_below(MAX_OUTAGE)
    })
}

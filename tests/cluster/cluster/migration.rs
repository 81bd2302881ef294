//! The control plane from Go kube-vip to this agent and back, node by node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::eventually;

use super::shared::{NODES, on_cluster};
use crate::rig::Site;

/// Go's lease duration, its retry period with jitter, and its first gratuitous ARP.
const MAX_OUTAGE: Duration = Duration::from_secs(25);

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs the Go program, whose path is in KUBE_VIP_GO"]
fn go_agents_are_replaced_node_by_node() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let with_bpf = site.manifest("n2")?;
        let image = with_bpf.lines().find_map(|line| line.trim().strip_prefix("image: "));
        let image = image.context("the manifest names no image")?;
        let (go, go_image) = site.go_manifest()?;
        for node in NODES {
            site.set_manifest(node, &go)?;
            // The migration starts on nodes without our programs.
            site.node(node).shell("kube-vip cleanup --all")?;
        }
        site.wait_ready(&NODES)?;
        let image_only = go.replace(go_image, image);
        for (stage, manifest) in [("image only", &image_only), ("BPF", &with_bpf), ("Go", &go)] {
            for node in NODES {
                observe(site, &format!("{node} to {stage}"), || site.set_manifest(node, manifest))?;
            }
            let owner = site.holder("n1")?;
            let other = if owner == "n3" { "n2" } else { "n3" };
            observe(site, &format!("new API server on {other}"), || restart_server(site, other))?;
        }
        Ok(())
    })
}

/// Prints a step's outage, and fails if two nodes answer.
fn observe(site: &Site, name: &str, step: impl FnOnce() -> Result<()>) -> Result<()> {
    println!("{name}, owner {}:", site.holder("n1")?);
    let clients = site.watch()?;
    step()?;
    site.wait_ready(&NODES)?;
    clients.finish()?.expect_outage_below(MAX_OUTAGE).with_context(|| name.to_owned())
}

fn restart_server(site: &Site, node: &str) -> Result<()> {
    let pid = || site.node(node).run(&["pgrep", "-x", "kube-apiserver"]);
    let old = pid()?;
    site.node(node).run(&["kill", "-KILL", old.trim()])?;
    eventually(TIMEOUT, "a new API server", || {
        ensure!(pid()? != old, "the old one runs");
        site.kubectl(node, "get --raw /readyz").map(drop)
    })
}

//! Replacing static Pods with a DaemonSet.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::eventually;

use super::shared::{NODES, on_cluster};

/// Allows for the kubelet's restart backoff.
const TIMEOUT: Duration = Duration::from_mins(3);

/// Allows for ARP and TCP retries on a busy machine.
const MAX_OUTAGE: Duration = Duration::from_secs(3);

#[test]
fn daemon_set_pods_take_over_node_by_node_and_survive_deletion() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let clients = site.watch()?;
        site.serve_by_daemon_set("n1")?;
        let follows = |node: &str, old: Option<u32>| {
            eventually(TIMEOUT, "an agent of the DaemonSet is ready", || {
                ensure!(Some(site.agent(node)?) != old, "{node} still runs the old agent");
                let ready = site.ready_pods("n1", "kube-vip-ds")?;
                ensure!(ready.contains(&node.to_owned()), "ready nodes: {ready:?}");
                Ok(())
            })
        };
        for node in NODES {
            let old = site.agent(node).ok();
            site.remove_manifest(node)?;
            follows(node, old)?;
        }
        for node in NODES {
            let old = site.agent(node).ok();
            let there = format!("--field-selector spec.nodeName={node}");
            let pods = "-n kube-system delete pod -l app.kubernetes.io/name=kube-vip-ds";
            site.kubectl("n1", &format!("{pods} {there}"))?;
            follows(node, old)?;
        }
        clients.finish()?.expect_outage_below(MAX_OUTAGE)
    })
}

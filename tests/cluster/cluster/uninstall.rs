//! Removing agents from a cluster in which a node is dead.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{eventually, kubernetes_program, owner};

use super::shared::alone;
use crate::rig::{Site, VIP};

const TIMEOUT: Duration = Duration::from_mins(3);

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../manifests/helm/kube-vip");

const STATE: &str = "ip -br addr show eth0; find /sys/fs/bpf; bpftool net show dev eth0
    nft list tables | sed -n '/kube-vip/p'";

#[test]
fn a_dead_node_does_not_keep_the_others_from_being_cleaned() -> Result<()> {
    alone(|| {
        let mut site = Site::new()?;
        site.init_without_vip()?;
        site.join_worker("n2")?;
        site.join_worker("n3")?;
        uninstall(&mut site).with_context(|| site.state("-n kube-system jobs", "kube-vip"))
    })
}

fn uninstall(site: &mut Site) -> Result<()> {
    let found = state(site)?;
    let values = format!("--set env.cp_enable=true --set config.address={VIP}");
    helm(site, &format!("install kube-vip '{CHART}' {values}"))?;
    wait_for_ready_agents(site, 3)?;

    site.node_mut("n3").halt()?;
    wait_for_ready_agents(site, 2)?;
    eventually(TIMEOUT, "the dead node's taint", || {
        site.kubectl("n1", "get node n3 -o yaml | grep NoExecute")
    })?;

    // The scheduler would now rather run the hook on the dead node.
    site.kubectl("n1", "taint node n1 n2 busy:PreferNoSchedule")?;
    helm(site, "uninstall kube-vip")?;

    eventually(TIMEOUT, "the nodes as they were found", || {
        let left = state(site)?;
        ensure!(left == found, "found:\n{found}\nleft:\n{left}");
        ensure!(owner(site.client(), VIP).is_err(), "the VIP is still answered");
        Ok(())
    })
}

fn state(site: &Site) -> Result<String> {
    Ok(site.node("n1").shell(STATE)? + &site.node("n2").shell(STATE)?)
}

fn helm(site: &Site, words: &str) -> Result<String> {
    let helm = kubernetes_program("helm")?;
    site.node("n1").shell(&format!("'{}' -n kube-system {words}", helm.display()))
}

fn wait_for_ready_agents(site: &Site, count: usize) -> Result<()> {
    let query = "-n kube-system wait daemonset/kube-vip --timeout 3m";
    let condition = format!("--for jsonpath={{.status.numberReady}}={count}");
    site.node("n1").shell(&format!("kubectl {query} {condition}")).map(drop)
}

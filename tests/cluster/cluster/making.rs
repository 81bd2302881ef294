//! Cluster bootstrap with kubeadm.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::shared::{NODES, alone, on_cluster};
use crate::rig::{ElectionMethod, Site};

/// Allows for etcd and API server restarts as each node joins.
const MAX_JOIN_OUTAGE: Duration = Duration::from_secs(5);

#[test]
fn the_readme_creates_the_first_node() -> Result<()> {
    alone(|| {
        let mut site = Site::new()?;
        site.init(ElectionMethod::Lease)?;
        site.wait_ready(&NODES[..1])?;
        use_kubectl_plugin(&site)
    })
}

fn use_kubectl_plugin(site: &Site) -> Result<()> {
    site.node("n1").shell("ln -s \"$(command -v kube-vip)\" /run/kubectl-vip")?;
    let expect = |command: &str, wanted: &str| {
        lab::eventually(6 * lab::TIMEOUT, command, || {
            let text = site.node("n1").shell(&format!("PATH=$PATH:/run; {command}"))?;
            println!("$ {command}\n{text}");
            ensure!(text.contains(wanted), "{text}");
            Ok(())
        })
    };
    expect("kubectl vip status", "n1/kube-vip-n1")?;
    expect("kubectl vip doctor -o json", "findings")?;
    expect(
        "timeout 4 kubectl -n kube-system port-forward kube-vip-n1 12112:2112 & sleep 2; curl -s --noproxy '*' localhost:12112/ui/",
        "Recent failovers",
    )?;
    expect(
        &format!("kubectl vip explain tcp 10.77.0.201:40000 {}:6443", lab::VIPS[0]),
        "n1, this host",
    )?;
    let unscheduled = "{apiVersion: v1, kind: Pod, metadata: {name: lost, namespace: kube-system}, spec: {hostNetwork: true, \
        nodeSelector: {absent: label}, containers: [{name: kube-vip, image: absent}]}}";
    lab::eventually(6 * lab::TIMEOUT, "a service account", || {
        site.apply("n1", &format!("---\n{unscheduled}"))
    })?;
    expect("! kubectl vip status", "unscheduled/lost did not answer")
}

#[test]
fn the_readme_grows_a_cluster_to_three_nodes() -> Result<()> {
    on_cluster(|shared| {
        shared.growth.expect_outage_below(MAX_JOIN_OUTAGE)?;
        let path = "jsonpath={.items[*].metadata.name}";
        let nodes = shared.site.kubectl("n3", &format!("get nodes -o '{path}'"))?;
        ensure!(nodes == NODES.join(" "), "the cluster has {nodes:?}");
        merge_answers(&shared.site)
    })
}

/// `kubectl vip` asks all three agents, which agree.
fn merge_answers(site: &Site) -> Result<()> {
    site.node("n2").shell("ln -sf \"$(command -v kube-vip)\" /run/kubectl-vip")?;
    let explain = format!("explain tcp 10.77.0.201:40000 {}:6443", lab::VIPS[0]);
    for (command, nodes) in [("status", &NODES[..]), (&explain, &NODES[..]), ("doctor", &[])] {
        lab::eventually(6 * lab::TIMEOUT, command, || {
            let text = site.node("n2").shell(&format!("PATH=$PATH:/run; kubectl vip {command}"))?;
            println!("$ kubectl vip {command}\n{text}");
            ensure!(nodes.iter().all(|node| text.contains(node)), "{text}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_raft_cluster_grows_as_documented() -> Result<()> {
    alone(|| {
        let mut site = Site::new()?;
        site.init(ElectionMethod::Raft)?;
        let clients = site.watch()?;
        for name in &NODES[1..] {
            site.join(name, ElectionMethod::Raft)?;
        }
        site.wait_ready(&NODES)?;
        clients.finish()?.expect_outage_below(MAX_JOIN_OUTAGE)
    })
}

/// This kubeadm grants `admin.conf` its RBAC permissions through the VIP, but the agent needs those permissions to
/// acquire the VIP.
#[test]
fn the_oldest_kubeadm_creates_the_first_node() -> Result<()> {
    alone(|| {
        let mut site = Site::earlier()?;
        site.init(ElectionMethod::Lease)?;
        site.wait_ready(&NODES[..1])
    })
}

//! Services from Go kube-vip to this agent and back, node by node. `tests/cluster` does that for the control plane.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use lab::{OwnerPoller, eventually, expect_one_answer, outage};

use super::cluster::{BGP, Cluster, LEASE_PER_SERVICE, ONE_LEASE, TIMEOUT, Variant};
use super::traffic::measure;

/// Covers Go's retry period and its first gratuitous ARP.
const MIN_READY: Duration = Duration::from_secs(6);

#[test]
#[ignore = "needs Go kube-vip, whose path is in KUBE_VIP_GO"]
fn with_one_lease() -> Result<()> {
    Cluster::run(3, ONE_LEASE, migrate)
}

#[test]
#[ignore = "needs Go kube-vip, whose path is in KUBE_VIP_GO"]
fn with_a_lease_per_service() -> Result<()> {
    Cluster::run(3, LEASE_PER_SERVICE, migrate)
}

#[test]
#[ignore = "needs Go kube-vip, whose path is in KUBE_VIP_GO"]
fn with_bgp() -> Result<()> {
    Cluster::run(3, BGP, migrate)
}

fn migrate(cluster: &mut Cluster) -> Result<()> {
    cluster.install(Variant::Go, &[])?;
    for variant in [Variant::ImageOnly, Variant::Bpf, Variant::Go] {
        for node in cluster.nodes.clone() {
            step(cluster, &node, variant).with_context(|| format!("{node} to {variant:?}"))?;
        }
    }
    Ok(())
}

fn step(cluster: &mut Cluster, node: &str, variant: Variant) -> Result<()> {
    let (client, vips) = (cluster.services.lab.host("c1").clone(), cluster.vips.clone());
    let on_link = vips.iter().filter(|_| !cluster.is_routed());
    let requests =
        on_link.map(|vip| OwnerPoller::start(&client, *vip)).collect::<Result<Vec<_>>>()?;
    let start = Instant::now();
    sleep(Duration::from_millis(200));
    let agent_outage = measure(&client, &vips, || {
        cluster.agent(node).stop()?;
        cluster.start(node, variant, &[])?;
        sleep(MIN_READY);
        if variant == Variant::Bpf {
            cluster.agent(node).wait_ready()?;
        }
        cluster.agent(node).process().expect_running()?;
        cluster.expect_routes()?;
        // kube-proxy on the previous owner serves clients with a cached MAC address.
        for vip in vips.iter().filter(|_| !cluster.is_routed()) {
            eventually(TIMEOUT, "an owner", || cluster.services.lab.owner_of(*vip))?;
        }
        cluster.expect_served(TIMEOUT)
    })?;
    let end = Instant::now();
    let pod_outage = measure(&client, &vips, || {
        cluster.replace_pods()?;
        cluster.expect_served(TIMEOUT)
    })?;
    println!("{node} to {variant:?}: outage {agent_outage}; new Pods: {pod_outage}");
    for (vip, requests) in vips.iter().zip(requests) {
        let requests = requests.finish()?;
        expect_one_answer(&requests)?;
        let (gap, owner) = (outage(&requests, start, end)?, cluster.services.lab.owner_of(*vip)?);
        println!("  {vip}: ARP gap {gap:.1?}, now on {owner}");
    }
    Ok(())
}

//! Each node is behind a stateful firewall of its own.

use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Hypervisor, Services, ask_by_datagram, eventually};

use super::delivery::{expect_open, open};
use super::{
    COUNT, TIMEOUT, VIP4, VIP6, addresses, annotate, await_kube_proxy, expect_path, expect_served,
    owner_and_standby,
};

/// Ends with the firewalls switched off.
pub(super) fn check(cluster: &mut Services, hypervisors: &[Hypervisor]) -> Result<()> {
    let [owner, standby] = owner_and_standby(cluster)?;
    cluster.run_pod(standby, "web")?;
    cluster.serve("web", "web", &addresses())?;
    await_kube_proxy(cluster)?;

    let mut connections = open(cluster).context("the first clients")?;
    expect_proxy(cluster, owner)?;
    udp_keeps_the_client(cluster)?;

    cluster.agent(owner).restart()?;
    cluster.agent(owner).wait_ready()?;
    connections.extend(open(cluster).context("after a restart")?);
    ensure!(owner_and_standby(cluster)? == [owner, standby], "the restart has moved the Lease");

    annotate(cluster, "datapath", "fast")?;
    cluster.expect_event("web", "InvalidAnnotation", "only vip_datapath")?;
    expect_proxy(cluster, owner)?;

    policy_local_follows_its_pod(cluster, standby)?;

    for hypervisor in hypervisors {
        hypervisor.set_filtering(false)?;
    }
    expect_path(cluster, "fast", "")?;
    expect_served(cluster, VIP4)?;
    expect_served(cluster, VIP6)?;
    expect_open(&mut connections)
}

/// As under Go kube-vip, the new owner's service proxy serves a session at once. Ends with the owner unplugged.
pub(super) fn proxied_session_outlives_the_owner(cluster: &mut Services) -> Result<()> {
    /// Outside the ephemeral range, so that no earlier burst has a flow from it.
    const SOURCE_PORT: u16 = 5002;

    let [owner, standby] = owner_and_standby(cluster)?;
    cluster.run_pod(standby, "web")?;
    cluster.serve("web", "web", &addresses())?;
    annotate(cluster, "announce-only", "true")?;
    expect_path(cluster, "proxy", "")?;
    await_kube_proxy(cluster)?;

    // Sessions are reported within 3 s.
    let client = cluster.lab.host("c1").clone();
    let ask = |vip: IpAddr| ask_by_datagram(&client, (vip, 80).into(), SOURCE_PORT);
    eventually(TIMEOUT, "the Pod behind kube-proxy", || ask(VIP4).and(ask(VIP6)))?;
    for _ in 0..4 {
        ask(VIP4)?;
        ask(VIP6)?;
        sleep(Duration::from_secs(1));
    }

    cluster.lab.unplug(owner)?;
    for vip in [VIP4, VIP6] {
        cluster.owner_other_than(vip, owner)?;
        client.forget(vip)?;
        ask(vip).context("after the failover")?;
    }
    Ok(())
}

pub(super) fn expect_proxy(cluster: &Services, owner: &str) -> Result<()> {
    eventually(TIMEOUT, "the owner's reason", || {
        let choice = cluster.status_of(owner)?["kubernetes"]["datapaths"]["default/web"].take();
        ensure!(choice["path"] == "proxy", "{choice}");
        ensure!(choice["reason"].to_string().contains("a stateful firewall"), "{choice}");
        Ok(())
    })
}

fn udp_keeps_the_client(cluster: &Services) -> Result<()> {
    for vip in [VIP4, VIP6] {
        eventually(TIMEOUT, "UDP on the fast path", || {
            let report = cluster.client.send(Burst::new((vip, 80), COUNT))?;
            report.expect_all(COUNT)?;
            report.expect_client(cluster.lab.host("c1").address_like(vip))
        })?;
    }
    Ok(())
}

fn policy_local_follows_its_pod(cluster: &Services, node: &str) -> Result<()> {
    const ADDRESS: &str = "10.77.0.111";

    let metadata = format!(
        "annotations: {{kube-vip.io/loadbalancerIPs: {ADDRESS}, kube-vip.io/follow-pods: 'false'}}"
    );
    cluster.serve_with("pinned", "web", &metadata, "externalTrafficPolicy: Local")?;
    cluster.expect_event("pinned", "NoLocalEndpoints", "remove that annotation")?;
    cluster.admin.delete("/api/v1/namespaces/default/services/pinned")?;

    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: {ADDRESS}}}");
    cluster.serve_with("local", "web", &metadata, "externalTrafficPolicy: Local")?;
    cluster.expect_event("local", "FollowsPods", "a Lease of its own")?;

    eventually(TIMEOUT, "the address on the Pod's node", || {
        ensure!(cluster.lab.owner_of(ADDRESS.parse()?)? == node);
        Ok(())
    })?;
    expect_served(cluster, ADDRESS.parse()?)
}

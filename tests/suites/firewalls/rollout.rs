//! No client is forwarded to a node before the path to its new programs is tested.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Client, Services, eventually};

use super::delivery::open;
use super::hypervisors::expect_proxy;
use super::{TIMEOUT, VIP4, VIP6, addresses, annotate, await_kube_proxy, owner_and_standby};

/// Agents replace Go kube-vip node by node behind stateful firewalls, while clients keep connecting.
pub(super) fn check(cluster: &mut Services) -> Result<()> {
    let [owner, standby] = owner_and_standby(cluster)?;
    cluster.run_pod(owner, "web")?;
    cluster.run_pod(standby, "web")?;
    cluster.serve("web", "web", &addresses())?;
    await_kube_proxy(cluster)?;

    remove_agent(cluster, standby)?;
    start_among_clients(cluster, standby, owner).context("a standby's agent starts")?;

    remove_agent(cluster, owner)?;
    cluster.lab.host(owner).shell(&format!(
        "ip address add {VIP4} dev eth0; ip address add {VIP6} dev eth0 nodad preferred_lft 0"
    ))?;
    start_among_clients(cluster, owner, owner).context("the owner's agent starts")
}

/// The standby loads its programs with IPv6 later than the owner.
pub(super) fn first_ipv6_service(cluster: &mut Services) -> Result<()> {
    let [owner, standby] = owner_and_standby(cluster)?;
    cluster.run_pod(standby, "web")?;
    cluster.serve(
        "web",
        "web",
        &format!("annotations: {{kube-vip.io/loadbalancerIPs: {VIP4}}}"),
    )?;
    cluster.expect_all_pods(VIP4)?;

    cluster.agent(standby).process().freeze()?;
    let status = annotate(cluster, "loadbalancerIPs", &format!("{VIP4},{VIP6}"))
        .and_then(|()| cluster.expect_status("web", &[&VIP4.to_string(), &VIP6.to_string()]))
        .and_then(|()| cluster.status_of(owner));
    cluster.agent(standby).process().thaw()?;

    let peers = status?["peers"].to_string();
    ensure!(peers.contains("no probe reply"), "the status precedes the test of the path: {peers}");
    cluster.expect_all_pods(VIP6)
}

/// Leaves only kube-proxy on a node.
fn remove_agent(cluster: &mut Services, node: &str) -> Result<()> {
    cluster.agent(node).process().kill()?;
    cluster.agent(node).cli(&["cleanup", "--all"])?;
    Ok(())
}

fn start_among_clients(cluster: &mut Services, node: &str, owner: &str) -> Result<()> {
    eventually(TIMEOUT, "clients without the agent", || open(cluster))?;

    let client = &Client::start(cluster.lab.host("c1"))?;
    let has_ended = &AtomicBool::new(false);
    thread::scope(|scope| {
        let clients =
            [VIP4, VIP6].map(|vip| scope.spawn(move || connect_until(client, vip, has_ended)));
        let started = start_agent(cluster, node, owner);
        has_ended.store(true, Ordering::Relaxed);

        for thread in clients {
            thread.join().expect("a client has panicked")?;
        }
        started
    })
}

fn start_agent(cluster: &mut Services, node: &str, owner: &str) -> Result<()> {
    cluster.agent(node).restart()?;
    cluster.agent(node).wait_ready()?;
    expect_proxy(cluster, owner)
}

fn connect_until(client: &Client, vip: IpAddr, has_ended: &AtomicBool) -> Result<()> {
    while !has_ended.load(Ordering::Relaxed) {
        let burst = Burst::new((vip, 80), 1).timeout(Duration::from_secs(5));
        client.connect(burst)?.expect_all(1).with_context(|| vip.to_string())?;
        sleep(Duration::from_millis(2));
    }
    Ok(())
}

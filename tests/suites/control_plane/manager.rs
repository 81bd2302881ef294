//! `kube-vip manager` on three nodes, with the settings of Go kube-vip's manifests and a real API server.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{
    Agent, Kubernetes, Lab, OwnerPoller, VIPS, eventually, expect_one_answer, kube_proxy, managing,
    outage,
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn start(more: &[(&str, &str)]) -> Result<Kubernetes> {
    start_through(&[], more)
}

/// Runs each agent through a wrapper command, and waits for an owner.
fn start_through(wrapper: &[&str], more: &[(&str, &str)]) -> Result<Kubernetes> {
    let cluster = Kubernetes::without_agents(Lab::bridge(3, 1)?)?.launch(|cluster, node| {
        Ok(managing(node, &cluster.server.kubeconfig(), more).through(wrapper))
    })?;
    cluster.owner()?;
    Ok(cluster)
}

/// Disrupts the owner, waits for a failover, and returns the outage duration.
fn change(
    cluster: &mut Kubernetes,
    happen: impl FnOnce(&mut Agent) -> Result<()>,
) -> Result<Duration> {
    let old = cluster.owner()?;
    let questions = OwnerPoller::start(cluster.lab.host("c1"), VIPS[0])?;
    std::thread::sleep(Duration::from_millis(200));
    let from = Instant::now();
    happen(cluster.agent(&old))?;
    cluster.lab.owner_other_than(&old, VIPS[0])?;
    let to = Instant::now();
    std::thread::sleep(Duration::from_millis(500));
    let questions = questions.finish()?;
    expect_one_answer(&questions)?;
    outage(&questions, from, to)
}

#[test]
fn the_control_plane_vip_has_one_owner_through_agent_faults() -> Result<()> {
    start(&[])?.explain(|cluster| {
        // The other nodes warn that they have no API server.
        ensure!(!cluster.agent("n1").log().contains(" WARN "), "a healthy start logged a warning");
        let gone = change(cluster, |agent| {
            ensure!(agent.stop()?.success(), "the agent exited with an error");
            Ok(())
        })?;
        println!("ended: outage of {gone:?}");
        cluster.agents.iter_mut().try_for_each(|agent| match agent.process().ended()? {
            Some(_) => agent.restart(),
            None => Ok(()),
        })?;
        let gone = change(cluster, |agent| agent.process().kill())?;
        println!("killed: outage of {gone:?}");
        // Allow for the lease duration plus the retry period.
        ensure!(gone < Duration::from_secs(15), "{gone:?}");
        let gone = change(cluster, |agent| agent.process().freeze())?;
        println!("frozen: outage of {gone:?}");
        Ok(())
    })
}

#[test]
fn the_vip_reaches_the_api_server_on_any_node() -> Result<()> {
    start(&[("lb_enable", "true"), ("lb_port", "6443")])?.explain(|cluster| {
        let everywhere = |cluster: &Kubernetes| -> Result<()> {
            for vip in VIPS {
                eventually(TIMEOUT, "an answer through the address", || {
                    cluster.server.answers(cluster.lab.host("c1"), vip)
                })?;
            }
            Ok(())
        };
        everywhere(cluster)?;
        a_ban_on_the_vip_holds(cluster)?;
        everywhere(cluster)?;

        let gone = change(cluster, |agent| {
            ensure!(agent.stop()?.success(), "the agent exited with an error");
            Ok(())
        })?;
        println!("ended: outage of {gone:?}");
        everywhere(cluster)
    })
}

/// The fast path would show the rule only the API server's address.
fn a_ban_on_the_vip_holds(cluster: &Kubernetes) -> Result<()> {
    const BANNED: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 66);

    let client = cluster.lab.host("c1");
    client.shell(&format!("ip address add {BANNED}/32 dev eth0"))?;
    let request =
        format!("curl -sSk -m 1 --noproxy '*' --interface {BANNED} https://{}:6443/livez", VIPS[0]);
    eventually(TIMEOUT, "an answer before the ban", || client.shell(&request))?;

    let ban = format!(
        "table ip site {{ chain early {{ type filter hook prerouting priority -200; \
         ip saddr {BANNED} ip daddr {} drop; }}; }}",
        VIPS[0]
    );
    for agent in &cluster.agents {
        agent.host().run(&["nft", &ban])?;
        eventually(TIMEOUT, "delivery through netfilter", || {
            let paths = agent.status()?["kubernetes"]["datapaths"].to_string();
            ensure!(paths.contains("netfilter"), "{paths}");
            Ok(())
        })?;
    }

    ensure!(client.shell(&request).is_err(), "{BANNED} has reached the API server");
    Ok(())
}

#[test]
fn the_api_server_is_balanced_with_only_net_admin_and_net_raw() -> Result<()> {
    let two = "-all,+net_admin,+net_raw";
    let through = ["setpriv", "--inh-caps", two, "--bounding-set", two];
    start_through(&through, &[("lb_enable", "true")])?.explain(|cluster| {
        let nodes: Vec<_> = cluster.lab.nodes().cloned().collect();
        let proxies = nodes.iter().map(|node| kube_proxy(&cluster.server, node));
        let _proxies = proxies.collect::<Result<Vec<_>>>()?;
        let mut owners = Vec::new();
        while owners.len() < nodes.len() {
            let owner = cluster.owner()?;
            for from in cluster.lab.hosts() {
                // Until the owner has seen which nodes have an API server.
                eventually(TIMEOUT, "twenty answers through the address", || {
                    (0..20).try_for_each(|_| cluster.server.answers(from, VIPS[0]))
                })?;
            }
            let status = cluster.agent(&owner).cli(&["status"])?;
            println!("{owner} owns:\n{status}");
            ensure!(status.contains("nftables NAT"), "{status}");
            ensure!(status.contains("BPF and PERFMON"), "{status}");
            owners.push(owner);
            if owners.len() < nodes.len() {
                change(cluster, |agent| {
                    ensure!(agent.stop()?.success(), "the agent exited with an error");
                    Ok(())
                })?;
            }
        }
        for name in &owners[..2] {
            let left = cluster.lab.host(name).run(&["nft", "list", "tables"])?;
            ensure!(left.contains("kube-proxy") && !left.contains("kube-vip"), "{left}");
        }
        Ok(())
    })
}

//! Nodes whose uplink is a bridge, and whose default route uses another card.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Lab, Services, Stacked, Topology, eventually, kube_proxy};

use super::{TIMEOUT, WEB, addresses, annotated};

/// Addresses behind the router, which is c1.
const REMOTE: [&str; 2] = ["192.0.2.7", "2001:db8::7"];

fn run(settings: &[(&str, &str)]) -> Result<()> {
    ensure!(std::fs::exists("/proc/sys/net/bridge")?, "run `modprobe br_netfilter` first");
    let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
    lab.nodes().try_for_each(|node| node.stack(Stacked::Bridge))?;
    let settings = [settings, &[("vip_interface", "br0")]].concat();
    Services::launch(lab, &settings, |launch| launch)?.explain(|cluster| {
        for node in cluster.node_names() {
            cluster.run_pod(&node, "web")?;
        }
        cluster.serve("web", "web", &annotated(&WEB))?;
        cluster.expect_ingress("web", &WEB)?;
        let proxies = cluster.lab.nodes().map(|node| kube_proxy(&cluster.server, node));
        let _proxies = proxies.collect::<Result<Vec<_>>>()?;
        bridge_is_balanced(cluster).context("on a bridge")?;
        replies_follow_routes(cluster).context("through a second card")
    })
}

fn bridge_is_balanced(cluster: &mut Services) -> Result<()> {
    let rules = "add table bridge tags\n\
                 add chain bridge tags forward { type filter hook forward priority 0; }\n\
                 add rule bridge tags forward ether type vlan drop\n";
    cluster.lab.wire().feed(&["nft", "-f", "-"], rules)?;
    addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))?;
    let burst = Burst::new(SocketAddr::new(addresses()[0], 80), 20).hold();
    let mut open = cluster.client.connect(burst)?;
    open.expect_all(20)?;
    cluster.agent("n1").restart()?;
    cluster.agent("n1").wait_ready()?;
    for (who, connection) in &mut open.held {
        connection.upload(200_000).with_context(|| format!("to {who:?}"))?;
        connection.download(200_000).with_context(|| format!("from {who:?}"))?;
    }
    addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))
}

fn expect_remote_clients(cluster: &Services) -> Result<()> {
    for (vip, source) in addresses().into_iter().zip(REMOTE) {
        let source: IpAddr = source.parse()?;
        let burst = || Burst::new((vip, 80), 40).source(source);
        for report in [cluster.client.connect(burst())?, cluster.client.send(burst())?] {
            report.expect_all(40)?;
            report.expect_client(source)?;
            ensure!(report.by_host.len() == 2, "{report}");
        }
    }
    Ok(())
}

fn replies_follow_routes(cluster: &mut Services) -> Result<()> {
    cluster.lab.side_network(&["n1", "n2", "c1"])?;
    let router = cluster.lab.host("c1");
    let ([v4, v6], [gateway4, gateway6]) = (REMOTE, router.side_addresses());
    router.shell(&format!("ip addr add {v4} dev lo; ip addr add {v6} dev lo"))?;
    let on_nodes = |line: &str| cluster.lab.nodes().try_for_each(|node| node.shell(line).map(drop));
    on_nodes(&format!("ip route add default via {gateway4}; ip route add default via {gateway6}"))?;
    eventually(TIMEOUT / 4, "the new card", || expect_remote_clients(cluster))?;
    on_nodes(&format!(
        "ip route add default via {} table 7; ip rule add to {v4} table 7",
        router.v4()
    ))?;
    expect_remote_clients(cluster).context("with a policy rule")?;
    on_nodes("ip rule del table 7")?;
    expect_remote_clients(cluster).context("without the policy rule")?;

    on_nodes("echo 1 > /proc/sys/net/ipv4/conf/br0/rp_filter; ethtool -K eth0 rx-gro-list on")?;
    let findings = cluster.agent("n1").cli(&["doctor"])?;
    for remedy in ["br0/rp_filter=2", "ethtool -K eth0 rx-gro-list off"] {
        ensure!(findings.contains(remedy), "{findings}");
    }
    Ok(())
}

#[test]
fn a_bridge_uplink_and_a_second_card_serve_clients() -> Result<()> {
    run(&[])
}

#[test]
fn bridge_ports_and_reply_devices_work_at_clsact() -> Result<()> {
    run(&[("KUBE_VIP_EGRESS", "clsact")])
}

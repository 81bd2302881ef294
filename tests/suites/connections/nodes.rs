//! Nodes that do not pass connections to their Pods.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, Services, eventually, has_bpf};

use super::{
    COUNT, TIMEOUT, burst, clear_firewall, expect_steps, recovery, serve, set_firewall, vips,
    with_clients,
};
use crate::observability::doctor::Doctor;

fn owner(cluster: &Services) -> Result<Host> {
    Ok(cluster.lab.host(&cluster.lab.owner_of(vips()[0])?).clone())
}

fn expect_readiness(node: &Host, code: u16, text: &str) -> Result<()> {
    eventually(TIMEOUT, "the agent's readiness", || {
        let page = node.page(([127, 0, 0, 1], 2112).into(), "/readyz")?;
        ensure!(page.0 == code && page.1.contains(text), "{page:?}");
        Ok(())
    })
}

pub(super) fn no_forwarding(cluster: &mut Services) -> Result<()> {
    serve(cluster, &["n1", "n2"])?;
    let set = |node: &Host, value| {
        node.sysctl(&[("net.ipv4.ip_forward", value), ("net.ipv6.conf.all.forwarding", value)])
    };
    let first = owner(cluster)?;
    set(&first, "0")?;
    expect_readiness(&first, 503, "net.ipv4.ip_forward is 0")?;
    let second = cluster.lab.host(&cluster.owner_other_than(vips()[0], first.name())?);
    Doctor::on(second)
        .expect("kernel", &format!("net.ipv4.ip_forward is 0 on {}", first.name()))?;
    if has_bpf() {
        recovery("one node forwards", || cluster.client.connect(burst(vips()[0])))?;
    }
    // No peer is better, so the address stays.
    set(second, "0")?;
    expect_readiness(second, 503, "")?;
    expect_steps(second, "web", 1, &[&format!("ok owner {}", second.name()), "error forwarding"])?;
    cluster.lab.nodes().try_for_each(|node| set(node, "1"))?;
    cluster.lab.nodes().try_for_each(|node| expect_readiness(node, 200, ""))
}

pub(super) fn forward_policy(cluster: &mut Services) -> Result<()> {
    serve(cluster, &["n1", "n2"])?;
    let node = owner(cluster)?;
    set_firewall(&node, "forward", "policy drop")?;
    let cause = format!("the policy of chain `inet site forward` on {} drops", node.name());
    cluster.lab.nodes().try_for_each(|any| Doctor::on(any).expect("firewall", &cause).map(drop))?;
    if has_bpf() {
        recovery("one node has a firewall", || cluster.client.connect(burst(vips()[0])))?;
        expect_readiness(&node, 503, &cause)?;
        cluster.owner_other_than(vips()[0], node.name())?;
        // One port that the firewall does not admit is no fault of the node.
        set_firewall(
            &node,
            "forward",
            "policy drop; udp dport 8080 accept; tcp dport 8080 accept",
        )?;
        expect_steps(&node, "web", 1, &["ok firewall", &format!("reply path {cause} replies")])?;
        expect_readiness(&node, 200, "")?;
    }
    clear_firewall(&node)?;
    cluster.expect_all_pods(vips()[0])?;
    eventually(TIMEOUT, "the removal of the trace's table", || {
        ensure!(!node.shell("nft list tables")?.contains("trace"));
        Ok(())
    })
}

pub(super) fn missing_routes(cluster: &mut Services) -> Result<()> {
    let pod = serve(cluster, &["n1"])?.remove(0).v4();
    let (node, client) = (cluster.lab.host("n1"), cluster.lab.host("c1"));
    node.shell(&format!("ip route add blackhole {pod}"))?;
    expect_steps(node, "web", 1, &["ok forwarding", "error route n1 has no route"])?;
    node.shell(&format!("ip route del blackhole {pod}"))?;

    client.shell("ip address add 192.0.2.7 dev lo")?;
    let remote = || burst(vips()[0]).source([192, 0, 2, 7].into());
    // SYNs that are never repeated may be a slow flood from forged addresses.
    for _ in 0..2 {
        cluster.client.connect(remote().at_once(8))?;
    }
    expect_steps(node, "web", 0, &["warning reply path n1 has no default route"])?;
    cluster.client.connect(remote().at_once(COUNT).timeout(Duration::from_millis(3500)))?;
    Doctor::on(node).expect("link", "n1 has no default route")?;
    expect_steps(node, "web", 1, &["error reply path"])?;
    node.shell(&format!("ip route add default via {}", client.v4()))?;
    recovery("with a default route", || cluster.client.connect(remote()))?;
    expect_steps(node, "web", 0, &[])
}

/// Only kube-proxy's packets have its mark in this chain.
pub(super) fn firewall_that_admits_only_the_proxy(cluster: &Services) -> Result<()> {
    let rules = "ct state established accept; meta mark & 0x4000 != 0 accept; ip saddr 10.77.0.11-10.77.0.12 accept; \
                 reject with icmpx admin-prohibited";
    cluster.lab.nodes().try_for_each(|node| set_firewall(node, "forward", rules))?;
    let [vip, _] = vips();
    recovery("TCP through kube-proxy", || cluster.client.connect(burst(vip)))?;
    recovery("UDP through kube-proxy", || cluster.client.send(burst(vip)))?;
    cluster.expect_event("web", "ProxyFallback", "in chain `inet site forward`")?;
    cluster.lab.nodes().try_for_each(|node| expect_readiness(node, 200, ""))?;
    cluster.lab.nodes().try_for_each(clear_firewall)?;
    with_clients(&cluster.client, vip, |report| report.expect_client(cluster.lab.host("c1").v4()))?;
    eventually(TIMEOUT, "kube-vip's own path", || cluster.expect_all_pods(vip))
}

/// The chain's counters rise whether or not it drops the Service's clients.
pub(super) fn legacy_forward_policy_amid_other_traffic(cluster: &mut Services) -> Result<()> {
    let pod = serve(cluster, &["n1"])?.remove(0).v4();
    let node = cluster.lab.host("n1");
    let client = cluster.lab.host("c1");
    let stranger = cluster.lab.host("x1").v4();

    node.shell("iptables-legacy -P FORWARD DROP")?;
    node.sysctl(&[
        ("net.ipv4.conf.all.send_redirects", "0"),
        ("net.ipv4.conf.eth0.send_redirects", "0"),
    ])?;
    client.shell(&format!("ip route add {stranger} via {}", node.v4()))?;
    let mut ping = client.command("ping");
    ping.args(["-q", "-i", "0.01", &stranger.to_string()]);
    let _ping = client.spawn("ping", ping)?;

    expect_steps(node, "web", 1, &["error firewall the legacy iptables chain `FORWARD`"])?;

    // Now another table drops the clients, and the chain would admit them.
    node.shell(&format!("iptables-legacy -A FORWARD -d {pod} -j ACCEPT"))?;
    node.shell(&format!("iptables-legacy -t mangle -A FORWARD -d {pod} -j DROP"))?;
    expect_steps(node, "web", 0, if has_bpf() { &["outside nftables"] } else { &[] })?;

    client.shell(&format!("ip route del {stranger}"))?;
    node.shell(
        "iptables-legacy -F; iptables-legacy -t mangle -F; iptables-legacy -P FORWARD ACCEPT",
    )?;
    Ok(())
}

/// As Docker leaves a node. A network plugin's chain in the same table is a NetworkPolicy.
pub(super) fn legacy_forward_policy(cluster: &mut Services) -> Result<()> {
    serve(cluster, &["n1"])?;
    let node = cluster.lab.host("n1");
    for tool in ["iptables-legacy", "ip6tables-legacy"] {
        node.shell(&format!("{tool} -P FORWARD DROP"))?;
        expect_steps(
            node,
            "web",
            1,
            &["error firewall the legacy iptables chain `FORWARD`", tool],
        )?;
        node.shell(&format!(
            "{tool} -N cali-pod; {tool} -A cali-pod -j DROP; {tool} -A FORWARD -j cali-pod"
        ))?;
        expect_steps(node, "web", 0, if has_bpf() { &["NetworkPolicy"] } else { &[] })?;
        node.shell(&format!("{tool} -F; {tool} -P FORWARD ACCEPT"))?;
    }
    Ok(())
}

//! Applications that depend on kube-proxy's NAT.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Attempt, Connection, Daemon, Host, Services, eventually, program};

use super::super::{TIMEOUT, WEB, annotated};
use super::{create, expect_served, switch_on, with_rules};

/// A query for the address of `a.lab.test`.
const QUERY: &[u8] = b"id\x01\0\0\x01\0\0\0\0\0\0\x01a\x03lab\x04test\0\0\x01\0\x01";

fn ask(client: &Host, target: &str) -> Result<()> {
    client.in_net(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        socket.send_to(QUERY, target)?;
        socket.recv(&mut [0; 512])?;
        Ok(())
    })
}

fn events(cluster: &Services, name: &str) -> Result<String> {
    let path =
        format!("/api/v1/namespaces/default/events?fieldSelector=involvedObject.name%3D{name}");
    Ok(cluster.admin.get(&path)?.to_string())
}

/// Repeats `attempt` until an event and `doctor` give the command for `announce-only`.
fn expect_advice(cluster: &Services, name: &str, attempt: impl Fn()) -> Result<()> {
    let command =
        format!("kubectl -n default annotate service {name} kube-vip.io/announce-only=true");
    eventually(TIMEOUT, "the advice", || {
        attempt();
        ensure!(events(cluster, name)?.contains(&command), "no event");
        Ok(())
    })?;
    cluster.expect_event(name, "ConnectionsFail", &command)?;

    let doctor = format!("'{}' doctor default/{name} || true", program()?.display());
    let report = cluster.lab.host("n3").shell(&doctor)?;
    ensure!(report.contains(&command), "{report}");
    Ok(())
}

/// Beside it, a server that never replies raises no alarm.
pub(super) fn local_service(cluster: &mut Services) -> Result<()> {
    // Only on the owner does kube-proxy give clients an address of the Pod's own subnet.
    let owner = eventually(TIMEOUT, "an owner", || {
        cluster.server.holder("plndr-svcs-lock")?.ok_or_else(|| anyhow::anyhow!("none"))
    })?;
    cluster.run_pod(&owner, "dns")?;
    let pod = cluster.pods()[0].host();
    let _dnsmasq = Daemon::default_dnsmasq(pod, &["local-service"])?;
    let _sink = pod.in_net(|| Ok(UdpSocket::bind("0.0.0.0:514")?))?;

    create(
        cluster,
        "sink",
        "10.77.0.122",
        "selector: {app: dns}, ports: [{protocol: UDP, port: 53, targetPort: 514}]",
    )?;
    create(
        cluster,
        "dns",
        "10.77.0.121",
        "selector: {app: dns}, ports: [{protocol: UDP, port: 53}]",
    )?;

    let client = cluster.lab.host("c1");
    expect_advice(cluster, "dns", || {
        let _ = ask(client, "10.77.0.122:53");
        let _ = ask(client, "10.77.0.121:53");
    })?;
    ensure!(ask(client, "10.77.0.121:53").is_err(), "the client's address was hidden");

    switch_on(cluster, "dns", "announce-only")?;
    eventually(TIMEOUT, "an answer", || ask(client, "10.77.0.121:53"))?;
    ensure!(!events(cluster, "sink")?.contains("Warning"), "a one-way server raised an alarm");
    Ok(())
}

/// The Pod has routes to the cluster, and its default route leads nowhere.
pub(super) fn vpn(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n2", "vpn")?;
    cluster.pods()[0].host().shell(
        "ip tuntap add tun0 mode tun; ip link set tun0 up
         ip route add 10.77.0.8/29 via 10.244.12.1; ip route replace default dev tun0",
    )?;
    cluster.serve("vpn", "vpn", &annotated(&["10.77.0.123"]))?;

    let target = "10.77.0.123:80".parse()?;
    expect_advice(cluster, "vpn", || {
        let _ = Attempt::to(cluster.lab.host("c1"), target, Duration::from_millis(2500));
    })?;

    switch_on(cluster, "vpn", "announce-only")?;
    expect_served(cluster, "10.77.0.123", 80)
}

/// Only marked replies take the gateway that leads to the client.
pub(super) fn original_destination(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n2", "web")?;
    let client = cluster.lab.host("c1");
    client.shell(
        "ip addr add 198.51.100.7/32 dev lo; ip route add 10.77.0.124 dev eth0 src 198.51.100.7",
    )?;

    for node in cluster.lab.nodes() {
        node.shell(&format!(
            "ip route add default via 10.77.0.254
             ip rule add fwmark 7 table 7; ip route add 198.51.100.0/24 via {} table 7
             iptables-nft -t mangle -A PREROUTING -m conntrack --ctorigdst 10.77.0.124 -j MARK --set-mark 7",
            client.v4()
        ))?;
    }

    cluster.serve("marked", "web", &annotated(&["10.77.0.124"]))?;
    expect_served(cluster, "10.77.0.124", 80)?;
    cluster.expect_event("marked", "DatapathChanged", "`ip mangle PREROUTING`")
}

/// The data comes from another port. Like a stateful router, the client admits it only from the VIP.
pub(super) fn tftp(cluster: &mut Services) -> Result<()> {
    let owner = cluster.server.holder("plndr-svcs-lock")?;
    cluster.run_pod(if owner.as_deref() == Some("n2") { "n1" } else { "n2" }, "tftp")?;
    let pod = cluster.pods()[0].host();
    let content = "0123456789".repeat(300);
    fs::write(pod.directory().join("file"), &content)?;
    let root = format!("tftp-root={}", pod.directory().display());
    let _dnsmasq = Daemon::default_dnsmasq(pod, &["enable-tftp", &root])?;

    let client = cluster.lab.host("c1");
    let firewall = "table ip router { chain in { type filter hook input priority 0; \
                    ip saddr 10.77.0.8/29 ip protocol udp drop; }; }";
    client.run(&["nft", firewall])?;

    let spec =
        "selector: {app: tftp}, externalTrafficPolicy: Local, ports: [{protocol: UDP, port: 69}]";
    create(cluster, "tftp", "10.77.0.125", spec)?;

    let helper = r#"ct helper boot { type "tftp" protocol udp; }
        chain in { type filter hook prerouting priority -150; udp dport 69 ct helper set "boot"; }"#;
    with_rules(cluster, helper, || {
        eventually(TIMEOUT, "a download", || {
            let file = client.shell("timeout 2 curl -sS --noproxy '*' tftp://10.77.0.125/file")?;
            ensure!(file == content, "{file}");
            Ok(())
        })?;
        cluster.expect_event("tftp", "ProxyFallback", "a conntrack helper")
    })
}

/// Conntrack calls such a segment invalid and does not translate it. A client that got it from the Pod's own address
/// would reset the connection.
pub(super) fn segment_outside_the_window(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n2", "web")?;
    cluster.serve("web", "web", &annotated(&WEB))?;
    expect_served(cluster, WEB[0], 80)?;

    let target = SocketAddr::new(WEB[0].parse()?, 80);
    let mut connection = Connection::open(cluster.lab.host("c1"), target)?;
    let pod = cluster.pods()[0].host();
    pod.run(&[
        "nft",
        "table ip spoil { chain out { type filter hook output priority 0; \
         tcp flags & psh != 0 numgen inc mod 2 == 0 counter tcp sequence set 1; }; }",
    ])?;

    for _ in 0..3 {
        connection.echo("still there")?;
    }
    let rules = pod.run(&["nft", "list table ip spoil"])?;
    ensure!(!rules.contains("packets 0 "), "no segment was spoilt");
    Ok(())
}

/// The Pod's node is not on the address's network, and its gateway drops the replies.
pub(super) fn node_without_the_clients_network(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n3", "far")?;
    let (node, client) = (cluster.lab.host("n3"), cluster.lab.host("c1"));
    client.shell("ip address add 10.89.0.201/24 dev eth0")?;
    node.shell(&format!("ip route add 10.89.0.0/24 via {}", cluster.server.host().v4()))?;
    cluster.serve("far", "far", &annotated(&["10.89.0.100"]))?;

    let target = "10.89.0.100:80".parse()?;
    expect_advice(cluster, "far", || {
        let _ = Attempt::to(client, target, Duration::from_millis(500));
    })?;
    cluster.expect_event("far", "ConnectionsFail", "n3, which is not on the network of")
}

/// The Pod's node is on the address's network, but its route to one client leads nowhere.
pub(super) fn route_that_loses_replies(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n3", "lossy")?;
    cluster.serve("lossy", "lossy", &annotated(&["10.77.0.131"]))?;
    expect_served(cluster, "10.77.0.131", 80)?;

    let client = cluster.lab.host("c1");
    let route = format!("{} via {}", client.v4(), cluster.server.host().v4());
    let node = cluster.lab.host("n3");
    node.shell(&format!("ip route add {route}"))?;

    // The client retransmits its SYN after a second.
    let target = "10.77.0.131:80".parse()?;
    let result = expect_advice(cluster, "lossy", || {
        let _ = Attempt::to(client, target, Duration::from_millis(1200));
    });
    node.shell(&format!("ip route delete {route}"))?;

    result?;
    cluster.expect_event("lossy", "ConnectionsFail", "n3, whose replies are lost")
}

/// The replies wait for the gateway's address, so the programs never see them.
pub(super) fn route_through_a_dead_gateway(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n3", "stuck")?;
    cluster.serve("stuck", "stuck", &annotated(&["10.77.0.132"]))?;
    expect_served(cluster, "10.77.0.132", 80)?;

    let client = cluster.lab.host("c1");
    let route = format!("{} via 10.77.0.249", client.v4());
    let node = cluster.lab.host("n3");
    node.shell(&format!("ip route add {route}"))?;

    let target = "10.77.0.132:80".parse()?;
    let result = eventually(TIMEOUT, "the event", || {
        let _ = Attempt::to(client, target, Duration::from_millis(1200));
        ensure!(events(cluster, "stuck")?.contains("no working route"), "no event");
        Ok(())
    });
    node.shell(&format!("ip route delete {route}"))?;

    result?;
    cluster.expect_event(
        "stuck",
        "ConnectionsFail",
        "n3 has no default route, or no working route",
    )?;
    expect_served(cluster, "10.77.0.132", 80)
}

/// Only n1 has a card on the clients' network, and the Pod's node has no route there.
pub(super) fn second_card_on_one_node(cluster: &mut Services) -> Result<()> {
    const ADDRESS: &str = "10.77.200.110";

    cluster.lab.side_network(&["n1", "c1"])?;
    cluster.run_pod("n2", "edge")?;
    let annotations = format!(
        "annotations: {{kube-vip.io/loadbalancerIPs: {ADDRESS}, kube-vip.io/serviceInterface: eth1, \
         kube-vip.io/forcePerServiceElection: 'true'}}"
    );
    cluster.serve("edge", "edge", &annotations)?;

    expect_served(cluster, ADDRESS, 80)?;
    ask(cluster.lab.host("c1"), &format!("{ADDRESS}:80"))?;
    let status = cluster.status_of("n1")?["services"].to_string();
    ensure!(status.contains("n2 has Pods, but no address in 10.77.200.0/24"), "{status}");
    Ok(())
}

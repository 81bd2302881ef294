//! The kinds of rules that administrators have.

use std::net::{IpAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Connection, Server, Services, ask_by_datagram, eventually, who_has};
use serde_json::json;

use super::delivery::open;
use super::{
    BANNED4, BANNED6, COUNT, TIMEOUT, VIP4, VIP6, annotate, await_kube_proxy, expect_ban,
    expect_path, expect_served, on_all_nodes, owner_and_standby, serve, set_datapath,
};

const NODES: [&str; 2] = ["n1", "n2"];

const BEFORE_NAT: &str = "type filter hook prerouting priority -150";
const FORWARD: &str = "type filter hook forward priority 10";

const CLEAR: &str = "nft 'table inet site; delete table inet site'
    for tool in iptables ip6tables; do $tool -t raw -F; $tool -P FORWARD ACCEPT; done
    for tool in iptables-legacy ip6tables-legacy; do $tool -t mangle -F; done";

fn nft(chain: &str, hook: &str, rules: &str) -> String {
    format!("nft 'table inet site {{ chain {chain} {{ {hook}; {rules}; }}; }}'")
}

/// Runs `test` after these commands on all nodes, and then removes their rules.
fn with_firewall(
    cluster: &mut Services,
    commands: &str,
    test: impl FnOnce(&mut Services) -> Result<()>,
) -> Result<()> {
    on_all_nodes(cluster, commands)?;
    let result = test(cluster).with_context(|| commands.to_owned());
    on_all_nodes(cluster, CLEAR)?;
    result
}

pub(super) fn bans_before_nat(cluster: &mut Services) -> Result<()> {
    serve(cluster, &NODES)?;
    expect_path(cluster, "fast", "null")?;

    let client = cluster.lab.host("c1").v4();
    let by_port = format!("ip saddr {BANNED4} tcp dport 80 drop");
    let by_prefix = format!("ip6 saddr {BANNED6} ip6 daddr fd77::100/121 drop");
    let allow_list = format!(
        "ip saddr {client} th dport 80 accept; ip saddr {{ {client}, {BANNED4} }} ct state new drop"
    );
    let calico = format!(
        "iptables -t raw -N cali-pi-edge; iptables -t raw -A PREROUTING -j cali-pi-edge
         iptables -t raw -A cali-pi-edge -s {BANNED4} -p tcp -m multiport --dports 80,443 -j DROP"
    );
    let legacy4 = format!("iptables-legacy -t mangle -A PREROUTING -s {BANNED4} -d {VIP4} -j DROP");
    let legacy6 =
        format!("ip6tables-legacy -t mangle -A PREROUTING -s {BANNED6} -p tcp --dport 80 -j DROP");

    for (vip, chain, commands) in [
        (VIP4, "by-port", nft("by-port", BEFORE_NAT, &by_port)),
        (VIP6, "by-prefix", nft("by-prefix", BEFORE_NAT, &by_prefix)),
        (VIP4, "allow-list", nft("allow-list", BEFORE_NAT, &allow_list)),
        (VIP4, "cali-pi-edge", calico),
        (VIP4, "iptables-legacy mangle", legacy4),
        (VIP6, "ip6tables-legacy mangle", legacy6),
    ] {
        with_firewall(cluster, &commands, |cluster| {
            expect_path(cluster, "netfilter", chain)?;
            expect_ban(cluster, vip)
        })?;
    }

    cluster.expect_event("web", "DatapathChanged", "because chain `inet site by-port`")?;
    expect_path(cluster, "fast", "null")
}

/// Only the owner's kube-proxy shows these rules what they need.
pub(super) fn rules_that_need_the_proxy(cluster: &mut Services) -> Result<()> {
    serve(cluster, &NODES)?;
    await_kube_proxy(cluster)?;

    // fail2ban can send banned clients to another server instead of dropping them.
    let redirect = "-p tcp --dport 80 -j REDIRECT --to-ports 9";
    for rule in [&format!("-d {VIP4} {redirect}"), redirect, "-j RETURN"] {
        let rule = format!("PREROUTING -s {BANNED4} {rule}");
        let result = with_firewall(cluster, &format!("iptables -t nat -I {rule}"), |cluster| {
            expect_ban_by_proxy(cluster, VIP4, "NAT chain `ip nat PREROUTING`")
        });
        on_all_nodes(cluster, &format!("iptables -t nat -D {rule}"))?;
        result?;
        expect_path(cluster, "fast", "null")?;
    }

    let mac = cluster.lab.host("c1").mac();
    let by_port = format!("ip6 saddr {BANNED6} tcp dport 80 drop");
    let by_mac = format!("ether saddr {mac} ip6 saddr {BANNED6} drop");
    for (commands, reason) in [
        (nft("early", "type nat hook prerouting priority -110", &by_port), "NAT chain"),
        (nft("by-mac", FORWARD, &by_mac), "source MAC address"),
    ] {
        with_firewall(cluster, &commands, |cluster| {
            expect_ban_by_proxy(cluster, VIP6, reason)?;
            annotate(cluster, "datapath", "fast")?;
            cluster.expect_event("web", "InvalidAnnotation", "only vip_datapath")?;
            expect_ban_by_proxy(cluster, VIP6, reason)
        })?;
    }
    expect_path(cluster, "fast", "null")
}

fn expect_ban_by_proxy(cluster: &Services, vip: IpAddr, reason: &str) -> Result<()> {
    expect_path(cluster, "proxy", reason)?;

    let banned = if vip.is_ipv4() { BANNED4 } else { BANNED6 };
    let burst = || Burst::new((vip, 80), COUNT).at_once(COUNT);
    let denied = burst().source(banned).timeout(Duration::from_millis(300));
    ensure!(cluster.client.connect(denied)?.answers() == 0, "{banned} was served");
    cluster.client.connect(burst())?.expect_all(COUNT)
}

/// The rules test the destination in ways that the agent does not interpret.
pub(super) fn pod_in_the_hosts_network(cluster: &mut Services) -> Result<()> {
    let [_, standby] = owner_and_standby(cluster)?;
    let node = cluster.lab.host(standby).clone();
    let _server = Server::on_port(&node, 8080)?;

    cluster.serve_with("web", "none", "", &format!("loadBalancerIP: {VIP4}"))?;
    cluster.admin.apply(&format!(
        "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
         metadata: {{name: host, namespace: default, labels: {{kubernetes.io/service-name: web}}}}, \
         ports: [{{name: web, port: 8080}}, {{name: dns, protocol: UDP, port: 8080}}], \
         endpoints: [{{addresses: [{}], nodeName: {standby}}}]}}",
        node.v4()
    ))?;
    eventually(TIMEOUT, "the Pod", || expect_served(cluster, VIP4))?;

    let result = check_opaque_bans(cluster);
    cluster.admin.delete("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/host")?;
    result
}

fn check_opaque_bans(cluster: &mut Services) -> Result<()> {
    let ban = format!("iptables -t raw -A PREROUTING -s {BANNED4} -j DROP");
    for commands in [
        format!("{ban} -m iprange --dst-range {VIP4}-{VIP4}"),
        format!("{ban} -p tcp ! --dport 1024:65535"),
    ] {
        with_firewall(cluster, &commands, |cluster| {
            expect_path(cluster, "netfilter", "tests the destination")?;
            expect_ban(cluster, VIP4)
        })?;
        expect_path(cluster, "fast", "null")?;
    }

    // The VIP is a local address only on the owner, so this ban needs the fast path.
    with_firewall(cluster, &format!("{ban} -m addrtype --dst-type LOCAL"), |cluster| {
        std::thread::sleep(Duration::from_secs(2));
        expect_ban(cluster, VIP4)
    })
}

pub(super) fn ban_on_the_owner(cluster: &mut Services) -> Result<()> {
    serve(cluster, &NODES)?;
    let owner = cluster.lab.owner_of(VIP4)?;

    let rule = nft("bans", FORWARD, &format!("ip saddr {BANNED4} drop"));
    let route = |verb| format!("ip route {verb} unreachable 2001:db8::/64");
    for (ban, name, undo) in [
        (rule, "site bans", CLEAR.to_owned()),
        (route("add"), "the route that bans 2001:db8::/64", route("delete")),
    ] {
        cluster.lab.host(&owner).shell(&ban)?;
        eventually(TIMEOUT, "the warning", || {
            let warnings = cluster.status_of(&owner)?["warnings"].to_string();
            ensure!(warnings.contains(name) && warnings.contains("announce-only"), "{warnings}");
            Ok(())
        })?;
        cluster.lab.host(&owner).shell(&undo)?;
    }
    Ok(())
}

pub(super) fn persistent_banned_client(cluster: &mut Services) -> Result<()> {
    serve(cluster, &NODES)?;
    let ban = nft("jail", BEFORE_NAT, &format!("ip saddr {BANNED4} tcp dport 80 drop"));

    with_firewall(cluster, &ban, |cluster| {
        expect_path(cluster, "netfilter", "jail")?;

        let denied = Burst::new((VIP4, 80), 2 * COUNT).source(BANNED4).at_once(2 * COUNT);
        let report = cluster.client.connect(denied.timeout(Duration::from_secs(4)))?;
        ensure!(report.answers() == 0, "{BANNED4} was served by {:?}", report.by_host);

        for agent in &cluster.agents {
            let report = agent.cli(&["doctor", "default/web"])?;
            ensure!(!report.contains("got no answer"), "the ban counts as a failure: {report}");
        }
        Ok(())
    })
}

/// These were written for the fast path.
pub(super) fn rules_for_the_pods(cluster: &mut Services) -> Result<()> {
    serve(cluster, &NODES)?;
    let ban = format!("ip saddr {BANNED4} ip daddr 10.244.0.0/16 tcp dport 8080 drop");

    for (chain, hook, rules) in [
        ("early", BEFORE_NAT, ban.clone()),
        ("late", FORWARD, format!("ct status dnat accept; {ban}")),
    ] {
        with_firewall(cluster, &nft(chain, hook, &rules), |cluster| {
            eventually(TIMEOUT, "the agents' reaction", || {
                for agent in &cluster.agents {
                    let paths = agent.status()?["kubernetes"]["datapaths"].to_string();
                    ensure!(paths.contains(chain), "{paths}");
                }
                Ok(())
            })?;
            expect_ban(cluster, VIP4)
        })?;
    }

    // No datapath shows both addresses to one chain.
    let both = format!("ip saddr 192.0.2.1 ip daddr {VIP4} drop; {ban}");
    with_firewall(cluster, &nft("mixed", BEFORE_NAT, &both), |cluster| {
        eventually(TIMEOUT, "the warning", || {
            let warnings = cluster.status_of("n1")?["warnings"].to_string();
            ensure!(warnings.contains("site mixed` names the Pods' address"), "{warnings}");
            Ok(())
        })
    })?;

    annotate(cluster, "datapath", "netfilter")?;
    expect_path(cluster, "netfilter", "kube-vip.io/datapath")?;
    with_firewall(cluster, &nft("plain", FORWARD, &ban), |cluster| expect_ban(cluster, VIP4))
}

/// As ufw and Docker leave it. fail2ban inserts its bans ahead of kube-proxy's rules.
pub(super) fn closed_forward_chain(cluster: &mut Services) -> Result<()> {
    set_datapath(cluster, "fast")?;
    serve(cluster, &NODES)?;
    expect_path(cluster, "fast", "vip_datapath")?;

    let ban = format!("FORWARD -s {BANNED4} -j REJECT");
    // Those behind kube-proxy's rules do not concern Services.
    let later_ban = "FORWARD -s 192.0.2.1 -j DROP";
    let nodes = "FORWARD -s 10.77.0.8/29 -j ACCEPT";
    let commands = format!(
        "iptables -I {ban}; iptables -A {later_ban}; iptables -A {nodes}
         ip6tables -P FORWARD DROP; iptables -P FORWARD DROP"
    );

    let result = with_firewall(cluster, &commands, |cluster| {
        eventually(TIMEOUT, "the fallback to kube-proxy", || {
            let burst = Burst::new((VIP4, 80), COUNT).timeout(Duration::from_millis(300));
            cluster.client.connect(burst)?.expect_all(COUNT)
        })?;

        annotate(cluster, "datapath", "auto")?;
        expect_path(cluster, "netfilter", "filter FORWARD` forwards only")?;
        expect_ban(cluster, VIP4)?;
        expect_served(cluster, VIP6)
    });
    set_datapath(cluster, "auto")?;
    for rule in [&ban, later_ban, nodes] {
        on_all_nodes(cluster, &format!("iptables -D {rule}"))?;
    }
    result
}

/// The client's connections end at x1, so no node knows them, as after the reboot of their host.
pub(super) fn closed_input_chain(cluster: &mut Services) -> Result<()> {
    serve(cluster, &NODES)?;
    let client = cluster.lab.host("c1").clone();
    let stranger = cluster.lab.host("x1").clone();

    stranger.sysctl(&[
        ("net.ipv4.conf.all.arp_ignore", "1"),
        ("net.ipv4.conf.all.arp_announce", "2"),
    ])?;
    for vip in [VIP4, VIP6] {
        stranger.shell(&format!("ip address add {vip} dev lo"))?;
        client.shell(&format!("ip route add {vip} via {}", stranger.address_like(vip)))?;
    }
    let server = Server::start(&stranger, &[(VIP4, 80).into(), (VIP6, 80).into()])?;
    let connections = open(cluster);
    for vip in [VIP4, VIP6] {
        client.shell(&format!("ip route delete {vip}"))?;
        stranger.shell(&format!("ip address flush to {vip} dev lo"))?;
    }

    let rules = format!(
        "meta l4proto != tcp accept; ip saddr != {} accept; ip6 saddr != {} accept",
        client.v4(),
        client.v6()
    );
    let chain = nft("input", "type filter hook input priority 0; policy drop", &rules);
    with_firewall(cluster, &chain, |_| {
        // Unknown segments are dropped for a moment after a change of the table.
        std::thread::sleep(Duration::from_secs(3));

        for mut connection in connections? {
            let error = connection.who().err().context("an unknown connection was served")?;
            ensure!(format!("{error:#}").contains("reset"), "no reset: {error:#}");
        }
        Ok(())
    })?;

    drop(server);
    Ok(())
}

/// As `ufw route allow from CLIENT` writes it. A Service with policy Cluster shares the Pods.
pub(super) fn allow_list_with_policy_local(cluster: &mut Services) -> Result<()> {
    const LOCAL: &str = "10.77.0.111";

    serve(cluster, &NODES)?;
    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: {LOCAL}}}");
    cluster.serve_with("local", "web", &metadata, "externalTrafficPolicy: Local")?;
    let vip = LOCAL.parse()?;
    cluster.expect_all_pods(vip)?;

    let admit = format!("FORWARD -s {} -j ACCEPT", cluster.lab.host("c1").v4());
    let commands = format!("iptables -A {admit}; iptables -P FORWARD DROP");
    let result = with_firewall(cluster, &commands, |cluster| {
        expect_path(cluster, "netfilter", "filter FORWARD` forwards only")?;

        let denied = Burst::new((vip, 80), COUNT).source(BANNED4).at_once(COUNT);
        let report = cluster.client.connect(denied.timeout(Duration::from_secs(4)))?;
        ensure!(report.answers() == 0, "{BANNED4} was served by {:?}", report.by_host);

        for agent in &cluster.agents {
            let report = agent.cli(&["doctor", "default/local"])?;
            ensure!(report.contains("filter FORWARD"), "the chain is not named: {report}");
            ensure!(
                report.contains("admits the client") || report.contains("clients that it lists"),
                "all clients seem to fail: {report}"
            );

            let report = agent.cli(&["doctor", "default/web"])?;
            ensure!(!report.contains("got no answer"), "the wrong Service is blamed: {report}");

            let status = agent.cli(&["status"])?;
            ensure!(!status.contains("not ready"), "{status}");
        }
        expect_served(cluster, vip)
    });
    on_all_nodes(cluster, &format!("iptables -D {admit}"))?;
    result
}

pub(super) fn chain_like_firewalld(cluster: &mut Services) -> Result<()> {
    /// Outside the ephemeral range, so that no earlier burst has a flow from it.
    const SOURCE_PORT: u16 = 5000;

    set_datapath(cluster, "fast")?;
    serve(cluster, &NODES)?;
    expect_path(cluster, "fast", "vip_datapath")?;

    let rules = "ct state established,related accept; ct status dnat accept; reject with icmpx admin-prohibited";
    with_firewall(cluster, &nft("zones", FORWARD, rules), |cluster| {
        let client = cluster.lab.host("c1").clone();
        let ask = || ask_by_datagram(&client, (VIP4, 80).into(), SOURCE_PORT);
        ensure!(ask().is_err(), "the fast path has passed the chain");

        annotate(cluster, "datapath", "auto")?;
        expect_path(cluster, "netfilter", "zones")?;
        ask().context("the client that was rejected before")?;

        for node in NODES {
            cluster.agent(node).restart_with("vip_datapath", "auto")?;
            cluster.agent(node).wait_ready()?;
            cluster.expect_owner("10.77.0.110")?;
            expect_served(cluster, VIP4)?;
        }
        expect_served(cluster, VIP6)?;

        let report = cluster.agents[0].cli(&["doctor", "default/web"])?;
        ensure!(!report.contains("inet site"), "{report}");
        Ok(())
    })
}

/// A DNAT rule for all but the listed client stands in for Cilium.
pub(super) fn deny_list_of_cilium(cluster: &mut Services) -> Result<()> {
    let owner = cluster.server.holder("plndr-svcs-lock")?.context("no owner")?;
    serve(cluster, &[&owner])?;

    let change = json!({
        "metadata": {
            "annotations": { "service.cilium.io/src-ranges-policy": "deny" },
            "labels": { "service.kubernetes.io/service-proxy-name": "cilium" },
        },
        "spec": { "loadBalancerSourceRanges": [format!("{BANNED4}/32")] },
    });
    cluster.admin.merge("/api/v1/namespaces/default/services/web", &change)?;

    let pod = cluster.pods()[0].host().v4();
    let rule = format!(
        "ip saddr != {BANNED4} meta l4proto {{ tcp, udp }} th dport 80 dnat ip to {pod}:8080"
    );
    with_firewall(
        cluster,
        &nft("proxy", "type nat hook prerouting priority -110", &rule),
        |cluster| {
            expect_path(cluster, "proxy", "")?;
            eventually(TIMEOUT, "the deny list", || expect_ban(cluster, VIP4))
        },
    )
}

/// The owner's `pfifo_fast` has seconds of its own traffic waiting.
pub(super) fn full_queue(cluster: &mut Services) -> Result<()> {
    serve(cluster, &NODES)?;
    let owner = cluster.lab.host(&cluster.lab.owner_of(VIP4)?);
    let client = cluster.lab.host("c1");

    // The API server and the other node are not behind that queue.
    owner.shell(&format!(
        "tc qdisc add dev eth0 root handle 1: htb
         tc class add dev eth0 parent 1: classid 1:1 htb rate 400kbit
         tc qdisc add dev eth0 parent 1:1 pfifo_fast
         tc filter add dev eth0 parent 1: protocol all u32 match ether dst {} flowid 1:1
         ping -q -l 150 -c 150 -s 1400 -S 1000000 -W 0.01 {} >/dev/null 2>&1 &",
        client.mac(),
        client.v4()
    ))?;
    let backlog = || {
        let queues = owner.shell("tc -s -j qdisc show dev eth0 parent 1:1")?;
        let queues: serde_json::Value = serde_json::from_str(&queues)?;
        ensure!(queues[0]["qlen"].as_u64() > Some(60), "{queues}");
        Ok(())
    };

    let answers = eventually(TIMEOUT, "a backlog", backlog).and_then(|()| who_has(client, VIP4));
    owner.shell("tc qdisc delete dev eth0 root")?;
    ensure!(answers?.len() == 1, "the ARP reply waits in the queue");
    Connection::open(client, (VIP4, 80).into())?.who().map(drop)
}

/// A new port has a frontend before it has endpoints, so it changes its datapath along with its table.
pub(super) fn ban_on_new_ports(cluster: &mut Services) -> Result<()> {
    serve(cluster, &NODES)?;
    let client = cluster.lab.host("c1").clone();
    let ban = format!("ip saddr {} tcp dport 80-99 drop", client.v4());

    with_firewall(cluster, &nft("early", BEFORE_NAT, &ban), |cluster| {
        expect_path(cluster, "netfilter", "early")?;

        for port in 81..=90 {
            let ports = json!([{ "name": format!("p{port}"), "port": port, "targetPort": 8080 }]);
            let change = json!({ "spec": { "ports": ports } });
            cluster.admin.merge("/api/v1/namespaces/default/services/web", &change)?;

            client.in_net(|| {
                let started = Instant::now();
                while started.elapsed() < Duration::from_millis(500) {
                    let attempt =
                        TcpStream::connect_timeout(&(VIP4, port).into(), Duration::from_millis(1));
                    ensure!(attempt.is_err(), "a banned client has reached port {port}");
                }
                Ok(())
            })?;
        }
        Ok(())
    })
}

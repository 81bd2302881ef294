//! Verification of the paths between peers, with port security at the lab's switch.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{
    Agent, BACKEND_PORT, Balancer, Burst, Cluster, Connection, Lab, Services, Setup, TIMEOUT,
    Topology, Transport, VIPS, backends, eventually, web,
};
use serde_json::Value;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const NO_TUNNELS: &str = "ip protocol 4 drop; ip6 nexthdr 41 drop";

/// Filters what a host sends into the switch.
fn filter_port(lab: &Lab, host: &str, rules: &str) -> Result<()> {
    let chain = format!("type filter hook ingress device {host} priority 0; {rules};");
    let table = format!("table netdev ports {{ chain {host} {{ {chain} }}; }}\n");
    lab.wire().feed(&["nft", "-f", "-"], &table)
}

/// Lets a host send only from its own addresses and from `vips`.
pub(crate) fn secure_port(lab: &Lab, host: &str, vips: &[IpAddr]) -> Result<()> {
    let own = [lab.host(host).v4().into(), lab.host(host).v6().into()];
    let [v4, v6] = [true, false].map(|v4| {
        let allowed = own.iter().chain(vips).filter(|it| it.is_ipv4() == v4);
        allowed.map(IpAddr::to_string).collect::<Vec<_>>().join(", ")
    });
    let rules = format!("ip saddr != {{ {v4} }} drop; ip6 saddr != {{ ::, fe80::/10, {v6} }} drop");
    filter_port(lab, host, &rules)
}

fn path(peer: &Value) -> &str {
    match (peer["degraded"].is_string(), peer["verified"] == true, peer["way"].as_str()) {
        (true, false, _) if peer["reason"].is_string() => "nat",
        (true, true, Some("tunnel")) => "fallback tunnel",
        (false, true, Some(way)) => way,
        _ => "unverified",
    }
}

fn has_path(status: &Value, id: &str, expected: &str) -> bool {
    let peers = status["peers"].as_array().into_iter().flatten();
    let mut its = peers.filter(|peer| peer["id"] == id).peekable();
    its.peek().is_some() && its.all(|peer| path(peer) == expected)
}

fn await_path(agent: &mut Agent, peers: &[&str], expected: &str) -> Result<()> {
    let (started, host) = (Instant::now(), agent.host().name().to_owned());
    let what = format!("{expected} from {host} to {peers:?}");
    agent.wait_until(&what, |status| peers.iter().all(|id| has_path(status, id, expected)))?;
    println!("{what} after {:?}", started.elapsed());
    Ok(())
}

fn others(than: &str) -> Vec<&'static str> {
    NODES.into_iter().filter(|node| *node != than).collect()
}

fn expect_served(cluster: &Cluster, hosts: &[&str], sees_client: bool) -> Result<()> {
    for vip in VIPS {
        let report = cluster.client.connect(Burst::new((vip, 80), 90))?;
        report.expect_all(90)?;
        report.expect_even(hosts, 0.8)?;
        if sees_client {
            report.expect_client(cluster.host("c1").address_like(vip))?;
        }
    }
    Ok(())
}

/// One connection per IP family to the backend on a host.
fn connections_to(cluster: &Cluster, host: &str) -> Result<Vec<Connection>> {
    let open = |vip| {
        eventually(TIMEOUT, "a connection to that host", || {
            let mut connection = Connection::open(cluster.host("c1"), (vip, 80).into())?;
            ensure!(connection.who()?.host == host, "another host has answered");
            Ok(connection)
        })
    };
    VIPS.into_iter().map(open).collect()
}

#[test]
fn secured_ports_get_tunnels_before_and_after_failover() -> Result<()> {
    let lab = Lab::native(3, 2)?;
    NODES.iter().try_for_each(|node| secure_port(&lab, node, &VIPS))?;
    lab::electing_in(lab, web)?.explain(|cluster| {
        for node in NODES {
            await_path(cluster.agents.on(node), &others(node), "fallback tunnel")?;
        }
        expect_served(cluster, &NODES, true)?;
        let owner = cluster.lab.owner_of(VIPS[0])?;
        let survivors = others(&owner);
        let mut held = connections_to(cluster, survivors[0])?;
        held.extend(connections_to(cluster, survivors[1])?);
        held.iter_mut().try_for_each(|it| it.upload(10_000_000))?;
        for agent in cluster.agents.all() {
            let counters = &agent.status()?["counters"];
            ensure!(counters["address_conflict"].is_null(), "{counters}");
            ensure!(counters["too_big"].is_null(), "the MSS was not clamped: {counters}");
        }
        cluster.lab.unplug(&owner)?;
        cluster.lab.owner_other_than(&owner, VIPS[0])?;
        held.iter_mut().try_for_each(|it| it.echo("after the failover"))
    })
}

#[test]
fn a_path_degrades_step_by_step_and_recovers() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let adapt = |config: &mut lab::Config| {
        config.extra = "prometheusServer: \":2112\"\nprometheusDetails: true\n".into();
    };
    let balancers = web(&lab);
    Cluster::start_as(lab, &balancers, Setup { adapt, ..Setup::default() })?.explain(|cluster| {
        let expect_metric = |cluster: &Cluster, value: u8| {
            let (_, page) =
                cluster.host("n1").page((Ipv4Addr::LOCALHOST, 2112).into(), "/metrics")?;
            let series = r#"kube_vip_peer_path_degraded{address="10.77.0.12",host="n2"}"#;
            ensure!(page.contains(&format!("{series} {value}")), "{page}");
            Ok(())
        };
        await_path(cluster.agents.on("n1"), &["n2", "n3"], "link")?;
        let mut held = connections_to(cluster, "n2")?;

        // Only the owner's port: the peers must accept a tunnel that they do not need themselves.
        secure_port(&cluster.lab, "n1", &VIPS)?;
        await_path(cluster.agents.on("n1"), &["n2", "n3"], "fallback tunnel")?;
        await_path(cluster.agents.on("n2"), &["n1", "n3"], "link")?;
        expect_served(cluster, &NODES, true)?;
        held.iter_mut().try_for_each(|it| it.upload(10_000_000))?;
        expect_metric(cluster, 1)?;
        let text = cluster.agents.on("n1").cli(&["status"])?;
        ensure!(text.contains("forwarding to n2 through a tunnel"), "{text}");
        for node in ["n2", "n1"] {
            cluster.agents.on(node).process().kill()?;
            cluster.agents.on(node).restart()?;
            cluster.agents.on(node).wait_ready()?;
            await_path(cluster.agents.on("n1"), &["n2", "n3"], "fallback tunnel")?;
            held.iter_mut().try_for_each(|it| it.echo("after a restart"))?;
        }

        secure_port(&cluster.lab, "n3", &[])?;
        await_path(cluster.agents.on("n1"), &["n3"], "nat")?;
        expect_served(cluster, &NODES, false)?;
        held.iter_mut().try_for_each(|it| it.echo("still tunnelled"))?;

        filter_port(&cluster.lab, "n1", NO_TUNNELS)?;
        await_path(cluster.agents.on("n1"), &["n2", "n3"], "nat")?;
        expect_served(cluster, &NODES, false)?;
        let mut translated = connections_to(cluster, "n2")?;
        cluster.agents.on("n1").process().kill()?;
        cluster.agents.on("n1").restart()?;
        cluster.agents.on("n1").wait_ready()?;
        translated.iter_mut().try_for_each(|it| it.echo("while paths are probed again"))?;
        await_path(cluster.agents.on("n1"), &["n2", "n3"], "nat")?;

        cluster.lab.wire().shell("nft delete table netdev ports")?;
        await_path(cluster.agents.on("n1"), &["n2", "n3"], "link")?;
        translated.iter_mut().try_for_each(|it| it.echo("after the recovery"))?;
        expect_metric(cluster, 0)?;
        expect_served(cluster, &NODES, true)
    })
}

#[test]
fn stateful_firewalls_get_nat_only_where_connections_would_fail() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let hypervisors = lab.hypervisors()?;
    let balancers = web(&lab);
    Cluster::start(lab, &balancers)?.explain(|cluster| {
        let await_firewall = |agent: &mut Agent, host: &str| {
            let cause = format!("a stateful firewall in front of {host}");
            agent.wait_until(&cause, |status| {
                status["peers"].to_string().matches(&cause).count() == 2
            })
        };
        await_firewall(cluster.agents.on("n1"), "n1")?;
        expect_served(cluster, &["n1", "n2"], false)?;
        let mut held = connections_to(cluster, "n2")?;

        // On the direct path, the backend's firewall sees both directions.
        hypervisors[0].set_filtering(false)?;
        await_path(cluster.agents.on("n1"), &["n2"], "link")?;
        expect_served(cluster, &["n1", "n2"], true)?;

        // Through a tunnel, the backend's firewall misses the SYN.
        secure_port(&cluster.lab, "n1", &VIPS)?;
        await_firewall(cluster.agents.on("n1"), "n2")?;
        expect_served(cluster, &["n1", "n2"], false)?;

        cluster.agents.on("n1").process().kill()?;
        cluster.agents.on("n1").restart()?;
        cluster.agents.on("n1").wait_ready()?;
        expect_served(cluster, &["n1", "n2"], false)?;
        held.iter_mut().try_for_each(|connection| connection.echo("after all changes"))
    })
}

#[test]
fn one_stateful_firewall_for_all_hosts_degrades_nothing() -> Result<()> {
    const INVALID: &str = "table inet shared { chain forward { \
                           type filter hook forward priority 0; ct state invalid counter drop; }; }";

    let lab = Lab::native(2, 1)?;
    lab.wire().sysctl(&[
        ("net.bridge.bridge-nf-call-iptables", "1"),
        ("net.bridge.bridge-nf-call-ip6tables", "1"),
    ])?;
    lab.wire().run(&["nft", INVALID])?;

    let balancers = web(&lab);
    Cluster::start(lab, &balancers)?.explain(|cluster| {
        await_path(cluster.agents.on("n1"), &["n2"], "link")?;
        expect_served(cluster, &["n1", "n2"], true)?;

        let rules = cluster.lab.wire().shell("nft list table inet shared")?;
        ensure!(!rules.contains("packets 0 "), "the firewall has met no probe");
        ensure!(!cluster.agents.logs().contains("stateful"), "a path was degraded");
        Ok(())
    })
}

#[test]
fn firewalls_rp_filter_and_a_frozen_agent_degrade_nothing() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    for node in lab.nodes() {
        node.sysctl(&[
            ("net.ipv4.conf.all.rp_filter", "1"),
            ("net.ipv4.conf.eth0.rp_filter", "1"),
        ])?;
        crate::host::firewall::default_deny(node, "tcp dport 8080 accept")?;
    }
    let balancers = web(&lab);
    Cluster::start(lab, &balancers)?.explain(|cluster| {
        await_path(cluster.agents.on("n1"), &["n2"], "link")?;
        cluster.agents.on("n2").process().freeze()?;
        sleep(Duration::from_secs(5));
        let status = cluster.agents.on("n1").status()?;
        cluster.agents.on("n2").process().thaw()?;
        ensure!(has_path(&status, "n2", "link"), "{status}");
        await_path(cluster.agents.on("n2"), &["n1"], "link")?;
        expect_served(cluster, &["n1", "n2"], true)?;
        ensure!(!cluster.agents.logs().contains("forwarding to"), "a path was degraded");
        for node in cluster.lab.nodes() {
            let neighbours = node.shell("ip neighbour")?;
            let mut sources = ["192.0.0.8", "100::1", "10.77.0.100", "fd77::100"].into_iter();
            ensure!(!sources.any(|it| neighbours.contains(it)), "{neighbours}");
        }
        Ok(())
    })
}

#[test]
fn a_routed_peer_gets_nat_when_its_tunnel_is_filtered() -> Result<()> {
    const VIPS: [IpAddr; 2] = [
        IpAddr::V4(Ipv4Addr::new(10, 77, 1, 100)),
        IpAddr::V6(Ipv6Addr::new(0xfd77, 0, 0, 1, 0, 0, 0, 0x100)),
    ];
    let lab = Lab::new(&Topology::routed(&[&["n1", "c1"], &["n2"]])?.native())?;
    let web = Balancer::new("web", Transport::Tcp, 80, backends([lab.host("n2")], BACKEND_PORT));
    let setup = Setup { adapt: |config| config.vips = VIPS.to_vec(), ..Setup::default() };
    Cluster::start_as(lab, &[web], setup)?.explain(|cluster| {
        await_path(cluster.agents.on("n1"), &["n2"], "tunnel")?;
        filter_port(&cluster.lab, "n1", NO_TUNNELS)?;
        await_path(cluster.agents.on("n1"), &["n2"], "nat")?;
        let serve = |vip| cluster.client.connect(Burst::new((vip, 80), 90))?.expect_all(90);
        VIPS.into_iter().try_for_each(serve)
    })
}

#[test]
fn a_service_is_served_behind_secured_ports_with_one_event_per_node() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?;
    NODES.iter().try_for_each(|node| secure_port(&lab, node, &VIPS))?;
    Services::start_in(lab, &[])?.explain(|cluster| {
        NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
        let address = format!("annotations: {{kube-vip.io/loadbalancerIPs: \"{}\"}}", VIPS[0]);
        cluster.serve("web", "web", &address)?;
        cluster.expect_all_pods(VIPS[0])?;
        eventually(TIMEOUT, "one event per node", || {
            let events = cluster.admin.get("/api/v1/events?fieldSelector=reason%3DPathDegraded")?;
            let items = events["items"].as_array().into_iter().flatten();
            let mut nodes: Vec<_> =
                items.filter_map(|it| it["involvedObject"]["name"].as_str()).collect();
            nodes.sort_unstable();
            ensure!(nodes == NODES, "{events}");
            Ok(())
        })
    })
}

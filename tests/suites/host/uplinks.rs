//! Multiple uplinks, bridges, macvlans, and replies through an overlay. The planner's tests cover bonds and VLANs,
//! which the test kernel may lack.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agents, BACKEND_PORT, Balancer, Burst, Client, Cluster, Lab, OwnerPoller, Server, Setup,
    Stacked, TIMEOUT, Transport, VIPS, backends, by_quorum, eventually, expect_one_answer, outage,
    owner, web,
};
use serde_json::Value;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn setup(adapt: fn(&mut lab::Config)) -> Setup {
    Setup { adapt, ..Setup::default() }
}

fn text<'a>(value: &'a Value, what: &str) -> Result<&'a str> {
    value.as_str().with_context(|| format!("no {what}: {value}"))
}

/// Checks neighbour discovery, ping, TCP, UDP and closed ports on each VIP.
fn everything_works(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.host("c1").clone();
    for vip in VIPS {
        ensure!(owner(&client, vip)? == cluster.host("n1").mac(), "n1 does not answer for {vip}");
        client.run(&["ping", "-c1", "-W1", &vip.to_string()])?;
        let mut report = cluster.client.connect(Burst::new((vip, 80), 900).hold())?;
        println!("{report}");
        report.expect_all(900)?;
        report.expect_even(&NODES, 0.3)?;
        report.expect_client(client.address_like(vip))?;
        for name in NODES {
            let there = report.held.iter_mut().find(|(who, _)| who.host == name);
            let (_, connection) = there.context("no connection to this host")?;
            connection.upload(10_000_000).with_context(|| format!("{vip} to {name}"))?;
            connection.download(10_000_000).with_context(|| format!("{vip} from {name}"))?;
        }
        cluster.client.send(Burst::new((vip, 53), 600))?.expect_all(600)?;
        let refused = lab::Attempt::to(&client, (vip, 9999).into(), TIMEOUT)?;
        ensure!(refused == lab::Attempt::Refused, "{refused:?}");
    }
    Ok(())
}

fn balancers(lab: &Lab) -> Vec<Balancer> {
    let mut balancers = web(lab);
    balancers.push(Balancer::new("dns", Transport::Udp, 53, backends(lab.nodes(), BACKEND_PORT)));
    balancers
}

fn on_top_of_eth0(device: Stacked, adapt: fn(&mut lab::Config)) -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    lab.nodes().try_for_each(|node| node.stack(device))?;
    let balancers = balancers(&lab);
    let before = lab.host("n2").snapshot()?;
    Cluster::start_as(lab, &balancers, setup(adapt))?.explain(|cluster| {
        for name in NODES {
            let status = cluster.agents.on(name).status()?;
            let uplink = &status["uplinks"][0];
            ensure!(uplink["name"] == device.name(), "{uplink}");
            ensure!(uplink["xdp"] == "tc" && uplink["egress"] == "tcx", "{uplink}");
            let reason = text(&uplink["reason"], "reason")?;
            ensure!(reason.contains("no native XDP"), "{reason}");
        }
        everything_works(cluster)?;
        ensure!(cluster.agents.on("n2").stop()?.success());
        before.expect_same(&cluster.host("n2").snapshot()?)
    })
}

#[test]
fn a_bridge_is_an_uplink() -> Result<()> {
    on_top_of_eth0(Stacked::Bridge, |config| {
        config.interface = "br0";
        config.xdp_mode = "auto";
    })
}

#[test]
fn a_macvlan_is_an_uplink() -> Result<()> {
    on_top_of_eth0(Stacked::Macvlan, |config| {
        config.interface = "mv0";
        config.xdp_mode = "auto";
    })
}

#[test]
fn unavailable_native_xdp_is_reported_and_the_kernel_answers() -> Result<()> {
    let lab = Lab::native(1, 1)?;
    let node = lab.host("n1");
    node.stack(Stacked::Macvlan)?;
    let mut config = lab::Config::of(&lab, node, &web(&lab));
    config.interface = "mv0";
    let mut agent = lab::Agent::start(node, &config)?;
    let status = agent.wait_until("held", |status| status["vips"][1]["held"] == true)?;
    let uplink = &status["uplinks"][0];
    ensure!(uplink["xdp"] == "none" && uplink["egress"] == "tcx", "{uplink}");
    ensure!(text(&uplink["reason"], "reason")?.contains("native"), "{uplink}");
    for vip in VIPS {
        ensure!(owner(lab.host("c1"), vip)? == node.mac(), "n1 does not answer for {vip}");
    }
    Ok(())
}

#[test]
fn no_uplink_keeps_native_xdp_if_one_lacks_it() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");
    // A tap has native XDP, a VXLAN has not.
    node.shell(
        "ip tuntap add tap0 mode tap; ip link set tap0 up; \
         ip addr add 10.77.50.1/24 dev tap0; ip addr add fd77:50::1/64 dev tap0 nodad",
    )?;
    lab.overlay("vx0", &["n1"])?;
    let mut config = lab::Config::of(&lab, node, &web(&lab));
    config.interface = "tap0";
    config.xdp_mode = "auto";
    let mut agent = lab::Agent::start(node, &config)?;
    agent.wait_until("native", |status| status["uplinks"][0]["xdp"] == "native")?;
    config.interface = "tap0,vx0";
    agent.rewrite(&config)?;
    let both = |status: &Value| {
        (0..2).all(|at| status["uplinks"][at]["xdp"] == "tc") && super::has_applied_its_plan(status)
    };
    let status = agent.wait_until("TC", both)?;
    let reason = text(&status["uplinks"][0]["reason"], "reason")?;
    ensure!(reason.contains("vx0 uses TC"), "{reason}");
    // Both stay on TC after a restart, regardless of attach order.
    agent.process().kill()?;
    agent.restart()?;
    agent.wait_until("TC", both)?;
    // As the only uplink, tap0 returns to native XDP.
    config.interface = "tap0";
    agent.rewrite(&config)?;
    agent.wait_until("native", |status| status["uplinks"][0]["xdp"] == "native")?;
    ensure!(agent.stop()?.success());
    Ok(())
}

/// Peers and backends on the second network: what arrives at eth0 leaves through eth1.
fn two_uplinks(adapt: fn(&mut lab::Config), mode: &str) -> Result<()> {
    let lab = if mode == "tc" { Lab::bridge(3, 2)? } else { Lab::native(3, 2)? };
    lab.side_network(&["n1", "n2", "n3", "c2"])?;
    let sides: Vec<SocketAddr> = lab
        .nodes()
        .flat_map(|node| node.side_addresses().map(|ip| SocketAddr::new(ip, BACKEND_PORT)))
        .collect();
    let servers: Vec<_> = lab
        .nodes()
        .map(|node| {
            let at = node.side_addresses().map(|ip| SocketAddr::new(ip, BACKEND_PORT));
            Server::start(node, &at)
        })
        .collect::<Result<_>>()?;
    let balancers = vec![
        Balancer::new("web", Transport::Tcp, 80, sides.clone()),
        Balancer::new("dns", Transport::Udp, 53, sides),
    ];
    let mut agents = Agents::start_as(&lab, &balancers, setup(adapt))?;
    let mut test = || -> Result<()> {
        let status = agents.on("n1").status()?;
        for (at, name) in [(0, "eth0"), (1, "eth1")] {
            let uplink = &status["uplinks"][at];
            ensure!(uplink["name"] == name && uplink["xdp"] == mode, "{uplink}");
        }
        let strict = |agents: &mut Agents| -> Result<bool> {
            Ok(agents.on("n1").status()?["notices"].to_string().contains("eth1.rp_filter is 1"))
        };
        ensure!(!strict(&mut agents)?);
        lab.host("n1").sysctl(&[("net.ipv4.conf.eth1.rp_filter", "1")])?;
        ensure!(strict(&mut agents)?, "a strict rp_filter is not reported");
        lab.host("n1").sysctl(&[("net.ipv4.conf.eth1.rp_filter", "2")])?;
        let (near, far) = (lab.host("c1"), lab.host("c2"));
        // Backends send ARP requests from the second network, and c1 answers only senders that it has a route to.
        near.shell("ip route add default dev eth0")?;
        for vip in VIPS {
            // c2 reaches the VIP over the second network.
            let length = if vip.is_ipv4() { 32 } else { 128 };
            far.shell(&format!("ip route replace {vip}/{length} dev eth1"))?;
            let [v4, v6] = far.side_addresses();
            let side = if vip.is_ipv4() { v4 } else { v6 };
            for (host, seen) in [(near, near.address_like(vip)), (far, side)] {
                both_protocols(host, vip, seen).with_context(|| format!("{host:?} to {vip}"))?;
            }
            let entry = far.run(&["ip", "neigh", "show", "to", &vip.to_string(), "dev", "eth1"])?;
            let mac = lab.host("n1").side_mac().to_string();
            ensure!(entry.contains(&mac), "the owner answered with another address: {entry}");
        }
        let link = lab.host("n1").counters("eth1")?;
        ensure!(link.tx_frames > 2000, "little went through n1's eth1: {link:?}");
        Ok(())
    };
    let result = test();
    drop(servers);
    result.map_err(|error| {
        let status = agents.all().iter().map(|agent| agent.cli(&["status", "-o", "wide"]));
        let status = status.map(Result::unwrap_or_default).collect::<String>();
        anyhow::anyhow!("{error:#}\n{}\n{status}", agents.logs())
    })
}

fn both_protocols(host: &lab::Host, vip: IpAddr, seen: IpAddr) -> Result<()> {
    let client = Client::start(host)?;
    let mut report = client.connect(Burst::new((vip, 80), 600).hold())?;
    println!("{report}");
    report.expect_all(600)?;
    report.expect_even(&NODES, 0.35)?;
    report.expect_client(seen)?;
    for name in NODES {
        let there = report.held.iter_mut().find(|(who, _)| who.host == name);
        let (_, connection) = there.context("no connection to this host")?;
        connection.upload(5_000_000).with_context(|| format!("to {name}"))?;
        connection.download(5_000_000).with_context(|| format!("from {name}"))?;
    }
    client.send(Burst::new((vip, 53), 300))?.expect_all(300)
}

/// Puts peers and backends on the second network. The first network's addresses stay listed for the owner's
/// announcements there.
fn on_both(config: &mut lab::Config) {
    config.interface = "eth0,eth1";
    let side = |address: &IpAddr| match address {
        IpAddr::V4(v4) => {
            let [a, b, _, d] = v4.octets();
            IpAddr::from([a, b, 200, d])
        }
        IpAddr::V6(v6) => {
            let [a, _, _, _, .., h] = v6.segments();
            IpAddr::from([a, 0, 0, 200, 0, 0, 0, h])
        }
    };
    for peer in config.remotes.iter_mut().chain([&mut config.local]) {
        peer.addresses = peer.addresses.iter().map(side).chain(peer.addresses.clone()).collect();
    }
}

#[test]
fn frames_cross_from_one_native_uplink_to_another() -> Result<()> {
    two_uplinks(on_both, "native")
}

#[test]
fn frames_cross_from_one_tc_uplink_to_another() -> Result<()> {
    two_uplinks(on_both, "tc")
}

#[test]
fn frames_cross_from_one_generic_uplink_to_another() -> Result<()> {
    two_uplinks(
        |config| {
            on_both(config);
            config.xdp_mode = "generic";
        },
        "generic",
    )
}

#[test]
fn a_vip_leaves_a_host_that_loses_its_uplink_but_not_its_peers() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    lab.side_network(&NODES)?;
    let balancers = web(&lab);
    // Raft runs over the second network; clients are on the first.
    let adapt = |config: &mut lab::Config| {
        on_both(config);
        by_quorum(config);
    };
    Cluster::start_as(lab, &balancers, setup(adapt))?.explain(|cluster| {
        for vip in VIPS {
            let lost = eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(vip))?;
            let questions = OwnerPoller::start(cluster.host("c1"), vip)?;
            std::thread::sleep(Duration::from_millis(200));
            let from = Instant::now();
            cluster.lab.unplug(&lost)?;
            let next = cluster.lab.owner_other_than(&lost, vip)?;
            let to = Instant::now();
            // The host remains a healthy Raft member.
            let status = cluster.agents.on(&lost).status()?;
            ensure!(status["quorum"]["trouble"].is_null(), "{}", status["quorum"]);
            cluster.lab.plug_in(&lost)?;
            std::thread::sleep(Duration::from_secs(1));
            let questions = questions.finish()?;
            expect_one_answer(&questions)?;
            println!("{vip} went from {lost} to {next}: {:?}", outage(&questions, from, to)?);
            // On a loaded machine the VIP may move again, to the third host.
            ensure!(cluster.lab.owner_of(vip)? != lost, "{vip} went back");
        }
        Ok(())
    })
}

#[test]
fn leftovers_on_a_former_uplink_are_removed() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    lab.side_network(&["n1"])?;
    let node = lab.host("n1");
    let before = node.snapshot()?;
    let mut config = lab::Config::of(&lab, node, &web(&lab));
    config.interface = "eth0,eth1";
    // Otherwise eth1 would keep the balancer, as a side device.
    config.extra = "replyDevices: []\n".into();
    let mut agent = lab::Agent::start(node, &config)?;
    agent.wait_until("both", |status| status["uplinks"][1]["xdp"] == "tc")?;
    // Remove and add eth1 at runtime.
    config.interface = "eth0";
    agent.rewrite(&config)?;
    agent.wait_until("one", |status| {
        status["uplinks"].as_array().is_some_and(|all| all.len() == 1)
    })?;
    ensure!(!node.has_balancer("eth1")?, "the program stays on eth1");
    config.interface = "eth0,eth1";
    agent.rewrite(&config)?;
    agent.wait_until("both", |status| status["uplinks"][1]["xdp"] == "tc")?;
    agent.process().kill()?;
    ensure!(node.has_balancer("eth1")?, "nothing was pinned");
    config.interface = "eth0";
    agent.rewrite(&config)?;
    agent.restart()?;
    agent.wait_until("ready", |status| status["ready"] == true)?;
    ensure!(!node.has_balancer("eth1")?, "the program of the killed agent stays on eth1");
    ensure!(node.has_balancer("eth0")?);
    ensure!(agent.stop()?.success());
    before.expect_same(&node.snapshot()?)
}

/// The client's network is reached through an overlay, so replies leave there.
fn overlay(name: &'static str, adapt: fn(&mut lab::Config)) -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    lab.overlay(name, &["n1", "n2", "n3", "c1"])?;
    let balancers = balancers(&lab);
    Cluster::start_as(lab, &balancers, setup(adapt))?.explain(|cluster| {
        let device = cluster.agents.on("n2").status()?["reply_devices"][0].clone();
        ensure!(device["name"] == name && device["egress"] == "tcx", "{device}");
        let client = cluster.host("c1").clone();
        let [v4, v6] = client.overlay_addresses();
        for (vip, source) in VIPS.into_iter().zip([v4, v6]) {
            let burst = || Burst::new((vip, 80), 300).source(source).hold();
            let mut report = cluster.client.connect(burst())?;
            report.expect_all(300)?;
            report.expect_even(&NODES, 0.5)?;
            report.expect_client(source)?;
            for (who, connection) in report.held.iter_mut().take(6) {
                connection.upload(1_000_000).with_context(|| format!("{vip} to {who:?}"))?;
                connection.download(1_000_000).with_context(|| format!("{vip} from {who:?}"))?;
            }
            let report = cluster.client.send(Burst::new((vip, 53), 300).source(source))?;
            report.expect_all(300)?;
        }
        let link = cluster.host("n2").counters(name)?;
        ensure!(link.tx_frames > 500, "replies did not leave through {name}: {link:?}");
        Ok(())
    })
}

#[test]
fn replies_through_a_vxlan_are_rewritten() -> Result<()> {
    overlay("flannel.1", |_| ())
}

#[test]
fn replies_through_a_device_that_the_file_names_are_rewritten() -> Result<()> {
    overlay("wide7", |config| config.extra = "replyDevices: [\"wide*\"]\n".to_owned())
}

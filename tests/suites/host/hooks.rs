//! The choice of ingress hook, and programs of other products on the same interface.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use lab::{
    Agent, Attempt, BACKEND_PORT, Balancer, Burst, Cluster, Config, Connection, Entry, Foreign,
    Host, Lab, Launch, Mac, Server, Services, Setup, TIMEOUT, Topology, Transport, VIPS,
    arp_request, backends, eventually, owner, web,
};

/// Repeats `step` in another thread for as long as `test` runs.
fn repeating(
    mut step: impl FnMut() -> Result<()> + Send,
    test: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let background = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                step()?;
                thread::sleep(Duration::from_millis(1));
            }
            Ok(())
        });
        let result = test();
        done.store(true, Ordering::Relaxed);
        result.and(background.join().map_err(|_| anyhow!("the background thread panicked"))?)
    })
}

fn expect_served(cluster: &Cluster) -> Result<()> {
    let nodes: Vec<_> = cluster.lab.nodes().map(Host::name).collect();
    VIPS.into_iter().try_for_each(|vip| {
        let report = cluster.client.connect(Burst::new((vip, 80), 120))?;
        report.expect_all(120)?;
        report.expect_even(&nodes, 0.6)
    })
}

/// Opens connections, and returns a step that uses each of them.
fn open_connections(cluster: &Cluster) -> Result<impl FnMut() -> Result<()> + use<>> {
    let mut held = Vec::new();
    for vip in VIPS {
        held.append(&mut cluster.client.connect(Burst::new((vip, 80), 10).hold())?.held);
    }
    ensure!(held.len() == 20);
    Ok(move || held.iter_mut().try_for_each(|(_, connection)| connection.echo("still here")))
}

fn transfer(client: &Host, target: SocketAddr, bytes: u64) -> Result<()> {
    let result = Connection::open(client, target)
        .and_then(|mut it| it.upload(bytes).and_then(|()| it.download(bytes)));
    result.with_context(|| format!("from {} to {target}", client.name()))
}

fn wait_for_hook(agent: &mut Agent, hook: &str, reason: &str) -> Result<()> {
    let status = agent.wait_until(hook, |status| {
        status["uplinks"][0]["xdp"] == hook && super::has_applied_its_plan(status)
    })?;
    let uplink = &status["uplinks"][0];
    ensure!(uplink["reason"].as_str().unwrap_or_default().contains(reason), "{uplink}");
    Ok(())
}

/// `attach` puts foreign programs first that end both chains: before the agents start, and again later.
fn runs_before_foreign_programs<T>(
    launch: Launch,
    attach: impl Fn(&Host) -> Result<T>,
) -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let _earlier = lab.nodes().map(&attach).collect::<Result<Vec<_>>>()?;
    let balancers = web(&lab);
    // Without CAP_SYS_ADMIN an agent cannot open other products' programs.
    let capabilities = "-all,+net_admin,+net_raw,+bpf,+perfmon";
    let launch =
        launch.through(&["setpriv", "--inh-caps", capabilities, "--bounding-set", capabilities]);
    Cluster::start_as(lab, &balancers, Setup { launch, ..Setup::default() })?.explain(|cluster| {
        let [IpAddr::V4(vip), _] = VIPS else { unreachable!("the first VIP is IPv4") };
        let standby = cluster.host("n2").clone();
        let is_fenced =
            || standby.send_frame("eth0", &arp_request(standby.mac(), vip, vip)).is_err();
        expect_served(cluster)?;
        ensure!(is_fenced(), "n2 announced the VIP");

        // n2 then runs the programs that its predecessor has loaded.
        cluster.agents.on("n2").restart()?;
        cluster.agents.on("n2").wait_for(&balancers)?;

        let _later = cluster.lab.nodes().map(&attach).collect::<Result<Vec<_>>>()?;
        eventually(3 * TIMEOUT, "our programs to be first again", || {
            // Clients alone do not show it, because n1 reaches n2's server by NAT until then.
            expect_served(cluster)?;
            ensure!(is_fenced(), "n2 announced the VIP");
            Ok(())
        })?;

        let hooks =
            standby.shell("tc filter show dev eth0 ingress; tc filter show dev eth0 egress")?;
        ensure!(hooks.lines().filter(|it| it.contains("kube_vip")).count() <= 2, "{hooks}");
        ensure!(cluster.agents.on("n2").stop()?.success() && !standby.has_balancer("eth0")?);
        Ok(())
    })
}

#[test]
fn our_programs_run_before_foreign_ones_at_tcx() -> Result<()> {
    runs_before_foreign_programs(Launch::default(), |node| node.foreign_tcx("eth0"))
}

#[test]
fn our_programs_run_before_foreign_ones_at_clsact() -> Result<()> {
    runs_before_foreign_programs(
        Launch::default().environment("KUBE_VIP_EGRESS", "clsact"),
        |node| {
            node.shell(
                "tc qdisc replace dev eth0 clsact; for way in ingress egress; do \
             tc filter add dev eth0 $way priority 1 bpf direct-action bytecode '1,6 0 0 0'; done",
            )
        },
    )
}

#[test]
fn auto_leaves_xdp_to_other_products() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");
    // A tap has native XDP.
    node.shell(
        "ip tuntap add tap0 mode tap; ip link set tap0 up; \
         ip addr add 10.77.50.1/24 dev tap0; ip addr add fd77:50::1/64 dev tap0 nodad",
    )?;
    let foreign = node.foreign_xdp("tap0", Foreign::Pass)?;
    let program = node.xdp_program("tap0")?;
    let mut agent =
        Agent::start(node, &Config { interface: "tap0", ..Config::of(&lab, node, &web(&lab)) })?;
    wait_for_hook(&mut agent, "tc", "another XDP program")?;
    ensure!(node.xdp_program("tap0")? == program, "the foreign program was replaced");

    drop(foreign);
    agent.process().kill()?;
    agent.restart()?;
    wait_for_hook(&mut agent, "native", "")?;
    ensure!(node.pins()?.iter().all(|pin| !pin.contains("ingress/tcx")), "both hooks are attached");

    node.shell("ip link add cali0123 type veth")?;
    wait_for_hook(&mut agent, "tc", "Calico")?;
    ensure!(node.xdp_program("tap0")?.is_none(), "Calico would keep trying to remove the program");

    // This directory is the only sign of Felix on a Canal node without Pods.
    agent.process().kill()?;
    node.shell("ip link del cali0123; mkdir -p /sys/fs/bpf/calico/xdp")?;
    agent.restart()?;
    wait_for_hook(&mut agent, "tc", "Calico")
}

#[test]
fn hooks_interoperate_and_change_without_losing_a_connection() -> Result<()> {
    Cluster::run_native(2, web, |cluster| {
        repeating(open_connections(cluster)?, || {
            for (name, xdp_mode) in
                [("n1", "tc"), ("n2", "generic"), ("n2", "tc"), ("n1", "generic"), ("n1", "native")]
            {
                let config = Config {
                    xdp_mode,
                    ..Config::of(&cluster.lab, cluster.host(name), &web(&cluster.lab))
                };
                cluster.agents.on(name).rewrite(&config)?;
                wait_for_hook(cluster.agents.on(name), xdp_mode, "")?;
                expect_served(cluster).with_context(|| format!("{name} at {xdp_mode}"))?;
            }
            Ok(())
        })
    })
}

#[test]
fn nat_works_between_links_with_and_without_offloads() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 2)?.and("x1")?.and("x2")?.untouched())?;
    for name in ["c2", "x2"] {
        lab.wire().run(&["ethtool", "-K", name, "tx", "off"])?;
        lab.host(name).shell("ethtool -K eth0 rx off tx off")?;
    }
    let hosts = [("x1", 81), ("x2", 82)];
    let _servers = hosts
        .iter()
        .map(|(name, _)| Server::on_port(lab.host(name), BACKEND_PORT))
        .collect::<Result<Vec<_>>>()?;
    let balancers = hosts.map(|(name, port)| {
        Balancer::new(name, Transport::Tcp, port, backends([lab.host(name)], BACKEND_PORT))
    });
    Cluster::start(lab, &balancers)?.explain(|cluster| {
        for target in
            VIPS.into_iter().flat_map(|vip| hosts.map(|(_, port)| SocketAddr::new(vip, port)))
        {
            ["c1", "c2"]
                .iter()
                .try_for_each(|client| transfer(cluster.host(client), target, 5_000_000))?;
        }
        Ok(())
    })
}

#[test]
fn flooded_frames_for_a_balanced_port_do_not_reach_later_programs() -> Result<()> {
    let on_owner = |lab: &Lab| {
        vec![Balancer::new("web", Transport::Tcp, 80, backends([lab.host("n1")], BACKEND_PORT))]
    };
    Cluster::run(2, on_owner, |cluster| {
        let (client, bystander) = (cluster.host("c1"), cluster.host("n2"));
        // This hook follows TC, where another load balancer would be.
        let rules = "table netdev later { chain in { type filter hook ingress device eth0 priority 0\n\
                     tcp dport 80 counter\ntcp dport 22 counter\n}\n}\n";
        bystander.feed(&["nft", "-f", "-"], rules)?;
        for vip in VIPS {
            // A switch floods frames for an owner that it has lost.
            client.believe(vip, Mac([2, 0x77, 9, 9, 9, 9]), Entry::Permanent)?;
            for port in [80, 22] {
                Attempt::to(client, (vip, port).into(), Duration::from_millis(200))?;
            }
        }
        let seen = bystander.shell("nft list table netdev later")?;
        ensure!(
            seen.contains("80 counter packets 0 ") && !seen.contains("22 counter packets 0 "),
            "{seen}"
        );
        // n2 would forward them, and n1 deliver them.
        for node in ["n1", "n2"] {
            let status = cluster.agents.on(node).status()?;
            ensure!(status["counters"]["flooded"].as_u64() >= Some(2), "{node}: {status}");
        }
        Ok(())
    })
}

#[test]
fn a_device_without_an_ethernet_header_is_an_uplink() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 1)?.and("x1")?)?;
    let (node, client) = (lab.host("n1").clone(), lab.host("c1").clone());
    let [near, far] = [node.tun("tun0", libc::IFF_TUN)?, client.tun("tun0", libc::IFF_TUN)?];
    for (host, n) in [(&node, 1), (&client, 2)] {
        host.shell(&format!("ip link set tun0 up; ip addr add 10.77.60.{n}/24 dev tun0; ip addr add fd77:60::{n}/64 dev tun0 nodad"))?;
    }
    client.shell(
        "ip link set eth0 down; ip route add default dev tun0; ip -6 route add default dev tun0",
    )?;
    let copy = |mut from: &File, mut to: &File| -> Result<()> {
        let mut packet = [0; 1500];
        while let Ok(length) = from.read(&mut packet) {
            to.write_all(&packet[..length])?;
        }
        Ok(())
    };
    let _server = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    let mut balancers = web(&lab);
    balancers.push(Balancer::new(
        "nat",
        Transport::Tcp,
        81,
        backends([lab.host("x1")], BACKEND_PORT),
    ));
    let setup = Setup { adapt: |config| config.interface = "eth0,tun0", ..Setup::default() };
    Cluster::start_as(lab, &balancers, setup)?.explain(|_| {
        repeating(
            || copy(&near, &far).and(copy(&far, &near)),
            || {
                for vip in VIPS {
                    client.run(&["ping", "-c1", "-W5", &vip.to_string()])?;
                    transfer(&client, (vip, 80).into(), 500_000)?;
                    transfer(&client, (vip, 81).into(), 500_000)?;
                    transfer(&client, (node.address_like(vip), BACKEND_PORT).into(), 1000)?;
                }
                Ok(())
            },
        )
    })
}

const SERVICE: &str = "10.77.0.110";

#[test]
fn services_survive_a_first_start_and_a_stacked_interface() -> Result<()> {
    let mut cluster = Services::start(&[])?;
    for node in ["n1", "n2", "n3"] {
        cluster.run_pod(node, "web")?;
    }
    cluster.serve(
        "web",
        "web",
        &format!("annotations: {{kube-vip.io/loadbalancerIPs: {SERVICE}}}"),
    )?;
    cluster.explain(|cluster| {
        cluster.expect_all_pods(SERVICE.parse()?)?;
        first_start_delays_no_connection(cluster).context("a first start")?;
        stacked_interface_disturbs_no_service(cluster).context("a Service on a macvlan")
    })
}

fn first_start_delays_no_connection(cluster: &mut Services) -> Result<()> {
    let (vip, client) = (SERVICE.parse()?, cluster.lab.host("c1").clone());
    let standby = if cluster.lab.owner_of(vip)? == "n1" { "n2" } else { "n1" };
    ensure!(cluster.agent(standby).stop()?.success());
    let connect = || Connection::open(&client, (vip, 80).into())?.who().map(drop);
    eventually(TIMEOUT, "NAT to the node without an agent", || {
        (0..30).try_for_each(|_| connect())
    })?;
    let timeouts = || client.shell("nstat -asz TcpExtTCPTimeouts");
    let before = timeouts()?;
    repeating(connect, || {
        cluster.agent(standby).restart()?;
        let has_served = |status: &serde_json::Value| {
            status["counters"]["delivered_for_peer"].as_u64() > Some(100)
        };
        cluster.agent(standby).wait_until("forwarded connections", has_served).map(drop)
    })?;
    ensure!(timeouts()? == before, "the client had to retransmit: {before} {}", timeouts()?);
    Ok(())
}

fn stacked_interface_disturbs_no_service(cluster: &mut Services) -> Result<()> {
    const UPPER: &str = "10.77.70.110";
    let client = cluster.lab.host("c1").clone();
    client.shell("ip addr add 10.77.70.201/24 dev eth0")?;
    for node in cluster.lab.nodes() {
        let n = node.v4().octets()[3];
        node.shell(&format!(
            "ip link add mv0 link eth0 address 02:77:70:00:00:{n} type macvlan mode bridge; ip link set mv0 up; \
             ip addr add 10.77.70.{n}/24 dev mv0"
        ))?;
        node.sysctl(&[
            ("net.ipv4.conf.eth0.rp_filter", "1"),
            ("net.ipv4.conf.mv0.rp_filter", "1"),
        ])?;
    }
    let target = SocketAddr::new(SERVICE.parse()?, 80);
    repeating(
        || transfer(&client, target, 1000),
        || {
            let annotations = format!(
                "annotations: {{kube-vip.io/loadbalancerIPs: {UPPER}, kube-vip.io/serviceInterface: mv0}}"
            );
            cluster.serve("upper", "web", &annotations)?;
            let upper = SocketAddr::new(UPPER.parse()?, 80);
            eventually(2 * TIMEOUT, "the Service on the macvlan", || {
                client.forget(upper.ip())?;
                (0..30).try_for_each(|_| transfer(&client, upper, 1000))
            })?;
            let answering = owner(&client, upper.ip())?;
            ensure!(answering.0[2] == 0x70, "{answering} is not the macvlan's address");
            Ok(())
        },
    )
}

//! Two hosts with VRRP and no secret, as in the guide. n1 is the master.

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{
    Agent, Arrivals, BACKEND_PORT, BackendReply, Burst, Client, Connection, Host, Lab, TIMEOUT,
    VIPS, ask_by_datagram, eventually,
};

use super::{balancer, file, peer, serve, wait_for_backends, wait_for_vips, with_agents};

fn vrrp_file(host: &Host, keys: &str) -> String {
    let priority = if host.name() == "n1" { 150 } else { 100 };
    file(
        host,
        &format!("vrrp: {{id: 51, version: 3, interval: 300ms, priority: {priority}}}, {keys}"),
    )
}

/// The keys of hosts that list each other.
fn listed(lab: &Lab, balancers: &str) -> String {
    let [n1, n2] = ["n1", "n2"].map(|name| peer(lab.host(name)));
    format!("remotePeers: [{n1}, {n2}], loadBalancers: [{balancers}]")
}

fn with_pair(lab: &Lab, keys: &str, test: impl FnOnce(&mut [Agent]) -> Result<()>) -> Result<()> {
    let agents = lab.nodes().map(|host| Agent::start_with(host, &vrrp_file(host, keys)));
    with_agents(agents.collect::<Result<_>>()?, |agents| {
        wait_for_backends(&mut agents[1])?;
        wait_for_vips(&mut agents[0])?;
        test(agents)
    })
}

/// Opens connections to all `servers`, once n2's server gets them without NAT.
fn open_to(
    lab: &Lab,
    servers: &[&str],
    address: IpAddr,
) -> Result<Vec<(BackendReply, Connection)>> {
    let client = Client::start(lab.host("c1"))?;
    let own = client.host().address_like(address);

    eventually(TIMEOUT, "connections to all servers", || {
        let report = client.connect(Burst::new((address, 80), 40).hold())?;
        report.expect_all(40)?;
        ensure!(report.by_host.keys().eq(servers), "{report}");
        ensure!(report.held.iter().all(|(who, _)| who.host != "n2" || who.client.ip() == own));
        Ok(report.held)
    })
}

fn expect_open(connections: &mut [(BackendReply, Connection)], when: &str) -> Result<()> {
    for (who, connection) in connections {
        connection.echo(when).with_context(|| format!("{when}: {who:?}"))?;
    }
    Ok(())
}

pub(super) fn hosts_without_a_list_hash_alike(lab: &Lab) -> Result<()> {
    let client = lab.host("c1");
    let mut sources: Vec<IpAddr> = Vec::new();
    for number in 220..232 {
        let (v4, v6) = (format!("10.77.0.{number}"), format!("fd77::{number}"));
        // Neither may become the client's usual source.
        client.shell(&format!(
            "ip addr add {v4}/32 dev eth0; ip addr add {v6}/128 dev eth0 nodad preferred_lft 0"
        ))?;
        sources.extend([v4.parse::<IpAddr>()?, v6.parse()?]);
    }

    let servers = || -> Result<Vec<String>> {
        let mut names = Vec::new();
        for source in &sources {
            let target = SocketAddr::new(VIPS[usize::from(source.is_ipv6())], 80);
            let source = Some(SocketAddr::new(*source, 0));
            names.push(Connection::open_from(client, target, source, TIMEOUT)?.who()?.host);
        }
        Ok(names)
    };

    let port = balancer(lab, &["x1", "x2"], "bindToVip: true, sessionAffinity: ClientIP");
    with_pair(lab, &format!("loadBalancers: [{port}]"), |agents| {
        let before = servers()?;
        agents[0].stop()?;
        wait_for_vips(&mut agents[1])?;

        let after = eventually(TIMEOUT, "answers after the failover", servers)?;
        ensure!(before == after, "{before:?} became {after:?}");
        Ok(())
    })
}

pub(super) fn no_client_is_refused_when_the_standbys_server_stops(lab: &Lab) -> Result<()> {
    let _of_master = serve(lab, "n1")?;
    let of_standby = serve(lab, "n2")?;

    with_pair(lab, &listed(lab, &balancer(lab, &["n1", "n2"], "bindToVip: true")), |_| {
        for vip in VIPS {
            open_to(lab, &["n1", "n2"], vip)?;
        }

        drop(of_standby);
        let clients = VIPS.map(|vip| Arrivals::start(lab.host("c1"), (vip, 80), 50));
        sleep(Duration::from_millis(1500));
        let mut passed_on = Vec::new();
        for vip in VIPS {
            passed_on.extend(open_to(lab, &["n1"], vip)?);
        }
        for arrivals in clients {
            let counts = arrivals?.finish()?;
            println!("{counts:?}");
            ensure!(counts.refused + counts.unanswered + counts.cut_off == 0, "{counts:?}");
        }

        let _of_standby = serve(lab, "n2")?;
        for vip in VIPS {
            open_to(lab, &["n1", "n2"], vip)?;
        }
        expect_open(&mut passed_on, "after the server's return")
    })
}

/// The master looks for unknown connections on the standby, which has their NAT state.
pub(super) fn no_nat_connection_hangs_after_a_failback(lab: &Lab) -> Result<()> {
    let _of_standby = serve(lab, "n2")?;

    for source in ["node", "vip"] {
        let port = balancer(lab, &["n2", "x1"], &format!("bindToVip: true, natSource: {source}"));
        let keys = listed(lab, &port) + ", natPorts: auto";

        with_pair(lab, &keys, |agents| {
            lab.unplug("n1")?;
            wait_for_vips(&mut agents[1])?;
            let mut open = Vec::new();
            for vip in VIPS {
                open.extend(open_to(lab, &["n2", "x1"], vip)?);
            }

            lab.plug_in("n1")?;
            wait_for_vips(&mut agents[0])?;
            sleep(Duration::from_secs(3));
            for (who, connection) in open.iter_mut().filter(|(who, _)| who.host == "x1") {
                if let Err(error) = connection.echo("after the failback") {
                    let is_reset = format!("{error:#}").contains("reset");
                    ensure!(is_reset, "with natSource {source}, {who:?} hangs: {error:#}");
                }
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// The standby has no route to any of the master's other networks.
pub(super) fn clients_on_other_devices_are_served(lab: &Lab) -> Result<()> {
    let [master, standby, on_card, on_veth] = ["n1", "n2", "c2", "x2"].map(|name| lab.host(name));
    let _servers = [serve(lab, "n1")?, serve(lab, "n2")?];
    let [v4, v6] = VIPS;

    let tcp = balancer(lab, &["n1", "n2", "x1"], "bindToVip: true");
    let udp = balancer(lab, &["n1", "n2", "x1"], "bindToVip: true, type: udp");
    let result = with_pair(lab, &listed(lab, &format!("{tcp}, {udp}")), |_| {
        lab.side_network(&["n1", "c2"])?;
        let [gateway4, gateway6] = master.side_addresses();
        on_card.shell(&format!(
            "ip route add {v4} via {gateway4}; ip route add {v6} via {gateway6}"
        ))?;

        lab.cable(("n1", "veth0"), ("x2", "eth1"))?;
        master.shell(
            "ip addr add 169.254.1.1/32 dev veth0; ip addr add fe80::1/64 dev veth0 nodad
             ip route add 10.99.0.2 dev veth0; ip route add fd99::2 dev veth0",
        )?;
        on_veth.shell(&format!(
            "ip addr add 10.99.0.2/32 dev eth1; ip addr add fd99::2/128 dev eth1 nodad
             ip route add {v4} via 169.254.1.1 dev eth1 onlink; ip route add {v6} via fe80::1 dev eth1"
        ))?;

        lab.pod_network()?;
        for range in master.pod_ranges() {
            standby.shell(&format!("ip route del {range}"))?;
        }
        let containers = [lab.pod("n1", 10, 9000)?, lab.pod("n2", 10, 9000)?];

        for vip in VIPS {
            open_to(lab, &["n1", "n2", "x1"], vip)?;
            for client in [on_card, on_veth, containers[0].host(), containers[1].host()] {
                expect_served(client, vip)
                    .with_context(|| format!("{} to {vip}", client.name()))?;
            }
            expect_served_directly_too(containers[0].host(), master, vip)?;
        }
        Ok(())
    });

    for client in [on_card, on_veth] {
        client.shell("ip link del eth1")?;
    }
    result
}

fn expect_served(host: &Host, vip: IpAddr) -> Result<()> {
    let client = Client::start(host)?;
    eventually(TIMEOUT, "a first connection", || Connection::open(host, (vip, 80).into())?.who())?;

    // All clients use the same ports, which NAT must keep apart.
    let mut report = client.connect(Burst::new((vip, 80), 40).ports(20_000..=20_039).hold())?;
    report.expect_all(40)?;
    report.expect_even(&["n1", "n2", "x1"], 2.0)?;
    for (_, connection) in report.held.iter_mut().take(6) {
        connection.upload(100_000)?;
        connection.download(100_000)?;
    }
    client.send(Burst::new((vip, 80), 40))?.expect_all(40)
}

/// The client uses the same ports through the VIP and at the master's own server, which cannot tell such flows apart.
fn expect_served_directly_too(client: &Host, master: &Host, vip: IpAddr) -> Result<()> {
    let balanced = SocketAddr::new(vip, 80);
    let direct = SocketAddr::new(master.address_like(vip), BACKEND_PORT);

    for port in 21_000..21_040 {
        let order = if port % 2 == 0 { [balanced, direct] } else { [direct, balanced] };
        for target in [order, order].concat() {
            ask_by_datagram(client, target, port).with_context(|| format!("from port {port}"))?;
        }
    }
    Ok(())
}

pub(super) fn connections_outlive_their_port(lab: &Lab) -> Result<()> {
    const SERVERS: [&str; 3] = ["n1", "n2", "x1"];
    let _servers = [serve(lab, "n1")?, serve(lab, "n2")?];
    let [client, master, standby] = ["c1", "n1", "n2"].map(|name| lab.host(name));

    let on_vips = balancer(lab, &SERVERS, "name: vips, bindToVip: true");
    let on_hosts = balancer(lab, &SERVERS, "name: hosts");
    let in_kernel = listed(lab, &format!("{on_vips}, {on_hosts}")) + ", natPorts: auto";
    let proxy_keys = "bindToVip: true, forwardingMethod: proxy, algorithm: leastconn";
    let proxied = listed(lab, &balancer(lab, &["x2"], proxy_keys));
    let removed = listed(lab, "");

    with_pair(lab, &in_kernel, |agents| {
        let mut open = Vec::new();
        for vip in VIPS {
            open.extend(open_to(lab, &SERVERS, vip)?);
            open.extend(open_to(lab, &SERVERS, master.address_like(vip))?);
        }

        reload(&agents[1], &proxied)?;
        expect_open(&mut open, "after the standby's reload")?;
        for vip in VIPS {
            open.extend(open_to(lab, &SERVERS, vip)?);
        }

        reload(&agents[0], &proxied)?;
        for vip in VIPS {
            expect_open(&mut open_to(lab, &["x2"], vip)?, "through the proxy")?;
            let who = Connection::open(standby, (vip, 80).into())?.who()?;
            ensure!(who.host == "x2", "a local client bypasses the proxy: {who:?}");
            expect_refused(client, master.address_like(vip))?;
        }
        expect_open(&mut open, "beside the proxy")?;

        for agent in &*agents {
            reload(agent, &removed)?;
        }
        for vip in VIPS {
            expect_refused(client, vip)?;
            expect_refused(standby, vip)?;
        }
        expect_open(&mut open, "without any port")?;

        reload(&agents[0], &format!("{removed}, drainTimeout: 1s"))?;
        eventually(TIMEOUT, "the end of the drain", || {
            ensure!(open[0].1.echo("too late").is_err());
            Ok(())
        })
    })
}

fn reload(agent: &Agent, keys: &str) -> Result<()> {
    let reloads = || agent.log().matches("reloaded configuration").count();
    let before = reloads();
    agent.rewrite_with(&vrrp_file(agent.host(), keys))?;

    eventually(TIMEOUT, "the reload", || {
        ensure!(reloads() > before);
        Ok(())
    })?;
    // The maps follow within one iteration of the main loop.
    sleep(Duration::from_millis(200));
    Ok(())
}

fn expect_refused(client: &Host, address: IpAddr) -> Result<()> {
    eventually(TIMEOUT, "a refusal", || {
        let error = Connection::open(client, (address, 80).into()).err().context("accepted")?;
        ensure!(format!("{error:#}").contains("refused"), "{error:#}");
        Ok(())
    })
}

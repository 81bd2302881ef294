//! Plain hosts whose backends have no health check, or pass it.

use anyhow::{Result, ensure};
use lab::{
    BACKEND_PORT, Balancer, Burst, Cluster, Config, Lab, Server, Topology, Transport, VIPS,
    backends, by_quorum, electing_in, eventually, program,
};

use super::{
    TIMEOUT, backend, burst, clear_firewall, expect_steps, handshakes, recovery, set_firewall,
    with_clients,
};
use crate::balancing::paths::secure_port;
use crate::observability::doctor::Doctor;

fn unchecked<'a>(hosts: impl IntoIterator<Item = &'a lab::Host>) -> Vec<Balancer> {
    let backends = backends(hosts, BACKEND_PORT);
    let web = Balancer::new("web", Transport::Tcp, 80, backends.clone())
        .with("healthCheck: {type: none}");
    vec![web, Balancer::new("dns", Transport::Udp, 80, backends)]
}

/// All hosts together count each connection once, also when its ports are reused.
fn handshakes_are_counted(cluster: &mut Cluster) -> Result<()> {
    for vip in VIPS {
        for _ in 0..2 {
            cluster
                .client
                .connect(Burst::new((vip, 80), 100).ports(20000..=20099).reset())?
                .expect_all(100)?;
        }
        cluster
            .client
            .send(Burst::new((vip, 80), 50).ports(20000..=20049).at_once(8))?
            .expect_all(50)?;
    }
    eventually(TIMEOUT, "the counts", || {
        let mut sums = [0; 4];
        for agent in cluster.agents.all() {
            let status = agent.status()?;
            let frontends = status["frontends"].as_array().into_iter().flatten();
            for entry in frontends.flat_map(|it| it["backends"].as_array()).flatten() {
                let outcomes = ["accepted", "refused", "unanswered", "incomplete"];
                sums.iter_mut().zip(outcomes).for_each(|(sum, it)| *sum += handshakes(entry, it));
            }
        }
        ensure!(sums == [500, 0, 0, 0], "{sums:?}");
        Ok(())
    })
}

fn one_allow_list_lacks_the_client(lab: &Lab, client: &lab::Client) -> Result<()> {
    // The lists could all be intended, were it not for n1, which admits every client and can reply to it.
    lab.host("n1").shell("ip route add default dev eth0")?;
    for (node, admitted) in [("n2", "c1"), ("n3", "x1")] {
        let list = format!("10.77.0.11-10.77.0.13, {}", lab.host(admitted).v4());
        set_firewall(
            lab.host(node),
            "input",
            &format!("ip saddr != {{ {list} }} tcp dport 8080 drop"),
        )?;
    }
    recovery("a wrong allow list", || client.connect(burst(VIPS[0])))?;
    expect_steps(lab.host("n1"), "web", 0, &["10.77.0.13 of web, so it gets no new connections"])?;
    lab.host("n1").shell("ip route del default")?;
    lab.nodes().try_for_each(clear_firewall)?;
    expect_steps(
        lab.host("n1"),
        "web",
        0,
        &["ok firewall 10.77.0.11:8080 on n1, 10.77.0.12:8080 on n2, 10.77.0.13"],
    )
}

#[test]
fn failing_servers_and_firewalls_are_avoided() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?;
    let outsider = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    let balancers = unchecked(lab.nodes().chain([lab.host("x1")]));
    electing_in(lab, |_| balancers.clone())?.explain(|cluster| {
        handshakes_are_counted(cluster)?;
        let (lab, client) = (&cluster.lab, &cluster.client);
        let (n1, n2) = (lab.host("n1"), lab.host("n2"));
        set_firewall(lab.host("x1"), "input", &format!("ip saddr {} drop", VIPS[0]))?;
        Doctor::on(n1).expect("backend", "but not the NAT source")?;
        clear_firewall(lab.host("x1"))?;
        one_allow_list_lacks_the_client(lab, client)?;
        drop(outsider);
        for vip in VIPS {
            recovery("TCP by NAT", || client.connect(burst(vip)))?;
            recovery("UDP by NAT", || client.send(burst(vip)))?;
        }

        // This firewall passes the peers' health checks, and the first one all real clients too.
        let peers = "iif lo accept; ip saddr 10.77.0.11-10.77.0.13 accept; meta nfproto ipv4 tcp dport 8080 drop";
        set_firewall(n2, "input", &format!("ip saddr {} accept; {peers}", lab.host("c1").v4()))?;
        expect_steps(n1, "web", 0, &["skipped reply path not traced for 10.77.0.12:8080"])?;
        set_firewall(n2, "input", peers)?;
        Doctor::on(n1).expect("firewall", "in chain `inet site input` on n2 drops connections to port 8080")?;
        recovery("a firewall", || client.connect(burst(VIPS[0])))?;

        // Three of four fail, and the limit of half does not count those that refuse.
        cluster.servers.pop();
        let shares = |agent: &mut lab::Agent| -> Result<Vec<_>> {
            let status = agent.status()?;
            let entries = ["n2", "n3", "x1"].map(|name| backend(&status, "tcp", (lab.host(name).v4(), BACKEND_PORT)));
            let entries = entries.into_iter().collect::<Result<Vec<_>>>()?;
            ensure!(entries.iter().all(|it| it["state"] == "not ready"), "{entries:?}");
            Ok(entries.iter().map(|it| it["share"].to_string()).collect())
        };
        for (setting, expected) in [("", ["0.0"; 3]), ("outlierDetection: false\n", ["0.25"; 3])] {
            for agent in cluster.agents.all() {
                let mut config = Config::of(lab, agent.host(), &balancers);
                by_quorum(&mut config);
                agent.rewrite_with(&format!("{config}{setting}"))?;
                with_clients(client, VIPS[0], |_| {
                    let shares = shares(agent)?;
                    ensure!(shares == expected, "{shares:?}");
                    Ok(())
                })?;
            }
        }
        clear_firewall(n2)?;

        lab.nodes().try_for_each(|node| secure_port(lab, node.name(), &[]))?;
        expect_steps(n1, "web", 1, &["error reply path the network drops packets with a VIP"])?;
        Doctor::on(n1).expect("source-filtering", "from the owner").map(drop)
    })
}

#[test]
fn an_owner_without_reports_avoids_its_own_backend() -> Result<()> {
    Cluster::run_native(
        2,
        |lab| unchecked(lab.nodes()),
        |cluster| {
            handshakes_are_counted(cluster)?;
            expect_steps(cluster.host("n1"), "web", 0, &["ok reply path 10.77.0.11:8080"])?;
            cluster.servers.remove(0);
            for vip in VIPS {
                recovery("TCP", || cluster.client.connect(burst(vip)))?;
                recovery("UDP", || cluster.client.send(burst(vip)))?;
            }
            Ok(())
        },
    )
}

#[test]
fn a_firewall_that_blocks_an_unbalanced_vip_is_reported() -> Result<()> {
    Cluster::run_native(
        1,
        |_| Vec::new(),
        |cluster| {
            let owner = cluster.host("n1");
            let _server = Server::start(owner, &[(VIPS[0], 6443).into()])?;
            set_firewall(owner, "input", &format!("iif != lo ip daddr {} drop", VIPS[0]))?;
            Doctor::on(owner).expect("firewall", "in chain `inet site input` on n1")?;
            // An allow list for this port is deliberate. One for another port says nothing about it.
            for (ports, is_error) in [("6443", false), ("{ 22, 6443 }", false), ("22", true)] {
                let rules = format!(
                    "ip saddr 172.16.0.0/16 tcp dport {ports} accept; iif != lo ip daddr {} drop",
                    VIPS[0]
                );
                set_firewall(owner, "input", &rules)?;
                let output = owner.command(program()?).arg("doctor").output()?;
                ensure!(output.status.success() != is_error, "{ports}: {output:?}");
            }
            Ok(())
        },
    )
}

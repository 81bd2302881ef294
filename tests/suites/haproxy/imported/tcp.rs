//! Ports in `mode tcp`.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Connection, Server};

use super::super::{expect_output, servers};
use super::{Balancer, vip};

pub(super) fn connections_take_turns(balancer: &Balancer<'_>) -> Result<()> {
    let _servers = servers(balancer.lab)?;
    balancer.serve(
        "listen turns
           bind 10.77.0.100:80
           server a 10.77.0.151:8080
           server b 10.77.0.152:8080
           server c 10.77.0.153:8080",
    )?;

    for round in 0..60 {
        let mut hosts = BTreeSet::new();
        for _ in 0..3 {
            hosts.insert(balancer.connect(80)?.who()?.host);
        }
        ensure!(hosts.len() == 3, "round {round} has reached {hosts:?}");
    }
    Ok(())
}

pub(super) fn the_only_server_is_retried(balancer: &Balancer<'_>) -> Result<()> {
    balancer.serve("listen retry\n bind :81\n log stdout local0\n server a 10.77.0.151:8080")?;

    let mut connection = balancer.connect(81)?;
    sleep(Duration::from_millis(300));
    let _server = Server::on_port(balancer.lab.host("x1"), 8080)?;
    ensure!(connection.who()?.host == "x1");

    drop(connection);
    let line =
        balancer.expect_logged(&["\"retry\"", "server=10.77.0.151:8080", "end=client-closed"])?;
    ensure!(!line.contains("retries=0"), "{line}");
    Ok(())
}

pub(super) fn clients_of_a_dead_server_are_disconnected(balancer: &Balancer<'_>) -> Result<()> {
    let _server = Server::on_port(balancer.lab.host("x2"), 8080)?;
    balancer.serve(
        "listen timeout
           bind :82
           log stdout local0
           timeout server 2s
           server a 10.77.0.152:8080",
    )?;

    // Traffic keeps a connection open beyond the timeout.
    let mut connection = balancer.connect(82)?;
    for _ in 0..10 {
        connection.echo("busy")?;
        sleep(Duration::from_millis(250));
    }

    balancer.lab.unplug("x2")?;
    let answer = connection.who();
    balancer.lab.plug_in("x2")?;

    ensure!(answer.as_ref().is_err_and(|error| error.to_string().contains("closed")), "{answer:?}");
    balancer.expect_logged(&["\"timeout\"", "end=idle-timeout"]).map(drop)
}

pub(super) fn clients_wait_for_room(balancer: &Balancer<'_>) -> Result<()> {
    let server = Server::on_port(balancer.lab.host("x1"), 8080)?;
    balancer.serve(
        "listen queue\n bind :83\n timeout queue 1m\n server a 10.77.0.151:8080 maxconn 1",
    )?;

    let mut first = balancer.connect(83)?;
    first.who()?;
    let mut second = balancer.connect(83)?;

    let queued = "curl -s --noproxy '*' localhost:2112/metrics | grep ^kube_vip_proxy_queued";
    expect_output(balancer.agent.host(), queued, r#"kube_vip_proxy_queued{proxy="queue"} 1"#)?;
    ensure!(server.tcp_clients().len() == 1, "the server got more than its limit");

    drop(first);
    second.who().map(drop)
}

pub(super) fn a_large_range_keeps_the_clients_port(balancer: &Balancer<'_>) -> Result<()> {
    let host = balancer.lab.host("x1");
    // As many as Kubernetes has node ports, but below those that the lab's own connections take.
    let ports = [3000, 5767];
    let _server = Server::start(host, &ports.map(|port| (host.v4(), port).into()))?;
    balancer.serve("listen nodeports\n bind :3000-5767\n retries 0\n server a 10.77.0.151")?;

    for port in ports {
        ensure!(balancer.connect(port)?.who()?.host == "x1");
    }
    ensure!(balancer.connect(4000).and_then(|mut connection| connection.who()).is_err());
    Ok(())
}

pub(super) fn a_client_on_a_second_card_is_served(balancer: &Balancer<'_>) -> Result<()> {
    let lab = balancer.lab;
    let _server = Server::on_port(lab.host("x1"), 8080)?;
    balancer.serve("listen side\n bind 10.77.0.100:84\n server a 10.77.0.151:8080")?;

    lab.side_network(&["n1", "n2"])?;
    let [gateway, _] = lab.host("n1").side_addresses();
    lab.host("n2").shell(&format!("ip route add 10.77.0.100 via {gateway}"))?;
    Connection::open(lab.host("n2"), vip(84))?.who().map(drop)
}

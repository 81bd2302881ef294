//! What HAProxy's users expect of checks and backends, in files of our own.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Burst, Client, Connection, Lab, Launch, Server, VIPS, ask_by_datagram};
use nix::sys::signal::Signal;

use super::{TIMEOUT, expect_served, health_page, lab, servers};

fn file(balancers: &str) -> String {
    format!(
        "{{interface: eth0, singleNode: true, keepOnExit: true, vip: [{}, '{}'], loadBalancers: [{balancers}]}}",
        VIPS[0], VIPS[1]
    )
}

#[test]
fn no_connection_reaches_a_replica_at_a_start_or_restart() -> Result<()> {
    let lab = lab()?;
    let (servers, client) = (servers(&lab)?, Client::start(lab.host("c1"))?);
    // x3 accepts its check, and never answers.
    let _silent = lab.host("x3").in_net(|| Ok(std::net::TcpListener::bind("0.0.0.0:8008")?))?;
    let _pages = [health_page(lab.host("x1"), 200)?, health_page(lab.host("x2"), 503)?];
    let config = file(
        "{port: 80, bindToVip: true, backendPort: 8080, healthCheck: {type: http, port: 8008, period: 3s, timeout: 2s}, \
         backends: [{address: 10.77.0.151}, {address: 10.77.0.152}, {address: 10.77.0.153}]}",
    );
    let mut agent = Agent::start_with(lab.host("n1"), &config)?;
    expect_served(client.host(), (VIPS[0], 80), &["x1"]).with_context(|| agent.log())?;
    agent.process().signal(Signal::SIGTERM)?;
    agent.process().wait(TIMEOUT)?;
    // The primary's first check now takes a second, which its last verdict covers.
    lab.host("x1").shell("nft 'add table ip t; add chain ip t c { type filter hook input priority 0; }; add rule ip t c tcp dport 8008 quota until 70 bytes drop'")?;
    agent.restart()?;
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3)
        || !agent.status().is_ok_and(|it| it["ready"] == true)
    {
        client.connect(Burst::new((VIPS[0], 80), 5))?.expect_all(5).with_context(|| agent.log())?;
        ensure!(started.elapsed() < TIMEOUT, "{}", agent.log());
        std::thread::sleep(Duration::from_millis(20));
    }
    ensure!(servers[1..].iter().all(|it| it.tcp_clients().is_empty()), "{}", agent.log());
    Ok(())
}

#[test]
fn backends_on_a_second_network_need_no_route_to_the_clients() -> Result<()> {
    let lab = lab()?;
    lab.side_network(&["n1", "x1"])?;
    let [c1, n1, x1] = ["c1", "n1", "x1"].map(|it| lab.host(it));
    x1.shell("ip link set eth0 down")?;
    let addresses @ [v4, v6] = x1.side_addresses();
    let _server = Server::start(x1, &addresses.map(|it| (it, 80).into()))?;
    let rest =
        format!("port: 80, bindToVip: true, backends: [{{address: {v4}}}, {{address: '{v6}'}}]");
    let config = file(&format!("{{{rest}}}, {{type: udp, {rest}}}"));
    for (port, launch) in [(4000, Launch::default()), (4001, Launch::default().without_programs())]
    {
        let mut agent = Agent::start_as(n1, &config, &launch)?;
        for (vip, source) in VIPS.into_iter().zip(n1.side_addresses()) {
            expect_served(c1, (vip, 80), &["x1"]).with_context(|| agent.log())?;
            ensure!(ask_by_datagram(c1, (vip, 80).into(), port)?.client.ip() == source);
            Connection::open(c1, (vip, 80).into())?.download(1 << 20)?;
        }
        ensure!(agent.status()?["frontends"][0]["backends"][0]["way"] == "nat");
        agent.stop()?;
        agent.cli(&["cleanup", "--all"])?;
    }
    Ok(())
}

#[test]
fn connections_outlast_an_outage_of_the_second_network() -> Result<()> {
    let lab = lab()?;
    lab.side_network(&["n1", "x1"])?;
    let [c1, n1, x1] = ["c1", "n1", "x1"].map(|name| lab.host(name));
    let [backend, _] = x1.side_addresses();
    let _server = Server::start(x1, &[(backend, 80).into()])?;

    let balancer = format!("{{port: 80, bindToVip: true, backends: [{{address: {backend}}}]}}");
    let mut agent = Agent::start_with(n1, &file(&balancer))?;

    for (host, link) in [(lab.wire(), "n1side"), (n1, "eth1")] {
        expect_served(c1, (VIPS[0], 80), &["x1"])?;
        let mut connection = Connection::open(c1, (VIPS[0], 80).into())?;
        connection.who()?;

        host.shell(&format!("ip link set {link} down"))?;
        agent.wait_until("the loss of the path", |status| {
            status["frontends"][0]["backends"][0]["way"] == "none"
        })?;

        // The reply arrives before the agent has noticed the link's return.
        agent.process().freeze()?;
        host.shell(&format!("ip link set {link} up"))?;
        let reply = connection.who();
        agent.process().thaw()?;
        reply.with_context(|| format!("after {link} was down:\n{}", agent.log()))?;
    }
    Ok(())
}

#[test]
fn connections_outlast_the_last_backend_of_the_second_network() -> Result<()> {
    let lab = lab()?;
    lab.side_network(&["n1", "x1"])?;
    let [c1, n1, x1, x2] = ["c1", "n1", "x1", "x2"].map(|name| lab.host(name));
    let [old, _] = x1.side_addresses();
    let new = x2.address_like(old);
    let _servers =
        [Server::start(x1, &[(old, 80).into()])?, Server::start(x2, &[(new, 80).into()])?];
    let config = |backend| {
        file(&format!("{{port: 80, bindToVip: true, backends: [{{address: {backend}}}]}}"))
    };

    let agent = Agent::start_with(n1, &config(old))?;
    expect_served(c1, (VIPS[0], 80), &["x1"])?;
    let mut connection = Connection::open(c1, (VIPS[0], 80).into())?;
    connection.who()?;

    agent.rewrite_with(&config(new))?;
    expect_served(c1, (VIPS[0], 80), &["x2"])?;
    connection.echo("still open").with_context(|| agent.log())
}

#[test]
fn names_slow_start_and_addresses_change_at_run_time() -> Result<()> {
    let lab = lab()?;
    let _servers = servers(&lab)?;
    let mut agent = Agent::start_with(lab.host("n1"), &file(""))?;
    agent.wait_ready()?;
    [names, slow_start, old_certificate, without_a_vip]
        .iter()
        .try_for_each(|case| case(&lab, &mut agent).with_context(|| agent.log()))
}

fn names(lab: &Lab, agent: &mut Agent) -> Result<()> {
    let record = |host| ("db.test", lab.host(host).v4().into());
    agent.host().lead(&[record("x1")])?;
    agent.rewrite_with(&file(
        "{port: 80, bindToVip: true, backends: [{address: db.test, port: 8080}]}",
    ))?;
    expect_served(lab.host("c1"), (VIPS[0], 80), &["x1"])?;
    agent.host().lead(&[record("x3"), record("x2")])?;
    expect_served(lab.host("c1"), (VIPS[0], 80), &["x2", "x3"])?;
    agent.host().lead(&[])?;
    agent.restart()?;
    agent.wait_until("a failed lookup", |it| {
        it["ready"] == true && it["notices"].to_string().contains("keeping its addresses")
    })?;
    expect_served(lab.host("c1"), (VIPS[0], 80), &["x2", "x3"])
}

fn slow_start(lab: &Lab, agent: &mut Agent) -> Result<()> {
    agent.rewrite_with(&file(
        "{port: 80, bindToVip: true, backendPort: 8080, slowStart: 5s, backends: [{address: 10.77.0.152}, \
         {address: 10.77.0.151, healthCheck: {type: command, command: test ! -e /run/down, period: 200ms}}]}",
    ))?;
    expect_served(lab.host("c1"), (VIPS[0], 80), &["x1", "x2"])?;
    agent.host().shell("touch /run/down")?;
    expect_served(lab.host("c1"), (VIPS[0], 80), &["x2"])?;
    agent.host().shell("rm /run/down")?;
    for range in [0.1..0.4, 0.49..0.51] {
        agent.wait_until(&format!("a share in {range:?}"), |status| {
            status["frontends"][0]["backends"][0]["share"]
                .as_f64()
                .is_some_and(|it| range.contains(&it))
        })?;
    }
    Ok(())
}

fn old_certificate(lab: &Lab, agent: &mut Agent) -> Result<()> {
    let mut command = lab.host("x1").command("sh");
    command.args(["-ec", "cd /run; openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -keyout key -subj /CN=old >request; \
        openssl x509 -req -in request -signkey key >cert; exec openssl s_server -www -port 443 -key key -cert cert"]);
    let _server = lab.host("x1").spawn("openssl", command)?;
    agent.rewrite_with(&file(
        "{port: 83, bindToVip: true, allDown: refuse, backends: [{address: 10.77.0.151, port: 8080}], \
         healthCheck: {type: https, port: 443, insecureSkipVerify: true}}",
    ))?;
    agent
        .wait_until("a passed check", |it| {
            let backend = &it["frontends"][0]["backends"][0]["health"];
            it["frontends"][0]["port"] == 83
                && backend["up"] == true
                && backend["for_seconds"].as_u64() > Some(1)
        })
        .map(drop)
}

fn without_a_vip(lab: &Lab, agent: &mut Agent) -> Result<()> {
    let [c1, n1, n2] = ["c1", "n1", "n2"].map(|it| lab.host(it));
    let _local = Server::start(n1, &[(Ipv4Addr::LOCALHOST, 9000).into()])?;
    agent.rewrite_with(&format!(
        "{{interface: eth0, singleNode: true, natPorts: auto, loadBalancers: [
           {{port: 81, listen: all, backends: [{{address: 10.77.0.151, port: 8080}}]}},
           {{port: 85, backends: [{{address: 10.77.0.152, port: 8080}}]}},
           {{port: 82, forwardingMethod: proxy, sourceRanges: {}, backends: [{{address: 127.0.0.1, port: 9000}}]}}]}}",
        c1.v4()
    ))?;
    expect_served(n1, (Ipv4Addr::LOCALHOST, 81), &["x1"])?;
    expect_served(n1, (n1.v4(), 81), &["x1"])?;
    expect_served(c1, (n1.v6(), 81), &["x1"])?;
    expect_served(c1, (n1.v4(), 81), &["x1"])?;
    ensure!(agent.status()?["frontends"][0]["packets"].as_u64() > Some(40), "not in the kernel");
    expect_served(c1, (n1.v4(), 85), &["x2"])?;
    expect_served(c1, (n1.v4(), 82), &["n1"])?;
    ensure!(Connection::open(n2, (n1.v4(), 82).into()).and_then(|mut it| it.who()).is_err());

    let mut open = Connection::open(c1, (n1.v4(), 82).into())?;
    agent.rewrite_with(
        "{interface: eth0, singleNode: true, loadBalancers: [
           {port: 81, listen: 0.0.0.0, forwardingMethod: proxy}, {port: 84, listen: 10.77.0.99},
           {name: renamed, port: 82, forwardingMethod: proxy, backends: [{address: 127.0.0.1, port: 9000}]}]}",
    )?;
    expect_served(n2, (n1.v4(), 82), &["n1"])?;
    ensure!(!agent.log().contains("failed to listen"));
    open.echo("after a reload")
}
